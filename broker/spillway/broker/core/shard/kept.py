"""Keeps delivered messages, so that they can be sent again.

Each has two rows. One is sorted by tenant and sequence, for replays. The other is numbered in the order of delivery, so that the oldest
message of a destination is found without a search.
"""
from __future__ import annotations

from collections.abc import Iterator

from spillway.broker.core import rows
from spillway.broker.core.bounds import check_queue, check_scope
from spillway.broker.core.entry import Keep
from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.broker.core.shard.overlay import Overlay
from spillway.broker.core.view import View

REPLAYED = b"\x12\x17\x0a\x0fspillway-replay\x12\x04true"  # appended to a serialized Message, it adds this header
DROPPED_MAX = 1024  # messages of a destination that one entry drops, and two more for each that it keeps


class Kept:
    """Holds the delivered messages of a shard."""

    def __init__(self, overlay: Overlay) -> None:
        self._rows = overlay
        self._added: dict[bytes, int] = {}
        self.keeping: set[bytes] = set()
        """Destinations whose acknowledged messages the present entry keeps."""

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self.spans = {key[1:]: rows.decode_row(rows.KeptSpanRow, value) for key, value in self._rows.scan(rows.KEPT_SPAN)}
        """What each destination has here."""
        for destination in self.spans:
            check_scope(destination)

    def add(self, queue: Queue, messages: list[Message], now: int) -> None:
        """Keeps messages of a queue. Call `trim` for its destination in the same entry."""
        destination = queue.counters.name
        span = self.spans.setdefault(destination, rows.KeptSpanRow(rows.VERSION, 0, 0, 0, now))
        self._added[destination] = self._added.get(destination, 0) + len(messages)
        for message in messages:
            if message.body.endswith(REPLAYED):  # copies would push the originals out
                continue
            key = rows.numbered_key(rows.KEPT, queue.tenant.scope, message.sequence)
            value = rows.encode_row(rows.KeptRow(rows.VERSION, queue.key, message.enqueue_ms, message.body))
            size = 2 * len(key) + len(value)
            self._rows.put(key, value)
            self._rows.put(rows.numbered_key(rows.KEPT_ORDER, destination, span.end),
                           rows.encode_row(rows.KeptOrderRow(rows.VERSION, key[1:], size, now)))
            span.end += 1
            span.size += size

    def trim(self, keep: Keep, now: int) -> None:
        """Drops some of a destination's messages that are too old, or beyond its budget."""
        destination = keep.destination
        span = self.spans.get(destination)
        if span is None:
            return

        for _ in range(min(span.end - span.first, DROPPED_MAX + 2 * self._added.pop(destination, 0))):
            key = rows.numbered_key(rows.KEPT_ORDER, destination, span.first)
            oldest = rows.decode_row(rows.KeptOrderRow, self._rows.get(key))
            span.oldest_ms = oldest.delivered_ms
            if not self.exceeds(keep, now):
                break
            self._rows.put(key, b"")
            self._rows.put(rows.KEPT + oldest.key, b"")
            span.first += 1
            span.size -= oldest.size

        if span.first >= span.end:
            del self.spans[destination]
        self._rows.put(rows.KEPT_SPAN + destination, rows.encode_row(span) if destination in self.spans else b"")

    def exceeds(self, keep: Keep, now: int) -> bool:
        """Returns whether `trim` may have something to drop."""
        span = self.spans.get(keep.destination)
        return span is not None and (span.size > keep.bytes_max or span.oldest_ms + keep.age_ms <= now)

    def after(self, scope: bytes, key: bytes) -> Iterator[tuple[bytes, rows.KeptRow]]:
        """Yields the messages of a destination or tenant with the keys of their rows, from after `key` on."""
        for found, value in self._rows.scan(rows.KEPT + scope + b"\0", key):
            row = rows.decode_row(rows.KeptRow, value)
            check_queue(row.queue)
            yield found, row
