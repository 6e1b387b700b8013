"""Tests that messages with a time to live of their own expire under a later leader."""

from __future__ import annotations

from spillway.broker.runtime.replica.maintenance import ExpiryScan
from spillway.cluster.machine import Role
from spillway.v1.admin_service_pb2 import ListDeadLettersRequest

HOUR_MS = 3_600_000


def restart(world):
    world.tick(1)
    for shard in world.node.shards.values():
        shard.checkpoint()
        shard.role_changed(Role.FOLLOWER, 1, None)
        shard.reload()
        shard._expiry_scan = ExpiryScan()
        shard.role_changed(Role.LEADER, 1, "n1")


async def dead_after_hours(world):
    for _ in range(8):
        world.tick(HOUR_MS)
    found = await world.admin("ListDeadLetters", ListDeadLettersRequest(destination="d"))
    return len(found.dead_letters)


async def test_a_message_that_nobody_leases_expires_after_a_restart(leader):
    for number in range(30):
        await leader.put("d", b"stays", key=str(number))
    await leader.put("d", b"expires", key="last", ttl={"seconds": 60})
    restart(leader)
    assert await dead_after_hours(leader) == 1


async def test_it_also_expires_if_it_becomes_the_first_of_its_queue_only_later(leader):
    await leader.put("d", b"stays")
    await leader.put("d", b"expires", ttl={"seconds": 60})
    restart(leader)
    assert await dead_after_hours(leader) == 0
    [run] = await leader.take(leader.consumer(1))
    leader.settle(run)
    assert await dead_after_hours(leader) == 1


async def test_the_search_ends_when_only_newer_messages_are_left(leader):
    await leader.put("d", b"old")
    restart(leader)
    leader.tick(HOUR_MS)
    await leader.put("d", b"new")
    [run] = await leader.take(leader.consumer(1))
    leader.settle(run)
    await dead_after_hours(leader)
    assert not any(shard.maintenance.needs_sweep for shard in leader.node.shards.led())
