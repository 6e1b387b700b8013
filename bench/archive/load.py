"""Makes events like Segment's, stores a backlog of them, and sends and consumes live ones."""
from __future__ import annotations

import asyncio
import gc
import json
import random
import time
import uuid
from typing import Any

from spillway.client import Client, Record

from bench.harness.counters import READY_PRODUCER, STOP, Counters

SOURCE, ARCHIVE, TOOL = "track", "archive", "tool"
TICK_SECONDS = 0.01
LIVE_TENANTS = 100


def events(count: int, size: int) -> list[bytes]:
    """Returns different JSON events of at least `size` bytes."""
    draw = random.Random(size)
    words = [draw.randbytes(draw.randint(2, 5)).hex() for _ in range(2_000)]

    def product() -> dict[str, Any]:
        return {"sku": draw.randbytes(5).hex(), "name": " ".join(draw.choices(words, k=3)), "price": draw.randrange(10_000) / 100,
                "quantity": draw.randint(1, 5)}

    def event() -> bytes:
        products: list[dict[str, Any]] = []
        one = {"type": "track", "event": draw.choice(("Order Completed", "Cart Viewed", "Checkout Started")),
               "messageId": str(uuid.UUID(bytes=draw.randbytes(16))), "anonymousId": str(uuid.UUID(bytes=draw.randbytes(16))),
               "timestamp": f"2030-01-31T08:{draw.randrange(60):02}:{draw.randrange(60):02}.{draw.randrange(1000):03}Z",
               "context": {"ip": f"10.{draw.randrange(256)}.{draw.randrange(256)}.{draw.randrange(256)}", "locale": "en-US",
                           "library": {"name": "analytics.js", "version": "4.1.0"},
                           "page": {"path": "/" + "/".join(draw.choices(words, k=3)), "title": " ".join(draw.choices(words, k=5))},
                           "userAgent": f"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 Chrome/{draw.randint(100, 140)}.0"},
               "properties": {"total": draw.randrange(100_000) / 100, "currency": "USD", "products": products}}
        while (left := size - len(text := json.dumps(one, separators=(",", ":")))) > 0:
            products += [product() for _ in range(max(1, left // 100))]
        return text.encode()

    return [event() for _ in range(count)]


async def fill(client: Client, payloads: list[bytes], count: int, tenants: int, keys: int) -> None:
    """Stores events for the archiver, of random tenants and keys."""
    draw, step = random.Random(count), max(1, (2 << 20) // len(payloads[0]))
    async with client.producer() as producer:
        for first in range(0, count, step):
            await producer.send_many([
                Record(ARCHIVE, payloads[i % len(payloads)], f"t{draw.randrange(tenants)}", f"user-{draw.randrange(keys)}",
                       {"content-type": "application/json"}, draw.randbytes(16).hex())
                for i in range(first, min(first + step, count))], timeout=120)


async def live_events(counters: Counters, addresses: list[str], per_second: int) -> dict[str, Any]:
    """Sends events to the route in an open loop until `STOP`, and consumes the tool, also what is replayed into it.

    Returns (time due, time of arrival) of each live event.
    """
    payloads, arrivals, sent = events(1_009, 1024), [], 0

    async def consume() -> None:
        async for run in consumer.runs():
            if run.lane == "live":
                arrivals.extend((float(run.message_at(i).id), time.monotonic()) for i in range(run.count))
            run.ack()

    async with Client(addresses) as client, client.producer() as producer, client.consumer(TOOL) as consumer, asyncio.TaskGroup() as tasks:
        await client.wait_ready(30)
        consuming = tasks.create_task(consume())
        gc.freeze()
        counters[READY_PRODUCER] = 1
        due, each = time.monotonic(), round(per_second * TICK_SECONDS)
        while not counters[STOP]:
            tasks.create_task(producer.send_many([
                Record(SOURCE, payloads[i % len(payloads)], f"t{i % LIVE_TENANTS}", f"user-{i % 997}", None, repr(due))
                for i in range(sent, sent + each)], timeout=60))
            sent, due = sent + each, due + TICK_SECONDS
            await asyncio.sleep(due - time.monotonic())
        async with asyncio.timeout(30):
            while len(arrivals) < sent:
                await asyncio.sleep(0.05)
        consuming.cancel()
    return {"arrivals": arrivals}
