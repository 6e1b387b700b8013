"""Tests that no version gives a plain consumer the fields that the other has hidden."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import count

from spillway.client import Client, Destination, Endpoint, HttpTarget, Tenant
from spillway.contract.hashing import queue_key, shard_of

from tests.integration.cluster_process import ClusterProcesses
from tests.upgrade.processes import at_level, exchange
from tests.upgrade.release import Release
from tests.waiting import until

URL = "http://127.0.0.1:1/"  # No dispatcher runs.
EVENT = b'{"type": "track", "event": "Paid", "userId": "ada", "properties": {"card": "4111"}}'
PLAN = '{"events": {"Paid": {}}}'
SHARDS = (1, 2, 3)
Queue = tuple[str, str, int]  # destination, tenant, shard


async def hide(client: Client, writer: str) -> list[Queue]:
    """Protects events in each way there is. Returns a queue in each shard for each way. They have
    different tenants, because a withheld lease trips the circuit breaker of its tenant."""
    admin, shared, own = client.admin, f"{writer}-shared", f"{writer}-own"
    await admin.create_destination(
        Destination(shared, http=HttpTarget(URL, drop_fields=("properties.card",)))
    )
    await admin.create_destination(Destination(own, http=HttpTarget(URL)))
    queues = []
    for shard in SHARDS:
        hashed, planned = f"hashed-{shard}", f"{writer}-planned-{shard}"
        await admin.update_tenants(own, [Tenant(hashed, Endpoint(hash_fields=("userId",)))])
        await admin.set_plan(planned, PLAN)
        queues += [(shared, f"any-{shard}", shard), (own, hashed, shard), (own, planned, shard)]
    return queues


def key_of(destination: str, tenant: str, shard: int) -> str:
    """Returns an ordering key whose queue is in a shard."""
    return next(
        key
        for key in map(str, count())
        if shard_of(queue_key(destination, tenant, key), len(SHARDS)) == shard
    )


async def test_a_plain_consumer_gets_no_hidden_field(
    previous: Release, cluster: Callable[..., ClusterProcesses]
) -> None:
    """Each version stores rules while it runs alone, so it is certain which has written them. Then
    both lead shards. The release finds rules only by the markers of `contract.http.guard`."""
    processes = cluster("--feature-level-max", str(previous.level))
    hidden: list[Queue] = []
    for writer, env in (("old", previous.env), ("new", {})):
        for node in processes.nodes.values():
            node.env = env
        await asyncio.to_thread(processes.start)
        async with Client(processes.addresses) as client:
            await at_level(client, previous.level)
            hidden += await hide(client, writer)
        if writer == "old":
            for node in processes.nodes.values():
                assert await asyncio.to_thread(node.stop) == 0, node.text()
    previous.run(processes.nodes["n1"])
    await exchange(processes, processes.nodes["n1"])

    plain = [("old-own", "plain", shard) for shard in SHARDS]
    received: list[str] = []
    async with Client(processes.addresses) as client, client.producer() as producer:
        for queue in (*hidden, *plain):
            await producer.send(queue[0], EVENT, tenant=queue[1], key=key_of(*queue))

        async def consume() -> None:
            async with client.consumer("*-*") as consumer:
                async for message in consumer:
                    async with message:
                        received.append(message.tenant)

        async def is_decided() -> bool:
            """Returns whether each leader has delivered or withheld its messages."""
            assert set(received) <= {"plain"}
            for queue in list(hidden):
                told = await client.admin.explain(queue[0], queue[1], key_of(*queue))
                if "this consumer cannot" in str(told):
                    hidden.remove(queue)
            return not hidden and len(received) == len(plain)

        consuming = asyncio.create_task(consume())
        try:
            await until(is_decided, "each message is delivered or withheld")
        finally:
            consuming.cancel()
            await asyncio.wait([consuming])
    assert received == ["plain"] * len(plain)
