"""Remembers the dedup ids of recent messages, so that `intake` stores an event only once.

A dedup id identifies an event, so that it is recognised if it is sent again within some time. A
`floor` is the sequence at which a destination of the same name was deleted, or 0.

An id has two rows. One is found by the id's digest. The other is sorted by the minute in which the
id expires, so that a checkpoint finds expired ids without scanning all.
"""

from __future__ import annotations

from spillway.broker.core import rows
from spillway.broker.core.shard.stored_part import (
    Removal,
)
from spillway.broker.core.view import Checkpoint, View, checksum

# A checkpoint deletes at most this many expired ids, which bounds its time, and two more for each
# new one, so that deleting keeps up with any rate.
FORGOTTEN_MAX = 512


class DedupIds:
    """Dedup ids by their digest. Those of the last checkpoint are in the store, newer ones in
    memory."""

    # New ids cause a checkpoint by their number; see `Shard.unsaved`.
    unsaved_bytes = 0

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self._view = view
        # Digest -> (sequence of its message, remembered until).
        self._new: dict[bytes, tuple[int, int]] = {}
        # All earlier rows of due ids are deleted, and a scan would have to skip each of them.
        self._due_from = rows.DEDUP_DUE

    def __len__(self) -> int:
        """Counts the ids that are not in the store yet."""
        return len(self._new)

    def first_with(self, digest: bytes, now: int, floor: int) -> int:
        """Returns the sequence of the message that has this id, or 0 if there is none. Sequences
        below `floor` do not count.

        It claims nothing, so the leader can use it to predict whether a record will be stored.
        """
        known = self._new.get(digest)
        if known is None and (value := self._view.get(rows.DEDUP + digest)) is not None:
            known = rows.decode_dedup(value)
        if known is not None:
            first, remembered_until = known
            if remembered_until > now and first >= floor:
                return first
        return 0

    def claim(self, digest: bytes, sequence: int, until: int, now: int, floor: int) -> int:
        """Returns the sequence of the message that has this id. If there is none, gives the id to
        the message `sequence`, and returns 0. Sequences below `floor` do not count."""
        first = self.first_with(digest, now, floor)
        if first:
            return first
        self._new[digest] = (sequence, until)
        return 0

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds new ids, and deletes some whose time has passed. Which of those are still in the
        store differs between replicas. That does not matter, as they count only until their
        time."""
        now = checkpoint.now_ms
        limit = FORGOTTEN_MAX + 2 * len(self._new)
        end = rows.dedup_due(now)
        due = [key for key, _ in self._view.scan(min(self._due_from, end), end, limit)]
        self._due_from = due[-1] if len(due) == limit else end
        checkpoint.deletes += due
        # The digest follows the row's letter and four bytes of the minute.
        id_rows = [rows.DEDUP + key[5:] for key in due]
        for row, value in zip(id_rows, self._view.get_many(id_rows), strict=True):
            if value is not None:
                _, until = rows.decode_dedup(value)
                if until <= now:  # else the id was used again since
                    checkpoint.deletes.append(row)

        for digest, (sequence, until) in self._new.items():
            if until > now:
                checkpoint.puts.append((rows.DEDUP + digest, rows.dedup_row(sequence, until)))
                checkpoint.puts.append((rows.dedup_due(until, digest), b""))
            else:  # the store may have it from a deleted destination, with a longer window
                checkpoint.deletes.append(rows.DEDUP + digest)
        self._new = {}

    def digest(self, now_ms: int) -> int:
        """Covers the ids that have not expired."""
        return checksum(self.remembered(now_ms))

    def erase(self, removal: Removal) -> None:
        """Removes nothing: ids are stored as hashes, so those of a user cannot be found.

        Those of a deleted destination stop counting through `Erasures.floor`.
        """

    def remembered(self, now: int) -> list[tuple[bytes, tuple[int, int]]]:
        """Returns all ids that count now, sorted. Reads all of them: for tests and digests."""
        stored = {
            key[1:]: rows.decode_dedup(value)
            for key, value in self._view.scan(rows.DEDUP, rows.prefix_end(rows.DEDUP))
        }
        return sorted(
            (digest, (sequence, until))
            for digest, (sequence, until) in (stored | self._new).items()
            if until > now
        )
