"""Tests what is counted for a destination, on one node and over several, and the dead letters of
unordered queues."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.directory import Target
from spillway.broker.core.policy import Adaptive, Limit, Policy, Retention
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.replica import message_ages
from spillway.broker.services.admin import dead_letters, destination_stats
from spillway.broker.services.rpc import pages
from spillway.broker.serving import admin_service
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import OUTCOME_DOWN, OUTCOME_REJECT, OUTCOME_RETRY

from tests.unit.broker.node_world import Context, World
from tests.unit.broker.several_nodes import Peer, PeersContext, finish, service


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything."""
    made = World(tmp_path)
    made.know("d", "da")
    made.host.lead()
    yield made
    for shard_leader in made.node.shards.led():
        shard_leader.copier.stop()
    await made.node.links.close()
    made.store.close()


async def stats(world: World, name: str = "d") -> pb.DestinationStats:
    """Returns the counts of a destination."""
    answer = await world.admin("GetDestinationStats", pb.GetDestinationStatsRequest(name=name))
    assert not answer.shards_missing
    found: pb.DestinationStats = answer.stats
    return found


async def test_what_became_of_messages_is_counted(world: World) -> None:
    """The counts say what happened to all messages: the bytes of those that are stored, and totals
    of those that expired, or were purged, discarded, put back, recognised as duplicates, or left
    out."""
    await world.put("d", bytes(1000), key="a", dedup_id="x")
    await world.put("d", bytes(1000), key="a", dedup_id="x")
    await world.put("d", bytes(500), key="b", ttl=Duration(seconds=1))
    now = await stats(world)
    assert (now.messages, now.queues, now.deduplicated_total) == (2, 2, 1)
    assert 1500 <= now.message_bytes < 1600
    world.tick(1001)
    now = await stats(world)
    assert (now.messages, now.ttl_expired_total, now.dead_lettered_total, now.dead_letters) == (
        1,
        1,
        1,
        1,
    )
    world.clock_runs = True
    await world.admin("RedriveDeadLetters", pb.RedriveDeadLettersRequest(destination="d"))
    world.clock_runs = False
    assert (await stats(world)).redriven_total == 1
    before = (await stats(world)).messages
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="d", whole_destination=True)
    )
    now = await stats(world)
    assert (now.messages, now.message_bytes, now.purged_total) == (0, 0, before)
    world.know("gone", policy=Policy(discard=True, ttl_ms=1000))
    await world.put("gone", b"x")
    world.tick(1001)
    now = await stats(world, "gone")
    assert (now.discarded_total, now.ttl_expired_total, now.dead_letters) == (1, 1, 0)
    world.know("full", policy=Policy(retention=Retention(bytes_max=1)))
    world.route("s", Target("full", "", True), "d")
    await world.put("s", b"much")
    for _ in range(50):
        world.host.turn()
        await asyncio.sleep(0)
    assert (await stats(world, "full")).overflowed_total == 1
    assert (await stats(world, "da")) == pb.DestinationStats()


async def test_queues_are_leased_ready_or_waiting(world: World) -> None:
    """Every queue is either leased, ready or waiting. These counts follow leases and consumers as
    they come and go."""
    for key in "abcde":
        await world.put("d", b"1", b"2", key=key)
    await world.put("da", b"of another", key="f")
    for _ in range(3):
        world.host.turn()
    now = await stats(world)
    assert (now.queues, now.queues_ready, now.queues_leased, now.queues_waiting, now.consumers) == (
        5,
        5,
        0,
        0,
        0,
    )
    consumer = world.consumer(4)
    world.consumer(0)
    runs = await world.take(consumer)
    now = await stats(world)
    assert (len(runs), now.queues_leased, now.queues_ready, now.queues_waiting, now.consumers) == (
        2,
        2,
        3,
        0,
        2,
    )
    world.settle(runs[0], OUTCOME_RETRY, 0, delay=Duration(seconds=60))
    now = await stats(world)
    assert (now.queues_leased, now.queues_waiting, now.queues_ready + now.queues_leased) == (
        now.queues_leased,
        1,
        4,
    )
    assert now.queues == 5 and now.leases_limit == 0


async def test_limits_and_rates_are_told(world: World) -> None:
    """The counts include the limit of leases, and how many messages per second were acknowledged
    recently."""
    world.know("d", policy=Policy(limit=Limit(leases_max=7), adaptive=Adaptive(disabled=True)))
    await world.put("d", *[b"x"] * 20)
    assert (await stats(world)).leases_limit == 7
    for runtime in world.node.shards.values():
        runtime.leader.sample(world.now)
    consumer = world.consumer(100)
    for run in await world.take(consumer):
        world.settle(run)
    world.now += 5000
    now = await stats(world)
    assert now.acked_total == 20 and now.acked_per_second == pytest.approx(4.0)


async def test_what_is_closed_is_told(world: World) -> None:
    """The counts say what is paused or parked, whether an operator or a failure closed the gate."""
    await world.put("d", b"1")
    await world.put("d", b"1", tenant="u")
    assert not (await stats(world)).paused and not (await stats(world)).HasField(
        "parked_until_time"
    )
    for tenant in ("x", "y"):
        await world.admin("PauseDelivery", pb.PauseDeliveryRequest(destination="d", tenant=tenant))
    await world.admin(
        "ParkDelivery",
        pb.ParkDeliveryRequest(destination="d", tenant="y", duration=Duration(seconds=9)),
    )
    await world.admin(
        "ParkDelivery",
        pb.ParkDeliveryRequest(destination="d", tenant="z", duration=Duration(seconds=2)),
    )
    await world.admin("PauseDelivery", pb.PauseDeliveryRequest(destination="da"))
    now = await stats(world)
    assert (now.parked_tenants, now.paused, now.HasField("parked_until_time")) == (3, False, False)
    assert (await stats(world, "da")).paused
    world.now += 3000
    assert (await stats(world)).parked_tenants == 2
    await world.admin(
        "ParkDelivery", pb.ParkDeliveryRequest(destination="d", duration=Duration(seconds=60))
    )
    await world.admin("PauseDelivery", pb.PauseDeliveryRequest(destination="d"))
    now = await stats(world)
    assert now.paused and now.parked_until_time.ToMilliseconds() == world.now + 60_000
    await world.admin("ResumeDelivery", pb.ResumeDeliveryRequest(destination="d"))
    await world.admin("UnparkDelivery", pb.UnparkDeliveryRequest(destination="d"))
    run = (await world.take(world.consumer(1)))[0]
    world.settle(run, OUTCOME_DOWN, delay=Duration(seconds=100))
    now = await stats(world)
    assert not now.paused and now.parked_until_time.ToMilliseconds() == world.now + 100_000


def answer(missing: tuple[int, ...] = (), **fields: Any) -> Peer:
    """Returns a node that answers with these counts."""
    made = pb.DestinationStats(**fields)
    return Peer(
        {"GetDestinationStats": pb.GetDestinationStatsResponse(stats=made, shards_missing=missing)}
    )


async def test_the_counts_of_all_nodes_are_added(world: World) -> None:
    """Each shard is counted once, by the node that leads it. Consumers are not added up, because
    each is connected to every node."""
    await world.put("d", b"1", b"2")
    total = pb.DestinationStats.DESCRIPTOR.fields
    other = {f.name: f.number * 100 for f in total if f.message_type is None and f.name != "paused"}
    n2 = answer(paused=True, **other)
    n2.answers["GetDestinationStats"].stats.oldest_enqueue_time.FromMilliseconds(5)
    n2.answers["GetDestinationStats"].stats.enqueue_floor_time.FromMilliseconds(4)
    n2.answers["GetDestinationStats"].stats.parked_until_time.FromMilliseconds(world.now + 7)
    own = await stats(world)
    shard = world.node.context.shard_of(b"d\0t\0k")
    world.node.shards[3 - shard]._resign()
    world.consumer(0)
    asked = service(world, {shard: "n1", 3 - shard: "n2"}, {"n2": n2})
    found = await finish(
        world, asked.GetDestinationStats(pb.GetDestinationStatsRequest(name="d"), Context())
    )
    assert n2.calls[0][2] == (("spillway-shards", str(3 - shard)),) and not found.shards_missing
    for field, value in other.items():
        mine = getattr(own, field)
        assert getattr(found.stats, field) == (
            max(1 if field == "consumers" else 0, value)
            if field in ("consumers", "parked_tenants")
            else mine + value
        ), field
    assert found.stats.paused and found.stats.oldest_enqueue_time.ToMilliseconds() == 5
    assert (
        found.stats.parked_until_time.ToMilliseconds() == world.now + 7
        and found.stats.enqueue_floor_time.ToMilliseconds() == 4
    )


async def test_no_message_is_older_than_the_floor_while_the_oldest_is_searched(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The floor is the oldest message's time, or what an earlier search has found, or else the
    beginning of time."""

    async def hurried() -> tuple[int, int]:
        with monkeypatch.context() as patch:
            patch.setattr(destination_stats, "AGE_SECONDS_MAX", 0)
            # So that no search ends.
            async with world.node.shards[1].leader.ages._spare_time._step_lock:
                found = await stats(world)
        assert found.HasField("enqueue_floor_time")
        return found.oldest_enqueue_time.ToMilliseconds(), found.enqueue_floor_time.ToMilliseconds()

    monkeypatch.setattr(message_ages, "AT_ONCE_MAX", 0)
    begin = world.now
    for key in "abcdefghi":
        await world.put("d", b"x", key=key)
        world.now += 1000
    assert await hurried() == (0, 1)
    assert (await stats(world)).enqueue_floor_time.ToMilliseconds() == begin
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="d", tenant="t", key="a")
    )
    world.now += 2000
    assert (await hurried())[1] == begin
    assert (await stats(world)).enqueue_floor_time.ToMilliseconds() == begin + 1000


async def test_the_counts_do_not_wait_for_a_search_that_gets_no_turn(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Beside hundreds of heavy tenants, a scan may wait for longer than its caller."""
    monkeypatch.setattr(message_ages, "AT_ONCE_MAX", 0)
    monkeypatch.setattr(destination_stats, "AGE_SECONDS_MAX", 0.05)
    world.clock_runs = True
    await world.put("d", b"x")
    async with world.node.shards[1].leader.ages._spare_time._step_lock:
        found = await stats(world)
    assert found.messages == 1 and not found.HasField("oldest_enqueue_time")
    monkeypatch.undo()
    assert (await stats(world)).oldest_enqueue_time.ToMilliseconds() == world.now


async def test_shards_that_are_not_counted_are_named(world: World) -> None:
    """The answer names shards that could not be counted: those without a leader, those whose node
    does not answer, and those that their node no longer leads."""
    gone = grpc.aio.AioRpcError(
        grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata(), "gone"
    )
    for runtime in world.node.shards.values():
        runtime._resign()
    for leaders, peers, missing in (
        ({1: None, 2: "n2"}, {"n2": answer()}, [1]),
        ({1: None, 2: "n2"}, {"n2": Peer({"GetDestinationStats": gone})}, [1, 2]),
        ({1: "n2", 2: "n2"}, {"n2": answer((2,))}, [2]),
        ({1: "n1", 2: "n2"}, {"n2": answer()}, [1]),
    ):
        asked = service(world, leaders, peers)  # type: ignore[arg-type]
        found = await finish(
            world, asked.GetDestinationStats(pb.GetDestinationStatsRequest(name="d"), Context())
        )
        assert list(found.shards_missing) == missing
    await world.node.links.close()  # this node stops, so it has no links to other nodes any more
    del world.node.links.to  # type: ignore[misc]  # no test's
    asked = admin_service(world.node)
    world.node.leaders.of = {1: "n2", 2: "n2"}.get  # type: ignore[method-assign, assignment]
    found = await finish(
        world, asked.GetDestinationStats(pb.GetDestinationStatsRequest(name="d"), Context())
    )
    assert list(found.shards_missing) == [1, 2]
    found = await finish(
        world, asked.ListTopTenants(pb.ListTopTenantsRequest(destination="d"), Context())
    )
    assert list(found.shards_missing) == [1, 2]


async def test_a_destination_is_not_called_empty_while_a_leader_is_silent(world: World) -> None:
    asked = service(world, {1: "n1", 2: "n2"}, {"n2": Peer({"Explain": Unavailable("down")})})
    told = await finish(world, asked.Explain(pb.ExplainRequest(destination="d"), Context()))
    assert told.cause == pb.STALL_CAUSE_NO_QUORUM


async def test_top_tenants_names_shards_whose_leader_has_just_changed(world: World) -> None:
    """A shard that its supposed leader no longer leads is missing, or its tenants would seem to
    have no messages."""
    request = pb.ListTopTenantsRequest(destination="d")
    world.node.shards[2]._resign()
    part = await finish(
        world, admin_service(world.node, peer=True).ListTopTenants(request, Context())
    )
    assert list(part.shards_missing) == [2]
    for leaders, missing in (
        ({1: "n1", 2: "n1"}, [2]),
        ({1: "n1", 2: "n2"}, [2]),
        ({1: "n2", 2: "n3"}, []),
    ):
        peers = {
            "n2": Peer({"ListTopTenants": part}),
            "n3": Peer({"ListTopTenants": pb.ListTopTenantsResponse(shards_missing=[1])}),
        }
        found = await finish(
            world, service(world, leaders, peers).ListTopTenants(request, Context())
        )
        assert list(found.shards_missing) == missing


async def test_a_node_counts_for_another_what_it_is_asked_for(world: World) -> None:
    """When another node asks, only the shards that it names are counted, so none is counted twice
    while leaders change. Those that this node does not lead are reported as missing."""
    for key in "abcdefgh":
        await world.put("d", b"1", key=key)
    peer = admin_service(world.node, peer=True)
    request = pb.GetDestinationStatsRequest(name="d")
    parts = [
        await finish(world, peer.GetDestinationStats(request, PeersContext(("spillway-shards", n))))
        for n in "12"
    ]
    assert [p.stats.messages for p in parts] == [
        sum(world.node.context.shard_of(b"d\0t\0" + k.encode()) == n for k in "abcdefgh")
        for n in (1, 2)
    ]
    world.node.shards[2]._resign()
    part = await finish(
        world, peer.GetDestinationStats(request, PeersContext(("spillway-shards", "1,2")))
    )
    assert part.stats.messages == parts[0].stats.messages and list(part.shards_missing) == [2]


async def test_dead_letters_have_the_key_that_was_produced(world: World) -> None:
    """Dead letters show the key with which they were produced, also in an unordered destination,
    where each message is stored as its own queue."""
    world.know("loose", policy=Policy(ordered=False))
    await world.put("loose", b"1", b"2", tenant="t", key="k")
    for run in await world.take(world.consumer(10, 1 << 20, "loose")):
        world.settle(run, OUTCOME_REJECT, reason="bad")
    found = await world.admin("ListDeadLetters", pb.ListDeadLettersRequest(destination="loose"))
    assert sorted((x.tenant, x.key, x.message.payload) for x in found.dead_letters) == [
        ("t", "k", b"1"),
        ("t", "k", b"2"),
    ]


@pytest.mark.parametrize("size", [1, 5, 16, 17, 1000])
async def test_pages_of_dead_letters_fit_an_answer(
    world: World, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pages of a list have each dead letter once, in the order of its shard. Large dead letters
    make a page shorter, so it fits an answer."""
    world.know("d", policy=Policy(run_messages_max=100))
    sent = {f"k{k}": [b"%d.%d." % (k, i) + bytes(1000) for i in range(20)] for k in range(3)}
    for key, payloads_ in sent.items():
        await world.put("d", *payloads_, key=key)
    consumer = world.consumer(1000)
    for _ in range(60):
        for run in await world.take(consumer):
            world.settle(run, OUTCOME_REJECT, 0, reason="bad")
    assert world.totals("d").dead == 60
    monkeypatch.setattr(dead_letters, "PAGE_BYTES_MAX", 7500)
    found: dict[str, list[bytes]] = {}
    token, count = "", 0
    while True:
        page = await world.admin(
            "ListDeadLetters",
            pb.ListDeadLettersRequest(destination="d", page_size=size, page_token=token),
        )
        assert len(page.dead_letters) <= min(size, 8)
        for letter in page.dead_letters:
            found.setdefault(letter.key, []).append(letter.message.payload)
            count += 1
        if not (token := page.next_page_token):
            break
    assert found == sent and count == 60


async def test_destinations_are_listed_without_secrets_and_in_pages(world: World) -> None:
    """Destinations are listed by name and without their secrets. Large ones make a page shorter."""
    names = [f"n{i:03}" for i in range(20)]
    secret = "whsec_" + "A" * 32
    for name in names:
        await world.admin(
            "CreateDestination",
            pb.CreateDestinationRequest(
                destination=pb.Destination(
                    name=name,
                    http=pb.HttpTarget(url="https://h/", signing_secrets=[secret]),
                    policy=pb.DeliveryPolicy(
                        tenants={f"{i:0250}": pb.TenantPolicy(weight=2) for i in range(700)}
                    ),
                )
            ),
        )
    found, sizes, token = [], [], ""
    while True:
        page = await world.admin(
            "ListDestinations", pb.ListDestinationsRequest(page_size=15, page_token=token)
        )
        found += [x.name for x in page.destinations]
        assert not any(x.http.signing_secrets for x in page.destinations)
        assert page.ByteSize() < pages.PAGE_BYTES_MAX + (400 << 10)
        sizes.append(len(page.destinations))
        if not (token := page.next_page_token):
            break
    assert found == ["d", "da", *names] and max(sizes) < 15
    one = await world.admin("GetDestination", pb.GetDestinationRequest(name="n000"))
    assert one.destination.http.signing_secrets == [secret]


async def test_many_large_destinations_at_once_fit_the_log(world: World) -> None:
    """Entries in the log stay small, however many changes to destinations wait."""
    requests = [
        pb.CreateDestinationRequest(
            destination=pb.Destination(
                name=f"n{i}",
                policy=pb.DeliveryPolicy(
                    tenants={f"{i:0250}": pb.TenantPolicy(weight=2) for i in range(1000)}
                ),
            )
        )
        for i in range(20)
    ]
    calls = [
        asyncio.ensure_future(admin_service(world.node).CreateDestination(r, Context()))
        for r in requests
    ]
    for _ in range(30):
        await asyncio.sleep(0)
        world.host.turn()
    await asyncio.gather(*calls)
    assert (
        len(world.node.meta.directory.destinations) == 22 and world.host.largest <= (1 << 20) + 1024
    )
