"""Stores retained messages, so that a replay can send them again.

`Leases` adds them as they are acknowledged. An entry's `Keep` says for which destinations, and with
which limits of age and size, because replicas do not read policies.

Each message has a row that is sorted by tenant and sequence, for replays. It is also on one list in
the order of delivery, so that the oldest message is found without a search.

Below feature level 5 that order is one list for the whole destination, its *span*, so one tenant's
burst drops the messages of all. From then on each tenant has a list; see `retained_shares`. Entries
move the destination's list there, some messages at a time. Until it is empty, new messages pass
through it, too, so that they stay in order, and nothing is dropped to make room.

Those lists cost several rows for each message. So from feature level 8 on, a message first enters
its destination's journal, which is stored in blocks; see `retained_journal`. It moves on to its
tenant's list only if room gets short before it expires.
"""

from __future__ import annotations

from collections.abc import Iterator

from spillway.broker.core import erasure, rows
from spillway.broker.core.bounds import check_queue, check_subject
from spillway.broker.core.entry import VERSION_OF_BLOCKS, Keep
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    destination_of,
    prefix_of,
    subject_of_prefix,
)
from spillway.broker.core.shard.overlay import Overlay
from spillway.broker.core.shard.retained_journal import Journals
from spillway.broker.core.shard.retained_shares import Shares
from spillway.broker.core.shard.stored_part import (
    Removal,
)
from spillway.broker.core.view import Checkpoint, View, checksum

# Appended to a serialized Message, it adds this header.
REPLAYED = b"\x12\x17\x0a\x0fspillway-replay\x12\x04true"
# One entry drops at most this many messages of a destination, so that it is applied quickly, and
# two more for each that it adds, so that dropping keeps up.
DROPPED_MAX = 1024
# This bounds in the same way how many messages an entry moves to the lists of their tenants.
MOVED_MAX = 256
# A journal may have this many times the room that its destination has left. So it begins to shrink
# when three quarters are used, and is empty when the first message has to be evicted. With more,
# each new message would have to move more old ones.
JOURNAL_TIMES_ROOM = 3
# An entry may move one more old message for every so many bytes that it adds. Otherwise a few large
# messages would exceed the limit many times over before thousands of small ones have moved.
BYTES_PER_MOVE = 256
# From feature level 8 on, an eviction frees this part of the limit beyond what it must, up to this
# many bytes. Otherwise every entry of a full destination would search for the largest tenants.
SPARE_DIVISOR = 1024
SPARE_BYTES_MAX = 64 << 10


class RetainedMessages:
    """Adds, drops and finds the retained messages of a shard. A `StoredPart`."""

    # The two shared overlays count its changes.
    unsaved_bytes = 0

    def __init__(self, overlay: Overlay, indexes: Overlay) -> None:
        self._rows = overlay
        self._indexes = indexes
        self._shares = Shares(overlay, indexes)
        self._journals = Journals(overlay)
        self._added: dict[DestinationName, int] = {}
        self._added_bytes: dict[DestinationName, int] = {}
        self._shared = False  # whether the present entry keeps messages by tenant
        self._in_blocks = False  # whether it adds them to journals
        self.keeping: set[DestinationName] = set()
        """Destinations whose acknowledged messages the present entry keeps."""

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self._spans = {
            DestinationName(Subject(key[1:])): rows.decode_row(rows.RetainedSpanRow, value)
            for key, value in self._rows.scan(rows.RETAINED_SPAN)
        }
        self._shares.load()
        self._journals.load(view)
        for destination in self.destinations():
            check_subject(destination)

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the changes that are not in the shared overlays."""
        self._journals.save(checkpoint)

    def digest(self, now_ms: int) -> int:
        """Covers the messages, their lists and the indexes of tenants."""
        return self._journals.digest() ^ checksum(
            [checksum(self._rows.scan(kind)) for kind in rows.RETAINED_KINDS]
            + [checksum(self._indexes.scan(kind)) for kind in rows.RETAINED_INDEXES]
        )

    def erase(self, removal: Removal) -> None:
        """Removes the messages that the leader has found, or all of a deleted destination."""
        step = removal.step
        if isinstance(step, erasure.Remove):
            for key in step.retained:
                if key[:1] != rows.RETAINED:
                    raise CorruptEntry(f"{key!r} is not the row of a retained message")
                if self.remove(key):
                    removal.counts[erasure.RETAINED] += 1
            # The keys of a list have its tenant's name, and its size would go on counting.
            for subject in step.subjects:
                self._shares.forget_tenant(subject)
                self._journals.forget_tenant(subject)
        elif isinstance(step, erasure.Forget):
            self.forget(step.destination)

    def destinations(self) -> list[DestinationName]:
        """Returns the destinations that have something here."""
        return list(
            dict.fromkeys([*self._spans, *self._shares.totals, *self._journals.destinations()])
        )

    def total_bytes(self) -> int:
        """Returns the size of the messages of all destinations."""
        return sum([span.size for span in self._spans.values()]) + sum(
            [self.size(destination) for destination in self.destinations()]
        )

    # Entries

    def begin(self, keeps: list[Keep], shared: bool, shard_version: int) -> None:
        """Begins an entry, which must call `trim` for each of its `keeps`. `shared` says that the
        entry's version has a list for each tenant. `shard_version` is `Shard.version`: a message
        that went past an existing journal would be listed before older ones."""
        # `Leases` shares this set, and retains nothing for a destination that is not in it.
        self.keeping.update([keep.destination for keep in keeps])
        self._in_blocks = shard_version >= VERSION_OF_BLOCKS
        self._shared = shared or self._in_blocks

    def add(self, queue: Queue, messages: list[Message], now: int) -> None:
        """Retains messages of a queue."""
        destination, subject = queue.counters.name, queue.tenant.subject
        span = self._spans.get(destination)
        if span is None and not self._shared:
            span = self._spans[destination] = rows.RetainedSpanRow(rows.VERSION, 0, 0, 0, now)
        self._added[destination] = self._added.get(destination, 0) + len(messages)

        for message in messages:
            # Retaining a replayed message again would push the originals out.
            if message.body.endswith(REPLAYED):
                continue
            key = rows.numbered_key(rows.RETAINED, subject, message.sequence)
            value = rows.encode_row(
                rows.RetainedRow(rows.VERSION, queue.key, message.enqueue_ms, message.body)
            )
            size = 2 * len(key) + len(value)
            self._rows.put(key, value)
            # Messages are dropped only through these lists. One that is on none would outlast its
            # limits of age and size.
            if span is None and self._in_blocks:
                self._journals.add(destination, subject, message.sequence, size, now)
                self._added_bytes[destination] = self._added_bytes.get(destination, 0) + size
                continue
            order = rows.RetainedOrderRow(rows.VERSION, key[1:], size, now)
            if span is None:
                self._shares.add(destination, subject, order)
            else:
                self._rows.put(
                    rows.numbered_key(rows.RETAINED_ORDER, destination, span.end),
                    rows.encode_row(order),
                )
                span.end += 1
                span.size += order.size

    def trim(self, keep: Keep, now: int) -> None:
        """Drops some of a destination's messages that are too old, or beyond its limit of bytes."""
        destination = keep.destination
        more = 2 * self._added.pop(destination, 0)
        if (span := self._spans.get(destination)) is not None:
            if self._shared:
                self._move(destination, span, MOVED_MAX + more)
            else:
                self._trim_span(keep, span, DROPPED_MAX + more, now)
            if span.first >= span.end:
                del self._spans[destination]
            self._rows.put(
                rows.RETAINED_SPAN + destination,
                rows.encode_row(span) if destination in self._spans else b"",
            )
        if self._in_blocks:
            self._journals.expire(destination, now - keep.age_ms, DROPPED_MAX + more)
            moves = max(2 * more, self._added_bytes.pop(destination, 0) // BYTES_PER_MOVE)
            for subject, order in self._journals.shorten(
                destination, self._journal_size_max(keep), DROPPED_MAX + moves
            ):
                self._shares.add(destination, subject, order)
            if self.size(destination) > keep.bytes_max:
                spare = min(keep.bytes_max // SPARE_DIVISOR, SPARE_BYTES_MAX)
                keep = Keep(destination, keep.age_ms, keep.bytes_max - spare)
        if self._shared:
            # The largest tenant is known only once all messages are on the lists of their tenants.
            all_listed = destination not in self._spans and not self._journals.size(destination)
            # This also writes the rows of the tenants that `add` has changed, so it is needed even
            # if there is nothing to drop.
            self._shares.trim(keep, DROPPED_MAX + more, now, make_room=all_listed)

    def _journal_size_max(self, keep: Keep) -> int:
        return JOURNAL_TIMES_ROOM * max(0, keep.bytes_max - self.size(keep.destination))

    def _trim_span(self, keep: Keep, span: rows.RetainedSpanRow, most: int, now: int) -> None:
        for _ in range(min(span.end - span.first, most)):
            oldest = self._oldest(keep.destination, span)
            if not _exceeds(keep, span, now):
                break
            self._take_oldest(keep.destination, span, oldest)
            self._rows.put(rows.RETAINED + oldest.key, b"")

    def _move(self, destination: DestinationName, span: rows.RetainedSpanRow, most: int) -> None:
        """Moves the oldest messages of a destination's span to the lists of their tenants."""
        # The span has dropped messages before, which `dropped_ms` must go on reporting.
        if span.first and destination not in self._shares.totals:
            self._shares.begin(destination, span.oldest_ms)
        for _ in range(min(span.end - span.first, most)):
            oldest = self._oldest(destination, span)
            self._take_oldest(destination, span, oldest)
            # The key is the tenant's prefix and eight bytes of the sequence.
            self._shares.add(destination, subject_of_prefix(oldest.key[:-8]), oldest)

    def _oldest(
        self, destination: DestinationName, span: rows.RetainedSpanRow
    ) -> rows.RetainedOrderRow:
        """Reads the first item of a span, and brings the span's `oldest_ms` up to date."""
        oldest = rows.decode_row(
            rows.RetainedOrderRow,
            self._rows.get(rows.numbered_key(rows.RETAINED_ORDER, destination, span.first)),
        )
        span.oldest_ms = oldest.delivered_ms
        return oldest

    def _take_oldest(
        self,
        destination: DestinationName,
        span: rows.RetainedSpanRow,
        oldest: rows.RetainedOrderRow,
    ) -> None:
        self._rows.put(rows.numbered_key(rows.RETAINED_ORDER, destination, span.first), b"")
        span.first += 1
        span.size -= oldest.size

    def remove(self, key: bytes) -> bool:
        """Removes a message, and returns whether it was there. Its item in the order of delivery
        has only its tenant and sequence. That stays until `trim` reaches it, and the message's size
        counts until then."""
        found = self.has(key)
        self._rows.put(key, b"")  # An empty value deletes the row.
        return found

    def forget(self, destination: DestinationName) -> None:
        """Removes all that a destination has here."""
        for kind in (rows.RETAINED, rows.RETAINED_ORDER):
            self._rows.drop(kind + prefix_of(destination))
        if self._spans.pop(destination, None) is not None:
            self._rows.put(rows.RETAINED_SPAN + destination, b"")
        self._shares.forget(destination)
        self._journals.forget(destination)

    # Reads

    def size(self, subject: Subject) -> int:
        """Returns the bytes of a destination's or a tenant's messages, without those in a span."""
        return self._shares.size(subject) + self._journals.size(subject)

    def resident_after(self, after: Subject, limit: int) -> list[Subject]:
        """Returns the next tenants that may have a size without a row of their own, in order."""
        return self._journals.tenants.resident_after(after, limit)

    def has(self, key: bytes) -> bool:
        """Returns whether a message is still retained.

        The leader checks this for a replayed message, which an erasure may have removed since the
        replay read it.
        """
        return bool(self._rows.get(key))

    def get(self, key: bytes) -> rows.RetainedRow | None:
        """Returns a message, or None."""
        value = self._rows.get(key)
        return rows.decode_row(rows.RetainedRow, value) if value else None

    def may_have(self, subject: Subject) -> bool:
        """Returns False only for a tenant without messages."""
        return destination_of(subject) in self._spans or self.has_list(subject)

    def has_list(self, subject: Subject) -> bool:
        """Returns whether a tenant has a list, or messages in a journal."""
        return bool(self._journals.size(subject) or self._rows.get(rows.RETAINED_TENANT + subject))

    def needs_trim(self, keep: Keep, now: int) -> bool:
        """Returns whether `trim` may have something to do.

        `SideRows` then proposes an entry. Otherwise the messages of an idle destination would never
        expire.
        """
        if self._journals.has_expired(keep.destination, now - keep.age_ms) or (
            self._journals.size(keep.destination) > self._journal_size_max(keep)
        ):
            return True
        return keep.destination in self._spans or self._shares.needs_trim(keep, now)

    def dropped_ms(self, subject: Subject) -> int:
        """Returns the time up to which delivered messages of a destination or tenant may have been
        dropped to make room, or 0."""
        destination = destination_of(subject)
        if destination in self._shares.totals:
            return self._shares.dropped_ms(destination, subject)
        span = self._spans.get(destination)
        return span.oldest_ms if span is not None and span.first else 0

    def after(self, subject: Subject, key: bytes) -> Iterator[tuple[bytes, rows.RetainedRow]]:
        """Yields the messages of a destination or tenant with the keys of their rows, from after
        `key` on."""
        for found, value in self._rows.scan(rows.RETAINED + prefix_of(subject), key):
            row = rows.decode_row(rows.RetainedRow, value)
            check_queue(row.queue)
            yield found, row


def _exceeds(keep: Keep, span: rows.RetainedSpanRow, now: int) -> bool:
    return span.size > keep.bytes_max or span.oldest_ms + keep.age_ms <= now
