"""Plays xdist's part, with processes that finish one test each in turn."""

from collections import deque
from types import SimpleNamespace

from tests.lanes import PROCESSES, Lane, Lanes


class Process:
    def __init__(self, name):
        self.gateway, self.shutting_down = SimpleNamespace(id=name), False
        self.pending, self.ran = deque(), []
        self.send_runtest_some = self.pending.extend

    def shutdown(self):
        self.shutting_down = True


def play(tests):
    """Returns the tests that each of three processes runs, one of each lane."""
    kinds = Lane.LOADED, Lane.COMPUTING, Lane.WAITING
    processes = [Process(f"gw{PROCESSES.index(kind)}") for kind in kinds]
    option = SimpleNamespace(loadscopereorder=True)
    lanes = Lanes(SimpleNamespace(getvalue=lambda _: ["3*popen"], option=option), None)
    for process in processes:
        lanes.add_node(process)
        lanes.add_node_collection(process, tests)
    lanes.schedule()
    while busy := [process for process in processes if process.pending]:
        for process in busy:
            process.ran.append(tests[index := process.pending.popleft()])
            lanes.mark_test_complete(process, index)
    assert sorted(test for process in processes for test in process.ran) == sorted(tests)
    return [process.ran for process in processes]


def file(folder, count, group=""):
    return [f"tests/{folder}/test_{count}.py::test[{n}]{group}" for n in range(count)]


def test_a_process_keeps_to_its_lane_and_begins_with_groups():
    loaded, computing, waiting = file("web", 9), file("unit", 9), file("integration", 6)
    group = file("integration", 3, "@node")
    assert play(waiting + group + computing + loaded) == [loaded, computing, group + waiting]


def test_a_file_is_shared_only_when_no_other_is_left_and_a_group_never():
    short, long, group = file("unit", 5), file("unit", 40), file("unit", 8, "@node")
    ran = play(short + long + group)
    assert any(set(short) <= set(own) for own in ran) and group in [own[:8] for own in ran]
    assert all(set(long) & set(own) for own in ran)
