"""Receives webhooks at very little cost, measures the limit of such a receiver, and stores backlogs for it."""
from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Callable
from typing import Any

from spillway.client import Client, Destination, HttpTarget, Record

from bench.harness.counters import DELIVERED, FINISH, PRODUCED, READY_CONSUMER, READY_PRODUCER, SETTLED, STOP, Counters
from bench.roles.neighbour import DESTINATION, QUIET
from demo.http_server import Handler, Request, Server, response

PAYLOAD_BYTES = 1024
BATCH = 1_000
TENANTS_OF_A_DESTINATION = 100
FLOOD_CONNECTIONS = 64
_SENT_AT = struct.Struct("=d")
_PLACE = struct.Struct("=II")  # the message's number and its queue's
_ANSWER = response(204)


async def serve(counters: Counters, port: int, handle: Handler, found: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    server = Server(port, handle)
    await server.open()
    counters[READY_CONSUMER] = 1
    while not counters[FINISH]:
        await asyncio.sleep(0.02)
    server.close()
    return found()


async def slow_receiver(counters: Counters, port: int, seconds: float) -> dict[str, Any]:
    """Answers each request after `seconds`. Returns (time sent, seconds until its request arrived) of the quiet tenants' messages."""
    arrived: list[tuple[float, float]] = []
    others = 0

    async def handle(request: Request) -> bytes:
        nonlocal others
        if request.headers[b"spillway-tenant"].startswith(QUIET.encode()):
            start, = _SENT_AT.unpack_from(request.body)
            arrived.append((start, time.monotonic() - start))
            counters[SETTLED] = len(arrived)
        else:
            others += 1
            counters[DELIVERED] = others
        await asyncio.sleep(seconds)
        return _ANSWER

    return await serve(counters, port, handle, lambda: {"arrived": arrived, "burst_arrived": others})


async def quick_receiver(counters: Counters, port: int) -> dict[str, Any]:
    """Answers each request at once. Returns (number, queue, shard, sequence) of each message, in order of arrival."""
    arrived: list[tuple[int, int, int, int]] = []
    floods = 0

    def handle(request: Request) -> bytes:
        nonlocal floods
        if request.path == b"/flood":
            floods += 1
            counters[SETTLED] = floods
        else:
            headers = request.headers
            arrived.append((*_PLACE.unpack_from(request.body), int(headers[b"spillway-shard"]), int(headers[b"spillway-sequence"])))
            counters[DELIVERED] = len(arrived)
        return _ANSWER

    return await serve(counters, port, handle, lambda: {"arrived": arrived})


async def flood(counters: Counters, port: int) -> dict[str, Any]:
    """Sends requests like those of a dispatcher until `STOP`, over a few connections, as fast as they are answered."""
    headers = {"Host": f"127.0.0.1:{port}", "Accept": "*/*", "User-Agent": "spillway", "Content-Type": "application/octet-stream",
               "Spillway-Shard": 7, "Spillway-Fencing-Token": 1 << 40, "Spillway-Destination": "d0", "Spillway-Tenant": "t0",
               "Spillway-Key": "k0", "Spillway-Message-Id": "7-1099511627776", "Spillway-Sequence": 1 << 40, "Spillway-Attempt": 1,
               "Content-Length": PAYLOAD_BYTES}
    head = "POST /flood HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in headers.items()) + "\r\n"
    request = head.encode() + bytes(PAYLOAD_BYTES)

    async def send() -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        while not counters[STOP]:
            writer.write(request)
            await reader.readexactly(len(_ANSWER))
        writer.close()

    await asyncio.gather(*(send() for _ in range(FLOOD_CONNECTIONS)))
    return {}


async def backlog(counters: Counters, addresses: list[str], port: int, destinations: int, queues: int, messages: int,
                  idle: int) -> dict[str, Any]:
    """Creates the destinations and stores the messages. Messages are spread evenly over queues, and queues over destinations."""
    padding = bytes(PAYLOAD_BYTES - _PLACE.size)
    wanted = [Destination(f"d{number}", http=HttpTarget(f"http://127.0.0.1:{port}/{number}", allow_private_addresses=True))
              for number in range(destinations + idle)]

    def record(number: int) -> Record:
        queue = number % queues
        tenant, key = divmod(queue // destinations, TENANTS_OF_A_DESTINATION)
        return Record(f"d{queue % destinations}", _PLACE.pack(number, queue) + padding, f"t{key}", f"k{tenant}")

    async with Client(addresses) as client, client.producer() as producer:
        await client.wait_ready(30)
        start = time.monotonic()
        for stored in await client.admin.update_destinations(wanted, create=True):
            if isinstance(stored, Exception):
                raise stored
        created = time.monotonic() - start
        for first in range(0, messages, BATCH):
            await producer.send_many([record(number) for number in range(first, min(first + BATCH, messages))], timeout=60)
            counters[PRODUCED] = first + BATCH
        counters[READY_PRODUCER] = 1
    return {"create_seconds": created}


async def destination(counters: Counters, addresses: list[str], port: int) -> dict[str, Any]:
    """Creates the destination of the quiet tenants and the burst, with the receiver's URL."""
    async with Client(addresses) as client:
        await client.wait_ready(30)
        await client.admin.create_destination(Destination(DESTINATION, http=HttpTarget(
            f"http://127.0.0.1:{port}/", allow_private_addresses=True)))
    return {}
