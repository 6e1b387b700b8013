"""Provides the key-value store in which the journal keeps the Raft logs.

`Disk` is the interface, which simulations also implement, and `RocksDisk` implements it with
RocksDB. Writing and syncing are separate calls, so that one sync can serve all groups.

Every write also stores its own number. After each sync, `SyncMark` puts that number into a file
outside the database. If the database later opens with a lower number, it has lost acknowledged
writes, and the node refuses to start.
"""

from __future__ import annotations

import mmap
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

from rocksdict import DBCompressionType, Rdict, ReadOptions, WriteBatch
from spillway.cluster.errors import REPLACE_HINT, StorageDamaged, StorageFailed, StoreRefused
from spillway.cluster.rocks import (
    NO_ROW,
    Compaction,
    base_options,
    close_database,
    is_damage,
    staggered,
    why_not_opened,
)

# Most entries are dropped from the log before the buffer is written out.
WRITE_BUFFER_BYTES = 16 << 20
# RocksDB flushes its write buffers when its write-ahead log reaches this size.
WAL_BYTES_MAX = 64 << 20
# The row with the number of the last write.
_WRITE_KEY = b"\xff\xff\xff\xffW"
# The number of synced writes, and its CRC-32.
_MARK = struct.Struct("<QI")


class DiskWrite(Protocol):
    """Collects changes that take effect together."""

    def put(self, key: bytes, value: bytes) -> None:
        """Sets a row."""

    def delete(self, key: bytes) -> None:
        """Removes a row."""

    def delete_range(self, begin: bytes, end: bytes) -> None:
        """Removes the rows of [begin, end)."""


class Disk(Protocol):
    """Stores rows of bytes in the order of their keys. A write is certain to survive a crash only
    after `sync`."""

    def batch(self) -> DiskWrite:
        """Returns an empty batch."""

    def write(self, batch: Any) -> None:
        """Applies a batch atomically, without a sync. Raises StorageFailed."""

    def sync(self) -> None:
        """Makes every write durable. May run in another thread than `write`. Raises
        StorageFailed."""

    def rest(self) -> None:
        """Frees the memory of write buffers. Call it in quiet times, in a thread. Raises
        StorageFailed."""

    def scrub(self) -> None:
        """Removes the bytes of deleted rows from all files. Call it in a thread. Raises
        StorageFailed."""

    def get(self, key: bytes) -> bytes | None:
        """Returns the value of a row, or None."""

    def scan(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows of [begin, end) in order, reading them as it goes."""

    def close(self) -> None:
        """Releases the disk."""


class SyncMark:
    """Remembers in a file beside the store how many writes were synced.

    If the write-ahead log ends early, RocksDB assumes that a crash tore the last write, and
    silently forgets what is missing. But no crash tears what was synced, and that was acknowledged:
    if it is missing, the disk is damaged. The mark shows the difference. It is written after each
    sync and not synced itself, so after a power cut it may be behind, but never ahead. A mark that
    cannot be read is ignored.
    """

    def __init__(self, path: Path) -> None:
        """Raises OSError."""
        with os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o644), "r+b", buffering=0) as file:
            if len(file.read(_MARK.size)) < _MARK.size:
                os.pwrite(file.fileno(), bytes(_MARK.size), 0)
            # Every response waits for the mark, and a system call would add a tenth to a sync.
            self._memory = mmap.mmap(file.fileno(), _MARK.size)
        value, checksum = _MARK.unpack(self._memory)
        self.value: int = value if zlib.crc32(self._memory[:8]) == checksum else 0

    def set(self, value: int) -> None:
        """Stores how many writes are synced."""
        self._memory[:] = _MARK.pack(value, zlib.crc32(value.to_bytes(8, "little")))

    def close(self) -> None:
        """Releases the file."""
        self._memory.close()


class RocksDisk:
    """Implements `Disk` with RocksDB."""

    def __init__(self, path: Path) -> None:
        """Opens or creates the database. Raises StoreRefused if it is damaged or in use."""
        options = base_options()
        options.set_write_buffer_size(staggered(WRITE_BUFFER_BYTES))
        options.set_max_write_buffer_number(3)
        options.set_max_total_wal_size(WAL_BYTES_MAX)
        # By the time of a later compaction, most entries of these files have been dropped.
        options.set_level_zero_file_num_compaction_trigger(12)
        # LZ4 costs the least CPU time, and entries are hardly ever read again.
        options.set_compression_type(DBCompressionType.lz4())

        path.mkdir(parents=True, exist_ok=True)
        try:
            self._db = Rdict(str(path), options, {"default": options})
        except Exception as e:
            raise StoreRefused(why_not_opened(path, str(e))) from None
        self._path = path
        self._compaction = Compaction(self._db, path)

        mark = path.with_name(f"{path.name}.synced")
        try:
            self._mark = SyncMark(mark)
        except OSError as e:
            close_database(self._db, self._path)
            raise StoreRefused(f"{mark} cannot be used: {e.strerror}") from None

        try:
            self._written = int.from_bytes(self.get(_WRITE_KEY) or b"", "little")
            if self._written < self._mark.value:
                raise StoreRefused(
                    f"{path} has lost writes that were synced: it ends with write "
                    f"{self._written}, but {self._mark.value} were synced. {REPLACE_HINT}"
                )
        except StoreRefused:
            self.close()
            raise

    def batch(self) -> Any:
        """See Disk."""
        return WriteBatch(raw_mode=True)

    def write(self, batch: Any) -> None:
        """See Disk."""
        self._written += 1
        batch.put(_WRITE_KEY, self._written.to_bytes(8, "little"))
        try:
            self._db.write(batch)
        except Exception as e:
            raise StorageFailed(f"the log cannot be written: {e}") from e

    def sync(self) -> None:
        """See Disk. Other threads run meanwhile, which they cannot during `write`."""
        written = self._written
        try:
            self._db.flush_wal(True)
            self._mark.set(written)
        except Exception as e:
            raise StorageFailed(f"the log cannot be synced: {e}") from e

    def rest(self) -> None:
        """See Disk."""
        try:
            self._db.flush(True)
        except Exception as e:
            raise StorageFailed(f"the log cannot be written: {e}") from e

    def scrub(self) -> None:
        """See Disk."""

        def renew_manifest() -> None:
            self._db.delete(NO_ROW)
            self._db.flush(True)

        try:
            self._compaction.run(renew_manifest)
        except Exception as e:
            raise StorageFailed(f"the log cannot be rewritten: {e}") from e

    def get(self, key: bytes) -> bytes | None:
        """See Disk. Raises StorageDamaged and StorageFailed."""
        try:
            value: bytes | None = self._db.get(key)
        except Exception as e:
            raise self._unreadable(e) from e
        return value

    def scan(self, begin: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """See Disk. Raises StorageDamaged and StorageFailed, so that damage does not look like the
        last row."""
        read = ReadOptions()
        read.set_iterate_upper_bound(end)
        rows: Any = self._db.iter(read)
        rows.seek(begin)
        while rows.valid():
            yield rows.key(), rows.value()
            rows.next()
        try:
            rows.status()
        except Exception as e:
            raise self._unreadable(e) from e

    def compact(self, begin: bytes, end: bytes) -> None:
        """Frees the disk space of deleted rows in a range, and blocks meanwhile."""
        self._db.compact_range(begin, end)

    def _unreadable(self, error: Exception) -> StorageFailed:
        if is_damage(str(error)):
            return StorageDamaged(f"{self._path} cannot be read: {error}. {REPLACE_HINT}")
        return StorageFailed(f"{self._path} cannot be read: {error}")

    def close(self) -> None:
        """See Disk."""
        self._compaction.stop()
        close_database(self._db, self._path)
        self._mark.close()
