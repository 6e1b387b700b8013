"""Writes the files of a backup into a local directory, durably, and for their owner only.
Everything here raises BackupError."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Iterator
from pathlib import Path

from spillway.client.admin.backup_room import NoRoom, Room
from spillway.client.errors import BackupError
from spillway.system.disks import missing_volume
from spillway.system.durable import sync_folder, write_whole


def make_directory(directory: Path) -> bool:
    """Makes the directory if it is missing. Returns whether it is empty."""
    if volume := missing_volume(directory):
        raise BackupError(
            f"{directory} belongs on the volume {volume}, which is not mounted; mount it, or "
            "choose another directory"
        )
    with _as_backup_error(directory):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)  # it holds payloads and secrets
        return next(directory.iterdir(), None) is None


def check_room(room: Room, more: int, written: int) -> None:
    """Does `Room.check`, but raises no OSError."""
    with _as_backup_error(room.directory):
        room.check(more, written)


class LocalFile:
    """A file that is being written. It has the methods of an upload to a bucket."""

    def __init__(self, path: Path) -> None:
        self._path = path
        with _as_backup_error(path):
            self._file = open(path, "wb", opener=lambda name, flags: os.open(name, flags, 0o600))  # noqa: SIM115

    async def write(self, data: bytes) -> None:
        """Appends to the file."""
        with _as_backup_error(self._path):
            self._file.write(data)

    async def finish(self) -> None:
        """Syncs and closes the file."""
        await asyncio.get_running_loop().run_in_executor(None, self._sync)

    def _sync(self) -> None:
        with _as_backup_error(self._path):
            self._file.flush()
            os.fsync(self._file.fileno())
            self._file.close()

    def close(self) -> None:
        """Closes the file, finished or not."""
        with contextlib.suppress(OSError):  # it was reported when it happened
            self._file.close()


def write_last(file: Path, text: str) -> None:
    """Writes a file whole or not at all, and makes the names of all files beside it durable."""
    with _as_backup_error(file):
        write_whole(file, text)
        sync_folder(file.parent.absolute().parent)


@contextlib.contextmanager
def _as_backup_error(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        kind = NoRoom if error.errno in (errno.ENOSPC, errno.EDQUOT) else BackupError
        raise kind(f"{path} cannot be written: {error.strerror or error}") from None
