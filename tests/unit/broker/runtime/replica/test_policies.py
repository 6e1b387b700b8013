"""Tests what a destination's policy does to its messages on one node, as producers, consumers and
operators see it."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from spillway.broker.core.policy import Nack, Policy, Retention, TenantPolicy
from spillway.broker.core.redaction import redacted_text
from spillway.broker.runtime.peers.responses import NOT_LEADER
from spillway.cluster.machine import Role
from spillway.v1.admin_service_pb2 import PauseDeliveryRequest
from spillway.v1.message_pb2 import ERROR_CODE_INVALID_ARGUMENT, ERROR_CODE_OVER_BUDGET, Message
from spillway.v1.queue_service_pb2 import (
    OUTCOME_DOWN,
    OUTCOME_EXTEND,
    OUTCOME_REJECT,
    OUTCOME_RETRY,
    AckRequest,
    ProduceRecord,
    Settlement,
)

from tests.golden import golden
from tests.unit.broker.node_world import Problem, World, payloads

SECOND = 1000


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything."""
    made = World(tmp_path)
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


def seconds(value: float) -> Duration:
    """Returns a duration in seconds."""
    duration = Duration()
    duration.FromMilliseconds(int(value * 1000))
    return duration


# Time to live, delay


async def test_a_message_past_the_policys_ttl_goes_to_the_dead_letters(world: World) -> None:
    """A message that is older than the policy's TTL becomes a dead letter instead of being
    delivered. The next message tells that one is missing before it."""
    world.know("d", policy=Policy(ttl_ms=10 * SECOND))
    (first,) = await world.put("d", b"old")
    world.now += 6 * SECOND
    await world.put("d", b"young")
    world.now += 5 * SECOND
    (run,) = await world.take(world.consumer(10))
    assert payloads([run]) == [b"young"]
    assert (run.gap.count, run.gap.first_sequence, run.gap.last_sequence) == (1, first, first)
    totals = world.totals("d")
    assert (totals.messages, totals.dead, totals.ttl_expired, totals.dead_lettered) == (1, 1, 1, 1)


async def test_a_message_has_a_ttl_of_its_own(world: World) -> None:
    """A message can have a TTL of its own. Where no dead letters are kept, an expired message is
    discarded and counted."""
    world.know("d", policy=Policy(discard=True))
    await world.put("d", b"short", ttl=seconds(1))
    await world.put("d", b"long", ttl=seconds(100))
    world.now += 2 * SECOND
    runs = await world.take(world.consumer(10))
    assert payloads(runs) == [b"long"]
    totals = world.totals("d")
    assert (totals.dead, totals.discarded, totals.ttl_expired) == (0, 1, 1)


async def test_time_passes_behind_a_closed_gate_too(world: World) -> None:
    """Messages of a parked destination expire in time, too, although nobody leases them."""
    world.know("d", policy=Policy(ttl_ms=10 * SECOND))
    consumer = world.consumer(1)
    await world.put("d", b"probe", key="p")
    (run,) = await world.take(consumer)
    world.settle(run, OUTCOME_DOWN, delay=seconds(3600))
    for i in range(40):
        await world.put("d", b"x", key=f"k{i}")
    world.tick(11 * SECOND)
    assert (world.totals("d").messages, world.totals("d").ttl_expired) == (0, 41)


async def test_an_expired_head_does_not_hold_up_whom_it_hides(world: World) -> None:
    """1,500 expired messages, more than one entry removes, do not block the valid message behind
    them."""
    world.know("d", policy=Policy(discard=True))
    for _ in range(3):
        await world.put("d", *[b"x"] * 500, ttl=seconds(1))
    await world.put("d", b"well")
    world.now += 2 * SECOND
    consumer = world.consumer(10)
    runs = await world.take(consumer) + await world.take(consumer)
    assert payloads(runs) == [b"well"] and world.totals("d").ttl_expired == 1500


async def test_a_run_ends_before_a_message_whose_time_has_passed(world: World) -> None:
    """A run ends before an expired message, which is not delivered just because a valid one is
    before it."""
    world.know("d")
    await world.put("d", b"long", b"also")
    await world.put("d", b"short", ttl=seconds(1))
    await world.put("d", b"last")
    world.now += 2 * SECOND
    consumer = world.consumer(10)
    (run,) = await world.take(consumer)
    assert payloads([run]) == [b"long", b"also"]
    world.settle(run)
    runs = await world.take(consumer)
    assert payloads(runs) == [b"last"] and runs[0].gap.count == 1


async def test_deliver_at_is_a_delay(world: World) -> None:
    """A message with deliver_at is not delivered before that moment. A time in the past means now.
    deliver_at and a delay cannot be combined."""
    world.know("d")
    at = Timestamp()
    at.FromMilliseconds(world.now + 5 * SECOND)
    await world.put("d", b"later", deliver_at=at)
    consumer = world.consumer(10)
    assert not await world.take(consumer)
    world.tick(4900)
    assert not await world.take(consumer)
    world.tick(100)
    assert payloads(await world.take(consumer)) == [b"later"]
    at.FromMilliseconds(world.now - 1)
    await world.put("d", b"now", key="other", deliver_at=at)
    assert payloads(await world.take(consumer)) == [b"now"]
    with pytest.raises(Problem) as refused:
        await world.put("d", b"", deliver_at=at, delay=seconds(1))
    assert (refused.value.code, refused.value.field) == (
        ERROR_CODE_INVALID_ARGUMENT,
        "records[0].deliver_at",
    )
    at.FromMilliseconds(world.now + 8 * 86_400 * SECOND)
    with pytest.raises(Problem) as refused:
        await world.put("d", b"", deliver_at=at)
    assert "more than 7 days" in refused.value.description


@pytest.mark.parametrize("ttl", [0.0, 367 * 86_400.0])
async def test_a_wrong_ttl_is_refused(world: World, ttl: float) -> None:
    """A wrong TTL is refused, the error names the field, and nothing is stored."""
    world.know("d")
    with pytest.raises(Problem) as refused:
        await world.put("d", b"", ttl=seconds(ttl))
    assert (refused.value.code, refused.value.field) == (
        ERROR_CODE_INVALID_ARGUMENT,
        "records[0].ttl",
    )
    assert world.totals("d").enqueued == 0


# Deduplication


async def test_a_dedup_id_is_stored_once_within_its_window(world: World) -> None:
    """A second message with the same dedup id is not stored, and gets the sequence of the first.
    Ids of other queues are separate. After the window the id counts as new."""
    world.know("d", policy=Policy(dedup_ms=60 * SECOND))
    (first,) = await world.put("d", b"1", dedup_id="x")
    again = await world.put("d", b"2", b"3", dedup_id="x")
    assert again == [first, first]
    await world.put("d", b"4", key="other", dedup_id="x")
    assert world.totals("d").enqueued == 2
    world.now += 60 * SECOND
    (late,) = await world.put("d", b"5", dedup_id="x")
    assert late != first
    totals = world.totals("d")
    assert (totals.enqueued, totals.deduplicated) == (3, 2)


async def test_a_dedup_id_outlives_its_message_and_a_checkpoint(world: World) -> None:
    """A dedup id is still known after its message was delivered and the shard has saved a
    checkpoint."""
    world.know("d")
    (first,) = await world.put("d", b"1", dedup_id="x")
    (run,) = await world.take(world.consumer(1))
    world.settle(run)
    for runtime in world.node.shards.values():
        runtime.checkpoint()
        runtime.state.reload()
        runtime.rows.commit(runtime.applied, 1, [], [], [])
    assert await world.put("d", b"2", dedup_id="x") == [first]
    assert world.totals("d").messages == 0


# Limits of size and budget


async def test_a_destination_may_take_smaller_messages_only(world: World) -> None:
    """A destination can refuse messages that are larger than its own limit. The error names the
    setting."""
    world.know("d", policy=Policy(message_bytes_max=100))
    await world.put("d", bytes(98))
    with pytest.raises(Problem) as refused:
        await world.put("d", bytes(99))
    assert (refused.value.code, refused.value.field) == (
        ERROR_CODE_INVALID_ARGUMENT,
        "records[0].message",
    )
    assert "message_bytes_max" in refused.value.description


@pytest.mark.parametrize("name", ["hook", "route"])
async def test_headers_that_no_web_server_takes_are_refused_where_they_would_be_sent(
    world: World, name: str
) -> None:
    """Headers that are too large for web servers are refused for destinations with a URL. Consumers
    of other destinations get them."""
    world.know("queue")
    world.know("hook", url="https://example.com/")
    world.route("route", "queue", "hook")

    def message(size: int) -> ProduceRecord:
        return ProduceRecord(
            destination=name,
            message=Message(payload=bytes(10_000), headers={"a": "é" * 10, "b": "x" * (size - 22)}),
        )

    refused, taken = world.ingest(message(8193)), world.ingest(message(8192))
    ((position, code, field, why),) = refused.errors
    assert (position, code, field) == (0, ERROR_CODE_INVALID_ARGUMENT, "records[0].message.headers")
    assert "have 8193 bytes" in golden(redacted_text(why))
    assert not taken.errors
    name = "queue"
    assert not world.ingest(message(60_000)).errors


async def test_a_destination_over_its_budget_pushes_back(world: World) -> None:
    """A destination that has used up its budget refuses new messages, and the error names it.
    Nothing stored is lost, and other destinations go on. Acknowledged messages make room."""
    world.know("full", policy=Policy(retention=Retention(bytes_max=1000)))
    world.know("d")
    for i in range(9):
        await world.put("full", bytes(98), key=str(i))
    with pytest.raises(Problem) as refused:
        await world.put("full", bytes(200))
    assert (refused.value.code, refused.value.field) == (
        ERROR_CODE_OVER_BUDGET,
        "records[0].destination",
    )
    assert "'full' is over" in golden(refused.value.description)
    await world.put("d", bytes(5000))
    consumer = world.consumer(2, 1 << 20, "full")
    for run in await world.take(consumer):
        world.settle(run)
    world.now += 100
    await world.put("full", bytes(198))


async def test_a_tenants_budget_is_its_own(world: World) -> None:
    """When one tenant has used up its budget, other tenants go on, and a tenant can have a larger
    budget."""
    world.know(
        "d",
        policy=Policy(
            tenant_retention=Retention(bytes_max=100),
            tenants={"big": TenantPolicy(retention=Retention(bytes_max=1000))},
        ),
    )
    await world.put("d", bytes(90), tenant="a")
    with pytest.raises(Problem) as refused:
        await world.put("d", bytes(90), tenant="a")
    assert "tenant 'a' of destination 'd'" in refused.value.description
    await world.put("d", bytes(90), tenant="b")
    await world.put("d", bytes(900), tenant="big")


async def test_a_budget_holds_within_one_request(world: World) -> None:
    """A budget applies within one request, too, so many records at once cannot exceed it."""
    world.know("d", policy=Policy(retention=Retention(bytes_max=1000)))
    with pytest.raises(Problem) as refused:
        await world.put("d", *[bytes(98)] * 20)
    assert refused.value.index == 10 and world.totals("d").messages == 10


async def test_a_changed_policy_takes_effect_on_what_waits(world: World) -> None:
    """A changed policy takes effect with the next lease, also for messages that were stored
    before."""
    world.know("d", policy=Policy(run_messages_max=3))
    await world.put("d", *[b"%d" % i for i in range(9)])
    consumer = world.consumer(100)
    (run,) = await world.take(consumer)
    assert len(run.messages) == 3
    world.know("d", policy=Policy(run_messages_max=2, nack=Nack.SKIP))
    world.settle(run)
    (run,) = await world.take(consumer)
    assert payloads([run]) == [b"3", b"4"]
    world.settle(run, OUTCOME_RETRY, 0, reason="no")
    (run,) = await world.take(consumer)
    assert payloads([run]) == [b"4", b"5"] and run.gap.count == 1


# Outcomes


async def test_where_dead_letters_are_not_kept_rejects_are_counted(world: World) -> None:
    """Where no dead letters are kept, rejected messages are counted, and the next message still
    tells that one is missing."""
    world.know("d", policy=Policy(discard=True))
    await world.put("d", b"bad", b"good")
    consumer = world.consumer(10)
    (run,) = await world.take(consumer)
    world.settle(run, OUTCOME_REJECT, 0)
    (run,) = await world.take(consumer)
    assert payloads([run]) == [b"good"] and run.gap.count == 1
    totals = world.totals("d")
    assert (totals.dead, totals.discarded, totals.dead_lettered) == (0, 1, 0)


async def test_no_consumer_leases_for_longer_than_the_policy_allows(world: World) -> None:
    """A lease is never longer than the policy allows, whatever the consumer asks for."""
    world.know("d", policy=Policy(lease_ms=10 * SECOND, lease_ms_max=30 * SECOND))
    await world.put("d", b"x")
    consumer = world.consumer(1)
    consumer.lease_ms = 3600 * SECOND
    (run,) = await world.take(consumer)
    assert run.expire_unix_ms == world.now + 30 * SECOND


async def test_a_lease_is_extended_up_to_its_maximum(world: World) -> None:
    """A lease can be extended up to its maximum, counted from when it was granted. A longer
    extension is refused, and leaves the lease as it is."""
    world.know("d", policy=Policy(lease_ms=10 * SECOND, lease_ms_max=30 * SECOND))
    await world.put("d", b"x")
    (run,) = await world.take(world.consumer(1))
    world.now += 9 * SECOND
    assert not world.settle(run, OUTCOME_EXTEND, delay=seconds(20)).errors
    (error,) = world.settle(run, OUTCOME_EXTEND, delay=seconds(22)).errors
    assert error[2] == "settlements[0].delay" and "lease_duration_max" in error[3]
    world.now += 19 * SECOND
    assert not world.settle(run).errors


# Unordered


async def test_an_unordered_destination_leases_every_message_on_its_own(world: World) -> None:
    """In an unordered destination every message is leased by itself, so one that fails blocks no
    other. Consumers see the normal names of its queue."""
    world.know("d", policy=Policy(ordered=False))
    sequences = await world.put("d", *[b"%d" % i for i in range(5)])
    consumer = world.consumer(100)
    runs = await world.take(consumer)
    assert sorted(payloads(runs)) == [b"0", b"1", b"2", b"3", b"4"]
    assert {(run.destination, run.tenant, run.key, len(run.messages)) for run in runs} == {
        ("d", "t", "k", 1)
    }
    assert {run.messages[0].sequence for run in runs} == set(sequences)
    by_payload = {payloads([run])[0]: run for run in runs}
    world.settle(by_payload[b"0"], OUTCOME_RETRY, delay=seconds(5))
    for i in range(1, 5):
        assert not world.settle(by_payload[b"%d" % i]).errors
    assert world.totals("d").messages == 1
    world.tick(5 * SECOND)
    (run,) = await world.take(consumer)
    assert (payloads([run]), run.messages[0].attempt) == ([b"0"], 2)


async def test_a_destination_becomes_unordered_with_what_it_has(world: World) -> None:
    """When a destination becomes unordered, its old messages are still delivered in order, and new
    ones do not wait for them."""
    world.know("d")
    await world.put("d", b"old 1", b"old 2")
    world.know("d", policy=Policy(ordered=False))
    await world.put("d", b"new")
    consumer = world.consumer(100)
    runs = await world.take(consumer)
    assert sorted(payloads([run]) for run in runs) == [[b"new"], [b"old 1", b"old 2"]]


def test_policies_of_an_older_row_are_read() -> None:
    """A stored policy with fewer fields gets the defaults for the others, so nodes can read
    policies of older versions."""
    old = msgspec.msgpack.encode((64, 30_000, 200, 60_000, 1, 0, 0))
    assert msgspec.msgpack.decode(old, type=Policy) == Policy()


async def test_failures_that_wait_longer_than_their_parking_are_one_step_in_the_shard(
    world: World,
) -> None:
    """The next leader goes on with the shard's count."""
    world.know("d")
    for key in range(8):
        await world.put("d", b"x", key=str(key))
    failed = [
        Settlement(
            shard=run.shard,
            fencing_token=run.fencing_token,
            sequence=run.messages[0].sequence,
            outcome=OUTCOME_DOWN,
        )
        for run in await world.take(world.consumer(8))
    ]
    world.service._settle(AckRequest(settlements=failed).SerializeToString())
    world.now += 60 * SECOND
    world.host.turn()
    world.host.turn()
    assert {
        step for shard in world.node.shards.values() for _, step in shard.state.breakers.values()
    } == {1}


async def test_a_call_whose_pieces_are_joined_for_the_next_leader_is_answered(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.know("d")
    passed_on = []
    monkeypatch.setattr(world.node.reroute, "pass_on", lambda shard, batch: passed_on.append(batch))
    call = world.ingest(
        *(
            ProduceRecord(destination="d", key="k", message={"payload": bytes(10_000)})
            for _ in range(8)
        )
    )
    (shard,) = [one for one in world.node.shards.values() if len(one.leader.inbox.batches()) > 1]
    shard.role_changed(Role.FOLLOWER, shard.term + 1, "n2")

    assert [len(batch.names) for batch in passed_on] == [8] and not call.done.done()
    call.part_done()
    assert call.done.done()


async def test_a_deposed_leader_sends_forwarded_records_back(world: World) -> None:
    """If it passed them on, two nodes could wait for each other."""
    world.know("d")
    call = world.ingest(ProduceRecord(destination="d", key="k", message={"payload": b"x"}))
    call.peer = True
    (shard,) = [one for one in world.node.shards.values() if one.leader.inbox.batches()]
    shard.role_changed(Role.FOLLOWER, shard.term + 1, "n2")
    assert call.done.done() and [field for _, _, field, _ in call.errors] == [NOT_LEADER]


async def test_a_pause_holds_at_once_though_the_process_stood_still_in_the_last_change(
    world: World,
) -> None:
    world.know("d")
    await world.put("d", b"x")
    with patch.object(world, "monotonic", count(world.monotonic(), 0.03).__next__):
        world.know("e")
    await world.admin("PauseDelivery", PauseDeliveryRequest(destination="d"))
    assert not await world.take(world.consumer(10))


@pytest.mark.parametrize("own", [True, False])
async def test_a_message_that_would_expire_during_its_delay_is_refused(world, own):
    world.know("d", policy=Policy(ttl_ms=0 if own else 5000))
    ttl = seconds(5) if own else None
    call = world.ingest(
        ProduceRecord(destination="d", key="late", delay=seconds(5), ttl=ttl),
        ProduceRecord(destination="d", key="in time", delay=seconds(4), ttl=ttl),
    )
    world.host.turn()
    ((_, _, field, why),) = call.errors
    assert field == "records[0].delay" and "ttl of 5 s" in why
    assert world.totals("d").messages == 1
