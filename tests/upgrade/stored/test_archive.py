"""Tests that the archive of every release is read whole."""

from __future__ import annotations

import asyncio
import subprocess
from contextlib import AsyncExitStack
from pathlib import Path

from spillway.client import Client, DeliveryPolicy, Destination, HttpTarget

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.processes import SPILLWAY, dispatching, drained, running
from tests.upgrade.release import Known, Release
from tests.upgrade.stored.recordings import pack, since, unpack

TENANTS = ("acme", "beta")
BODIES = ['{"n": 1.10}', "no JSON", '{\n"name": "Zoë"}', *map(str, range(20))]


async def record(known: Known, release: Release, directory: Path) -> None:
    """Has the release's node and archiver write an archive."""
    processes = ClusterProcesses(directory, 1, ["--shards", "2"])
    node = processes.nodes["n1"]
    release.run(node)
    try:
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
            archiver = "archive", "archive", str(directory / "archive"), "--every", "1s"
            with running(node.address, release.env, *archiver):
                await drained(client, "archive")
    finally:
        processes.end()
    pack(known, "archive", directory, ["archive"], {})


@since(5)  # the first one with an archive
async def test_an_archive_is_replayed(known: Known, tmp_path: Path) -> None:
    """A replay delivers every payload unchanged and in order."""
    unpack(known, "archive", tmp_path)
    processes, receiver = ClusterProcesses(tmp_path, 1, ["--shards", "2"]), Receiver()
    (address,) = processes.addresses
    async with AsyncExitStack() as stack:
        stack.callback(processes.end)
        await asyncio.to_thread(processes.start)
        stack.enter_context(dispatching(address, {}, tmp_path))
        await stack.enter_async_context(receiver.server)
        client = await stack.enter_async_context(Client(address))
        http = HttpTarget(str(receiver.server.make_url("/")), allow_private_addresses=True)
        await client.admin.create_destination(Destination("tool", http=http))
        replay = "replay", "tool", "--whole-destination", "--from", str(tmp_path / "archive")
        await asyncio.to_thread(
            subprocess.run, [*SPILLWAY, *replay, "--yes", "-a", address], check=True
        )
        await receiver.until(lambda: len(receiver.requests) >= len(TENANTS) * len(BODIES))
    assert [receiver.bodies(tenant) for tenant in TENANTS] == [BODIES, BODIES]
    assert {(headers["Spillway-Key"], headers["X-Plan"]) for _, headers in receiver.requests} == {
        ("k", "gold")
    }
