"""Lets parts of a shard read and write rows directly, with the changes since the last checkpoint in memory."""
from __future__ import annotations

from collections.abc import Iterator
from heapq import merge

from spillway.broker.core.rows import prefix_end
from spillway.broker.core.view import Checkpoint, View

CHANGE_BYTES = 100  # that a change takes in memory beside its key and value, roughly


class Overlay:
    """Shows the store's rows as they will be after the next checkpoint."""

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self._view = view
        self._changes: dict[bytes, bytes] = {}  # an empty value deletes
        self.unsaved_bytes = 0

    def get(self, key: bytes) -> bytes:
        """Returns the value of a row, which is empty if the row does not exist."""
        value = self._changes.get(key)
        return (self._view.get(key) or b"") if value is None else value

    def put(self, key: bytes, value: bytes) -> None:
        """Writes a row. An empty value deletes it."""
        self._changes[key] = value
        self.unsaved_bytes += CHANGE_BYTES + len(key) + len(value)

    def scan(self, prefix: bytes, after: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows with a prefix whose keys come after `after`, in order. Finish before anything changes."""
        start, end, changes = max(prefix, after + b"\0"), prefix_end(prefix), self._changes
        return merge(sorted(row for row in changes.items() if start <= row[0] < end and row[1]),
                     (row for row in self._view.scan(start, end) if row[0] not in changes))

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the rows that changed."""
        for key, value in self._changes.items():
            if value:
                checkpoint.puts.append((key, value))
            else:
                checkpoint.deletes.append(key)
        self.load(self._view)
