"""Runs a small `python -m tests.delivery`, and checks that its judge notices what must not
happen."""

from __future__ import annotations

import zlib
from pathlib import Path

import pytest

from testkit.events import Event
from testkit.history import ACCEPTED, REFUSED, REJECTED, History
from tests.delivery.judge import Receiver, Result, judge, readable
from tests.delivery.plan import FAULTS, Plan
from tests.delivery.run import Run

EVENTS = [Event(number, "t", "k", b"event %d" % number) for number in range(4)]


def judged(
    *arrivals: tuple[int, int], dead_letters: int = 0, disturbed_at: tuple[float, ...] = ()
) -> Result:
    """Returns the verdict on arrivals, given as (event, verdict), one a second."""
    history = History()
    for at, (number, verdict) in enumerate(arrivals, 1):
        history.add("t", "k", number, zlib.crc32(EVENTS[number].line), verdict, float(at))
    return judge(
        {"r": Receiver(EVENTS, [0.0] * len(EVENTS), history, dead_letters, disturbed_at, "quiet")},
        "",
    )


def accepted(*numbers: int) -> list[tuple[int, int]]:
    return [(number, ACCEPTED) for number in numbers]


def test_what_is_delivered_is_clean() -> None:
    """A run passes if every event arrives in order, also if one was refused first, and one that its
    receiver never accepts is a dead letter. The verdict has each event's wait."""
    result = judged((0, REFUSED), *accepted(0), (1, REJECTED), *accepted(2, 3), dead_letters=1)
    assert result.clean and (result.rejected, result.again) == (1, 0)
    assert [wait.seconds for wait in result.waits["quiet"]] == [2.0, 4.0, 5.0]
    assert readable(result, [(0.0, "nothing fails")]).endswith("PASSED")


@pytest.mark.parametrize(
    ("result", "field"),
    [
        (judged(*accepted(0, 1, 2)), "lost"),
        (judged(*accepted(0, 2, 1, 2, 3)), "reordered"),
        (judged(*accepted(0, 1, 2, 3), dead_letters=1), "dead_letters"),
        (judged(*accepted(0, 1), (2, REJECTED), *accepted(3)), "rejected"),
    ],
    ids=["lost", "reordered", "a dead letter too much", "a dead letter too little"],
)
def test_what_must_not_happen_is_seen(result: Result, field: str) -> None:
    """A run fails if an event is lost, out of order, changed, left over, or wrongly a dead
    letter."""
    assert (
        getattr(result, field) == 1
        and not result.clean
        and readable(result, [(0.0, "nothing fails")]).endswith("FAILED")
    )


def test_what_comes_again_needs_a_fault() -> None:
    """An event may come again. The verdict counts separately if that happens without a fault."""
    for disturbed_at, without in (((1.5,), 0), ((0.5, 2.5), 1)):
        result = judged(*accepted(0, 0, 1, 2, 3), disturbed_at=disturbed_at)
        assert result.clean and (result.again, result.again_undisturbed) == (1, without)


def test_a_plan_is_its_seed() -> None:
    """The same seed gives the same events, moods and faults. Each fault happens once, and in the
    end all receivers are well."""

    def everything(seed: int) -> list[object]:
        plan = Plan(seed, tenants=20, receivers=20, seconds=10.0, per_second=50.0)
        assert sorted(fault for _, fault in plan.faults()) == sorted(FAULTS)
        last = {change.receiver: change.mood for change in plan.changes()}
        assert last == dict.fromkeys(plan.names[len(plan.steady) :], "well")
        return [plan.picky(), plan.changes(), plan.faults(), list(plan.events())]

    assert everything(1) == everything(1) != everything(2)


@pytest.mark.slow
async def test_everything_is_delivered_in_order(tmp_path: Path) -> None:
    """Twelve receivers change their moods while dispatchers and nodes are killed, restarted and
    added. Every event arrives in order, and only an event that its receiver never accepts becomes a
    dead letter."""
    run = Run(
        Plan(seed=2, tenants=20, receivers=12, seconds=10.0, per_second=40.0),
        tmp_path,
        seconds_max=120.0,
        say=print,
    )
    result = await run.run()
    assert result.clean, readable(result, run.marks)
