"""Serves AdminService.ListDeliveryCounts. A tenant's queues are in all shards, so it adds up what
each of them has counted.

A shard counts by the hour in three tables: outcomes of deliveries, dropped events by reason, and
redriven dead letters. Here they are merged into one dictionary for each tenant. Its keys are slots:
`hour * WIDTH + column`, with the hour counted from 1970.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any

from spillway.broker.core import drops
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.queue_names import (
    Subject,
    decode_subject,
    encode_destination,
    encode_subject,
    prefix_of,
    tenant_of,
)
from spillway.broker.core.shard import counts
from spillway.broker.core.shard.effects import KINDS
from spillway.broker.errors import RequestError
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.services.rpc.fields import time_ms
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import page_size, token, token_bytes
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.subjects import requested_subject, subject_of_request
from spillway.v1 import counts_pb2 as pb

# A page reads about this many rows in each shard. A row has up to 24 hours of one tenant.
ROWS_MAX = 512
# Another leader has this long for its part of a page, which it reads in spare time.
LEADER_SECONDS = 60.0
# The columns of an hour are the kinds of outcomes, then the reasons for drops, and last this one.
REDRIVEN = KINDS + drops.SLOTS
WIDTH = REDRIVEN + 1


class _SummedPage:
    """Adds up the counts of several shards or leaders.

    Each of them stops reading at a different tenant. The page ends at the lowest of those, because
    the sum of any later tenant might lack a part.
    """

    def __init__(self, total: bool) -> None:
        # With `total`, a tenant gets one sum in place of its hours.
        self._total = total
        self._tenants: defaultdict[Subject, Counter[int]] = defaultdict(Counter)
        # The subject up to which all parts are complete. It is empty while no part has stopped
        # early.
        self._last = b""

    def add(self, part: Iterable[tuple[Subject, dict[int, int]]], last: bytes) -> Iterator[None]:
        """Adds a part, one tenant with each step. `last` is the subject at which the part stopped
        early, or empty."""
        self._last = min(filter(None, (self._last, last)), default=b"")
        for subject, slots in part:
            if subject <= self._last or not self._last:
                self._tenants[subject].update(self._summed(slots) if self._total else slots)
            yield

    @staticmethod
    def _summed(slots: dict[int, int]) -> dict[int, int]:
        """Adds up each column over all hours, and returns the sums in the slots of the first
        hour."""
        first = min(slots) // WIDTH * WIDTH
        sums = Counter[int]()
        for slot, count in slots.items():
            sums[first + slot % WIDTH] += count
        return sums

    async def response(self, spare_time: SpareTime, size: int) -> pb.ListDeliveryCountsResponse:
        """Returns up to `size` tenants, and about as many hours as a shard's rows can have."""
        response = pb.ListDeliveryCountsResponse(next_page_token=token(self._last))
        subjects = sorted(
            [subject for subject in self._tenants if subject <= self._last or not self._last]
        )
        async for i, subject in spare_time.sliced(enumerate(subjects)):
            if i == size or len(response.counts) >= 24 * ROWS_MAX:
                response.next_page_token = token(subjects[i - 1])
                break
            slots = self._summed(self._tenants[subject]) if self._total else self._tenants[subject]
            async for hour in spare_time.sliced(sorted({slot // WIDTH for slot in slots})):
                hourly = response.counts.add(tenant=tenant_of(subject).decode())
                hourly.start_time.FromMilliseconds(hour * counts.HOUR_MS)
                hourly.delivered, hourly.failed, hourly.dead_lettered, hourly.discarded = [
                    slots.get(hour * WIDTH + kind, 0) for kind in range(KINDS)
                ]
                hourly.redriven = slots.get(hour * WIDTH + REDRIVEN, 0)
                # `warnings.examination` finds streaks of dropped events in these counts, and warns
                # of none without them.
                for reason in drops.NAMES:
                    if count := slots.get(hour * WIDTH + KINDS + reason):
                        hourly.dropped.add(reason=reason, count=count)
        return response


class DeliveryCounts:
    """Reads the hourly counts of tenants from all shards, for clients and for the node's own
    checks."""

    def __init__(
        self, meta_leader: MetaLeader, shards: ShardLeaders, now_ms: Callable[[], int]
    ) -> None:
        self._meta_leader = meta_leader
        self._shards = shards
        self._now_ms = now_ms

    async def ListDeliveryCounts(
        self, request: pb.ListDeliveryCountsRequest, context: Any
    ) -> pb.ListDeliveryCountsResponse:
        """See admin_service.proto. Fails unless every shard responds: a part of the sum would look
        like the whole."""
        # This refuses a wrong span of time before the call waits for any leader.
        self._hours(request)
        await self._meta_leader.check_subject(*subject_of_request(request))
        parts, _ = await self._shards.ask_all(
            self.ListDeliveryCountsHere, request, RequiredShards.ALL, LEADER_SECONDS
        )
        if len(parts) == 1:
            return parts[0]
        page = _SummedPage(request.total)
        for part in parts:
            await self._shards.scan(
                page.add(_slots_in(request.destination, part), token_bytes(part.next_page_token))
            )
        return await page.response(self._shards.spare_time, page_size(request.page_size))

    async def ListDeliveryCountsHere(
        self, request: pb.ListDeliveryCountsRequest, local: LocalShards
    ) -> pb.ListDeliveryCountsResponse:
        """Adds up the shards of this node."""
        page = _SummedPage(request.total)
        size = page_size(request.page_size)
        after = token_bytes(request.page_token)
        hours = self._hours(request)

        def add(shard: int, offset: int) -> Iterator[None]:
            """Adds the table of a shard whose first column is `offset`."""
            state = self._shards.led_here(shard).state
            part = counts.CountsPage()
            tables = {0: state.counts, KINDS: state.drop_counts, REDRIVEN: state.redrive_counts}
            table = tables[offset]
            if request.HasField("tenant"):
                # `requested_subject` returns the subject that the request names.
                part.found = table.of(requested_subject(request), hours)
            else:
                yield from table.fill(
                    part, prefix_of(encode_destination(request.destination)), after, hours, ROWS_MAX
                )
            yield
            yield from page.add(_widened(part.found, table.kinds, offset), part.last)

        led = local.whole()
        # A leader that was deposed without knowing it would report outdated counts.
        await asyncio.gather(*(leader.barrier() for leader in led))
        await self._shards.scan(
            chain.from_iterable(
                add(leader.number, offset) for leader in led for offset in (0, KINDS, REDRIVEN)
            )
        )
        return await page.response(self._shards.spare_time, size)

    async def delivered_after(self, subject: Subject, ms: int) -> bool:
        """Returns whether a tenant has had a delivery in an hour that began after a time. Raises
        what the call does.

        `jobs.tenant_watch` asks this before it disables a tenant. It may have missed a delivery at
        a node that died, and would then disable an endpoint that works.
        """
        destination, tenant = decode_subject(subject)
        request = pb.ListDeliveryCountsRequest(
            destination=destination, tenant=tenant or "", total=True
        )
        request.start_time.FromMilliseconds(ms + counts.HOUR_MS)
        return any(
            hourly.delivered for hourly in (await self.ListDeliveryCounts(request, None)).counts
        )

    def _hours(self, request: pb.ListDeliveryCountsRequest) -> range:
        """Returns the hours since 1970 that a request asks for, and whose counts are still stored.
        Raises RequestError."""
        start, end = time_ms(request.start_time), time_ms(request.end_time)
        if not request.HasField("end_time"):
            end = TIME_MS_MAX
        elif end <= start:
            raise RequestError("end_time", "must be after the start")
        return range(
            max(min(start, TIME_MS_MAX) // counts.HOUR_MS, counts.first_hour(self._now_ms())),
            # This divides and rounds up.
            -(-end // counts.HOUR_MS),
        )


def _widened(
    found: counts.Counted, kinds: int, offset: int
) -> Iterator[tuple[Subject, dict[int, int]]]:
    """Yields the counts of a table that has `kinds` for each hour, with the slots of a page. Its
    first kind goes into the column `offset`."""
    for subject, slots in found.items():
        yield (
            subject,
            {slot // kinds * WIDTH + offset + slot % kinds: count for slot, count in slots.items()},
        )


def _slots_in(
    destination: str, response: pb.ListDeliveryCountsResponse
) -> Iterator[tuple[Subject, dict[int, int]]]:
    """Turns a leader's response back into slots, so that it can be added to a page."""
    for hourly in response.counts:
        first = hourly.start_time.ToMilliseconds() // counts.HOUR_MS * WIDTH
        slots = dict(
            enumerate(
                (hourly.delivered, hourly.failed, hourly.dead_lettered, hourly.discarded), first
            )
        )
        slots.update({first + KINDS + dropped.reason: dropped.count for dropped in hourly.dropped})
        slots[first + REDRIVEN] = hourly.redriven
        yield encode_subject(destination, hourly.tenant), slots
