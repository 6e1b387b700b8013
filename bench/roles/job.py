"""Runs the phases of the real job, and the backlog of customers with slow URLs."""
from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict
from functools import partial
from statistics import median
from typing import Any, NamedTuple

from spillway.client import Client, Destination, Endpoint, HttpTarget, Record, Tenant

from bench.harness.counters import DELIVERED, FINISH, READY_PRODUCER, Counters
from bench.harness.ledger import FAILING, IMPORTING, REPLAYING, Customer, Ledger, Tally, trouble_of
from bench.harness.stats import summary
from bench.harness.usage import cpu_seconds
from bench.roles.company import HOOKS, TOOLS, Company
from bench.roles.receivers import Tool, Tools, event
from bench.roles.webhooks import BATCH

USERS = (*range(16), *range(4))  # of the events in a batch; four users have two, which must stay in order
COPIES = len(USERS) * len(TOOLS)
SENDERS = 16  # requests under way while the job goes as fast as it can
IMPORT_EVENTS = 100  # in a request
IMPORT_SHARE = 1.0  # what the importing customers send together, relative to the batches of all customers
SLOW_HOOKS = Tool("hooks", 0.2, 2.0, own_urls=True)


class Plan(NamedTuple):
    """Says how large the job is. Times are in seconds."""

    customers: int
    outstanding_max: int  # copies that are sent and have not arrived, while the job goes as fast as it can
    history: int  # events that each replaying customer has
    lead_in: float  # of each phase; it does not count
    counted: float
    drain_max: float
    timeout: float | None  # of a request to a tool


async def real_job(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, list[int]],
                   plan: list[Any]) -> dict[str, Any]:
    """Runs the job as fast as it goes, and then at half that rate, without and with trouble."""
    size, ledger = Plan(*plan), Ledger()
    customers = [ledger.add(number, trouble_of(number)) for number in range(size.customers)]
    tools = Tools(TOOLS, ledger, port, size.customers)
    await tools.open()
    async with Client(addresses) as client, asyncio.TaskGroup() as tasks:
        company = Company(client, tools, web_port, tasks)
        await company.set_up(size.timeout, keep_seconds=3600)
        await client.admin.update_tenants(HOOKS.name, (Tenant(one.name, Endpoint(tools.url(HOOKS, one))) for one in customers))
        job = _Job(size, ledger, tools, company, client, pids)
        fastest = await job.flat_out()
        await job.make_histories()
        rate = fastest["copies_per_second"] / 2
        calm, troubled = await job.paced(rate, trouble=False), await job.paced(rate, trouble=True)
        for phase in (calm, troubled):
            phase.update(job.waits(phase.pop("since")))
        return {"customers": size.customers, "fastest": fastest, "calm": calm, "trouble": troubled, "imported": company.imported,
                "replayed": company.replayed, **await job.account()}


class _Job:
    def __init__(self, plan: Plan, ledger: Ledger, tools: Tools, company: Company, client: Client, pids: dict[str, list[int]]) -> None:
        self._plan, self._ledger, self._tools, self._company, self._client, self._pids = plan, ledger, tools, company, client, pids
        self._next = itertools.cycle(ledger.customers.values())

    async def flat_out(self) -> dict[str, Any]:
        async def send() -> None:
            while going:
                if self._ledger.outstanding < self._plan.outstanding_max:
                    await self._company.send(next(self._next), USERS)
                else:
                    await asyncio.sleep(0.02)

        going = True
        senders = asyncio.gather(*(send() for _ in range(SENDERS)))
        found = await self._measure()
        going = False
        await senders
        if not found["copies_per_second"]:
            raise RuntimeError("no copies arrived")
        return found | {"drain_seconds": await self._drain()}

    async def make_histories(self) -> None:
        replaying = self._with(REPLAYING)
        for customer in replaying:
            await self._company.send_history(customer, self._plan.history)
        await _until(lambda: self._tools.unchecked >= len(replaying) * self._plan.history, self._plan.drain_max)

    async def paced(self, copies_per_second: float, trouble: bool) -> dict[str, Any]:
        company, plan = self._company, self._plan
        batches = copies_per_second / COPIES
        loads = [company.pace(batches, (partial(company.send, customer, USERS) for customer in self._next))]
        failing = self._with(*FAILING) if trouble else []
        if trouble:
            replaying = self._with(REPLAYING)
            loads += [  # the first gives every failing receiver something to fail on before the measurement begins
                company.pace(len(failing) / plan.lead_in, (partial(company.send, customer, (0, 0)) for customer in failing)),
                company.pace(IMPORT_SHARE * batches * len(USERS) / IMPORT_EVENTS, (
                    lambda _, one=one: company.send_import(one, IMPORT_EVENTS) for one in itertools.cycle(self._with(IMPORTING)))),
                company.pace(len(replaying) / (plan.lead_in + plan.counted), (lambda _, one=one: company.replay(one) for one in replaying))]
        for customer in failing:
            customer.failing = True
        running = [asyncio.create_task(load) for load in loads]
        found = await self._measure()
        await asyncio.sleep(plan.lead_in / 4)  # the last events that count meet the same load as the others
        for task in running:
            task.cancel()
        for customer in failing:
            customer.failing = False
        return found | {"drain_seconds": await self._drain()}

    def waits(self, since: float) -> dict[str, Any]:
        """Returns how long the healthy customers' copies took that were due in the counted time from `since` on."""
        counted = [(seconds, follows) for due, seconds, follows in self._tools.waits if since <= due < since + self._plan.counted]
        return {"all": summary([seconds for seconds, _ in counted]),
                "first": summary([seconds for seconds, follows in counted if not follows])}

    async def account(self) -> dict[str, Any]:
        """Says what became of all copies."""
        waiting, dead = await self._stored()
        return {"healthy": _tally(self._ledger.healthy), "troubled": _tally(self._ledger.troubled), "waiting": waiting,
                "dead_letters": dead, "lost": max(self._ledger.outstanding - waiting - dead, 0)}

    async def _measure(self) -> dict[str, Any]:
        def used() -> dict[str, float]:
            return {name: sum(map(cpu_seconds, pids)) for name, pids in self._pids.items()} | {"load": time.process_time()}

        await asyncio.sleep(self._plan.lead_in)
        since, before, copies, healthy = time.monotonic(), used(), self._ledger.arrived, self._ledger.healthy.arrived
        under_way = []
        while (seconds := time.monotonic() - since) < self._plan.counted:
            under_way.append(self._tools.under_way)
            await asyncio.sleep(0.1)
        copies, healthy = self._ledger.arrived - copies, self._ledger.healthy.arrived - healthy
        cpu = {name: after - before[name] for name, after in used().items()}
        return {"since": since, "copies_per_second": round(copies / seconds), "healthy_per_second": round(healthy / seconds, 1),
                "under_way": round(median(under_way)), "cores": round(sum(cpu.values()) / seconds, 2),
                "cpu_us_per_copy": {name: round(one / copies * 1e6) if copies else None for name, one in cpu.items()}}

    async def _drain(self) -> float:
        """Waits until all copies have arrived or are dead letters, and nothing is stored. Returns how long that took."""
        start = time.monotonic()
        while time.monotonic() < start + self._plan.drain_max:
            waiting, dead = await self._stored()
            if not waiting and self._ledger.outstanding <= dead:
                break
            await asyncio.sleep(0.5)
        return round(time.monotonic() - start, 1)

    async def _stored(self) -> tuple[int, int]:
        """Returns how many messages and how many dead letters the tools have."""
        found = [await self._client.admin.destination_stats(tool.name) for tool in TOOLS]
        return sum(one.messages for one in found), sum(one.dead_letters for one in found)

    def _with(self, *troubles: str) -> list[Customer]:
        return [customer for customer in self._ledger.customers.values() if customer.trouble in troubles]


def _tally(tally: Tally) -> dict[str, int]:
    return asdict(tally) | {"outstanding": tally.outstanding}


async def _until(condition: Callable[[], bool], seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(0.1)


async def slow_urls(counters: Counters, addresses: list[str], port: int, customers: int, users: int, events: int) -> dict[str, Any]:
    """Stores a backlog for customers with their own URLs, and then receives it until FINISH."""
    ledger = Ledger()
    everyone = [ledger.add(number) for number in range(customers)]
    tools = Tools([SLOW_HOOKS], ledger, port, customers)
    await tools.open()

    def records() -> Iterator[Record]:
        for number in range(events):
            customer, user = everyone[number % customers], number // customers % users
            yield Record(SLOW_HOOKS.name, event(customer, user, customer.send(user, 1)), customer.name, f"u{user}")

    async with Client(addresses) as client, client.producer() as producer:
        http = HttpTarget(url_per_tenant=True, allow_private_addresses=True)
        await client.admin.create_destination(Destination(SLOW_HOOKS.name, http=http))
        await client.admin.update_tenants(SLOW_HOOKS.name, (Tenant(one.name, Endpoint(tools.url(SLOW_HOOKS, one))) for one in everyone))
        left = records()
        while some := list(itertools.islice(left, BATCH)):
            await producer.send_many(some, timeout=60)
    counters[READY_PRODUCER] = 1

    under_way = []
    while not counters[FINISH]:
        counters[DELIVERED] = ledger.arrived
        if ledger.arrived and ledger.outstanding:
            under_way.append(tools.under_way)
        await asyncio.sleep(0.02)
    return {"under_way": round(median(under_way or [0])), "under_way_max": max(under_way, default=0), **_tally(ledger.healthy)}
