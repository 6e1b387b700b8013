"""Finds records in the log of one shard, the newest first. Entries may be applied between two steps, and no step keeps an iterator open."""
from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import NamedTuple

from spillway.broker.core import rows
from spillway.broker.core.shard.deliveries.log import DeliveryLog
from spillway.broker.core.shard.deliveries.records import (
    LIST_AT,
    PERIOD_BYTES,
    PLACE_BYTES,
    list_hash,
    owner_hash,
    subject_of,
)
from spillway.broker.core.view import View

PAGE_MIN, PAGE_MAX = 4, 128  # rows that are read at a time. Of most lists, a reader needs few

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
        """Does the same for the records whose `id_hash` is this, by list. A few may have another id."""
        middle = hashed + (b"" if tenant is None else owner_hash(tenant))
        unsaved = self._unsaved(rows.LOG_IDS, middle)
        for period in list(self._log.periods):
            for prefix in self._prefixes(rows.LOG_IDS + period + middle, unsaved):
                yield self._found_by(self._newest(prefix, between, unsaved.get(prefix, [])))
            yield iter(())

    def _found_by(self, index: Iterator[Row | None]) -> Iterator[Row | None]:
        for row in index:
            if row is not None:
                period, owner, place = row[0][1:1 + PERIOD_BYTES], row[0][LIST_AT:-PLACE_BYTES - 1], row[0][-PLACE_BYTES:]
                if (lists := self._lists.get(prefix := rows.LOG + period + owner)) is None:
                    lists = self._lists[prefix] = list(self._wanted_of(self._prefixes(prefix, self._unsaved(rows.LOG, owner))))
                    lists.sort(key=subject_of, reverse=True)  # the order of records with the same place
                yield from [(key, value) for list_key in lists if list_hash(list_key[LIST_AT:]) == row[0][-PLACE_BYTES - 1]
                            and (value := self._log.rows.get(key := list_key + place))]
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
