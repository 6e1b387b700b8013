"""Tests the stopwatch against a thread whose true CPU time is known."""

import random

from spillway.dispatcher.mapping.runner import OWN_SECONDS
from spillway.dispatcher.mapping.stopwatch import READING_SECONDS, Stopwatch

from tests.unit.dispatcher.mapping.thread import Thread


class TimedThread(Thread):
    def __init__(self):
        super().__init__()
        self.stopwatch = Stopwatch(self.clocks)

    def excess_of(self, running, paused=0.0):
        self.stopwatch.start()
        self.running += running
        self.paused += paused
        return max(0, self.stopwatch.seconds(OWN_SECONDS) - OWN_SECONDS)


def test_quick_evaluations_share_a_reading_of_the_cpu_clock():
    thread = TimedThread()
    assert not any(thread.excess_of(READING_SECONDS / 9.5) for _ in range(100))
    assert thread.cpu_readings == 10


def test_an_evaluation_is_charged_for_its_own_work_but_not_for_pauses_or_earlier_work():
    thread, chance = TimedThread(), random.Random(1)
    for _ in range(2000):
        earlier_work, earlier_pause, work, pause = chance.choices((0, 0.0001, 0.00025, 0.02), k=4)
        thread.running += earlier_work
        thread.paused += earlier_pause
        missed = max(0, work - OWN_SECONDS) - thread.excess_of(work, pause)
        assert 0 <= round(missed, 9) <= READING_SECONDS
