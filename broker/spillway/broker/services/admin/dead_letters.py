"""Serves AdminService's calls about dead letters: lists them, removes them, and puts them back into their queues."""
from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import grpc
from spillway.broker.core import features
from spillway.broker.core.access import RESEND
from spillway.broker.core.rows import DEAD, DeadRow, numbered_key, sequence_of
from spillway.broker.errors import NotFound, RequestError, TooMuch, Unavailable
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.base.spare_time import SCAN_PAGE
from spillway.broker.runtime.limits.budgets import Budgets
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.broker.services.admin.redrive import Redrive
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.failures import dead_letter_proto
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import PAGE_BYTES_MAX, page_size, shard_position, shard_token
from spillway.broker.services.rpc.shard_leaders import (
    CALL_SECONDS,
    LONG_CALL_SECONDS,
    RETRY_SECONDS,
    RETRY_SECONDS_MAX,
    ShardLeaders,
    is_exhausted,
    is_unavailable,
    metadata_of,
)
from spillway.broker.services.rpc.subjects import subject_of_request
from spillway.broker.services.rpc.unhurried import take_over
from spillway.broker.services.rpc.visible_tenants import Seen, seen_in
from spillway.contract.hashing import PART, queue_key
from spillway.v1 import admin_service_pb2 as pb

PAGE = 256
AT_ONCE = 16  # dead letters that are read from the store together; each may be as large as a message
REDRIVE_PER_SECOND, REDRIVE_PER_SECOND_MIN, REDRIVE_PER_SECOND_MAX = 100.0, 0.1, 100_000.0


class DeadLetters:
    """Handles the calls about dead letters."""

    def __init__(self, context: Context, leader: MetaLeader, shards: ShardLeaders, budgets: Budgets) -> None:
        self._context = context
        self._budgets = budgets
        self._leader = leader
        self._shards = shards

    async def ListDeadLetters(self, request: pb.ListDeadLettersRequest, context: Any) -> pb.ListDeadLettersResponse:
        """See admin_service.proto. A page has the dead letters of one shard, so it may be short though others follow."""
        if not self._shards.peer:
            await self._leader.known("destination", request.destination)
        else:
            take_over(context)
        tenant = request.tenant if request.HasField("tenant") else None
        if tenant is not None:
            check_name("tenant", tenant, empty=True)
        size = page_size(request.page_size)
        shard, after = shard_position(request.page_token, self._shards.count)
        seen = seen_in(request.destination, context, self._shards.peer, RESEND)
        response = await self._page(request, tenant, seen, size, shard, after)
        while not response.dead_letters and response.next_page_token and not self._shards.peer:
            shard, after = shard_position(response.next_page_token, self._shards.count)
            response = await self._page(request, tenant, seen, size, shard, after)
        return response

    async def _page(self, request: pb.ListDeadLettersRequest, tenant: str | None, seen: Seen, size: int, shard: int,
                    after: bytes) -> pb.ListDeadLettersResponse:
        """Returns one page of one shard, from its leader. It may be empty. Raises Unavailable."""
        leader = await self._shards.find(shard)
        if leader != self._shards.own:
            forwarded = pb.ListDeadLettersRequest()
            forwarded.CopyFrom(request)
            forwarded.page_token = shard_token(shard, after)
            page: pb.ListDeadLettersResponse = await self._shards.at(leader, "ListDeadLetters", forwarded, timeout=CALL_SECONDS,
                                                                     metadata=seen.metadata)
            return page

        response = pb.ListDeadLettersResponse(next_page_token=shard_token(shard + 1) if shard < self._shards.count else "")
        bytes_left = PAGE_BYTES_MAX
        start: bytes | None = after
        while start is not None:
            found = await self._read(self._shards.shards[shard], request.destination, tenant, start, AT_ONCE)
            for key, row in found:
                if not seen.has(row.queue):
                    continue
                letter = dead_letter_proto(shard, key, row)
                bytes_left -= letter.ByteSize()
                if len(response.dead_letters) == size or (response.dead_letters and bytes_left < 0):  # two of the largest exceed 4 MiB
                    response.next_page_token = shard_token(shard, after)
                    return response
                response.dead_letters.append(letter)
                after = key
            start = _following(*found[-1], seen) if len(found) == AT_ONCE else None
        return response

    async def PurgeDeadLetters(self, request: pb.PurgeDeadLettersRequest, context: Any) -> pb.PurgeDeadLettersResponse:
        """See admin_service.proto."""
        total = pb.PurgeDeadLettersResponse()

        async def once() -> None:
            if request.validate_only:
                total.Clear()
            plan = await self._shards.plan(context)
            for runtime in self._shards.own_part(plan):
                async for page in self._dead(runtime, request):
                    if not request.validate_only:
                        waiting = [runtime.chores.purge_dead(key) for key, _ in page]
                        self._shards.wake(runtime.number)
                        await asyncio.gather(*waiting)
                    total.dead_letters += len(page)
            async for part in self._shards.others_of(plan, "PurgeDeadLetters", request):
                total.dead_letters += part.dead_letters

        await self._check(request)
        await self._shards.insist(once)
        note(dead_letters=total.dead_letters)
        return total

    async def RedriveDeadLetters(self, request: pb.RedriveDeadLettersRequest,
                                 context: Any) -> AsyncIterator[pb.RedriveDeadLettersResponse]:
        """See admin_service.proto."""
        await self._check(request)
        rate = request.messages_per_second or REDRIVE_PER_SECOND
        if not REDRIVE_PER_SECOND_MIN <= rate <= REDRIVE_PER_SECOND_MAX:
            raise RequestError("messages_per_second", f"is {rate:g}; it must be {REDRIVE_PER_SECOND_MIN:g} to {REDRIVE_PER_SECOND_MAX:g}")
        if self._shards.peer:
            led = self._shards.own_part(await self._shards.plan(context))
            if request.validate_only:
                yield pb.RedriveDeadLettersResponse(redriven=await self._count(led, request), done=True)
            else:
                async for count in self._redrive(led, request, rate):
                    yield pb.RedriveDeadLettersResponse(redriven=count)
                yield pb.RedriveDeadLettersResponse(done=True)
            return

        total = sum(count for _, count in (await self._find(request)).values())
        if not total:
            raise NotFound("tenant" if request.HasField("tenant") else "destination", "there is no such dead letter")
        if not request.validate_only:
            async for count in self._redrive_all(request, rate):
                note(redriven=min(count, total))
                yield pb.RedriveDeadLettersResponse(redriven=min(count, total))
        yield pb.RedriveDeadLettersResponse(redriven=total, done=True)

    async def _check(self, request: pb.PurgeDeadLettersRequest | pb.RedriveDeadLettersRequest) -> None:
        await self._leader.check_subject(*subject_of_request(request))
        if request.HasField("only") and not self._shards.peer:
            self._leader.meta.require(features.SINGLE_LETTERS)

    async def _find(self, request: pb.RedriveDeadLettersRequest) -> dict[str, tuple[list[int], int]]:
        """Returns which shards have dead letters that a request means, and how many, by the node that leads these shards."""
        counting = pb.RedriveDeadLettersRequest()
        counting.CopyFrom(request)
        counting.validate_only = True
        found: dict[str, tuple[list[int], int]] = {}

        async def once() -> None:
            found.clear()
            own, plan = self._shards.own, await self._shards.plan(None)
            found[own] = plan.get(own, []), await self._count(self._shards.own_part(plan), request)
            for node, shards in plan.items():
                if node != own:
                    call = self._shards.stream_at(node, "RedriveDeadLetters", counting, timeout=LONG_CALL_SECONDS,
                                                  metadata=metadata_of(shards))
                    async for part in call:
                        found[node] = shards, part.redriven

        await self._shards.insist(once)
        return {node: (shards, count) for node, (shards, count) in found.items() if count}

    async def _redrive_all(self, request: pb.RedriveDeadLettersRequest, rate: float) -> AsyncIterator[int]:
        """Redrives on all nodes. If a leader changes, does the same again for what is left. Yields how many dead letters are back."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RETRY_SECONDS_MAX
        before = 0
        while found := await self._find(request):
            count = 0
            try:
                async for count in self._merge(request, rate, found):
                    yield before + count
                return
            except (Unavailable, grpc.aio.AioRpcError) as error:
                if count:
                    deadline = loop.time() + RETRY_SECONDS_MAX
                if not is_unavailable(error) or loop.time() > deadline:
                    raise
            before += count
            await asyncio.sleep(RETRY_SECONDS)

    async def _merge(self, request: pb.RedriveDeadLettersRequest, rate: float,
                     found: dict[str, tuple[list[int], int]]) -> AsyncIterator[int]:
        """Redrives on all nodes at once, each at its part of the rate. Yields how many are back in all."""
        total = sum(count for _, count in found.values())
        counts = dict.fromkeys(found, 0)
        changed = asyncio.Event()
        refusals: list[Exception] = []

        async def one(node: str, shards: list[int], count: int) -> None:
            part = pb.RedriveDeadLettersRequest()
            part.CopyFrom(request)
            part.messages_per_second = max(REDRIVE_PER_SECOND_MIN, rate * count / total)
            if node == self._shards.own:
                async for back in self._redrive(self._shards.own_part({node: shards}), part, part.messages_per_second):
                    counts[node] = back
                    changed.set()
            else:
                call = self._shards.stream_at(node, "RedriveDeadLetters", part, timeout=LONG_CALL_SECONDS, metadata=metadata_of(shards))
                async for answer in call:
                    if not answer.done:
                        counts[node] = answer.redriven
                        changed.set()

        async def patient(node: str, shards: list[int], count: int) -> None:
            try:
                await one(node, shards, count)
            except (TooMuch, grpc.aio.AioRpcError) as error:
                if not is_exhausted(error):
                    raise
                refusals.append(error)  # other nodes have other tenants

        def ended(work: asyncio.Future[Any]) -> None:
            changed.set()
            if not work.cancelled():
                work.exception()  # marks the error as seen, as the caller may be gone by now

        work = asyncio.gather(*(patient(node, *what) for node, what in found.items()))
        work.add_done_callback(ended)
        try:
            while not work.done():
                await changed.wait()
                changed.clear()
                yield sum(counts.values())
            await work
            if refusals:
                raise refusals[0]
        finally:
            work.cancel()

    async def _count(self, led: list[ShardRuntime], request: Any) -> int:
        count = 0
        for runtime in led:
            async for page in self._dead(runtime, request):
                count += len(page)
        return count

    async def _dead(self, runtime: ShardRuntime, request: Any) -> AsyncIterator[list[tuple[bytes, DeadRow]]]:
        """Yields the dead letters of a shard that fit a request, in pages."""
        destination, tenant, key = subject_of_request(request)
        wanted = None if key is None else queue_key(destination, tenant or "", key)
        only = request.only if request.HasField("only") else None
        after, size = b"", SCAN_PAGE if request.validate_only else PAGE
        while only is None or only.shard == runtime.number:
            if only is not None and tenant is not None:  # these make up the key of its row
                name = numbered_key(DEAD, f"{destination}\0{tenant}".encode(), only.sequence)
                page = [] if (letter := runtime.state.dead_letter(name)) is None else [(name, letter)]
            else:
                page = await self._read(runtime, destination, tenant, after, size)
            if found := [(k, row) for k, row in page if (wanted is None or row.queue.partition(PART)[0] == wanted)
                         and (only is None or sequence_of(k) == only.sequence)]:
                yield found
            if len(page) < size or (found and only is not None):
                return
            after = page[-1][0]

    async def _read(self, runtime: ShardRuntime, destination: str, tenant: str | None, after: bytes,
                    size: int) -> list[tuple[bytes, DeadRow]]:
        """Reads a page of dead letters in spare time. Raises Unavailable."""
        async with self._shards.page():
            if not runtime.leading:
                raise Unavailable(f"shard {runtime.number}: the leader changed; retry")
            return runtime.state.dead_letters(destination.encode(), None if tenant is None else tenant.encode(), after, size)

    async def _redrive(self, led: list[ShardRuntime], request: pb.RedriveDeadLettersRequest, rate: float) -> AsyncIterator[int]:
        """Puts back the dead letters of shards that this node leads, at a rate. Yields how many are back. Raises TooMuch at the end if some
        did not fit."""
        known = self._leader.meta.get(request.destination)
        redrive = Redrive(self._context, self._budgets, request.destination.encode(), rate, known is not None and known.http is not None)
        for runtime in led:
            async for page in self._dead(runtime, request):
                async for back in redrive.add(runtime, page):
                    yield back
        async for back in redrive.finish():
            yield back


def _following(key: bytes, row: DeadRow, seen: Seen) -> bytes | None:
    """Returns the key after which a list goes on; None if nothing more may be seen."""
    if seen.has(row.queue):
        return key
    name = seen.next_from(row.queue)
    return None if name is None else DEAD + name
