"""Runs a cluster of forty processes under load."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from spillway.client import Client

from testkit import signals
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.traffic import pids, settled, traffic
from tests.waiting import until

EACH = 10


@pytest.mark.timeout(600)
@pytest.mark.long
async def test_forty_processes_survive_deaths(tmp_path: Path) -> None:
    """Forty processes survive the death of some, and of a whole node. No send fails, and every
    message arrives once and in order."""
    cluster = ClusterProcesses(tmp_path, 4, ["--shards", "20", "--processes", str(EACH)])
    nodes = list(cluster.nodes.values())

    async def runs(node_id: str) -> None:
        async def so() -> bool:
            found = await client.cluster.status()
            own = next(node for node in found.nodes if node.id == node_id)
            answers = [one.reachable for one in own.processes]
            return settled(found, *cluster.nodes) and answers == [True] * EACH

        await until(so, f"{node_id} runs {EACH} processes", 120)

    try:
        await asyncio.to_thread(cluster.start)
        async with Client(cluster.addresses) as client, traffic(client, pause=1.0) as flow:
            running = await pids(client)
            assert len(running) == 40
            for victim in ("n1", "n2/1", "n3/2", "n4/3"):
                await asyncio.to_thread(signals.kill, running[victim])
            for node in nodes:
                await runs(node.node_id)

            await asyncio.to_thread(nodes[1].kill)
            enough = flow.sent + 40

            async def flows() -> bool:
                return flow.received >= enough

            await until(flows, "messages flow without a node")
    finally:
        cluster.end()
