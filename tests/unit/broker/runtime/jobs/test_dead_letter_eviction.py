"""Tests that dead letters cost a skipped target no good events, and which of them are evicted."""

from __future__ import annotations

import asyncio

import pytest
from spillway.broker.core import features
from spillway.broker.core.directory import Target
from spillway.broker.core.policy import Policy, Retention
from spillway.broker.runtime.jobs import dead_letter_eviction
from spillway.broker.runtime.limits import disk_share
from spillway.broker.runtime.limits.storage_quotas import USAGE_MS
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import OUTCOME_REJECT, ProduceRecord

QUOTA = Retention(100_000)  # Nine of the dead letters below fit.
EITHER = pytest.mark.parametrize(
    "policy", [Policy(tenant_retention=QUOTA), Policy(retention=QUOTA)]
)


@pytest.fixture
async def world(leader):
    leader.route("hub", Target("d", "", True))
    yield leader
    for shard_leader in leader.node.shards.led():
        shard_leader.copier.stop()


async def evict(world):
    check = asyncio.ensure_future(world.node.eviction.check())
    while not check.done():
        await asyncio.sleep(0)
        world.host.turn()
    assert not check.result()


async def reject(world, numbers, tenant="t"):
    """Makes a dead letter for each number, which becomes its ordering key."""
    consumer = world.consumer(100)
    for number in numbers:
        world.tick(USAGE_MS + 1)
        world.ingest(
            ProduceRecord(
                destination="d", tenant=tenant, key=str(number), message={"payload": bytes(10_000)}
            )
        )
        (run,) = await world.take(consumer)
        world.settle(run, OUTCOME_REJECT)
        await evict(world)
    world.node.scheduler.unsubscribe(consumer)


async def kept(world, tenant="t"):
    request = pb.SummarizeDeadLettersRequest(destination="d", tenant=tenant)
    summary = await world.admin("SummarizeDeadLetters", request)
    return sorted(int(letter.key) for letter in summary.newest)


@EITHER
async def test_the_oldest_go_and_are_counted_while_new_events_are_accepted(world, policy):
    world.know("d", policy=policy)
    await reject(world, range(15))
    assert await kept(world) == list(range(6, 15))
    await world.admin(
        "PurgeDeadLetters", pb.PurgeDeadLettersRequest(destination="d", whole_destination=True)
    )
    found = await world.admin("GetDestinationStats", pb.GetDestinationStatsRequest(name="d"))
    assert found.stats.dead_letters_evicted_total == 6
    assert found.stats.HasField("last_eviction_time")
    for replica in world.node.shards.values():
        replica.checkpoint()
        replica.state.reload()
    assert world.totals("d").evicted == 6


@pytest.mark.parametrize("searched", [1, 32])
async def test_a_full_destination_evicts_from_its_largest_tenant(world, monkeypatch, searched):
    """The search for that tenant may take several rounds."""
    monkeypatch.setattr(dead_letter_eviction, "SEARCHED_MAX", searched)
    world.know("d", policy=Policy(retention=QUOTA))
    await reject(world, range(9), "noisy")
    await reject(world, range(3), "quiet")
    assert (await kept(world, "noisy"), await kept(world, "quiet")) == ([*range(3, 9)], [0, 1, 2])


@EITHER
@pytest.mark.parametrize("cause", ["upgrade", "route"])
async def test_only_new_dead_letters_displace_old_ones(world, policy, cause):
    """None goes where senders are refused, below the feature level, or when that changes."""
    if cause == "upgrade":
        world.node.meta.directory.level = features.EVICTIONS - 1
    else:
        world.route("hub", Target("d", "", False))
    await reject(world, range(20))
    world.know("d", policy=policy)
    await evict(world)
    world.node.meta.directory.level = features.EVICTIONS
    world.route("hub", Target("d", "", True))
    await evict(world)
    assert await kept(world) == list(range(20))
    await reject(world, [20])
    assert await kept(world) == list(range(2, 21))


@pytest.mark.parametrize(
    ("spare", "room_min", "first"), [(200_000, 0, 6), (200_000, 1 << 20, 0), (0, 0, 0)]
)
async def test_without_a_quota_they_leave_half_of_the_disk_share(
    world, monkeypatch, spare, room_min, first
):
    """None goes if they are few, or if something else has filled the disk."""
    monkeypatch.setattr(disk_share, "DEAD_ROOM_MIN", room_min)
    free = world.node.context.config.disk_free_bytes_min + spare
    await world.node.disk_share.refresh(1 << 40, free)
    await reject(world, range(15))
    assert await kept(world) == list(range(first, 15))


async def test_other_processes_count_but_each_keeps_its_part(world, monkeypatch):
    world.know("d", policy=Policy(tenant_retention=QUOTA))
    shards = world.node.shards
    keys = [n for n in range(40) if world.node.context.shard_of(b"d\0t\0%d" % n) == 1][:6]
    monkeypatch.setattr(world.node.reports, "dead", lambda subject: QUOTA.bytes_max)
    monkeypatch.setattr(shards, "led", lambda: [shards[1].leader])
    await reject(world, keys)
    assert world.totals("d").dead == 4
