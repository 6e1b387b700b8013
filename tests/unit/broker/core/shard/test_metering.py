"""Tests that a shard's usage is the same wherever it lies: in the tally, its row or the table."""

import random
from collections import Counter

import pytest
from spillway.broker.core.entry import VERSION_OF_DROPS
from spillway.broker.core.shard import metering
from spillway.broker.core.shard.counts import HOUR_MS

from tests.unit.broker.core.shard_log import NOW, Log


@pytest.mark.parametrize("row_bytes_max", [0, 45, metering.ROW_BYTES_MAX])
def test_checkpoints_reads_and_restarts_change_no_count(monkeypatch, row_bytes_max):
    monkeypatch.setattr(metering, "ROW_BYTES_MAX", row_bytes_max)
    rnd, log, expected = random.Random(1), Log(), {}
    log.enqueue(b"before the feature level")
    log.version_of_notes = VERSION_OF_DROPS
    for step in range(300):
        now, tenant = NOW + step * 60_000, b"t%d" % rnd.randrange(9)
        log.enqueue(b"ab", b"cde", name=b"d\0%b\0k" % tenant, now=now)
        first = now // HOUR_MS * metering.KINDS
        expected.setdefault(b"*\0" + tenant, Counter()).update(
            {first + metering.EVENTS: 2, first + metering.EVENT_BYTES: 5}
        )
        while rnd.random() < 0.5:
            rnd.choice((log.checkpoint, log.restart, log.shard.metering.table))()
    assert log.restart().metering.table().unexpired(now) == expected
