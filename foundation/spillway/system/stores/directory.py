"""Implements `Store` for a local directory, with one file for each object.

A write goes to a temporary file, which is synced and then renamed, so an object appears whole or
not at all. Several processes may share the directory. Only the owner can read the files. All I/O
runs in threads.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import errno
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from spillway.system.durable import sync_folder
from spillway.system.stores.store import (
    Full,
    Missing,
    Store,
    StoreError,
    checked_folder,
    checked_path,
)

# The folder of files that are being written, where no listing and no warehouse looks.
UNFINISHED = ".unfinished"
# A file there that has not changed for so long was left by a writer that was killed.
ABANDONED_SECONDS = 3600


class Directory(Store):
    """A store in a directory, which the first write makes."""

    def __init__(self, root: Path) -> None:
        self.url = str(root)
        self._root = root.absolute()

    async def put(self, path: str, data: bytes) -> None:
        await self._in_thread(checked_path(path), "written", lambda file: self._put(file, data))

    async def get(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        def read(file: Path) -> bytes:
            try:
                with file.open("rb") as opened:
                    size = os.fstat(opened.fileno()).st_size
                    opened.seek(min(start, size))
                    return opened.read(max(0, (size if end is None else min(end, size)) - start))
            except FileNotFoundError, IsADirectoryError:
                raise Missing(f"{self.where(path)} does not exist") from None

        return await self._in_thread(checked_path(path), "read", read)

    async def list(self, folder: str) -> dict[str, int]:
        folder = checked_folder(folder)
        return await self._in_thread(
            folder, "listed", lambda top: dict(sorted(_files(top, folder and folder + "/")))
        )

    async def folders(self, folder: str) -> builtins.list[str]:
        return await self._in_thread(
            checked_folder(folder),
            "listed",
            lambda top: sorted(
                entry.name
                for entry in _entries(top)
                if entry.is_dir() and any(_files(Path(entry), ""))
            ),
        )

    async def delete(self, path: str) -> None:
        def remove(file: Path) -> None:
            # Empty folders stay, since another process may be about to write there.
            with contextlib.suppress(FileNotFoundError):
                file.unlink()
                sync_folder(file.parent)

        await self._in_thread(checked_path(path), "deleted", remove)

    async def _in_thread[T](self, path: str, verb: str, work: Callable[[Path], T]) -> T:
        try:
            return await asyncio.to_thread(work, self._root / path)
        except OSError as error:
            failure = f"{self.where(path)} cannot be {verb}"
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise Full(f"{failure}: the disk is full") from None
            raise StoreError(f"{failure}: {error.strerror or error}") from None

    def _put(self, file: Path, data: bytes) -> None:
        unfinished = self._root / UNFINISHED
        _make_folder(self._root)
        _make_folder(unfinished, inherits=True)
        _remove_abandoned(unfinished)
        descriptor, name = tempfile.mkstemp(dir=unfinished)
        try:
            with os.fdopen(descriptor, "wb") as opened:
                _make_folder(file.parent, inherits=True)
                _inherit_owner(descriptor, file.parent)
                opened.write(data)
                opened.flush()
                os.fsync(descriptor)
            Path(name).replace(file)
        except OSError:
            Path(name).unlink(missing_ok=True)
            raise
        # Every parent folder is synced, as another writer may have made one without syncing it yet.
        for folder in file.relative_to(self._root).parents:
            sync_folder(self._root / folder)


def _make_folder(folder: Path, inherits: bool = False) -> None:
    if not folder.exists():
        _make_folder(folder.parent, inherits)
        folder.mkdir(mode=0o700, exist_ok=True)
        if inherits:
            _inherit_owner(folder, folder.parent)
        sync_folder(folder.parent)


def _inherit_owner(created: Path | int, parent: Path) -> None:
    """Gives what root has made in another user's store to that user. Otherwise a scrub that root
    runs would lock the archiver out."""
    if os.geteuid() == 0 and (owner := parent.stat()).st_uid:
        # Network file systems and containers may not allow it.
        with contextlib.suppress(PermissionError):
            os.chown(created, owner.st_uid, owner.st_gid, follow_symlinks=isinstance(created, int))


def _remove_abandoned(unfinished: Path) -> None:
    for entry in _entries(unfinished):
        with contextlib.suppress(FileNotFoundError):
            if entry.stat().st_mtime < time.time() - ABANDONED_SECONDS:
                Path(entry).unlink()


def _entries(folder: Path) -> list[os.DirEntry[str]]:
    try:
        with os.scandir(folder) as entries:
            # Only root may read lost+found.
            return [entry for entry in entries if entry.name not in (UNFINISHED, "lost+found")]
    except FileNotFoundError:
        return []


def _files(folder: Path, prefix: str) -> Iterator[tuple[str, int]]:
    for entry in _entries(folder):
        if entry.is_dir():
            yield from _files(Path(entry), f"{prefix}{entry.name}/")
        else:
            with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
                yield prefix + entry.name, entry.stat().st_size
