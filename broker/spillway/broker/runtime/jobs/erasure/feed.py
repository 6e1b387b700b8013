"""Serves ListErasures, by which a program with its own copy of events, such as an archive, learns
what it must erase. It writes nothing, and the caller's cursor has all the state.

The cursor has a place for each shard: the time and index of an entry, and how far a scan has got.
The leader lists the erasure records that have changed since, by `ErasureChanges`. If that does not
reach back far enough, the leader scans the records in spare time. Every page of a scan also has the
newest changes, so a scan ends however long it takes, and however fast tenants erase meanwhile.

A leader that was deposed would miss erasures. So its response counts only if a majority of the
shard's voters say, during the call, that they know no later term (Ongaro's thesis, 6.4). Each
process says that of all its replicas at once, so idle Raft groups need not be woken.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice

import grpc
from google.protobuf.timestamp_pb2 import Timestamp
from spillway.broker.core.erasure import ErasureRecord
from spillway.broker.core.shard.erasure_changes import Moment
from spillway.broker.core.shard.erasures import RECORD_MS, named_by
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.cpu.spare_time import SCAN_PAGE
from spillway.broker.runtime.jobs.erasure.steps import LedShard
from spillway.broker.runtime.peers.all_leaders import RequiredShards, ask_leaders, response_of
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.shards import Shards
from spillway.cluster.raft.host import RaftHost
from spillway.peer.v1 import erasure_service_pb2 as pb
from spillway.primitives.cancelling import cancel_all
from spillway.v1.erasure_pb2 import ListErasuresResponse

# A page lists about this many erasures from scans, and as many from recent changes. The leaders
# share that by their number of shards.
LISTED_MAX = 2000
# How many rows are read without yielding. That takes about a millisecond if all are listed.
SCAN_ROWS = 128
# A scan may find nothing for long, so a call stops scanning well before its timeout, CALL_SECONDS.
SCAN_SECONDS = 0.5
CALL_SECONDS = 5.0


class Feed:
    """Gathers a page from all leaders (`everywhere`), and reads this process's part (`here`)."""

    def __init__(
        self,
        context: Context,
        host: RaftHost,
        shards: Shards,
        members: Members,
        leaders: Leaders,
        links: Links,
    ) -> None:
        self._context = context
        self._host = host
        self._shards = shards
        self._members = members
        self._leaders = leaders
        self._links = links

    async def everywhere(self, cursor: pb.FeedCursor) -> tuple[ListErasuresResponse, pb.FeedCursor]:
        """Returns the next page, and the cursor after it. Raises Unavailable."""
        numbers = list(range(1, self._context.config.shards + 1))
        cluster_id = self._members.cluster_id
        places = list(cursor.places)
        # An empty cursor, or one from another cluster, starts with a scan of every shard.
        if cursor.cluster_id != cluster_id or [place.shard for place in places] != numbers:
            places = [pb.FeedPlace(shard=number, scanning=True) for number in numbers]

        async def ask(leader: str, shards: list[int]) -> pb.ReadFeedResponse:
            limit = max(1, LISTED_MAX * len(shards) // len(numbers))
            return await self._at(
                leader,
                pb.ReadFeedRequest(places=[places[number - 1] for number in shards], limit=limit),
            )

        responses, _ = await ask_leaders(self._leaders, numbers, ask, RequiredShards.ALL)
        await self._prove(responses)

        # Parsing joined protobuf messages merges them: the lists add up, and `more` is set if any
        # has it.
        page = ListErasuresResponse.FromString(b"".join(response.page for response in responses))
        moved = sorted(
            (place for response in responses for place in response.places),
            key=lambda place: place.shard,
        )
        return page, pb.FeedCursor(cluster_id=cluster_id, places=moved)

    async def _prove(self, responses: Sequence[pb.ReadFeedResponse]) -> None:
        """Raises Unavailable unless each leader still led when the call began. Asks further voters
        only if the leaders are too few."""
        votes = _Votes(responses)
        others = sorted(
            {
                self._members.process_of(voter, number)
                for number, voters in votes.missing.items()
                for voter in voters
            }
        )
        # A request without places asks only for the process's terms.
        calls = [asyncio.create_task(self._at(process, pb.ReadFeedRequest())) for process in others]
        try:
            for call in asyncio.as_completed(calls):
                with suppress(Unavailable):
                    votes.count(await call)
                if not votes.missing:
                    return
        finally:
            await cancel_all(calls)
        if votes.missing:
            raise Unavailable(
                f"shard {min(votes.missing)} has no leader that a majority of its replicas follows"
            )

    async def _at(self, process: str, request: pb.ReadFeedRequest) -> pb.ReadFeedResponse:
        if process == self._leaders.own:
            return await self.here(request)
        try:
            return await response_of(
                process, self._links.to(process).erasure.ReadFeed(request, timeout=CALL_SECONDS)
            )
        except grpc.aio.AioRpcError as error:
            raise Unavailable(f"{process} did not list its erasures: {error.details()}") from None

    async def here(self, request: pb.ReadFeedRequest) -> pb.ReadFeedResponse:
        """Reads some shards of this process. Raises Unavailable if it does not lead one."""
        terms = self._host.terms()
        config = self._context.config
        # Scans that have begun get the page's room first, so that few are left half done.
        response = pb.ReadFeedResponse(
            node_id=config.node_id,
            terms=[terms.get(number, 0) for number in range(1, config.shards + 1)],
            places=sorted(request.places, key=lambda place: not place.after),
        )
        page = _Page(self._context, min(request.limit, LISTED_MAX))
        for place in response.places:
            led = LedShard(self._context, self._shards, place.shard)
            # `led.shard` is the shard's `Leader`.
            response.led_terms.append(led.shard.term)
            response.voters.append(" ".join(self._host.voters_of(place.shard)))
            if not await page.read(led, place):
                # Without `more`, the caller of ListErasures would take this page for the last, and
                # believe that it knows all erasures.
                page.out.more = True
        response.page = page.out.SerializeToString()
        return response


class _Votes:
    """Counts the voters that know no later term than their leader's."""

    def __init__(self, responses: Sequence[pb.ReadFeedResponse]) -> None:
        self.missing: dict[int, list[str]] = {}
        """The shards without a majority, each with the voters that have not counted."""
        # For each shard, this has the leader's term and how many voters may be missing.
        self._needs: dict[int, tuple[int, int]] = {}
        for response in responses:
            for place, term, voters in zip(
                response.places, response.led_terms, response.voters, strict=True
            ):
                names = self.missing[place.shard] = voters.split(" ")
                self._needs[place.shard] = term, (len(names) - 1) // 2
        for response in responses:
            self.count(response)

    def count(self, response: pb.ReadFeedResponse) -> None:
        """Counts one process's replicas. A term of 0 means that the process has no replica of that
        shard, or that the replica is recovering."""
        node_id = response.node_id
        for number, known_term in enumerate(response.terms, 1):
            if known_term and node_id in (voters := self.missing.get(number, [])):
                term, missing_max = self._needs[number]
                if known_term <= term:
                    voters.remove(node_id)
                    if len(voters) <= missing_max:
                        del self.missing[number]


class _Page:
    """Fills one process's part of a page."""

    def __init__(self, context: Context, limit: int) -> None:
        self.out = ListErasuresResponse()
        self._context = context
        self._scan_room = self._change_room = limit
        self._scan_until = context.clock.monotonic() + SCAN_SECONDS
        self._listed: set[tuple[bytes, bytes, int, int]] = set()

    async def read(self, led: LedShard, place: pb.FeedPlace) -> bool:
        """Lists what comes after a place, and moves that on. Returns whether it has reached the
        end."""
        at, now = (place.unix_ms, place.index), _now(led)
        # The caller is ahead of the shard, whose data was therefore set back. All is listed again.
        if at > now:
            place.scanning, place.since_unix_ms, place.after = True, 0, b""
        elif at < led.state.erasures.changes.floor:
            # The recent changes no longer reach back to the place, so a scan must fill the gap.
            if not place.scanning:
                place.since_unix_ms = place.unix_ms
            place.scanning = True
            place.after = b""
        if place.scanning:
            if not place.after:
                # The scan begins, and covers all up to now. `_follow` lists what changes later.
                place.unix_ms, place.index = now
            await self._scan(led, place)
        # Changes are read last, because a record may have moved to a row that the scan has passed.
        return await self._follow(led, place) and not place.scanning

    async def _scan(self, led: LedShard, place: pb.FeedPlace) -> None:
        while (
            place.scanning
            and self._scan_room > 0
            and self._context.clock.monotonic() < self._scan_until
        ):
            async with self._context.spare_time.page(patient=True):
                self._scan_rows(led, place)

    def _scan_rows(self, led: LedShard, place: pb.FeedPlace) -> None:
        # The term may have ended during the wait for spare time. This then raises Unavailable, so
        # that the cursor does not move past rows of an outdated state.
        led.check()
        since = place.since_unix_ms
        found = list(islice(led.state.erasures.records(place.after), SCAN_ROWS))
        for key, record in found:
            if _has_changed(record, since):
                self._list(*named_by(key), record)
                self._scan_room -= 1
        if len(found) == SCAN_ROWS:
            place.after = found[-1][0]
        else:
            place.scanning, place.since_unix_ms, place.after = False, 0, b""

    async def _follow(self, led: LedShard, place: pb.FeedPlace) -> bool:
        """Lists the recent changes after a place. Returns whether it has listed them all."""
        erasures, changes = led.state.erasures, led.state.erasures.changes
        at, end = (place.unix_ms, place.index), _now(led)
        while at < min(end, changes.last):
            async with self._context.spare_time.page():
                led.check()
                if self._change_room <= 0 or at < changes.floor:
                    return False
                for change in changes.after(at, SCAN_PAGE):
                    for digest in change.digests:
                        # A user's record is gone if an erasure of the whole tenant has replaced it.
                        if (record := erasures.record(change.tenant, digest)) is not None:
                            self._list(change.tenant, digest, record)
                    self._change_room -= len(change.digests)
                    place.unix_ms, place.index = at = change.at
        place.unix_ms, place.index = max(at, end)
        return True

    def _list(self, tenant: bytes, digest: bytes, record: ErasureRecord) -> None:
        """Adds a record to the page once, although both a scan and the changes may find it.

        `digest` is the hash of the tenant and the user's ordering key, or empty for a whole tenant.
        `filed_ms` is when the erasure was requested. The archive ignores that time, and goes by
        `erase_time`, without which it takes the erasure to be still running.
        """
        if (version := (tenant, digest, record.number, record.erased_ms)) not in self._listed:
            self._listed.add(version)
            listed = self.out.erasures.add(
                tenant=tenant.decode(), digest=digest, number=record.number
            )
            _set_time(listed.request_time, record.filed_ms)
            if not record.erasing:
                _set_time(listed.erase_time, record.erased_ms)


def _has_changed(record: ErasureRecord, since_ms: int) -> bool:
    """Lifting a suppression is a change, too, because it gives the record a new number. Only the
    record's expiry shows when that has ended."""
    ended_ms = record.until_ms - RECORD_MS
    return record.lifting or max(record.filed_ms, record.erased_ms, ended_ms) >= since_ms


def _set_time(stamp: Timestamp, unix_ms: int) -> None:
    """Does the same as `Timestamp.FromMilliseconds`, but faster."""
    stamp.seconds, stamp.nanos = unix_ms // 1000, unix_ms % 1000 * 1_000_000


def _now(led: LedShard) -> Moment:
    return led.state.now_ms, led.shard.applied
