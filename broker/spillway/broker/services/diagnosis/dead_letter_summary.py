"""Serves AdminService.SummarizeDeadLetters: counts dead letters by reason, and finds the newest.

Rows are sorted by tenant and sequence, so both need a scan. Unless the request is `thorough`, that
reads only a sample. Each leader reads a little of each shard in rotation, and the node that was
asked adds up. Reasons are grouped by their pattern, which leaves out the details that vary; see
`pattern_of`.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterator
from operator import attrgetter
from typing import Any

from spillway.broker.core import rows
from spillway.broker.core.queue_names import encode_destination
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.diagnosis.tenant_search import ROW_BYTES, STEP_BYTES, count_rows
from spillway.broker.services.rpc.failures import dead_letter_proto, requested_pattern
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import Pager, no_token, page_size, place_token, token_place
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, ShardLeaders
from spillway.contract.reasons import REST, pattern_of
from spillway.primitives.bounded_map import BoundedMap
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.message_pb2 import Message
from xxhash import xxh3_64_digest

GROUPS_SHOWN = 20
# A leader counts this many patterns separately, which bounds its memory. Further ones count as
# REST.
GROUPS_MAX = 500
# Finding a pattern costs more than reading a row, so a scan caches those of this many reasons.
PATTERNS_MAX = 4096
# Work is measured in bytes, as in `count_rows`. A limit on it, unlike one on time, gives the same
# sample for each page. This is the work of finding the pattern of a new reason.
PATTERN_BYTES = 3 * ROW_BYTES
# This much of one shard is read before the next, so that a sample covers all shards.
TURN_BYTES = 192 << 10
# Unless the request is thorough, a leader parses this much, and then only counts this much more.
EXAMINED_BYTES_MAX, COUNTED_BYTES_MAX = 10 << 20, 16 << 20
# The time limits of a normal scan, of a thorough one, and of reading the newest dead letters again.
QUICK_SECONDS, THOROUGH_SECONDS, FETCH_SECONDS = 0.25, 10.0, 2.0
# To list the dead letters of REST, a leader must know which patterns have groups of their own. This
# metadata of a call between nodes has their digests.
SHOWN = "spillway-groups-bin"
# A page token is a Position.
LAYOUT = ">QIQ"

Position = tuple[int, int, int]
"""When it became a dead letter, its shard and its sequence."""


class _Group:
    """The dead letters whose reasons have one pattern."""

    __slots__ = ("count", "first_ms", "last_ms", "reason")

    def __init__(self, reason: str, ms: int) -> None:
        self.reason = reason
        self.count = 0
        self.first_ms = ms
        self.last_ms = ms


class _Groups(dict[str, _Group]):
    """Counts dead letters by the pattern of their reason."""

    def add(self, pattern: str, reason: str, count: int, first_ms: int, last_ms: int) -> None:
        """Counts some dead letters with the same pattern."""
        if (group := self.get(pattern)) is None:
            if len(self) >= GROUPS_MAX:
                pattern = reason = REST
            group = self.setdefault(pattern, _Group(reason, first_ms))
        # A group shows the exact reason as long as all its dead letters have the same.
        if group.reason != reason:
            group.reason = pattern
        group.count += count
        if first_ms < group.first_ms:
            group.first_ms = first_ms
        if last_ms > group.last_ms:
            group.last_ms = last_ms

    def largest(self, most: int) -> Iterator[pb.DeadLetterGroup]:
        """Yields the largest groups, and then one for the rest."""
        ranked = sorted(self, key=lambda pattern: (pattern == REST, -self[pattern].count, pattern))
        shown = _Groups({pattern: self[pattern] for pattern in ranked[:most]})
        for group in map(self.__getitem__, ranked[most:]):
            shown.add(REST, REST, group.count, group.first_ms, group.last_ms)
        for pattern, group in shown.items():
            out = pb.DeadLetterGroup(
                reason=group.reason, dead_letters=group.count, rest=pattern == REST
            )
            out.first_time.FromMilliseconds(group.first_ms)
            out.last_time.FromMilliseconds(group.last_ms)
            yield out


class _Scan:
    """Reads the dead letters of the shards that this node leads."""

    def __init__(
        self,
        request: pb.SummarizeDeadLettersRequest,
        led: list[Leader],
        wanted: Callable[[str], bool],
    ) -> None:
        """`wanted` says of a pattern whether its dead letters are listed."""
        self._destination = encode_destination(request.destination)
        self._tenant = request.tenant.encode() if request.HasField("tenant") else None
        self._prefix = rows.dead_prefix(self._destination, self._tenant)
        self._thorough = request.thorough
        self._size = page_size(request.page_size)
        self._before = _position(request.page_token)
        self._led = {leader.number: leader for leader in led}
        self._wanted = wanted
        # The shards that have rows left, each with the last key that was read.
        self._unread = deque((leader, b"") for leader in led if self._dead_in(leader))
        # Reason -> its pattern, and whether that is wanted.
        self._patterns: BoundedMap[str, tuple[str, bool]] = BoundedMap(PATTERNS_MAX)
        self._groups = _Groups()
        # A heap of the newest dead letters with their keys. It takes one more than a page, which
        # shows whether another page follows.
        self._newest: list[tuple[Position, bytes]] = []
        self._examined = self._only_counted = 0
        self._response = pb.SummarizeDeadLettersResponse()

    def _dead_in(self, leader: Leader) -> int:
        return (
            0
            if (counters := leader.state.counters.get(self._destination)) is None
            else counters.dead
        )

    def steps(self) -> Iterator[None]:
        """Examines dead letters. If those of a tenant are left, it then counts them, as there is no
        counter for that."""
        yield from self._in_rotation(self._examine, EXAMINED_BYTES_MAX)
        if self._tenant is not None:
            yield from self._in_rotation(self._count, COUNTED_BYTES_MAX)

    def _in_rotation(
        self,
        read: Callable[[int, Iterator[tuple[bytes, bytes]]], tuple[int, bytes | None]],
        bytes_left: int,
    ) -> Iterator[None]:
        """Calls `read` for each shard in rotation, until all is read or `bytes_left` is used up."""
        while self._unread and (bytes_left > 0 or self._thorough):
            leader, after = self._unread.popleft()
            # The rows of a lost shard may be replaced at any moment. `ShardLeaders` adds it to the
            # response's `shards_missing`.
            if leader.leading:
                size, last = read(leader.number, leader.state.dead_rows(self._prefix, after))
                bytes_left -= size
                if last is not None:
                    self._unread.append((leader, last))
            yield

    def _count(self, shard: int, found: Iterator[tuple[bytes, bytes]]) -> tuple[int, bytes | None]:
        count, size, last = count_rows(found, STEP_BYTES)
        self._only_counted += count
        return size, last

    def _examine(
        self, shard: int, found: Iterator[tuple[bytes, bytes]]
    ) -> tuple[int, bytes | None]:
        """Returns how much work it has done, and the last key if there are more."""
        size, last, newest = 0, b"", self._newest
        for key, value in found:
            if size >= TURN_BYTES:
                return size, last
            row = rows.decode_row(rows.DeadRow, value)
            cached = self._patterns.get(row.reason)
            if cached is None:
                pattern = pattern_of(row.reason)
                cached = self._patterns[row.reason] = pattern, self._wanted(pattern)
                size += PATTERN_BYTES
            pattern, is_wanted = cached
            self._groups.add(pattern, row.reason, 1, row.dead_ms, row.dead_ms)
            has_room = len(newest) <= self._size
            # A full heap takes nothing that is older than its first item, which is its oldest.
            if is_wanted and (has_room or row.dead_ms >= newest[0][0][0]):
                position = row.dead_ms, shard, rows.sequence_of(key)
                if self._before is None or position < self._before:
                    push = heapq.heappush if has_room else heapq.heappushpop
                    push(newest, (position, key))
            self._examined += 1
            size, last = size + ROW_BYTES + len(value), key
        return size, None

    def fetch_steps(self) -> Iterator[None]:
        """Reads the newest dead letters again for the response. The scan has kept only their keys,
        which saves memory and parsing."""
        for (_, shard, _), key in sorted(self._newest, reverse=True):
            if (
                self._led[shard].leading
                and (row := self._led[shard].state.dead_letter(key)) is not None
            ):
                letter = dead_letter_proto(shard, key, row)
                # This removes the payload and the headers. `auth.rules` allows this call with a
                # scope to read, and does not audit it, whereas payloads need a scope to resend.
                letter.message.CopyFrom(Message(id=letter.message.id))
                self._response.newest.append(letter)
            yield

    def response(self) -> pb.SummarizeDeadLettersResponse:
        """Returns what the steps have found."""
        response = self._response
        response.examined = self._examined
        if self._tenant is None:
            response.dead_letters = max(self._examined, sum(map(self._dead_in, self._led.values())))
        else:
            response.dead_letters = self._examined + self._only_counted
            response.dead_letters_incomplete = bool(self._unread)
        response.groups.extend(self._groups.largest(GROUPS_MAX))
        return response


class DeadLetterSummary:
    """Asks all leaders to scan their dead letters, and scans those of this process when it is
    asked."""

    def __init__(self, meta_leader: MetaLeader, shards: ShardLeaders) -> None:
        self._meta_leader = meta_leader
        self._shards = shards

    async def SummarizeDeadLetters(
        self, request: pb.SummarizeDeadLettersRequest, context: Any
    ) -> pb.SummarizeDeadLettersResponse:
        """See admin_service.proto."""
        size = page_size(request.page_size)
        # This also raises NotFound. Leaders do not check that the destination exists, so a misspelt
        # one would seem to have no dead letters.
        await self._meta_leader.check_subject(
            request.destination, request.tenant if request.HasField("tenant") else None
        )
        response = await _added_up(self._shards.spare_time, *await self._ask(request, b""), size)
        # Only the sum over all leaders says which reasons belong to the rest, so they are asked
        # again.
        if request.reason == REST:
            shown = b"".join(
                _digest(pattern_of(group.reason)) for group in response.groups if not group.rest
            )
            response = await _added_up(
                self._shards.spare_time, *await self._ask(request, shown), size
            )
        return response

    async def SummarizeDeadLettersHere(
        self, request: pb.SummarizeDeadLettersRequest, local: LocalShards
    ) -> pb.SummarizeDeadLettersResponse:
        """Returns all groups of this node's shards, and one dead letter more than a page has."""
        only_pattern = requested_pattern(request)
        shown = local.metadata.get(SHOWN, b"")

        def wanted(pattern: str) -> bool:
            return (
                _digest(pattern) not in shown
                if only_pattern == REST
                else only_pattern is None or pattern == only_pattern
            )

        scan = _Scan(request, local.part, wanted)
        await self._shards.scan_for(scan.steps(), _seconds(request), patient=request.thorough)
        await self._shards.scan_for(scan.fetch_steps(), FETCH_SECONDS)
        return scan.response()

    async def _ask(
        self, request: pb.SummarizeDeadLettersRequest, shown: bytes
    ) -> tuple[list[pb.SummarizeDeadLettersResponse], list[int]]:
        return await self._shards.ask_all(
            self.SummarizeDeadLettersHere,
            request,
            RequiredShards.PART,
            _seconds(request) + CALL_SECONDS,
            metadata=((SHOWN, shown),),
        )


def _seconds(request: pb.SummarizeDeadLettersRequest) -> float:
    return THOROUGH_SECONDS if request.thorough else QUICK_SECONDS


async def _added_up(
    spare_time: SpareTime,
    parts: list[pb.SummarizeDeadLettersResponse],
    missing: list[int],
    size: int,
) -> pb.SummarizeDeadLettersResponse:
    """Merges the leaders' responses into one, with a page of `size` dead letters."""
    response = pb.SummarizeDeadLettersResponse(shards_missing=missing)
    groups = _Groups()
    for part in parts:
        response.dead_letters += part.dead_letters
        response.examined += part.examined
        response.dead_letters_incomplete |= part.dead_letters_incomplete
    found = [group async for part in spare_time.sliced(parts) for group in part.groups]
    # The largest groups go first, so that only small ones become the rest at GROUPS_MAX.
    async for group in spare_time.sliced(
        sorted(found, key=attrgetter("dead_letters"), reverse=True)
    ):
        groups.add(
            pattern_of(group.reason),
            group.reason,
            group.dead_letters,
            group.first_time.ToMilliseconds(),
            group.last_time.ToMilliseconds(),
        )
    response.groups.extend(groups.largest(GROUPS_SHOWN))
    # This merges the leaders' `newest` into the response, and sets its page token.
    await Pager(
        "newest",
        size,
        lambda letter: (-letter.dead_time.ToMilliseconds(), -letter.shard, -letter.sequence),
        lambda key: place_token(LAYOUT, *(-number for number in key)),
    ).fill(spare_time, response, (), parts)
    return response


def _position(page_token: str) -> Position | None:
    """Returns where the previous page ended. Raises RequestError."""
    dead_ms, shard, sequence, rest = token_place(LAYOUT, page_token)
    if rest:
        raise no_token()
    return (dead_ms, shard, sequence) if page_token else None


def _digest(pattern: str) -> bytes:
    return xxh3_64_digest(pattern.encode())
