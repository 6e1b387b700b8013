"""Tests backups of real clusters that keep serving, and new clusters made from these backups."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from spillway.client import (
    BackupError,
    BackupProgress,
    Client,
    ClusterStatus,
    DeliveryPolicy,
    Destination,
    LeasedRun,
    NackPolicy,
    OutcomeUnknown,
    Route,
    RouteTarget,
    SpillwayError,
    verify_backup,
)

from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses, NodeProcess
from tests.integration.traffic import has_expected_leaders
from tests.integration.warm_commands import first_in
from tests.waiting import until

Make = Callable[..., ClusterProcesses]
SHARDS = 4
FLAGS = ["--shards", str(SHARDS), "--cluster", "first"]
QUEUES = [f"k{k}" for k in range(12)]
# Messages of each queue when the backup begins, and how many of them are acknowledged by then.
BEFORE, ACKED = 30, 10
NOISE_PAUSE_SECONDS = 0.1  # without it, the load takes all the CPU time that there is


async def spillway(*arguments: str) -> tuple[int, str, str]:
    """Runs the command. Returns the exit code, standard output and standard error."""
    process = await asyncio.create_subprocess_exec(
        "spillway",
        *arguments,
        env=first_in(os.environ),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    )
    out, err = await asyncio.wait_for(process.communicate(), 60)
    return process.returncode or 0, out.decode(), err.decode()


async def resume(address: str) -> None:
    """Ends the pause with which a restored cluster starts."""
    code, _, err = await spillway("cluster", "resume", "--yes", "-a", address)
    assert code == 0, err


def settled(found: ClusterStatus, *node_ids: str) -> bool:
    """Returns whether the cluster has exactly these nodes, and every shard has the replicas and the
    leader that it should have."""
    return (
        {n.id for n in found.nodes} == set(node_ids)
        and all(n.reachable for n in found.nodes)
        and not found.moving
        and has_expected_leaders(found)
        and all(len(g.voters) == min(3, len(node_ids)) for g in found.groups if g.group)
    )


@asynccontextmanager
async def noise(client: Client) -> AsyncIterator[list[int]]:
    """Produces and consumes while the block runs: at a destination of its own, and through a route,
    with numbered messages, to a destination that nobody consumes. Yields a list of the numbers up
    to which all copies of the route's messages are acknowledged."""
    copied: list[int] = []

    async def produce() -> None:
        async with client.producer() as producer:
            while True:
                await asyncio.gather(
                    *(producer.send("noise", b"x" * 500, key=key) for key in QUEUES)
                )
                await asyncio.sleep(NOISE_PAUSE_SECONDS)

    async def copy() -> None:
        for n in itertools.count():
            await send(client, "stream", n)
            copied.append(n)
            await asyncio.sleep(NOISE_PAUSE_SECONDS)

    async def consume() -> None:
        async with client.consumer("noise") as consumer:
            async for run in consumer.runs():
                await run.ack()

    tasks = [asyncio.ensure_future(one()) for one in (produce, copy, consume)]
    try:
        yield copied
        assert not any(task.done() for task in tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def send(client: Client, destination: str, *numbers: int) -> None:
    """Sends one message of each number to each queue. Returns once all are acknowledged."""
    async with client.producer() as producer:
        await asyncio.gather(
            *(
                producer.send(destination, b"%d" % n, tenant="acme", key=key)
                for n in numbers
                for key in QUEUES
            )
        )


async def take(
    client: Client, destination: str, count: int, reject: bool = False, run_messages_max: int = 0
) -> list[LeasedRun]:
    """Takes and settles `count` messages, run by run."""
    runs: list[LeasedRun] = []
    async with (
        asyncio.timeout(60),
        client.consumer(destination, run_messages_max=run_messages_max) as consumer,
    ):
        async for run in consumer.runs():
            runs.append(run)
            await (run.messages[0].reject("no good") if reject else run.ack())
            if sum(map(len, runs)) >= count:
                break
    return runs


def numbers(runs: list[LeasedRun]) -> dict[str, list[int]]:
    """Returns what arrived from each queue, in order."""
    found: dict[str, list[int]] = {key: [] for key in QUEUES}
    for run in runs:
        found[run.key].extend(int(p) for p in run.payloads)
    return found


def restored(
    directory: Path, node_id: str, address: NodeProcess, data_dir: Path, *flags: str
) -> NodeProcess:
    """Returns a node that runs on a restored directory, in place of another one."""
    node = NodeProcess(directory, node_id, address.address, address.peer_address, list(flags))
    node.argv[node.argv.index("--data-dir") + 1] = str(data_dir)
    return node


async def test_a_cluster_is_backed_up_under_load_and_restored(
    cluster: Make, tmp_path: Path
) -> None:
    """Everything that was acknowledged before the backup began is in the new cluster, in order and
    once: messages, destinations with their policies, routes, dead letters and gates. Tokens and
    sequences are greater than all that the old cluster gave, even after the backup. Another node
    can join, and gets replicas."""
    processes = cluster(nodes=3, flags=FLAGS)
    backup = tmp_path / "backup"
    policy = DeliveryPolicy(nack_policy=NackPolicy.SKIP, run_messages_max=5, weight=2.0)
    async with Client(processes.addresses) as client:
        for name in ("orders", "copies", "broken", "noise", "streamed"):
            await client.admin.create_destination(Destination(name, policy))
        for source, target in (("events", "copies"), ("stream", "streamed")):
            await client.admin.create_route(Route(source, (RouteTarget(target),)))
        await client.admin.pause("copies", "acme", reason="maintenance")
        async with noise(client) as copied:
            await send(client, "orders", *range(BEFORE))
            await send(client, "events", 7)
            await send(client, "broken", 1)
            await take(client, "broken", len(QUEUES), reject=True)
            counts = dict.fromkeys(QUEUES, 0)
            async with client.consumer("orders", run_messages_max=5) as consumer:
                async for run in consumer.runs():
                    if counts[run.key] < ACKED:
                        counts[run.key] += len(run)
                        await run.ack()
                    else:
                        await run.release()
                    if min(counts.values()) >= ACKED:
                        break
            known = await client.admin.get_destination("orders")
            streamed = len(copied)
            code, out, err = await spillway(
                "backup", str(backup), "-o", "json", "-a", processes.addresses[1]
            )
            assert code == 0, err
        report = json.loads(out)
        assert (report["cluster"], report["shards"], len(report["groups"])) == (
            "first",
            SHARDS,
            SHARDS + 1,
        )
        assert (await spillway("backup", "--verify", str(backup)))[0] == 0
        await send(client, "orders", *range(BEFORE, BEFORE + 5))
        last = {
            run.key: (run.messages[-1].fencing_token, run.messages[-1].sequence)
            for run in await take(client, "orders", len(QUEUES) * (BEFORE - max(counts.values())))
        }
    processes.end()

    code, out, err = await spillway(
        "restore",
        str(backup),
        "--data-dir",
        str(tmp_path / "new"),
        "--node-id",
        "r1",
        "--cluster",
        "second",
    )
    assert code == 0 and "--cluster second --shards 4 --replicas 3" in out, err
    old = processes.nodes["n1"]
    new = ClusterProcesses(tmp_path, 0, ["--shards", str(SHARDS), "--cluster", "second"])
    new.nodes["r1"] = restored(tmp_path, "r1", old, tmp_path / "new", *new.flags)
    try:
        new.start()
        await resume(new.addresses[0])
        async with Client(new.addresses) as client:
            assert {d.name async for d in client.admin.list_destinations()} == {
                "orders",
                "copies",
                "broken",
                "noise",
                "streamed",
            }
            assert (await client.admin.get_destination("orders")) == known
            assert [(r.source, r.targets) async for r in client.admin.list_routes()] == [
                ("events", (RouteTarget("copies"),)),
                ("stream", (RouteTarget("streamed"),)),
            ]
            assert [(g.tenant, g.reason) async for g in client.admin.list_gates("copies")] == [
                ("acme", "maintenance")
            ]
            assert (await client.admin.destination_stats("copies")).messages == len(QUEUES)
            assert sorted(
                [d.key async for d in client.admin.list_dead_letters("broken")]
            ) == sorted(QUEUES)
            stats = await client.admin.destination_stats("orders")
            assert (stats.messages, stats.acked_total) == (
                sum(BEFORE - n for n in counts.values()),
                sum(counts.values()),
            )
            await client.admin.resume("copies", "acme")
            await send(client, "events", 8)
            assert numbers(await take(client, "copies", 2 * len(QUEUES))) == {
                key: [7, 8] for key in QUEUES
            }
            # The copies of a route are in other shards, which were saved at other moments. No
            # acknowledged copy may be lost, none may be there twice, and new copies must not be
            # taken for old ones.
            await send(client, "stream", *range(10**6, 10**6 + 20))
            found = numbers(
                await take(
                    client, "streamed", (await client.admin.destination_stats("streamed")).messages
                )
            )
            assert all(
                came == sorted(set(came))
                and set(came) >= {*range(streamed), *range(10**6, 10**6 + 20)}
                for came in found.values()
            )

            joined = new.join("r2")

            async def grown() -> bool:
                return settled(await client.cluster.status(), "r1", "r2")

            await until(grown, "r2 has replicas")
            assert joined.running
            await send(client, "orders", 1000)
            runs = await take(client, "orders", stats.messages + len(QUEUES))
            assert numbers(runs) == {key: [*range(n, BEFORE), 1000] for key, n in counts.items()}
            for run in runs:
                assert run.messages[0].fencing_token > last[run.key][0]
                assert int(run.payloads[-1]) != 1000 or run.messages[-1].sequence > last[run.key][1]
            assert (await client.admin.destination_stats("orders")).messages == 0
    finally:
        new.end()


async def test_a_backup_outlives_the_leaders_of_its_groups(cluster: Make, tmp_path: Path) -> None:
    """If a node dies while its shards are being backed up, they are read from their next leaders,
    and the backup is complete."""
    processes = cluster(nodes=3, flags=FLAGS)
    async with Client(processes.addresses) as client:
        await send(client, "d", *range(5))
        victim = processes.leader(SHARDS)

        def kill(progress: BackupProgress) -> None:
            if progress.groups_done == 1 and victim.running:
                victim.kill()

        made = await client.cluster.back_up(tmp_path / "b", on_progress=kill)
        assert not victim.running and verify_backup(tmp_path / "b") == made
    processes.end()
    code, _, err = await spillway(
        "restore",
        str(tmp_path / "b"),
        "--data-dir",
        str(tmp_path / "new"),
        "--node-id",
        victim.node_id,
    )
    assert code == 0, err
    node = processes.nodes[victim.node_id] = restored(
        tmp_path, victim.node_id, victim, tmp_path / "new", *FLAGS
    )
    node.start()
    await resume(node.address)
    async with Client(node.address) as client:
        assert numbers(await take(client, "d", 5 * len(QUEUES))) == {
            key: [*range(5)] for key in QUEUES
        }


async def test_producers_and_consumers_live_through_a_restore(
    cluster: Make, tmp_path: Path
) -> None:
    """After a restore an idempotent producer continues where it was, and nothing that the backup
    has is stored twice. A producer that has sent more than the backup has is told so. A consumer
    gets again what it held, and cannot settle with its old lease."""
    processes = cluster(nodes=1, flags=FLAGS)
    node = processes.nodes["n1"]
    async with Client(processes.addresses) as client, client.producer(producer_id="p") as producer:
        for n in range(3):
            await producer.send("d", b"%d" % n, key="k")
        held = client.consumer("d", lease_seconds=60, run_messages_max=1)
        async with held:
            run = await anext(aiter(held.runs()))
            assert (await spillway("backup", str(tmp_path / "b"), "-a", node.address))[0] == 0
            node.kill()
            code, _, err = await spillway(
                "restore", str(tmp_path / "b"), "--data-dir", str(tmp_path / "new")
            )
            assert code == 0, err
            again = processes.nodes["n1"] = restored(tmp_path, "n1", node, tmp_path / "new", *FLAGS)
            again.start()
            await resume(again.address)
            await producer.send("d", b"3", key="k")
            await run.ack()  # the lease was alive when the backup was made, and still is
        assert [int(r.payloads[0]) for r in await take(client, "d", 3, run_messages_max=1)] == [
            1,
            2,
            3,
        ]

        # From here on, the backup is too old for this producer.
        again.kill()
        code, _, err = await spillway(
            "restore", str(tmp_path / "b"), "--data-dir", str(tmp_path / "newer")
        )
        assert code == 0, err
        last = processes.nodes["n1"] = restored(tmp_path, "n1", node, tmp_path / "newer", *FLAGS)
        last.start()
        with pytest.raises(OutcomeUnknown):
            await producer.send("d", b"4", key="k")


async def test_imported_write_keys_outlast_a_restore_and_a_lost_key_is_put_back(
    cluster: Make, tmp_path: Path
) -> None:
    processes = cluster(nodes=1, flags=FLAGS)
    node = processes.nodes["n1"]

    async def import_all(client: Client) -> list[Any]:
        return await asyncio.gather(
            *(client.admin.import_write_key("d", f"t{n}", f"key{n:07}") for n in range(200))
        )

    async with Client(node.address) as client:
        await client.admin.create_destination("d")
        first = await import_all(client)
        await client.cluster.back_up(tmp_path / "b")
        lost, secret = await client.admin.create_write_key("d", "acme")
    node.kill()
    code, _, err = await spillway(
        "restore", str(tmp_path / "b"), "--data-dir", str(tmp_path / "new")
    )
    assert code == 0, err
    again = processes.nodes["n1"] = restored(tmp_path, "n1", node, tmp_path / "new", *FLAGS)
    again.start()
    async with Client(again.address) as client:
        assert await import_all(client) == [(key, False) for key, _ in first]
        back, created = await client.admin.import_write_key("d", "acme", secret)
        assert created and back is not None and back.token_id == lost.token_id


async def test_a_backup_leaves_the_node_its_disk(
    cluster: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When the disk has no more than the node needs, the backup stops and removes its files."""
    processes = cluster(nodes=1, flags=[*FLAGS, "--disk-free-bytes-min", str(1 << 20)])
    async with Client(processes.addresses) as client, client.producer() as producer:
        await producer.send("d", bytes(100_000))
        disk = SimpleNamespace(free=1 << 30)
        monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)

        def fill(progress: BackupProgress) -> None:
            if progress.groups_done == SHARDS:
                disk.free = (2 << 20) + 150_000  # too little for the backlog to grow

        with pytest.raises(BackupError, match="must stay free"):
            await client.cluster.back_up(tmp_path / "b", on_progress=fill)
    assert not list((tmp_path / "b").iterdir())


async def test_the_founders_are_several(cluster: Make, tmp_path: Path) -> None:
    """The restored node can also be started with a list of all members, as deployments do. The
    others start empty, and recover from it like nodes that lost their disk."""
    one = cluster(nodes=1, flags=FLAGS)
    async with Client(one.addresses) as client:
        await send(client, "d", *range(5))
        assert (await spillway("backup", str(tmp_path / "b"), "-a", one.addresses[0]))[0] == 0
    one.end()
    three = cluster(nodes=3, flags=FLAGS, start=False)
    code, _, err = await spillway(
        "restore",
        str(tmp_path / "b"),
        "--data-dir",
        str(three.nodes["n2"].data_dir),
        "--node-id",
        "n2",
    )
    assert code == 0, err
    for node in three.nodes.values():
        node.start()
    async with Client(three.addresses) as client:

        async def grown() -> bool:
            try:
                return settled(await client.cluster.status(), "n1", "n2", "n3")
            except SpillwayError:
                return False

        await until(grown, "all three have replicas")
        await resume(three.addresses[0])
        three.nodes["n2"].kill()  # the others have everything that it had
        assert numbers(await take(client, "d", 5 * len(QUEUES))) == {
            key: [*range(5)] for key in QUEUES
        }


async def test_wrong_use_is_refused(cluster: Make, tmp_path: Path) -> None:
    """`restore` refuses to overwrite the data of a running node, and to use a damaged backup or
    something else. `backup` refuses to overwrite anything. Each error gives the reason and the
    remedy."""
    processes = cluster(nodes=1, flags=FLAGS)
    node = processes.nodes["n1"]
    backup = str(tmp_path / "b")

    async def refused(*arguments: str) -> str:
        code, out, err = await spillway(*arguments)
        assert code == 2 and not out, (code, out, err)
        return err

    assert "is not a complete backup" in await refused(
        "restore", str(tmp_path), "--data-dir", str(tmp_path / "x")
    )
    assert (await spillway("backup", backup, "-a", node.address))[0] == 0
    golden(await refused("backup", backup, "-a", node.address), "is not empty.*")
    text = await refused("restore", backup, "--data-dir", str(node.data_dir))
    golden(text, "has the data.*")
    assert node.running and not (tmp_path / "x").exists()
    file = tmp_path / "b" / "meta.group"
    content = bytearray(file.read_bytes())
    content[len(content) // 2] ^= 1
    file.write_bytes(content)
    assert "meta.group is damaged" in await refused(
        "restore", backup, "--data-dir", str(tmp_path / "x")
    )
    code, _, err = await spillway("backup", "--verify", backup)
    assert code == 1 and "meta.group is damaged" in err
    code, _, err = await spillway("serve", "--data-dir", str(tmp_path / "x"), *FLAGS)
    assert code == 3 and golden(err, "holds an unfinished restore.*")
