"""Has the handling of RocksDB that the Raft log's store and the state store share.

It sets their common options, and turns the text of an error into advice for the operator, as
RocksDB has no error codes here. `Compaction` rewrites a database's files, so that the bytes of
deleted rows, such as those of an erased user, really leave the disk.
"""

from __future__ import annotations

import logging
import os
import random
import resource
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from rocksdict import BottommostLevelCompaction, CompactOptions, DBRecoveryMode, Options
from spillway.cluster.errors import REPLACE_HINT

log = logging.getLogger(__name__)
# How many files one database keeps open, and how many if the process may open plenty. A dedup id
# may be in any file, and opening a file for a lookup costs as much as a hundred lookups.
OPEN_FILES, OPEN_FILES_MAX = 512, 4096
# This makes RocksDB begin a new MANIFEST with each change of files. An old one would still have the
# first and last keys of deleted files, which may name an erased user.
MANIFEST_BYTES_MAX = 1
# A key that no row has. Deleting it gives a flush something to write.
NO_ROW = b"\xff" * 9
_STAGGER = random.SystemRandom().uniform(0.8, 1.8)


def base_options() -> Options:
    """Returns the options that the log and the state have in common."""
    options = Options(raw_mode=True)
    options.create_if_missing(True)
    # By default RocksDB silently forgets synced records after a damaged one. This mode refuses to
    # open, but accepts a torn last write.
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())
    # Writing a whole file at once would delay the syncs of the log.
    options.set_bytes_per_sync(1 << 20)
    options.set_max_background_jobs(2)
    options.set_max_open_files(open_files_max())
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(256 << 10)
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX)
    return options


def open_files_max() -> int:
    """Returns how many files a database may keep open: at most a quarter of the process' limit, so
    that enough are left for connections."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return OPEN_FILES_MAX
    return max(16, min(OPEN_FILES, soft // 4), min(OPEN_FILES_MAX, soft // 16))


def staggered(buffer_bytes: int) -> int:
    """Returns a size for a write buffer near the given one. Replicas write the same bytes, so with
    equal buffers all of them would flush at the same moment, and no majority would be quick."""
    return int(buffer_bytes * _STAGGER)


def is_damage(text: str) -> bool:
    """Tells whether an error of RocksDB means that something on the disk has changed or is
    missing."""
    return "Corruption" in text or "No such file or directory" in text


def disk_is_full(text: str) -> bool:
    """Tells whether an error means that the disk is full."""
    return "No space left on device" in text or "Disk quota exceeded" in text


def why_not_opened(path: Path, text: str) -> str:
    """Returns why a database does not open, and what to do about it."""
    if "lock hold by current process" in text or "While lock file" in text:
        return f"{path} is in use by another process; stop that process, or use another directory"
    if disk_is_full(text):
        return (
            f"{path} cannot be opened: its disk is full; free space, then start the node again "
            f"({text})"
        )
    return (
        f"{path} cannot be opened: {'it is damaged: ' if is_damage(text) else ''}{text}. "
        f"{REPLACE_HINT}"
    )


def close_database(db: Any, path: Path) -> None:
    """Closes a database. Only logs errors, such as damage that a compaction has met: everything
    that counts was synced before, and a caller that closes because of an error reports that one."""
    try:
        db.close()
    except Exception as error:
        log.warning("%s was closed, but RocksDB reports: %s", path, error)


class Compaction:
    """Rewrites the files of a database without the rows that were deleted."""

    def __init__(self, db: Any, path: Path) -> None:
        self._db = db
        self._path = path
        self._running = threading.Lock()
        self._stopped = False

    def run(
        self, then: Callable[[], None] = lambda: None, keys: tuple[bytes, bytes] | None = None
    ) -> None:
        """Rewrites all files, or those with a range of `keys`. Blocks until it is done, and then
        calls `then`. Reads and writes go on in other threads. Raises what RocksDB raises.

        The MANIFEST still has keys of the last files that were replaced, until the next flush."""
        with self._running:
            if self._stopped:
                return
            options = CompactOptions()
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
            begin, end = keys or (None, None)
            self._db.compact_range(begin, end, options)
            if self._stopped:
                return
            # The binding does not return the compaction's own status.
            if self._db.property_int_value("rocksdb.background-errors"):
                raise OSError(f"a compaction has failed; {self._path}/LOG says why")
            then()
            # A manual compaction logs the keys at which it pauses, and those may name an erased
            # user.
            for file in self._path.glob("LOG*"):
                with suppress(OSError):
                    os.truncate(file, 0)

    def stop(self) -> None:
        """Cancels a running compaction and waits for its end. The database must be closed next."""
        self._stopped = True
        if self._running.locked():
            self._db.cancel_all_background(True)
        with self._running:
            self._db = None
