"""Tests real clusters whose nodes come and go under load: nothing is lost or reordered, and users
notice nothing."""

from __future__ import annotations

import json
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from spillway.client import Client, InvalidArgument, NodeNotFound, NodeState, Unavailable

from testkit.ports import free_ports
from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses, NodeProcess
from tests.integration.traffic import settled, traffic
from tests.waiting import block_until, until

Make = Callable[..., ClusterProcesses]
trickle = partial(traffic, queues=8, pause=0.5)  # the changes take long, and load is what costs


async def ended(node: NodeProcess) -> None:
    """Waits until a removed node ends by itself."""

    async def gone() -> bool:
        return not node.running

    await until(gone, f"{node.node_id} ends")
    assert (
        node.process is not None
        and node.process.returncode == 0
        and "this node was removed" in node.text()
    )


async def test_a_cluster_grows_and_shrinks_under_load(cluster: Make) -> None:
    """Three nodes become four, one is drained, taken back and removed. A fifth joins, and a dead
    one is replaced. Producers and consumers notice nothing, and in the end every shard is where it
    belongs."""
    processes = cluster(nodes=3, flags=["--shards", "4", "--replace-after-seconds", "3"])

    async with Client(processes.addresses) as client, trickle(client) as flow:

        async def is_settled(*node_ids: str) -> None:
            async def condition() -> bool:
                return settled(await client.cluster.status(), *node_ids)

            await until(condition, f"{node_ids} have what belongs to them")

        processes.join("n4")
        await is_settled("n1", "n2", "n3", "n4")
        shares = {n.id: (n.replicas, n.leads) for n in (await client.cluster.status()).nodes}
        assert set(shares.values()) == {(3, 1)}, shares

        await client.cluster.drain("n2")

        async def drained() -> bool:
            found = await client.cluster.status()
            own = next(n for n in found.nodes if n.id == "n2")
            return (
                own.state is NodeState.DRAINING
                and (own.replicas, own.leads) == (0, 0)
                and not found.moving
            )

        await until(drained, "n2 has nothing")
        await client.cluster.undrain("n2")
        await is_settled("n1", "n2", "n3", "n4")
        await client.cluster.remove("n2")
        await is_settled("n1", "n3", "n4")
        await ended(processes.nodes["n2"])
        processes.nodes["n2"].start()
        assert processes.nodes["n2"].wait() == 3
        golden(processes.nodes["n2"].text(), "node 'n2' was removed.*used")
        processes.join("n5")
        await is_settled("n1", "n3", "n4", "n5")
        before = flow.received
        processes.nodes["n3"].kill()

        async def replaced() -> bool:
            found = await client.cluster.status()
            return all("n3" not in g.voters for g in found.groups if g.group) and not found.moving

        await until(replaced, "the dead one's replicas are elsewhere")
        await client.cluster.remove("n3")
        await is_settled("n1", "n4", "n5")
        assert flow.received > before

        async def told() -> bool:
            return client.topology.nodes.keys() == {"n1", "n4", "n5"}

        await until(told, "the client knows, too")
        assert (await client.cluster.status()).problems == ()


@pytest.mark.long
async def test_all_nodes_are_restarted_one_by_one(cluster: Make) -> None:
    """In a rolling restart each node hands over its leaderships, comes back with its data, and gets
    them back."""
    processes = cluster(nodes=3, flags=["--shards", "8"])
    async with Client(processes.addresses) as client, traffic(client):
        for node in processes.nodes.values():
            assert node.stop() == 0
            node.start()

            async def back() -> bool:
                return settled(await client.cluster.status(), "n1", "n2", "n3")

            await until(back, f"{node.node_id} is back")


@pytest.mark.long
async def test_a_cluster_of_one_grows(cluster: Make) -> None:
    """A cluster of one node can grow to several, with three replicas of everything. Even the first
    node can then leave."""
    processes = cluster(nodes=1, flags=["--shards", "4"])
    async with Client(processes.addresses) as client, traffic(client):
        for joined in ("n2", "n3", "n4"):
            processes.join(joined)

        async def grown() -> bool:
            return settled(await client.cluster.status(), "n1", "n2", "n3", "n4")

        await until(grown, "there are four")
        assert all(len(g.voters) == 3 for g in (await client.cluster.status()).groups if g.group)
        await client.cluster.remove("n1")

        async def left() -> bool:
            return settled(await client.cluster.status(), "n2", "n3", "n4")

        await until(left, "the first one is gone")
        await ended(processes.nodes["n1"])
        for node in ("n2", "n3", "n4"):  # they know each other without n1
            processes.nodes[node].kill()
        for node in ("n2", "n3", "n4"):
            processes.nodes[node].start()
        await until(left, "all are back")


async def test_a_founder_that_lost_its_disk_founds_no_second_cluster(cluster: Make) -> None:
    """The first node of a grown cluster starts without its disk and without --join, so it does not
    know of the others. They refuse it, it ends with the remedy, and clients never follow it.
    Started with --join, it is a member again."""
    processes = cluster(nodes=1, flags=["--shards", "4"])
    first = processes.nodes["n1"]
    processes.join("n2")
    processes.join("n3")
    async with Client(processes.addresses) as client, trickle(client) as flow:

        async def whole() -> bool:
            return settled(await client.cluster.status(), "n1", "n2", "n3")

        await until(whole, "there are three")
        identity = client.topology.cluster_id
        assert identity
        assert first.stop() == 0

        async def led() -> bool:
            return client.topology.ready and "n1" not in client.topology.leaders

        await until(led, "others lead")
        shutil.rmtree(first.data_dir)
        first.start()

        async def ended() -> bool:
            return not first.running

        await until(ended, "the rogue ends")
        assert first.process is not None and first.process.returncode == 3
        assert identity in golden(first.text(), "this node belonged.*", hide=identity)
        assert f"identity {identity}" in first.text() and "--join" in first.text()
        assert (client.topology.cluster_id, client.topology.nodes.keys()) == (
            identity,
            {"n1", "n2", "n3"},
        )
        shutil.rmtree(first.data_dir)
        first.argv += ["--join", processes.nodes["n2"].peer_address]
        first.start()
        before = flow.received
        await until(whole, "it is back")
        await until(lambda: flow.received > before, "messages flow")
        assert {processes.topology(node).cluster_id for node in processes.nodes.values()} == {
            identity
        }


async def test_a_node_that_was_away_finds_its_cluster_or_its_end(cluster: Make) -> None:
    """A node that comes back at new addresses, where nobody looks for it, reports itself and is a
    member again. A node that was removed while it was away ends when it comes back, with --join or
    without."""
    processes = cluster(nodes=3, flags=["--shards", "4"])
    moved = processes.join("n4")
    async with Client(processes.addresses) as client, trickle(client):

        async def whole() -> bool:
            return settled(await client.cluster.status(), "n1", "n2", "n3", "n4")

        await until(whole, "there are four")
        assert moved.stop() == 0
        before = moved.address, moved.peer_address
        moved.address, moved.peer_address = (f"127.0.0.1:{port}" for port in free_ports(2))
        moved.argv = [
            dict(zip(before, (moved.address, moved.peer_address), strict=True)).get(word, word)
            for word in moved.argv
        ]
        moved.start()

        async def found() -> bool:
            return client.topology.nodes.get("n4") == moved.address and await whole()

        await until(found, "n4 is back, elsewhere")

        assert moved.stop() == 0
        await client.cluster.remove("n4")

        async def three() -> bool:
            return settled(await client.cluster.status(), "n1", "n2", "n3")

        await until(three, "n4 is none of them")
        moved.start()
        await ended(moved)
        join = moved.argv.index("--join")
        del moved.argv[join : join + 2]
        moved.log.unlink()
        moved.start()
        await ended(moved)


@pytest.mark.long
async def test_a_cluster_is_founded_with_more_nodes_than_voters(cluster: Make) -> None:
    """Seven of eight nodes vote in the meta group, and the eighth is a learner. It still is after a
    restart."""
    processes = cluster(nodes=8, flags=["--shards", "2"], start=False)
    last = processes.nodes["n8"]
    for node in processes.nodes.values():
        node.start()
    async with Client(processes.addresses) as client:

        async def whole() -> bool:
            try:
                found = await client.cluster.status()
            except Unavailable:  # eight processes start slowly on a small machine
                return False
            meta = found.groups[0]
            return settled(found, *processes.nodes) and (len(meta.voters), meta.learners) == (
                7,
                ("n8",),
            )

        await until(whole, "all have the meta group", 120)
        assert last.stop() == 0
        last.start()
        await until(whole, "the last one is back")


async def test_replicas_are_in_different_zones(cluster: Make) -> None:
    """Replicas are spread over the zones that nodes name: once there is a third zone, every shard
    has a replica in each."""
    processes = cluster(nodes=1, flags=["--shards", "4"], start=False)
    processes.nodes["n1"].argv += ["--zone", "a"]
    processes.start()
    async with Client(processes.addresses) as client:
        for node_id, zone in (("n2", "a"), ("n3", "b"), ("n4", "c")):
            processes.join(node_id, "--zone", zone)

        async def apart() -> bool:
            found = await client.cluster.status()
            zones = {n.id: n.zone for n in found.nodes}
            return settled(found, "n1", "n2", "n3", "n4") and all(
                {zones[v] for v in g.voters} == {"a", "b", "c"} for g in found.groups if g.group
            )

        await until(apart, "every shard is in three zones")


async def test_what_must_not_be_is_refused_with_a_remedy(cluster: Make) -> None:
    """The cluster refuses a second node with the same id, a node of another cluster or with another
    number of shards, the return of a removed node, and a removal that would leave too few nodes.
    Each error says what to do."""
    processes = cluster(nodes=3, flags=["--shards", "4"])

    async def ends(node: NodeProcess, says: str) -> None:
        async def ended() -> bool:
            return not node.running

        await until(ended, f"{node.node_id} gives up")
        assert node.process is not None and node.process.returncode == 2
        golden(node.text(), says)

    async with Client(processes.addresses) as client:
        with pytest.raises(InvalidArgument, match="without node 'n1'", check=golden):
            await client.cluster.drain("n1")
        with pytest.raises(NodeNotFound, match="no node 'n9'", check=golden):
            await client.cluster.remove("n9")

        twin = processes.join("n2 twin")
        twin.kill()
        twin.argv[twin.argv.index("n2 twin")] = "n2"
        twin.start()
        await ends(twin, "a node 'n2' is already running.*?node_id")
        del processes.nodes["n2 twin"]

        await ends(
            processes.join("n4", "--cluster", "other"), "this is cluster 'spillway', not 'other'"
        )
        await ends(processes.join("n6", "--shards", "5"), "is 5, but 4 .*?--shards 4")

        processes.join("n5")

        async def four() -> bool:
            return settled(await client.cluster.status(), "n1", "n2", "n3", "n5")

        await until(four, "n5 is one of them")
        await client.cluster.remove("n5")

        async def three() -> bool:
            return settled(await client.cluster.status(), "n1", "n2", "n3")

        await until(three, "n5 is none of them")
        left = processes.nodes["n5"]
        await ended(left)
        left.start()
        await ends(left, "has the data .*?this one")


def test_the_status_of_a_cluster_is_for_people_and_programs(
    cluster: Make, command_line: Callable[..., tuple[int, str, str]]
) -> None:
    """`cluster status` prints a table or JSON, and its exit code says whether something is
    wrong."""
    processes = cluster(nodes=3, flags=["--shards", "4"])

    def spillway(*arguments: str) -> tuple[int, str, str]:
        return command_line("cluster", *arguments, "--address", processes.nodes["n1"].address)

    code, text, _ = spillway("status")
    assert code == 0 and "3 nodes, 4 shards, none moving" in text and "wrong" not in text
    code, text, _ = spillway("status", "-o", "json")
    found: dict[str, Any] = json.loads(text)
    assert code == 0 and [n["id"] for n in found["nodes"]] == ["n1", "n2", "n3"]
    assert [(g["group"], sorted(g["voters"])) for g in found["groups"]] == [
        (g, ["n1", "n2", "n3"]) for g in range(5)
    ]
    code, _, error = spillway("drain", "n2")
    assert code == 2 and "let another node join first" in error
    code, _, error = spillway("remove", "n9", "--yes")
    assert code == 3 and "no node 'n9'" in error
    processes.nodes["n3"].kill()
    code, text, _ = spillway("status")
    assert code == 4 and golden(text, r"wrong: node n3.*\n.*?lost")
    processes.join("n4")
    block_until(lambda: "4 nodes" in spillway("status")[1], processes.nodes["n4"].text)
    code, text, error = spillway("remove", "n3", "--yes")
    assert code == 0 and "has left the cluster" in text, error
    code, text, _ = spillway("status")
    assert code == 0 and "n3" not in text
