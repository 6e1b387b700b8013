"""Models the benchmarks' real job, but without its mappings and expiry: slow HTTPS receivers,
tenants' own URLs, batches and retention."""

from __future__ import annotations

import asyncio
from typing import Any

from spillway.client import (
    Batch,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    Route,
    RouteTarget,
    Tenant,
)
from spillway.dispatcher.http.result import Result

from bench.roles.company import ANALYTICS, HOOKS, TOOLS
from tests.simulation.priced.world import SOURCE
from tests.simulation.scale.world import ScaleWorld, ZonedDispatcher

# The connection pool is not simulated, so this share comes from `make bench ARGS=real-job`.
HANDSHAKES_PER_OWN_URL_REQUEST = 0.34
_TOOLS = {tool.name: tool for tool in TOOLS}


class HttpsDispatcher(ZonedDispatcher):
    """Also pays for handshakes. They run in a thread, but that shares the process's one core."""

    async def post(self, payload: bytes, headers: Any, line: Any = None) -> Result:
        """See Sender."""
        if headers["Spillway-Destination"] == HOOKS.name:
            self.world.loop.charge("handshake", HANDSHAKES_PER_OWN_URL_REQUEST)
        return await super().post(payload, headers, line)

    async def _receiver_works(self, headers: Any) -> None:
        tool = _TOOLS[headers["Spillway-Destination"]]
        await asyncio.sleep(self.rnd.uniform(tool.fastest, tool.slowest))


class ProductionWorld(ScaleWorld):
    """See the module."""

    DISPATCHER = HttpsDispatcher

    async def _create_route(self) -> None:
        admin = self.client.admin
        for tool in TOOLS:
            http = HttpTarget(url_per_tenant=True)
            if not tool.own_urls:
                http = HttpTarget(
                    f"https://{tool.name}.example/",
                    concurrency_max=self.setting.concurrency or "auto",
                    batch=Batch() if tool.batches else None,
                )
            policy = DeliveryPolicy(keep_delivered=3600 if tool is ANALYTICS else None)
            await admin.create_destination(Destination(tool.name, policy, http))
        await admin.create_route(Route(SOURCE, tuple(map(RouteTarget, _TOOLS))))
        names = [name for tenants in self.tenants.values() for name in tenants]
        await admin.update_tenants(
            HOOKS.name, [Tenant(name, Endpoint(f"https://{name}.example/")) for name in names]
        )
