"""Turns of the event loop are measured by their processor time."""
from __future__ import annotations

import pytest
from spillway.dispatcher.engine import loop_load
from spillway.dispatcher.engine.loop_load import Turns


class Clock:
    """Tells the time and this thread's processor time, as tests set them."""

    def __init__(self) -> None:
        self.now = self.worked = 100.0
        self.asked = 0  # for the processor time

    def perf_counter(self) -> float:
        return self.now

    def thread_time(self) -> float:
        self.asked += 1
        return self.worked

    def turn(self, measured: Turns, seconds: float, work: float) -> float | None:
        measured.begin()
        self.now += seconds
        self.worked += work
        return measured.end()


def test_only_work_makes_a_turn_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """A turn that waits for a processor is not taken for one with much work, and short turns need no system call."""
    clock, measured = Clock(), Turns()
    monkeypatch.setattr(loop_load, "time", clock)
    assert clock.turn(measured, 0.002, 0.001) == pytest.approx(0.002) and not clock.asked
    assert clock.turn(measured, 0.05, 0.001) is None, "nobody knows whether it worked or waited"
    assert clock.turn(measured, 0.05, 0.001) == pytest.approx(0.001)
    assert clock.turn(measured, 0.05, 0.04) == pytest.approx(0.04)
    assert clock.turn(measured, 0.001, 0.001) == pytest.approx(0.001)
    asked = clock.asked
    assert clock.turn(measured, 0.001, 0.001) == pytest.approx(0.001) and clock.asked == asked
