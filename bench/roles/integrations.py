"""Configures a destination, stores JSON events for it, and receives them singly or in batches."""
from __future__ import annotations

import time
from typing import Any

import msgspec
from spillway.client import Batch, Client, Destination, Endpoint, HttpTarget, Record, Tenant

from bench.harness.counters import DELIVERED, Counters
from bench.roles.webhooks import BATCH, PAYLOAD_BYTES, serve
from demo.http_server import Request, response


class _Event(msgspec.Struct):
    queue: int
    position: int


async def configure(counters: Counters, addresses: list[str], port: int, tenants: int, batch: int, partial: bool) -> dict[str, Any]:
    """Creates the destination, and gives each of `tenants` its own URL."""
    url = f"http://127.0.0.1:{port}/"
    async with Client(addresses) as client:
        await client.admin.create_destination(Destination("d", http=HttpTarget(
            url, allow_private_addresses=True, batch=Batch(batch, partial=partial) if batch else None)))
        start = time.monotonic()
        await client.admin.update_tenants("d", (Tenant(f"t{i}", Endpoint(f"{url}t{i}")) for i in range(tenants)))
        return {"seconds": time.monotonic() - start}


async def store(counters: Counters, addresses: list[str], tenants: int, queues: int, events: int) -> dict[str, Any]:
    """Spreads events evenly over queues, and queues over tenants."""
    def record(number: int) -> Record:
        position, queue = divmod(number, queues)
        payload = (b'{"queue":%d,"position":%d,"text":"' % (queue, position)).ljust(PAYLOAD_BYTES - 2, b"x") + b'"}'
        return Record("d", payload, f"t{queue % tenants}", f"k{queue // tenants}")

    async with Client(addresses) as client, client.producer() as producer:
        for first in range(0, events, BATCH):
            await producer.send_many(map(record, range(first, min(first + BATCH, events))), timeout=60)
    return {}


async def count_events(counters: Counters, port: int, partial: bool, own_urls: bool) -> dict[str, Any]:
    """Takes every event. Counts as wrong those that are not the next of their queue, and requests to another tenant's URL."""
    decode = msgspec.json.Decoder(_Event | list[_Event]).decode
    following: dict[int, int] = {}
    found = {"events": 0, "requests": 0, "wrong": 0}
    taken = response(204)

    def handle(request: Request) -> bytes:
        events = body if isinstance(body := decode(request.body), list) else [body]
        for event in events:
            found["wrong"] += event.position != following.get(event.queue, 0)
            following[event.queue] = event.position + 1
        found["wrong"] += request.path != b"/" + request.headers[b"spillway-tenant"] * own_urls
        found["requests"] += 1
        counters[DELIVERED] = found["events"] = found["events"] + len(events)
        return response(207, body=msgspec.json.encode([200] * len(events))) if partial else taken

    return await serve(counters, port, handle, lambda: found)
