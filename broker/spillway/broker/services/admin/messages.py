"""Serves AdminService's calls that show and purge messages in queues.

What users call one queue is stored in parts: one for each lane, or one for each message in an
unordered destination. Routed messages may also still wait in a holding queue, so both calls first
have those expanded (`expand_held`).
"""

from __future__ import annotations

import asyncio
from typing import Any

from spillway.broker.core.queue_names import QueueName, encode_queue, just_after
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.cpu.spare_time import SCAN_PAGE
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.failures import failure_of_head, failure_proto
from spillway.broker.services.rpc.fields import count
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import LONG_CALL_SECONDS, ShardLeaders
from spillway.broker.services.rpc.subjects import (
    check_extent,
    parts_of,
    prefixes_of,
    subject_of_request,
)
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.message_pb2 import Message

PEEK_DEFAULT, PEEK_MAX = 10, 100
# This bounds the bodies in a response. The first message is shown whatever its size.
PEEK_BYTES_MAX = 1 << 20
# Counting an unordered queue reads a row for each message, so it stops at this many.
PEEK_PARTS_MAX = 10_000
# This many queues are changed at a time.
PAGE = 256


class MessageHandlers:
    """Shows the first messages of a queue without leasing them, and purges backlogs."""

    def __init__(self, meta_leader: MetaLeader, shards: ShardLeaders) -> None:
        self._meta_leader = meta_leader
        self._shards = shards

    async def PeekMessages(
        self, request: pb.PeekMessagesRequest, context: Any
    ) -> pb.PeekMessagesResponse:
        """See admin_service.proto."""
        await self._meta_leader.check_subject(request.destination, request.tenant, request.key)
        count("limit", request.limit, PEEK_MAX)
        name = encode_queue(request.destination, request.tenant, request.key)
        shard = self._shards.shard_of(name)
        forwarded = await self._shards.forward(shard, request, pb.PeekMessagesResponse)
        if forwarded is not None:
            return forwarded
        leader = self._shards.led_here(shard)
        await self._shards.expand_held(
            [leader],
            (request.destination, request.tenant, request.key),
        )

        # The expansion has a time limit. Messages that are still held are counted, but not shown.
        response = pb.PeekMessagesResponse(count=leader.holding.count(name))
        limit = request.limit or PEEK_DEFAULT
        bytes_left = PEEK_BYTES_MAX
        async for part in self._shards.sliced(parts_of(leader, name, PEEK_PARTS_MAX)):
            response.count += part.messages
            if len(response.messages) < limit and bytes_left >= 0:
                bytes_left = _add_messages(
                    response, self._shards.led_here(shard), part.name, limit, bytes_left
                )
        # `parts_of` ends silently if the leader changes. This raises then, so that no partial count
        # is returned.
        leader.require_leading()
        return response

    async def PurgeMessages(
        self, request: pb.PurgeMessagesRequest, context: Any
    ) -> pb.PurgeMessagesResponse:
        """See admin_service.proto."""
        # This also refuses a key without a tenant, which `prefixes_of` would take for the whole
        # destination.
        await self._meta_leader.check_subject(*subject_of_request(request))
        check_extent(request)
        parts, _ = await self._shards.ask_all(
            self.PurgeMessagesHere, request, RequiredShards.INSIST, LONG_CALL_SECONDS
        )
        total = pb.PurgeMessagesResponse(
            messages=sum(part.messages for part in parts), queues=sum(part.queues for part in parts)
        )
        note(messages=total.messages, queues=total.queues)
        return total

    async def PurgeMessagesHere(
        self, request: pb.PurgeMessagesRequest, local: LocalShards
    ) -> pb.PurgeMessagesResponse:
        """Purges or counts in the shards of this node."""
        part = pb.PurgeMessagesResponse()
        for shard in local.whole():
            await self._purge(shard, request, part)
        return part

    async def _purge(
        self, shard: Leader, request: pb.PurgeMessagesRequest, total: pb.PurgeMessagesResponse
    ) -> None:
        # The expansion has no time limit here, because a message that stayed held would be
        # delivered after the purge.
        await self._shards.expand_held([shard], subject_of_request(request), None)
        size = SCAN_PAGE if request.validate_only else PAGE
        # With `exact`, the prefix is the whole name of one queue, and longer names do not match.
        for prefix, exact in prefixes_of(request):
            start = b""
            while True:
                async with self._shards.page():
                    # A former leader's rows may be outdated. On this error, `ask_all` asks the new
                    # leader.
                    if not shard.leading:
                        raise Unavailable(f"shard {shard.number}: the leader changed; retry")
                    names = [
                        name
                        for name in shard.state.queue_names(prefix, start, size)
                        if not exact or name == prefix
                    ]
                    counts = [
                        queue.count
                        for name in names
                        if request.validate_only and (queue := shard.state.peek(name)) is not None
                    ]
                if not request.validate_only:
                    counts = await self._purge_queues(shard, names)
                total.messages += sum(counts)
                total.queues += sum(purged > 0 for purged in counts)
                if exact or len(names) < size:
                    break
                start = just_after(names[-1])

    async def _purge_queues(self, shard: Leader, names: list[QueueName]) -> list[int]:
        """Purges queues, and returns how many messages each had. A long queue with shared bodies
        takes several entries, so its purge is proposed until it is done."""
        counts = dict.fromkeys(names, 0)
        while names:
            waiting = [shard.maintenance.purge(name) for name in names]
            # `purge` only queues the work. Without this, the call would wait until something else
            # makes the shard propose an entry.
            self._shards.wake(shard.number)
            for name, purged in zip(names, await asyncio.gather(*waiting), strict=True):
                counts[name] += purged
            names = [name for name in names if shard.state.is_purging(name)]
        return list(counts.values())


def _add_messages(
    response: pb.PeekMessagesResponse, shard: Leader, name: QueueName, limit: int, bytes_left: int
) -> int:
    """Adds the first messages of one part of a queue, until the response has `limit`. Returns how
    many bytes are left then."""
    state = shard.state
    if (queue := state.peek(name)) is None:
        return bytes_left
    # `queue.token` is the fencing token of the queue's lease, or 0 if it has none.
    leased_count = queue.lease_size - queue.lease_acked if queue.token else 0
    for i, message in enumerate(
        state.first_messages(queue, limit - len(response.messages), bytes_left)
    ):
        bytes_left -= len(message.body)
        if response.messages and bytes_left < 0:
            break
        peeked = response.messages.add(
            sequence=message.sequence,
            attempts=queue.attempts if i == 0 else 0,
            leased=i < leased_count,
            message=Message.FromString(message.body),
        )
        peeked.enqueue_time.FromMilliseconds(message.enqueue_ms)
        if message.deliver_ms or (i == 0 and queue.not_before):
            peeked.deliver_time.FromMilliseconds(
                max(message.deliver_ms, queue.not_before if i == 0 else 0)
            )
        if message.expire_ms:
            peeked.expire_time.FromMilliseconds(message.expire_ms)
        is_stuck = i == 0 and (queue.attempts or queue.quarantine)
        if is_stuck and (failure := failure_of_head(state, queue)) is not None:
            peeked.last_failure.CopyFrom(failure_proto(failure))
    return bytes_left
