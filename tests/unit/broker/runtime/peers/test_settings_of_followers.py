"""Tests when a process reads a tenant's settings from its own follower, and when it asks the
leader."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from spillway.broker.runtime.peers.tenant_cache import CONFIRMED_SECONDS
from spillway.cluster.machine import Role
from spillway.contract.hashing import shard_of_tenant
from spillway.peer.v1 import settings_service_pb2 as pb
from spillway.v1.admin_service_pb2 import CreateDestinationRequest

from tests.unit.broker.node_world import World

SUBJECT = b"d\0t"
SHARD = shard_of_tenant(SUBJECT, 2)
STRANGER, NEWCOMER, *_ = (
    subject for n in range(20) if shard_of_tenant(subject := b"d\0%d" % n, 2) == SHARD
)


@pytest.fixture
async def follower(tmp_path):
    """Provides a node that has the settings of the tenant "t", and no longer leads."""
    world = World(tmp_path)
    world.host.lead()
    await world.admin("CreateDestination", CreateDestinationRequest(destination={"name": "d"}))
    await world.set_tenant(disabled=True)
    world.node.shards[SHARD].role_changed(Role.FOLLOWER, 2, "n2")
    yield world
    await world.node.links.close()
    world.store.close()


async def check(world: World, ahead: int = 0, changed: tuple[bytes, ...] = ()) -> None:
    """Lets the cache ask the leader, whose revision is `ahead` of the follower's."""

    async def respond(request, timeout):
        revision = world.node.shards[SHARD].state.settings.revision + ahead
        rows = [b""] * len(request.shards[0].subjects)
        answer = pb.SettingsAnswer(shard=SHARD, revision=revision, rows=rows, changed=changed)
        return pb.ReadSettingsResponse(shards=[answer])

    cache = world.node.settings
    world.node.links.to = lambda _: SimpleNamespace(settings=SimpleNamespace(ReadSettings=respond))
    cache.of(STRANGER)
    await cache._ask("n2", {SHARD: cache._followed[SHARD]}, False)


async def test_a_confirmed_follower_serves_settings_and_their_changes_are_fetched(follower):
    cache = follower.node.settings
    await check(follower)
    assert cache.of(SUBJECT).disabled
    await check(follower, ahead=1, changed=(SUBJECT,))
    await check(follower, ahead=1)
    assert not cache.of(SUBJECT).disabled


async def test_a_follower_is_not_believed_that_a_tenant_has_no_settings(follower):
    await check(follower)
    assert follower.node.settings.of(NEWCOMER) is None


async def test_a_follower_that_lacks_a_change_serves_nothing(follower):
    await check(follower, ahead=1)
    assert follower.node.settings.of(SUBJECT) is None


async def test_a_follower_serves_nothing_before_the_leader_has_responded(follower):
    assert follower.node.settings.of(SUBJECT) is None


async def test_a_follower_serves_nothing_while_the_leader_is_silent(follower):
    await check(follower)
    follower.now += int(CONFIRMED_SECONDS * 1000) + 1
    assert follower.node.settings.of(SUBJECT) is None
