"""Serves AdminService.GetWatermark: the time before which a tenant has no message in a destination,
and will never get one. The loader of warehouses learns from it how far the archive is complete.

Each shard has a replicated clock that never goes back, and stamps every message that enters it.
That includes copies from another shard's outbox, replays and redriven dead letters. So a shard's
watermark is its clock, or the time of the tenant's oldest message there if that is earlier.

All shards count, and not only those where the tenant's queues belong. A move may send its next
messages to any shard, but takes no stored message along.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

from spillway.broker.core.queue_names import (
    Subject,
    encode_subject,
    just_after,
    prefix_of,
    split_subject,
)
from spillway.broker.core.rows import prefix_end
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.heads import QueueSummary
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.base.spare_time import SCAN_PAGE
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, ShardLeaders
from spillway.v1 import admin_service_pb2 as pb

# A shard's clock only advances with its entries. If it lags by more than this, an empty one is
# committed.
CLOCK_LAG_MS_MAX = 1000
# A leader gives up in time to tell the process that asked it why.
SCAN_SECONDS_MAX = CALL_SECONDS - 1
# At most this much of one queue is read in order to see past its redriven messages.
REDRIVEN_MESSAGES_MAX, REDRIVEN_BYTES_MAX = 1000, 4 << 20


class WatermarkHandler:
    """Finds the earliest watermark of all shards."""

    def __init__(
        self, meta_leader: MetaLeader, shards: ShardLeaders, now_ms: Callable[[], int]
    ) -> None:
        self._meta_leader = meta_leader
        self._shards = shards
        self._now_ms = now_ms

    async def GetWatermark(
        self, request: pb.GetWatermarkRequest, context: Any
    ) -> pb.GetWatermarkResponse:
        """See admin_service.proto."""
        await self._meta_leader.check_subject(request.destination, request.tenant)
        parts, _ = await self._shards.ask_all(self.GetWatermarkHere, request, RequiredShards.ALL)
        return min(
            (part for part in parts if part.HasField("watermark_time")),
            key=lambda part: part.watermark_time.ToMilliseconds(),
        )

    async def GetWatermarkHere(
        self, request: pb.GetWatermarkRequest, local: LocalShards
    ) -> pb.GetWatermarkResponse:
        """Responds for the shards of this process. If it leads none, the time is unset."""
        response = pb.GetWatermarkResponse()
        if not (led := local.whole()):
            return response
        subject = encode_subject(request.destination, request.tenant)
        stale_ms = self._now_ms() - CLOCK_LAG_MS_MAX
        try:
            async with asyncio.timeout(SCAN_SECONDS_MAX):
                await asyncio.gather(
                    *(leader.barrier() for leader in led if leader.state.now_ms < stale_ms)
                )
                watermark_ms = min([await self._of_shard(leader, subject) for leader in led])
        except TimeoutError:
            raise Unavailable(
                f"the tenant's queues in {request.destination!r} could not be read in time; retry"
            ) from None
        response.watermark_time.FromMilliseconds(watermark_ms)
        return response

    async def _of_shard(self, leader: Leader, subject: Subject) -> int:
        leader.require_leading()
        # The clock is read first, so it covers all messages that arrive during the scan.
        watermark_ms = leader.state.now_ms

        def steps() -> Iterator[None]:
            nonlocal watermark_ms
            for enqueue_ms in _oldest_times(leader, subject):
                watermark_ms = min(watermark_ms, enqueue_ms)
                yield

        # This count includes the copies that are still held for the tenant.
        messages, _ = leader.state.tenant_backlog(subject)
        if messages:
            await self._shards.scan(steps(), leader)
            # A scan ends early, without an error, if the term does.
            leader.require_leading()
        return watermark_ms


def _oldest_times(leader: Leader, subject: Subject) -> Iterator[int]:
    """Yields the earliest enqueue time of each queue that may have a message for a tenant."""
    destination, tenant = split_subject(subject)
    # Held messages keep their time when they are expanded. With the holding queues first, one that
    # is expanded during the scan is seen in at least one of its two places.
    for prefix in leader.holding.prefixes(destination, tenant, None):
        for summary in _queues(leader.state, prefix):
            yield summary.head_ms
    for summary in _queues(leader.state, prefix_of(subject)):
        counters = leader.state.counters.get(destination)
        if summary.messages > 1 and counters is not None and counters.redriven:
            yield _oldest_after_redrive(leader.state, summary, counters.redriven)
        else:
            yield summary.head_ms


def _queues(state: Shard, prefix: bytes) -> Iterator[QueueSummary]:
    start = prefix
    while page := state.queue_summaries(start, prefix_end(prefix), SCAN_PAGE):
        yield from page
        start = just_after(page[-1].name)


def _oldest_after_redrive(state: Shard, summary: QueueSummary, redriven_max: int) -> int:
    """Returns the earliest enqueue time in a queue that may begin with redriven dead letters.

    They have a new time, and stand before older messages. Behind them, times only grow.
    """
    if (queue := state.peek(summary.name)) is None:
        return summary.head_ms
    needed = min(queue.count, redriven_max + 1)
    messages = state.first_messages(queue, min(needed, REDRIVEN_MESSAGES_MAX), REDRIVEN_BYTES_MAX)
    if len(messages) < needed:
        raise Unavailable(
            "redriven dead letters may hide the tenant's oldest message; retry when its backlog "
            "is smaller"
        )
    return min(message.enqueue_ms for message in messages)
