"""Runs customers who switch the targets of a route on and off, and checks which targets got their
messages."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Container
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING

from spillway.broker.core import drops, features
from spillway.broker.core.access import Link
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.peers.settings_leases import UNDER_WAY_SECONDS
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.queue_service_pb2 import ProduceRecord

from tests.simulation.cluster.clients import Operator, Sent
from tests.simulation.cluster.opt_outs import NAMES, event_name_of, refuses
from tests.simulation.cluster.tenants import TENANTS
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

SOURCE = "all"
OFF, ON, ONE_KEY = None, admin.Subscription(), admin.Subscription(filter='key == "k0"')
DISABLED, ONE_NAME = admin.Subscription(disabled=True), admin.Subscription(events=[NAMES[0]])
STATES = (OFF, ON, ON, ONE_KEY, DISABLED, ONE_NAME)


class Switcher(Operator):
    """Flips each switch of each tenant by itself, so changes of one tenant meet. A change is
    repeated until it is confirmed, with an etag, so that one which was given up cannot take effect
    after the next."""

    RATE = 0.4  # for each switch

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name, random.Random(f"switches {world.seed}"))
        self.finished = not world.options.subscriptions
        # By (tenant, target): [state, confirmed at, next change begun at].
        self.spans: dict[tuple[str, str], list[list]] = {}

    async def prepare(self) -> None:
        """Creates the route, and gives each tenant its first switches."""
        targets = self.world.targets[SOURCE]
        route = admin.Route(
            source=SOURCE,
            targets=[admin.RouteTarget(destination=name, by_subscription=True) for name in targets],
        )
        first = {tenant: {name: self.rnd.choice(STATES) for name in targets} for tenant in TENANTS}
        tenants = [
            admin.Tenant(
                name=tenant,
                subscriptions={name: one for name, one in states.items() if one is not OFF},
            )
            for tenant, states in first.items()
        ]
        for method, request in (
            ("UpdateRoute", admin.UpdateRouteRequest(route=route, allow_missing=True)),
            ("UpdateTenants", admin.UpdateTenantsRequest(destination=SOURCE, tenants=tenants)),
        ):
            while await self._call(method, request) is None:
                await asyncio.sleep(0.1)
        self.spans = {
            (tenant, name): [[one, self.world.loop.now, inf]]
            for tenant, states in first.items()
            for name, one in states.items()
        }

    async def run(self) -> None:
        """Flips switches until the faults are over."""
        await asyncio.gather(self._make_links(), *(self._flip(*switch) for switch in self.spans))
        self.finished = True

    async def _make_links(self) -> None:
        """Has entries that clear no cache come between the others. Simulated nodes ask for no
        token, so a call would store nothing."""
        while not self.world.calm:
            await asyncio.sleep(self.rnd.expovariate(1.0))
            for node in self.world.nodes.values():
                if (
                    node.started
                    and node.node.meta.leading
                    and node.node.meta.feature(features.BASELINE)
                ):
                    link = Link(
                        f"{self.rnd.getrandbits(48):x}",
                        bytes(32),
                        self.rnd.choice(TENANTS) or "t",
                        (),
                        False,
                        node.node.context.now_ms() + self.rnd.choice((1, 60_000)),
                    )
                    self.world.loop.spawn(node.process, _store(node.node.meta, link))
                    self.world.counts["links proposed"] += 1

    async def _flip(self, tenant: str, target: str) -> None:
        while True:
            await asyncio.sleep(self.rnd.expovariate(self.RATE))
            if self.world.calm:
                return
            await self._switch(tenant, target, self.rnd.choice(STATES))

    async def _switch(self, tenant: str, target: str, state: admin.Subscription | None) -> None:
        world, spans = self.world, self.spans[tenant, target]
        spans[-1][2] = world.loop.now
        while not await self._patch(tenant, target, state):
            await asyncio.sleep(self.rnd.uniform(0.05, 0.3))
        spans.append([state, world.loop.now, inf])
        world.counts["switches flipped"] += 1

    async def _patch(self, name: str, target: str, state: admin.Subscription | None) -> bool:
        found = await self._call(
            "GetTenant", admin.GetTenantRequest(destination=SOURCE, tenant=name)
        )
        if found is None or not found.tenant.etag:
            return False
        tenant = admin.Tenant(
            name=name, etag=found.tenant.etag, subscriptions={} if state is OFF else {target: state}
        )
        return (
            await self._call(
                "PatchTenants",
                admin.PatchTenantsRequest(
                    destination=SOURCE,
                    tenants=[tenant],
                    update_mask=[f"subscriptions.{target}"],
                    remove=["subscriptions"],
                    drain=True,
                ),
            )
            is not None
        )

    def check(
        self,
        sent: Sent,
        stored: Container[tuple[bytes, bytes]],
        left_out: dict[tuple[str, bytes], int],
    ) -> None:
        """Checks a record against each switch that was confirmed before it was acknowledged, and
        not touched until then. If it was under way for long, it must have been sent after the
        confirmation. `stored` has (destination, payload). `left_out` has the reason that the leader
        has counted for (destination, payload), or is None if the feature level was too low for
        that."""
        slow = sent.acknowledged_at - sent.drawn_at >= UNDER_WAY_SECONDS
        record = sent.record
        for target in self.world.targets[SOURCE]:
            for state, confirmed, touched in self.spans[record.tenant, target]:
                if (
                    confirmed < (sent.drawn_at if slow else sent.acknowledged_at)
                    and sent.acknowledged_at < touched
                ):
                    reasons = _reasons(state, record, target)
                    wanted = state is not OFF and state != DISABLED and not reasons
                    self.world.counts[
                        f"copies {'wanted' if wanted else 'unwanted'} by a switch"
                    ] += 1
                    if wanted != ((target.encode(), record.message.payload) in stored):
                        raise Violation(
                            "switch",
                            f"{target!r} {'lacks' if wanted else 'has'} "
                            f"{record.message.payload[:20]!r}, which was acknowledged "
                            f"{sent.acknowledged_at - confirmed:.3f} s after its switch was "
                            "confirmed",
                        )
                    if (told := left_out.get((target, record.message.payload))) not in (
                        reasons or (None, drops.OVER_QUOTA)
                    ):
                        raise Violation(
                            "balance" if told is None else "switch",
                            f"{record.message.payload[:30]!r} is counted with the "
                            f"reason {told} at {target!r}, not with one of {reasons}",
                        )


def _reasons(
    state: admin.Subscription | None, record: ProduceRecord, target: str
) -> tuple[int, ...]:
    """Returns the reasons that a subscribed target may have for getting no copy. There are none if
    it gets one, or is not subscribed."""
    if state is OFF or state == DISABLED:
        return ()
    if state == ONE_KEY and record.key != "k0":
        return (drops.FILTER,)
    if state == ONE_NAME and event_name_of(record.message.payload) != NAMES[0]:
        return (drops.NOT_CHOSEN,)
    return (drops.CONSENT, drops.OPT_OUT) if refuses(record.message.payload, target) else ()


async def _store(meta: MetaRuntime, link: Link) -> None:
    with suppress(Unavailable):
        await meta.put_link(link)
