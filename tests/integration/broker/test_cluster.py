"""Tests real clusters whose nodes are killed and stopped: all that was acknowledged is
there, in order."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.client import Client
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub
from spillway.v1.message_pb2 import ERROR_CODE_UNAVAILABLE
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_REJECT,
    LeasedRun,
    Settlement,
)

from tests.integration.cluster_process import ClusterProcesses, NodeProcess
from tests.integration.plain_client import CALL_SECONDS, lease, leases, produce, record, settle
from tests.integration.traffic import whole_stats
from tests.waiting import block_until

Make = Callable[..., ClusterProcesses]
LONG_LEASE = Duration(seconds=600)  # outlasts any test


def put(channel: grpc.Channel, destination: str, first: int, count: int, key: str = "k") -> None:
    """Sends numbered messages to one queue. Waits until each is stored before it sends the next."""
    for n in range(first, first + count):

        def stored(n: int = n) -> bool:
            # The producer's sequence makes repetitions harmless.
            response = produce(
                channel,
                record(destination, key=key, payload=str(n).encode(), producer_sequence=n + 1),
                producer_id=f"{destination}-{key}",
            )
            assert all(e.code == ERROR_CODE_UNAVAILABLE for e in response.errors), response.errors
            return not response.errors

        block_until(stored, f"{destination} {n} stored")


def ack(channel: grpc.Channel, run: LeasedRun) -> None:
    """Settles a whole run. Repeats that until the run is settled."""
    settlement = Settlement(
        shard=run.shard,
        fencing_token=run.fencing_token,
        sequence=run.messages[-1].sequence,
        outcome=OUTCOME_ACK,
    )

    def settled() -> bool:
        response = settle(channel, settlement)
        assert all(e.code == ERROR_CODE_UNAVAILABLE for e in response.errors), response.errors
        return not response.errors

    block_until(settled, "settled")


def drain(channel: grpc.Channel, destination: str, count: int) -> list[bytes]:
    """Takes and acknowledges `count` messages."""
    got: list[bytes] = []
    while len(got) < count:
        run = lease(channel, destination, run_messages_max=1)
        got += [m.message.payload for m in run.messages]
        ack(channel, run)
    return got


def numbers(first: int, count: int) -> list[bytes]:
    """Returns the payloads of `put`."""
    return [str(n).encode() for n in range(first, first + count)]


def stats(channel: grpc.Channel, name: str) -> admin.DestinationStats:
    """Returns the counts of a destination."""
    return (
        AdminServiceStub(channel)
        .GetDestinationStats(admin.GetDestinationStatsRequest(name=name), timeout=CALL_SECONDS)
        .stats
    )


def groups(node: NodeProcess) -> dict[int, pb.GroupStatus]:
    """Returns a node's replicas, or nothing if the node does not answer."""
    try:
        with grpc.insecure_channel(node.address) as channel:
            answer = ClusterServiceStub(channel).GetNodeStatus(pb.GetNodeStatusRequest(), timeout=5)
        return {g.group: g for g in answer.groups}
    except grpc.RpcError:
        return {}


def level(processes: ClusterProcesses) -> bool:
    """Returns whether all running nodes are ordinary members with the same applied indexes."""
    found = [groups(n) for n in processes.nodes.values() if n.running]
    if not all(found) or any(
        g.role not in ("leader", "follower") for f in found for g in f.values()
    ):
        return False
    return len({tuple((n, g.applied_index) for n, g in sorted(f.items())) for f in found}) == 1


@pytest.mark.long
def test_a_node_that_is_far_behind_catches_up_by_snapshot(cluster: Make) -> None:
    """A node that was away for longer than the log is kept takes a snapshot of the shard, with its
    leases and dead letters. It then has all data when another node dies."""
    processes = cluster(nodes=3)
    n1, _, n3 = processes.nodes.values()
    body = b"x" * 64_000
    with grpc.insecure_channel(n1.address) as channel:
        put(channel, "far", 0, 4)
        n3.kill()
        shard = 0

        def fill(n: int) -> int:
            """Produces 3 MiB to another destination. Returns how many messages were refused."""
            response = produce(
                channel, *(record("ballast", key=f"other{n}-{i}", payload=body) for i in range(48))
            )
            return len(response.errors)

        held = lease(channel, "far", run_messages_max=1, lease_duration=LONG_LEASE)
        shard = held.shard
        for n in range(24):
            block_until(lambda n=n: fill(n) == 0, "filled")  # type: ignore[misc]
        block_until(
            lambda: all(g.log_first_index > 2 for n, g in groups(n1).items() if n),
            "the log of every shard moved on",
        )
        n3.start()
        block_until(lambda: level(processes), "n3 is level")
        assert "installed a snapshot" in n3.text()
        n1.kill()
    with grpc.insecure_channel(n3.address) as channel:
        block_until(
            lambda: all(s.leader in ("n2", "n3") for s in processes.topology(n3).shards), "leaders"
        )
        assert held.shard == shard
        ack(channel, held)
        block_until(lambda: stats(channel, "ballast").messages >= 24 * 48, "counted")
        assert drain(channel, "far", 3) == numbers(1, 3)
        assert {
            run.messages[0].message.payload
            for run in leases(channel, "ballast", 12, run_messages_max=1)
        } == {body}


def test_plain_clients_are_served_while_a_leader_hangs(cluster: Make) -> None:
    """A leader that is stopped by SIGSTOP keeps its connections open and says nothing. Other nodes
    pass requests on to the next leader, so plain clients wait neither for its credit nor for its
    answers."""
    running = cluster(3)
    leader, other = running.nodes["n1"], running.nodes["n2"]
    keys = [str(k) for k in range(16)]  # enough for most shards
    with grpc.insecure_channel(other.address) as channel:
        for key in keys:
            put(channel, "d", 0, 1, key)
        with leader.frozen():
            for key in keys:
                put(channel, "d", 1, 1, key)
            got: dict[str, list[bytes]] = {key: [] for key in keys}
            while any(len(payloads) < 2 for payloads in got.values()):
                run = lease(channel, "d")
                got[run.key] += [m.message.payload for m in run.messages]
                ack(channel, run)
    assert all(payloads == [b"0", b"1"] for payloads in got.values())


@pytest.mark.long
async def test_all_nodes_killed_under_load_lose_nothing_and_store_nothing_twice(
    cluster: Make,
) -> None:
    """All nodes are killed at once while a client produces. The client continues when they are
    back. Every message is stored once and in order, although nobody knew which requests under way
    had been stored."""
    processes = cluster(nodes=3)
    keys, each = 20, 60
    async with Client(processes.addresses) as client:
        async with client.producer() as producer:
            sends = []
            for n in range(keys * each):
                sends.append(
                    asyncio.ensure_future(
                        producer.send("load", b"%d" % n, tenant="t", key=f"k{n % keys}")
                    )
                )
                if n % keys == 0:
                    await asyncio.sleep(0.005)  # spreads the load; no outcome depends on it
                if n == keys * each // 2:
                    await sends[n // 2]
                    for node in processes.nodes.values():
                        node.kill()
                    for node in processes.nodes.values():
                        node.start()
            await asyncio.wait_for(asyncio.gather(*sends), 40)
        got: dict[str, list[int]] = {}
        async with asyncio.timeout(30), client.consumer("load") as consumer:
            async for run in consumer.runs():
                got.setdefault(run.key, []).extend(int(p) for p in run.payloads)
                await run.ack()
                if sum(map(len, got.values())) >= keys * each:
                    break
        counts = await whole_stats(client, "load")
    assert got == {f"k{k}": list(range(k, keys * each, keys)) for k in range(keys)}
    assert (counts.enqueued_total, counts.messages) == (keys * each, 0)


@pytest.mark.parametrize("kill", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_restart_keeps_queues_leases_gates_and_dead_letters(cluster: Make, kill: bool) -> None:
    """After a restart of a cluster of one node, planned or not, a live lease still excludes others
    and can be settled. Dead letters are still listed, and the rest of the queue keeps its order."""
    processes = cluster()
    node = processes.nodes["n1"]
    with grpc.insecure_channel(node.address) as channel:
        put(channel, "keep", 0, 5)
        put(channel, "keep", 0, 1, key="dead")
        first = lease(channel, "keep", run_messages_max=1, lease_duration=LONG_LEASE)
        second = lease(channel, "keep", run_messages_max=1, lease_duration=LONG_LEASE)
        held, rejected = (first, second) if first.key == "k" else (second, first)
        assert not settle(
            channel,
            Settlement(
                shard=rejected.shard,
                fencing_token=rejected.fencing_token,
                sequence=rejected.messages[0].sequence,
                outcome=OUTCOME_REJECT,
                reason="no such user",
            ),
        ).errors
    node.kill() if kill else node.stop()
    node.start()
    processes.wait_ready()
    with grpc.insecure_channel(node.address) as channel:
        counts = stats(channel, "keep")
        assert (counts.messages, counts.leased, counts.dead_letters, counts.enqueued_total) == (
            5,
            1,
            1,
            6,
        )
        letters = all_dead_letters(channel, "keep")
        assert [(d.key, d.reason, d.attempts, d.message.payload) for d in letters] == [
            ("dead", "no such user", 1, b"0")
        ]
        ack(channel, held)
        assert drain(channel, "keep", 4) == numbers(1, 4)


def all_dead_letters(
    channel: grpc.Channel, destination: str, **fields: Any
) -> list[admin.DeadLetter]:
    """Returns the dead letters of all pages."""
    found: list[admin.DeadLetter] = []
    token = ""
    while True:
        page = AdminServiceStub(channel).ListDeadLetters(
            admin.ListDeadLettersRequest(destination=destination, page_token=token, **fields),
            timeout=CALL_SECONDS,
        )
        found += page.dead_letters
        token = page.next_page_token
        if not token:
            return found


def test_dead_letters_of_all_nodes_are_listed_page_by_page(cluster: Make) -> None:
    """Any node lists the dead letters of all nodes. Each is listed once, however small the pages
    are, with tenant, key, reason and message. The list can be limited to one tenant."""
    processes = cluster(nodes=3)
    wanted = {(f"t{i % 2}", f"k{i}", b"%d" % i) for i in range(12)}
    with grpc.insecure_channel(processes.addresses[0]) as channel:
        assert not produce(
            channel, *(record("dead", tenant=t, key=k, payload=p) for t, k, p in sorted(wanted))
        ).errors
        for run in leases(channel, "dead", len(wanted)):
            assert not settle(
                channel,
                Settlement(
                    shard=run.shard,
                    fencing_token=run.fencing_token,
                    outcome=OUTCOME_REJECT,
                    sequence=run.messages[0].sequence,
                    reason=f"no {run.key}",
                ),
            ).errors
    for address in processes.addresses:
        with grpc.insecure_channel(address) as channel:
            for size in (1, 5, 100):
                letters = all_dead_letters(channel, "dead", page_size=size)
                assert len(letters) == len(wanted)
                assert {(d.tenant, d.key, d.message.payload) for d in letters} == wanted
                assert {(d.reason, d.attempts) for d in letters} == {
                    (f"no {k}", 1) for _, k, _ in wanted
                }
            assert {d.tenant for d in all_dead_letters(channel, "dead", tenant="t1")} == {"t1"}
