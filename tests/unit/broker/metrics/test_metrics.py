"""Tests a node's metrics: the counts are exact, the number of series has a limit, and a scrape does
not cost more with more queues."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.policy import Policy
from spillway.broker.metrics.backlog_scan import PAGE
from spillway.broker.metrics.collect import Collector
from spillway.broker.metrics.fairness import WINDOW_MS, jain
from spillway.broker.telemetry import registry
from spillway.cluster.machine import Role
from spillway.system.telemetry.metrics import Histogram, Value
from spillway.v1.queue_service_pb2 import OUTCOME_DOWN, OUTCOME_RETRY, OUTCOME_THROTTLED

from tests.unit.broker.node_world import World

Samples = dict[tuple[str, ...], Value]


class Metered(World):
    """A node that counts."""

    def __init__(self, path: Path, **settings: Any) -> None:
        super().__init__(path, **settings)
        self.collector = Collector(
            self.node.context,
            self.node.meta,
            self.host,
            self.node.shards,
            self.node.scheduler,  # type: ignore[arg-type]
            self.node.breakers,
            self.node.members,
            self.node.leaders,
            self.node.load,
            self.node.disk,
            self.node.rounds,
        )
        self.host.lead()

    async def scrape(self) -> Samples:
        """Returns all series as (metric, labels...) -> value."""
        return {
            (f.metric.name, *labels): value
            for f in await self.collector.collect()
            for labels, value in f.samples
        }

    async def told(self, name: str, *labels: str) -> Value:
        """Returns one value."""
        return (await self.scrape())[name, *labels]


@pytest.fixture
async def world(tmp_path: Path, admits: bool) -> AsyncIterator[Metered]:
    """Provides a node that leads everything."""
    made = Metered(tmp_path, admission=admits)
    made.know("d", "e")
    yield made
    for shard_leader in made.node.shards.led():
        shard_leader.copier.stop()
    await made.node.links.close()
    made.store.close()


async def test_a_message_is_counted_at_each_step(world: Metered) -> None:
    """A message is stored, leased after 50 ms, fails, is leased again, and is acknowledged after
    another 100 ms. Totals, gauges and durations show each step."""
    await world.put("d", b"one", b"two")
    consumer = world.consumer(10)
    world.now += 50
    [run] = await world.take(consumer)
    found = await world.scrape()
    assert (
        found["spillway_messages_enqueued_total", "d"]
        == found["spillway_messages_leased_total", "d"]
        == 2
    )
    assert (
        found["spillway_messages", "d", "leased"] == 2
        and found["spillway_queues", "d", "leased"] == 1
    )
    assert found["spillway_messages", "d", "waiting"] == 0
    world.settle(run, OUTCOME_RETRY, position=0, delay=Duration(seconds=1))
    found = await world.scrape()
    assert (
        found["spillway_queues", "d", "delayed"],
        found["spillway_messages", "d", "waiting"],
    ) == (1, 2)
    assert found["spillway_stuck_queues", "d"] == 1
    assert found["spillway_last_failure_timestamp_seconds", "d", "retry"] == world.now / 1000
    world.tick(1000)
    [run] = await world.take(consumer)
    world.now += 100
    world.settle(run)
    found = await world.scrape()
    assert found["spillway_stuck_queues", "d"] == 0
    assert (
        found["spillway_messages_retried_total", "d"]
        == found["spillway_messages_redelivered_total", "d"]
        == 1
    )
    assert (
        found["spillway_messages_leased_total", "d"] == 4
        and found["spillway_messages_acked_total", "d"] == 2
    )
    assert (
        found["spillway_leases_ended_total", "d", "retry"]
        == found["spillway_leases_ended_total", "d", "ack"]
        == 1
    )
    assert not any(
        found["spillway_messages", "d", state] for state in ("waiting", "leased", "parked", "dead")
    )
    wait, end = found["spillway_queue_wait_seconds", "d"], found["spillway_end_to_end_seconds", "d"]
    assert isinstance(wait, Histogram) and isinstance(end, Histogram)
    assert (wait.count, wait.total) == (4, 2 * 50 + 2 * 1050) and (end.count, end.total) == (
        2,
        2 * 1150,
    )
    assert (
        found["spillway_messages_enqueued_total", "e"] == 0
        if ("spillway_messages_enqueued_total", "e") in found
        else True
    )


async def test_what_is_parked_is_told_from_what_waits(world: Metered) -> None:
    """Messages behind a closed gate count as parked, and others as waiting. A tenant's gate parks
    that tenant's messages, and a destination's gate all of them. The time for which a destination
    is parked is counted, too."""
    consumer = world.consumer(1)
    await world.put("d", b"1", b"2", tenant="a")
    await world.put("d", b"3", tenant="b")
    [run] = await world.take(consumer)
    assert run.tenant == "a"
    world.settle(run, OUTCOME_THROTTLED, delay=Duration(seconds=60))
    found = await world.scrape()
    assert (
        found["spillway_messages", "d", "parked"],
        found["spillway_messages", "d", "waiting"],
    ) == (2, 1)
    assert (found["spillway_queues", "d", "parked"], found["spillway_queues", "d", "ready"]) == (
        1,
        1,
    )
    assert (found["spillway_parked", "d"], found["spillway_parked_tenants", "d"]) == (0, 1)
    world.node.scheduler.credit(consumer, 1, 1 << 20)
    [run] = await world.take(consumer)
    world.settle(run, OUTCOME_DOWN, delay=Duration(seconds=60))
    world.collector.ticked(1500)
    found = await world.scrape()
    assert (
        found["spillway_messages", "d", "parked"],
        found["spillway_messages", "d", "waiting"],
    ) == (3, 0)
    assert found["spillway_queues", "d", "parked"] == 2
    assert (found["spillway_parked", "d"], found["spillway_parked_seconds_total", "d"]) == (1, 1.5)
    assert (
        found["spillway_leases_ended_total", "d", "throttled"]
        == found["spillway_leases_ended_total", "d", "down"]
        == 1
    )


async def test_consumers_are_counted_while_they_wait(world: Metered) -> None:
    """A consumer counts without work and without credit, by name or by pattern, and even at a
    destination that has never had a message."""
    await world.put("d", b"done")
    first = world.consumer(1)
    world.settle(*await world.take(first))
    world.consumer(0, 0, "*")
    world.consumer(0, 0, "e", "unknown", "x*")
    found = await world.scrape()
    counts = {key[1]: value for key, value in found.items() if key[0] == "spillway_consumers"}
    assert counts == {"d": 2, "e": 2}

    world.node.scheduler.unsubscribe(first)
    assert await world.told("spillway_consumers", "d") == 1


async def test_only_queues_that_are_not_due_count_as_delayed(world: Metered) -> None:
    """Autoscalers add up the other states. That sum is 0 during a backoff, and rises at its end
    although no consumer has credit. It stays up while a job runs, and behind a circuit breaker."""

    async def due() -> Value:
        found = await world.scrape()
        return sum(found["spillway_queues", "d", state] for state in ("ready", "leased", "parked"))

    await world.put("d", b"job")
    [run] = await world.take(world.consumer(1))
    assert await due() == 1
    world.settle(run, OUTCOME_RETRY, position=0, delay=Duration(seconds=60))
    assert await due() == 0
    world.tick(60_000)
    assert await due() == 1
    [run] = await world.take(world.consumer(1))
    world.settle(run, OUTCOME_DOWN, delay=Duration(seconds=1))
    assert await due() == 1
    world.tick(60_000)
    assert await due() == 1


async def test_a_change_of_leader_is_no_burst(world: Metered) -> None:
    """When a node leads a shard again, its counters continue where they were. What other leaders
    did meanwhile is counted by them, so nothing appears twice, and there is no jump."""
    await world.put("d", b"1", b"2", key="x")
    shard = world.node.context.shard_of(b"d\0t\0x")
    runtime = world.node.shards[shard]
    world.host.machines[shard].role_changed(Role.FOLLOWER, 2, "n2")
    assert await world.told("spillway_messages_enqueued_total", "d") == 2
    runtime.state.counters[b"d"].enqueued += 1000  # applied as a follower
    world.host.term[shard] = 3
    world.host.machines[shard].role_changed(Role.LEADER, 3, "n1")
    assert await world.told("spillway_messages_enqueued_total", "d") == 2
    await world.put("d", b"3", key="x")
    assert await world.told("spillway_messages_enqueued_total", "d") == 3
    assert await world.told("spillway_messages_enqueued_total", "d") == 3


async def test_series_are_bounded(world: Metered) -> None:
    """There are series for a limited number of destinations and tenants, and the others are added
    up as `other`. However many more come, the number of series stays the same. Deleted destinations
    make room."""
    names = [f"q{i}" for i in range(registry.DESTINATIONS_MAX + 40)]
    world.know(*names)
    for name in names:
        await world.put(name, b"x", tenant=f"t-{name}")
    await world.collector.walk.once()
    found = await world.scrape()
    series = len(found)
    told = {labels[1] for labels in found if labels[0] == "spillway_messages_enqueued_total"}
    assert len(told) == registry.DESTINATIONS_MAX + 1
    assert (
        found["spillway_messages_enqueued_total", "other"]
        == 40
        == found["spillway_metrics_destinations_folded",]
    )
    assert found["spillway_messages", "other", "waiting"] == 40
    assert sum(v for k, v in found.items() if k[0] == "spillway_messages_enqueued_total") == len(
        names
    )
    assert sum(k[0] == "spillway_tenant_backlog_messages" for k in found) == registry.TENANTS_MAX
    for i in range(200):
        await world.put(f"more{i}", b"x", tenant=f"more{i}") if i % 2 else await world.put(
            "q0", b"x", tenant=f"more{i}"
        )
        world.know(f"more{i + 1}")
    await world.collector.walk.once()
    assert len(await world.scrape()) == series
    gone = names[:10]
    for name in gone:
        del world.node.meta.directory.destinations[name]
    await world.scrape()
    assert not {name.encode() for name in gone} & world.collector.meters.by_destination.keys()


async def test_what_a_scrape_reads_does_not_depend_on_queues(
    world: Metered, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With twenty times as many queues, in the store and in memory, a scrape reads exactly the same
    number of rows and counters."""
    reads = 0

    def counted(method: Any) -> Any:
        def call(*arguments: Any, **more: Any) -> Any:
            nonlocal reads
            reads += 1
            return method(*arguments, **more)

        return call

    async def cost() -> int:
        nonlocal reads
        await world.collector.walk.once()
        for runtime in world.node.shards.values():
            runtime.checkpoint()
        reads = 0
        await world.scrape()
        return reads

    for i in range(2 * PAGE):
        await world.put("d", b"x", key=str(i))
    for runtime in world.node.shards.values():
        monkeypatch.setattr(runtime.rows, "get", counted(runtime.rows.get))
        monkeypatch.setattr(runtime.rows, "scan", counted(runtime.rows.scan))
    few = await cost()
    for i in range(40 * PAGE):
        await world.put("d", b"x", key=f"more{i}")
    assert await cost() <= few


async def test_a_walk_finds_who_waits_longest(world: Metered) -> None:
    """The metrics give the oldest message, and the oldest that is ready, also if these are only in
    the store. A delayed message is not ready, and one that has left does not count at all."""
    await world.put("d", b"delayed", key="delayed", delay=Duration(seconds=3600))
    world.now += 10_000
    await world.put("d", b"old", key="old")
    world.now += 10_000
    for i in range(3 * PAGE):
        await world.put("d", b"x", key=str(i), tenant="big")
    for runtime in world.node.shards.values():
        runtime.checkpoint()
        runtime.state.reload()
    for runtime in world.node.shards.values():
        runtime.leader.start()
    await world.collector.walk.once()
    world.now += 500
    found = await world.scrape()
    assert found["spillway_oldest_message_seconds", "d", "unsettled"] == 20.5
    assert found["spillway_oldest_message_seconds", "d", "ready"] == 10.5
    assert (
        found["spillway_tenant_backlog_messages", "d", "big"] == 3 * PAGE
        and found["spillway_tenant_backlog_messages", "d", "t"] == 2
    )
    purged = world.node.shards[world.node.context.shard_of(b"d\0t\0old")].leader.maintenance.purge(
        b"d\0t\0old"
    )
    world.host.turn()
    assert purged.result() == 1
    assert await world.told("spillway_oldest_message_seconds", "d", "ready") == 0.5


async def test_refusals_are_counted_by_their_reason(world: Metered) -> None:
    """Repeated records of producers, settlements of leases that are over, and messages that were
    refused are each counted by their reason."""
    world.know("small", policy=Policy(message_bytes_max=10))
    call = world.ingest(*[world_record("small", bytes(100))])
    world.host.turn()
    world.service._produced(call)
    assert await world.told("spillway_produce_refused_total", "invalid_argument") == 1
    consumer = world.consumer(1)
    await world.put("d", b"1")
    [run] = await world.take(consumer)
    world.settle(run)
    world.settle(run, OUTCOME_RETRY, position=0)
    run.fencing_token += 1
    world.settle(run)
    assert await world.told("spillway_stale_settlements_total") == 1
    for _ in range(2):
        world.ingest(world_record("d", b"1", 1), producer_id="p")
        world.host.turn()
    assert await world.told("spillway_duplicates_refused_total") == 1


def world_record(destination: str, payload: bytes, sequence: int = 0) -> Any:
    """Returns a record of a ProduceRequest."""
    from spillway.v1.message_pb2 import Message
    from spillway.v1.queue_service_pb2 import ProduceRecord

    return ProduceRecord(
        destination=destination,
        tenant="t",
        key="k",
        message=Message(payload=payload),
        producer_sequence=sequence,
    )


async def test_fairness_is_told_of_tenants_that_wanted_more(world: Metered) -> None:
    """The fairness index covers tenants that had more to deliver. It is 1 if two such tenants got
    the same, and a half if one of them got everything."""
    assert (
        jain([1.0, 1.0]) == 1.0
        and jain([3.0, 0.0]) == 0.5
        and jain([]) == 1.0
        and jain([0.0]) == 1.0
    )
    for key in range(20):
        await world.put("d", b"x", tenant="a", key=str(key))
        await world.put("d", b"x", tenant="b", key=str(key))
    world.now += WINDOW_MS
    world.collector.ticked(1)
    consumer = world.consumer(10)
    for run in await world.take(consumer):
        world.settle(run)
    world.now += WINDOW_MS
    world.collector.ticked(1)
    assert 0.9 < float(await world.told("spillway_fairness_index", "d")) <= 1  # type: ignore[arg-type]
    world.collector.fairness._begun[b"d"] = {
        t.name: t.start - (100.0 if t.name == b"a" else 0.0)
        for t in world.node.scheduler.destinations[b"d"].tenants.values()
    }
    world.now += WINDOW_MS
    world.collector.ticked(1)
    assert await world.told("spillway_fairness_index", "d") == 0.5


async def test_nothing_is_counted_where_nobody_asks(tmp_path: Path) -> None:
    """Without a setting that asks for metrics or traces, nothing is counted."""
    world = World(tmp_path)
    world.know("d")
    world.host.lead()
    await world.put("d", b"x")
    [run] = await world.take(world.consumer(1))
    world.settle(run)
    assert (
        world.node.context.instruments.meters is None
        and world.node.context.instruments.tracing is None
    )
    await world.node.links.close()
    world.store.close()


@pytest.mark.parametrize("admits", [True])
async def test_admission_shows_work_by_class_and_whether_it_limits(world: Metered) -> None:
    """Best-effort work alone is not limited. It is once a quiet tenant has come."""
    admission = world.node.context.admission
    admission.leave(await admission.enter(b"importer", 0.25))
    alone = await world.scrape()
    assert admission.is_high_priority(b"quiet", 0.001)
    beside = await world.scrape()
    assert (alone["spillway_admission_limited",], beside["spillway_admission_limited",]) == (0, 1)
    assert [
        beside["spillway_admission_work_seconds_total", kind] for kind in ("prompt", "elastic")
    ] == [0.001, 0.25]
    assert (
        beside["spillway_admission_window_seconds",]
        == admission.controller.window
        != alone["spillway_admission_window_seconds",]
    )
