"""Lets parts of a shard read and write rows as if each write were stored at once.

The store changes only at a checkpoint, so that it always matches one index of the log. Until then
an overlay keeps the writes in memory, and merges them into every read.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator
from heapq import merge
from itertools import islice
from typing import Final

from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    destination_of,
    end_of,
    just_after,
)
from spillway.broker.core.rows import prefix_end
from spillway.broker.core.shard.stored_part import Removal
from spillway.broker.core.view import Checkpoint, View

# About how much memory a change takes beside its key and value.
CHANGE_BYTES: Final = 100
# Charged for a dropped prefix, as every read is compared with it until the next checkpoint.
DROP_BYTES: Final = 16 << 10
# The value of a row that consists only of its key. An empty value would delete it.
PRESENT: Final = b"\1"


class Overlay:
    """Shows the store's rows as they will be after the next checkpoint."""

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self._view = view
        self._changes: dict[bytes, bytes] = {}  # an empty value deletes
        # The keys that `_changes` had at the last call of `unsaved_between`.
        self._sorted: list[bytes] = []
        self._dropped: tuple[bytes, ...] = ()  # prefixes whose rows in the store do not count
        # The changes that `stage` has yet to hand out, or None before its first step. It takes
        # them from the end of the dictionary.
        self._unstaged: dict[bytes, bytes] | None = None
        self.unsaved_bytes = 0

    def get(self, key: bytes) -> bytes:
        """Returns the value of a row, which is empty if the row does not exist."""
        value = self._changes.get(key)
        if value is not None:
            return value
        return (
            b"" if self._dropped and key.startswith(self._dropped) else self._view.get(key) or b""
        )

    def deletes(self, key: bytes) -> bool:
        """Returns whether a row that was read earlier has been deleted since the last
        checkpoint.

        Readers that scan the store directly need this, or they would show erased rows until the
        next checkpoint.
        """
        value = self._changes.get(key)
        return key.startswith(self._dropped) if value is None else not value

    def put(self, key: bytes, value: bytes) -> None:
        """Writes a row. An empty value deletes it."""
        self._changes[key] = value
        if self._unstaged is not None:
            self._unstaged[key] = value
        # The replica makes a checkpoint when this grows large, which is what frees the memory.
        self.unsaved_bytes += CHANGE_BYTES + len(key) + len(value)

    def drop(self, prefix: bytes) -> None:
        """Deletes all rows with a prefix, without reading them."""
        for key in [key for key in self._changes if key.startswith(prefix)]:
            del self._changes[key]
            # The row may be staged, and no range is deleted unless the store has rows in it.
            if self._unstaged is not None:
                self._unstaged[key] = b""
        # `unsaved_between` would otherwise look up the deleted keys, and searches of the delivery
        # log would raise KeyError.
        self._sorted = []
        # Each deleted range slows down later reads, so none is noted that would delete nothing.
        if not prefix.startswith(self._dropped) and any(
            self._view.scan(prefix, prefix_end(prefix), 1)
        ):
            self._dropped += (prefix,)
            self.unsaved_bytes += DROP_BYTES

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows with a prefix whose keys come after `after`, in order. Finish before
        anything changes."""
        start = max(prefix, just_after(after))
        end = prefix_end(prefix)
        changes = self._changes
        # This uses `filter` because a generator expression is not lazy once it is compiled: it
        # would read all rows, though the caller may want only the first.
        return merge(
            sorted([row for row in changes.items() if start <= row[0] < end and row[1]]),
            filter(lambda row: row[0] not in changes, self._stored(start, end)),
        )

    def _stored(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the store's rows of [start, end), and jumps over the dropped prefixes."""
        for prefix in sorted(self._dropped):
            if prefix < end and start < (after := prefix_end(prefix)):
                if start < prefix:
                    yield from self._view.scan(start, prefix)
                start = after
        if start < end:
            yield from self._view.scan(start, end)

    def unsaved(self) -> Collection[tuple[bytes, bytes]]:
        """Returns the rows that the next checkpoint will write, and with an empty value those that
        it will delete."""
        return self._changes.items()

    def last_rows(self, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Returns the last rows of [start, end), the last first. Those that were deleted since the
        last checkpoint are among them, which bounds the work; see `deletes`. That does not hold
        within a dropped prefix, where new rows may lie between the old ones."""
        is_dropped = any(
            start.startswith(prefix) and end <= prefix_end(prefix) for prefix in self._dropped
        )
        stored = [] if is_dropped else self._view.scan_back(start, end, limit)
        unsaved = self.unsaved_between(start, end, limit)
        return sorted(dict(stored + unsaved).items(), reverse=True)[:limit] if unsaved else stored

    def unsaved_between(self, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Returns the last `limit` of those rows that have keys in [start, end), in order."""
        keys = self._sorted
        if len(keys) < len(self._changes):
            # A dictionary has its newest keys at its end.
            keys.extend(islice(self._changes, len(keys), None))
            keys.sort()
        stop = bisect_left(keys, end)
        return [
            (key, self._changes[key])
            for key in keys[max(bisect_left(keys, start), stop - limit) : stop]
        ]

    def destinations(self, kind: bytes) -> Iterator[DestinationName]:
        """Yields the destinations that have rows of a kind, some of them twice, and perhaps some
        that had. Rows may change meanwhile."""
        yield from sorted(
            {destination_of(Subject(key[1:])) for key in self._changes if key.startswith(kind)}
        )
        start = kind
        while found := list(self._view.scan(start, prefix_end(kind), 1)):
            first_key, _ = found[0]
            destination = destination_of(Subject(first_key[1:]))
            yield destination
            start = kind + end_of(destination)

    def stage(self, step: Checkpoint, row_count: int) -> bool:
        """Hands out some changes ahead of `save`; see `Shard.prepare_checkpoint`. They stay in
        memory for readers."""
        unstaged = self._unstaged
        # Ranges are deleted after the staged rows are put, and would take newer rows with them.
        if self._dropped or len(self._changes if unstaged is None else unstaged) < row_count:
            return False
        if unstaged is None:
            # The store writes sorted rows much faster. Sorting them is a step of its own.
            changes = self._changes
            self._unstaged = {key: changes[key] for key in sorted(changes, reverse=True)}
        else:
            _add_changes(step, [unstaged.popitem() for _ in range(row_count)])
        return True

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the rows that changed, apart from those that are staged."""
        checkpoint.ranges += [(prefix, prefix_end(prefix)) for prefix in self._dropped]
        changes = self._changes if self._unstaged is None else self._unstaged
        _add_changes(checkpoint, list(changes.items()))
        # This forgets the saved changes. They would otherwise be written again by every checkpoint,
        # and keep the next one due.
        self.load(self._view)


def _add_changes(checkpoint: Checkpoint, changes: list[tuple[bytes, bytes]]) -> None:
    for key, value in changes:
        if value:
            checkpoint.puts.append((key, value))
        else:
            checkpoint.deletes.append(key)


class SharedOverlay(Overlay):
    """An overlay that several parts write to. It is a stored part itself, so it is saved once."""

    def digest(self, now_ms: int) -> int:
        """Covers nothing: only the parts that write here know which of their rows still count."""
        return 0

    def erase(self, removal: Removal) -> None:
        """Removes nothing, as each part that writes here erases its own rows."""
