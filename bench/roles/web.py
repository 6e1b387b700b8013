"""Makes HTTP calls at very little cost, and plays people who look at the console."""
from __future__ import annotations

import asyncio
import time
from typing import Any

import msgspec
from spillway.client import Client, Destination, Record

from bench.harness.counters import PRODUCED, SETTLED, STOP, Counters
from bench.roles.webhooks import BATCH, PAYLOAD_BYTES

KEYS = 10_000
EVENT = b'{"text":"%b"}' % (b"x" * (PAYLOAD_BYTES - 11))
_ONE, _TENANT = {"destination": "d7"}, {"destination": "d7", "tenant": "t7"}
PAGES: dict[str, dict[str, dict[str, Any]]] = {  # the calls that each page of the console repeats
    "destinations": {"ListDestinationStats": {"order": "messages", "page_size": 20}},
    "destination": {"GetDestinationStats": {"name": "d7"},
                    **dict.fromkeys(("Explain", "ListGates", "ListStuckQueues", "ListTopTenants"), _ONE)},
    "tenant": dict.fromkeys(("Explain", "ListStuckQueues", "ListQueues", "ListAttempts"), _TENANT),
    "cluster": {"GetClusterStatus": {}}}


class _Connection:
    def __init__(self, port: int) -> None:
        self._opening = asyncio.create_task(asyncio.open_connection("127.0.0.1", port))

    async def ask(self, line: str, body: bytes = b"", headers: str = "") -> bytes:
        reader, writer = await self._opening
        writer.write(f"{line} HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}Content-Length: {len(body)}\r\n\r\n".encode() + body)
        head = await reader.readuntil(b"\r\n\r\n")
        answer = await reader.readexactly(int(head.partition(b"Content-Length: ")[2].partition(b"\r")[0]))
        if not head.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"{line}: {answer!r}")
        return answer


async def make_calls(counters: Counters, port: int, kind: str, size: int, connections: int) -> dict[str, Any]:
    """Makes requests for `size` events each until STOP. Counts requests as SETTLED, and events as PRODUCED."""
    records = [b'{"destination":"d","key":"k%d","message":{"json":%b}}' % (key, EVENT) for key in range(KEYS)]

    async def one(connection: _Connection, key: int) -> tuple[int, int]:
        if kind == "receive":
            got = msgspec.json.decode(await connection.ask("POST /v1/receive", b'{"destination":"d","messages_max":%d}' % size))["messages"]
            await connection.ask("POST /v1/settle", msgspec.json.encode({"handles": [message["handle"] for message in got]}))
            return 2, len(got)
        if kind == "nothing":
            await connection.ask("GET /livez")
        elif size == 1:
            await connection.ask(f"POST /v1/send/d?key=k{key}", EVENT)
        else:
            await connection.ask("POST /v1/send", b'{"records":[%b]}' % b",".join(records[key:key + size]))
        return 1, size

    async def repeat() -> None:
        connection = _Connection(port)
        while not counters[STOP]:
            requests, events = await one(connection, counters[PRODUCED] % KEYS)
            counters[SETTLED] += requests
            counters[PRODUCED] += events

    await asyncio.gather(*(repeat() for _ in range(connections)))
    return {}


async def fill_tenants(counters: Counters, addresses: list[str], destinations: int, tenants: int) -> dict[str, Any]:
    """Stores a message for each tenant, and spreads the tenants evenly over the destinations."""
    async with Client(addresses) as client, client.producer() as producer:
        await client.admin.update_destinations([Destination(f"d{n}") for n in range(destinations)], create=True)
        for first in range(0, tenants, BATCH):
            await producer.send_many(Record(f"d{n % destinations}", EVENT, f"t{n}") for n in range(first, first + BATCH))
    return {}


async def look_once(counters: Counters, port: int) -> dict[str, Any]:
    """Returns the ms until each page has all its answers from the node: the first time, and the median of nine more."""
    found = {}
    for page, calls in PAGES.items():
        connections, times = {name: _Connection(port) for name in calls}, []
        for _ in range(10):
            start = time.monotonic()
            await asyncio.gather(*(connections[name].ask(f"POST /v1/admin/{name}", msgspec.json.encode(calls[name])) for name in calls))
            times.append(round(1000 * (time.monotonic() - start), 1))
        found[page] = {"first": times[0], "later": sorted(times[1:])[4]}
    return found


async def keep_looking(counters: Counters, port: int, viewers: int) -> dict[str, Any]:
    """Keeps the first page open in several tabs until STOP."""
    (name, request), = PAGES["destinations"].items()
    connection = _Connection(port)
    while not counters[STOP]:
        await connection.ask(f"POST /v1/admin/{name}", msgspec.json.encode(request), "Cache-Control: max-stale\r\n")
        await asyncio.sleep(2 / viewers)
    return {}
