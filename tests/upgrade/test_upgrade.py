"""Tests clusters in which nodes of the last release and of this one work together, as real
processes under load. They are upgraded, and taken back as long as the feature level allows it."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import shutil
import subprocess
import sys
from collections.abc import Callable

import pytest
from spillway.broker.core.features import BASELINE, LEVEL_MAX, SINCE
from spillway.client import (
    Client,
    ClusterStatus,
    Destination,
    HttpTarget,
)
from spillway.contract.version import VERSION

from tests.integration.cluster_process import ClusterProcesses, NodeProcess
from tests.integration.traffic import Traffic, settled, traffic
from tests.upgrade.processes import at_level, exchange
from tests.upgrade.release import ROOT, Release
from tests.waiting import until

Make = Callable[..., ClusterProcesses]
IDS = ("n1", "n2", "n3")
MESSAGES = 200  # must arrive in each state of a cluster
HOOK = Destination(
    "hook",
    http=HttpTarget(
        "https://example.com/", 5.0, 3, {"X-A": "b"}, allow_private_addresses=True, redirects_max=1
    ),
)
RULED = dataclasses.replace(
    HOOK, http=dataclasses.replace(HOOK.http, statuses={"404": "dead_letter"})
)


async def flows(flow: Traffic) -> None:
    """Waits until messages that are produced from now on arrive."""
    enough = flow.received + MESSAGES

    async def arrived() -> bool:
        return flow.received >= enough

    await until(arrived, f"{MESSAGES} messages more")


async def ends(node: NodeProcess, code: int, says: str) -> None:
    """Waits until a node gives up. The last line of its log must say why."""

    async def ended() -> bool:
        return not node.running

    await until(ended, f"{node.node_id} gives up")
    assert node.process is not None and node.process.returncode == code, node.text()
    assert says in node.text().strip().splitlines()[-1], node.text()


def versions(found: ClusterStatus) -> dict[str, str]:
    """Returns the versions that the nodes report."""
    return {n.id: n.version for n in found.nodes}


async def test_a_cluster_is_upgraded_node_by_node(previous: Release, cluster: Make) -> None:
    """A cluster can be upgraded node by node, under load of the current and of the previous client,
    even if one node crashes. Clients notice nothing, and no message is lost or out of order.
    Formats that the previous release cannot read are written only after its last node is gone. From
    then on, nodes of that release are refused."""
    processes = cluster()
    for node in processes.nodes.values():
        previous.run(node)
    await asyncio.to_thread(processes.start)
    earlier = subprocess.Popen(
        [sys.executable, "-m", "tests.upgrade.client_process", *processes.addresses],
        cwd=ROOT,
        env={**previous.env, "PATH": ""},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert earlier.stdin is not None and earlier.stdout is not None
    try:
        assert await asyncio.to_thread(earlier.stdout.readline) == "ready\n"
        async with Client(processes.addresses) as client, traffic(client) as flow:
            await flows(flow)
            assert (await client.admin.create_destination(HOOK)).http == HOOK.http
            for node_id in IDS:
                node = processes.nodes[node_id]
                node.env = {}
                await exchange(processes, node, crash=node_id == "n2")
                await flows(flow)
                if node_id == "n2":
                    found = await client.cluster.status()
                    assert (
                        found.feature_level == previous.level
                        and settled(found, *IDS)
                        and [n.replicas for n in found.nodes] == [3, 3, 3]
                    )
                    assert versions(found) == {"n1": VERSION, "n2": VERSION, "n3": previous.version}
                    (problem,) = found.problems
                    assert problem.what == (
                        f"the cluster stays at feature level {previous.level}, the highest "
                        f"supported by: n3 (version {previous.version})"
                    )
                    newer = SINCE[previous.level + 1]
                    assert problem.remedy.startswith(
                        f"run version {newer} or newer "
                    ) and problem.remedy.endswith("lower feature_level_max")
                    async with Client(node.address) as upgraded:
                        assert (await upgraded.admin.get_destination("hook")).http == HOOK.http
                        changed = await upgraded.admin.update_destination(HOOK)

                        async def known(
                            client: Client = upgraded, changed: Destination = changed
                        ) -> bool:
                            return await client.admin.get_destination("hook") == changed

                        await until(known, "the node knows what it changed through an older one")

            async def raised() -> bool:
                return (await client.cluster.status()).feature_level == LEVEL_MAX

            await until(raised, "the level is raised")
            assert (await client.admin.get_destination("hook")).http == HOOK.http
            assert (await client.admin.update_destination(RULED)).http == RULED.http
            processes.join("n4")

            async def joined() -> bool:
                return settled(await client.cluster.status(), *IDS, "n4")

            await until(joined, "n4 is one of them")
            assert (await client.cluster.status()).problems == ()
        earlier.stdin.close()
        assert await asyncio.to_thread(earlier.wait, 30) == 0
        assert int(earlier.stdout.read()) > 0
    finally:
        earlier.kill()
        earlier.wait()
        earlier.stdin.close()
        earlier.stdout.close()

    # There is no way back, and every node that tries is told so.
    newcomer = processes.join("n5", "--feature-level-max", str(previous.level))
    node = processes.nodes["n3"]
    node.stop()
    previous.run(node)
    node.start()
    await ends(
        node,
        3,
        f"has format {LEVEL_MAX}, written by a newer Spillway; this version reads up to "
        f"{previous.level}: start the newer version",
    )
    node.env = {}
    node.argv += ["--feature-level-max", str(previous.level)]
    node.start()
    too_low = (
        f"the cluster is at feature level {LEVEL_MAX}; this version knows up to {previous.level}, "
        "or its setting feature_level_max is lower: run"
    )
    await ends(node, 3, too_low)
    # Without anything in the directory that says so, the other nodes refuse it.
    shutil.rmtree(node.data_dir)
    node.start()
    await ends(node, 3, too_low)
    shutil.rmtree(node.data_dir)
    previous.run(node)
    node.argv = node.argv[:-2]
    node.start()
    await ends(
        node,
        3,
        f"the cluster is at feature level {LEVEL_MAX}; this version knows up to {previous.level}",
    )
    await ends(newcomer, 2, "the cluster refused to let this node join: feature_max: " + too_low)


@pytest.mark.long  # In CI, test_hub_life.py and test_hidden_fields.py take nodes back.
async def test_an_upgrade_is_taken_back(previous: Release, cluster: Make) -> None:
    """A setting can hold a cluster of this version at the previous release's feature level. Its
    nodes then write nothing that the previous release cannot read. So they can be replaced by it
    one by one, with their data and under load, even after a crash."""
    processes = cluster()
    plain = {node_id: list(node.argv) for node_id, node in processes.nodes.items()}
    for node in processes.nodes.values():
        node.argv += ["--feature-level-max", str(previous.level)]
    await asyncio.to_thread(processes.start)
    async with Client(processes.addresses) as client, traffic(client) as flow:
        await flows(flow)
        found = await client.cluster.status()
        assert found.feature_level == previous.level < LEVEL_MAX and versions(
            found
        ) == dict.fromkeys(IDS, VERSION)
        for node_id in reversed(IDS):
            assert (
                json.loads((processes.nodes[node_id].data_dir / "node.json").read_text())["format"]
                == previous.level
            )
            processes.nodes[node_id].argv = plain[node_id]
            previous.run(processes.nodes[node_id])
            await exchange(processes, processes.nodes[node_id], crash=node_id == "n2")
            await flows(flow)


async def test_a_node_among_too_old_ones_can_go_back(previous: Release, cluster: Make) -> None:
    """It ends without having written anything. Started all at once, the nodes raise their data."""
    processes, held = cluster(), ["--feature-level-max", str(BASELINE - 1)]
    plain = {node_id: node.argv for node_id, node in processes.nodes.items()}

    def choose(node: NodeProcess, *, old: bool) -> None:
        node.argv = plain[node.node_id] + held * old
        node.env = previous.env if old else {}

    for node in processes.nodes.values():
        choose(node, old=True)
    await asyncio.to_thread(processes.start)
    node = processes.nodes["n1"]
    async with Client(processes.addresses) as client, traffic(client) as flow:
        await flows(flow)
        assert await asyncio.to_thread(node.stop) == 0
        choose(node, old=False)
        node.start()
        await ends(node, 3, "first upgrade every node to")
        await flows(flow)
        choose(node, old=True)
        node.start()
        await asyncio.to_thread(processes.wait_ready, True)
        await flows(flow)

        for node in processes.nodes.values():
            await asyncio.to_thread(node.kill)
            choose(node, old=False)
        await asyncio.to_thread(processes.start)
        await at_level(client, LEVEL_MAX)
        await flows(flow)
