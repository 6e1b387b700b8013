"""Tests the outcome HOLD: what waits, what people see of it, and what releases it."""

from __future__ import annotations

import asyncio
import json

import pytest
from spillway.broker.core.access import RESEND, Scope
from spillway.broker.runtime.replica import stuck_queues
from spillway.broker.runtime.replica.settlements import QUARANTINE_MS
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.deliveries_pb2 import DELIVERY_OUTCOME_HELD, ListDeliveriesRequest
from spillway.v1.plans_pb2 import SetPlanRequest
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_DOWN,
    OUTCOME_HOLD,
    OUTCOME_RETRY,
    OUTCOME_THROTTLED,
)

from tests.golden import golden
from tests.unit.broker.runtime.jobs.test_tenant_watch import LIMIT, SHARED, Scene
from tests.unit.broker.services.diagnosis.test_tenant_overview import token

REASON = "violates the tracking plan: properties.price (type)"
ADA = {"destination": "d", "tenant": "t", "key": "ada"}


class Holds(Scene):
    """Has one consumer, and two events of the user ada."""

    async def take(self):
        return await self.world.take(self.consumer)

    async def hold(self):
        (run,) = await self.take()
        self.world.settle(run, OUTCOME_HOLD, 0, reason=REASON)
        return run

    async def ask(self, method, **fields):
        return await self.world.admin(method, getattr(pb, f"{method}Request")(**fields))

    async def stuck(self):
        return list((await self.ask("ListStuckQueues", destination="d")).queues)

    async def dead(self):
        return list((await self.ask("ListDeadLetters", destination="d")).dead_letters)

    async def set_plan(self, event):
        document = json.dumps({"events": {event: {}}})
        await self.world.admin("SetPlan", SetPlanRequest(tenant="t", document=document))
        await self.turning(self.world.node.settings.catch_up())

    async def released(self):
        """Returns the payloads that are offered after one check of the job."""

        async def check():
            async with asyncio.TaskGroup() as tasks:
                await self.world.node.quarantine_release.check(tasks)

        self.world.tick(1)
        await self.turning(check())
        return [leased.message.payload for run in await self.take() for leased in run.messages]


@pytest.fixture
def world(leader):
    return leader


@pytest.fixture
async def scene(world):
    made = Holds(world)
    made.consumer.sink.endpoints = True
    await made.setup(SHARED, nack_policy=pb.NACK_POLICY_BLOCK_UNTIL, attempts_max=2)
    await made.set_plan("First")
    await world.put("d", b"1", b"2", key="ada")
    return made


async def test_only_the_held_user_waits_and_uses_up_no_attempts(scene, world):
    await scene.hold()
    await world.put("d", b"3", key="bob")
    (other,) = await scene.take()
    assert other.key == "bob"
    world.settle(other)
    for _ in range(3):
        world.tick(QUARANTINE_MS - 1)
        assert not await scene.released()
        world.tick(QUARANTINE_MS + 1)
        assert await scene.take()
        world.tick(QUARANTINE_MS)  # That lease expires.
        await scene.hold()
    log = ListDeliveriesRequest(tenant="t", key="ada")
    (record,) = (await world.admin("ListDeliveries", log)).deliveries
    assert (record.outcome, record.reason) == (DELIVERY_OUTCOME_HELD, REASON)

    assert (await scene.ask("RetryStuckQueues", **ADA)).queues == 1
    world.settle((await scene.take())[0], OUTCOME_RETRY, 0)
    assert [(queue.attempts, queue.held) for queue in await scene.stuck()] == [(1, False)]
    assert not await scene.dead()


async def test_the_reason_is_shown_after_a_restart_and_a_customer_can_skip_the_event(scene, world):
    run = await scene.hold()
    scene.restart()
    assert not await scene.released()
    (queue,) = await scene.stuck()
    assert (queue.held, queue.attempts, queue.last_failure.reason) == (True, 0, REASON)
    for subject in ADA, {"destination": "d", "tenant": "t"}, {"destination": "d"}:
        explained = await scene.ask("Explain", **subject)
        assert explained.cause == pb.STALL_CAUSE_HELD
        golden(f"{explained.sentence} {explained.remedy}")
    found = await scene.ask("FindMessage", **ADA, shard=run.shard, sequence=queue.sequence)
    assert REASON in found.sentence

    token(world, Scope(RESEND, "d", "t"))
    await scene.ask("DeadLetterStuckQueues", **ADA, sequence=queue.sequence)
    assert (await scene.dead())[0].reason.endswith(REASON)
    assert await scene.released() == [b"2"] and not await scene.stuck()


async def test_counts_and_explanations_tell_of_a_hold_while_other_events_flow(scene, world):
    async def stats():
        return (await scene.ask("GetDestinationStats", name="d")).stats

    await scene.hold()
    await world.put("d", b"3", key="bob")
    await world.put("d", b"4", tenant="t2")
    assert len(await scene.take()) == 2
    found = await stats()
    assert (found.queues_held, found.queues_stuck, found.hold.reason) == (1, 0, REASON)
    explained = await scene.ask("Explain", destination="d", tenant="t")
    assert (explained.cause != pb.STALL_CAUSE_HELD, explained.hold.reason) == (True, REASON)
    assert not (await scene.ask("Explain", destination="d", tenant="t2")).HasField("hold")
    troubled = await scene.ask("ListDestinationStats", order=pb.DESTINATION_ORDER_TROUBLE)
    assert troubled.destinations[0].stats.hold.reason == REASON

    await scene.ask("DeadLetterStuckQueues", **ADA)
    found = await stats()
    assert (found.queues_held, found.HasField("hold")) == (0, False)


@pytest.mark.parametrize("when", ["later", "during the lease", "before a restart", "list is full"])
async def test_a_changed_plan_releases_the_queue_in_order(scene, world, monkeypatch, when):
    if when == "list is full":
        monkeypatch.setattr(stuck_queues, "STUCK_MAX", 0)
    (run,) = await scene.take()
    if when == "during the lease":
        await scene.set_plan("Second")
    world.settle(run, OUTCOME_HOLD, 0, reason=REASON)
    await scene.set_plan("Second")
    if when == "before a restart":
        scene.restart()
        world.node.shards.quarantine_endpoints.clear()
    assert await scene.released() == [b"1", b"2"]


async def test_a_released_event_whose_leases_keep_expiring_is_given_up(scene, world):
    await scene.hold()
    await scene.set_plan("Second")
    assert await scene.released()
    for expected in (0, True), (0, True), (1, False):
        world.tick(QUARANTINE_MS)
        scene.restart()
        assert await scene.take()
        assert [(queue.attempts, queue.held) for queue in await scene.stuck()] == [expected]
    world.tick(QUARANTINE_MS)
    assert len(await scene.dead()) == 1
    assert await scene.released() == [b"2"]


async def test_a_time_to_live_ends_a_hold(scene, world):
    await scene.hold()
    await scene.setup(SHARED, ttl={"seconds": 60})
    for _ in range(2):
        world.tick(61_000)
    assert len(await scene.dead()) == 2 and not await scene.stuck()


@pytest.mark.parametrize("failure", [OUTCOME_THROTTLED, OUTCOME_DOWN])
async def test_a_held_probe_makes_way_for_the_next_one(scene, world, failure):
    world.settle((await scene.take())[0], failure, 0)
    for key in "bob", "eve":
        await world.put("d", b"3", key=key)
    world.tick(10_000)
    await scene.hold()
    world.node.breakers.reset_unused()
    (probe,) = await scene.take()
    world.settle(probe)
    assert await scene.take() and not world.node.breakers.failed


@pytest.mark.parametrize("first", [OUTCOME_HOLD, OUTCOME_THROTTLED, OUTCOME_RETRY])
async def test_a_tenant_whose_events_are_all_held_does_not_fail(world, first):
    scene = Holds(world)
    await scene.setup(SHARED, own=("t",), disable_after=LIMIT)
    await scene.run(0.25, t=first)
    await scene.run(15, t=OUTCOME_HOLD)
    assert not scene.told() and not (await scene.tenant()).disabled
    assert not world.node.breakers.failing()


@pytest.mark.parametrize("ending", ["offered again", "delivered", "dead-lettered"])
async def test_the_maximum_age_counts_from_the_end_of_a_hold(scene, world, ending):
    await scene.setup(SHARED, nack_policy=pb.NACK_POLICY_BLOCK_UNTIL, age_max={"seconds": 600})
    await scene.hold()
    world.tick(QUARANTINE_MS - 1)
    if ending == "dead-lettered":
        (queue,) = await scene.stuck()
        await scene.ask("DeadLetterStuckQueues", **ADA, sequence=queue.sequence)
    else:
        world.tick(QUARANTINE_MS + 1)
    dead_before = len(await scene.dead())
    (run,) = await scene.take()
    if ending == "delivered":
        world.settle(run, OUTCOME_ACK, 0)
    world.settle(run, OUTCOME_RETRY, int(ending == "delivered"))
    scene.restart()
    for wait_ms, dead in (300_000, 0), (300_000, 1):
        assert len(await scene.dead()) == dead_before
        world.tick(wait_ms)
        world.settle((await scene.take())[0], OUTCOME_RETRY, 0)
        assert len(await scene.dead()) == dead_before + dead
