"""Upgrades a cluster of the last release under load: events come in, a route copies them, and
dispatchers deliver."""

from __future__ import annotations

import asyncio
import json
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from spillway.broker.core.features import LEVEL_MAX
from spillway.client import Client, Destination, HttpTarget, Route, RouteTarget

from bench.harness.history import Delivery, judge
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.processes import exchange, tools
from tests.upgrade.release import ROOT, Release
from tests.waiting import until

SOURCE = "events"
DISPATCHED = ("old-1", "old-2", "new-1", "new-2")  # by the dispatcher of that version
CONSUMED = "consumed"
TARGETS = (*DISPATCHED, CONSUMED)
USERS = 4  # fewer than a batch has events, so order counts within a request, too
# Senders are this many batches ahead of the slowest target. That keeps copies under way whenever a
# node ends, and bounds the backlog on slow machines.
BATCHES_AHEAD = 3
BATCHES = 2 * BATCHES_AHEAD  # of each tenant must arrive in each state of the cluster

Send = Callable[[str, list[dict[str, Any]]], Awaitable[None]]


class Job:
    """Numbers each tenant's events, and keeps what the targets get."""

    def __init__(self, batch: int, pause: float) -> None:
        self._batch, self._pause = batch, pause
        self.sending = True
        self.sent: dict[str, int] = {}
        # By target and tenant.
        self._got: defaultdict[tuple[str, str], list[Delivery]] = defaultdict(list)
        self._numbers: defaultdict[tuple[str, str], set[int]] = defaultdict(set)

    async def load(self, tenant: str, send: Send) -> None:
        """Sends a tenant's events as fast as they arrive, with a pause between batches."""
        batch = self._batch
        self.sent[tenant] = 0
        while self.sending:
            if (first := self.sent[tenant]) < self._arrived(tenant) + BATCHES_AHEAD * batch:
                self.sent[tenant] += batch
                await send(
                    tenant,
                    [
                        {"type": "track", "userId": str(n % USERS), "messageId": str(n)}
                        for n in range(first, first + batch)
                    ],
                )
            await asyncio.sleep(self._pause)

    def take(
        self, target: str, tenant: str, key: str, body: str, shard: int, sequence: int
    ) -> None:
        """Notes a delivery."""
        number = int(json.loads(body)["messageId"])
        self._got[target, tenant].append(Delivery(number, int(key), shard, sequence))
        self._numbers[target, tenant].add(number)

    async def take_request(self, body: str, headers: dict[str, str]) -> None:
        """Notes a dispatcher's request."""
        target, tenant, key, shard, sequence = (
            headers[f"Spillway-{n}"] for n in ("Destination", "Tenant", "Key", "Shard", "Sequence")
        )
        self.take(target, tenant, key, body, int(shard), int(sequence))

    async def flows(self, more: int = BATCHES) -> None:
        """Waits until every target has all that is sent so far, and `more` batches of each
        tenant."""
        wanted = {tenant: sent + more * self._batch for tenant, sent in self.sent.items()}

        async def arrived() -> bool:
            return all(self._arrived(tenant) >= count for tenant, count in wanted.items())

        await until(arrived, lambda: f"{wanted} arrive; {self.faults()}")

    def faults(self) -> dict[tuple[str, str], Any]:
        """Returns the verdicts that are not clean, by target and tenant. The same stored message
        may be delivered again."""
        verdicts = {
            (target, tenant): judge(
                ((n, n % USERS) for n in range(sent)), self._got[target, tenant]
            )
            for target in TARGETS
            for tenant, sent in self.sent.items()
        }
        return {where: verdict for where, verdict in verdicts.items() if not verdict.clean}

    def _arrived(self, tenant: str) -> int:
        return min(len(self._numbers[target, tenant]) for target in TARGETS)


async def post(session: aiohttp.ClientSession, tenant: str, events: list[dict[str, Any]]) -> None:
    """Sends a batch as Segment's libraries do: again after an error of the server, or a 429."""
    while True:
        async with session.post(
            f"/segment/{SOURCE}/{tenant}/v1/batch", json={"batch": events}
        ) as response:
            if response.status < 500 and response.status != 429:
                assert response.status == 200, await response.text()
                return
        await asyncio.sleep(0.1)


@asynccontextmanager
async def released_client(previous: Release, addresses: list[str], job: Job) -> AsyncIterator[Send]:
    """Runs the release's Python client. Its records have no dedup id, so only their numbers keep
    them from being stored twice."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.upgrade.route_process",
        SOURCE,
        CONSUMED,
        *addresses,
        cwd=ROOT,
        env=previous.env,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )
    records, deliveries = process.stdin, process.stdout
    assert records is not None and deliveries is not None

    async def send(tenant: str, events: list[dict[str, Any]]) -> None:
        records.write(
            json.dumps([[tenant, one["userId"], json.dumps(one)] for one in events]).encode()
            + b"\n"
        )

    async def read() -> None:
        async for line in deliveries:
            job.take(CONSUMED, *json.loads(line))
        assert await process.wait() == 0

    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(read())
            yield send
            records.close()
    finally:
        records.close()
        if process.returncode is None:
            process.kill()
        await process.wait()


@pytest.mark.parametrize(
    ("shards", "batch", "pause"),
    [
        pytest.param(3, 6, 0.2, id="light"),
        pytest.param(6, 20, 0.05, id="heavy", marks=pytest.mark.long),
    ],
)
async def test_deliveries_go_on_through_an_upgrade(
    previous: Release, shards: int, batch: int, pause: float, tmp_path: Path
) -> None:
    """Web servers and dispatchers of both versions, and the release's client, work all the time:
    while the nodes are upgraded one by one, while the feature level rises, and when a node crashes
    before and after that. No copy is lost, stored twice or reordered."""
    job, receiver = Job(batch, pause), Receiver()
    processes = ClusterProcesses(tmp_path, 3, ["--shards", str(shards)])
    receiver.answer = job.take_request
    for node in processes.nodes.values():
        previous.run(node)
    async with AsyncExitStack() as stack:
        stack.callback(processes.end)
        await asyncio.to_thread(processes.start)
        await stack.enter_async_context(receiver.server)
        client = await stack.enter_async_context(Client(processes.addresses))
        http = HttpTarget(str(receiver.server.make_url("/")), allow_private_addresses=True)
        for name in TARGETS:
            await client.admin.create_destination(
                Destination(name, http=http if name in DISPATCHED else None)
            )
        await client.admin.create_route(Route(SOURCE, tuple(map(RouteTarget, TARGETS))))
        senders = {
            "python": await stack.enter_async_context(
                released_client(previous, processes.addresses, job)
            )
        }
        for version, env in (("old", previous.env), ("new", {})):
            session = await stack.enter_async_context(
                tools(",".join(processes.addresses), env, f"{version}-*")
            )
            senders[f"{version}-web"] = partial(post, session)

        async def raised() -> bool:
            return (await client.cluster.status()).feature_level == LEVEL_MAX

        async def empty() -> bool:
            return not any(
                [(await client.admin.destination_stats(name)).messages for name in TARGETS]
            )

        async with asyncio.TaskGroup() as tasks:
            for tenant, send in senders.items():
                tasks.create_task(job.load(tenant, send))
            await asyncio.sleep(0)  # the loads begin
            for node in processes.nodes.values():
                await job.flows()
                assert (await client.cluster.status()).feature_level == previous.level < LEVEL_MAX
                node.env = {}
                await exchange(processes, node, crash=node.node_id == "n2")
            await until(raised, "the level is raised")
            await job.flows()
            places = await client.admin.colocate_route(SOURCE, dry_run=True)
            assert {one.source for one in places} == {SOURCE}
            await exchange(processes, processes.nodes["n1"], crash=True)
            await job.flows()
            job.sending = False
        await job.flows(more=0)
        await until(empty, "the targets are empty, so a second copy would have come")
    assert job.faults() == {}
