"""Does with a peer what `bench.roles.throughput` and `bench.roles.round_trip` do with Spillway."""
from __future__ import annotations

import asyncio
import importlib
import os
import time
from collections import deque
from typing import Any

from bench.harness.counters import FINISH, PRODUCED, READY_CONSUMER, SETTLED, STOP, Counters
from bench.harness.stats import summary
from bench.peers.client import PeerClient
from bench.roles.throughput import BATCH, BATCHES_MAX, TICK_SECONDS


async def peer_produce(counters: Counters, peer: str, addresses: list[str], queues: int, payload_bytes: int,
                       outstanding: int) -> dict[str, Any]:
    """Sends to the queues in turn until `STOP`. Waits while more than `outstanding` messages are sent and not settled."""
    payload = os.urandom(payload_bytes)
    producer = _client(peer)
    await producer.open_producer(addresses)

    async def batch(first: int) -> None:
        await producer.send([number % queues for number in range(first, first + BATCH)], payload)
        counters[PRODUCED] += BATCH

    pending: deque[asyncio.Task[None]] = deque()
    sent = 0
    async with asyncio.TaskGroup() as tasks:
        while not counters[STOP]:
            if sent - counters[SETTLED] > outstanding:
                await asyncio.sleep(TICK_SECONDS)
                continue
            pending.append(tasks.create_task(batch(sent)))
            sent += BATCH
            if len(pending) >= BATCHES_MAX:
                await pending.popleft()
    return {"sent": sent}


async def peer_consume(counters: Counters, peer: str, addresses: list[str]) -> dict[str, Any]:
    """Acknowledges every message until `FINISH`. Takes the next messages while it waits for a confirmation."""
    consumer = _client(peer)
    await consumer.open_consumer(addresses)
    taken: asyncio.Queue[list[Any]] = asyncio.Queue(1)  # short, so that batches grow if confirmations are slow

    async def take() -> None:
        while True:
            await taken.put(await consumer.take())

    async def ack() -> None:
        while True:
            receipts = await taken.get()
            await consumer.ack(receipts)
            counters[SETTLED] += len(receipts)

    async with asyncio.TaskGroup() as tasks:
        loops = [tasks.create_task(take()), tasks.create_task(ack())]
        counters[READY_CONSUMER] = 1
        while not counters[FINISH]:
            await asyncio.sleep(0.02)
        for loop in loops:
            loop.cancel()
    return {"settled": counters[SETTLED]}


async def peer_rounds(counters: Counters, peer: str, addresses: list[str], count: int, warm_up: int, payload_bytes: int) -> dict[str, Any]:
    """Sends a message to a consumer that waits for it, acknowledges it, then does the same with the next one."""
    payload = os.urandom(payload_bytes)
    clock = time.perf_counter
    consumer, producer = _client(peer), _client(peer)
    await consumer.open_consumer(addresses)
    await producer.open_producer(addresses)

    async def take() -> tuple[list[Any], float]:
        receipts = await consumer.take()
        if len(receipts) != 1:
            raise RuntimeError(f"expected the one message that was sent, got {len(receipts)}")
        return receipts, clock()

    samples: dict[str, list[float]] = {"produced": [], "delivered": [], "settled": []}
    for _ in range(warm_up + count):
        taking = asyncio.ensure_future(take())
        await asyncio.sleep(0)
        start = clock()
        await producer.send([0], payload)
        samples["produced"].append(clock() - start)
        receipts, delivered = await taking
        samples["delivered"].append(delivered - start)
        await consumer.ack(receipts)
        if consumer.confirms_acks:
            samples["settled"].append(clock() - start)
    return {name: summary(values[warm_up:]) for name, values in samples.items()}


def _client(peer: str) -> PeerClient[Any]:
    client: PeerClient[Any] = importlib.import_module(f"bench.peers.{peer}_client").Client()
    return client
