"""Tests the hourly counts of tenants in one shard."""

from __future__ import annotations

import random
from collections import Counter, defaultdict

import pytest
from spillway.broker.core import rows
from spillway.broker.core.entry import (
    DEAD,
    DISCARD,
    FILTERED,
    RELEASE,
    RETRY,
    THROTTLED,
    VERSION_OF_HEADS,
    VERSION_OF_SHARES,
    Expire,
    Trim,
)
from spillway.broker.core.shard import counts
from spillway.broker.core.shard.counts import HOUR_MS, KEPT_HOURS, PARTS, Counts, first_hour
from spillway.broker.core.shard.effects import DELIVERED, KINDS
from spillway.broker.core.view import Checkpoint, MemoryView

from tests.unit.broker.core.shard_log import NOW, QUEUE, Log

EVER = range(1 << 30)


class Counting(MemoryView):
    """Rows, their counts, and how many rows were read singly."""

    def __init__(self) -> None:
        super().__init__()
        self.gets = 0
        self.now = NOW // HOUR_MS * HOUR_MS
        self.counts = Counts(rows.COUNTS, KINDS)
        self.counts.load(self)

    def get(self, key: bytes) -> bytes | None:
        """See View."""
        self.gets += 1
        return super().get(key)

    def deliver(self, acked: dict[bytes, int]) -> None:
        """Counts an entry."""
        self.counts.add_kind(DELIVERED, acked, self.now)

    def save(self) -> None:
        """Makes a checkpoint."""
        made = Checkpoint(wall_ms=self.now)
        self.counts.save(made)
        self.commit(made)


def test_what_is_counted() -> None:
    """Each outcome counts once for its kind, also after a restart. A repeated settlement, a release
    and a purge do not."""
    log = Log()
    log.version_of_notes = VERSION_OF_SHARES
    first = log.enqueue(*[b"x"] * 10).base
    log.finish(2)
    log.checkpoint()
    for outcome in (RETRY, THROTTLED, RELEASE, DISCARD):
        token = log.grant(1)
        for _ in range(2):
            log.settle(token, 0, outcome)
    log.reject(1)
    log.apply(expires=[Expire(log.grant(1), DEAD, 0, "")], now=NOW + 2000)
    log.apply(trims=[Trim(QUEUE, 3, first + 7, FILTERED, "")], now=NOW + HOUR_MS)
    log.apply(purges=[QUEUE])
    slot = NOW // HOUR_MS * KINDS
    wanted = {b"d\0t": {slot: 2, slot + 1: 5, slot + 2: 2, slot + 3: 1, slot + KINDS + 3: 3}}
    assert log.shard.counts.of(b"d\0t", EVER) == wanted == log.restart().counts.of(b"d\0t", EVER)


def test_entries_of_older_versions_are_not_counted() -> None:
    """Replicas of older versions apply them, too, and must end in the same state."""
    log = Log(VERSION_OF_HEADS)
    log.enqueue(b"x")
    log.finish(1)
    log.checkpoint()
    assert not [key for key in log.view.rows if key.startswith(b"b")]


@pytest.mark.parametrize("seed", range(4))
def test_reads_do_not_depend_on_checkpoints(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whether counts are in memory, in the journal or in their tenants' rows, a tenant's and the
    pages of all tenants are the same."""
    monkeypatch.setattr(counts, "PART_COUNTS_MAX", 2 if seed % 2 else 100)
    chance, shard = random.Random(seed), Counting()
    subjects = [
        b"%b\0%b" % (name, tenant)
        for name in (b"d", b"dd")
        for tenant in (b"", *(b"t%d" % i for i in range(60)))
    ]
    model: defaultdict[bytes, Counter[int]] = defaultdict(Counter)
    for step in range(400):
        acked = {
            subject: chance.randint(1, 300)
            for subject in chance.sample(subjects, chance.choice((1, 5, 100)))
        }
        shard.deliver(acked)
        for subject, count in acked.items():
            model[subject][shard.now // HOUR_MS * KINDS] += count
        shard.now += chance.choice((0, 0, 0, 0, HOUR_MS, 30 * HOUR_MS))
        if chance.random() < 0.6:
            shard.save()
            if chance.random() < 0.1:
                shard.counts.load(shard)
        if step % 80 == 79:
            hours = range(
                first_hour(shard.now) + chance.choice((0, 700)),
                shard.now // HOUR_MS + chance.choice((1, -30)),
            )
            wanted = {
                subject: some
                for subject, slots in model.items()
                if subject.startswith(b"d\0")
                and (some := {slot: n for slot, n in slots.items() if slot // KINDS in hours})
            }
            pages, after = [], b""
            while not pages or after:
                page, after = shard.counts.between(b"d\0", after, hours, 7)
                pages.append(page)
            assert sorted(one for page in pages for one in page.items()) == sorted(wanted.items())
            assert max(map(len, pages)) <= 7
            assert {
                subject: shard.counts.of(subject, hours)[subject] for subject in wanted
            } == wanted


def test_a_tenants_row_is_read_once_an_hour() -> None:
    """However many checkpoints a tenant has messages in, its row is read and written only when the
    hour is over."""
    shard, acked = Counting(), {b"d\0%d" % i: 1 for i in range(500)}
    shard.gets = 0
    for hour in range(2):
        for _ in range(2 * PARTS):
            shard.deliver(acked)
            shard.save()
        assert shard.gets == 500 * hour and len(shard.rows) <= PARTS * PARTS + 1 + 500 * hour
        shard.now += HOUR_MS


def test_old_rows_go() -> None:
    """Tenants that come and go leave no rows behind."""
    shard = Counting()
    for day in range(400):
        shard.deliver({b"d\0%d-%d" % (day, i): 1 for i in range(10)})
        shard.save()
        shard.now += 24 * HOUR_MS
    assert (
        len([key for key in shard.rows if key.startswith(b"bd")]) <= 10 * KEPT_HOURS // 24 * 3 // 2
    )
    assert len(shard.counts.unexpired(shard.now)) == 10 * KEPT_HOURS // 24
