"""Tests that tenants share the budget of kept messages, also those that were kept before feature
level 5."""

from __future__ import annotations

import random

import pytest
from spillway.broker.core import rows
from spillway.broker.core.entry import VERSION_OF_HEADS, VERSION_OF_SHARES, Keep, Notes
from spillway.broker.core.shard import retained as retained_module

from tests.unit.broker.core.shard.test_side_rows import deliver, keys, retained
from tests.unit.broker.core.shard_log import NOW, Log

HOUR = Keep(b"d", 3_600_000, 20_000)


@pytest.fixture
def log():
    made = Log()
    made.version_of_notes = VERSION_OF_SHARES
    return made


def burst(log, tenant, count, now=NOW):
    bodies = [b"%0500d" % i for i in range(count)]
    for i in range(0, count, 10):
        deliver(log, *bodies[i : i + 10], name=b"d\0%b\0k" % tenant, keep=HOUR, now=now)
    return bodies


def test_a_burst_drops_its_own_oldest_messages(log):
    """The quiet tenant keeps all, and only the other one is told of a loss."""
    deliver(log, b"1", b"2", name=b"d\0\0k", keep=HOUR)
    bodies = burst(log, b"loud", 200, NOW + 5)
    left = retained(log, b"d\0loud")
    assert (
        retained(log, b"d\0") == [b"1", b"2"]
        and 30 < len(left) < 40
        and left == bodies[-len(left) :]
    )
    assert [log.shard.retained.dropped_ms(subject) for subject in (b"d\0", b"d\0loud", b"d")] == [
        0,
        NOW + 5,
        NOW + 5,
    ]


def test_a_tenant_that_has_become_idle_makes_room_for_others(log):
    """Tenants that want more than their part end with about the same."""
    for tenant in (b"a", b"b", b"c"):
        burst(log, tenant, 100)
    assert all(10 <= len(retained(log, b"d\0" + tenant)) <= 14 for tenant in (b"a", b"b", b"c"))


def test_messages_go_at_their_time_and_leave_nothing(log):
    """Also among more tenants than are read at a time."""
    for i in range(80):
        deliver(log, b"%d" % i, name=b"d\0t%d\0k" % (i % 50), keep=HOUR, now=NOW + i)
    log.apply(notes=Notes([], [], [HOUR]), now=NOW + HOUR.age_ms + 59)
    assert sorted(map(int, retained(log))) == list(range(60, 80))
    log.apply(notes=Notes([], [], [HOUR]), now=NOW + 2 * HOUR.age_ms)
    assert (
        keys(log, *rows.RETAINED_KINDS, *rows.RETAINED_INDEXES) == []
        and not log.shard.retained.destinations()
    )


def test_what_was_kept_before_the_level_is_shared_too(monkeypatch):
    """Older entries write none of the new rows. Their messages stay replayable, and a later burst
    does not drop them."""
    monkeypatch.setattr(retained_module, "MOVED_MAX", 2)
    log = Log(VERSION_OF_HEADS)
    burst(log, b"loud", 30)
    deliver(log, b"1", b"2", name=b"d\0quiet\0k", keep=HOUR)
    assert {key[:1] for key in keys(log, *rows.RETAINED_KINDS, *rows.RETAINED_INDEXES)} == {
        rows.RETAINED,
        rows.RETAINED_ORDER,
        rows.RETAINED_SPAN,
    }
    log.version_of_notes = VERSION_OF_SHARES
    bodies = burst(log, b"loud", 200)
    assert (
        retained(log, b"d\0quiet") == [b"1", b"2"]
        and retained(log, b"d\0loud") == bodies[-len(retained(log, b"d\0loud")) :]
    )
    assert keys(log, rows.RETAINED_ORDER, rows.RETAINED_SPAN) == []


@pytest.mark.parametrize("seed", range(10))
def test_replicas_agree_whenever_they_save_and_restart(seed, monkeypatch):
    """Also if a leader that has not heard of the level writes entries of the older version in
    between."""
    monkeypatch.setattr(retained_module, "MOVED_MAX", 1)
    monkeypatch.setattr(retained_module, "DROPPED_MAX", 2)
    chance, logs, now, keep = random.Random(seed), (Log(), Log()), NOW, Keep(b"d", 60_000, 900)
    for step in range(80):
        now += chance.choice((0, 0, 1000, 20_000))
        name, body = (
            b"d\0%b\0k" % chance.choice((b"", b"a", b"b", b"c")),
            b"x" * chance.choice((1, 100, 1000)),
        )
        version = VERSION_OF_HEADS if step < 15 or chance.random() < 0.1 else VERSION_OF_SHARES
        for log in logs:
            log.version_of_notes = version
            deliver(log, b"%d" % step, body, name=name, keep=keep, now=now)
            chance.choice((log.checkpoint, log.restart, list))()
        assert logs[0].shard.digest() == logs[1].shard.digest()

    log.version_of_notes = VERSION_OF_SHARES
    for _ in range(100):
        log.apply(notes=Notes([], [], [keep]), now=now + 60_000)
    assert keys(log, *rows.RETAINED_KINDS, *rows.RETAINED_INDEXES) == []
