"""Tests the client against real nodes that are killed, restarted, stopped and frozen."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Any

import pytest
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    NackPolicy,
    Record,
    Reject,
    Retry,
    SendTimeout,
    StaleLease,
    sync,
)

from tests.integration.traffic import whole_stats
from tests.waiting import until

Cluster = Callable[..., Any]


async def receive(
    client: Client, destination: str, wanted: dict[str, int], seconds: float = 60.0, **options: Any
) -> dict[str, list[int]]:
    """Consumes until every key had its number of distinct messages. Returns the payloads of each
    key, as numbers, in order of delivery."""
    got: dict[str, list[int]] = defaultdict(list)
    async with asyncio.timeout(seconds), client.consumer(destination, **options) as consumer:
        async for run in consumer.runs():
            numbers = [int(p) for p in run.payloads]
            try:
                await run.ack()
            except StaleLease:
                pass
            got[run.key] += numbers
            if all(len(set(got[key])) == count for key, count in wanted.items()):
                return got
    raise AssertionError("the consumer ended")


def test_one_node_produces_and_consumes(cluster: Cluster) -> None:
    """A message arrives with everything that it carries. Retries, dead letters and gaps work as
    documented."""
    nodes = cluster(1)

    async def main() -> None:
        async with Client(nodes.addresses) as client:
            await client.wait_ready(10)
            await client.admin.create_destination(
                Destination(
                    "d",
                    DeliveryPolicy(
                        nack_policy=NackPolicy.BLOCK_UNTIL, attempts_max=3, lease_seconds=5.0
                    ),
                )
            )
            async with (
                client.producer() as producer,
                client.consumer("d", credit_messages=8) as consumer,
            ):
                receipts = await producer.send_many(
                    [Record("d", b"%d" % i, "t", "k", {"n": str(i)}, f"id{i}") for i in range(20)]
                )
                assert [r.sequence for r in receipts] == sorted({r.sequence for r in receipts})
                first, again = [await producer.send("once", b"x", dedup_id="1") for _ in range(2)]
                assert not first.duplicate and again == first._replace(duplicate=True)
                seen = []
                async for message in consumer:
                    async with message:
                        number = int(message.payload)
                        seen.append((number, message.attempt))
                        assert (message.headers["n"], message.id) == (str(number), f"id{number}")
                        if number == 3 and message.attempt < 3:
                            raise Retry(delay=0.01)
                        if number == 5:
                            raise Reject("never")
                        if number == 6:
                            assert message.gap is not None and message.gap.count == 1
                    if number == 19:
                        break
                assert seen == [
                    (0, 1),
                    (1, 1),
                    (2, 1),
                    (3, 1),
                    (3, 2),
                    (3, 3),
                    *[(i, 1) for i in range(4, 20)],
                ]
            (dead,) = [one async for one in client.admin.list_dead_letters("d")]
            assert (dead.payload, dead.reason, dead.tenant) == (b"5", "never", "t")
            stats = await whole_stats(client, "d")
            assert (stats.messages, stats.leased, stats.enqueued_total, stats.dead_letters) == (
                0,
                0,
                20,
                1,
            )

    asyncio.run(main())


def test_the_client_for_threads_against_a_node(cluster: Cluster) -> None:
    """Programs without asyncio can produce and consume with `spillway.client.sync`."""
    nodes = cluster(1)
    with sync.Client(nodes.addresses) as client:
        client.wait_ready(10)
        with client.producer() as producer:
            producer.send_many([Record("d", b"%d" % i) for i in range(10)])
        with client.consumer("d") as consumer:
            got = []
            for message in consumer:
                with message:
                    got.append(int(message.payload))
                if len(got) == 10:
                    break
        assert got == list(range(10))
        assert client.admin.destination_stats("d").messages == 0


@pytest.mark.parametrize("credit", [1, pytest.param(64, marks=pytest.mark.long)])
def test_credit_is_shared_by_three_nodes(cluster: Cluster, credit: int) -> None:
    """All queues drain, in order, whether a consumer has more or less credit than there are nodes.
    Nothing stays leased or unsettled."""
    nodes = cluster(3)

    async def main() -> None:
        async with Client(nodes.addresses[:1]) as client:
            await client.wait_ready(10)
            assert len(client.topology.nodes) == 3
            async with client.producer() as producer:
                await producer.send_many(
                    [Record("d", b"%d" % i, key=str(k)) for i in range(6) for k in range(12)]
                )
            got = await receive(
                client,
                "d",
                {str(k): 6 for k in range(12)},
                credit_messages=credit,
                run_messages_max=2,
            )
            assert all(numbers == list(range(6)) for numbers in got.values())
            stats = await whole_stats(client, "d")
            assert (stats.messages, stats.leased, stats.acked_total) == (0, 0, 72)
            assert stats.expired_total == stats.retried_total == 0

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.long
def test_a_killed_node_costs_nothing_but_time(cluster: Cluster) -> None:
    """Each node in turn is killed and restarted under load. Every acknowledged record arrives once
    and in order, and nothing has to wait for a lease to expire."""
    nodes = cluster(3)
    keys = [str(k) for k in range(10)]

    async def main() -> None:
        async with Client(nodes.addresses) as client:
            await client.wait_ready(10)
            sent = dict.fromkeys(keys, 0)
            stop = asyncio.Event()

            async def feed() -> None:
                async with client.producer() as producer:
                    while not stop.is_set():
                        await producer.send_many(
                            [Record("d", b"%d" % sent[k], key=k) for k in keys]
                        )
                        for k in keys:
                            sent[k] += 1
                        await asyncio.sleep(0.005)

            async def flowing() -> None:
                before = dict(sent)
                await until(
                    lambda: all(len(got[k]) > before[k] + 20 for k in keys), "every queue moves"
                )

            async def trouble() -> None:
                for name in ("n1", "n2"):
                    await flowing()
                    await asyncio.to_thread(nodes.nodes[name].kill)
                    await flowing()
                    nodes.nodes[name].start()
                    await asyncio.to_thread(nodes.wait_ready)
                stop.set()

            got: dict[str, list[int]] = {k: [] for k in keys}
            async with asyncio.timeout(240), client.consumer("d", lease_seconds=600.0) as consumer:
                tasks = [asyncio.create_task(feed()), asyncio.create_task(trouble())]

                async def take() -> None:
                    async for run in consumer.runs():
                        numbers = [int(p) for p in run.payloads]
                        try:
                            await run.ack()
                        except StaleLease:
                            continue
                        got[run.key] += numbers

                taker = asyncio.create_task(take())
                await asyncio.gather(*tasks)
                # The test ends before its leases: those that were lost with a node are given back,
                # not waited for.
                await until(lambda: all(len(got[k]) >= sent[k] for k in keys))
                taker.cancel()
            for k in keys:
                assert got[k] == list(range(sent[k])), f"key {k}"
            stats = await whole_stats(client, "d")
            assert stats.enqueued_total == sum(sent.values()) and stats.messages == 0

    asyncio.run(main())


@pytest.mark.slow
def test_a_stopping_node_is_left_without_a_stall(cluster: Cluster) -> None:
    """When a node stops as planned, producers and consumers move to others, and no message is
    delivered twice because its settlement was lost."""
    nodes = cluster(3)

    async def main() -> None:
        async with Client(nodes.addresses) as client:
            await client.wait_ready(10)
            got: list[int] = []
            async with (
                asyncio.timeout(60),
                client.producer() as producer,
                client.consumer("d") as consumer,
            ):

                async def take() -> None:
                    async for run in consumer.runs():
                        got.extend(int(p) for p in run.payloads)
                        await run.ack()

                taker = asyncio.create_task(take())
                for i in range(300):
                    await producer.send("d", b"%d" % i, key=str(i % 16), timeout=20)
                    if i == 100:
                        stopping = asyncio.create_task(asyncio.to_thread(nodes.nodes["n2"].stop))
                await stopping
                await until(lambda: len(set(got)) >= 300)
                taker.cancel()
            assert sorted(got) == list(range(300))

    asyncio.run(main())


@pytest.mark.slow
def test_a_frozen_node_is_worked_around(cluster: Cluster) -> None:
    """A node that is stopped by SIGSTOP keeps its connections open and says nothing. The other
    nodes take over, and the client moves to them."""
    nodes = cluster(3)

    async def main() -> None:
        async with Client(nodes.addresses) as client:
            await client.wait_ready(10)
            async with asyncio.timeout(60), client.producer() as producer:
                await producer.send_many([Record("d", b"0", key=str(k)) for k in range(16)])
                with nodes.nodes["n1"].frozen():
                    await producer.send_many(
                        [Record("d", b"1", key=str(k)) for k in range(16)], timeout=30
                    )
            got = await receive(client, "d", {str(k): 2 for k in range(16)})
            assert all(numbers == [0, 1] for numbers in got.values())

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.long
def test_without_a_majority_sends_time_out_and_later_work(cluster: Cluster) -> None:
    """While two of three nodes are down, nothing is acknowledged. When they are back, what was sent
    is stored once."""
    nodes = cluster(3)

    async def main() -> None:
        async with Client(nodes.addresses) as client:
            await client.wait_ready(10)
            async with client.producer() as producer:
                await producer.send("d", b"0")
                for name in ("n2", "n3"):
                    nodes.nodes[name].kill()
                with pytest.raises(SendTimeout) as timeout:
                    await producer.send("d", b"1", timeout=1.0)
                assert timeout.value.outcome_unknown
                for name in ("n2", "n3"):
                    nodes.nodes[name].start()
                await asyncio.to_thread(nodes.wait_ready)
                await producer.send("d", b"2", timeout=30)
            async with client.consumer("d") as consumer:
                run = await consumer.next_run(20)
                assert run is not None and run.payloads == [b"0", b"1", b"2"]
                await run.ack()

    asyncio.run(main())
