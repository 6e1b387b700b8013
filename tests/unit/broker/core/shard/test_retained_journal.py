"""Tests the journals in which retained messages are listed from feature level 8 on."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from spillway.broker.core import erasure, rows
from spillway.broker.core.entry import (
    VERSION_OF_BLOCKS,
    VERSION_OF_DROPS,
    VERSION_OF_HEADS,
    Keep,
    Notes,
)
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.shard import retained as retained_module
from spillway.broker.core.shard import retained_journal, retained_sizes
from spillway.broker.core.view import Checkpoint
from spillway.contract.hashing import digest_of

from tests.unit.broker.core.shard.test_side_rows import deliver, retained
from tests.unit.broker.core.shard_log import NOW, Log

MINUTE = Keep(b"d", 60_000, 1 << 30)
TENANTS = (b"", b"ann", b"bob", b"carol", b"dave")
JOURNAL_KINDS = (
    rows.RETAINED_BLOCK,
    rows.RETAINED_JOURNAL,
    rows.RETAINED_PAGE,
    rows.RETAINED_SIZE,
    rows.RETAINED_NAME,
)
KINDS = rows.RETAINED_KINDS + rows.RETAINED_INDEXES + JOURNAL_KINDS


@pytest.fixture
def small(monkeypatch):
    """Makes a few messages fill blocks, and a few tenants the pages. Evictions free no more than
    they must, as below the level."""
    monkeypatch.setattr(retained_journal, "BLOCK_ITEMS", 3)
    monkeypatch.setattr(retained_sizes, "RESIDENT_BYTES_MAX", 50)
    monkeypatch.setattr(retained_module, "SPARE_BYTES_MAX", 0)


def log_of(version):
    log = Log()
    log.version_of_notes = version
    return log


def stored(log, kinds=KINDS):
    log.checkpoint()
    return {key: value for key, value in log.view.rows.items() if key.startswith(kinds)}


def erase_tenant(log, tenant, now=NOW):
    """Takes the steps of an erasure that concern retained messages."""
    subject = b"d\0" + tenant
    order = erasure.Order(digest_of(tenant, erasure.WHOLE), len(log.entries) + 1, False)
    found = [key for key, _ in log.shard.retained.after(subject, b"")]
    steps = [
        erasure.Block(tenant, [order]),
        erasure.Remove(tenant, order, retained=found),
        erasure.Remove(tenant, order, subjects=[subject] * log.shard.retained.has_list(subject)),
        erasure.Unblock(tenant, [order]),
    ]
    log.apply(notes=Notes([], [], [], erasures=steps), now=now)


def sizes(log):
    subjects = [b"d", *[b"d\0" + tenant for tenant in TENANTS]]
    return [
        log.shard.retained.size(subject) for subject in subjects
    ], log.shard.retained.total_bytes()


def evicted_ms(log, subject, now):
    """A replay ignores the eviction of messages that would have expired by now."""
    return max(log.shard.retained.dropped_ms(subject), now - 60_000)


@pytest.mark.parametrize("tenants", [1, 1000])
def test_a_message_costs_little_more_than_its_own_row(tenants):
    """Messages expire as fast as they come, and each checkpoint has 200 of them."""
    log, changes = log_of(VERSION_OF_BLOCKS), 0
    for step in range(2000):
        name = b"d\0t%d\0k" % (step % tenants)
        deliver(log, b"x", name=name, keep=MINUTE, now=NOW + 50 * step)
        if step % 200 == 199:
            log.view.commit(made := log.shard.checkpoint())
            keys = [key for key, _ in made.puts] + made.deletes
            changes = sum(key.startswith(KINDS) for key in keys)
    assert len(retained(log)) == 1200 and 2 * 200 <= changes <= 2 * 200 + 20


def test_lower_levels_write_no_journal():
    log = log_of(VERSION_OF_DROPS)
    deliver(log, b"1", keep=MINUTE)
    assert stored(log) and not stored(log, JOURNAL_KINDS)


@pytest.mark.parametrize("bytes_max", [1 << 30, 6000, 1500])
@pytest.mark.parametrize("seed", range(3))
def test_journals_retain_what_the_lists_of_tenants_would(small, seed, bytes_max):
    """The same messages expire, are evicted and are erased as below the level, and the same bytes
    are counted. The level rises on the way. Replicas agree, whenever they save and restart."""
    chance, now, keep = random.Random(seed), NOW, Keep(b"d", 60_000, bytes_max)
    old, *new = logs = [log_of(VERSION_OF_DROPS) for _ in range(3)]
    for step in range(80):
        now += chance.choice((0, 0, 1000, 1000, 9000))
        tenant = chance.choice(TENANTS)
        bodies = [b"%d" % step * chance.choice((1, 100))] * chance.choice((1, 1, 4))
        erases = tenant and chance.random() < 0.1
        for log in new:
            log.version_of_notes = VERSION_OF_BLOCKS if step >= 10 * seed else VERSION_OF_DROPS
        for log in logs:
            if erases:
                erase_tenant(log, tenant, now)
                assert not [row for row in stored(log).items() if tenant in b"".join(row)]
            else:
                deliver(log, *bodies, name=b"d\0%b\0k" % tenant, keep=keep, now=now)
            chance.choice(
                (log.checkpoint, log.restart, list, lambda log=log: _save_in_steps(log))
            )()
        assert new[0].shard.digest() == new[1].shard.digest()
        assert retained(new[0]) == retained(old) and sizes(new[0]) == sizes(old)
        assert evicted_ms(new[0], b"d", now) == evicted_ms(old, b"d", now)
        assert evicted_ms(new[0], b"d\0" + tenant, now) >= evicted_ms(old, b"d\0" + tenant, now)
    assert stored(new[0]) == stored(new[1])

    assert new[0].shard.retained.needs_trim(keep, now + 60_000)
    new[0].apply(notes=Notes([], [], [keep]), now=now + 60_000)
    assert not stored(new[0]) and not new[0].shard.retained.destinations()


def _save_in_steps(log):
    steps = [Checkpoint()]
    while log.shard.prepare_checkpoint(steps[-1], 2):
        steps.append(Checkpoint())
    for step in steps:
        log.view.commit(step)
    log.checkpoint()


def test_messages_from_before_tenants_had_lists_stay_in_order(small, monkeypatch):
    """The level jumps from 4 to 8. The oldest messages are still evicted first."""
    monkeypatch.setattr(retained_module, "MOVED_MAX", 1)
    log, keep = log_of(VERSION_OF_HEADS), Keep(b"d", 60_000, 3000)
    bodies = [b"%050d" % i for i in range(60)]
    for i, body in enumerate(bodies):
        log.version_of_notes = VERSION_OF_BLOCKS if i >= 10 else VERSION_OF_HEADS
        deliver(log, body, keep=keep, now=NOW + i)
        assert retained(log) == bodies[i + 1 - len(retained(log)) : i + 1]
    assert 20 < len(retained(log)) < 40 and log.shard.retained.total_bytes() <= keep.bytes_max


def test_a_lower_limit_is_reached_in_small_steps_and_fairly(small, monkeypatch):
    """Nothing is evicted until the largest tenant is known."""
    monkeypatch.setattr(retained_module, "DROPPED_MAX", 5)
    log, lower = log_of(VERSION_OF_BLOCKS), Keep(b"d", 60_000, 1000)
    deliver(log, b"1", b"2", name=b"d\0quiet\0k", keep=MINUTE)
    deliver(log, *[b"loud"] * 50, name=b"d\0loud\0k", keep=MINUTE)
    assert not log.shard.retained.needs_trim(MINUTE, NOW)
    entries = 0
    while log.shard.retained.needs_trim(lower, NOW):
        log.apply(notes=Notes([], [], [lower]))
        entries += 1
    assert 10 < entries < 30 and 900 < log.shard.retained.total_bytes() <= 1000
    assert retained(log, b"d\0quiet") == [b"1", b"2"]


def test_large_messages_after_many_small_ones_exceed_the_limit_only_a_little():
    log, keep, sizes = log_of(VERSION_OF_BLOCKS), Keep(b"d", 60_000, 4 << 20), []
    for _ in range(12):
        deliver(log, *[bytes(200)] * 1000, name=b"d\0small\0k", keep=keep)
    for _ in range(12):
        deliver(log, bytes(1 << 20), name=b"d\0large\0k", keep=keep)
        sizes.append(log.shard.retained.total_bytes())
    assert max(sizes) < 1.5 * keep.bytes_max and sizes[-1] <= keep.bytes_max


def test_a_full_destination_evicts_several_messages_at_a_time():
    """It stays within its limit, and gives up about a thousandth of it."""
    log, keep = log_of(VERSION_OF_BLOCKS), Keep(b"d", 60_000, 1 << 20)
    deliver(log, *[bytes(200)] * 4300, keep=keep)
    rooms = []
    for _ in range(20):
        deliver(log, bytes(200), keep=keep)
        rooms.append(keep.bytes_max - log.shard.retained.total_bytes())
    evictions = sum(after >= before for before, after in pairwise(rooms))
    assert min(rooms) >= 0 and 1024 <= max(rooms) < 1024 + 300 and 0 < evictions <= 5


def test_a_deleted_destination_leaves_nothing_and_spares_the_others(small):
    log = log_of(VERSION_OF_BLOCKS)
    for tenant in TENANTS:
        for destination in (b"d", b"dd"):
            name = b"%b\0%b\0k" % (destination, tenant)
            deliver(log, b"1", b"2", name=name, keep=Keep(destination, 60_000, 1 << 30))
    assert all(stored(log, kind) for kind in JOURNAL_KINDS)
    size = log.shard.retained.size(b"dd")

    log.apply(notes=Notes([], [], [], erasures=[erasure.Forget(b"d")]))
    assert log.shard.retained.total_bytes() == size and len(retained(log, b"dd")) == 10
    log.apply(notes=Notes([], [], [Keep(b"dd", 0, 0)]))
    assert not stored(log)


def test_a_damaged_block_is_refused(small):
    log = log_of(VERSION_OF_BLOCKS)
    deliver(log, b"1", b"2", b"3", b"4", keep=MINUTE)
    (key,) = stored(log, rows.RETAINED_BLOCK)
    log.view.rows[key] = log.view.rows[key][:-1]
    with pytest.raises(CorruptEntry, match="of retained messages has 83 bytes"):
        log.apply(notes=Notes([], [], [MINUTE]), now=NOW + 60_000)
