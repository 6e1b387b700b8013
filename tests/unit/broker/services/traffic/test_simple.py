"""Tests Send, Receive and Settle on one node."""
from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from spillway.broker.runtime.base.calls import Call
from spillway.broker.services.auth.quotas import Quotas, enter_quota, share_of
from spillway.broker.services.rpc.principal import Limits, Principal, enter
from spillway.broker.services.traffic import simple
from spillway.broker.services.traffic.send import _in_doubt_if_repeated, _numbers_are_known
from spillway.broker.serving import simple_service
from spillway.cluster.machine import Role
from spillway.v1 import message_pb2 as codes
from spillway.v1 import simple_service_pb2 as pb

from tests.unit.broker.node_world import Context, Refused, payloads


@pytest.fixture
async def call(leader):
    """Makes calls while the node takes turns."""
    service = simple_service(leader.node, leader.service)

    async def take_turns():
        while True:
            leader.host.turn()
            await asyncio.sleep(0)

    async def call(name, **fields):
        handler = service.handler().service(SimpleNamespace(method=f"/spillway.v1.SimpleService/{name}"))
        request = handler.request_deserializer(getattr(pb, f"{name}Request")(**fields).SerializeToString())
        response = await handler.unary_unary(request, Context())
        return getattr(pb, f"{name}Response").FromString((handler.response_serializer or bytes)(response))

    turning = asyncio.create_task(take_turns())
    yield call
    turning.cancel()


def record(payload, **fields):
    return {"destination": "d", "message": {"payload": payload}, **fields}


async def receive(call, **fields):
    return list((await call("Receive", destination="d", **fields)).messages)


async def test_records_behind_a_refused_one_are_stored_in_order_by_the_same_producer(leader, call):
    records = [record(b"1"), record(b"bad", ttl={"seconds": -1}), record(b"2", dedup_id="x"), record(b"again", dedup_id="x"), record(b"3")]
    answer = await call("Send", records=records, list_errors=True)
    assert [error.field for error in answer.errors] == ["records[1].ttl"] and answer.receipts[1] == pb.Receipt()
    assert answer.receipts[3] == pb.Receipt(shard=answer.receipts[2].shard, sequence=answer.receipts[2].sequence, duplicate=True)
    with pytest.raises(Refused, match=r"records\[0\].ttl.*1 of 2 succeeded"):
        await call("Send", records=[records[1], record(b"4")])
    assert payloads(await leader.drain(leader.consumer(10))) == [b"1", b"2", b"3", b"4"]
    assert sum(len(shard.state.producers) for shard in leader.node.shards.values()) == 1


@pytest.mark.parametrize("limits", [Limits(), Limits(bytes_in_flight=1000)])
async def test_only_so_many_send_calls_wait_for_the_limits_or_the_share_of_a_token(leader, call, monkeypatch, limits):
    async def send(caller):
        enter(caller)
        enter_quota(quota := quotas.open("c", caller))
        try:
            await call("Send", records=[record(bytes(1000))])
        finally:
            quota.end()

    monkeypatch.setattr(simple, "WAITING_BYTES_MAX", 2500)
    quotas, busy = Quotas(Limits(), share=share_of(100, 2000)), Principal("busy", key="busy", limits=limits)
    (under_way := quotas.open("c", busy)).hold(2000)
    given_up, waiting, refused = (asyncio.create_task(send(busy)) for _ in range(3))
    with pytest.raises(Refused, match="too many Send calls wait"):
        await refused
    await asyncio.create_task(send(Principal("other", key="other")))
    assert not waiting.done()
    given_up.cancel()
    instead = asyncio.create_task(send(busy))
    await asyncio.sleep(0)
    under_way.end()
    await asyncio.gather(waiting, instead)
    assert leader.totals("d").messages == 3


async def test_a_shard_may_forget_the_producers_of_a_node(leader, call):
    await asyncio.gather(*(call("Send", records=[record(b"1")]) for _ in range(20)))
    for shard in leader.node.shards.values():
        for name in list(shard.state.producers):
            shard.state.producers._forget(name)
    await call("Send", records=[record(b"2")])
    assert leader.totals("d").messages == 21


@pytest.mark.parametrize(("code", "repeated", "known"), [
    (codes.ERROR_CODE_OVER_BUDGET, False, True), (codes.ERROR_CODE_OVER_BUDGET, True, False), (codes.ERROR_CODE_UNAVAILABLE, False, False)])
async def test_a_number_that_may_be_stored_is_never_used_again(code, repeated, known):
    made = Call(1, 0, asyncio.get_running_loop(), lambda call: None)
    made.repeated = repeated
    made.fail(0, code, "", "")
    assert _numbers_are_known(made) == known


@pytest.mark.parametrize(("code", "repeated", "told"), [
    (codes.ERROR_CODE_RESOURCE_EXHAUSTED, False, codes.ERROR_CODE_RESOURCE_EXHAUSTED),
    (codes.ERROR_CODE_RESOURCE_EXHAUSTED, True, codes.ERROR_CODE_UNAVAILABLE),
    (codes.ERROR_CODE_OVER_BUDGET, True, codes.ERROR_CODE_UNAVAILABLE),
    (codes.ERROR_CODE_INVALID_ARGUMENT, True, codes.ERROR_CODE_INVALID_ARGUMENT)])
def test_a_record_that_may_be_stored_is_not_called_refused(code, repeated, told):
    assert _in_doubt_if_repeated((0, code, "", "why"), repeated)[1] == told


async def test_a_queue_gives_one_message_at_a_time_and_a_call_waits_for_the_next(leader, call):
    await call("Send", records=[record(b"1"), record(b"2")])
    first, = await receive(call, messages_max=10)
    assert await receive(call, wait={}) == []
    waiting = asyncio.create_task(receive(call))
    for _ in range(2):
        await call("Settle", handles=[first.handle])
    assert [one.message.payload for one in (first, *await waiting)] == [b"1", b"2"]


async def test_a_node_without_leaders_does_not_say_that_nothing_waits(leader, call):
    """Its callers would go on polling it for ever, while other nodes have messages."""
    leader.host.leader = None
    for number in leader.node.shards:
        leader.host.machines[number].role_changed(Role.FOLLOWER, 2, None)
    with pytest.raises(Refused, match="UNAVAILABLE: this node reaches no leader"):
        await receive(call, wait={})


async def test_a_caller_that_hangs_up_gets_no_lease(leader, call):
    waiting = asyncio.create_task(receive(call))
    await call("Send", records=[record(b"elsewhere", destination="e")])
    waiting.cancel()
    await call("Send", records=[record(b"1")])
    assert [one.attempt for one in await receive(call, lease_duration={"seconds": 9})] == [1]


async def test_a_lease_can_be_extended_and_is_refused_once_it_has_ended(leader, call):
    await call("Send", records=[record(b"1")])
    one, = await receive(call, lease_duration={"seconds": 5})
    await call("Settle", handles=[one.handle], outcome="OUTCOME_EXTEND", delay={"seconds": 60})
    leader.tick(59_000)
    assert leader.totals("d").leased == 1
    leader.tick(3000)
    with pytest.raises(Refused) as refused:
        await call("Settle", handles=[one.handle])
    assert refused.value.code is grpc.StatusCode.FAILED_PRECONDITION


async def test_a_worker_has_time_and_what_it_drops_counts_as_an_attempt(leader, call):
    await call("Send", records=[record(b"1")])
    one, = await receive(call, worker="w")
    assert one.lease_end_time.ToMilliseconds() == leader.now + 300_000
    assert await receive(call, worker="w", wait={}) == []
    leader.tick(1000)
    assert [one.attempt for one in await receive(call, worker="w")] == [2]


async def test_answers_with_large_messages_fit_what_clients_take_by_default(leader, call):
    for key in "abcdefgh":
        await call("Send", records=[record(bytes(1 << 20), key=key)])
    keys = []
    while len(keys) < 8:
        got = await receive(call, messages_max=8)
        assert 0 < len(got) < 4
        keys += [one.key for one in got]
    assert sorted(keys) == list("abcdefgh")
