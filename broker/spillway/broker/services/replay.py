"""Serves AdminService.ReplayMessages: appends copies of kept messages to the bulk lanes of their queues.

A copy is a new message with a new sequence, so receivers that drop old sequences take it. Each has a dedup id made of the request's id. So
after a change of leader the work can simply begin again, and so can a caller whose replay has stopped at a budget.
"""
from __future__ import annotations

import asyncio
import hashlib
from typing import Any

from spillway.broker.core.entry import Option
from spillway.broker.core.rows import KeptRow, sequence_of
from spillway.broker.core.scopes import tenant_scope_of
from spillway.broker.core.shard.kept import REPLAYED
from spillway.broker.errors import RequestError, TooMuch, Unavailable
from spillway.broker.runtime.budgets import Budgets
from spillway.broker.runtime.calls import Batch, Call
from spillway.broker.runtime.context import Context
from spillway.broker.runtime.disk import Disk
from spillway.broker.services.audit import note
from spillway.broker.services.meta_leader import MetaLeader
from spillway.broker.services.names import check_name
from spillway.broker.services.produce import DIGEST_BYTES
from spillway.broker.services.quotas import current_quota
from spillway.broker.services.scopes import gate_of, scope_of_request
from spillway.broker.services.shard_leaders import ShardLeaders
from spillway.contract.hashing import BULK, PART
from spillway.v1 import history_pb2 as pb
from spillway.v1.message_pb2 import Message

PAGE, PAGE_BYTES = 256, 64 << 10  # that are read and queued at a time
REMEMBER_MS = 3_600_000
STREAM = -1 << 32  # replays take turns with producers as one more stream


class Replay:
    """Handles the call."""

    def __init__(self, context: Context, leader: MetaLeader, shards: ShardLeaders, disk: Disk, budgets: Budgets) -> None:
        self._context = context
        self._leader = leader
        self._shards = shards
        self._disk = disk
        self._budgets = budgets

    async def ReplayMessages(self, request: pb.ReplayMessagesRequest, context: Any) -> pb.ReplayMessagesResponse:
        """See admin_service.proto."""
        await self._check(request)
        request.request_id = request.request_id or str(self._context.random())
        if not request.HasField("end_time"):  # or it would chase new deliveries
            request.end_time.FromMilliseconds(self._context.now_ms() + 1)
        total = pb.ReplayMessagesResponse()

        async def once() -> None:
            total.Clear()
            plan = await self._shards.plan(context)
            for shard in self._shards.own_part(plan):
                _add(total, await self._replay(shard.number, request))
            async for part in self._shards.others_of(plan, "ReplayMessages", request):
                _add(total, part)

        await self._shards.insist(once)
        note(messages=total.messages)
        return total

    async def _check(self, request: pb.ReplayMessagesRequest) -> None:
        await self._leader.check_scope(*scope_of_request(request))
        check_name("request_id", request.request_id, empty=True)
        check_name("message_id", request.message_id, empty=True)
        if self._shards.peer:
            return
        if request.HasField("end_time") and _ms(request.end_time) <= _ms(request.start_time):
            raise RequestError("end_time", "must be after the start")
        if not self._context.policy(request.destination.encode()).keep_delivered_ms:
            raise RequestError("destination", f"{request.destination!r} keeps no delivered messages; set keep_delivered (--keep-delivered) "
                                              "to keep those from now on")

    async def _replay(self, number: int, request: pb.ReplayMessagesRequest) -> pb.ReplayMessagesResponse:
        """Queues the chosen messages of a shard, each page after the one before is stored. Raises Unavailable."""
        part, after = pb.ReplayMessagesResponse(), b""
        while True:
            async with self._shards.page():
                page = self._page(number, gate_of(request), after)
                chosen = [(place, row) for key, row in page if _fits(request, place := f"{number}-{sequence_of(key)}", row)]
            if not page:
                break
            after = page[-1][0]
            found = pb.ReplayMessagesResponse(messages=len(chosen))
            found.oldest_time.FromMilliseconds(min(row.enqueue_ms for _, row in page))
            _add(part, found)
            if chosen and not request.validate_only:
                if (quota := current_quota()) is not None:
                    await quota.wait_for_records(len(chosen))
                await self._queue(number, request, chosen)

        evicted_ms = self._shards.led_here(number).state.kept.dropped_ms(gate_of(request))
        expired_ms = self._context.now_ms() - self._context.policy(request.destination.encode()).keep_delivered_ms
        if evicted_ms > max(0, expired_ms, _ms(request.start_time) - 1):  # what was accepted later was also delivered later
            part.evicted_time.FromMilliseconds(evicted_ms)
        return part

    def _page(self, number: int, scope: bytes, after: bytes) -> list[tuple[bytes, KeptRow]]:
        page, size = [], 0
        for key, row in self._shards.led_here(number).state.kept.after(scope, after):
            page.append((key, row))
            size += len(row.body)
            if len(page) == PAGE or size >= PAGE_BYTES:
                break
        return page

    async def _queue(self, number: int, request: pb.ReplayMessagesRequest, chosen: list[tuple[str, KeptRow]]) -> None:
        if self._disk.full:
            raise TooMuch("the disk of a node is nearly full (disk_free_bytes_min); the replay has stopped")
        destination, now, state = request.destination.encode(), self._context.now_ms(), self._shards.led_here(number).state
        policy = self._context.policy(destination)
        call = Call(len(chosen), 0, asyncio.get_running_loop(), lambda call: None)
        batch = Batch(call, "", 0)
        batch.options = {}
        refusal = None
        for place, row in chosen:
            digest = hashlib.blake2b(f"\0{request.request_id}\0{place}".encode(), digest_size=DIGEST_BYTES).digest()
            if state.first_with(digest, now):  # an earlier call has queued it, so it needs no room
                continue
            body = row.body + (b"" if Message.FromString(row.body).id else Message(id=place).SerializeToString()) + REPLAYED
            if refusal := self._budgets.refusal_of_copy(policy, destination, tenant_scope_of(row.queue), len(body)):
                break  # a later copy must not overtake this one
            i = len(batch.names)
            batch.options[i] = Option(0, 0, digest, now + REMEMBER_MS)
            batch.add(i, row.queue.partition(PART)[0] + BULK + (b"" if policy.ordered else PART), body)

        if batch.names:
            await self._store(number, batch)
        if refusal:
            raise TooMuch(f"the replay has stopped: {refusal}. The copies so far stay queued. When they are delivered, repeat it within an "
                          f"hour with request_id (--request-id) {request.request_id!r} to queue only the rest")

    async def _store(self, number: int, batch: Batch) -> None:
        self._shards.led_here(number).enqueue(STREAM, batch)
        self._shards.wake(number)
        await batch.call.done
        if batch.call.errors:
            raise Unavailable(f"shard {number}: the leader changed; ask again")


def _add(total: pb.ReplayMessagesResponse, part: pb.ReplayMessagesResponse) -> None:
    total.messages += part.messages
    if part.HasField("oldest_time") and (not total.HasField("oldest_time") or _ms(part.oldest_time) < _ms(total.oldest_time)):
        total.oldest_time.CopyFrom(part.oldest_time)
    if _ms(part.evicted_time) > _ms(total.evicted_time):
        total.evicted_time.CopyFrom(part.evicted_time)


def _fits(request: pb.ReplayMessagesRequest, place: str, row: KeptRow) -> bool:
    """Returns whether a request means a kept message."""
    return (_ms(request.start_time) <= row.enqueue_ms < _ms(request.end_time)
            and (not request.HasField("key") or row.queue.partition(PART)[0].rpartition(b"\0")[2] == request.key.encode())
            and (request.message_id in ("", place) or request.message_id == Message.FromString(row.body).id))


def _ms(time: Any) -> int:
    """Returns a Timestamp in ms since 1970, also one that is out of range."""
    return int(time.seconds * 1000 + time.nanos // 1_000_000)
