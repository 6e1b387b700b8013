"""Tests what goes into which entry: leases with their messages, and floods in large pieces beside
light streams."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.admission.accounts import QUIET_SECONDS, SWEEP_SECONDS
from spillway.broker.core.entry import decode_entry
from spillway.broker.core.policy import Limit, Policy
from spillway.broker.runtime.leasing.pacing import LONG_TURN, TURN_BYTES, RecordPacer
from spillway.broker.runtime.requests.calls import Call, RecordBatch
from spillway.broker.services.auth.origins import Origins
from spillway.broker.services.rpc.principal import current
from spillway.cluster.machine import Role
from spillway.contract.hashing import queue_key, shard_of
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import ProduceRecord, ProduceRequest

from tests.unit.broker.node_world import World, payloads

PRODUCER = "a" * 32
HOME = shard_of(queue_key("d", "t", "k"), 2)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Returns a node that leads two shards."""
    made = World(tmp_path)
    made.host.lead()
    made.know("d")
    made.host.turn()
    yield made
    made.store.close()


def record(payload: bytes, key: str = "k", **fields: Any) -> ProduceRecord:
    """Returns a record for the destination `d`."""
    return ProduceRecord(
        destination="d", tenant="t", key=key, message=Message(payload=payload), **fields
    )


async def test_one_entry_stores_and_leases(world: World) -> None:
    """Messages that find their queue empty and a consumer waiting are delivered by the entry that
    stores them, within its credit."""
    consumer = world.consumer(2)
    world.ingest(record(b"1"), record(b"2"), record(b"3"))
    assert payloads(await world.take(consumer)) == [b"1", b"2"]
    assert world.host.indexes[HOME] == 1
    assert (consumer.messages, consumer.bytes, world.node.scheduler.waiting(b"d").ready) == (
        0,
        (1 << 20) - 6,
        0,
    )


@pytest.mark.parametrize(
    ("pieces", "leased"),
    [
        ([(5, 20, 21)], 1),
        ([(5, 20, 21), (5, 21, 22)], 2),
        ([(6, 0, 21)], 1),
        ([(6, 0, 20)], 0),
        ([(4, 20, 21)], 0),
        ([(5, 21, 22)], 0),
        ([(5, 20, 21), (5, 20, 21)], 1),
    ],
)
async def test_copies_are_leased_in_their_entry_if_they_will_be_stored(
    world: World, pieces: list, leased: int
) -> None:
    shard = world.node.shards[HOME]

    def copy(epoch: int, previous: int, number: int, queue: bytes = b"d\0t\0k") -> None:
        piece = RecordBatch(
            Call(1, 0, asyncio.get_running_loop(), lambda call: None), "\x021", previous
        )
        piece.epoch, piece.copies = epoch, [number]
        piece.add(0, queue, b"")
        shard.leader.enqueue(-1, piece)

    copy(
        5,
        0,
        20,
        next(
            name
            for n in range(99)
            if world.node.context.shard_of(name := b"other\0t\0%d" % n) == HOME
        ),
    )
    world.host.turn()
    world.consumer(5, 1 << 20, "d")
    for one in pieces:
        copy(*one)
    world.host.before_collect()
    assert sum(grant.messages for grant in decode_entry(shard.collect()).grants) == leased


async def test_nothing_is_delivered_before_its_entry_is_applied(world: World) -> None:
    """A leader that is deposed with the entry in flight has sent nothing, and the consumer has its
    credit back."""
    consumer, shard = world.consumer(1), world.node.shards[HOME]
    world.ingest(record(b"1"))
    world.host.before_collect()
    assert shard.collect() and consumer.messages == 0
    shard.ended()
    assert (consumer.messages, consumer.sink.take_frames(), shard.leader) == (1, [], None)


async def test_a_queue_that_is_picked_in_flight_is_leased_once(world: World) -> None:
    """Credit that comes between the proposal and its commit gives one lease, in the next entry."""
    world.consumer(1, 1 << 20, "other")
    shard = world.node.shards[HOME]
    world.ingest(record(b"1"))
    world.host.before_collect()
    command = shard.collect()
    consumer = world.consumer(5)
    world.host.before_collect()
    assert consumer.messages == 4
    world.host.indexes[HOME] = 1
    shard.apply(1, 1, command)
    assert payloads(await world.take(consumer)) == [b"1"] and consumer.messages == 4


async def test_a_repetition_does_not_hurry_the_message_behind_it(world: World) -> None:
    """A record that was stored before is dropped, so the delayed one behind it is the head. That
    one waits for its time."""
    consumer = world.consumer(10)
    world.ingest(record(b"1", producer_sequence=1), producer_id=PRODUCER)
    world.settle(*await world.take(consumer))
    world.ingest(record(b"1", producer_sequence=1), producer_id=PRODUCER)
    world.ingest(record(b"later", delay=Duration(seconds=5)), record(b"last"))
    assert await world.take(consumer) == [] and consumer.messages == 9
    world.tick(5000)
    assert payloads(await world.take(consumer)) == [b"later", b"last"]


async def test_a_repetition_over_another_stream_is_not_counted(world: World) -> None:
    """A producer with an id of its own choice has another name after a reconnect. What it repeats
    under that name is no second message."""
    consumer = world.consumer(10)
    old, new = (Origins(current(), 2) for _ in range(2))

    def send(stream: int, origins: Origins, *records: ProduceRecord) -> None:
        world.service._intake.ingest(
            stream,
            ProduceRequest(producer_id="worker-1", records=records).SerializeToString(),
            None,
            origins,
        )

    send(1, old, record(b"1", producer_sequence=1))
    world.settle(*await world.take(consumer))
    send(1, old, record(b"2", producer_sequence=2))
    send(
        2,
        new,
        record(b"2", producer_sequence=2),
        record(b"later", producer_sequence=3, delay=Duration(seconds=5)),
    )
    assert payloads(await world.take(consumer)) == [b"2"]


async def test_a_new_message_does_not_overtake_a_queue_in_the_store(world: World) -> None:
    """A queue that is not in memory is not taken for an empty one."""
    await world.put("d", b"first", delay=Duration(seconds=5))
    world.node.shards[HOME].checkpoint()
    world.node.shards[HOME].state.reload()
    consumer = world.consumer(10)
    world.ingest(record(b"second"))
    assert await world.take(consumer) == []
    world.tick(5000)
    assert payloads(await world.take(consumer)) == [b"first", b"second"]


async def test_limits_hold_for_new_queues(world: World) -> None:
    """New queues get no more leases than the policy allows, and each of the others waits once."""
    world.know("d", policy=Policy(limit=Limit(leases_max=2)))
    consumer = world.consumer(100)
    world.ingest(*(record(b"x", f"k{i}") for i in range(10)))
    assert len(await world.take(consumer)) == 2 and world.node.scheduler.waiting(b"d").ready == 8


def flood(world: World) -> Call:
    """Sends 3 MB for both shards over a stream of its own."""
    return world.service._intake.ingest(
        2,
        ProduceRequest(
            records=[record(bytes(1000), f"f{i}") for i in range(3000)]
        ).SerializeToString(),
    )


def stored_in_a_turn(world: World) -> list[int]:
    """Runs a turn. Returns how many bytes each shard took from its inbox."""
    before = [shard.leader.inbox.size for shard in world.node.shards.values()]
    world.host.turn()
    return [
        size - shard.leader.inbox.size
        for size, shard in zip(before, world.node.shards.values(), strict=True)
    ]


async def test_shards_take_turns_to_store_a_flood(world: World) -> None:
    """Each turn has one large entry, until all is stored."""
    call = flood(world)
    for turn in range(4):
        stored = stored_in_a_turn(world)
        assert 0.9 < stored[turn % 2] / (LONG_TURN * TURN_BYTES) <= 1 and stored[1 - turn % 2] == 0
    for _ in range(4):
        world.host.turn()
    assert call.done.done() and all(call.results)


async def test_no_shard_is_passed_over_again_and_again(world: World) -> None:
    """Two shards that are always free in the same turn share the large pieces, though a third one
    has every turn between them."""
    flood(world)
    first, second = world.node.shards.values()
    third, pacing = world.node.add_replica(3, ["n1"]), RecordPacer()
    third.role_changed(Role.LEADER, 1, "n1")
    served = []
    for _ in range(4):
        pacing.stage([first.leader, second.leader], True)
        served += [shard.number for shard in (first, second) if shard.leader.records.staged]
        pacing.stage([third.leader], True)
    assert served == [1, 2, 1, 2]


async def test_a_light_stream_does_not_wait_for_a_flood(world: World) -> None:
    """Its message is stored in the next turn, whichever shard has the large piece. Turns are short
    until it has been silent for a while."""
    flood(world)
    world.node.context.admission.on = True  # the flood has entered, as if at another node
    for _ in range(4):
        call = world.ingest(record(b"quiet"))
        assert TURN_BYTES // 2 < sum(stored_in_a_turn(world)) < TURN_BYTES + 100
        assert call.done.done()
    world.now += int(1000 * (QUIET_SECONDS + SWEEP_SECONDS))
    world.node.context.admission.refresh()
    assert sum(stored_in_a_turn(world)) > 2 * TURN_BYTES
