"""Runs the plain job: the real job with five tools that are alike and quick, so that CPU time alone limits it."""
from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from itertools import repeat, takewhile
from typing import Any, NamedTuple

from spillway.client import Client

from bench.harness.counters import Counters
from bench.harness.ledger import HOT, Customer, Ledger
from bench.harness.stats import summary
from bench.harness.usage import exact_cpu_seconds
from bench.roles.company import Company
from bench.roles.receivers import Tool, Tools

TOOLS = 5
RECEIVER_SECONDS = (0.025, 0.075)
CONCURRENCY = 256
SENDERS = 16  # requests under way at full speed
OUTSTANDING_MAX = 4_000  # copies that are sent and have not arrived, at full speed
USERS = 5_000  # of each server of a tenant
NEIGHBOURS_SHARE = 0.25  # of the full speed, so that the cores are not saturated when the hot tenant doubles the load
AFTER_SECONDS = 0.5  # the last events that count meet the same load as the others
PATIENCE_SECONDS = 60.0

Server = tuple[Customer, int]  # a tenant, and the number of one of its servers
Load = Coroutine[Any, Any, None]


class Shape(NamedTuple):
    """Says what the job's traffic is like."""

    tenants: int = 200
    batch: int = 20  # events in a request
    batched_deliveries: bool = False


async def full_speed(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, int], shape: list[Any],
                     lead_in: float, seconds: float) -> dict[str, Any]:
    """Runs the job as fast as it goes. Returns the copies and the CPU time of the counted seconds, and the faults of the whole run."""
    async with _job(addresses, web_port, port, pids, Shape(*shape)) as job:
        used = await job.run(job.flat_out(job.neighbours), lead_in, seconds)
        return {"copies": used["neighbours"], "seconds": used["seconds"], "cpu_seconds": {name: used[name] for name in job.pids},
                **job.account()}


async def hot_tenant(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, int], leaders: list[str],
                     lead_in: float, seconds: float, turns: int) -> dict[str, Any]:
    """Runs the neighbours at full speed; then slowly, in turns without and with the hot tenant; then that tenant alone at full speed.

    `leaders` has the node that leads each shard."""
    def figures(used: Counter[Any]) -> dict[str, Any]:
        shares = dict.fromkeys(sorted(set(leaders)), 0.0)
        for shard, node in enumerate(leaders, 1):
            shares[node] += used[shard] / (used["hot"] or 1)
        return {**{f"{who}_per_second": round(used[who] / used["seconds"], 1) for who in ("neighbours", "hot")},
                "hot_shares": {node: round(share, 3) for node, share in shares.items()},
                "cores": {name: round(used[name] / used["seconds"], 2) for name in job.pids}}

    async with _job(addresses, web_port, port, pids, Shape()) as job:
        found = {"fastest": figures(await job.run(job.flat_out(job.neighbours), lead_in, seconds))}
        rate = NEIGHBOURS_SHARE * found["fastest"]["neighbours_per_second"]
        phases = {"calm": [job.neighbours], "hot": [job.neighbours, job.hot]}
        totals: dict[str, Counter[Any]] = {name: Counter() for name in phases}
        waits: dict[str, list[float]] = {name: [] for name in phases}
        for _ in range(turns):  # the host's speed drifts, and should hit both phases alike
            for name, groups in phases.items():
                totals[name].update(await job.run([job.paced(group, rate) for group in groups], lead_in, seconds, AFTER_SECONDS))
                waits[name] += job.waits()
        found |= {name: figures(totals[name]) | {"waits": summary(waits[name])} for name in phases}
        found["alone"] = figures(await job.run(job.flat_out(job.hot), lead_in, seconds))
        return found | {"tenants": len(job.neighbours), **job.account()}


@asynccontextmanager
async def _job(addresses: list[str], web_port: int, port: int, pids: dict[str, int], shape: Shape) -> AsyncIterator[Job]:
    ledger = Ledger()
    tools = Tools([Tool(f"tool{n}", *RECEIVER_SECONDS, batches=shape.batched_deliveries) for n in range(TOOLS)], ledger, port, hosts=0)
    await tools.open()
    async with asyncio.TaskGroup() as tasks:
        async with Client(addresses) as client:
            company = Company(client, tools, web_port, tasks)
            await company.set_up(None, None, concurrency=CONCURRENCY)
        yield Job(shape, ledger, tools, company, tasks, pids)


class Job:
    """Sends the customers' events, and measures what their copies cost."""

    def __init__(self, shape: Shape, ledger: Ledger, tools: Tools, company: Company, tasks: asyncio.TaskGroup,
                 pids: dict[str, int]) -> None:
        self._batch, self._ledger, self._tools, self._company, self._tasks = shape.batch, ledger, tools, company, tasks
        self._going, self._counted = False, (0.0, 0.0)
        self.pids = pids | {"load": os.getpid()}
        # A customer that began its positions again would repeat message ids, and those events would be dropped as duplicates.
        self.neighbours: list[Server] = [(ledger.customers.get(number) or ledger.add(number), 0) for number in range(shape.tenants)]
        self.hot: list[Server] = list(zip(repeat(ledger.add(shape.tenants, HOT)), range(shape.tenants)))

    def flat_out(self, servers: Sequence[Server]) -> list[Load]:
        """Returns loads that together send as fast as the copies arrive."""
        async def send(own: Sequence[Server]) -> None:
            while self._going:
                if self._ledger.outstanding < OUTSTANDING_MAX:
                    await self._send(random.choice(own))
                else:
                    await asyncio.sleep(0.005)

        return [send(servers[first::SENDERS]) for first in range(SENDERS)]

    async def paced(self, servers: Sequence[Server], copies_per_second: float) -> None:
        """Sends at a rate, however long the responses take. Each request has a random time in its period, or two loads of the same rate
        would always meet, or never."""
        period = self._batch * TOOLS / copies_per_second

        async def send(start: float) -> None:
            due = start + random.uniform(0, period)
            await asyncio.sleep(due - time.monotonic())
            if self._going:
                await self._send(random.choice(servers), due)

        await self._company.pace(1 / period, takewhile(lambda _: self._going, repeat(send)))

    async def run(self, loads: Sequence[Load], lead_in: float, seconds: float, after: float = 0.0) -> Counter[Any]:
        """Runs the loads, and waits for their copies. Returns by how much `_read` grew in `seconds`, `lead_in` after the first arrival."""
        self._going, arrived = True, self._ledger.arrived
        running = [self._tasks.create_task(load) for load in loads]
        if not await self._until(lambda: self._ledger.arrived > arrived):
            raise RuntimeError("no copies arrived")
        await asyncio.sleep(lead_in)
        first = self._read()
        await asyncio.sleep(seconds)
        used = self._read()
        self._counted = (first["seconds"], used["seconds"])
        used.subtract(first)
        await asyncio.sleep(after)
        self._going = False
        await asyncio.gather(*running)
        await self._until(lambda: not self._ledger.outstanding)
        return used

    def waits(self) -> list[float]:
        """Returns how long the neighbours' copies took that were due in the counted time of the last run."""
        since, until = self._counted
        return [seconds for due, seconds, _ in self._tools.waits if since <= due < until]

    def account(self) -> dict[str, int]:
        """Says what became of all copies."""
        tallies = (self._ledger.healthy, self._ledger.troubled)
        return {"lost": self._ledger.outstanding,
                **{name: sum(getattr(one, name) for one in tallies) for name in ("sent", "doubled", "reordered", "refusals")}}

    def _read(self) -> Counter[Any]:
        """Returns the time, the copies that have arrived, each program's CPU time by its name, and the hot tenant's copies by shard."""
        return Counter({"seconds": time.monotonic(), "neighbours": self._ledger.healthy.arrived, "hot": self._ledger.troubled.arrived,
                        **{name: exact_cpu_seconds(pid) for name, pid in self.pids.items()}, **self._tools.hot_shards})

    async def _send(self, server: Server, due: float = 0.0) -> None:
        customer, number = server
        await self._company.send(customer, random.choices(range(number * USERS, (number + 1) * USERS), k=self._batch), due, number)

    async def _until(self, condition: Callable[[], bool]) -> bool:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not condition() and time.monotonic() < deadline:
            await asyncio.sleep(0.02)
        return condition()
