"""Finds records in the log of one shard, the newest first. Entries may be applied between two steps, and no step keeps an iterator open."""
from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import NamedTuple

from spillway.broker.core import rows
from spillway.broker.core.shard.deliveries.index import list_hash, pointers_in, slot_of
from spillway.broker.core.shard.deliveries.log import DeliveryLog
from spillway.broker.core.shard.deliveries.records import LIST_AT, PERIOD_BYTES, PLACE_BYTES, owner_hash, subject_of
from spillway.broker.core.view import View

PAGE_MIN, PAGE_MAX = 4, 128  # rows that are read at a time. Of most lists, a reader needs few
PLACES_MAX = 4096  # that a reader keeps of one slot of the index

Row = tuple[bytes, bytes]
Wanted = Callable[[bytes, bytes], bool]  # takes `destination NUL tenant` and the kind of a list


class Between(NamedTuple):
    """Bounds the places of records. `end` is not included."""

    start: bytes
    end: bytes


ALWAYS = Between(b"", b"\xff" * PLACE_BYTES)


class Reader:
    """Serves one request."""

    def __init__(self, log: DeliveryLog, view: View, wanted: Wanted) -> None:
        self._log = log
        self._view = view
        self._wanted = wanted
        self._lists: dict[bytes, list[bytes]] = {}

    def of_tenant(self, tenant: bytes, between: Between) -> Iterator[Iterator[Row | None]]:
        """Yields the records of each list of a tenant and its endpoints. None stands for a step that has found nothing."""
        owner = owner_hash(tenant)
        unsaved = self._unsaved(rows.LOG, owner)
        for period in list(self._log.periods):
            for list_key in self._wanted_of(self._prefixes(rows.LOG + period + owner, unsaved)):
                yield self._newest(list_key, between, unsaved.get(list_key, []))
            yield iter(())

    def of_id(self, hashed: bytes, tenant: bytes | None, between: Between) -> Iterator[Iterator[Row | None]]:
        """Does the same for the records whose `id_hash` is this, by owner. A few may have another id."""
        middle = hashed + (b"" if tenant is None else owner_hash(tenant))
        unsaved = self._unsaved(rows.LOG_IDS, middle)
        for period in list(self._log.periods):
            for prefix in self._prefixes(rows.LOG_IDS + period + middle, unsaved):
                yield self._found_by(rows.LOG + period + prefix[LIST_AT:], self._places(prefix, between, unsaved.get(prefix, [])))
            yield iter(())

    def _places(self, prefix: bytes, between: Between, unsaved: list[Row]) -> Iterator[tuple[bytes, set[int]] | None]:
        """Yields the places that rows of the index point to, the newest first, each with the hashes of its lists.

        They are in order only once a whole slot is read. One that has too many is read again for the older ones."""
        start, end = between
        while True:
            slot, low = b"", start
            found: dict[bytes, set[int]] = {}
            for row in self._newest(prefix, Between(slot_of(start), end), unsaved):
                if row is not None:
                    if (begin := slot_of(row[0])) != slot:
                        if low != start:
                            break
                        yield from sorted(found.items(), reverse=True)
                        slot, found = begin, {}
                    for place, hashed in pointers_in(*row):
                        if low <= place < end:
                            found.setdefault(place, set()).add(hashed)
                    if len(found) > 2 * PLACES_MAX:
                        found = dict(sorted(found.items())[-PLACES_MAX:])
                        low = min(found)
                yield None
            yield from sorted(found.items(), reverse=True)
            if low == start:
                return
            end = low

    def _found_by(self, prefix: bytes, places: Iterator[tuple[bytes, set[int]] | None]) -> Iterator[Row | None]:
        """`prefix` begins the keys of the owner's lists."""
        for found in places:
            if found is not None:
                if (lists := self._lists.get(prefix)) is None:
                    unsaved = self._unsaved(rows.LOG, prefix[1 + PERIOD_BYTES:])
                    lists = self._lists[prefix] = list(self._wanted_of(self._prefixes(prefix, unsaved)))
                    lists.sort(key=subject_of, reverse=True)  # the order of records with the same place
                yield from [(key, value) for list_key in lists
                            if list_hash(list_key[LIST_AT:]) in found[1] and (value := self._log.rows.get(key := list_key + found[0]))]
            yield None

    def _wanted_of(self, lists: Iterator[bytes]) -> Iterator[bytes]:
        return (list_key for list_key in lists if self._wanted(subject_of(list_key), list_key[-1:]))

    def _unsaved(self, kind: bytes, middle: bytes) -> dict[bytes, list[Row]]:
        """Returns the rows that are only in memory and have `middle` after their period, by their keys without the place."""
        found: defaultdict[bytes, list[Row]] = defaultdict(list)
        for key, value in self._log.rows.unsaved():
            if key.startswith(middle, 1 + PERIOD_BYTES) and value and key.startswith(kind):
                found[key[:-PLACE_BYTES]].append((key, value))
        return found

    def _prefixes(self, prefix: bytes, unsaved: dict[bytes, list[Row]]) -> Iterator[bytes]:
        """Yields each key without its place that begins with `prefix`."""
        yield from [one for one in unsaved if one.startswith(prefix)]
        start, end = prefix, rows.prefix_end(prefix)
        while found := self._view.scan_back(start, end, 1):  # deleted rows are at the start of a list
            end = found[0][0][:-PLACE_BYTES]
            if end not in unsaved:
                yield end

    def _newest(self, prefix: bytes, between: Between, unsaved: list[Row]) -> Iterator[Row | None]:
        start, end, limit = prefix + between.start, prefix + between.end, PAGE_MIN
        while start < end:
            stored = self._view.scan_back(start, end, limit)
            low = stored[-1][0] if len(stored) == limit else start
            page = dict(stored + [row for row in unsaved if low <= row[0] < end])
            yield from [row for row in sorted(page.items(), reverse=True) if not self._log.rows.deletes(row[0])]
            yield None
            end, limit = low, min(PAGE_MAX, 4 * limit)
