"""Keeps the history of a process across restarts, in the file `history` beside its stores. Nothing
else depends on that file.

The history has the counts of the last day that GetHistory returns. The file has MAGIC, frames, and
the CRC-32 of the frames. The first frame is the `Head`, and each other one is a bucket of
`history_rows`. After a clean stop WHOLE follows, which the next start cuts off: so a start can tell
whether counts were lost.

Each table of the history has two `Rows`, one for the last hour and one for the last day. They are
in memory, and are not rows of RocksDB.
"""

from __future__ import annotations

import asyncio
import logging
import os
import struct
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import msgspec
from spillway.broker.core.diagnosis.history import History
from spillway.broker.core.diagnosis.history_rows import Rows
from spillway.broker.core.queue_names import DestinationName
from spillway.primitives.cancelling import shielded

log = logging.getLogger(__name__)

NAME = "history"
MAGIC, WHOLE = b"spillway history 1\n", b"whole"
_FRAME = struct.Struct(">BHI")  # which rows, which bucket, and how many bytes follow


class Head(msgspec.Struct, frozen=True):
    """Holds all but the buckets."""

    # How many processes the node had.
    processes: int
    # Counts are complete from this time on.
    since_ms: int
    # When each destination that reuses a deleted name was first counted.
    born: dict[DestinationName, int]
    # For each `Rows`, the time before which counts may have been dropped for lack of room.
    lost_ms: list[int]
    buckets: int  # how many frames follow


class HistoryFile:
    """Reads and writes the file. It logs errors, and raises none."""

    def __init__(
        self, folder: Path, history: History, processes: int, allowed: Callable[[], bool]
    ) -> None:
        """The file is written only while `allowed` says that no older version can run here any
        more.

        Such a version would ignore the file, which would then look complete despite a gap.
        """
        self._path = folder / NAME
        self._history = history
        self._rows: list[Rows] = [
            rows for table in history.tables for rows in (table.hour, table.day)
        ]
        self._processes = processes
        self._allowed = allowed
        self._writing: asyncio.Future[None] | None = None

    def load(self) -> None:
        """Fills a new history from the file, if there is one."""
        try:
            with self._path.open("r+b") as file:
                head, buckets = self._read(file)
                end = file.tell()
                whole = file.read(len(WHOLE) + 1) == WHOLE
                file.truncate(end)
                os.fsync(file.fileno())
        except FileNotFoundError:
            return
        except (OSError, ValueError, struct.error, msgspec.DecodeError, RecursionError) as error:
            log.warning(
                "%s cannot be used, so the history of the last day starts empty: %s",
                self._path,
                error,
            )
            return

        for rows_index, number, data in buckets:
            self._rows[rows_index].put(number, data)
        for rows, lost_ms in zip(self._rows, head.lost_ms, strict=True):
            # Without this, GetHistory would present steps that were dropped for room as complete.
            rows.lost_ms = lost_ms
        # These times are part of the keys of series. Without them, the counts of a destination that
        # reuses a deleted name would not be found.
        self._history.born = head.born
        # The history is complete since the old start only after a clean stop, and if no process was
        # removed. The file of a removed process is deleted with its folder.
        if whole and head.processes <= self._processes:
            self._history.since_ms = head.since_ms

    def _read(self, file: BinaryIO) -> tuple[Head, list[tuple[int, int, bytes]]]:
        if file.read(len(MAGIC)) != MAGIC:
            raise ValueError("it is damaged, or was written by a newer version")
        crc, size_max = 0, os.fstat(file.fileno()).st_size

        def frame() -> tuple[int, int, bytes]:
            nonlocal crc
            rows_index, number, size = _FRAME.unpack(start := file.read(_FRAME.size))
            # A damaged size must not allocate more memory than the file has bytes.
            data = file.read(min(size, size_max))
            crc = zlib.crc32(data, zlib.crc32(start, crc))
            return rows_index, number, data

        head = msgspec.msgpack.decode(frame()[2], type=Head)
        buckets = [frame() for _ in range(head.buckets)]
        if (
            file.read(4) != crc.to_bytes(4, "big")
            or len(head.lost_ms) != len(self._rows)
            or any(rows_index >= len(self._rows) for rows_index, _, _ in buckets)
        ):
            raise ValueError("it is damaged")
        return head, buckets

    async def save(self, whole: bool = False) -> None:
        """Writes the counts of the intervals that have ended, in a thread. With `whole`, writes
        everything: the process must count nothing more."""
        if self._writing is not None:
            await shielded(self._writing)  # a thread goes on when its caller is cancelled
        if not self._allowed():
            return
        history = self._history
        if whole:
            # Only buckets are written, and the counts of the running step are not in them yet.
            history.store_all()
        # The thread gets copies, as the event loop goes on counting.
        buckets = [dict(rows.buckets) for rows in self._rows]
        head = Head(
            self._processes,
            history.since_ms,
            dict(history.born),
            [rows.lost_ms for rows in self._rows],
            sum(map(len, buckets)),
        )
        self._writing = asyncio.get_running_loop().run_in_executor(
            None, self._write, head, buckets, whole
        )
        await shielded(self._writing)

    def _write(self, head: Head, buckets: list[dict[int, bytes]], whole: bool) -> None:
        temporary = self._path.with_suffix(".tmp")
        try:
            with temporary.open("wb") as file:
                file.write(MAGIC)
                crc = 0
                for frame in _frames(head, buckets):
                    file.write(frame)
                    crc = zlib.crc32(frame, crc)
                file.write(crc.to_bytes(4, "big") + (WHOLE if whole else b""))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(self._path)
        except OSError as error:
            log.warning(
                "%s cannot be written, so a restart will lose history: %s",
                self._path,
                error.strerror,
            )
            with suppress(OSError):
                temporary.unlink()


def _frames(head: Head, buckets: list[dict[int, bytes]]) -> Iterator[bytes]:
    data = msgspec.msgpack.encode(head)
    yield _FRAME.pack(0, 0, len(data)) + data
    for rows_index, of_rows in enumerate(buckets):
        for number, data in of_rows.items():
            yield _FRAME.pack(rows_index, number, len(data)) + data
