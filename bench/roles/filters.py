"""Sends the messages on which a route's filters take longest."""
from __future__ import annotations

from typing import Any

from spillway.client import Client, Record

from bench.harness.counters import READY_BURST, STOP, Counters

SOURCE = "filtered"
BATCH = 50
TEXT = "x " * 8192  # as much as a filter searches


async def filtered(counters: Counters, addresses: list[str]) -> dict[str, Any]:
    """Sends one batch after the other until `STOP`."""
    sent = 0
    async with Client(addresses) as client, client.producer() as producer:
        await client.wait_ready(30)
        counters[READY_BURST] = 1
        while not counters[STOP]:
            await producer.send_many([Record(SOURCE, b"x", key=str(i), headers={"a": TEXT}) for i in range(BATCH)])
            sent += BATCH
    return {"sent": sent}
