"""Runs an operator who changes the settings of tenants, records attempts, and has delivered
messages sent again."""

from __future__ import annotations

import asyncio
import itertools
import json
import random
import re
from typing import TYPE_CHECKING

from spillway.v1 import admin_service_pb2 as admin
from spillway.v1 import history_pb2 as history
from spillway.v1 import plans_pb2 as plans
from spillway.v1.queue_service_pb2 import LeasedRun

from tests.protections import WHOLE_TENANT
from tests.simulation.cluster.clients import Operator
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

TENANTS = ("t0", "t1", "t2")
PLANNED = "planned"  # a tenant that nobody erases
FILTERS = ("", "", 'key != "k1"', "false", 'headers["missing"] == "x"')
LATER_FILTERS = ('key != "k0"', 'key != "k1"', 'key != "k0" && key != "k1"', 'key != "k2"', "")
SPREAD_SECONDS = 2.0  # within which the first settings hold on all nodes


class TenantOperator(Operator):
    """Bars one tenant before the faults begin, wholly or one of its keys. No restart or new leader
    may deliver what is barred. The other tenants' settings change all the time. In the end all are
    removed, so everything must be delivered.

    One tenant changes its filter only for later events. None of those changes may remove a message
    that was acknowledged before it."""

    RATE = 3.0

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name, random.Random(f"tenants {world.seed}"))
        self.finished = not world.options.tenants
        self.barred: tuple[str, admin.Tenant] | None = None
        self.careful: tuple[str, str] | None = None  # destination and tenant
        # Key -> how many records were acknowledged when a filter first left it out.
        self._unwanted_from: dict[str, int] = {}
        self._plan_numbers = itertools.count()
        # Documents of changes without a response, which may still be applied; "" is a deletion.
        self._unsure_plans: set[str] = set()
        self._plan = ""  # the last that was confirmed

    async def prepare(self) -> None:
        """Bars the tenant."""
        destination = self.rnd.choice(self.world.destinations).name
        tenant = admin.Tenant(
            name=self.rnd.choice(TENANTS),
            **self.rnd.choice(({"disabled": True}, {"filter": 'key != "k0"'})),
        )
        while (
            await self._call(
                "UpdateTenants",
                admin.UpdateTenantsRequest(destination=destination, tenants=[tenant]),
            )
            is None
        ):
            await asyncio.sleep(0.1)
        await asyncio.sleep(SPREAD_SECONDS)
        self.barred = destination, tenant
        self.careful = (
            destination,
            self.rnd.choice([name for name in TENANTS[:2] if name != tenant.name]),
        )

    def check(self, run: LeasedRun) -> None:
        """Checks that a lease is not of what is barred."""
        if self._is_barred(run.destination, run.tenant) and (
            self.barred[1].disabled or run.key == "k0"
        ):
            raise Violation(
                "settings",
                f"{run.destination}/{run.tenant}/{run.key} is delivered in spite of "
                f"{self.barred[1]}",
            )

    def check_kept(self) -> None:
        """Checks that no filter has removed a message of the careful tenant that was acknowledged
        before the filter was set."""
        for position, (_, sent, sequence) in enumerate(self.world.acks):
            record, observer = sent.record, self.world.observers[sent.shard]
            if (
                record.destination,
                record.tenant,
            ) == self.careful and position < self._unwanted_from.get(record.key, 0):
                self.world.counts["messages from before a filter for later events"] += 1
                # A redrive makes it a later event.
                was_dead = any(how == "dead" for _, how in observer.outcomes.get(sequence, ()))
                if sequence in observer.filtered and not was_dead:
                    raise Violation(
                        "later events",
                        f"a filter for later events has removed message {sequence} of shard "
                        f"{sent.shard}",
                    )

    def _is_barred(self, destination: str, tenant: str) -> bool:
        return self.barred is not None and (destination, tenant) == (
            self.barred[0],
            self.barred[1].name,
        )

    async def run(self) -> None:
        """Does something now and then until the faults are over, and then removes all settings."""
        rnd, world = self.rnd, self.world
        while not world.calm:
            await asyncio.sleep(rnd.expovariate(self.RATE))
            destination, tenant = rnd.choice(world.destinations).name, rnd.choice(TENANTS)
            act = rnd.choice(
                (self._update, self._update, self._patch, self._delete, self._record, self._replay)
            )
            if (destination, tenant) == self.careful or (self.careful and rnd.random() < 0.1):
                await self.choose_for_later(rnd.choice(LATER_FILTERS), disabled=rnd.random() < 0.5)
            elif not self._is_barred(destination, tenant):
                await act(destination, tenant)
            if rnd.random() < 0.3:
                await self._change_plan()

        self.barred = None
        for destination in world.destinations:
            await self._delete(destination.name, *TENANTS)
        await self._check_plan()
        self.finished = True

    async def _change_plan(self) -> None:
        if self.rnd.random() < 0.3:
            document = ""
            response = await self._call("DeletePlan", plans.DeletePlanRequest(tenant=PLANNED))
        else:
            document = json.dumps({"events": {next(self._plan_numbers): {}}}, separators=(",", ":"))
            response = await self._call(
                "SetPlan", plans.SetPlanRequest(tenant=PLANNED, document=document)
            )
        if response is None:
            self._unsure_plans.add(document)
        else:
            self._plan = document
            self.world.counts["tracking plans changed"] += 1
        await self._check_plan()

    async def _check_plan(self) -> None:
        """Checks that no node returns a plan from before the last confirmed change."""
        read = await self._call("GetPlan", plans.GetPlanRequest(tenant=PLANNED))
        if read is not None and read.plan.document not in {self._plan, *self._unsure_plans}:
            raise Violation("plans", f"{read.plan.document!r} is read after {self._plan!r} was set")

    async def _update(self, destination: str, name: str) -> None:
        rnd = self.rnd
        tenant = admin.Tenant(
            name=name,
            disabled=rnd.random() < 0.3,
            filter=rnd.choice(FILTERS),
            policy={"weight": rnd.choice((0, 3))},
        )
        if rnd.random() < 0.3:
            tenant.policy.limit.CopyFrom(
                admin.Limit(messages_per_second=rnd.choice((0, 5)), leases_max=1)
            )
        if (
            await self._call(
                "UpdateTenants",
                admin.UpdateTenantsRequest(
                    destination=destination,
                    tenants=[tenant],
                    remove=WHOLE_TENANT,
                    delete_waiting=True,
                ),
            )
            is not None
        ):
            self.world.counts["settings of tenants changed"] += 1

    async def choose_for_later(self, wanted: str, disabled: bool) -> None:
        """Changes the filter of the careful tenant, after a dry run. While the tenant is disabled,
        its backlog grows."""
        assert self.careful is not None
        request = admin.PatchTenantsRequest(
            destination=self.careful[0],
            update_mask=["filter", "disabled"],
            validate_only=True,
            delete_waiting=True,
            tenants=[admin.Tenant(name=self.careful[1], filter=wanted, disabled=disabled)],
        )
        if (tried := await self._call("PatchTenants", request)) is not None:
            backlog = tried.changes[0].backlog
            if backlog.removed_min > backlog.removed_max:
                raise Violation("later events", f"a dry run contradicts itself: {backlog}")
        for key in re.findall(r"k\d", wanted):
            self._unwanted_from.setdefault(key, len(self.world.acks))
        request.validate_only = request.delete_waiting = False
        if await self._call("PatchTenants", request) is not None:
            self.world.counts["filters changed for later events"] += 1

    async def _patch(self, destination: str, name: str) -> None:
        """Changes a tenant as its customer, who tries to change its weight, too. Whichever node
        leads must refuse that."""
        greedy = self.rnd.random() < 0.5
        tenant = admin.Tenant(
            name=name, disabled=self.rnd.random() < 0.3, policy={"weight": 7} if greedy else None
        )
        if await self._call(
            "PatchTenants",
            admin.PatchTenantsRequest(destination=destination, tenants=[tenant], as_customer=True),
        ):
            if greedy:
                raise Violation(
                    "customer",
                    f"the customer {name!r} has changed its own weight in {destination!r}",
                )
            self.world.counts["settings changed by customers"] += 1

    async def _delete(self, destination: str, *tenants: str) -> None:
        await self._call(
            "DeleteTenants",
            admin.DeleteTenantsRequest(destination=destination, tenants=tenants, remove=["http"]),
        )

    async def _record(self, destination: str, tenant: str) -> None:
        attempts = [history.Attempt(status=self.rnd.choice((200, 503)), messages=1)]
        await self._call(
            "RecordAttempts",
            history.RecordAttemptsRequest(
                tenants=[
                    history.TenantAttempts(
                        destination=destination, tenant=tenant, attempts=attempts
                    )
                ]
            ),
        )

    async def _replay(self, destination: str, tenant: str) -> None:
        """All replays have the same id, so no message may be copied twice."""
        await self._call(
            "ReplayMessages",
            history.ReplayMessagesRequest(
                destination=destination, tenant=tenant, request_id="once"
            ),
        )
