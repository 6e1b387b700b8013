"""Serves AdminService's calls about dead letters: lists them, removes them, and puts them back into
their queues.

A dead letter is a row in the shard of its queue. The node that the client asks coordinates, and
each leader does the work for its shards in a method that ends with `Here`. The module `redrive`
keeps each leader's redrive within its rate and the storage quotas.

`local.whole()` returns the shards that a leader is asked about, and raises unless it leads them
all. With `RequiredShards.INSIST`, the coordinator then asks again for some time, so no shard is
left out.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import lru_cache
from typing import Any, NamedTuple

import grpc
from spillway.broker.core import features
from spillway.broker.core.access import RESEND
from spillway.broker.core.queue_names import (
    encode_destination,
    encode_queue,
    encode_subject,
    plain_queue_of,
)
from spillway.broker.core.rows import DEAD, DeadRow, numbered_key, sequence_of
from spillway.broker.errors import NotFound, RequestError, TooMuch, Unavailable
from spillway.broker.runtime.cpu.spare_time import SCAN_PAGE
from spillway.broker.runtime.limits.storage_quotas import StorageQuotas
from spillway.broker.runtime.peers.all_leaders import (
    RETRY_SECONDS,
    RETRY_SECONDS_MAX,
    RequiredShards,
    is_unavailable,
)
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.admin.redrive import Redrive
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.failures import dead_letter_proto, requested_pattern
from spillway.broker.services.rpc.fields import number
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import (
    PAGE_BYTES_MAX,
    page_size,
    shard_position,
    shard_token,
)
from spillway.broker.services.rpc.shard_leaders import LONG_CALL_SECONDS, ShardLeaders, copy_with
from spillway.broker.services.rpc.status import tolerating
from spillway.broker.services.rpc.subjects import check_extent, subject_of_request
from spillway.broker.services.rpc.visible_tenants import VisibleTenants, visible_tenants_in
from spillway.contract.reasons import REST, pattern_of
from spillway.v1 import admin_service_pb2 as pb

# A purge or a redrive takes this many dead letters at a time. A dry run, which only counts them,
# takes SCAN_PAGE.
PAGE = 256
# A list reads this many rows before it lets other work run.
LIST_ROWS = 16
# A leader ends a page after this many dead letters with other reasons, so that it responds in time.
PASSED_MAX = 2048
# Finding a pattern costs more than reading a row, so a call caches those of this many reasons.
PATTERNS_MAX = 1024
# Each dead letter may be as large as a message, so every read is also bounded in bytes.
READ_BYTES_MAX = 512 << 10
# The default rate of a redrive in the whole cluster, and the range that a request may ask for.
REDRIVE_PER_SECOND, REDRIVE_PER_SECOND_MIN, REDRIVE_PER_SECOND_MAX = 100.0, 0.1, 100_000.0


class _LeaderShare(NamedTuple):
    """Says how many dead letters a leader has for a redrive."""

    leader: str
    shards: list[int]
    letters: int


class DeadLetterHandlers:
    """Lists, purges and redrives the dead letters of a destination, a tenant or a queue."""

    def __init__(
        self,
        context: Context,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        storage_quotas: StorageQuotas,
    ) -> None:
        self._context = context
        self._storage_quotas = storage_quotas
        self._meta_leader = meta_leader
        self._shards = shards

    async def ListDeadLetters(
        self, request: pb.ListDeadLettersRequest, context: Any
    ) -> pb.ListDeadLettersResponse:
        """See admin_service.proto. A page has the dead letters of one shard, so it may be short
        though others follow."""
        await self._meta_leader.check_subject(*subject_of_request(request))
        self._check_reason(request)
        # This goes through the shards one after another. The list shows payloads, which takes the
        # permission to resend, and not just that to read.
        return await self._shards.list_in_turn(
            self.ListDeadLettersHere,
            request,
            "dead_letters",
            visible_tenants_in(request.destination, RESEND),
        )

    async def ListDeadLettersHere(
        self, request: pb.ListDeadLettersRequest, local: LocalShards
    ) -> pb.ListDeadLettersResponse:
        """Returns a page of the shard that the page token names. It may be empty."""
        _, tenant, _ = subject_of_request(request)
        size = page_size(request.page_size)
        visible_tenants = local.seen
        shard, after = shard_position(request.page_token, self._shards.count)
        # This waits until the shard has a leader. It is not what keeps a follower from responding:
        # `led_here` raises there.
        await self._shards.find(shard)
        # `list_in_turn` follows this token to the next shard, and ends the list if there is none.
        response = pb.ListDeadLettersResponse(
            next_page_token=shard_token(shard + 1) if shard < self._shards.count else ""
        )
        bytes_left = PAGE_BYTES_MAX
        is_selected = _reason_filter(request)
        passed = 0
        # `start` also moves over rows that the caller may not see. `after` goes into the page
        # token, so it names only rows that the caller may see.
        start: bytes | None = after
        while start is not None:
            found = await self._read(
                self._shards.led_here(shard), request.destination, tenant, start, LIST_ROWS
            )
            for row_key, row in found:
                # `list_in_turn` does not filter the page again, so only this keeps other tenants'
                # payloads from the caller.
                if not visible_tenants.has(row.queue):
                    continue
                if not is_selected(row.reason):
                    after = row_key
                    passed += 1
                    if passed == PASSED_MAX:
                        response.next_page_token = shard_token(shard, after)
                        return response
                    continue
                letter = dead_letter_proto(shard, row_key, row)
                bytes_left -= letter.ByteSize()
                # Two of the largest dead letters exceed the 4 MiB that clients accept, so the size
                # is checked before one is added. The first is always taken, or the list could not
                # advance.
                if len(response.dead_letters) == size or (response.dead_letters and bytes_left < 0):
                    response.next_page_token = shard_token(shard, after)
                    return response
                response.dead_letters.append(letter)
                after = row_key
            start = _following(*found[-1], visible_tenants) if found else None
        return response

    async def PurgeDeadLetters(
        self, request: pb.PurgeDeadLettersRequest, context: Any
    ) -> pb.PurgeDeadLettersResponse:
        """See admin_service.proto."""
        await self._check(request)
        check_extent(request, single=request.HasField("only"))
        parts, _ = await self._shards.ask_all(
            self.PurgeDeadLettersHere, request, RequiredShards.INSIST, LONG_CALL_SECONDS
        )
        total = sum(part.dead_letters for part in parts)
        note(dead_letters=total)
        return pb.PurgeDeadLettersResponse(dead_letters=total)

    async def PurgeDeadLettersHere(
        self, request: pb.PurgeDeadLettersRequest, local: LocalShards
    ) -> pb.PurgeDeadLettersResponse:
        """Purges or counts in the shards of this node."""
        part = pb.PurgeDeadLettersResponse()
        for leader in local.whole():
            async for page in self._matching_pages(leader, request):
                if not request.validate_only:
                    waiting = [leader.maintenance.purge_dead(key) for key, _ in page]
                    # `purge_dead` only queues the work. Without this, the call would wait until
                    # something else makes the shard propose an entry.
                    self._shards.wake(leader.number)
                    await asyncio.gather(*waiting)
                part.dead_letters += len(page)
        return part

    async def RedriveDeadLetters(
        self, request: pb.RedriveDeadLettersRequest, context: Any
    ) -> AsyncIterator[pb.RedriveDeadLettersResponse]:
        """See admin_service.proto."""
        await self._check(request)
        rate = _rate(request)
        total = sum(share.letters for share in await self._count_by_leader(request))
        if not total:
            raise NotFound(
                "tenant" if request.HasField("tenant") else "destination",
                "there is no such dead letter",
            )
        if not request.validate_only:
            async for count in self._redrive_all(request, rate):
                # Dead letters may have been added since they were counted. Progress never exceeds
                # the total that the last response gives.
                note(redriven=min(count, total))
                yield pb.RedriveDeadLettersResponse(redriven=min(count, total))
        # The last response gives the count from the start, in a dry run and in a real one. The
        # client takes a stream that ends without `done` for a failed node.
        yield pb.RedriveDeadLettersResponse(redriven=total, done=True)

    async def RedriveDeadLettersHere(
        self, request: pb.RedriveDeadLettersRequest, local: LocalShards
    ) -> AsyncIterator[pb.RedriveDeadLettersResponse]:
        """Counts the dead letters of this node's shards, or puts them back at a rate. Raises
        TooMuch at the end if some did not fit into a storage quota."""
        # The client may just have corrected the destination for this redrive.
        await self._meta_leader.catch_up(local.metadata.items())
        destination = self._meta_leader.meta.get(request.destination)
        # Messages for dispatchers are marked as redriven, so that mappings know they are out of
        # order.
        over_http = destination is not None and destination.http is not None
        redrive = Redrive(
            self._context,
            self._storage_quotas,
            encode_destination(request.destination),
            _rate(request),
            over_http,
        )

        counted = 0
        for leader in local.whole():
            async for page in self._matching_pages(leader, request):
                if request.validate_only:
                    counted += len(page)
                    continue
                async for redriven in redrive.add(leader, page):
                    yield pb.RedriveDeadLettersResponse(redriven=redriven)

        # `add` sets aside the dead letters of leased queues, and skips tenants without room.
        # `finish` puts the former back and raises for the latter. Without it, both would stay dead
        # letters after a reported success.
        async for redriven in redrive.finish():
            yield pb.RedriveDeadLettersResponse(redriven=redriven)

        # After a real run `counted` is 0. `_redrive_shares` ignores it, and uses the responses
        # before.
        yield pb.RedriveDeadLettersResponse(redriven=counted, done=True)

    async def _check(
        self, request: pb.PurgeDeadLettersRequest | pb.RedriveDeadLettersRequest
    ) -> None:
        """Raises unless the names are valid, the destination exists, and all nodes understand the
        request. The caller's permissions were checked before the handler ran."""
        await self._meta_leader.check_subject(*subject_of_request(request))
        self._check_reason(request)

    def _check_reason(self, request: Any) -> None:
        pattern = requested_pattern(request)
        # Which reasons belong to the rest changes with every new dead letter.
        if pattern == REST:
            raise RequestError("reason", f"{REST} stands for many reasons; name one of them")
        if pattern is not None:
            self._meta_leader.meta.require(features.SELECTORS, "reason: ")

    async def _count_by_leader(self, request: pb.RedriveDeadLettersRequest) -> list[_LeaderShare]:
        """Returns the leaders that have dead letters which match a request, each with their
        number."""

        async def count(leader: str, shards: list[int]) -> _LeaderShare:
            responses = self._shards.stream(
                leader, shards, self.RedriveDeadLettersHere, copy_with(request, validate_only=True)
            )
            return _LeaderShare(
                leader, shards, sum([response.redriven async for response in responses])
            )

        return [
            share
            for share in (await self._shards.ask_each(count, RequiredShards.INSIST))[0]
            if share.letters
        ]

    async def _redrive_all(
        self, request: pb.RedriveDeadLettersRequest, rate: float
    ) -> AsyncIterator[int]:
        """Redrives on all nodes. If a leader changes, does the same again for what is left. Yields
        how many dead letters are back."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + RETRY_SECONDS_MAX
        before = 0
        while shares := await self._count_by_leader(request):
            count = 0
            try:
                async for count in self._redrive_shares(request, rate, shares):
                    yield before + count
                return
            except (Unavailable, grpc.aio.AioRpcError) as error:
                # A redrive may run for hours. It gives up only after a time without progress.
                if count:
                    deadline = loop.time() + RETRY_SECONDS_MAX
                if not is_unavailable(error) or loop.time() > deadline:
                    raise
            before += count
            await asyncio.sleep(RETRY_SECONDS)

    async def _redrive_shares(
        self, request: pb.RedriveDeadLettersRequest, rate: float, shares: list[_LeaderShare]
    ) -> AsyncIterator[int]:
        """Redrives on all nodes at once, each at its part of the rate. Yields how many are back in
        all. Unlike `ask_each`, it fails as soon as a leader does: the others may take hours."""
        total = sum(share.letters for share in shares)
        counts = [0] * len(shares)
        changed = asyncio.Event()
        refusals: list[Exception] = []

        async def redrive(i: int, share: _LeaderShare) -> None:
            part = copy_with(
                request,
                messages_per_second=max(REDRIVE_PER_SECOND_MIN, rate * share.letters / total),
            )
            # One tenant's full storage quota must not stop the other leaders, which have other
            # tenants. The refusal is raised at the end.
            with tolerating(TooMuch, refusals):
                async for response in self._shards.stream(
                    share.leader,
                    share.shards,
                    self.RedriveDeadLettersHere,
                    part,
                    self._meta_leader.applied_metadata(),
                ):
                    if not response.done:
                        counts[i] = response.redriven
                        changed.set()

        def ended(work: asyncio.Future[Any]) -> None:
            changed.set()
            if not work.cancelled():
                # The caller may be gone by now. Reading the error keeps asyncio from logging it as
                # never retrieved.
                work.exception()

        tasks = [asyncio.create_task(redrive(i, share)) for i, share in enumerate(shares)]
        work = asyncio.gather(*tasks)
        work.add_done_callback(ended)
        try:
            while not work.done():
                await changed.wait()
                changed.clear()
                yield sum(counts)
            await work
            if refusals:
                raise refusals[0]
        finally:
            # Once a leader has failed, `work` is done, and cancelling it would not stop the others.
            for task in tasks:
                task.cancel()

    async def _matching_pages(
        self, leader: Leader, request: Any
    ) -> AsyncIterator[list[tuple[bytes, DeadRow]]]:
        """Yields the dead letters of a shard that fit a request, in pages."""
        destination, tenant, ordering_key = subject_of_request(request)
        wanted_queue = (
            None if ordering_key is None else encode_queue(destination, tenant or "", ordering_key)
        )
        only = request.only if request.HasField("only") else None
        is_selected = _reason_filter(request)
        after = b""
        size = SCAN_PAGE if request.validate_only else PAGE
        # `only` names a single dead letter. The condition never changes: it just skips the other
        # shards, and the loop ends by `return`.
        while only is None or only.shard == leader.number:
            # Tenant and sequence make up the key of the row, so no scan is needed.
            if only is not None and tenant is not None:
                letter_key = numbered_key(DEAD, encode_subject(destination, tenant), only.sequence)
                page = (
                    []
                    if (letter := leader.state.dead_letter(letter_key)) is None
                    else [(letter_key, letter)]
                )
            else:
                page = await self._read(leader, destination, tenant, after, size)
            found = [
                (row_key, row)
                for row_key, row in page
                if (wanted_queue is None or plain_queue_of(row.queue) == wanted_queue)
                and (only is None or sequence_of(row_key) == only.sequence)
                and is_selected(row.reason)
            ]
            if found:
                yield found
            # Stop when no rows are left, or when the single dead letter was found or looked up by
            # its key.
            if not page or (only is not None and (found or tenant is not None)):
                return
            after = page[-1][0]

    async def _read(
        self, leader: Leader, destination: str, tenant: str | None, after: bytes, size: int
    ) -> list[tuple[bytes, DeadRow]]:
        """Waits until a scan may use the event loop, and reads the dead letters after the row key
        `after`. A `tenant` of None means all. Raises Unavailable."""
        async with self._shards.page():
            if not leader.leading:
                raise Unavailable(f"shard {leader.number}: the leader changed; retry")
            return leader.state.dead_letters(
                encode_destination(destination),
                None if tenant is None else tenant.encode(),
                after,
                size,
                READ_BYTES_MAX,
            )


def _reason_filter(request: Any) -> Callable[[str], bool]:
    """Returns a test of whether a request selects the dead letters that have some reason."""
    pattern = requested_pattern(request)
    if pattern is None:
        return lambda reason: True
    return lru_cache(PATTERNS_MAX)(lambda reason: pattern_of(reason) == pattern)


def _rate(request: pb.RedriveDeadLettersRequest) -> float:
    return number(
        "messages_per_second",
        request.messages_per_second or REDRIVE_PER_SECOND,
        REDRIVE_PER_SECOND_MIN,
        REDRIVE_PER_SECOND_MAX,
    )


def _following(key: bytes, row: DeadRow, seen: VisibleTenants) -> bytes | None:
    """Returns the key after which a list goes on, jumping over tenants that the caller may not see.
    Returns None if no visible tenant follows."""
    if seen.has(row.queue):
        return key
    name = seen.next_from(row.queue)
    return None if name is None else DEAD + name
