"""Gives tests to pytest's processes so that the cores are busy, and real nodes still have time.

Nodes under load use the processor for as long as a test lasts, so many such tests at once make
each other slow. Most other tests of real programs wait for elections and time limits. So each
process prefers one kind of test, its lane. The lane of the tests that only compute has a lower
priority, and uses the time in which the others wait.
"""

from __future__ import annotations

import enum
from collections import deque
from functools import cached_property
from typing import Any

import pytest
from xdist.scheduler import LoadGroupScheduling
from xdist.workermanage import WorkerController

NICENESS = 3  # of the processes that compute
Batch = deque[str]  # keys of xdist's `workqueue`: that of a group, or those of a file's other tests


class Lane(enum.Enum):
    """The kinds of tests. A process whose own lane is empty helps the others, in this order."""

    LOADED = enum.auto()
    WAITING = enum.auto()
    COMPUTING = enum.auto()


# The folders of a lane run in this order, those with long tests first. All others are WAITING.
FOLDERS = {
    Lane.LOADED: ("pods", "go", "upgrade", "torture", "delivery", "hostile", "promises", "web"),
    Lane.COMPUTING: ("simulation", "properties", "fuzz", "unit", "scenarios"),
}
# The lanes of the processes gw0, gw1, ... Together, these five keep two cores busy.
PROCESSES = (Lane.LOADED, Lane.WAITING, Lane.LOADED, Lane.WAITING, Lane.COMPUTING)


def lane_of_process(worker: str) -> Lane:
    """Returns the lane of a process with a name such as "gw0"."""
    return PROCESSES[int(worker.removeprefix("gw")) % len(PROCESSES)]


def place_of(test: str) -> tuple[Lane, int]:
    """Returns the lane of a test's id, and the rank of its folder there."""
    folder = test.removeprefix("tests/").partition("/")[0]
    for lane, folders in FOLDERS.items():
        if folder in folders:
            return lane, folders.index(folder)
    return Lane.WAITING, 0


class Lanes(LoadGroupScheduling):
    """Hands out tests by lane, and keeps those of an `xdist_group` together.

    A process also stays with a file, so that the nodes and caches which its tests share are made
    only once. Others help with it only when no whole file is left.
    """

    def __init__(self, config: pytest.Config, log: Any) -> None:
        super().__init__(config, log)
        self._begun: dict[WorkerController, Batch] = {}

    @cached_property
    def _lanes(self) -> dict[Lane, deque[Batch]]:
        """Groups come first, because nobody can help with one that began late."""
        batches: dict[tuple[bool, Lane, int, str], Batch] = {}
        for key, tests in self.workqueue.items():
            test, is_single = next(iter(tests)), len(tests) == 1
            name = test.partition("::")[0] if is_single else key
            batches.setdefault((is_single, *place_of(test), name), deque()).append(key)
        order = sorted(batches, key=lambda one: (one[0], one[2]))
        return {lane: deque(batches[one] for one in order if one[1] is lane) for lane in Lane}

    def _next_batch(self, node: WorkerController) -> Batch:
        for lane in (lane_of_process(node.gateway.id), *Lane):
            if self._lanes[lane]:
                return self._lanes[lane].popleft()
        return max(self._begun.values(), key=len)

    def _assign_work_unit(self, node: WorkerController) -> None:
        if not self._begun.get(node):
            self._begun[node] = self._next_batch(node)
        # The tests that a crashed process had got are in no batch, and run last.
        if batch := self._begun[node]:
            self.workqueue.move_to_end(batch.popleft(), last=False)
        super()._assign_work_unit(node)

    def _reschedule(self, node: WorkerController) -> None:
        # After each test, xdist looks through all that a process has ever got, finished or not.
        assigned = self.assigned_work[node]
        for key in [key for key, tests in assigned.items() if all(tests.values())]:
            del assigned[key]
        super()._reschedule(node)
