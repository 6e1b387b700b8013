"""The window of requests grows as far as receivers need it, and no further than the process can keep up."""
from __future__ import annotations

from spillway.dispatcher.engine.pace import STEP_SECONDS, WINDOW_MIN, YOUNG_SECONDS, Pace


def after(pace: Pace, seconds: float, full: bool, turns: int) -> int:
    """Returns the window after so many turns, each with `seconds` of work."""
    for turn in range(turns):
        pace.turn(seconds, full, (turn + 1) * STEP_SECONDS + pace._changed_at)
    return pace.window


def test_slow_receivers_get_more() -> None:
    """With slow receivers, the window reaches its maximum within half a second."""
    assert after(Pace(2048), 0.0001, True, 25) == 2048


def test_too_much_work_is_done_with_less_at_a_time() -> None:
    """When turns have too much work, the window shrinks to its minimum."""
    pace = Pace(2048)
    after(pace, 0.0001, True, 25)
    assert after(pace, 0.1, True, 25) == WINDOW_MIN


def test_bursts_with_rests_between_them_are_not_too_much() -> None:
    """A window of new connections makes a long turn. If the window stayed small for that, a slow node would set the pace."""
    pace = Pace(2048)
    for turn in range(25):
        pace.turn(0.02, True, 2 * (turn + 1) * STEP_SECONDS, busy=0.1)
    assert pace.window == 2048


def test_nothing_changes_without_need() -> None:
    """The window stays while it is not used up, and while turns are as long as they should be."""
    pace = Pace(2048)
    assert after(pace, 0.0001, False, 25) == after(pace, 0.008, True, 25) == WINDOW_MIN
    assert Pace(10).window == 10


def test_requests_that_wait_for_their_receiver_leave_the_window() -> None:
    """So a thousand that hang do not keep others from beginning, even while the window is at its minimum."""
    pace = Pace(2048)
    pace.slots(1.0)
    hanging = [pace.began() for _ in range(1000)]
    assert [pace.slots(1.0 + 1.1 * YOUNG_SECONDS * i) for i in range(3)] == [WINDOW_MIN, WINDOW_MIN, WINDOW_MIN + 1000]
    for generation in hanging:
        pace.ended(generation)
    assert pace.slots(2.0) == WINDOW_MIN
