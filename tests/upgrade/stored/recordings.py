"""Packs and unpacks recordings: the files that a release's programs left when they were killed.

A recording is `data/VERSION/NAME.tar.xz`. Beside the release's files it has `notes.json`, with what
the release answered about them, and the secrets that it gave out. `record.py` makes recordings.
"""

from __future__ import annotations

import fcntl
import json
import tarfile
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.upgrade.release import RELEASES, Known

DATA = Path(__file__).with_name("data")
NOTES = "notes.json"
Notes = dict[str, Any]


def pack(known: Known, name: str, directory: Path, members: list[str], notes: Notes) -> None:
    """Makes a recording of some files and folders of a directory."""

    def anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # RocksDB's diagnostic log describes the machine, and is never read.
        if Path(member.name).name.partition(".")[0] == "LOG":
            return None
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        return member

    (directory / NOTES).write_text(json.dumps(notes | {"time": int(time.time())}, indent=1))
    (DATA / known.version).mkdir(parents=True, exist_ok=True)
    with tarfile.open(DATA / known.version / f"{name}.tar.xz", "w:xz") as packed:
        for member in (NOTES, *members):
            packed.add(directory / member, member, filter=anonymous)


def unpack(known: Known, name: str, directory: Path) -> Notes:
    """Writes a recording's files to a directory, and returns its notes."""
    with tarfile.open(DATA / known.version / f"{name}.tar.xz") as packed:
        packed.extractall(directory, filter="fully_trusted")
    return json.loads((directory / NOTES).read_text())


def clock_of(notes: Notes) -> dict[str, str]:
    """Returns the environment for programs whose clock says that a minute has passed since a
    recording. With the real clock, its erasures, links and retained messages would have expired."""
    return {
        "PYTHONPATH": str(Path(__file__).with_name("clock")),
        "CLOCK_BEHIND_SECONDS": str(int(time.time()) - notes["time"] - 60),
    }


def host_of(known: Known) -> str:
    """Returns the loopback address of a release's nodes and receivers. Their addresses are part of
    the stored data, so they cannot be chosen anew for each test."""
    return f"127.0.{known.level}.1"


@contextmanager
def exclusive(known: Known) -> Iterator[None]:
    """Waits until no other run of the tests on this machine uses a release's addresses."""
    with Path(tempfile.gettempdir(), f"spillway-recording-{known.version}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def group_of(known: Known) -> pytest.MarkDecorator:
    """Keeps the tests of a release in one process, as they share its addresses."""
    return pytest.mark.xdist_group(f"at-{known.version}")


def since(level: int, between: Sequence[pytest.MarkDecorator] = ()) -> pytest.MarkDecorator:
    """Runs a test for each release from a feature level on, as its argument `known`. All but the
    oldest and the newest of them get the marks `between`."""
    releases = [one for one in RELEASES if one.level >= level]
    marks = dict.fromkeys((one.version for one in releases[1:-1]), between)
    return pytest.mark.parametrize(
        "known",
        [
            pytest.param(one, id=one.version, marks=[group_of(one), *marks.get(one.version, ())])
            for one in releases
        ],
    )
