"""Tests that a watermark never passes a message that waits, and that nothing else holds it back."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.services.admin import watermark
from spillway.v1 import admin_service_pb2 as pb

from tests.unit.broker.node_world import Context, Refused, World
from tests.unit.broker.several_nodes import Peer, finish, service


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything."""
    made = World(tmp_path)
    made.know("d")
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


async def watermark_ms(world: World, tenant: str = "t") -> int:
    response = await world.admin(
        "GetWatermark", pb.GetWatermarkRequest(destination="d", tenant=tenant)
    )
    return response.watermark_time.ToMilliseconds()


async def test_an_idle_shard_advances_its_clock(world: World) -> None:
    """The watermark follows the time without any traffic."""
    world.tick(60_000)
    assert await watermark_ms(world) == world.now


async def test_a_delayed_message_holds_back_only_its_tenant(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The oldest message counts although it is not due, and is on the last page of the scan."""
    monkeypatch.setattr(watermark, "SCAN_PAGE", 2)
    sent_ms = world.now
    await world.put("d", b"x", tenant="acme", key="z", delay=Duration(seconds=3600))
    world.tick(5000)
    for key in "abcd":
        await world.put("d", b"x", tenant="acme", key=key)
    world.tick(5000)
    assert await watermark_ms(world, "acme") == sent_ms
    assert await watermark_ms(world, "acm") == await watermark_ms(world, "") == world.now


async def test_a_redriven_letter_hides_no_older_message(world: World) -> None:
    """A redriven letter is at the head of its queue, with a later time than those behind it."""
    sent_ms = world.now
    await world.put("d", b"dies", tenant="t", key="k", ttl=Duration(seconds=1))
    await world.put("d", b"waits", tenant="t", key="k")
    world.tick(5000)
    world.clock_runs = True
    await world.admin("RedriveDeadLetters", pb.RedriveDeadLettersRequest(destination="d"))
    assert world.totals("d").redriven == 1
    assert await watermark_ms(world) == sent_ms


async def test_every_shard_must_respond(world: World) -> None:
    """Another node's earlier time wins, and a shard that its leader has lost fails the call."""
    request = pb.GetWatermarkRequest(destination="d", tenant="t")
    theirs = pb.GetWatermarkResponse(watermark_time={"seconds": 5})
    peers = {"n2": Peer({"GetWatermark": theirs})}
    for first in ("n2", "n1"):
        asked = service(world, {1: first, 2: "n2"}, peers)
        assert await finish(world, asked.GetWatermark(request, Context())) == theirs
    for replica in world.node.shards.values():
        replica._resign()
    with pytest.raises(Refused, match="UNAVAILABLE"):
        await finish(world, asked.GetWatermark(request, Context()))
