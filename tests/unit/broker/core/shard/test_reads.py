"""Tests that a shard reads no rows that it does not need."""

from __future__ import annotations

import pytest
from spillway.broker.core import rows
from spillway.broker.core.entry import ACK

from tests.unit.broker.core.shard_log import OTHER, QUEUE, TOTALS, Log


def backlog(monkeypatch: pytest.MonkeyPatch) -> tuple[Log, int, list[bytes]]:
    """Returns a shard with one message that is only in the store, its sequence, and the keys that
    are read from now on."""
    log = Log()
    sequence = log.enqueue(b"body").base
    log.checkpoint()
    log.restart()
    read: list[bytes] = []
    get, scan = log.view.get, log.view.scan
    monkeypatch.setattr(log.view, "get", lambda key: read.append(key) or get(key))
    monkeypatch.setattr(
        log.view,
        "scan",
        lambda start, *rest, **options: read.append(start) or scan(start, *rest, **options),
    )
    return log, sequence, read


def test_a_follower_drains_a_queue_without_reading_its_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Only the leader needs the body. Nothing of the queue is left all the same."""
    log, sequence, read = backlog(monkeypatch)
    log.settle(log.grant(1), 1, ACK, sequence)
    assert read == [rows.QUEUE + QUEUE, rows.TENANT + b"d\0t"]
    log.checkpoint()
    assert {key[:1] for key in log.view.rows} <= TOTALS
    assert (log.shard.counters[b"d"].messages, log.shard.counters[b"d"].size) == (0, 0)


def test_a_backlog_costs_other_destinations_no_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new queue is looked for in the store only if its destination has queues there, and then
    once."""
    log, _, read = backlog(monkeypatch)
    log.enqueue(b"x", name=b"healthy\0t\0k")
    assert read == []
    assert log.shard.open(OTHER) is None
    log.enqueue(b"x", name=OTHER)
    assert read.count(rows.QUEUE + OTHER) == 1
