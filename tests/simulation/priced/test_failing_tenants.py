"""Counts what three nodes do at light load, beside many tenants whose receivers fail."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest
from spillway.broker.runtime.leasing.on_demand import OnDemand
from spillway.broker.runtime.limits.report_tree import ReportTree
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.client import Endpoint, Tenant

from tests.simulation.priced.prices import in_seconds
from tests.simulation.priced.programs import QUIET, event
from tests.simulation.priced.world import TOOLS, PricedWorld

NODES, SHARDS, SECONDS, EVENTS_PER_SECOND = 3, 3, 4, 2
HEALTHY = [f"healthy{n}" for n in range(SECONDS * EVENTS_PER_SECOND)]
FAILING = [f"failing{n}" for n in range(10)]


async def _prepare(world: PricedWorld) -> None:
    """Gives all tenants URLs, and lets the failing ones close their gates everywhere."""
    tenants = [Tenant(name, Endpoint(f"https://{name}.example/")) for name in HEALTHY + FAILING]
    for name in TOOLS:
        await world.client.admin.update_tenants(name, tenants)
    world.dispatcher.statuses["failing"] = 429
    for name in FAILING:
        await world.web.post(world.request(name, [event("failing")] * 6))
    await asyncio.sleep(4)


async def _send_single_events(world: PricedWorld) -> None:
    """Sends one event of each healthy tenant, so that no node has cached its settings."""
    posts = []
    for name in HEALTHY:
        request = world.request(name, [event(QUIET, world.loop.time())])
        posts.append(asyncio.create_task(world.web.post(request)))
        await asyncio.sleep(1 / EVENTS_PER_SECOND)
    await asyncio.gather(*posts)


def _entries(world: PricedWorld) -> int:
    return sum(replica.applied for replica in world.nodes["n1"].node.shards.values())


@pytest.fixture(scope="module")
def per_second() -> dict[str, float]:
    """Returns how often the nodes do some things in a second, all together."""
    world, counts = PricedWorld(1, NODES, SHARDS), Counter[str]()

    def counting(owner: type, method: str, count: Callable[..., dict[str, int]]) -> Any:
        work = getattr(owner, method)

        def both(*args: Any, **options: Any) -> Any:
            counts.update(count(*args))
            return work(*args, **options)

        return patch.object(owner, method, both)

    def fetch(cache: TenantCache, leader: str, caches: Any, *more: Any) -> dict[str, int]:
        return {"settings fetched": sum(len(one.wanted) for one in caches.values())}

    async def script() -> None:
        await _prepare(world)
        world.loop.begin(in_seconds(), 2)
        probes, entries = world.dispatcher.requests["failing"], _entries(world)
        with (
            counting(OnDemand, "tick", lambda *_: {"ticks": 1}),
            counting(ReportTree, "_call", lambda *_: {"reports": 1}),
            counting(TenantCache, "_fetch", fetch),
        ):
            await _send_single_events(world)
        counts["probes"] = world.dispatcher.requests["failing"] - probes
        counts["entries"] = _entries(world) - entries
        await asyncio.sleep(1)

    world.play(script())
    assert world.dispatcher.requests[QUIET] == len(HEALTHY) * len(TOOLS)
    assert counts["probes"] > 80
    return {name: count / SECONDS for name, count in counts.items()}


@pytest.mark.slow
def test_upkeep_sleeps_between_timers(per_second: dict[str, float]) -> None:
    assert per_second["ticks"] < 20 * NODES


@pytest.mark.slow
def test_failed_probes_cause_few_reports(per_second: dict[str, float]) -> None:
    assert per_second["reports"] < 12


@pytest.mark.slow
def test_failed_probes_share_entries(per_second: dict[str, float]) -> None:
    """Each would otherwise have one for its lease, and one for its settlement."""
    assert per_second["entries"] < 1.25 * per_second["probes"]


@pytest.mark.slow
def test_idle_tenants_wait_for_no_call_for_their_settings(per_second: dict[str, float]) -> None:
    assert per_second["settings fetched"] < EVENTS_PER_SECOND * len(TOOLS) / 10
