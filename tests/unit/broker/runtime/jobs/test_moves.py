"""Colocated destinations get their copies in the entry of the event, and keep order and numbers
when they move."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest
from spillway.broker.core import rows
from spillway.broker.core.directory import ColocationItem
from spillway.broker.core.shard import Shard, queues
from spillway.broker.errors import TooMuch
from spillway.broker.runtime.jobs.moves.restored import fit
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.serving import admin_service
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import OUTCOME_REJECT, ProduceRecord

from tests.golden import golden
from tests.unit.broker.hub import HOME, KEY, stored
from tests.unit.broker.node_world import Refused, payloads
from tests.unit.broker.several_nodes import PeersContext

BODY = b"x" * 1000


async def move(hub, **fields):
    found = await hub.ask("ColocateRoute", pb.ColocateRouteRequest(source="s", **fields))
    return {one.destination: (one.source, one.tenants_left) for one in found.colocations}


@pytest.fixture
def drain(hub, time):
    consumers = {}

    async def drain(name):
        if name not in consumers:
            consumers[name] = hub.consumer(10_000, 1 << 30, name)
        return await time.finish(hub.drain(consumers[name]))

    return drain


async def test_one_entry_stores_an_event_once_and_leases_its_copies(hub):
    hub.consumer(10, 1 << 20, "a", "b")
    shard, other = hub.node.shards[HOME], hub.node.shards[3 - HOME]
    before = shard.applied, other.applied, shard.log_bytes
    await hub.put("s", BODY, key=KEY, dedup_id="1")
    assert (shard.applied, other.applied, len(shard.state.leases)) == (before[0] + 1, before[1], 2)
    assert shard.log_bytes - before[2] < 1.5 * len(BODY)


async def test_records_that_come_both_ways_keep_their_order_and_dedup_ids(hub, drain):
    for n, name in enumerate("sasaa"):
        await hub.put(name, b"%d" % n, key=KEY, dedup_id=str(min(n, 3)))
    assert payloads(runs := await drain("a")) == [b"0", b"1", b"2", b"3"] and {
        run.shard for run in runs
    } == {HOME}


@pytest.mark.parametrize("queue", [{}, {"tenant": "t", "key": KEY}])
async def test_a_record_that_was_passed_on_is_found_by_its_receipt(hub, drain, queue):
    _, sequence = await hub.put("a", b"0", b"1", key=KEY)
    request = {"destination": "a", "shard": 3 - HOME, "sequence": sequence, **queue}
    found = await hub.ask("FindMessage", pb.FindMessageRequest(**request))
    assert (found.fate, found.ahead) == (pb.MESSAGE_FATE_WAITING, 1)
    await drain("a")
    assert (await hub.ask("FindMessage", pb.FindMessageRequest(**request))).sentence.endswith(
        "a consumer has acknowledged it."
    )


async def test_sequences_tokens_and_replays_keep_their_order_across_moves(hub, drain, time):
    runs = []
    for n in range(4):
        for _ in range(30):  # this shard's log runs ahead
            await time.finish(hub.node.shards[3 - HOME if n % 2 else HOME].leader.barrier())
        await hub.put("s", b"%d" % n, key=KEY)
        runs += await drain("a")
        assert await move(hub, destinations=["a"], undo=not n % 2) == {
            "a": ("s" if n % 2 else "", 0)
        }
    assert [run.shard for run in runs] == [HOME, 3 - HOME] * 2
    assert (
        runs
        == sorted(runs, key=lambda run: run.fencing_token)
        == sorted(runs, key=lambda run: run.messages[0].sequence)
    )
    await hub.ask("ReplayMessages", ReplayMessagesRequest(destination="a"))
    assert payloads(await drain("a")) == [b"0", b"1", b"2", b"3"]


@pytest.mark.parametrize("elsewhere", [False, True])
@pytest.mark.parametrize("full_max", [1, 0])
async def test_a_full_budget_before_a_move_holds_up_only_its_own_tenants_replay(
    hub, drain, monkeypatch, elsewhere, full_max
):
    """If too many tenants are full, all wait, and still none is overtaken."""
    monkeypatch.setattr("spillway.broker.services.admin.replay.FULL_TENANTS_MAX", full_max)
    for tenant, payload in (
        ("full", BODY * 2),
        ("full", BODY * 2),
        ("t", b"0"),
        (None, None),
        ("full", b"last"),
        ("t", b"1"),
    ):
        await (
            hub.put("s", payload, tenant=tenant, key=KEY)
            if tenant
            else move(hub, destinations=["a"], undo=True)
        )
        await drain("a")
        hub.tick(1)
    await hub.ask(
        "UpdateDestination",
        pb.UpdateDestinationRequest(
            destination={
                "name": "a",
                "policy": {
                    "keep_delivered": {"seconds": 3600},
                    "tenant_endpoints_max": 2,
                    "tenant_retention": {"bytes_max": 3500},
                },
            }
        ),
    )

    async def at(self, node, method, request, timeout, metadata):
        try:
            return await admin_service(hub.node, peer=True).ReplayMessages(
                request, PeersContext(*metadata)
            )
        except Refused as error:
            raise TooMuch(str(error)) from None

    async def replayed():
        runs = await drain("a")
        return [payloads([run for run in runs if run.tenant == tenant]) for tenant in ("full", "t")]

    if elsewhere:
        monkeypatch.setattr(hub.node.leaders, "find", AsyncMock(return_value="n2"))
        monkeypatch.setattr(ShardLeaders, "at", at)
    with pytest.raises(Refused, match=r"RESOURCE_EXHAUSTED.*tenant 'full'.*'once'"):
        await hub.ask("ReplayMessages", ReplayMessagesRequest(destination="a", request_id="once"))
    assert await replayed() == [[BODY * 2], [b"0", b"1"][: 1 + full_max]]
    hub.tick(1000)
    await hub.ask("ReplayMessages", ReplayMessagesRequest(destination="a", request_id="once"))
    assert await replayed() == [[BODY * 2, b"last"], [b"1"][full_max:]]


async def test_a_replay_fills_a_further_endpoint_only_with_what_lies_in_its_shards(hub, drain):
    keys = [str(n) for n in range(8)]
    for key in keys:
        await hub.put("s", key.encode(), key=key)
    await drain("a")
    request = {"destination": "a", "tenant": "t", "to_endpoint": 2}
    for wrong in ({"to_endpoint": 1}, {"to_endpoint": 3}, {"tenant": "t#2"}, {"tenant": None}):
        with pytest.raises(Refused, match="to_endpoint"):
            await hub.ask("ReplayMessages", ReplayMessagesRequest(**request | wrong))
    assert (await hub.ask("ReplayMessages", ReplayMessagesRequest(**request))).to_endpoint == 2
    assert sorted((run.tenant, run.key) for run in await drain("a")) == [
        ("t#2", key) for key in keys
    ]

    await move(hub, destinations=["a"], undo=True)
    with pytest.raises(Refused, match="colocated"):
        await hub.ask("ReplayMessages", ReplayMessagesRequest(**request))
    assert not await drain("a")


@pytest.mark.parametrize("ignore_filter", [False, True])
async def test_a_replay_to_a_further_endpoint_honours_its_consent_categories(
    hub, drain, ignore_filter
):
    event = b'{"type": "track", "context": {"consent": {"categoryPreferences": {"Ads": %b}}}}'
    sent = [event % b"true", event % b"false", b"no Segment event"]
    await hub.put("s", *sent, key=KEY)
    assert payloads(await drain("a")) == sent
    endpoint = {"name": "t#2", "consent_categories": ["Ads"]}
    await hub.ask("PatchTenants", pb.PatchTenantsRequest(destination="a", tenants=[endpoint]))
    request = {"destination": "a", "tenant": "t", "to_endpoint": 2, "ignore_filter": ignore_filter}
    assert (await hub.ask("ReplayMessages", ReplayMessagesRequest(**request))).messages == 2
    assert payloads(await drain("a")) == [sent[0], sent[2]]


async def test_tenants_with_messages_or_dead_letters_stay_until_the_next_move(hub, drain, time):
    await hub.put("s", b"0", key=KEY)
    (run,) = await time.finish(hub.take(hub.consumer(1, 1000, "b")))
    hub.settle(run, OUTCOME_REJECT)
    assert await move(hub, undo=True) == {"a": ("", 1), "b": ("", 1)}
    await hub.put("s", b"1", key=KEY)
    assert payloads(runs := await drain("a")) == [b"0", b"1"] and {run.shard for run in runs} == {
        HOME
    }
    assert await move(hub, undo=True) == {"a": ("", 0), "b": ("", 1)}


async def test_only_new_destinations_follow_their_route_by_themselves(hub):
    await hub.put("d", b"0")
    await move(hub, destinations=["b"], undo=True)
    await hub.ask(
        "UpdateRoute",
        pb.UpdateRouteRequest(
            route={"source": "s", "targets": [{"destination": name} for name in "abd"]}
        ),
    )
    await hub.ask(
        "CreateRoute",
        pb.CreateRouteRequest(route={"source": "outer", "targets": [{"destination": "s"}]}),
    )
    assert await move(hub, validate_only=True) == {"a": ("outer", 0), "b": ("", 0), "d": ("", 0)}
    with pytest.raises(Refused, match=r"destinations: .* 'x'", check=golden):
        await move(hub, destinations=["x"])


async def test_what_a_lost_leader_has_closed_is_opened(hub, time):
    await time.finish(hub.node.meta.move(hub.node.context.colocation.revision, [b"a"]))
    await hub.put("b", b"goes on")
    call = hub.ingest(ProduceRecord(destination="s", tenant="t", key=KEY))
    await time.run(1)
    assert not call.done.done()
    running = asyncio.create_task(hub.node.mover.run())
    await time.finish(call.done)
    running.cancel()
    assert not call.errors and hub.totals("a").messages == 1


async def test_a_leader_waits_for_the_placement_that_its_log_has_followed(hub, time):
    await hub.put("s", b"0", key=KEY)
    colocation, shard = hub.node.context.colocation, hub.node.shards[HOME]
    shard.ended()
    colocation.revision -= 1
    hub.host.lead(HOME)
    call = hub.ingest(ProduceRecord(destination="s", tenant="t", key=KEY))
    await time.run(1)
    assert not call.done.done()
    colocation.revision += 1
    shard.leader.follow_directory()
    await time.finish(call.done)


async def test_a_restore_drops_what_was_settled_before_a_move_during_the_backup(hub):
    await hub.put("s", BODY, key=KEY)
    stored(hub, rows.BODY)
    colocation, shards = (
        hub.node.context.colocation,
        {number: shard.rows for number, shard in hub.node.shards.items()},
    )
    top = hub.node.shards[HOME].leader.next_sequence()
    colocation.revision += 2
    colocation.by_destination[b"a"] = ColocationItem(b"a", colocation.revision, b"", {}, (1,))
    fit(shards, colocation)
    assert {name: one.messages for name, one in Shard(shards[HOME]).counters.items()} == {
        b"a": 0,
        b"b": 1,
    }
    assert all(Shard(one).base(one.applied_index + 1) > top for one in shards.values())


@pytest.mark.parametrize("cache", [0, 1 << 20])
async def test_a_shared_body_is_stored_once_and_goes_with_its_last_copy(
    hub, drain, monkeypatch, cache
):
    monkeypatch.setattr(queues, "CACHE_BYTES_MAX", cache)
    await hub.put("s", BODY)
    assert len(stored(hub, rows.BODY)) == 1 and sum(map(len, stored(hub, rows.MESSAGE))) < 100
    assert payloads(await drain("a")) == [BODY] and len(stored(hub, rows.BODY)) == 1
    assert payloads(await drain("b")) == [BODY] and not stored(hub, rows.BODY) + stored(
        hub, rows.BODY_USERS
    )


async def test_a_body_that_names_its_route_is_shared_too(hub):
    destination = {"name": "archive", "policy": {"ordering": pb.ORDERING_UNORDERED}}
    await hub.ask("CreateDestination", pb.CreateDestinationRequest(destination=destination))
    targets = [{"destination": name} for name in ("a", "b", "archive")]
    await hub.ask("UpdateRoute", pb.UpdateRouteRequest(route={"source": "s", "targets": targets}))
    await hub.put("s", BODY)
    assert [Message.FromString(body).route for body in stored(hub, rows.BODY)] == ["s"]


async def test_long_queues_with_shared_bodies_are_purged_in_steps(hub):
    await hub.put("s", *[BODY] * 2000)
    assert len(stored(hub, rows.BODY)) == 2000
    for name in "ab":
        purged = await hub.ask(
            "PurgeMessages", pb.PurgeMessagesRequest(destination=name, whole_destination=True)
        )
        assert (purged.messages, purged.queues, hub.totals(name).messages) == (2000, 1, 0)
    assert not stored(hub, rows.BODY) + stored(hub, rows.MESSAGE)
