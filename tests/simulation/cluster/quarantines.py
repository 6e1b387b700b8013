"""Runs consumers that hold or dead-letter events for violating a tracking plan, under the cluster's
usual faults, while an operator changes the plans and deals with held queues.

After the faults, all queues that are not held must drain, and the outcomes must balance. Then only
a change of the plans releases the rest. The world's usual checks cover their order and their fate.
"""

from __future__ import annotations

import asyncio
import json
import random
from contextlib import suppress
from dataclasses import replace
from typing import Any

from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.history_pb2 import RecordAttemptsRequest
from spillway.v1.plans_pb2 import SetPlanRequest
from spillway.v1.queue_service_pb2 import OUTCOME_HOLD, OUTCOME_REJECT, LeasedRun, Settlement

from tests.simulation.cluster.balance import Auditor
from tests.simulation.cluster.clients import BROKEN, Client, Consumer, Held, Operator
from tests.simulation.cluster.tenants import TENANTS
from tests.simulation.cluster.world import World

REASON = "violates the tracking plan: properties.price (type)"
HTTP = admin.HttpTarget(url="https://receiver.example/")


def has_quarantines(seed: int) -> bool:
    """Returns whether a seed runs this world, unless it runs another special one."""
    return seed >= 7_600_000 and random.Random(f"with quarantines {seed}").random() < 1 / 5


class QuarantineWorld(World):
    """Has the cluster and the faults of the seed's World."""

    MEDDLES = False

    def _plan(self) -> None:
        self.options = replace(
            self.options,
            changes=0.0,
            applications=False,
            simple=False,
            subscriptions=False,
            tenants=False,
            operator=True,
            logs=True,
        )
        super()._plan()
        self.operator = _Planner(self, "planner")
        self.consumers = [_Checker(self, f"checker{i}", ["*"], bool(i)) for i in range(2)]

    def draw_destination(self, rnd: random.Random, name: str) -> admin.Destination:
        """Adds a URL, as plans apply only to what dispatchers deliver."""
        destination = super().draw_destination(rnd, name)
        destination.http.CopyFrom(HTTP)
        return destination

    def delivered(self, consumer: Client, run: LeasedRun) -> None:
        """Allows for the header that a redrive adds in a destination with a URL."""
        outcomes = self.observers[run.shard].outcomes
        for leased in run.messages:
            if any(how == "dead" for _, how in outcomes.get(leased.sequence, ())):
                leased.message.headers.pop("spillway-redriven", None)
        super().delivered(consumer, run)


class _Checker(Consumer):
    """Finds violations in some heads, until the faults are over."""

    ENDPOINTS = True  # Otherwise it would get no lease of a tenant with a plan.

    async def _work(self, held: Held, ack: Any) -> None:
        run = held.run
        if self.world.calm or held.done == len(run.messages) or self.rnd.random() < 0.6:
            await super()._work(held, ack)
            return
        action = self.rnd.choice(("hold", "hold", "hold", "dead_letter"))
        settlement = Settlement(
            shard=run.shard,
            fencing_token=run.fencing_token,
            sequence=run.messages[held.done].sequence,
            outcome=OUTCOME_HOLD if action == "hold" else OUTCOME_REJECT,
            reason=REASON,
        )
        await self._settle(ack, settlement, run)
        self.held.pop((run.shard, run.fencing_token), None)

        self.world.counts[f"violations found: {action}"] += 1
        request = RecordAttemptsRequest()
        report = request.tenants.add(destination=run.destination, tenant=run.tenant)
        report.violations.add(field="properties.price", rule="type", action=action, count=1)
        with suppress(*BROKEN):
            await AdminServiceStub(self.channel()).RecordAttempts(request, timeout=0.5)


class _Planner(Operator):
    """Also changes plans, and retries or dead-letters stuck queues."""

    ACTIONS = (*Operator.ACTIONS, "plan", "plan", "plan", "plan", "retry", "skip")
    RATE = 2.0

    async def _act(self, what: str, name: str) -> None:
        tenant = self.rnd.choice(TENANTS)
        if what == "plan":
            await self._set_plan(tenant, self.rnd.choice(("Signed Up", "Signed Out")))
        elif what == "retry":
            await self._call("RetryStuckQueues", admin.RetryStuckQueuesRequest(destination=name))
        elif what == "skip":
            request = admin.DeadLetterStuckQueuesRequest(
                destination=name, tenant=tenant, whole_tenant=True
            )
            await self._call("DeadLetterStuckQueues", request)
        else:
            await super()._act(what, name)

    async def _set_plan(self, tenant: str, event: str) -> None:
        document = json.dumps({"on_violation": "hold", "events": {event: {}}})
        await self._call("SetPlan", SetPlanRequest(tenant=tenant, document=document))

    async def _open(self, destination: admin.Destination) -> None:
        destination.http.CopyFrom(HTTP)
        await super()._open(destination)

    async def finish(self) -> None:
        """Waits until only held queues are left, checks the balance, and corrects the plans."""
        await super().finish()
        self.finished = False
        world = self.world
        while not (all(producer.done for producer in world.producers) and all(self._reasons())):
            await asyncio.sleep(0.2)
        await Auditor(world, "early auditor").run()
        world.counts["held queues released by a plan"] += len(self._reasons())
        for tenant in TENANTS:
            await self._set_plan(tenant, "Corrected")
        self.finished = True

    def _reasons(self) -> list[str | None]:
        """Returns for each queue with messages why it is quarantined, if it is."""
        return [
            queue.quarantine
            for observer in self.world.observers.values()
            for queue in observer.naive.queues.values()
            if queue.left
        ]
