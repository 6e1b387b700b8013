"""Tests that what a release stored opens whole, and that its dispatcher and web server work with
today's nodes, and the reverse."""

from __future__ import annotations

import asyncio
import os
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from spillway.client import Client, DeliveryPolicy, Destination, Endpoint, HttpTarget, Tenant

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.conftest import PARAMETERS
from tests.upgrade.processes import SPILLWAY, tools
from tests.upgrade.release import Release
from tests.waiting import until


async def send(
    session: aiohttp.ClientSession, tenant: str, *bodies: str, lane: str = "live"
) -> None:
    """Sends messages over HTTP."""
    for body in bodies:
        async with session.post(
            "/v1/send/hook", params={"tenant": tenant, "key": "k", "lane": lane}, data=body
        ) as response:
            assert response.ok, await response.text()


async def stored(client: Client) -> list[Any]:
    """Returns what a cluster keeps of the destination."""
    admin = client.admin
    return [
        await admin.get_destination("hook"),
        [one async for one in admin.list_tenants("hook")],
        await admin.attempts("hook", "a"),
        [one async for one in admin.list_dead_letters("hook")],
        [one async for one in admin.list_gates("hook")],
        await admin.replay("hook", "a", dry_run=True),
        (await admin.destination_stats("hook")).messages,
    ]


@pytest.mark.parametrize("previous", PARAMETERS[2:], indirect=True)
async def test_what_a_release_stored_opens_whole(previous: Release, tmp_path: Path) -> None:
    """A node of two processes has a backlog in both lanes, tenants' settings, attempts, kept
    messages, a dead letter and a pause. This version finds it all in the release's backup, and in
    its directory after a crash."""

    async def answer(body: str, headers: dict[str, str]) -> web.Response | None:
        return web.Response(status=422) if body == "bad" else None

    receiver = Receiver()
    receiver.answer = answer
    await receiver.server.start_server()
    processes = ClusterProcesses(tmp_path, 1, ["--shards", "2", "--processes", "2"])
    node, backup = processes.nodes["n1"], str(tmp_path / "backup")
    previous.run(node)
    try:
        await asyncio.to_thread(processes.start)
        async with Client(node.address) as client, tools(node.address, {}) as session:
            target = HttpTarget(
                url_per_tenant=True, allow_private_addresses=True, statuses={"422": "dead_letter"}
            )
            await client.admin.create_destination(
                Destination("hook", DeliveryPolicy(keep_delivered=3600), target)
            )
            await client.admin.update_tenants(
                "hook",
                [Tenant(name, Endpoint(str(receiver.server.make_url("/")))) for name in "ab"],
            )
            await client.admin.pause("hook", "b", reason="unpaid")
            await send(session, "a", "1", "bad", "2")
            await send(session, "b", "import", lane="bulk")
            await send(session, "b", "3", "4")

            async def delivered() -> bool:
                return len(await client.admin.attempts("hook", "a")) == 3 and (
                    await stored(client)
                )[-2:] == [2, 3]

            await until(delivered, "tenant a has its messages")
            before = await stored(client)
            assert all(before)
        # What an operator's URL inherited without a word is now a grant.
        before[1] = [
            replace(one, http=replace(one.http, inherits_credentials=True)) for one in before[1]
        ]
        await asyncio.to_thread(
            subprocess.run,
            [*SPILLWAY, "backup", backup, "-a", node.address],
            env=os.environ | previous.env,
            check=True,
        )
        await asyncio.to_thread(node.kill)

        await asyncio.to_thread(
            subprocess.run,
            [*SPILLWAY, "restore", backup, "--data-dir", str(tmp_path / "restored")],
            check=True,
        )
        node.env = {}
        for directory in (tmp_path / "restored", node.data_dir):
            processes.end()
            node.argv[node.argv.index("--data-dir") + 1] = str(directory)
            await asyncio.to_thread(processes.start)
            if directory != node.data_dir:
                resume = [*SPILLWAY, "cluster", "resume", "--yes", "-a", node.address]
                await asyncio.to_thread(subprocess.run, resume, check=True)
            async with Client(node.address) as client:
                assert await stored(client) == before

        async with Client(node.address) as client, tools(node.address, previous.env) as session:
            await send(session, "b", "5")
            await client.admin.resume("hook", "b")
            assert await client.admin.replay("hook", "a") == 2
            await receiver.until(lambda: len(receiver.requests) == 9)
        assert receiver.bodies("a") == ["1", "bad", "2", "1", "2"]
        assert [body for body in receiver.bodies("b") if body != "import"] == ["3", "4", "5"]
    finally:
        processes.end()
        await receiver.server.close()
