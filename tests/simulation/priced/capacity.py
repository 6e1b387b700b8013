"""Works out what machines carry: python -m tests.simulation.priced.capacity [PROCESSES]

It loads a sample of a cluster's processes, each with its own core and as many shards as it would lead there. Web servers and
dispatchers run elsewhere, so their work is free.
"""
from __future__ import annotations

import asyncio
import math
import sys
from concurrent.futures import ProcessPoolExecutor
from itertools import cycle, product
from types import SimpleNamespace
from unittest.mock import patch

from spillway.web.api.coalescing import Joining

from tests.simulation.priced import world as world_module
from tests.simulation.priced.prices import in_seconds
from tests.simulation.priced.troubles import FullSpeed
from tests.simulation.priced.world import TOOLS, PricedWorld, tool

MACHINES = (3, 10, 50)
CORES = 16  # of a machine; a node runs a process on each
SHARDS = 1_024
BUSY = 0.7  # of a core; the rest is headroom
PROCESSES = 12
ZONE_SECONDS = 0.001  # one way
LEAD_IN_SECONDS, SECONDS = 1.5, 1.0
EVENTS_UNDER_WAY = 320  # for each process


def balance_of(machines: int) -> float:
    """Returns the mean number of shards that a process leads, divided by the largest."""
    return SHARDS / machines / CORES / math.ceil(SHARDS / machines / CORES)


def events_per_process(processes: int, machines: int, batch: int) -> tuple[float, float]:
    """Returns how many events a second one process takes and delivers, and how busy it is with them."""
    def totals() -> tuple[float, float]:
        return job.done() / len(TOOLS), sum(world.loop.threads[name].ran for name in world.names)

    async def script() -> tuple[float, float]:
        nonlocal job
        job = FullSpeed(world, "full")
        for name in TOOLS:
            await world.client.admin.update_destination(tool(name, concurrency=1024))
        servers = cycle([Joining(world.web, world.web) for _ in range(max(1, processes // 3))])
        world.web._joining = SimpleNamespace(send=lambda *request: next(servers).send(*request))
        job.BATCH, job.TENANTS, job.CONNECTIONS = batch, 50 * processes, processes * EVENTS_UNDER_WAY // batch // 2
        job.OUTSTANDING_MAX = processes * EVENTS_UNDER_WAY * len(TOOLS)
        world.loop.begin(in_seconds(), len(world.loop.threads))
        for load in job.loads():
            world.operator.start(load)
        await asyncio.sleep(LEAD_IN_SECONDS)
        before = totals()
        await asyncio.sleep(SECONDS)
        events, ran = ((new - old) / SECONDS / processes for old, new in zip(before, totals(), strict=True))
        return events, ran

    job: FullSpeed
    with patch.object(world_module, "NETWORK_SECONDS", ZONE_SECONDS):
        world = PricedWorld(1, processes, processes * max(1, round(SHARDS / machines / CORES)))
        charge, threads = world.loop.charge, world.loop.threads
        world.loop.charge = lambda *work: None if world.loop._running in (threads["web"], threads["dispatcher"]) else charge(*work)
        return world.play(script())


if __name__ == "__main__":
    cases = list(product([int(sys.argv[1]) if len(sys.argv) > 1 else PROCESSES], MACHINES, (1, 20)))
    with ProcessPoolExecutor() as pool:
        for (_, machines, batch), (rate, busy) in zip(cases, pool.map(events_per_process, *zip(*cases, strict=True)), strict=True):
            print(f"{machines} machines, requests of {batch}: {rate:,.0f} events/s in a process that is {busy:.0%} busy; "
                  f"{rate / busy * machines * CORES * BUSY * balance_of(machines):,.0f} in all at {BUSY:.0%}", flush=True)
