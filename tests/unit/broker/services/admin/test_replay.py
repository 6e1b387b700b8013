"""Tests that delivered messages are sent again as they were asked for."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, patch

import pytest
from spillway.broker.services.auth.quotas import enter_quota
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.unhurried import UNHURRIED
from spillway.broker.serving import admin_service
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.queue_service_pb2 import LANE_BULK, OUTCOME_REJECT

from tests.unit.broker.node_world import Context, Refused, payloads
from tests.unit.broker.several_nodes import PeersContext

START = 1_000_000_000  # of a World's clock, in seconds


@pytest.fixture
async def consumer(leader):
    """Has acknowledged the messages 0 to 3 of tenant t, which came a second apart, and then one of
    tenant u."""
    await leader.change(policy={"keep_delivered": {"seconds": 3600}})
    for i in range(4):
        await leader.put("d", b"%d" % i)
        leader.tick(1000)
    await leader.put("d", b"u", tenant="u", lane=LANE_BULK)
    made = leader.consumer(10_000)
    assert len(payloads(await leader.drain(made))) == 5
    return made


async def replay(world, **fields):
    return (
        await world.admin("ReplayMessages", ReplayMessagesRequest(destination="d", **fields))
    ).messages


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"tenant": "t"}, b"0123"),
        ({"tenant": "t", "key": "other"}, b""),
        ({"start_time": {"seconds": START + 4}}, b"u"),
        ({"start_time": {"seconds": START + 1}, "end_time": {"seconds": START + 3}}, b"12"),
    ],
)
async def test_the_chosen_messages_come_again_in_order(leader, consumer, fields, expected):
    assert (
        await replay(leader, **fields, validate_only=True)
        == await replay(leader, **fields)
        == len(expected)
    )
    assert b"".join(payloads(await leader.drain(consumer))) == expected


async def test_a_copy_is_marked_and_keeps_its_id_and_lane(leader, consumer):
    await replay(leader, tenant="u")
    (run,) = await leader.drain(consumer)
    message = run.messages[0].message
    assert (run.lane, dict(message.headers)) == (LANE_BULK, {"spillway-replay": "true"})
    assert int(message.id.split("-")[1]) < run.messages[0].sequence
    assert await replay(leader, message_id=message.id) == 1
    assert await replay(leader, tenant="u") == 1  # the copy is not kept


async def test_a_replay_that_waits_until_its_deadline_says_how_to_go_on(leader, consumer, time):
    time.world = leader
    many = [b"%d" % i for i in range(700)]
    await leader.put("d", *many, tenant="v")
    await time.finish(leader.drain(consumer))
    admission, request = (
        leader.node.context.admission,
        ReplayMessagesRequest(destination="d", tenant="v", request_id="slow"),
    )
    enter = admission.enter

    async def slowly(*arguments):
        await asyncio.sleep(6)
        return await enter(*arguments)

    with (
        patch.object(admission, "enter", slowly),
        patch.object(Context, "time_remaining", lambda _: 10.0),
        pytest.raises(Refused, match=r"RESOURCE_EXHAUSTED.*deadline.*'slow'"),
    ):
        await time.finish(admin_service(leader.node).ReplayMessages(request, Context()))
    first = payloads(await time.finish(leader.drain(consumer)))
    assert 0 < len(first) < 700 == await replay(leader, tenant="v", request_id="slow")
    assert first + payloads(await time.finish(leader.drain(consumer))) == many


async def test_a_repeated_call_queues_nothing_twice(leader, consumer):
    many = [b"%d" % i for i in range(700)]
    await leader.put("d", *many, tenant="v")
    await leader.drain(consumer)
    assert [await replay(leader, tenant="v", request_id="once") for _ in range(2)] == [700, 700]
    assert payloads(await leader.drain(consumer)) == many


@pytest.mark.parametrize("rejected", [False, True])
async def test_a_customer_cannot_pile_up_copies(leader, consumer, monkeypatch, rejected):
    """It can disable its endpoint, or reject each copy. No budget counts dead letters."""
    monkeypatch.setattr("spillway.broker.services.admin.replay.PILE_BYTES_MAX", 25_000)
    await leader.put("d", bytes(10_000), tenant="v")
    await leader.drain(consumer)
    leader.clock_runs = True
    UNHURRIED.set(True)
    for i in range(3):
        assert await replay(leader, tenant="v", request_id=str(i)) == 1
        for run in await leader.take(consumer) if rejected else ():
            leader.settle(run, OUTCOME_REJECT)
            leader.host.turn()
    assert (
        sum(
            one.state.counters[b"d"].dead
            for one in leader.node.shards.values()
            if b"d" in one.state.counters
        )
        == 3 * rejected
    )
    with pytest.raises(Refused, match=r"RESOURCE_EXHAUSTED.*are queued or are dead letters"):
        await replay(leader, tenant="v")
    assert await replay(leader, tenant="u") == 1
    UNHURRIED.set(False)
    assert await replay(leader, tenant="v") == 1  # an operator's


async def test_messages_are_kept_only_for_their_time(leader, consumer):
    leader.tick(3_599_999)
    assert await replay(leader, validate_only=True) == 5
    leader.tick(1)
    assert await replay(leader) == 0


async def test_nothing_is_kept_by_default(leader):
    await leader.put("d", b"x")
    await leader.drain(leader.consumer(1))
    assert not any(shard.state.retained.destinations() for shard in leader.node.shards.values())
    with pytest.raises(Refused, match="set keep_delivered"):
        await replay(leader)


@pytest.mark.parametrize(
    "budget", [{"tenant_retention": {"bytes_max": 3000}}, {"retention": {"bytes_max": 6000}}]
)
async def test_a_replay_stops_at_a_budget_and_goes_on_in_order(leader, consumer, budget):
    """Copies take the bulk lane, and leave room for the neighbour. Repeated with its id, the replay
    queues each once."""
    many = [b"%0900d" % i for i in range(5)]
    await leader.put("d", *many, tenant="v")
    await leader.drain(consumer)
    await leader.change(policy={"keep_delivered": {"seconds": 3600}, **budget})
    with pytest.raises(Refused, match=r"RESOURCE_EXHAUSTED.*'once' to queue only the rest"):
        await replay(leader, tenant="v", request_id="once")
    await leader.put("d", bytes(2500), tenant="neighbour")
    runs = await leader.drain(consumer)
    leader.tick(1000)
    assert await replay(leader, tenant="v", request_id="once") == 5
    runs = [run for run in runs + await leader.drain(consumer) if run.tenant == "v"]
    assert payloads(runs) == many and {run.lane for run in runs} == {LANE_BULK}


async def test_a_replay_says_how_far_back_it_reaches(leader, consumer):
    async def reach(**fields):
        response = await leader.admin(
            "ReplayMessages", ReplayMessagesRequest(destination="d", validate_only=True, **fields)
        )
        return [
            getattr(response, name).seconds - START if response.HasField(name) else None
            for name in ("oldest_time", "evicted_time")
        ]

    assert [await reach(), await reach(tenant="u"), await reach(tenant="nobody")] == [
        [0, None],
        [4, None],
        [None, None],
    ]
    await leader.change(
        policy={"keep_delivered": {"seconds": 3600}, "keep_delivered_bytes_max": 1 << 19}
    )
    for _ in range(3):
        leader.tick(1000)
        await leader.put("d", bytes(300_000), tenant="large")
        await leader.drain(consumer)
    assert [await reach(), await reach(tenant="large"), await reach(tenant="t")] == [
        [0, 6],
        [7, 6],
        [0, None],
    ]
    assert await reach(tenant="large", start_time={"seconds": START + 7}) == [7, None]


async def test_a_full_tenant_does_not_stop_the_replay_of_the_others(leader, consumer):
    for key in "0123":
        await leader.put("d", *[bytes(100)] * 300, bytes(1), tenant="a-full", key=key)
        await leader.put("d", key.encode(), tenant="z", key=key)
    await leader.drain(consumer)
    await leader.change(
        policy={"keep_delivered": {"seconds": 3600}, "tenant_retention": {"bytes_max": 3000}}
    )
    with pytest.raises(Refused, match="incomplete: tenant 'a-full'"):
        await replay(leader)
    runs = await leader.drain(consumer)
    assert sorted(payloads([run for run in runs if run.tenant != "a-full"])) == sorted(
        [b"0", b"1", b"2", b"3"] * 2 + [b"u"]
    )
    # The small one has not overtaken.
    assert set(payloads([run for run in runs if run.tenant == "a-full"])) == {bytes(100)}


async def test_without_a_budget_a_replay_leaves_room_on_the_disk(leader, consumer):
    async def look():
        spare = (1 << 20) - leader.totals("d").size
        await leader.node.disk_share.refresh(
            1 << 40, leader.node.context.config.disk_free_bytes_min + spare
        )

    await leader.put("d", *[bytes(10_000)] * 100, tenant="v")
    await leader.drain(consumer)
    for _ in range(3):
        await look()
        with pytest.raises(Refused, match="half of its disk share"):
            await replay(leader, tenant="v")
    await look()
    assert leader.totals("d").size > 250_000
    await leader.put("d", b"new", tenant="neighbour")


@pytest.mark.parametrize("elsewhere", [False, True])
async def test_copies_count_towards_the_rate_of_the_caller(
    leader, consumer, monkeypatch, elsewhere
):
    """It does not matter which node leads their shard. Dry runs are free."""
    paid = []

    async def pay(count):
        assert leader.totals("d").messages <= sum(paid)
        paid.append(count)

    async def at(self, node, method, request, timeout, metadata):
        async def there():
            enter_quota(None)
            return await admin_service(leader.node, peer=True).ReplayMessages(
                request, PeersContext(*metadata)
            )

        return await asyncio.create_task(there())

    await leader.put("d", *[b"x"] * 700, tenant="v")
    await leader.drain(consumer)
    if elsewhere:
        monkeypatch.setattr(leader.node.leaders, "find", AsyncMock(return_value="n2"))
        monkeypatch.setattr(ShardLeaders, "at", at)
    enter_quota(SimpleNamespace(rated=True, wait_for_records=pay))
    assert await replay(leader, tenant="v", validate_only=True) == 700 and not paid
    assert await replay(leader, tenant="v") == sum(paid) == leader.totals("d").messages == 700
