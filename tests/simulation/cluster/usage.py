"""Checks that GetUsage bills each tenant for exactly the events and deliveries in the shards' logs,
however often records were repeated and leaders changed."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import TYPE_CHECKING

from spillway.broker.core.entry import Entry
from spillway.broker.core.erasure import DROPPED
from spillway.broker.core.outbox import decode_outbox_record
from spillway.broker.core.queue_names import OUTBOX
from spillway.broker.core.shard import counts
from spillway.v1.message_pb2 import Message
from spillway.v1.usage_pb2 import GetUsageRequest

from tests.properties.naive_shard import Outcome
from tests.simulation.cluster.clients import Operator
from tests.simulation.cluster.node import START_MS
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

Bill = Counter[tuple[str, str]]  # by tenant and figure
NOTIFICATIONS = b"spillway.events\0"
WAREHOUSE = b"warehouse\0"  # the only one in any world
OVERFLOW = b"kafka.group."  # a record that waits there counts when it reaches its target


def accepted_in(entry: Entry, out: Outcome) -> Bill:
    """Returns the new events of a committed entry, and their bytes."""
    bill = Bill()
    for batch, repeated, sequences in zip(entry.enqueues, out.enqueued, out.sequences, strict=True):
        if batch.copies is not None or repeated < 0:
            continue
        for position in range(repeated, len(batch.queues)):
            name, body = batch.queues[position], batch.bodies[position]
            if name == OUTBOX:
                record = decode_outbox_record(body)
                name, body = b"route\0" + record.tenant_and_key, record.body
            if (
                sequences[position] not in out.duplicates
                and not name.startswith((DROPPED, NOTIFICATIONS))
                and b"spillway-replay" not in body
                and not name.startswith((WAREHOUSE, OVERFLOW))
            ):
                message = Message.FromString(body)
                if "spillway-test" in message.headers:
                    continue
                # A node has added the route, with a tag and a length.
                added = len(message.route) + 2 if message.route else 0
                bill[_tenant_of(name), "events"] += 1
                bill[_tenant_of(name), "event_bytes"] += len(body) - added
    return bill


class Accountant(Operator):
    """Reads the usage once the world is at rest, and compares it."""

    def __init__(self, world: World) -> None:
        super().__init__(world, "accountant", random.Random(f"accountant {world.seed}"))

    async def run(self) -> None:
        """Checks the usage. It reads again if a late record has come meanwhile."""
        while True:
            expected = self._expected()
            billed = await self._billed()
            if self._expected() == expected:
                break
            await asyncio.sleep(1.0)
        if billed != expected:
            raise Violation(
                "usage", f"too much: {dict(billed - expected)}; missing: {dict(expected - billed)}"
            )
        self.world.counts["figures of usage checked"] += len(expected)
        self.finished = True

    def _expected(self) -> Bill:
        bill = Bill()
        received = self.world.received()
        unbilled = (
            NOTIFICATIONS,
            WAREHOUSE,
            OVERFLOW,
            *(f"{name}\0".encode() for name in self.world.archived_destinations),
        )
        for observer in self.world.observers.values():
            bill += observer.accepted
            for sequence in observer.acked_by:
                name = observer.bodies[sequence][0]
                if (observer.shard, sequence) in received and not name.startswith(unbilled):
                    bill[_tenant_of(name), "deliveries"] += 1
        for tenant, events in self.world.loaded_events().items():
            bill[tenant, "deliveries"] += events
        return +bill

    async def _billed(self) -> Bill:
        request = GetUsageRequest(
            hourly=self.rnd.random() < 0.5, page_size=self.rnd.choice((2, 1000))
        )
        # Simulated hours are short, so the default period may not cover the run.
        now_ms = START_MS + int(self.world.loop.now * 1000)
        request.start_time.FromMilliseconds(now_ms - counts.KEPT_HOURS * counts.HOUR_MS)
        bill = Bill()
        while True:
            page = await self._call("GetUsage", request)
            if page is None:
                raise Violation("usage", "it cannot be read")
            for used in page.tenants:
                for period in used.periods:
                    for figure in ("events", "event_bytes", "deliveries"):
                        bill[used.tenant, figure] += getattr(period, figure)
            if not page.next_page_token:
                return bill
            request.page_token = page.next_page_token


def _tenant_of(queue: bytes) -> str:
    return queue.split(b"\0")[1].decode()
