"""Reads the whole log of deliveries at the end of a run, as a client does."""

from __future__ import annotations

import asyncio
import random

from spillway.contract.http.fields import HIDDEN
from spillway.v1.deliveries_pb2 import ListDeliveriesRequest

from tests.simulation.cluster.clients import Operator
from tests.simulation.cluster.violation import Violation

PAGES_MAX = 12  # for a tenant, roughly, so that large scenes stay quick
LOOK_UPS = 5  # of each kind


class LogReader(Operator):
    """Lists each tenant's records in small pages. A look-up by id, and each filter, must give its
    part of those."""

    def __init__(self, world):
        super().__init__(world, "log reader", random.Random(f"log reader {world.seed}"))
        self.records = []

    async def read(self, tenants):
        """`tenants` says about how many records each has."""
        for tenant, count in sorted(tenants.items()):
            self.records += await self._list(
                max(self.rnd.choice((1, 2, 7)), count // PAGES_MAX), tenant=tenant
            )
        for one in self.rnd.sample(self.records, min(LOOK_UPS, len(self.records))):
            await self._compare(
                [other for other in self.records if other.message_id == one.message_id],
                message_id=one.message_id,
            )
            own = [other for other in self.records if other.tenant == one.tenant]
            field, value, passes = self._draw_filter(one)
            if field == "key" and any(other.key == HIDDEN for other in own):
                continue  # Field rules hide the keys, so the matches are unknown.
            await self._compare(list(filter(passes, own)), tenant=one.tenant, **{field: value})
        self.finished = True

    def _draw_filter(self, one):
        return self.rnd.choice(
            (
                ("key", one.key, lambda other: other.key == one.key),
                ("event_name", one.event_name, lambda other: other.event_name == one.event_name),
                ("outcomes", [one.outcome], lambda other: other.outcome == one.outcome),
                (
                    "destinations",
                    [one.destination],
                    lambda other: other.destination == one.destination,
                ),
                (
                    "start_time",
                    one.time,
                    lambda other: other.time.ToMilliseconds() >= one.time.ToMilliseconds(),
                ),
                (
                    "end_time",
                    one.time,
                    lambda other: other.time.ToMilliseconds() < one.time.ToMilliseconds(),
                ),
            )
        )

    async def _compare(self, expected, **fields):
        found = await self._list(1 + len(expected) // 3, **fields)
        # What was stored late may be settled between two calls.
        late = {(one.shard, one.sequence) for one in found} - {
            (one.shard, one.sequence) for one in self.records
        }
        if _sorted(one for one in found if (one.shard, one.sequence) not in late) != _sorted(
            expected
        ):
            raise Violation(
                "log look-up",
                f"{fields} gives {len(found)} records, and the whole log has {len(expected)} such",
            )
        self.world.counts["look-ups in the log"] += 1

    async def _list(self, size, **fields):
        request, found = ListDeliveriesRequest(page_size=min(size, 1000), **fields), []
        while True:
            page = await self._call("ListDeliveries", request)
            if page is None:
                raise Violation("log pages", f"{fields} is refused")
            if page.shards_missing:
                await asyncio.sleep(0.2)
                continue
            if len(page.deliveries) > size:
                raise Violation(
                    "log pages",
                    f"a page of {fields} has {len(page.deliveries)} records, and {size} were "
                    "asked for",
                )
            found += page.deliveries
            request.page_token = page.next_page_token
            if not request.page_token:
                break

        times = [one.time.ToMilliseconds() for one in found]
        if times != sorted(times, reverse=True):
            raise Violation("log pages", f"the records of {fields} do not come newest first")
        return found


def _sorted(records):
    return sorted(one.SerializeToString() for one in records)
