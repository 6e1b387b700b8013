"""Tests that delivered messages are sent again as they were asked for."""
from __future__ import annotations

import pytest
from node_world import Refused, payloads
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.queue_service_pb2 import LANE_BULK

START = 1_000_000_000  # of a World's clock, in seconds


@pytest.fixture
async def consumer(leader):
    """Has acknowledged the messages 0 to 3 of tenant t, which came a second apart, and then one of tenant u."""
    await leader.change(policy={"keep_delivered": {"seconds": 3600}})
    for i in range(4):
        await leader.put("d", b"%d" % i)
        leader.tick(1000)
    await leader.put("d", b"u", tenant="u", lane=LANE_BULK)
    made = leader.consumer(10_000)
    assert len(payloads(await leader.drain(made))) == 5
    return made


async def replay(world, **fields):
    return (await world.admin("ReplayMessages", ReplayMessagesRequest(destination="d", **fields))).messages


@pytest.mark.parametrize(("fields", "expected"), [
    ({"tenant": "t"}, b"0123"), ({"tenant": "t", "key": "other"}, b""), ({"start_time": {"seconds": START + 4}}, b"u"),
    ({"start_time": {"seconds": START + 1}, "end_time": {"seconds": START + 3}}, b"12")])
async def test_the_chosen_messages_come_again_in_order(leader, consumer, fields, expected):
    assert await replay(leader, **fields, validate_only=True) == await replay(leader, **fields) == len(expected)
    assert b"".join(payloads(await leader.drain(consumer))) == expected


async def test_a_copy_is_marked_and_keeps_its_id_and_lane(leader, consumer):
    await replay(leader, tenant="u")
    run, = await leader.drain(consumer)
    message = run.messages[0].message
    assert (run.lane, dict(message.headers)) == (LANE_BULK, {"spillway-replay": "true"})
    assert int(message.id.split("-")[1]) < run.messages[0].sequence
    assert await replay(leader, message_id=message.id) == 1
    assert await replay(leader, tenant="u") == 1  # the copy is not kept


async def test_a_repeated_call_queues_nothing_twice(leader, consumer):
    many = [b"%d" % i for i in range(700)]
    await leader.put("d", *many, tenant="v")
    await leader.drain(consumer)
    assert [await replay(leader, tenant="v", request_id="once") for _ in range(2)] == [700, 700]
    assert payloads(await leader.drain(consumer)) == many


async def test_messages_are_kept_only_for_their_time(leader, consumer):
    leader.tick(3_599_999)
    assert await replay(leader, validate_only=True) == 5
    leader.tick(1)
    assert await replay(leader) == 0


async def test_nothing_is_kept_by_default(leader):
    await leader.put("d", b"x")
    await leader.drain(leader.consumer(1))
    assert not any(shard.state.kept.destinations() for shard in leader.node.shards.values())
    with pytest.raises(Refused, match="set keep_delivered"):
        await replay(leader)


@pytest.mark.parametrize("budget", [{"tenant_retention": {"bytes_max": 3000}}, {"retention": {"bytes_max": 6000}}])
async def test_a_replay_stops_at_a_budget_and_goes_on_in_order(leader, consumer, budget):
    """Copies take the bulk lane, and leave room for the neighbour. Repeated with its id, the replay queues each once."""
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
        response = await leader.admin("ReplayMessages", ReplayMessagesRequest(destination="d", validate_only=True, **fields))
        return [getattr(response, name).seconds - START if response.HasField(name) else None for name in ("oldest_time", "evicted_time")]

    assert [await reach(), await reach(tenant="u"), await reach(tenant="nobody")] == [[0, None], [4, None], [None, None]]
    await leader.change(policy={"keep_delivered": {"seconds": 3600}, "keep_delivered_bytes_max": 1 << 20})
    for _ in range(3):
        leader.tick(1000)
        await leader.put("d", bytes(300_000), tenant="large")
        await leader.drain(consumer)
    assert [await reach(), await reach(tenant="large"), await reach(tenant="t")] == [[0, 6], [7, 6], [0, None]]
    assert await reach(tenant="large", start_time={"seconds": START + 7}) == [7, None]
