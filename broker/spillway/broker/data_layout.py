"""Divides a data directory among the processes of its node.

The first process has its stores at the top, as a node of one process does. Each other one has a
folder `process-N`. `node.json` says how many there are. While that number changes it also has the
new one, so that the next start finishes what a crash has interrupted. Its field `folders` is set
during such a change, and only folders with a lower number may be deleted. That protects shards if
somebody puts back an older `node.json`.
"""

from __future__ import annotations

import fcntl
import logging
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from spillway.broker import datadir
from spillway.broker.config import NodeConfig
from spillway.broker.core import features
from spillway.broker.errors import DataDirError
from spillway.cluster.errors import REPLACE_HINT
from spillway.cluster.raft.journal import JournalStore
from spillway.cluster.regroup import regroup
from spillway.cluster.state_store import StateStore
from spillway.contract.processes import PROCESSES_MAX
from spillway.system.durable import sync_folder

log = logging.getLogger(__name__)

LOCK_TRIES, LOCK_SECONDS = 20, 0.05  # the processes of a node that was killed end a moment after it


def folder_of(path: Path, number: int) -> Path:
    """Returns where a process has its stores."""
    return path / f"process-{number}" if number else path


@contextmanager
def locked(config: NodeConfig) -> Iterator[None]:
    """Keeps other nodes out of the data directory, also while its stores are closed. Raises
    DataDirError."""
    path = Path(config.data_dir)
    try:
        datadir.make_private(path)
        folder = os.open(path, os.O_RDONLY)
    except OSError as error:
        raise DataDirError(f"data_dir {path} cannot be used: {error.strerror}") from None

    try:
        for _ in range(LOCK_TRIES):
            try:
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(LOCK_SECONDS)
                continue
            except OSError:
                # Some network file systems cannot lock a directory; the stores have locks of their
                # own.
                pass
            yield
            return
        raise DataDirError(
            f"data_dir {path} is in use by another process; stop that process, or use another "
            "directory"
        )
    finally:
        os.close(folder)


def processes_in(config: NodeConfig) -> int:
    """Returns among how many processes the directory is divided, or is being divided. Raises
    DataDirError."""
    return max(_numbers(datadir.claim(config)))


def divisible(config: NodeConfig) -> bool:
    """Returns whether the node is part of a cluster whose data has been raised. Until then its old
    version may have to open the directory again. Raises DataDirError or StoreRefused."""
    path = datadir.claim(config)
    if _numbers(path) != (1, 1) or folder_of(path, 1).exists():
        return True
    return datadir.format_of(path) >= features.BASELINE and has_taken_part(config)


def has_taken_part(config: NodeConfig) -> bool:
    """Returns whether the node has ever been in a cluster with this directory. Raises
    StoreRefused."""
    with closing(
        JournalStore(Path(config.data_dir) / "log", config.cluster, config.node_id)
    ) as journal:
        return journal.node.formed or journal.node.recovering


def divide(config: NodeConfig, count: int) -> None:
    """Makes the directory one of `count` processes. Raises DataDirError, StoreRefused or
    StorageFailed; nothing is lost then."""
    path = datadir.claim(config)
    current, pending = _numbers(path)
    if max(current, pending) > 1:
        check_stores(path, range(max(current, pending)))

    try:
        # A change that a crash has interrupted is finished first, whatever number is wanted now.
        if pending != current:
            _change(config, path, current, pending)
        _remove_unused(path, pending)
        if count != pending:
            # The folders are noted before they exist, so that a start after a crash may delete
            # them. The change is noted only once all stores exist, as `check_stores` then requires
            # them.
            datadir.note(path, folders=max(pending, count))
            _create(config, path, range(pending, count))
            datadir.note(path, processes_next=count)
            _change(config, path, pending, count)
            _remove_unused(path, count)
    except OSError as error:
        raise DataDirError(f"data_dir {path} cannot be written: {error.strerror}") from None


def check_stores(path: Path, numbers: range) -> None:
    """Raises DataDirError if one of these processes has lost a store. An empty one in its place
    would forget votes and messages."""
    for store in (
        folder_of(path, number) / name for number in numbers for name in ("log", "state")
    ):
        # Every RocksDB store has a file of this name.
        if not (store / "CURRENT").exists():
            raise DataDirError(
                f"{store} is missing or empty, and the other stores cannot be used without it. "
                f"{REPLACE_HINT}"
            )


def _create(config: NodeConfig, path: Path, numbers: range) -> None:
    """Makes empty stores for new processes, durably."""
    for folder in (folder_of(path, number) for number in numbers):
        JournalStore(folder / "log", config.cluster, config.node_id).close()
        StateStore(folder / "state").close()
        sync_folder(folder)
    sync_folder(path)


def _change(config: NodeConfig, path: Path, before: int, after: int) -> None:
    log.info(
        "changing the number of processes from %d to %d; this copies the shards that change their "
        "process",
        before,
        after,
    )
    folders = [folder_of(path, number) for number in range(max(before, after))]
    # Each process opens only its own stores, and the number of processes decides which shards it
    # has. So the logs and rows of those shards must move there before the new number is noted.
    regroup(folders, before, after, config.cluster, config.node_id, config.shards)
    datadir.note(path, processes=after if after > 1 else None, processes_next=None)


def _remove_unused(path: Path, count: int) -> None:
    """Deletes the folders of processes from number `count` on. Raises DataDirError for one that may
    have data."""
    folders = datadir.read(path).get("folders")
    for number in range(count, PROCESSES_MAX):
        folder = folder_of(path, number)
        if not folder.exists():
            continue
        if not isinstance(folders, int) or number >= folders:
            raise DataDirError(
                f"{folder} may have shards, but {path / datadir.FILE} does not count it. If that "
                "file is an older copy, set "
                '"processes" in it to the number that the node ran last'
            )
        shutil.rmtree(folder)

    if folders is not None:
        sync_folder(path)
        datadir.note(path, folders=None)


def _numbers(path: Path) -> tuple[int, int]:
    """Returns the number of processes, and the number that it is changing to. They are equal unless
    a change is under way."""
    found = datadir.read(path)
    current = found.get("processes", 1)
    numbers = current, found.get("processes_next", current)
    if not all(isinstance(number, int) and 1 <= number <= PROCESSES_MAX for number in numbers):
        raise DataDirError(
            f"{path / datadir.FILE} is damaged; restore it from a backup, or restart this node "
            "with an empty data directory"
        )
    return numbers
