"""Tests how shards share a destination's room for retained messages."""

from __future__ import annotations

import pytest
from spillway.broker.core import features
from spillway.broker.core.policy import Policy
from spillway.broker.core.scheduler import tallies
from spillway.broker.core.scheduler.tallies import Tally
from spillway.broker.runtime.limits.peer_reports import PeerReports
from spillway.broker.runtime.limits.retained_room import SAMPLE_MS, SETTLE_MS

LIMIT = 1_000_000


@pytest.fixture
def world(leader):
    leader.know("d", policy=Policy(keep_delivered_ms=3_600_000, keep_delivered_bytes_max=LIMIT))
    return leader


async def deliver(world, shard, count):
    """Delivers messages of about a tenth of the limit, and returns how many each shard retains."""
    key = next(n for n in range(40) if world.node.context.shard_of(b"d\0t\0%d" % n) == shard)
    consumer = world.consumer(10)
    for _ in range(count):
        await world.put("d", bytes(99_000), key=str(key))
        await world.drain(consumer)
        for leader in world.node.shards.led():
            leader.side_rows.sweep(world.now, leader.led_since_ms)
        world.tick(1000)
    world.node.scheduler.unsubscribe(consumer)
    return [one.state.retained.size(b"d") // 99_000 for one in world.node.shards.led()]


async def test_one_key_may_use_all_the_room_until_others_need_their_part(world):
    assert await deliver(world, 1, 12) == [10, 0]
    assert await deliver(world, 2, 3) == [7, 3]
    assert await deliver(world, 2, 5) == [5, 5]


async def test_older_nodes_report_nothing_so_each_shard_keeps_to_its_part(world):
    world.node.meta.directory.level = features.RETAINED_REPORTS - 1
    assert await deliver(world, 1, 8) == [5, 0]


async def test_other_processes_count_once_their_reports_have_settled(world, monkeypatch):
    """A shard that has changed its leader is reported twice for a moment."""
    await deliver(world, 1, 6)
    monkeypatch.setattr(PeerReports, "processes", 2)
    reports, room = world.node.reports, world.node.retained_room
    size = world.node.backlog_sizes.retained(b"d")

    def limits(retained, milliseconds):
        reports._others = {b"d": Tally(asked=1, retained=retained)}
        found = []
        for _ in range(milliseconds // SAMPLE_MS):
            world.now += SAMPLE_MS
            found.append(room.bytes_max(b"d", size))
        return found

    assert limits(100_000, 2 * SETTLE_MS)[-1] == LIMIT - 100_000
    assert set(limits(700_000, SETTLE_MS // 2)) == {LIMIT - 100_000}
    assert limits(700_000, SETTLE_MS)[-1] == LIMIT // 2
    own = tallies.decode(tallies.encode(await reports.tally()))
    assert own == {b"d": Tally(asked=1, retained=size)}
