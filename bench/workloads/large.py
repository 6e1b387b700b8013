"""Workload o: runs a large cluster on loopback, and counts what its processes say to each other."""
from __future__ import annotations

import asyncio
import os
import re
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import Any

from spillway.client import Client, DeliveryPolicy, Destination, Limit, Retention

from bench.harness.children import Children
from bench.harness.nodes import Nodes
from bench.harness.usage import rss_bytes
from bench.workloads.processes import at_rest
from demo.signals import kill

SHARDS = 192
DESTINATIONS = 20  # each with a limit and a budget, so that nodes report on it
QUEUES = 400
RATE = 50.0  # messages a second
SINGLES = 40
_SENT = re.compile(r'^spillway_peer_sent_(messages|bytes)_total\{kind="(\w+)".*\} (\d+)$', re.MULTILINE)


def measure(directory: Path, nodes: int, processes: int, seconds: float, restarts: bool) -> dict[str, Any]:
    """Starts a cluster, and measures it at rest and under load. With `restarts`, also kills and restarts its nodes under load."""
    with Children() as children:
        start = time.monotonic()
        cluster = Nodes(directory, nodes, children, ["--shards", str(SHARDS)], processes, metrics=True)
        cluster.settle()
        found = {"nodes": nodes, "processes": processes, "formed_seconds": round(time.monotonic() - start), **at_rest(cluster, seconds)}
        found["idle"] = _talk(cluster, nodes * processes, seconds)
        return found | asyncio.run(_load(cluster, nodes * processes, seconds, restarts))


def sent_in(metrics: str) -> Counter[str]:
    """Returns what a node has sent to others so far, such as `pulse messages` and `raft bytes`."""
    total: Counter[str] = Counter()
    for unit, kind, value in _SENT.findall(metrics):
        total[f"{kind} {unit}"] += int(value)
    return total


def _talk(cluster: Nodes, processes: int, seconds: float) -> dict[str, float]:
    """Returns what a process sends in a second, on average."""
    start, before = time.monotonic(), sent_in(cluster.metrics())
    time.sleep(seconds)
    elapsed, after = time.monotonic() - start, sent_in(cluster.metrics())
    return {what: round((count - before[what]) / elapsed / processes, 2) for what, count in after.items()}


async def _load(cluster: Nodes, processes: int, seconds: float, restarts: bool) -> dict[str, Any]:
    sent: list[float] = []  # when, by number
    waits: dict[int, float] = {}  # in the order of arrival
    ending = asyncio.Event()

    async def produce() -> None:
        async with client.producer() as producer, asyncio.TaskGroup() as sends:
            while not ending.is_set():
                number = len(sent)
                sent.append(time.monotonic())
                sends.create_task(producer.send(f"d{number % DESTINATIONS}", b"%1024d" % number, key=f"k{number % QUEUES}"))
                await asyncio.sleep(1 / RATE)

    async def consume() -> None:
        async with client.consumer("d*") as consumer:
            async for run in consumer.runs():
                for number in map(int, run.payloads):
                    waits.setdefault(number, time.monotonic() - sent[number])
                run.ack()

    memory, sockets = rss_bytes(os.getpid()), _sockets()
    async with Client(cluster.addresses[:3]) as client:
        policy = DeliveryPolicy(limit=Limit(messages_per_second=10_000), retention=Retention(bytes_max=1 << 30))
        for number in range(DESTINATIONS):
            await client.admin.create_destination(Destination(f"d{number}", policy))
        found: dict[str, Any] = {"one_credit_ms": await _one_at_a_time(client)}

        producing, consuming = asyncio.create_task(produce()), asyncio.create_task(consume())
        found["loaded"] = await asyncio.to_thread(_talk, cluster, processes, seconds)
        found |= {"client_connections": _sockets() - sockets, "client_mb": round((rss_bytes(os.getpid()) - memory) / 1e6, 1),
                  "delivered_ms": round(1000 * median(waits.values()), 1)}
        if restarts:
            await asyncio.to_thread(_restart, cluster)

        ending.set()
        await producing
        deadline = time.monotonic() + 60
        while len(waits) < len(sent) and time.monotonic() < deadline:
            await asyncio.sleep(0.1)
        consuming.cancel()
        await asyncio.wait([consuming])

    places = {number: place for place, number in enumerate(waits)}
    return found | {"sent": len(sent), "missing": len(sent) - len(waits), "longest_seconds": round(max(waits.values()), 2),
                    "reordered": sum(places.get(number - QUEUES, -1) > place for number, place in places.items())}


async def _one_at_a_time(client: Client) -> float:
    """Returns the median time in ms from a send to its delivery, for a consumer with credit for one message."""
    times = []
    async with client.producer() as producer, client.consumer("single", credit_messages=1) as consumer:
        for number in range(SINGLES):
            start = time.monotonic()
            await producer.send("single", b"x", key=str(number))
            message = await anext(aiter(consumer))
            times.append(time.monotonic() - start)
            await message.ack()
    return round(1000 * median(times), 1)


def _restart(cluster: Nodes) -> None:
    """Kills a process, then the node that leads the meta group. Then restarts each node in turn, as an upgrade does."""
    if others := [pid for name, pid in cluster.pids.items() if name not in cluster.children]:
        kill(others[-1])
    leader = cluster.children[cluster.settle().groups[0].leader]
    leader.kill()
    leader.start()

    for child in cluster.children.values():
        cluster.settle()
        child.end()
        child.start()
    cluster.settle()


def _sockets() -> int:
    count = 0
    for file in Path("/proc/self/fd").iterdir():
        with suppress(OSError):
            count += file.is_socket()
    return count
