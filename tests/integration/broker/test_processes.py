"""Tests nodes of several processes, for real: how they start, die, stop, and change their
number."""

from __future__ import annotations

import asyncio
import json
import shutil
import signal
import urllib.request
from pathlib import Path

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from spillway.client import Client, Record, TokenScope
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, Settlement

from testkit import signals
from testkit.ports import free_ports
from tests.golden import golden
from tests.integration.certificates import SecureCluster
from tests.integration.plain_client import lease, produce, record, settle
from tests.integration.stops import stop_times
from tests.integration.traffic import pids, settled, traffic
from tests.waiting import until


async def well(client: Client, *nodes: str) -> None:
    found = None

    async def so() -> bool:
        nonlocal found
        found = await client.cluster.status()
        return settled(found, *nodes) and all(
            process.reachable for node in found.nodes for process in node.processes
        )

    await until(so, lambda: f"all processes are well; the last status was {found}")


async def test_a_directory_opens_with_any_number_of_processes(cluster) -> None:
    """Messages stay, in order, while a node goes from one process to many and back, also after
    kills."""
    nodes = cluster(1, ["--shards", "6", "--processes", "4"], start=False)
    node, counts = nodes.nodes["n1"], (1, 4, 3, 1)
    for turn, count in enumerate(counts):
        node.argv[-1] = str(count)
        await asyncio.to_thread(nodes.start)
        async with Client(node.address) as client, client.producer() as producer:
            await producer.send_many([Record("d", b"%d" % turn, key=str(key)) for key in range(50)])
            assert len(await pids(client)) == count
        assert await asyncio.to_thread(node.kill if turn % 2 else node.stop) == (
            -signal.SIGKILL if turn % 2 else 0
        )
    assert sorted(path.name for path in node.data_dir.iterdir()) == [
        "history",
        "log",
        "log.synced",
        "node.json",
        "state",
    ]

    await asyncio.to_thread(nodes.start)
    got: dict[str, list[bytes]] = {}
    async with Client(node.address) as client, client.consumer("d") as consumer:
        while sum(map(len, got.values())) < 50 * len(counts):
            run = await consumer.next_run(30)
            got.setdefault(run.key, []).extend(run.payloads)
            run.ack()
    assert got == {str(key): [b"0", b"1", b"2", b"3"] for key in range(50)}


async def test_a_process_that_dies_is_started_again_without_the_others(cluster) -> None:
    """Clients notice nothing. Probes, metrics and logs cover all processes, and one address is
    enough for a plain client."""
    probes, metrics = (f"127.0.0.1:{port}" for port in free_ports(2))
    nodes = await asyncio.to_thread(
        cluster,
        1,
        [
            "--processes",
            "5",
            "--shards",
            "5",
            "--probe-listen",
            probes,
            "--metrics-listen",
            metrics,
            "--log-format",
            "json",
        ],
    )
    node = nodes.nodes["n1"]
    with grpc.insecure_channel(node.address) as channel:
        shards = set()
        for key in range(12):
            assert not produce(channel, record(f"plain{key}", key=str(key))).errors
            run = lease(channel, f"plain{key}")
            shards.add(run.shard)
            assert not settle(
                channel,
                Settlement(
                    shard=run.shard,
                    fencing_token=run.fencing_token,
                    sequence=run.messages[0].sequence,
                    outcome=OUTCOME_ACK,
                ),
            ).errors
    assert len(shards) > 2

    async with Client(node.address) as client, traffic(client):
        for victim in ("n1/2", "n1"):
            before = await pids(client)
            await asyncio.to_thread(signals.kill, before[victim])
            await well(client, "n1")
            assert [name for name, pid in (await pids(client)).items() if pid != before[name]] == [
                victim
            ]

        async def ready() -> bool:
            async with grpc.aio.insecure_channel(probes) as channel:
                answer = await health_pb2_grpc.HealthStub(channel).Check(
                    health_pb2.HealthCheckRequest(service="readiness")
                )
            return answer.status == answer.SERVING

        await until(ready, "the node is ready")
        last = await pids(client)

    text = (
        urllib.request.build_opener(urllib.request.ProxyHandler({}))
        .open(f"http://{metrics}/metrics")
        .read()
        .decode()
    )
    assert all(f'\nprocess_open_fds{{process="{number}"}} ' in text for number in range(5))
    assert (
        text.count("\nspillway_node_info{") == text.count("# TYPE process_open_fds ") == 1
        and "\nspillway_processes 5\n" in text
    )
    assert await asyncio.to_thread(node.stop) == 0
    assert not any(Path(f"/proc/{pid}").exists() for pid in last.values())
    lines = [json.loads(line) for line in node.text().splitlines() if line.startswith("{")]
    assert {line.get("process") for line in lines if line["message"] == "stopped"} == {
        None,
        *"01234",
    }
    golden("\n".join(line["message"] for line in lines), "(?m)^process n1/2 was killed.*")

    shutil.rmtree(node.data_dir / "process-3")
    node.start()
    assert (
        await asyncio.to_thread(node.wait) == 3
        and "process-3/log is missing or empty" in node.text()
    )


async def test_a_node_under_load_ends_on_sigterm(tmp_path: Path) -> None:
    assert len(await stop_times(tmp_path, 1)) == 1


async def test_nodes_with_different_numbers_of_processes(cluster) -> None:
    """Such nodes join, recover from a lost disk and are removed. Unless it is told one, a node
    takes its cluster's number of shards."""
    nodes = await asyncio.to_thread(cluster, 1, ["--processes", "3", "--shards", "3"])
    del nodes.flags[:]
    async with Client(nodes.addresses) as client, traffic(client, queues=6, pause=0.5):
        second, third = nodes.join("n2", "--processes", "2"), nodes.join("n3", "--processes", "2")
        nodes.join("n4")
        await well(client, "n1", "n2", "n3", "n4")
        assert sorted(await pids(client)) == [
            "n1",
            "n1/1",
            "n1/2",
            "n2",
            "n2/1",
            "n3",
            "n3/1",
            "n4",
        ]

        assert await asyncio.to_thread(second.stop) == 0
        shutil.rmtree(second.data_dir)
        second.start()
        await client.cluster.remove("n3")
        await well(client, "n1", "n2", "n4")
        assert await asyncio.to_thread(third.wait) == 0


async def test_processes_share_their_nodes_certificates_and_tokens(tmp_path: Path) -> None:
    """With TLS and tokens, every process serves clients and talks to other nodes under its node's
    name."""
    nodes = SecureCluster(tmp_path, 2, ["--processes", "2", "--shards", "4"])
    try:
        await asyncio.to_thread(nodes.start)
        async with Client(
            nodes.addresses, token_file=str(nodes.admin_token_file), **nodes.trust
        ) as admin:
            _, token = await admin.admin.create_token(
                "all", [TokenScope(action, "*") for action in ("produce", "lease", "admin")]
            )
        async with Client(nodes.addresses, token=token, **nodes.trust) as client, traffic(client):
            await well(client, "n1", "n2")
            assert len(await pids(client)) == 4
    finally:
        nodes.end()
