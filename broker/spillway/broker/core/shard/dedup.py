"""Remembers the dedup ids of recent messages, so that `intake` stores an event only once.

A dedup id identifies an event, so that it is recognised if it is sent again within some time. A
`floor` is the sequence at which a destination of the same name was deleted, or 0.

An id has two rows. One is found by the id's digest. The other is sorted by the minute in which the
id expires, so that a checkpoint finds expired ids without scanning all.

From feature level 8 on, many ids share that second row, a block. The ids of an expired block are
deleted without being read. That would be wrong for an id that has been used again since, so such a
use leaves a *mark* on the minute of the earlier one, and the ids of marked minutes are read first.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from spillway.broker.core import rows
from spillway.broker.core.entry import Option
from spillway.broker.core.shard.overlay import PRESENT
from spillway.broker.core.shard.stored_part import (
    Removal,
)
from spillway.broker.core.view import Checkpoint, View, checksum

# A checkpoint deletes at most this many expired ids, which bounds its time, and two more for each
# new one, so that deleting keeps up with any rate.
FORGOTTEN_MAX = 512
# A block is deleted as a whole, so a checkpoint may exceed that limit by this many ids.
BLOCK_IDS = 256
# Bounds the ids that were looked up and not claimed yet. Those of refused records never are.
UNCLAIMED_MAX: Final = 4096
# Ends the key of a mark. It sorts after the blocks of its minute, so it is deleted after them.
_REUSED: Final = b"\xff"


class DedupIds:
    """Dedup ids by their digest. Those of the last checkpoint are in the store, newer ones in
    memory."""

    # New ids cause a checkpoint by their number; see `Shard.unsaved`.
    unsaved_bytes = 0

    def __init__(self) -> None:
        self.in_blocks = False
        """Whether all replicas can read blocks. The shard sets it before it saves."""

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self._view = view
        # Digest -> (sequence of its message, remembered until).
        self._new: dict[bytes, tuple[int, int]] = {}
        # The rows that were read for ids that have not been claimed since, or None for an id
        # without a row. Otherwise a row changes only by being deleted once it no longer counts.
        self._unclaimed: dict[bytes, bytes | None] = {}
        # All earlier rows of due ids are deleted, and a scan would have to skip each of them.
        self._due_from = rows.DEDUP_DUE
        self._blocks_from = rows.DEDUP_BLOCK
        # Until when the stored rows were remembered that new ids replace.
        self._replaced: list[int] = []

    def __len__(self) -> int:
        """Counts the ids that are not in the store yet."""
        return len(self._new)

    def read_ahead(self, options: Iterable[Option]) -> None:
        """Reads the rows of a batch's ids at once, which costs less than one by one."""
        if len(self._unclaimed) >= UNCLAIMED_MAX:
            self._unclaimed.clear()
        digests = [
            digest
            for option in options
            if (digest := option.digest)
            and digest not in self._unclaimed
            and digest not in self._new
        ]
        if len(digests) > 1:
            values = self._view.get_many([rows.DEDUP + digest for digest in digests])
            self._unclaimed.update(zip(digests, values, strict=True))

    def first_with(self, digest: bytes, now: int, floor: int) -> int:
        """Returns the sequence of the message that has this id, or 0 if there is none. Sequences
        below `floor` do not count.

        It claims nothing, so the leader can use it to predict whether a record will be stored.
        """
        first, remembered_until = self._known(digest)
        return first if remembered_until > now and first >= floor else 0

    def claim(self, digest: bytes, sequence: int, until: int, now: int, floor: int) -> int:
        """Returns the sequence of the message that has this id. If there is none, gives the id to
        the message `sequence`, and returns 0. Sequences below `floor` do not count."""
        first, remembered_until = self._known(digest)
        self._unclaimed.pop(digest, None)
        if first and remembered_until > now and first >= floor:
            return first
        if remembered_until and digest not in self._new:
            self._replaced.append(remembered_until)
        self._new[digest] = (sequence, until)
        return 0

    def _known(self, digest: bytes) -> tuple[int, int]:
        """Returns (sequence, remembered until) of an id, even of an expired one, or two zeros."""
        known = self._new.get(digest)
        if known is not None:
            return known
        if digest not in self._unclaimed:
            if len(self._unclaimed) >= UNCLAIMED_MAX:
                self._unclaimed.clear()
            self._unclaimed[digest] = self._view.get(rows.DEDUP + digest)
        value = self._unclaimed[digest]
        return (0, 0) if value is None else rows.decode_dedup(value)

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds new ids, and deletes some whose time has passed. Which of those are still in the
        store differs between replicas. That does not matter, as they count only until their
        time."""
        now = checkpoint.now_ms
        limit = FORGOTTEN_MAX + 2 * len(self._new)
        limit -= self._forget_single_ids(checkpoint, limit)
        if self.in_blocks:
            self._forget_blocks(checkpoint, limit)
            # A mark is needless if the blocks of its minute are gone, and would never be deleted.
            marks = [rows.dedup_blocks(until) + _REUSED for until in self._replaced]
            checkpoint.puts += [
                (mark, PRESENT) for mark in sorted(set(marks)) if mark >= self._blocks_from
            ]

        by_minute: dict[int, list[bytes]] = {}
        for digest, (sequence, until) in self._new.items():
            if (
                until <= now
            ):  # the store may have it from a deleted destination, with a longer window
                checkpoint.deletes.append(rows.DEDUP + digest)
                continue
            checkpoint.puts.append((rows.DEDUP + digest, rows.dedup_row(sequence, until)))
            if self.in_blocks:
                by_minute.setdefault(until // 60_000, []).append(digest)
            else:
                checkpoint.puts.append((rows.dedup_due(until, digest), b""))
        for digests in by_minute.values():
            for start in range(0, len(digests), BLOCK_IDS):
                checkpoint.puts.append(self._block_row(digests[start : start + BLOCK_IDS]))
        self._new = {}
        self._replaced = []

    def _block_row(self, digests: list[bytes]) -> tuple[bytes, bytes]:
        # The first id makes the key unique, together with its sequence and time, as it may be used
        # twice in a minute.
        sequence, until = self._new[digests[0]]
        key = rows.dedup_blocks(until) + rows.dedup_row(sequence, until) + digests[0]
        return key, rows.encode_row(rows.DueIdsRow(rows.VERSION, digests))

    def _forget_single_ids(self, checkpoint: Checkpoint, limit: int) -> int:
        """Deletes expired ids that are in no block, and returns how many it has looked at."""
        end = rows.dedup_due(checkpoint.now_ms)
        due = [key for key, _ in self._view.scan(min(self._due_from, end), end, limit)]
        self._due_from = due[-1] if len(due) == limit else end
        checkpoint.deletes += due
        self._forget_unless_reused(checkpoint, [(_minute_of(key), key[5:]) for key in due])
        return len(due)

    def _forget_blocks(self, checkpoint: Checkpoint, limit: int) -> None:
        """Deletes expired blocks with their ids, until that makes `limit` ids."""
        end = rows.dedup_blocks(checkpoint.now_ms)
        for key, value in self._view.scan(min(self._blocks_from, end), end, cached=False):
            if limit <= 0:
                self._blocks_from = key
                return
            checkpoint.deletes.append(key)
            limit -= 1
            mark = key[:5] + _REUSED
            if key == mark:
                continue
            digests = rows.decode_row(rows.DueIdsRow, value).digests
            limit -= len(digests)
            if self._view.get(mark) is None:
                # An id that was used again since the last checkpoint has no mark yet. Its new row
                # is put after this deletion.
                checkpoint.deletes += [rows.DEDUP + digest for digest in digests]
            else:
                minute = _minute_of(key)
                self._forget_unless_reused(checkpoint, [(minute, digest) for digest in digests])
        self._blocks_from = end

    def _forget_unless_reused(self, checkpoint: Checkpoint, due: list[tuple[int, bytes]]) -> None:
        """Deletes the row of each (minute, digest) that still expires in that minute.

        A row of another minute stays even if it has expired. Its own block would otherwise be
        left without a row, and without a mark when the id is used once more.
        """
        keys = [rows.DEDUP + digest for _, digest in due]
        for (minute, _), key, value in zip(due, keys, self._view.get_many(keys), strict=True):
            if value is not None:
                _, until = rows.decode_dedup(value)
                if until // 60_000 == minute:
                    checkpoint.deletes.append(key)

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


def _minute_of(key: bytes) -> int:
    """Returns the minute in the four bytes after a key's letter."""
    return int.from_bytes(key[1:5], "big")
