"""Tests that an archive which a release wrote is read whole."""

from __future__ import annotations

import asyncio
import os
import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from spillway.client import Client, DeliveryPolicy, Destination, HttpTarget

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.conftest import PARAMETERS
from tests.upgrade.processes import SPILLWAY, tools
from tests.upgrade.release import Release
from tests.waiting import until

TENANTS = ("acme", "beta")
BODIES = ['{"n": 1.10}', "no JSON", '{\n"name": "Zoë"}', *map(str, range(20))]


@pytest.mark.parametrize("previous", PARAMETERS[3:], indirect=True)  # the first one with an archive
async def test_the_archive_of_a_release_is_replayed(previous: Release, tmp_path: Path) -> None:
    """The release's node and archiver write it. After an upgrade, a replay delivers every payload
    unchanged and in order."""
    processes, receiver, store = (
        ClusterProcesses(tmp_path, 1, ["--shards", "2"]),
        Receiver(),
        str(tmp_path / "archive"),
    )
    node = processes.nodes["n1"]
    previous.run(node)
    async with AsyncExitStack() as stack:
        stack.callback(processes.end)
        await asyncio.to_thread(processes.start)
        async with Client(node.address) as client, client.producer() as producer:
            await client.admin.create_destination(
                Destination("archive", DeliveryPolicy(ordered=False))
            )
            for body in BODIES:
                for tenant in TENANTS:
                    await producer.send(
                        "archive", body.encode(), tenant=tenant, key="k", headers={"X-Plan": "gold"}
                    )

            async def archived() -> bool:
                return (await client.admin.destination_stats("archive")).acked_total == len(
                    TENANTS
                ) * len(BODIES)

            with subprocess.Popen(
                [*SPILLWAY, "archive", "archive", store, "--every", "1s", "-a", node.address],
                env=os.environ | previous.env,
            ) as archiver:
                try:
                    await until(archived, "all is archived")
                finally:
                    archiver.terminate()

        processes.end()
        node.env = {}
        await asyncio.to_thread(processes.start)
        async with receiver.server, Client(node.address) as client, tools(node.address, {}, "tool"):
            http = HttpTarget(str(receiver.server.make_url("/")), allow_private_addresses=True)
            await client.admin.create_destination(Destination("tool", http=http))
            await asyncio.to_thread(
                subprocess.run,
                [
                    *SPILLWAY,
                    "replay",
                    "tool",
                    "--whole-destination",
                    "--from",
                    store,
                    "--yes",
                    "-a",
                    node.address,
                ],
                check=True,
            )
            await receiver.until(lambda: len(receiver.requests) >= len(TENANTS) * len(BODIES))
    assert [receiver.bodies(tenant) for tenant in TENANTS] == [BODIES, BODIES]
    assert {(headers["Spillway-Key"], headers["X-Plan"]) for _, headers in receiver.requests} == {
        ("k", "gold")
    }
