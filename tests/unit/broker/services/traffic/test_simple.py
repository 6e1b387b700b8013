"""Tests the calls of SimpleService on one node."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from spillway.broker.config import Peer
from spillway.broker.core.policy import Policy
from spillway.broker.runtime.requests.calls import Call
from spillway.broker.services.auth.quotas import Quotas, enter_quota, share_of
from spillway.broker.services.rpc.principal import Limits, Principal, enter
from spillway.broker.services.traffic import acks, gathering, simple, workers
from spillway.broker.services.traffic.produce import in_doubt_if_repeated
from spillway.broker.services.traffic.send import _numbers_are_known
from spillway.broker.services.traffic.settle import Settlements
from spillway.broker.serving import simple_service
from spillway.client.net import frames
from spillway.cluster.machine import Role
from spillway.v1 import message_pb2 as codes
from spillway.v1 import simple_service_pb2 as pb
from spillway.v1.admin_service_pb2 import CreateRouteRequest

from tests.golden import golden
from tests.unit.broker.demand_stream import turns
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
        handler = service.handler().service(
            SimpleNamespace(method=f"/spillway.v1.SimpleService/{name}")
        )
        request = handler.request_deserializer(
            getattr(pb, f"{name}Request")(**fields).SerializeToString()
        )
        response = await handler.unary_unary(request, Context())
        return getattr(pb, f"{name}Response").FromString(
            (handler.response_serializer or bytes)(response)
        )

    turning = asyncio.create_task(take_turns())
    yield call
    turning.cancel()


def record(payload, **fields):
    return {"destination": "d", "message": {"payload": payload}, **fields}


async def receive(call, **fields):
    return list((await call("Receive", destination="d", **fields)).messages)


async def test_a_call_that_cannot_get_its_rate_before_its_deadline_is_refused_unstored(
    call, monkeypatch
):
    monkeypatch.setattr(Context, "time_remaining", lambda _: simple.RATE_WAIT_SECONDS_MIN)
    caller = Principal("limited", None, "key", limits=Limits(messages_per_second=1))
    enter_quota(Quotas(Limits(), clock=lambda: 0.0).open("c", caller))
    await call("Send", records=[record(b"taken")] * 2)
    with pytest.raises(Refused, match=r"RESOURCE_EXHAUSTED.*messages_per_second.*nothing was"):
        await call("Send", records=[record(b"refused")])
    received = await receive(call, messages_max=10, run_messages_max=10)
    assert [one.message.payload for one in received] == [b"taken"] * 2


@pytest.mark.parametrize(
    ("name", "is_event", "window", "seconds"),
    [
        ("d", False, 600, 600),
        ("d", True, 600, 86_400),
        ("d", True, 60, 60),
        ("route", False, 600, 86_400),
        ("short-route", True, 600, 600),
    ],
)
async def test_events_are_deduplicated_for_a_day_unless_a_window_was_chosen(
    leader, call, name, is_event, window, seconds
):
    leader.know("d", policy=Policy(dedup_ms=window * 1000))
    for source, own in (("route", None), ("short-route", {"seconds": 600})):
        route = {"source": source, "targets": [{"destination": "d"}], "dedup_window": own}
        await leader.admin("CreateRoute", CreateRouteRequest(route=route))
    order = record(b"order", destination=name, dedup_id="order-1", is_event=is_event)
    duplicates = []
    for ms in (0, seconds * 1000 - 1000, 2000):
        leader.tick(ms)
        duplicates.append((await call("Send", records=[order])).receipts[0].duplicate)
    assert duplicates == [False, True, False]


async def test_records_behind_a_refused_one_are_stored_in_order_by_the_same_producer(leader, call):
    records = [
        record(b"1"),
        record(b"bad", ttl={"seconds": -1}),
        record(b"2", dedup_id="x"),
        record(b"again", dedup_id="x"),
        record(b"3"),
    ]
    answer = await call("Send", records=records, list_errors=True)
    assert [error.field for error in answer.errors] == ["records[1].ttl"] and answer.receipts[
        1
    ] == pb.Receipt()
    assert answer.receipts[3] == pb.Receipt(
        shard=answer.receipts[2].shard, sequence=answer.receipts[2].sequence, duplicate=True
    )
    with pytest.raises(Refused, match=r"records\[0\].ttl.*1 of 2 succeeded"):
        await call("Send", records=[records[1], record(b"4")])
    assert payloads(await leader.drain(leader.consumer(10))) == [b"1", b"2", b"3", b"4"]
    assert sum(len(shard.state.producers) for shard in leader.node.shards.values()) == 1


@pytest.mark.parametrize("limits", [Limits(), Limits(bytes_in_flight=1000)])
async def test_only_so_many_send_calls_wait_for_the_limits_or_the_share_of_a_token(
    leader, call, monkeypatch, limits
):
    async def send(caller):
        enter(caller)
        enter_quota(quota := quotas.open("c", caller))
        try:
            await call("Send", records=[record(bytes(1000))])
        finally:
            quota.end()

    monkeypatch.setattr(simple, "WAITING_BYTES_MAX", 2500)
    quotas, busy = (
        Quotas(Limits(), share=share_of(100, 2000)),
        Principal("busy", key="busy", limits=limits),
    )
    (under_way := quotas.open("c", busy)).add_bytes(2000)
    given_up, waiting, refused = (asyncio.create_task(send(busy)) for _ in range(3))
    with pytest.raises(Refused, match="too many Send calls"):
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


@pytest.mark.parametrize(
    ("code", "repeated", "known"),
    [
        (codes.ERROR_CODE_OVER_BUDGET, False, True),
        (codes.ERROR_CODE_OVER_BUDGET, True, False),
        (codes.ERROR_CODE_UNAVAILABLE, False, False),
    ],
)
async def test_a_number_that_may_be_stored_is_never_used_again(code, repeated, known):
    made = Call(1, 0, asyncio.get_running_loop(), lambda call: None)
    made.repeated = repeated
    made.fail(0, code, "", "")
    assert _numbers_are_known(made) == known


@pytest.mark.parametrize(
    ("code", "repeated", "told"),
    [
        (codes.ERROR_CODE_RESOURCE_EXHAUSTED, False, codes.ERROR_CODE_RESOURCE_EXHAUSTED),
        (codes.ERROR_CODE_RESOURCE_EXHAUSTED, True, codes.ERROR_CODE_UNAVAILABLE),
        (codes.ERROR_CODE_OVER_BUDGET, True, codes.ERROR_CODE_UNAVAILABLE),
        (codes.ERROR_CODE_INVALID_ARGUMENT, True, codes.ERROR_CODE_INVALID_ARGUMENT),
    ],
)
def test_a_record_that_may_be_stored_is_not_called_refused(code, repeated, told):
    assert in_doubt_if_repeated((0, code, "", "why"), repeated)[1] == told


async def test_a_queue_gives_one_message_at_a_time_and_a_call_waits_for_the_next(leader, call):
    await call("Send", records=[record(b"1"), record(b"2")])
    (first,) = await receive(call, messages_max=10)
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
    with pytest.raises(Refused, match=r"UNAVAILABLE: .* cannot reach any leader"):
        await receive(call, wait={})


async def test_a_caller_that_hangs_up_gets_no_lease(leader, call):
    waiting = asyncio.create_task(receive(call))
    await call("Send", records=[record(b"elsewhere", destination="e")])
    waiting.cancel()
    await call("Send", records=[record(b"1")])
    assert [one.attempt for one in await receive(call, lease_duration={"seconds": 9})] == [1]


async def test_a_lease_can_be_extended_and_is_refused_once_it_has_ended(leader, call):
    await call("Send", records=[record(b"1")])
    (one,) = await receive(call, lease_duration={"seconds": 5})
    await call("Settle", handles=[one.handle], outcome="OUTCOME_EXTEND", delay={"seconds": 60})
    leader.tick(59_000)
    assert leader.totals("d").leased == 1
    leader.tick(3000)
    with pytest.raises(Refused) as refused:
        await call("Settle", handles=[one.handle])
    assert refused.value.code is grpc.StatusCode.FAILED_PRECONDITION


async def test_a_worker_has_time_and_what_it_drops_counts_as_an_attempt(leader, call):
    await call("Send", records=[record(b"1")])
    (one,) = await receive(call, worker="w")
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


async def exchange(call, *settle, **fields):
    return await call(
        "SettleAndReceive", settle=settle, receive={"destination": "d", "wait": {}, **fields}
    )


def settling(*messages, outcome="ACK", **fields):
    return {"handles": [one.handle for one in messages], "outcome": f"OUTCOME_{outcome}", **fields}


def texts(messages):
    return b"".join(one.message.payload for one in messages).decode()


async def send(call, text, **fields):
    await call("Send", records=[record(one.encode(), **fields) for one in text])


@pytest.mark.parametrize("worker", ["", "w"])
async def test_one_call_settles_and_receives_and_may_be_repeated(leader, call, worker):
    await send(call, "123")
    (first,) = (await exchange(call, settling(), worker=worker)).messages
    # The name may be that of a pod which never comes back.
    assert first.lease_end_time.ToMilliseconds() == leader.now + 30_000
    (second,) = (await exchange(call, settling(first), worker=worker)).messages
    got = await exchange(
        call, settling(first), {"handles": [second.handle, "nonsense"]}, worker=worker
    )
    assert texts(got.messages) == "3" and got.messages[0].attempt == 1
    assert [(one.index, one.field, one.code) for one in got.errors] == [
        (2, "settle[1].handles[1]", codes.ERROR_CODE_INVALID_ARGUMENT)
    ]


@pytest.mark.parametrize(
    ("more", "fields", "error"),
    [
        ([], {"destination": ""}, "receive.destination: must not be empty"),
        ([], {"run_messages_max": 1025}, "receive.run_messages_max: is"),
        ([{"outcome": 99}], {}, r"settle\[1\].outcome: 99"),
        ([{"delay": {"seconds": -1}}], {}, r"settle\[1\].delay: must not"),
        ([{"handles": ["1-1-1"] * 8192}], {}, "settle: has more than 8192"),
        ([{}] * 1024, {}, "settle: has 1025 entries"),
    ],
)
async def test_a_call_that_is_refused_settles_nothing(leader, call, more, fields, error):
    await send(call, "1")
    got = await receive(call)
    with pytest.raises(Refused, match=error):
        await exchange(call, settling(*got), *more, **fields)
    assert leader.totals("d").leased == 1


async def test_a_call_that_parks_a_tenant_gets_no_more_of_it(leader, call):
    for key in "ab":
        await send(call, key, key=key)
    assert not (
        await exchange(
            call, settling(*await receive(call), outcome="THROTTLED", delay={"seconds": 60})
        )
    ).messages


async def test_runs_are_whole_and_within_both_limits(leader, call):
    await send(call, "abcde", key="1")
    await send(call, "ABCDE", key="2")
    got = await asyncio.gather(
        *(receive(call, messages_max=4, run_messages_max=3) for _ in range(2))
    )
    assert sorted(map(texts, got)) == ["ABC", "abc"]
    await call("Settle", **settling(got[0][-1], got[1][-1]))
    assert texts(await receive(call, messages_max=1, run_messages_max=9)) in "dD"


@pytest.mark.parametrize(
    ("outcomes", "refused", "again", "attempt"),
    [
        ("ACK RETRY ACK ACK", "34", "234", 2),
        ("ACK RETRY RETRY RELEASE", "", "234", 2),
        ("ACK ACK RELEASE REJECT", "4", "34", 1),
        ("REJECT REJECT ACK RETRY", "23", "234", 1),
        ("EXTEND ACK RELEASE EXTEND", "", "34", 1),
        ("SKIP RETRY SKIP RELEASE", "3", "234", 2),
    ],
)
async def test_nothing_behind_a_failure_is_acknowledged_in_whatever_order_a_run_is_settled(
    leader, call, outcomes, refused, again, attempt
):
    await send(call, "1234")
    run = await receive(call, messages_max=9, run_messages_max=9)
    backwards = [
        settling(one, outcome=outcome, delay={})
        for one, outcome in zip(run, outcomes.split(), strict=True)
    ][::-1]
    got = await exchange(call, *backwards, messages_max=9, run_messages_max=9)
    assert "".join(sorted(str(4 - error.index) for error in got.errors)) == refused
    assert (texts(got.messages), got.messages[0].attempt) == (again, attempt)


async def test_skipped_and_acknowledged_messages_of_a_run_are_counted_apart(leader, call):
    await send(call, "12345")
    run = await receive(call, messages_max=9, run_messages_max=9)
    await exchange(call, settling(run[0], run[1], run[4], outcome="SKIP"), settling(run[2], run[3]))
    totals = leader.totals("d")
    assert (totals.acked, totals.discarded, totals.messages) == (2, 3, 0)


def test_messages_of_a_run_keep_their_own_statuses_and_reasons():
    def said(*sequences, **fields):
        return pb.SettleRequest(handles=[f"1-1-{one}" for one in sequences], **fields)

    made = Settlements(
        [
            said(1, status=200),
            said(2, status=200),
            said(3, status=202),
            said(4, outcome="OUTCOME_SKIP", reason="a"),
            said(5, outcome="OUTCOME_SKIP", reason="b"),
            said(6, outcome="OUTCOME_RETRY", status=500),
        ],
        "settle",
    ).items
    assert [(one.sequence, one.status, one.reason) for one in made] == [
        (2, 200, ""),
        (3, 202, ""),
        (4, 0, "a"),
        (5, 0, "b"),
        (6, 500, ""),
    ]


async def test_a_status_has_three_digits(call):
    with pytest.raises(Refused, match=r"status.*is 1000; it must be 0 to 999"):
        await call("Settle", handles=["1-1-1"], status=1000)


async def test_acknowledgements_of_the_client_with_a_status_are_read_as_one_table(leader, call):
    await send(call, "12")
    places = [
        [int(part, 16) for part in one.handle.split("-")]
        for one in await receive(call, messages_max=9, run_messages_max=9)
    ]
    request = frames.settlement(*places[0], 1, None, "", 200) + frames.settlement(
        *places[1], 1, None, "", 404
    )
    assert acks._ONLY_DELIVERED.fullmatch(request)
    made = leader.service._settle(request)
    await made.done
    assert not made.errors and (made.statuses, leader.totals("d").acked) == ([200, 404], 2)


async def test_a_failure_is_refused_while_earlier_messages_of_its_run_are_open(leader, call):
    await send(call, "123")
    _, second, third = await receive(call, messages_max=9, run_messages_max=9)
    got = await exchange(call, settling(second, outcome="REJECT"), settling(third))
    assert ["acknowledge the ones before it" in one.description for one in got.errors] == [
        True,
        True,
    ]
    assert leader.totals("d").leased == 3


async def test_a_worker_gets_back_the_part_of_a_run_that_it_left(leader, call):
    await send(call, "1234")
    asked = {"worker": "w", "messages_max": 9, "run_messages_max": 9}
    run = await receive(call, **asked)
    assert not (await exchange(call, settling(run[1]), **asked)).messages
    leader.tick(1000)
    assert [(one.message.payload, one.attempt) for one in await receive(call, **asked)] == [
        (b"3", 2),
        (b"4", 1),
    ]


async def test_replicas_that_have_one_name_are_told_so_and_then_leave_each_other_alone(
    leader, call
):
    async def clash():
        mine, others = await receive(call, worker="w"), await receive(call, worker="w")
        return (await call("Settle", **settling(*mine, *others), list_errors=True)).errors

    for key in range(20):
        await send(call, "x", key=str(key))
    for _ in range(workers.CLASHES_MIN):
        (error,) = await clash()
        assert "the same `worker`" in error.description
    assert not await clash()
    leader.tick(workers.SHARED_MS)
    assert await clash()


async def test_idle_replicas_that_have_one_name_stop_ending_each_others_calls(leader, call):
    calls = [asyncio.create_task(receive(call, worker="w"))]
    for _ in range(workers.CLASHES_MIN):
        calls.append(asyncio.create_task(receive(call, worker="w")))
        with pytest.raises(Refused, match="the same `worker`"):
            await calls.pop(0)
    calls.pop().cancel()
    both = asyncio.gather(receive(call, worker="w"), receive(call, worker="w"))
    for key in "ab":
        await send(call, key, key=key)
    assert sorted(map(texts, await both)) == ["a", "b"]


async def test_polls_that_a_lone_worker_gave_up_are_no_sign_of_a_shared_name(leader, call):
    """A proxy may not pass on that the caller has hung up."""
    waiting = asyncio.create_task(receive(call, worker="w"))
    for _ in range(workers.CLASHES_MIN + 1):
        await turns(leader)
        leader.now += workers.TWIN_MS
        given_up, waiting = waiting, asyncio.create_task(receive(call, worker="w"))
        with pytest.raises(Refused, match="the same `worker`"):
            await given_up
    waiting.cancel()


async def test_a_lease_that_ran_out_is_no_sign_of_a_shared_name(leader, call):
    await send(call, "1")
    got = await receive(call, worker="w", lease_duration={"seconds": 1})
    leader.tick(3000)
    with pytest.raises(Refused, match="fencing token", check=golden):
        await call("Settle", **settling(*got))


async def test_concurrent_sends_share_an_entry_and_keep_their_own_errors(leader, call, monkeypatch):
    monkeypatch.setattr(gathering, "BUSY_PART", 0.0)
    monkeypatch.setattr(gathering, "GAP_SECONDS", 3600)
    monkeypatch.setattr(gathering, "DUE_SECONDS", 3600)

    async def late(rounds, **fields):
        for _ in range(rounds):  # the node takes a turn in each
            await asyncio.sleep(0)
        return await call("Send", records=[record(b"x", **fields)], list_errors=True)

    await asyncio.gather(late(0), late(0), late(0))
    before = sum(leader.host.indexes.values())
    first, bad, last = await asyncio.gather(late(0), late(10, ttl={"seconds": -1}), late(20))
    assert sum(leader.host.indexes.values()) == before + 1
    assert [len(one.errors) for one in (first, bad, last)] == [0, 1, 0] and first.receipts[
        0
    ].sequence + 1 == last.receipts[0].sequence


async def test_a_call_that_waits_at_a_single_node_ends_when_another_joins(leader, call):
    """Its subscription would never get the messages of the new node."""
    waiting = asyncio.create_task(receive(call, wait={"seconds": 60}))
    await send(call, "x", destination="e")
    members = leader.node.members
    members.replace({"n1": members.own, "n2": Peer("n2", "127.0.0.1:1", "127.0.0.1:2")})
    async with asyncio.timeout(30):
        assert await waiting == []


async def test_a_dead_letter_is_not_called_acknowledged(leader, call):
    await send(call, "1")
    got = await receive(call)
    for _ in range(2):
        await call("Settle", **settling(*got, outcome="REJECT"))
    with pytest.raises(Refused, match="the lease has ended"):
        await call("Settle", **settling(*got))
