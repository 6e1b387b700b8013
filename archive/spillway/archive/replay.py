"""Sends archived events to a destination's bulk lane: in order for each key, each once, none of an erased user, and none that is unwanted.

One batch is on its way at a time, and the bookmark follows about once a second. What is sent again after a kill has the same dedup ids.
"""
from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from contextlib import aclosing, suppress
from typing import TypeVar

from spillway.archive import bookmark, erasures
from spillway.archive.bookmark import Bookmark
from spillway.archive.erasures import Erased
from spillway.archive.errors import ArchiveError, Damaged
from spillway.archive.events import Event, Place, ms_of, time_text
from spillway.archive.merging import Selection, merged
from spillway.archive.objects import Archive
from spillway.archive.wanted import Wanted, subscribed_filters
from spillway.client import (
    BulkRecord,
    Client,
    Destination,
    DestinationNotFound,
    InvalidArgument,
    OutcomeUnknown,
    OverBudget,
    PartialFailure,
    Producer,
    ResourceExhausted,
    SpillwayError,
    Unavailable,
)
from spillway.contract.limits import HEADERS_BYTES_MAX
from spillway.contract.stores import StoreError
from spillway.contract.uids import uid

log = logging.getLogger("spillway.archive")

QUEUED_MAX = 10_000
SAVE_SECONDS = 1.0
LOOK_SECONDS = 0.2  # between looks at what is queued; also how old the list of erasures may be when a batch goes
STOP_SECONDS = 3.0  # for the batch on its way, after a signal
REPLAYED = {"spillway-replay": "true"}  # as nodes mark the copies of kept messages

Batch = list[tuple[Place, Event]]
T = TypeVar("T")


class Replay:
    """Is one run of a replay. Its methods raise SpillwayError and StoreError."""

    def __init__(self, client: Client, archive: Archive, destination: str, tenant: str | None, key: str | None, mark: Bookmark, *,
                 queued_max: int = QUEUED_MAX, skip_damaged: bool = False, wait: bool = True, filtered: bool = True) -> None:
        """`wait`: for the archiver, until it has written all events of the span. `filtered`: by the tenant's subscription."""
        self.mark = mark
        self.waiting = ""  # for what
        self._client, self._admin = client, client.admin
        self._archive = archive
        self._destination, self._tenant, self._key = destination, tenant, key
        self._queued_max = queued_max
        self._skip_damaged = skip_damaged
        self._wait = wait
        self._filtered = filtered
        self._wanted = Wanted(Destination(destination), ())
        self._source = ""
        self._erased = Erased()
        self._cursor = ""
        self._looked = 0.0  # at the erasures
        self._queued = queued_max  # as last seen, plus what was sent since

    async def check(self) -> None:
        """Raises an error if the replay could only do harm."""
        self._source = (await self._archive.label()).destination
        if self._destination == self._source:
            raise InvalidArgument("destination", f"{self._source!r} is the source of this archive; name the one that is to get the events")
        destination = await self._admin.get_destination(self._destination)
        offering = [route async for route in self._admin.list_routes()
                    if any(one.destination == self._destination and one.by_subscription for one in route.targets)]
        if offering and self._tenant is None:
            raise InvalidArgument("tenant", f"is missing: {self._destination!r} is only for the tenants that subscribe to it, so "
                                            "replay each of them by name")
        filters = []
        if self._filtered and self._tenant is not None:
            filters = await subscribed_filters(self._admin, offering, self._source, self._destination, self._tenant)
        self._wanted = Wanted(destination, filters)
        if not self.mark.exact and time.time() - self.mark.saved_ms / 1000 > (destination.policy.dedup_window or 0):
            log.warning("this replay was killed longer ago than the dedup_window of %r, so the events of its last second may come twice",
                        self._destination)
        with suppress(DestinationNotFound):
            stats = await self._patiently(lambda: self._admin.destination_stats(self._source))
            if lost := stats.dead_letters + stats.overflowed_total + stats.discarded_total:
                log.warning("the archive may lack events: %r has dead-lettered, discarded or had no room for %d", self._source, lost)
        await self._look()  # from the beginning, as the stored list lacks erasures that were running when it was copied
        for file in (await erasures.stored(self._archive)).values():
            self._erased.add(file.erasures)

    async def count(self) -> None:
        """Does a dry run, which counts in the bookmark."""
        async def counted(batch: Batch) -> None:
            events, filtered, opted_out = self._chosen(batch)
            self._note(batch, len(events), 0, filtered, opted_out)

        await self._each(self.mark.until_ms, counted)

    async def run(self, path: str) -> None:
        """Replays, and keeps the bookmark at `path`."""
        mark = self.mark
        mark.exact = False
        await bookmark.save(self._archive, path, mark)
        sending: asyncio.Task[None] | None = None
        ended = asyncio.Event()
        saving = asyncio.create_task(self._keep_bookmark(path, ended))

        async def send(batch: Batch) -> None:
            nonlocal sending
            await self._wait_for_room(len(batch))
            if saving.done():
                saving.result()
            sending = asyncio.create_task(self._send(producer, batch))
            await asyncio.shield(sending)

        async with self._client.producer(close_timeout=STOP_SECONDS) as producer:
            try:
                # History need not wait for the archiver to write the last minute.
                if (archived_ms := await self._archived_until()) < mark.until_ms:
                    await self._each(archived_ms, send)
                    mark.place = max(mark.place, (archived_ms, 0, 0))  # shards begin at 1
                    while (archived_ms := await self._archived_until()) < mark.until_ms:
                        self.waiting = (f"{self._source!r} is archived only up to {time_text(archived_ms)}; does its archiver run? If an "
                                        "event there is delayed or paused, go on without it with --no-wait")
                        await asyncio.sleep(1)
                await self._each(mark.until_ms, send)
                mark.done = True
            finally:
                ended.set()
                if sending is not None:
                    await asyncio.wait([sending], timeout=STOP_SECONDS)
                    sending.cancel()
                mark.exact = sending is None or (sending.done() and not sending.cancelled() and sending.exception() is None)
                await asyncio.gather(saving, return_exceptions=True)  # a write that was cancelled could still replace the last one
                if not mark.done:
                    with suppress(StoreError):  # it would hide the first error
                        await bookmark.save(self._archive, path, mark)
        await bookmark.save(self._archive, path, mark)

    async def _keep_bookmark(self, path: str, ended: asyncio.Event) -> None:
        saved = self.mark.place
        while not ended.is_set():
            if saved != self.mark.place:
                saved = self.mark.place
                await bookmark.save(self._archive, path, self.mark)
            with suppress(TimeoutError):
                await asyncio.wait_for(ended.wait(), SAVE_SECONDS)

    async def _each(self, until_ms: int, handle: Callable[[Batch], Awaitable[None]]) -> None:
        self.waiting = ""
        chosen = Selection(self.mark.since_ms, until_ms, self._tenant, self._key)
        async with aclosing(merged(self._archive, chosen, self.mark.place, self._damaged)) as batches:
            async for batch in batches:
                await handle(batch)

    def _damaged(self, error: Damaged) -> None:
        if not self._skip_damaged:
            raise Damaged(f"{error}. Put back a good copy and run this again, or go on without its events with --skip-damaged")
        if str(error) not in self.mark.damaged:
            self.mark.damaged.append(str(error))

    async def _send(self, producer: Producer, batch: Batch) -> None:
        left, filtered, opted_out = self._chosen(batch)
        sent, refused = list[tuple[Place, Event]](), 0
        while left:
            if time.monotonic() - self._looked > LOOK_SECONDS:
                await self._look()
                left = self._without_erased(left)
            errors = await self._store(producer, left)
            sent += [one for i, one in enumerate(left) if i not in errors]
            await self._erase_again(await self._look(), left)
            again = []
            for i, error in sorted(errors.items()):
                if isinstance(error, OverBudget | OutcomeUnknown):
                    again.append(left[i])
                    self.waiting = str(error)
                elif isinstance(error, InvalidArgument):
                    refused += 1
                    log.error("%r refuses the event %d-%d of %s: %s", self._destination, *left[i][0][1:], left[i][1].time, error)
                else:
                    raise error
            if left := self._without_erased(again):
                await asyncio.sleep(1)
        self.waiting = ""
        self._queued += len(sent)
        self._note(batch, len(sent), refused, filtered, opted_out)

    async def _store(self, producer: Producer, batch: Batch) -> dict[int, SpillwayError]:
        """Returns the errors, by position."""
        records = [BulkRecord(self._destination, event.content, event.tenant, event.key, event.headers | REPLAYED,
                              event.id or uid(shard, sequence, f"{ms:011x}"),  # the archive has no tags; the time tells clusters apart
                              dedup_id=f"{self.mark.id}-{ms:x}-{sequence:x}-{shard:x}") for (ms, shard, sequence), event in batch]
        # For one such event the client would refuse the whole batch, and the replay could never go on.
        errors: dict[int, SpillwayError] = {i: InvalidArgument("headers", "leave no room for spillway-replay")
                                            for i, (_, event) in enumerate(batch) if event.headers and not _has_room(event.headers)}
        fitting = [i for i in range(len(batch)) if i not in errors]
        try:
            await producer.send_many([records[i] for i in fitting])
        except PartialFailure as failure:
            errors |= {fitting[i]: error for i, error in failure.errors.items()}
        return errors

    def _chosen(self, batch: Batch) -> tuple[Batch, int, int]:
        """Returns the events to send, how many the filter leaves out, and how many opt out."""
        left = self._without_erased(batch)
        passing = [one for one in left if self._wanted.passes(one[1])]
        chosen = [one for one in passing if not self._wanted.opts_out(one[1])]
        return chosen, len(left) - len(passing), len(passing) - len(chosen)

    def _note(self, batch: Batch, queued: int, refused: int, filtered: int, opted_out: int) -> None:
        mark = self.mark
        mark.place, mark.queued, mark.refused = batch[-1][0], mark.queued + queued, mark.refused + refused
        mark.filtered, mark.opted_out = mark.filtered + filtered, mark.opted_out + opted_out
        mark.erased += len(batch) - queued - refused - filtered - opted_out

    def _without_erased(self, batch: Batch) -> Batch:
        return [(place, event) for place, event in batch if not self._erased.covers(event.tenant, event.key, place[0])]

    async def _look(self) -> list[erasures.Entry]:
        """Learns of the erasures since the last look, and returns them."""
        async def look() -> list[erasures.Entry]:
            self._looked = time.monotonic()
            entries, self._cursor = await erasures.listed(self._admin, self._cursor)
            return entries

        self._erased.add(entries := await self._patiently(look))
        return entries

    async def _erase_again(self, entries: list[erasures.Entry], sent: Batch) -> None:
        """Repeats the erasures that began while a batch was on its way, because it may have arrived after them."""
        new, users = Erased(entries), dict[str, set[str]]()
        whole, tenants = Erased(one for one in entries if not one.digest), set[str]()  # the list may repeat an old one
        for (ms, _, _), event in sent if entries else ():
            if new.covers(event.tenant, event.key, ms):
                users.setdefault(event.tenant, set()).add(event.key)
            if whole.covers(event.tenant, event.key, ms):
                tenants.add(event.tenant)
        for tenant, keys in users.items():
            try:
                if tenant in tenants:
                    await self._patiently(lambda: self._admin.erase_tenant(tenant, wait=False))  # noqa: B023  # awaited here
                else:
                    await self._patiently(lambda: self._admin.erase_users(tenant, sorted(keys), wait=False))  # noqa: B023
            except SpillwayError as error:
                raise ArchiveError(f"events of tenant {tenant!r} were replayed while their user was being erased, and that erasure "
                                   f"cannot be repeated: {error}. Repeat it, then run this again") from None

    async def _wait_for_room(self, count: int) -> None:
        while self._queued and self._queued + count > self._queued_max:
            found = await self._patiently(lambda: self._admin.explain(self._destination, self._tenant))
            self._queued = found.messages
            if self._tenant is None and self._queued + count > self._queued_max:
                self._queued = max(0, self._queued - await self._patiently(self._parked))
            if self._queued and self._queued + count > self._queued_max:
                self.waiting = found.sentence
                await asyncio.sleep(LOOK_SECONDS)
        self.waiting = ""

    async def _parked(self) -> int:
        """Counts the messages of tenants that are parked or paused. One dead endpoint must not stop the replay of all others."""
        stopped = {gate.tenant async for gate in self._admin.list_gates(self._destination)}
        if not stopped or None in stopped:
            return 0
        return sum(one.messages for one in (await self._admin.top_tenants(self._destination, 1000)).tenants if one.tenant in stopped)

    async def _archived_until(self) -> int:
        """Returns a time before which all events of the span are in the archive."""
        try:
            while self._wait:
                stats = await self._patiently(lambda: self._admin.destination_stats(self._source))
                if not stats.shards_missing:
                    floor = stats.enqueue_floor_time or stats.oldest_enqueue_time  # nodes before 0.5.0 have no floor
                    return min(self.mark.until_ms, ms_of(floor) if floor else 0) if stats.messages else self.mark.until_ms
                self.waiting = "some shards do not respond"
                await asyncio.sleep(1)
        except DestinationNotFound:  # the archive is of another cluster
            pass
        return self.mark.until_ms

    async def _patiently(self, call: Callable[[], Awaitable[T]]) -> T:
        while True:
            try:
                return await call()
            except (Unavailable, ResourceExhausted) as error:
                self.waiting = str(error)
                await asyncio.sleep(1)


def _has_room(headers: dict[str, str]) -> bool:
    return len("".join(map("".join, (headers | REPLAYED).items())).encode()) <= HEADERS_BYTES_MAX
