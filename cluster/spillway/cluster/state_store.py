"""Stores the state of all replicas of a process in one RocksDB, as rows of opaque bytes.

`StateStore` owns the database: it syncs and compacts it, and sends and receives snapshots.
`GroupRows` reads and commits the rows of one Raft group. A *scrub* rewrites all files, so that the
bytes of deleted rows leave the disk. These are the keys:

    F                              format of the store
    S                              what the owner has noted of the last scrub
    M <group>                      meta row: format, generation, applied index, applied term
    R <group> <generation> <key>   a row

A commit is one atomic batch: rows, and the applied index that they belong to. It is durable after
the next sync. A crash keeps every commit up to some moment after the last sync, and none after that
moment.

A snapshot is written as the next generation of rows (see `snapshots`). It becomes the state when
the meta row changes, in one synced write. A crash before that leaves the old state, and the next
start drops the unfinished generation.

If you change the format of a row, raise FORMAT.

A crash must never lose a commit *before* one that survives, and that takes care. RocksDB begins a
new write-ahead log with every write buffer. If the old log is not synced by then, a power cut can
take its end and keep the beginning of the new one. Later commits would then be there without
earlier ones, and no recovery mode notices if the cut falls between two records. So RocksDB never
chooses the moment itself: its own limit is out of reach, and `_begin_new_buffer` begins a new
buffer right after a sync. Only a compaction that we ask for makes RocksDB begin one, and every
write is synced until it has.
"""

from __future__ import annotations

import asyncio
import struct
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from functools import partial
from operator import itemgetter
from pathlib import Path
from time import perf_counter
from typing import Any, NamedTuple
from weakref import WeakSet

from rocksdict import (
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Options,
    Rdict,
    ReadOptions,
    WriteBatch,
)
from spillway.cluster.deleted_runs import (
    SLOW_STEP_SECONDS,
    DeletedRuns,
    KeyRange,
    limited_read,
    short_key_in,
    stopped_at_run,
)
from spillway.cluster.errors import REPLACE_HINT, StorageDamaged, StorageFailed, StoreRefused
from spillway.cluster.exports import SNAPSHOT_BYTES_PER_SECOND, Exports
from spillway.cluster.installs import Installs
from spillway.cluster.rocks import (
    NO_ROW,
    Compaction,
    base_options,
    close_database,
    disk_is_full,
    is_damage,
    why_not_opened,
)
from spillway.cluster.snapshots import Exporter, Installer, Position
from spillway.primitives.waiting import wait_until

FORMAT = 1
# A row that is deleted before its buffer is full is never written to a file.
WRITE_BUFFER_BYTES = 16 << 20
# The block cache grows with the store's files, between these sizes, so that it has room for their
# Bloom filters. Each new dedup id asks one filter in every level, at a random place.
BLOCK_CACHE_BYTES, BLOCK_CACHE_BYTES_MAX = 16 << 20, 256 << 20
# It gets this part of the files' size. A dedup id takes 50 bytes in them, and 13 bits in a filter.
# RocksDB's estimate of the number of rows is no guide, as it is often half of the truth.
_CACHE_PART = 20
# The size of a file, and of all files in level 1.
FILE_BYTES, FIRST_LEVEL_BYTES = 16 << 20, 64 << 20
# Levels 2 to 6 are each this many times as large as the one before, and a row is rewritten about
# this many times in each. Level 2 is the first compressed one, so it has more rows for its size.
LEVEL_FACTORS = (2, 6, 6, 6, 6)
# Values from this size on are kept apart, so that compactions need not write them again.
BLOB_BYTES_MIN = 16 << 10
# One is filled while others are written; only a disk that is too slow needs more than two.
_BUFFERS_MAX = 4
# RocksDB's own limit for a buffer is this many times ours, so that it is never reached.
_BUFFER_BYTES_FACTOR = 4
# `first_rows` gives up after this many deleted rows in a row.
_SKIPS_MAX = 8192
# A seek steps over every deletion in the write buffer that lies in its way, at 0.6 µs each, and
# cannot be interrupted. So a buffer with this many is flushed early, once no more than a few are
# added between two syncs. While they keep coming, it soon fills up anyway.
_DELETIONS_MANY, _DELETIONS_FEW = 32_768, 1024
_FORMAT_KEY = b"F"
_SCRUBBED_KEY = b"S"
_FLUSH_SECONDS_MAX, _FLUSH_POLL_SECONDS = 60.0, 0.05  # a busy store may never be without a flush
# One step of a compaction writes this much before it deletes any file.
_COMPACTION_BYTES = 256 << 20
# Each installed snapshot takes a generation. This bound leaves room in the keys for the next ones.
_GENERATION_MAX = 0xFFFF_FF00
_META = struct.Struct("<BIQQ")
_META_KEY = struct.Struct(">cI")
_PREFIX = struct.Struct(">cII")
_INDEX = struct.Struct("<Q")
CONFIGURATION_KEY = b"\xff\xff\xff\xffC"  # higher than the keys of any state machine


class StateStore:
    """Holds the database. Only the node's loop writes."""

    def __init__(
        self,
        path: Path,
        *,
        write_buffer_bytes: int = WRITE_BUFFER_BYTES,
        snapshot_bytes_per_second: int = SNAPSHOT_BYTES_PER_SECOND,
    ) -> None:
        """Opens or creates the database, and drops unfinished snapshots.
        `snapshot_bytes_per_second` limits all exports together.

        Raises StoreRefused if the database is damaged, in use or of a newer format, or if the disk
        is full."""
        self.path = path
        self._write_buffer_bytes = write_buffer_bytes
        self._write_lock = threading.Lock()  # `rest` may run in another thread than the loop
        # `_rows_before_switch` can follow only one compaction at a time.
        self._compacting = asyncio.Lock()
        self.rows_written = 0  # including deletions
        self._writes = 0
        self._writes_synced = 0
        self._deletions = 0  # in the write buffer, at the last sync
        # While a compaction is expected to switch to a new write buffer, this counts the rows in
        # the old one. A lower count from RocksDB shows that the switch has happened. Otherwise it
        # is None.
        self._rows_before_switch: int | None = None
        self._failed: StorageFailed | None = None
        self._groups: dict[int, GroupRows] = {}
        self._exporters: WeakSet[Exporter] = WeakSet()
        self._exports = Exports(self.exporter, snapshot_bytes_per_second)
        self._installs = Installs(partial(Installer, self), self.sync)
        self.unreadable: Callable[[StorageFailed], None] = lambda error: None
        """Is called when something cannot be read, before the error is raised. The node must then
        end, no matter what the read was for."""
        self.installers: dict[int, Installer] = {}
        """Installers of groups whose state is being replaced."""

        try:
            path.mkdir(parents=True, exist_ok=True)
            self._cache = block_cache()
            options = store_options(self._cache, write_buffer_bytes)
            # Without options for the column family, RocksDB would reuse those of its last run.
            self.db = Rdict(str(path), options, {"default": options})
        except Exception as error:
            raise StoreRefused(why_not_opened(path, str(error))) from None

        self._compaction = Compaction(self.db, path)
        self.deleted_runs = DeletedRuns(self.db)
        self._fit_cache()
        try:
            self._check_format()
            self._drop_unfinished()
        except BaseException as error:
            close_database(self.db, self.path)
            if isinstance(error, (StorageFailed, struct.error, IndexError)) and not isinstance(
                error, StorageDamaged
            ):
                raise StoreRefused(f"{path} is damaged: {error}. {REPLACE_HINT}") from None
            raise

    def group(self, group_id: int) -> GroupRows:
        """Returns the rows of a replica, always as the same object. Raises StoreRefused if their
        format is newer or unreadable."""
        rows = self._groups.get(group_id)
        if rows is None:
            rows = self._groups[group_id] = GroupRows(
                self, group_id, self.read(_META_KEY.pack(b"M", group_id))
            )
        return rows

    def applied(self, group_id: int) -> tuple[int, int]:
        """Returns (index, term) of the last entry in a group's rows, or (0, 0) before the first
        commit."""
        rows = self.group(group_id)
        return rows.applied_index, rows.applied_term

    def configuration(self, group_id: int) -> tuple[int, bytes] | None:
        """Returns the index and the configuration that `GroupRows.configure` stored last. Raises
        StorageFailed."""
        return self.group(group_id).configuration

    def forget(self, group_id: int) -> None:
        """Removes a replica's rows, durably. Do not use its GroupRows afterwards. Raises
        StorageFailed."""
        batch = WriteBatch(raw_mode=True)
        batch.delete(_META_KEY.pack(b"M", group_id))
        batch.delete_range(_PREFIX.pack(b"R", group_id, 0), _PREFIX.pack(b"R", group_id + 1, 0))
        self.write(batch)
        self._groups.pop(group_id, None)
        self._installs.forget(group_id)
        self.installers.pop(group_id, None)
        self.sync_now()

    @property
    def needs_sync(self) -> bool:
        """Whether to call `sync` now. Otherwise a commit soon finds the write buffer full, and
        blocks until all of it is synced."""
        return self._buffered() >= self._write_buffer_bytes * 3 // 4

    async def sync(self) -> None:
        """Makes every earlier commit durable, in a thread. Raises StorageFailed."""
        applied, writes = self._applied_indexes(), self._writes
        await asyncio.get_running_loop().run_in_executor(None, self._flush_wal)
        self._mark_durable(applied, writes)
        before, self._deletions = (
            self._deletions,
            self.db.property_int_value("rocksdb.num-deletes-active-mem-table") or 0,
        )
        if (
            self._buffered() >= self._write_buffer_bytes // 2
            or _DELETIONS_MANY <= self._deletions < before + _DELETIONS_FEW
        ):
            self._begin_new_buffer()  # now, because next to nothing is left to sync

    def sync_now(self) -> None:
        """Makes every earlier commit durable, and blocks meanwhile. Raises StorageFailed."""
        applied, writes = self._applied_indexes(), self._writes
        self._flush_wal()
        self._mark_durable(applied, writes)

    def rest(self) -> None:
        """Frees the memory of write buffers. Call it in quiet times, in any thread. Raises
        StorageFailed."""
        self._begin_new_buffer()

    def compact(self, begin: bytes, end: bytes) -> None:
        """Frees the disk space of deleted rows in a range of full keys, and blocks meanwhile. Call
        it right after a sync."""
        self.db.compact_range(begin, end)

    async def scrub(self) -> None:
        """Removes the bytes of deleted rows from all files, in a thread. Files that an export or a
        scan still reads go when that ends. Raises StorageFailed."""
        async with self._compacting:
            await self._scrub()

    async def compact_deleted_run(self) -> bool:
        """Removes the run of deleted rows that has slowed reads the most, in a thread. Returns
        whether there was one. Raises StorageFailed."""
        async with self._compacting:
            if (run := self.deleted_runs.take_worst()) is not None:
                await self._compact_in_thread(run)
            return run is not None

    async def _compact_in_thread(self, keys: KeyRange | None) -> None:
        with self._write_lock:
            self._rows_before_switch = self._buffered_rows()
        await self.sync()
        # Every write is synced until RocksDB begins a new write buffer. It does so only if the
        # present buffer has a key in the compacted range.
        self._write_dummy_deletion(NO_ROW if keys is None else short_key_in(keys))
        await asyncio.get_running_loop().run_in_executor(None, self._run_compaction, keys)
        # A cancellation skips this on purpose, because the thread goes on until `close`.
        self._rows_before_switch = None

    async def _scrub(self) -> None:
        await self._compact_in_thread(None)
        self._write_dummy_deletion()
        self._begin_new_buffer()  # for a new MANIFEST
        await wait_until(
            lambda: not self.db.property_int_value("rocksdb.num-immutable-mem-table"),
            _FLUSH_SECONDS_MAX,
            _FLUSH_POLL_SECONDS,
        )

    @property
    def file_bytes(self) -> int:
        """The size of all files with rows, deleted ones included."""
        return sum(
            self.db.property_int_value(name) or 0
            for name in ("rocksdb.total-blob-file-size", "rocksdb.live-sst-files-size")
        )

    @property
    def scrub_bytes(self) -> int:
        """How much free disk space a scrub may need: files of large values are deleted only when no
        other file points to them."""
        return (self.db.property_int_value("rocksdb.total-blob-file-size") or 0) + min(
            _COMPACTION_BYTES, self.db.property_int_value("rocksdb.live-sst-files-size") or 0
        )

    @property
    def scrubbed(self) -> bytes:
        """What `note_scrubbed` has stored; empty before. Raises StorageFailed."""
        return self.read(_SCRUBBED_KEY) or b""

    def note_scrubbed(self, note: bytes) -> None:
        """Stores a note, which is durable after the next sync. Raises StorageFailed."""
        batch = WriteBatch(raw_mode=True)
        batch.put(_SCRUBBED_KEY, note)
        self.write(batch)

    def close(self) -> None:
        """Closes the database. End all scans before: RocksDB stays open as long as one of its
        iterators exists."""
        self._exports.close()
        self._installs.close()
        for exporter in list(self._exporters):
            exporter.close()
        self._compaction.stop()
        close_database(self.db, self.path)

    def __repr__(self) -> str:
        return (
            f"<state store {self.path}: {len(self._groups)} "
            f"groups{', failed' if self._failed else ''}>"
        )

    # Snapshots

    def exporter(self, group_id: int) -> Exporter:
        """Returns an iterator over the chunks of a group's present state."""
        rows = self.group(group_id)
        exporter = Exporter(
            self.db, rows.prefix, group_id, rows.applied_index, rows.applied_term, self.check
        )
        self._exporters.add(exporter)
        return exporter

    async def pace(self, size: int) -> None:
        """Waits until `size` bytes of an exporter may be sent. All exports of the node share one
        rate."""
        await self._exports.pace(size)

    def export(self, group_id: int, peer: str, position: Position | None) -> AsyncGenerator[bytes]:
        """Yields a group's state for another node; see Exports.send."""
        return self._exports.send(group_id, peer, position)

    async def install(
        self,
        group_id: int,
        peer: str,
        fetch: Callable[[Position | None], AsyncIterator[bytes]],
        above: int,
    ) -> tuple[int, int]:
        """Replaces a group's rows by a snapshot from a peer, all or nothing. Returns (index, term)
        of its last entry. The change is durable then, and nothing else runs on the loop between it
        and the return.

        `fetch(position)` yields the snapshot's chunks from `position` on, or those of a new
        snapshot from the first one on. Raises SnapshotInvalid if the snapshot is damaged or does
        not go beyond entry `above`. Raises SnapshotBroken if the transfer breaks: what has arrived
        is kept for a while, and the next call for the same peer goes on with it. Also raises
        StorageFailed. After any error the old state stays."""
        return await self._installs.install(group_id, peer, fetch, above)

    # For the groups and snapshots of this store

    def read(self, key: bytes) -> bytes | None:
        """Returns the value of a row by its full key, or None. Raises StorageFailed."""
        try:
            value: bytes | None = self.db.get(key)
        except Exception as error:
            raise self._fail("read", error) from error
        return value

    def read_all(self, prefix: bytes, keys: list[bytes]) -> list[bytes | None]:
        """Returns the values of rows, or None, by what follows the prefix in their keys. Raises
        StorageFailed."""
        try:
            found: Any = self.db.get([prefix + key for key in keys])
        except Exception as error:
            raise self._fail("read", error) from error
        values: list[bytes | None] = found
        return values

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows with full keys in [start, end), as of the first step. Raises
        StorageFailed, so that damage does not look like the last row."""
        read = ReadOptions()
        read.set_iterate_upper_bound(end)
        rows: Any = self.db.iter(read)
        rows.seek(start)
        while rows.valid():
            yield rows.key(), rows.value()
            rows.next()
        self.check(rows)

    def check(self, rows: Any) -> None:
        """Raises StorageFailed if an iterator ended because of an error, and not because there are
        no more rows."""
        try:
            rows.status()
        except Exception as error:
            raise self._fail("read", error) from error

    def write(self, batch: WriteBatch) -> None:
        """Writes a batch without a sync. Raises StorageFailed."""
        if self._failed is not None:
            raise self._failed
        if self._buffered() >= self._write_buffer_bytes:
            self._begin_new_buffer()
        with self._write_lock:
            self._notice_switch()
            if self._rows_before_switch is not None:
                # The count is not read from RocksDB after the write, as it may switch buffers at
                # any moment.
                self._rows_before_switch += len(batch)
            self._writes += 1
            self.rows_written += len(batch)
            try:
                self.db.write(batch)
            except Exception as error:
                raise self._fail("written", error) from error
            if self._rows_before_switch is not None:
                self._flush_wal()

    def drop(self, group_id: int, generation: int) -> None:
        """Removes all rows of a generation. Raises StorageFailed."""
        batch = WriteBatch(raw_mode=True)
        batch.delete_range(
            _PREFIX.pack(b"R", group_id, generation), _PREFIX.pack(b"R", group_id, generation + 1)
        )
        self.write(batch)

    # Syncs, write buffers and errors

    def _applied_indexes(self) -> list[tuple[GroupRows, int]]:
        """Returns the index that each group has committed, which the next sync makes durable."""
        return [(rows, rows.applied_index) for rows in self._groups.values()]

    def _mark_durable(self, applied: list[tuple[GroupRows, int]], writes: int) -> None:
        """Marks what was committed before a sync as durable."""
        self._writes_synced = max(self._writes_synced, writes)
        for rows, index in applied:
            rows.durable_index = max(rows.durable_index, index)

    def _flush_wal(self) -> None:
        if self._failed is not None:
            raise self._failed
        try:
            self.db.flush_wal(True)
        except Exception as error:
            raise self._fail("synced", error) from error

    def _buffered(self) -> int:
        return self.db.property_int_value("rocksdb.cur-size-active-mem-table") or 0

    def _buffered_rows(self) -> int:
        return self.db.property_int_value("rocksdb.num-entries-active-mem-table") or 0

    def _write_dummy_deletion(self, key: bytes = NO_ROW) -> None:
        """Deletes a key that has no row. That changes nothing, but the write buffer then has the
        key."""
        if self.read(key) is None:
            batch = WriteBatch(raw_mode=True)
            batch.delete(key)
            self.write(batch)

    def _notice_switch(self) -> None:
        if (
            self._rows_before_switch is not None
            and self._buffered_rows() < self._rows_before_switch
        ):
            self._rows_before_switch = None

    def _run_compaction(self, keys: KeyRange | None) -> None:
        try:
            self._compaction.run(keys=keys)
        except Exception as error:
            raise self._fail("rewritten", error) from error

    def _begin_new_buffer(self) -> None:
        """Begins a new write buffer and a new write-ahead log, after everything older is synced."""
        with self._write_lock:
            if self._writes != self._writes_synced:
                self._flush_wal()
                self._writes_synced = self._writes
            self._notice_switch()
            if self._rows_before_switch is not None:
                # This switch is ours. That of the compaction is still to come.
                self._rows_before_switch = 0
            try:
                self.db.flush(False)
            except Exception as error:
                raise self._fail("written", error) from error
        self._fit_cache()

    def _fit_cache(self) -> None:
        file_bytes = self.db.property_int_value("rocksdb.live-sst-files-size") or 0
        wanted = BLOCK_CACHE_BYTES + file_bytes // _CACHE_PART
        self._cache.set_capacity(min(wanted, BLOCK_CACHE_BYTES_MAX))

    def _fail(self, what: str, error: Exception) -> StorageFailed:
        """Returns the error to raise. After a failed write or sync, later ones may seem to succeed,
        so every write from now on raises the first failure."""
        text = str(error)
        if is_damage(text):
            failed: StorageFailed = StorageDamaged(
                f"the state in {self.path} cannot be {what}: {text}. {REPLACE_HINT}"
            )
        elif disk_is_full(text):
            failed = StorageFailed(
                f"the state cannot be {what}: the disk of {self.path} is full; free space, then "
                f"start the node again ({text})"
            )
        else:
            failed = StorageFailed(f"the state in {self.path} cannot be {what}: {text}")
        if what == "read":
            self.unreadable(failed)
        elif self._failed is None:
            self._failed = failed
        return failed

    def _check_format(self) -> None:
        stored = self.read(_FORMAT_KEY)
        if stored is None:
            batch = WriteBatch(raw_mode=True)
            batch.put(_FORMAT_KEY, bytes([FORMAT]))
            self.write(batch)
        elif stored[0] > FORMAT:
            raise StoreRefused(
                f"{self.path} has format {stored[0]}, written by a newer Spillway; this version "
                f"reads up to {FORMAT}: start the newer version"
            )

    def _drop_unfinished(self) -> None:
        """Removes what a crash has left of unfinished installs. Takes one seek for each
        generation."""
        current: dict[int, int] = {}
        for key, meta in list(self.scan(b"M", b"N")):
            _, group_id = _META_KEY.unpack(key)
            current[group_id] = _unpack_meta(self.path, group_id, meta).generation

        found: list[tuple[int, int]] = []
        read = ReadOptions()
        read.set_iterate_upper_bound(b"S")
        rows: Any = self.db.iter(read)
        rows.seek(b"R")
        while rows.valid():
            _, group_id, generation = _PREFIX.unpack_from(rows.key())
            found.append((group_id, generation))
            rows.seek(_PREFIX.pack(b"R", group_id, generation + 1))
        self.check(rows)

        for group_id, generation in found:
            if generation != current.get(group_id, 1):
                self.drop(group_id, generation)


class GroupRows:
    """Reads and commits the rows of one replica. Use it on the node's loop only."""

    def __init__(self, store: StateStore, group_id: int, meta: bytes | None) -> None:
        """Use StateStore.group instead. `meta` is the stored meta row."""
        self._store = store
        self._group_id = group_id
        self._meta_key = _META_KEY.pack(b"M", group_id)
        self.generation = 1
        self.applied_index = 0
        """Index of the last commit; 0 if there was none."""
        self.applied_term = 0
        if meta is not None:
            self.generation, self.applied_index, self.applied_term = _unpack_meta(
                store.path, group_id, meta
            )
        self.durable_index = self.applied_index
        """Index of the last durable commit."""
        self.prefix = _PREFIX.pack(b"R", group_id, self.generation)
        self._configuration: bytes | None = None  # is stored with the next commit
        self._next_batch = WriteBatch(raw_mode=True)

    @property
    def configuration(self) -> tuple[int, bytes] | None:
        """The last configuration of the group, as (index of its entry, configuration); None if
        there was none. Raises StorageFailed."""
        row = self._configuration or self.get(CONFIGURATION_KEY)
        if row is not None and len(row) < _INDEX.size:
            raise StorageDamaged(
                f"the state of group {self._group_id} in {self._store.path} is damaged: its "
                f"configuration row is truncated. {REPLACE_HINT}"
            )
        return None if row is None else (_INDEX.unpack_from(row)[0], row[_INDEX.size :])

    def configure(self, index: int, configuration: bytes) -> None:
        """Sets the configuration of entry `index`. It is stored with the next commit."""
        self._configuration = _INDEX.pack(index) + configuration

    def get(self, key: bytes) -> bytes | None:
        """Returns the value of a row, or None. Raises StorageFailed."""
        return self._store.read(self.prefix + key)

    def get_many(self, keys: list[bytes]) -> list[bytes | None]:
        """Returns the values of rows in the order of `keys`, with None for missing ones. Raises
        StorageFailed."""
        return self._store.read_all(self.prefix, keys)

    def scan(
        self, start: bytes, end: bytes, limit: int | None = None, cached: bool = True
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the rows of [start, end) in the order of their keys, at most `limit`, as of the
        first step. Unless they are to be `cached`, they push no others out of the cache. Raises
        StorageFailed."""
        prefix = self.prefix
        if limit is not None and limit <= 0:
            return

        read: Any = ReadOptions()
        read.set_iterate_upper_bound(prefix + end)
        if not cached:
            read.fill_cache(False)
        rows: Any = self._store.db.iter(read)
        position, began = prefix + start, perf_counter()
        rows.seek(position)

        valid, key, value, step = rows.valid, rows.key, rows.value, rows.next
        prefix_length = len(prefix)
        left = -1 if limit is None else limit
        while True:
            if (seconds := perf_counter() - began) > SLOW_STEP_SECONDS:
                self._store.deleted_runs.note(position, key() if valid() else prefix + end, seconds)
            if not valid():
                break
            position = key()
            yield position[prefix_length:], value()
            left -= 1
            if not left:
                return
            began = perf_counter()
            step()
        self._store.check(rows)

    def scan_back(self, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Returns the last rows of [start, end), the last first; at most `limit`. Raises
        StorageFailed."""
        read: Any = ReadOptions()
        # rocksdict's set_iterate_lower_bound sets this one, too.
        read.set_iterate_upper_bound(self.prefix + end)
        rows: Any = self._store.db.iter(read)
        position, began = self.prefix + end, perf_counter()
        rows.seek_to_last()

        found, prefix_length, first = [], len(self.prefix), self.prefix + start
        while True:
            key = rows.key() if rows.valid() else b""
            if (seconds := perf_counter() - began) > SLOW_STEP_SECONDS:
                self._store.deleted_runs.note(key, position, seconds)
            if key < first:
                break
            found.append((key[prefix_length:], rows.value()))
            if len(found) == limit:
                return found
            position, began = key, perf_counter()
            rows.prev()
        self._store.check(rows)
        return found

    def first_rows(
        self, start: bytes, end: bytes, limit: int, bytes_max: int
    ) -> list[tuple[bytes, bytes]] | None:
        """Returns what an uncached `scan` yields, until the values add up to `bytes_max`; `limit`
        is at least 1. Returns None if it meets a long run of deleted rows, because skipping those
        cannot be interrupted. Raises StorageFailed."""
        read, began = limited_read(self.prefix + end, _SKIPS_MAX), perf_counter()
        rows: Any = self._store.db.iter(read)
        rows.seek(self.prefix + start)

        found, prefix_length = [], len(self.prefix)
        while rows.valid():
            found.append((rows.key()[prefix_length:], value := rows.value()))
            if len(found) == limit or (bytes_max := bytes_max - len(value)) <= 0:
                return found
            rows.next()
        if stopped_at_run(rows):
            last = found[-1][0] if found else start
            self._store.deleted_runs.note(
                self.prefix + last, self.prefix + end, perf_counter() - began
            )
            return None
        self._store.check(rows)
        return found

    def having(self, prefixes: list[bytes]) -> list[bytes]:
        """Returns those of the prefixes that at least one row has. They must be sorted, and none
        may begin with another. It seeks only where rows lie between two of them. Raises
        StorageFailed."""
        found: list[bytes] = []
        if not prefixes:
            return found
        read: Any = ReadOptions()
        end = self.prefix + prefixes[-1][:-1] + bytes((prefixes[-1][-1] + 1,))
        read.set_iterate_upper_bound(end)
        read.fill_cache(False)  # the rows that it meets are of no use to anybody
        rows: Any = self._store.db.iter(read)
        key = b""
        for prefix in prefixes:
            if key < prefix:
                began = perf_counter()
                rows.seek(self.prefix + prefix)
                if (seconds := perf_counter() - began) > SLOW_STEP_SECONDS:
                    reached = rows.key() if rows.valid() else end
                    self._store.deleted_runs.note(self.prefix + prefix, reached, seconds)
                if not rows.valid():
                    self._store.check(rows)
                    break
                key = rows.key()[len(self.prefix) :]
            if key.startswith(prefix):
                found.append(prefix)
        return found

    def stage(self, puts: list[tuple[bytes, bytes]], deletes: list[bytes]) -> None:
        """Adds deletions and then rows to the batch of the next commit, whose own changes follow
        them. Until then they are neither visible nor stored."""
        put, delete = self._next_batch.put, self._next_batch.delete
        prefix = self.prefix
        # RocksDB finds the place of a key much faster right after its neighbour.
        for key in sorted(deletes):
            delete(prefix + key)
        for key, value in sorted(puts, key=itemgetter(0)):
            put(prefix + key, value)

    def commit(
        self,
        index: int,
        term: int,
        puts: list[tuple[bytes, bytes]],
        deletes: list[bytes],
        delete_ranges: list[tuple[bytes, bytes]],
    ) -> None:
        """Writes one atomic batch: deletes ranges, then rows, then puts rows, and sets the applied
        index and term. It is durable after the store's next sync. `index` must not go back. Raises
        StorageFailed."""
        assert index >= self.applied_index, (
            f"group {self._group_id}: applied index {self.applied_index} back to {index}"
        )
        batch = self._next_batch
        prefix = self.prefix
        for start, end in delete_ranges:
            if start < end:  # otherwise RocksDB would fail, and every later write with it
                batch.delete_range(prefix + start, prefix + end)
        self.stage(puts, deletes)
        if self._configuration is not None:
            batch.put(prefix + CONFIGURATION_KEY, self._configuration)
        batch.put(self._meta_key, _META.pack(FORMAT, self.generation, index, term))

        self._next_batch = WriteBatch(raw_mode=True)
        self._store.write(batch)
        self._configuration = None
        self.applied_index, self.applied_term = index, term

    def flip(self, generation: int, index: int, term: int) -> None:
        """Makes the rows of a complete generation the state and removes the old ones, durably.
        Raises StorageFailed."""
        batch = WriteBatch(raw_mode=True)
        batch.put(self._meta_key, _META.pack(FORMAT, generation, index, term))
        batch.delete_range(self.prefix, _PREFIX.pack(b"R", self._group_id, self.generation + 1))
        self._store.write(batch)

        self._configuration = None
        self._next_batch = WriteBatch(raw_mode=True)
        self.generation = generation
        self.prefix = _PREFIX.pack(b"R", self._group_id, generation)
        self.applied_index, self.applied_term = index, term
        self._store.sync_now()

    def __repr__(self) -> str:
        return (
            f"<rows of group {self._group_id}: applied {self.applied_index} of term "
            f"{self.applied_term}, durable {self.durable_index}, generation {self.generation}>"
        )


def ranges_of(group_id: int) -> list[tuple[bytes, bytes]]:
    """Returns the ranges of full keys in which a replica has its meta row, and its other rows."""
    return [
        (_META_KEY.pack(kind, group_id), _META_KEY.pack(kind, group_id + 1))
        for kind in (b"M", b"R")
    ]


def block_cache() -> Cache:
    """Returns a cache of the largest size, since this kind can shrink but not grow beyond its first
    size. A hit takes no lock, and touches less memory than in RocksDB's default kind."""
    return Cache.new_hyper_clock_cache(BLOCK_CACHE_BYTES_MAX, 0)


def store_options(cache: Cache, write_buffer_bytes: int = WRITE_BUFFER_BYTES) -> Options:
    """Returns options for small and bounded memory, few threads, and little rewriting."""
    options = base_options()

    options.set_write_buffer_size(write_buffer_bytes * _BUFFER_BYTES_FACTOR)
    options.set_max_write_buffer_number(_BUFFERS_MAX)
    # Most rows that are read are not in a write buffer.
    options.set_memtable_whole_key_filtering(True)
    options.set_memtable_prefix_bloom_ratio(0.004)
    # Starts writing early, so that a sync has less to wait for.
    options.set_wal_bytes_per_sync(1 << 20)

    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)

    # Young files do not last long, so compressing them would be wasted work.
    options.set_compression_per_level(
        [DBCompressionType.none(), DBCompressionType.none(), DBCompressionType.lz4()]
    )
    # In a small store, the rows that stay for weeks are in one of the first levels.
    options.set_bottommost_compression_type(DBCompressionType.lz4())
    options.set_level_compaction_dynamic_level_bytes(False)
    options.set_target_file_size_base(FILE_BYTES)
    options.set_max_compaction_bytes(_COMPACTION_BYTES - 2 * FILE_BYTES)
    options.set_max_bytes_for_level_base(FIRST_LEVEL_BYTES)
    options.set_max_bytes_for_level_multiplier(1)
    options.set_max_bytes_for_level_multiplier_additional([1, *LEVEL_FACTORS, 1])
    # Each compaction of young files rewrites all of the next level, so they wait until they are
    # about as large as that.
    options.set_level_zero_file_num_compaction_trigger(8)

    options.set_enable_blob_files(True)
    options.set_min_blob_size(BLOB_BYTES_MIN)
    options.set_blob_file_size(32 << 20)
    options.set_enable_blob_gc(True)
    options.set_blob_gc_age_cutoff(1.0)
    # Rewrites a file once half of it is acknowledged messages.
    options.set_blob_gc_force_threshold(0.5)

    table = BlockBasedOptions()
    table.set_block_cache(cache)
    # Twice the default, because a compaction pays for each block as well as for each row.
    table.set_block_size(8 << 10)
    # One in 400 lookups then reads a block of a file for nothing, often from the disk.
    table.set_bloom_filter(13, False)
    # Keeps indexes and filters in the cache, in parts, so that memory is bounded whatever
    # the backlog. With smaller parts, a lookup spends most of its time on finding the part.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_metadata_block_size(64 << 10)
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_top_level_index_and_filter(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    table.set_format_version(5)
    options.set_block_based_table_factory(table)
    return options


class _Meta(NamedTuple):
    """Holds a group's meta row."""

    generation: int
    applied_index: int
    applied_term: int


def _unpack_meta(path: Path, group_id: int, meta: bytes) -> _Meta:
    """Reads a meta row. Raises StoreRefused."""
    if meta and meta[0] > FORMAT:
        raise StoreRefused(
            f"the state of group {group_id} in {path} has format {meta[0]}, written by a newer "
            f"Spillway; this version reads up to {FORMAT}: start the newer version"
        )
    if len(meta) != _META.size:
        raise StoreRefused(
            f"the state of group {group_id} in {path} is damaged: its meta row has {len(meta)} "
            f"bytes. {REPLACE_HINT}"
        )
    _, generation, index, term = _META.unpack(meta)
    if not 0 < generation <= _GENERATION_MAX:
        raise StoreRefused(
            f"the state of group {group_id} in {path} is damaged: there is no generation "
            f"{generation}. {REPLACE_HINT}"
        )
    return _Meta(generation, index, term)
