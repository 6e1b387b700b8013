"""Keeps real clusters under load while they change, and checks that producers and consumers notice
nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

from spillway.client import Client

from tests.waiting import until

if TYPE_CHECKING:  # earlier clients do not have it
    from spillway.client import ClusterStatus

QUEUES = 20
PAUSE = 0.2  # keeps the machine free for the changes of clusters, which are what is tested


async def pids(client: Client) -> dict[str, int]:
    """Returns the pid of each process, by its id. Waits until all answer: the status has no pid for
    one that is late."""
    found: dict[str, int] = {}

    async def all_answer() -> bool:
        nodes = (await client.cluster.status()).nodes
        found.clear()
        found.update({process.id: process.pid for node in nodes for process in node.processes})
        return all(node.processes for node in nodes) and all(found.values())

    await until(all_answer, "all processes answer")
    return found


async def whole_stats(client, destination):
    """Returns the counts of a destination, once every shard has reported."""

    async def whole():
        return (
            not (found := await client.admin.destination_stats(destination)).shards_missing
            and found
        )

    return await until(whole)


def has_expected_leaders(found: ClusterStatus) -> bool:
    """Returns whether each shard is led by its preferred node, or by another of its nodes if that
    one is demoted for a stalling event loop. An overloaded machine really causes such stalls, and a
    demotion lasts longer than a test waits. A demotion for any other reason is not excused."""
    demoted = {node.id for node in found.nodes if "event loop stalls" in node.demoted}
    return all(
        group.leader in (group.wanted[1:] if group.wanted[0] in demoted else group.wanted[:1])
        for group in found.groups
        if group.group
    )


def settled(found: ClusterStatus, *node_ids: str) -> bool:
    """Returns whether the cluster has exactly these nodes, and every shard is where it belongs,
    with the leader that it should have."""
    return (
        {n.id for n in found.nodes} == set(node_ids)
        and all(n.reachable for n in found.nodes)
        and not found.moving
        and has_expected_leaders(found)
        and all({r.node for r in g.replicas} == {*g.voters, *g.learners} for g in found.groups)
    )


class Traffic:
    """Counts the messages that are sent, and keeps what arrives from each queue."""

    def __init__(self, queues: int) -> None:
        self.sent = 0
        self.got: dict[str, list[int]] = {f"k{k}": [] for k in range(queues)}

    @property
    def received(self) -> int:
        return sum(map(len, self.got.values()))


@asynccontextmanager
async def traffic(
    client: Client, destination: str = "load", queues: int = QUEUES, pause: float = PAUSE
) -> AsyncIterator[Traffic]:
    """Produces and consumes while the block runs. Afterwards everything must have arrived, once and
    in order. A failed send fails the test. `pause` is the time in seconds between rounds of one
    message for each queue."""
    flow = Traffic(queues)
    ending = False

    async def produce() -> None:
        async with client.producer() as producer:
            while not ending:
                await asyncio.gather(
                    *(
                        producer.send(destination, b"%d" % (flow.sent // queues), key=f"k{k}")
                        for k in range(queues)
                    )
                )
                flow.sent += queues
                if pause:
                    await asyncio.sleep(pause)

    async def consume() -> None:
        async with client.consumer(destination) as consumer:
            async for run in consumer.runs():
                flow.got[run.key].extend(int(p) for p in run.payloads)
                await run.ack()

    producing, consuming = asyncio.ensure_future(produce()), asyncio.ensure_future(consume())
    try:
        yield flow
        ending = True
        await asyncio.wait_for(producing, 30)

        async def all_here() -> bool:
            return flow.received >= flow.sent

        await until(all_here, "everything is delivered", 30)
        assert flow.got == {f"k{k}": list(range(flow.sent // queues)) for k in range(queues)}
    finally:
        for task in (producing, consuming):
            task.cancel()
        await asyncio.gather(producing, consuming, return_exceptions=True)
