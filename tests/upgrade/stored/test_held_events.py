"""Tests that the events in a release's holding queues are delivered."""

from __future__ import annotations

import asyncio
import json
import re
from pathlib import Path

import aiohttp
from spillway.client import Client, Destination, HttpTarget, Route, RouteTarget

from testkit.ports import free_ports
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.processes import at_level, drained, tools
from tests.upgrade.release import Known, Release
from tests.upgrade.stored.recordings import pack, since, unpack
from tests.waiting import until

TARGETS = ("crm", "mail")
# The events' numbers. A node holds events only once each paused target has 256 queues that wait.
WAITING, HELD, LATER = range(260), range(260, 290), range(290, 296)


def user_of(number: int) -> str:
    """Gives each waiting event a user of its own. Three of these users have all other events,
    too."""
    return f"u{number if number in WAITING else number % 3}"


async def track(session: aiohttp.ClientSession, numbers: range) -> None:
    """Sends an event for each number."""
    batch = [
        {"type": "track", "event": "Paid", "userId": user_of(n), "messageId": str(n)}
        for n in numbers
    ]
    async with session.post("/segment/events/acme/v1/batch", json={"batch": batch}) as response:
        assert response.ok, await response.text()


async def held(metrics: str) -> int:
    """Returns how many events a node has not copied to their targets yet."""
    async with aiohttp.request("GET", f"http://{metrics}/metrics") as response:
        found = re.findall(r"\nspillway_outbox_messages\S* (\d+)", await response.text())
    return sum(map(int, found))


async def record(known: Known, release: Release, directory: Path) -> None:
    """Kills the release's node while it holds events for two paused targets."""
    metrics = f"127.0.0.1:{free_ports(1)[0]}"
    processes = ClusterProcesses(directory, 1, ["--shards", "2", "--metrics-listen", metrics])
    node = processes.nodes["n1"]
    release.run(node)

    async def holds_nothing() -> bool:
        return await held(metrics) == 0

    try:
        await asyncio.to_thread(processes.start)
        async with Client(node.address) as client, tools(node.address, release.env) as session:
            await at_level(client, known.level)
            for name in TARGETS:
                await client.admin.create_destination(Destination(name))
            await client.admin.create_route(Route("events", tuple(map(RouteTarget, TARGETS))))
            for name in TARGETS:
                await client.admin.pause(name)
            await track(session, WAITING)
            # As they are a burst, some of them may be held at first.
            await until(holds_nothing, "the waiting events are copied")
            await track(session, HELD)
            assert await held(metrics) == len(HELD)
            node.kill()
    finally:
        processes.end()
    pack(known, "held-events", directory, ["n1"], {})


@since(6)  # the first one with holding queues
async def test_held_events_are_delivered_before_later_ones(known: Known, tmp_path: Path) -> None:
    unpack(known, "held-events", tmp_path)
    processes, receiver = ClusterProcesses(tmp_path, 1, ["--shards", "2"]), Receiver()
    (address,) = processes.addresses
    try:
        await asyncio.to_thread(processes.start)
        async with receiver.server, Client(address) as client, tools(address, {}) as session:
            await track(session, LATER)
            http = HttpTarget(str(receiver.server.make_url("/")), allow_private_addresses=True)
            for name in TARGETS:
                assert (await client.admin.destination_stats(name)).messages == LATER.stop
            for name in TARGETS:
                await client.admin.update_destination(Destination(name, http=http))
                await client.admin.resume(name)
                await drained(client, name)
    finally:
        processes.end()

    for name in TARGETS:
        bodies = [body for body, one in receiver.requests if one["Spillway-Destination"] == name]
        numbers = [int(json.loads(body)["messageId"]) for body in bodies]
        assert sorted(numbers, key=user_of) == sorted(range(LATER.stop), key=user_of)
