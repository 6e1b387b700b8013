"""The producer against an in-process cluster that moves leaders, breaks streams and refuses
records."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest
from spillway.client import (
    BufferFull,
    Client,
    Closed,
    DestinationNotFound,
    InternalError,
    InvalidArgument,
    OutcomeUnknown,
    OverBudget,
    PartialFailure,
    PermissionDenied,
    Record,
    ResourceExhausted,
    SendTimeout,
    Unavailable,
)
from spillway.client.net import streams
from spillway.contract.hashing import queue_key, shard_of
from spillway.v1 import message_pb2 as m

from tests.unit.client.fake_broker import FakeCluster
from tests.unit.client.serving import serving
from tests.waiting import until


def shard(destination: str, key: str = "", shards: int = 4) -> int:
    """Returns the shard of a queue."""
    return shard_of(queue_key(destination, "", key), shards)


def key_of(wanted: int, shards: int = 4) -> str:
    """Returns a key of destination "d" that belongs to a shard."""
    return next(str(i) for i in range(1000) if shard("d", str(i), shards) == wanted)


async def test_a_record_arrives_with_all_its_fields() -> None:
    """Tenant, key, headers, id and delay reach the broker as given; the receipt names shard and
    sequence."""
    async with serving() as (cluster, client), client.producer() as producer:
        receipt = await producer.send(
            "d", b"\x00payload", tenant="t", key="k", headers={"a": "ä"}, id="event-1", delay=1.5
        )
        (record,) = cluster.nodes["n1"].requests[0].records
        assert (record.destination, record.tenant, record.key, record.producer_sequence) == (
            "d",
            "t",
            "k",
            1,
        )
        assert record.delay.ToMilliseconds() == 1500
        assert record.message == m.Message(id="event-1", headers={"a": "ä"}, payload=b"\x00payload")
        assert receipt.shard == shard_of(queue_key("d", "t", "k"), 4)
        assert receipt.sequence > 1 and not receipt.duplicate


async def test_records_go_straight_to_their_leaders() -> None:
    """Records go straight to the leaders of their shards, so no node has to forward any."""
    async with serving(3) as (cluster, client), client.producer() as producer:
        for node in cluster.nodes.values():
            node.forwards = False
        receipts = await producer.send_many(
            [Record("d", b"%d" % i, key=str(i)) for i in range(200)]
        )
        assert len(receipts) == 200
        for node in cluster.nodes.values():
            for request in node.requests:
                for record in request.records:
                    assert cluster.leaders[shard("d", record.key)] == node.name
        assert sum(len(r.records) for n in cluster.nodes.values() for r in n.requests) == 200


async def test_sends_before_the_first_topology_are_not_overtaken() -> None:
    """Sends that wait for the first topology go out before one that is made at the moment when it
    arrives."""
    async with asyncio.timeout(20):
        cluster = await FakeCluster().start()
        async with Client(cluster.addresses) as client, client.producer() as producer:
            sends = [asyncio.ensure_future(producer.send("d", b"%d" % i)) for i in range(10)]

            def arrived(old: object, new: object) -> None:
                if len(sends) == 10:
                    sends.extend(
                        asyncio.ensure_future(producer.send("d", b"%d" % i)) for i in range(10, 20)
                    )

            client._router.watch.listen(arrived)
            await until(lambda: len(sends) == 20)
            await asyncio.gather(*sends)
            assert cluster.stored("d") == [b"%d" % i for i in range(20)]
        await cluster.stop()


async def test_a_send_that_does_not_wait_overtakes_none_that_waited_for_the_topology() -> None:
    """`send_nowait` is refused until the sends that waited for the topology have gone out."""
    async with asyncio.timeout(20):
        cluster = await FakeCluster().start()
        async with Client(cluster.addresses) as client, client.producer() as producer:
            sends = [asyncio.ensure_future(producer.send("d", b"%d" % i)) for i in range(3)]
            refused = []

            def arrived(old: object, new: object) -> None:
                if not refused:
                    with pytest.raises(Unavailable) as error:
                        producer.send_nowait("d", b"early")
                    refused.append(error)

            client._router.watch.listen(arrived)
            await asyncio.gather(*sends)
            assert refused
            await producer.send_nowait("d", b"last")
            assert cluster.stored("d") == [b"0", b"1", b"2", b"last"]
        await cluster.stop()


async def test_sends_that_wait_for_the_buffer_are_not_overtaken() -> None:
    """A send that waits for room in the buffer goes out before one that is made at the moment when
    there is room for both."""
    async with (
        serving() as (cluster, client),
        client.producer(in_flight_bytes_max=3000) as producer,
    ):

        async def one_after_the_other() -> None:
            await producer.send("d", b"0" + bytes(2700))
            await producer.send("d", b"2")

        first = asyncio.ensure_future(one_after_the_other())
        await asyncio.sleep(0)
        await asyncio.gather(producer.send("d", b"1" + bytes(200)), first)
        assert [payload[:1] for payload in cluster.stored("d")] == [b"0", b"1", b"2"]


async def test_a_send_that_is_cancelled_in_its_moment_gives_the_room_back_once() -> None:
    """A waiting send is cancelled just when it gets room, before it has heard of either. The room
    is given back only once."""
    async with (
        serving() as (cluster, client),
        client.producer(in_flight_bytes_max=3000) as producer,
    ):
        cluster.nodes["n1"].hang.clear()  # or the second may stop waiting before this test looks
        first = asyncio.ensure_future(producer.send("d", bytes(2700)))
        second = asyncio.ensure_future(producer.send("d", bytes(2700)))
        await until(lambda: producer._room_freed)
        second.cancel()
        producer._wake_room_waiter()
        cluster.nodes["n1"].hang.set()
        await asyncio.wait((first, second))
        await producer.flush()
        assert producer._room == producer._room_max


async def test_while_a_request_is_in_flight_the_next_fills() -> None:
    """While a request is in flight, further single sends are collected, so they travel in few
    requests."""
    async with serving() as (cluster, client), client.producer() as producer:
        node = cluster.nodes["n1"]
        node.hang.clear()
        futures = []
        for i in range(200):
            futures.append(producer.send_nowait("d", b"%d" % i))
            await asyncio.sleep(0)
        node.hang.set()
        await asyncio.gather(*futures)
        assert cluster.stored("d") == [b"%d" % i for i in range(200)]
        assert len(node.requests) <= 4, [len(r.records) for r in node.requests]


async def test_a_second_request_waits_until_it_is_as_large_as_the_first() -> None:
    async with serving() as (cluster, client), client.producer() as producer:
        await producer.send("d", b"connected")
        node = cluster.nodes["n1"]
        node.hang.clear()
        futures = [producer.send_nowait("d", b"x") for _ in range(3)]
        await until(lambda: len(producer._streams[node.address].in_flight) == 1)
        for number in (1, 2, 3):
            await asyncio.sleep(0)
            futures.append(producer.send_nowait("d", b"x", key=key_of(number)))
        await until(lambda: len(producer._streams[node.address].in_flight) == 2)
        node.hang.set()
        await asyncio.gather(*futures)
        assert [len(request.records) for request in node.requests] == [1, 3, 3]


async def test_linger_waits_for_company() -> None:
    """With `linger`, sends that are made one after the other travel together. `flush` sends them at
    once."""
    async with serving() as (cluster, client), client.producer(linger=30.0) as producer:
        futures = []
        for i in range(10):
            futures.append(producer.send_nowait("d", b"%d" % i))
            await asyncio.sleep(0)
        assert not cluster.nodes["n1"].requests
        await producer.flush()
        assert [len(r.records) for r in cluster.nodes["n1"].requests] == [10]
        assert all(f.done() for f in futures)


async def test_frames_stay_below_a_mebibyte() -> None:
    """A large batch is cut by bytes and by records, in order."""
    async with serving() as (cluster, client), client.producer() as producer:
        await producer.send_many([Record("d", bytes(100_000)) for _ in range(50)])
        await producer.send_many([Record("d", b"") for _ in range(9000)])
        requests = cluster.nodes["n1"].requests
        assert max(r.ByteSize() for r in requests) <= 1 << 20
        assert max(len(r.records) for r in requests) <= 4096
        numbers = [x.producer_sequence for r in requests for x in r.records]
        assert numbers == list(range(1, 9051))


async def test_a_lost_answer_stores_nothing_twice() -> None:
    """If a stream breaks after the shard has stored the records, they are sent again, recognised,
    and acknowledged."""
    async with serving() as (cluster, client), client.producer() as producer:
        await producer.send("d", b"0")
        cluster.nodes["n1"].swallow_answers = 2
        receipts = await producer.send_many([Record("d", b"%d" % i) for i in range(1, 50)])
        assert cluster.stored("d") == [b"%d" % i for i in range(50)]
        assert any(r.duplicate for r in receipts)


async def test_an_answer_to_something_else_fails_what_it_was_for() -> None:
    """If an answer does not fit its request, the send fails and does not wait for ever. The next
    record gets through."""
    async with serving() as (cluster, client), client.producer() as producer:
        cluster.nodes["n1"].spoil_answers = 1
        with pytest.raises(InternalError, match="returned 0 results"):
            await producer.send("d", b"1", timeout=10)
        await producer.send("d", b"2", timeout=10)


async def test_a_leader_change_in_the_middle_keeps_order() -> None:
    """Records of the moved shard follow it to the new leader, the others go on."""
    async with serving(3) as (cluster, client), client.producer() as producer:
        for node in cluster.nodes.values():
            node.forwards = False
        keys = [key_of(s) for s in (1, 2, 3, 4)]
        sends = []
        for i in range(400):
            sends += [producer.send_nowait("d", b"%d" % i, key=key) for key in keys]
            if i % 40 == 20:
                await cluster.move(1 + i // 40 % 4, f"n{1 + (i // 40 + 1) % 3}")
            await asyncio.sleep(0)
        await asyncio.gather(*sends)
        for key in keys:
            assert cluster.stored("d", key=key) == [b"%d" % i for i in range(400)]


async def test_a_killed_leader_is_left_for_the_next() -> None:
    """When a leader is killed and another node takes over, no record is lost, stored twice or out
    of order."""
    async with serving(3) as (cluster, client), client.producer() as producer:
        key = key_of(1)
        sends = [asyncio.create_task(producer.send("d", b"%d" % i, key=key)) for i in range(50)]
        await until(lambda: len(cluster.stored("d", key=key)) > 0)
        await cluster.nodes["n1"].stop()
        for s in (1, 4):
            await cluster.move(s, "n2")
        sends += [
            asyncio.create_task(producer.send("d", b"%d" % i, key=key)) for i in range(50, 100)
        ]
        await asyncio.gather(*sends)
        assert cluster.stored("d", key=key) == [b"%d" % i for i in range(100)]


async def test_an_unreachable_leader_is_reached_through_another_node() -> None:
    """If the leader cannot be reached from here, another node passes the records on."""
    async with serving(2) as (cluster, client), client.producer() as producer:
        await cluster.nodes["n1"].stop()
        receipts = await producer.send_many([Record("d", b"x", key=str(i)) for i in range(20)])
        assert len(receipts) == 20
        assert not cluster.nodes["n1"].requests


@pytest.mark.slow
async def test_a_hanging_leader_is_left_once_another_leads() -> None:
    """If a leader accepts requests but answers none, as after SIGSTOP, its records are sent to the
    next leader once there is one."""
    async with serving(2) as (cluster, client), client.producer() as producer:
        key = key_of(1)
        await producer.send("d", b"0", key=key)
        cluster.nodes["n1"].hang.clear()
        send = asyncio.create_task(producer.send("d", b"1", key=key))
        await until(lambda: len(producer._streams[cluster.nodes["n1"].address].in_flight) == 1)
        await cluster.move(1, "n2")
        assert not (await send).duplicate
        cluster.nodes["n1"].hang.set()
        assert cluster.stored("d", key=key) == [b"0", b"1"]


async def test_no_leader_for_a_while_only_delays() -> None:
    """UNAVAILABLE is retried until there is a leader."""
    async with serving() as (cluster, client), client.producer() as producer:
        s = shard("d")
        cluster.leaders[s] = ""
        await cluster.tell()
        send = asyncio.create_task(producer.send("d", b"x"))
        await until(lambda: len(cluster.nodes["n1"].requests) >= 2)
        await cluster.move(s, "n1")
        assert (await send).sequence
        assert cluster.stored("d") == [b"x"]


async def test_a_change_of_leader_that_the_watch_missed_is_asked_for() -> None:
    """If the old leader says UNAVAILABLE and the watched node has no news, the client asks other
    nodes."""
    async with serving(3) as (cluster, client), client.producer() as producer:
        for node in cluster.nodes.values():
            node.forwards = False
        key = key_of(1)
        await producer.send("d", b"0", key=key)
        cluster.leaders[1] = "n2"
        cluster.terms[1] += 1
        await producer.send("d", b"1", key=key)
        assert cluster.stored("d", key=key) == [b"0", b"1"]


async def test_a_refused_record_fails_alone() -> None:
    """When a record is refused, those in flight behind it get new numbers, and are stored in
    order."""
    async with serving() as (cluster, client), client.producer() as producer:
        cluster.refuse = lambda r: (
            m.ItemError(code=m.ERROR_CODE_INVALID_ARGUMENT, field="payload", description="bad")
            if (r.message.payload.startswith(b"bad"))
            else None
        )
        cluster.nodes["n1"].hang.clear()
        futures = []
        for i in range(100):
            futures.append(producer.send_nowait("d", b"bad%d" % i if i % 10 == 5 else b"%d" % i))
            await asyncio.sleep(0)
        cluster.nodes["n1"].hang.set()
        results = await asyncio.gather(*futures, return_exceptions=True)
        for i, result in enumerate(results):
            assert isinstance(result, InvalidArgument) == (i % 10 == 5), (i, result)
        assert cluster.stored("d") == [b"%d" % i for i in range(100) if i % 10 != 5]
        assert len(cluster.producers) == 1, "no new epoch was needed"


@pytest.mark.parametrize(("count", "buffer"), [(10, 1 << 20), (10, 500), (5000, 1 << 20)])
async def test_a_batch_stores_nothing_behind_a_record_over_budget_in_its_queue(
    count: int, buffer: int
) -> None:
    """That holds for records in flight, for those that wait in the buffer, and for those that wait
    for room there."""
    async with (
        serving() as (cluster, client),
        client.producer(in_flight_bytes_max=buffer) as producer,
    ):
        cluster.refuse = lambda r: (
            m.ItemError(code=m.ERROR_CODE_OVER_BUDGET, description="full")
            if r.message.payload == b"2"
            else None
        )
        other = next(key for key in map(str, range(1000)) if shard("d", key) == shard("d"))
        with pytest.raises(PartialFailure) as failed:
            await producer.send_many(
                Record("d", b"%d" % i, key=other * (i % 2)) for i in range(count)
            )
        assert list(failed.value.errors) == list(range(2, count, 2))
        assert all(isinstance(error, OverBudget) for error in failed.value.errors.values())
        await producer.send("d", b"later")
        assert cluster.stored("d") == [b"0", b"later"]
        assert "0 records unacknowledged, 0 bytes" in repr(producer)


@pytest.mark.parametrize(
    "code",
    [m.ERROR_CODE_INTERNAL, m.ERROR_CODE_PERMISSION_DENIED, m.ERROR_CODE_DESTINATION_NOT_FOUND],
)
async def test_a_batch_stores_nothing_behind_a_record_that_may_be_sent_again(
    code: m.ErrorCode.ValueType,
) -> None:
    """So whatever failed can be sent again, and keeps its order."""
    async with serving() as (cluster, client), client.producer() as producer:
        cluster.refuse = lambda r: (
            m.ItemError(code=code, description="not now") if r.message.payload == b"2" else None
        )
        with pytest.raises(PartialFailure) as failed:
            await producer.send_many(Record("d", b"%d" % i) for i in range(5000))
        assert list(failed.value.errors) == list(range(2, 5000))
        assert cluster.stored("d") == [b"0", b"1"]


@pytest.mark.parametrize("lost", [False, True])
async def test_a_record_that_is_under_way_when_its_token_is_revoked_is_in_doubt(
    lost: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """Either its stream is ended, or its answer is lost and the next stream is refused. A later
    record is certainly not stored."""
    caplog.set_level("DEBUG", "spillway.client")
    async with serving() as (cluster, client), client.producer() as producer:
        (node,) = cluster.nodes.values()
        await producer.send("d", b"first")
        node.revoked, node.swallow_answers = True, int(lost)
        with pytest.raises(PermissionDenied) as second:
            await producer.send("d", b"second")
        with pytest.raises(PermissionDenied) as third:
            await producer.send("d", b"third")
        assert cluster.stored("d") == [b"first", b"second"]
        assert isinstance(second.value, OutcomeUnknown)
        # If a write crosses the refusal, gRPC reports a broken connection in its place.
        assert not isinstance(third.value, OutcomeUnknown) or "from Core" in caplog.text


async def test_a_batch_with_refusals_reports_each() -> None:
    """PartialFailure has an error for each refused record, and the receipts of the others."""
    async with serving() as (cluster, client), client.producer() as producer:
        cluster.refuse = lambda r: (
            m.ItemError(code=m.ERROR_CODE_DESTINATION_NOT_FOUND, description="no")
            if (r.destination == "missing")
            else None
        )
        with pytest.raises(PartialFailure) as failure:
            await producer.send_many(
                [Record("missing" if i == 2 else "d", b"%d" % i) for i in range(5)]
            )
        assert (
            isinstance(failure.value.errors[2], DestinationNotFound)
            and len(failure.value.errors) == 1
        )
        assert [r is None for r in failure.value.receipts] == [False, False, True, False, False]


async def test_a_forgotten_producer_starts_over() -> None:
    """If a shard has forgotten the producer, it goes on with a new id, and nothing is lost."""
    async with serving() as (cluster, client), client.producer() as producer:
        await producer.send("d", b"0")
        cluster.producers.clear()
        await producer.send_many([Record("d", b"%d" % i) for i in range(1, 10)])
        assert cluster.stored("d") == [b"%d" % i for i in range(10)]


async def test_a_full_disk_is_waited_for() -> None:
    """RESOURCE_EXHAUSTED is retried; a timeout ends the wait."""
    async with serving() as (cluster, client), client.producer() as producer:
        full = m.ItemError(
            code=m.ERROR_CODE_RESOURCE_EXHAUSTED,
            field="records[0]",
            description="the disk is nearly full",
        )
        cluster.refuse = lambda r: full
        with pytest.raises(SendTimeout) as timeout:
            await producer.send("d", b"0", timeout=0.05)
        assert timeout.value.outcome_unknown
        cluster.refuse = lambda r: None
        await producer.send("d", b"1")
        assert cluster.stored("d") == [b"0", b"1"]
        assert issubclass(ResourceExhausted, Exception)


async def test_a_destination_too_many_holds_up_nobody_else() -> None:
    """Unlike a full disk, it blames the destination, and is not waited for."""
    async with serving() as (cluster, client), client.producer() as producer:
        too_many = m.ItemError(
            code=m.ERROR_CODE_RESOURCE_EXHAUSTED,
            field="records[0].destination",
            description="too many destinations",
        )
        cluster.refuse = lambda r: too_many if r.destination == "new" else None
        with pytest.raises(PartialFailure) as failure:
            await producer.send_many(
                [Record("new", b"0"), Record("d", b"1", key=key_of(shard("new")))]
            )
        assert {i: type(error) for i, error in failure.value.errors.items()} == {
            0: ResourceExhausted
        }
        assert cluster.stored("d", key=key_of(shard("new"))) == [b"1"]


async def test_a_broken_stream_does_not_hide_the_refusal_that_follows(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Each kind of failure is one warning."""
    async with serving() as (cluster, client), client.producer() as producer:
        cluster.nodes["n1"].swallow_answers = 1
        refusals = [
            m.ItemError(code=m.ERROR_CODE_RESOURCE_EXHAUSTED, description="the disk is nearly full")
            for _ in range(3)
        ]
        cluster.refuse = lambda r: refusals.pop() if refusals else None
        await producer.send("d", b"0")
    warnings = [
        one.getMessage()
        for one in caplog.records
        if one.levelname == "WARNING" and "a produce request failed" in one.msg
    ]
    assert ["the disk is nearly full" in one for one in warnings] == [False, True]


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        ({"destination": ""}, "destination"),
        ({"destination": "a*"}, "destination"),
        ({"destination": "a\n"}, "destination"),
        ({"destination": "x" * 256}, "destination"),
        ({"tenant": "é" * 128}, "tenant"),
        ({"key": "\x7f"}, "key"),
        ({"key": "\ud800"}, "key"),
        ({"id": "\x00"}, "id"),
        ({"headers": {"a": "b" * 70_000}}, "headers"),
        ({"delay": "1"}, "delay"),
        ({"delay": 8 * 86400.0}, "delay"),
        ({"delay": float("nan")}, "delay"),
        ({"payload": bytes((1 << 20) + 1)}, "payload"),
        ({"payload": "text"}, "payload"),
        ({"tenant": None}, "tenant"),
    ],
)
async def test_wrong_fields_are_refused_before_anything_is_sent(
    arguments: dict[str, object], field: str
) -> None:
    """InvalidArgument names the field, for single sends and in batches."""
    async with serving() as (cluster, client), client.producer() as producer:
        given = {"destination": "d", "payload": b"x", **arguments}
        with pytest.raises(InvalidArgument) as error:
            await producer.send(**given)  # type: ignore[arg-type]
        assert error.value.field == field
        with pytest.raises(InvalidArgument) as error:
            await producer.send_many([Record("d", b"fine"), Record(**given)])  # type: ignore[arg-type]
        assert error.value.field == f"records[1].{field}"
        assert not cluster.nodes["n1"].requests


async def test_a_full_buffer_makes_senders_wait_in_line() -> None:
    """While the buffer is full, `send` waits in the order of the calls, and `send_nowait` raises
    BufferFull."""
    async with (
        serving() as (cluster, client),
        client.producer(in_flight_bytes_max=3000) as producer,
    ):
        cluster.nodes["n1"].hang.clear()
        sends = [
            asyncio.create_task(producer.send("d", b"%03d" % i + bytes(600))) for i in range(20)
        ]
        await until(lambda: producer._room_freed)
        with pytest.raises(BufferFull):
            producer.send_nowait("d", b"x")
        many = asyncio.create_task(
            producer.send_many([Record("d", b"%03d" % i + bytes(600)) for i in range(20, 40)])
        )
        cluster.nodes["n1"].hang.set()
        await asyncio.gather(*sends, many)
        assert [p[:3] for p in cluster.stored("d")] == [b"%03d" % i for i in range(40)]
        assert producer._room == producer._room_max
        await producer.send("d", bytes(10_000))  # larger than the buffer: alone, but it passes


async def test_a_batch_that_waits_for_the_buffer_stays_together() -> None:
    """Sends that come while only a part of a batch has room go behind all of it."""
    async with (
        serving() as (cluster, client),
        client.producer(in_flight_bytes_max=3000) as producer,
    ):
        cluster.nodes["n1"].hang.clear()
        many = asyncio.create_task(
            producer.send_many([Record("d", b"%03d" % i + bytes(600)) for i in range(20)])
        )
        await until(lambda: producer._room_freed)
        sends = [
            asyncio.create_task(producer.send("d", b"%03d" % i + bytes(600))) for i in range(20, 30)
        ]
        await until(lambda: producer._room_waiters == 11)
        cluster.nodes["n1"].hang.set()
        await asyncio.gather(many, *sends)
        assert [p[:3] for p in cluster.stored("d")] == [b"%03d" % i for i in range(30)]
        assert producer._room == producer._room_max


async def test_a_cancelled_sender_gives_its_place_away() -> None:
    """A send that is cancelled while it waits for room neither blocks the others nor keeps any
    room."""
    async with (
        serving() as (cluster, client),
        client.producer(in_flight_bytes_max=2000) as producer,
    ):
        cluster.nodes["n1"].hang.clear()
        sends = [asyncio.create_task(producer.send("d", bytes(900))) for _ in range(6)]
        await until(lambda: producer._room_waiters == 5)
        sends[1].cancel()
        sends[3].cancel()
        cluster.nodes["n1"].hang.set()
        results = await asyncio.gather(*sends, return_exceptions=True)
        assert [isinstance(r, asyncio.CancelledError) for r in results] == [
            False,
            True,
            False,
            True,
            False,
            False,
        ]
        assert producer._room == producer._room_max


@pytest.mark.slow
async def test_a_node_that_has_much_to_do_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node that still answers simple questions is just busy. Nothing is sent to it again, as that
    would add to its load."""
    monkeypatch.setattr(streams, "SILENCE_SECONDS_MAX", 0.1)
    monkeypatch.setattr(streams, "answers", questions := AsyncMock(wraps=streams.answers))
    async with serving() as (cluster, client), client.producer() as producer:
        node = cluster.nodes["n1"]
        await producer.send("d", b"first")
        node.hang.clear()
        questions.reset_mock()
        send = asyncio.create_task(producer.send("d", b"second"))
        # Which takes longer than MOVED_SECONDS_MAX, too.
        await until(lambda: questions.call_count >= 5)
        node.hang.set()
        receipt = await send
        assert node.received == 2
        assert not receipt.duplicate and [r.records[0].message.payload for r in node.requests] == [
            b"first",
            b"second",
        ]


async def test_a_node_that_answers_nothing_is_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a node does not even answer simple questions, another one gets its records and passes them
    on."""
    monkeypatch.setattr(streams, "SILENCE_SECONDS_MAX", 0.1)
    monkeypatch.setattr(streams, "QUESTION_SECONDS_MAX", 0.2)
    async with serving(2) as (cluster, client), client.producer() as producer:
        key = next(str(i) for i in range(1000) if cluster.leaders[shard("d", str(i))] == "n1")
        await producer.send("d", b"first", key=key)
        node, other = cluster.nodes["n1"], cluster.nodes["n2"]
        node.hang.clear()
        node.answers.clear()
        await producer.send("d", b"second", key=key)
        assert [r.records[0].message.payload for r in other.requests] == [b"second"]
        assert cluster.stored("d", key=key) == [b"first", b"second"]
        node.hang.set()
        node.answers.set()


async def test_a_timeout_says_whether_the_outcome_is_unknown() -> None:
    """After a timeout, a record that was never sent is forgotten. One that was sent may still be
    stored."""
    async with serving() as (cluster, client), client.producer() as producer:
        await producer.send("d", b"connected")
        cluster.nodes["n1"].hang.clear()
        with pytest.raises(SendTimeout) as sent:
            await producer.send("d", b"first", timeout=0.2)
        assert sent.value.outcome_unknown
        second = producer.send_nowait("d", b"second")  # in flight as well
        await until(lambda: len(producer._streams[cluster.nodes["n1"].address].in_flight) == 2)
        with pytest.raises(SendTimeout) as unsent:
            await producer.send("d", b"third", timeout=0.05)
        assert not unsent.value.outcome_unknown
        with pytest.raises(PartialFailure) as many:
            await producer.send_many([Record("d", b"fourth")], timeout=0.05)
        assert (
            isinstance(many.value.errors[0], SendTimeout)
            and not many.value.errors[0].outcome_unknown
        )
        cluster.nodes["n1"].hang.set()
        await second
        await producer.send("d", b"fifth")
        assert cluster.stored("d") == [b"connected", b"first", b"second", b"fifth"]


async def test_a_cancelled_send_that_never_went_out_is_forgotten() -> None:
    """A cancelled send that never went out is forgotten, and leaves no gap in the numbers."""
    async with serving() as (cluster, client), client.producer() as producer:
        cluster.nodes["n1"].hang.clear()
        for batches in (1, 2):
            producer.send_nowait("d", b"x").add_done_callback(lambda f: f.exception())
            await until(
                lambda batches=batches: (
                    sum(track.in_flight for track in producer._tracks.values()) == batches
                )
            )
        waiting = asyncio.create_task(producer.send("d", b"cancelled"))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        cluster.nodes["n1"].hang.set()
        await producer.send("d", b"last")
        assert cluster.stored("d") == [b"x", b"x", b"last"]
        assert producer._room == producer._room_max


async def test_closing_flushes() -> None:
    """Leaving the block waits until all records are stored."""
    async with serving() as (cluster, client):
        async with client.producer() as producer:
            future = producer.send_nowait("d", b"x")
        assert future.done() and cluster.stored("d") == [b"x"]
        with pytest.raises(Closed):
            await producer.send("d", b"y")
        with pytest.raises(Closed):
            producer.send_nowait("d", b"y")


@pytest.mark.parametrize("flush", [False, True])
@pytest.mark.parametrize("known", [False, True])
@pytest.mark.parametrize("room", [1000, 1 << 20])
async def test_whatever_was_handed_in_is_stored(known: bool, room: int, flush: bool) -> None:
    """Leaving the block and `flush` wait for every send, even if the client has only just been
    made, there is no room, and no send has begun."""
    count = 50
    payloads = [b"%d" % i + bytes(200) for i in range(count)]
    async with serving() as (cluster, _), Client(cluster.addresses) as client:
        if known:
            await client.wait_ready()
        async with client.producer(in_flight_bytes_max=room) as producer:
            sends = [asyncio.create_task(producer.send("d", payload)) for payload in payloads]
            if flush:
                await producer.flush()
                assert cluster.stored("d") == payloads
        assert cluster.stored("d") == payloads
        assert len({receipt.sequence for receipt in await asyncio.gather(*sends)}) == count


async def test_closing_without_an_answer_tells_what_is_unknown() -> None:
    """After close_timeout, records that were sent raise OutcomeUnknown, and the others raise
    Closed."""
    async with serving() as (cluster, client):
        async with client.producer(close_timeout=0.2) as producer:
            cluster.nodes["n1"].hang.clear()
            futures = []
            for sent in (1, 2, 2, 2):  # no more wait for answers at a time
                futures.append(producer.send_nowait("d", b"x"))
                await until(
                    lambda sent=sent: (
                        sum(len(stream.in_flight) for stream in producer._streams.values()) == sent
                    )
                )
            await until(lambda: cluster.nodes["n1"].received)
        results = await asyncio.gather(*futures, return_exceptions=True)
        assert [type(r) for r in results] == [OutcomeUnknown, OutcomeUnknown, Closed, Closed]
        cluster.nodes["n1"].hang.set()


async def test_closing_turns_waiting_senders_away() -> None:
    """Sends that still wait for room or for the topology after close_timeout raise Closed, and
    nothing is sent later."""
    async with serving() as (cluster, client):
        async with client.producer(in_flight_bytes_max=1000, close_timeout=0.1) as producer:
            cluster.nodes["n1"].hang.clear()
            sends = [asyncio.create_task(producer.send("d", bytes(700))) for _ in range(3)]
            await until(lambda: producer._room_waiters == 2 and cluster.nodes["n1"].received)
        results = await asyncio.gather(*sends, return_exceptions=True)
        assert [type(r) for r in results] == [OutcomeUnknown, Closed, Closed]
        async with client.producer(in_flight_bytes_max=1000, close_timeout=0.1) as producer:
            batch = asyncio.gather(producer.send_many([Record("d", bytes(700)) for _ in range(3)]))
            await until(lambda: producer._room_waiters == 1)
        cluster.nodes["n1"].hang.set()
        with pytest.raises(PartialFailure) as failure:
            await batch
        assert {i: type(error) for i, error in failure.value.errors.items()} == {
            0: OutcomeUnknown,
            1: Closed,
            2: Closed,
        }
    async with Client("127.0.0.1:1") as client:
        async with client.producer(close_timeout=0.1) as producer:
            send = asyncio.create_task(producer.send("d", b"x"))
        with pytest.raises(Closed):
            await send


async def test_without_a_cluster_sends_wait_and_time_out() -> None:
    """If no node answers, `send_nowait` refuses, `send` waits for its timeout, and `wait_ready`
    says what is missing."""
    async with Client("127.0.0.1:1") as client, client.producer() as producer:
        with pytest.raises(Unavailable):
            producer.send_nowait("d", b"x")
        with pytest.raises(SendTimeout) as timeout:
            await producer.send("d", b"x", timeout=0.1)
        assert not timeout.value.outcome_unknown
        with pytest.raises(Unavailable, match="no node at"):
            await client.wait_ready(0.1)


async def test_a_named_producer_is_unique_all_the_same() -> None:
    """Two producers with the same name get different ids, because the numbers of each begin at
    1."""
    async with serving() as (cluster, client):
        for payload in (b"a", b"b"):
            async with client.producer(producer_id="worker") as producer:
                await producer.send("d", payload)
                assert producer.producer_id.startswith("worker-")
        assert cluster.stored("d") == [b"a", b"b"]
        with pytest.raises(InvalidArgument):
            client.producer(producer_id="x" * 60)
