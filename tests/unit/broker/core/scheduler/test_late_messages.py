"""A message that is late because dispatchers are overloaded does not wait behind newer ones."""

from __future__ import annotations

import pytest
from spillway.broker.core.scheduler import Consumer, Scheduler
from spillway.broker.core.scheduler.scheduler import FEW_QUEUES

NOW = 100_000


@pytest.mark.parametrize(
    ("pause", "queues", "due", "is_live"),
    [
        (range(0), 20, NOW - 10_000, True),
        (range(0), 20, NOW - 40_000, False),
        (range(0), FEW_QUEUES + 2, NOW - 10_000, False),
        (range(NOW - 8000, NOW - 5000), 20, NOW - 10_000, False),
        (range(NOW - 8000, NOW - 5000), 20, NOW - 3000, True),
        (range(NOW - 3000, NOW), 20, NOW - 10_000, False),
    ],
)
def test_only_a_pause_a_long_wait_or_many_queues_make_a_backlog(pause, queues, due, is_live):
    assert only_waited_for_its_turn(pause, queues, due) == is_live


@pytest.mark.parametrize(("pause_ms", "is_live"), [(3000, True), (6000, False)])
def test_a_busy_dispatcher_may_ask_for_nothing_for_a_few_seconds(pause_ms, is_live):
    pause = range(NOW - 8000, NOW - 8000 + pause_ms)
    assert only_waited_for_its_turn(pause, 20, NOW - 10_000, dispatcher_is_busy=True) == is_live


def only_waited_for_its_turn(pause, queues, due, dispatcher_is_busy=False):
    scheduler, consumer = Scheduler(), Consumer("c")
    scheduler.listeners = lambda destination: 1
    for now in range(NOW - 60_000, NOW, 500):
        if now not in pause:
            scheduler.add(b"d\0other\0k")
            scheduler.ask(consumer, b"d", 1)
            scheduler.destinations[b"d"].dispatcher_is_busy = dispatcher_is_busy
            scheduler.charge(pick := scheduler.pick(consumer.group, now), 1, 0, now)
            scheduler.settled(pick, now)

    for key in range(queues):
        scheduler.add(b"d\0t\0%d" % key)
    scheduler.ask(consumer, b"d", 1)
    pick = scheduler.pick(consumer.group, NOW)
    return scheduler.only_waited_for_its_turn(pick, due, NOW)
