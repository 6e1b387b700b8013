"""Keeps the place of a replay in the archive's store, so that the same command goes on there, from any machine."""
from __future__ import annotations

import hashlib
import secrets
import time

import msgspec
from spillway.archive.errors import Damaged
from spillway.archive.events import Place
from spillway.archive.merging import START
from spillway.archive.objects import Archive, packed
from spillway.contract.stores import Missing


class Bookmark(msgspec.Struct):
    """Says how far a replay is. It names no user, so an erasure need not touch it."""

    id: str  # is in the dedup ids of the replay's records
    since_ms: int
    until_ms: int
    place: Place = START  # of the last event that is dealt with
    queued: int = 0
    erased: int = 0
    refused: int = 0
    damaged: list[str] = []
    saved_ms: int = 0
    exact: bool = True  # nothing was sent after it was saved
    done: bool = False
    opted_out: int = 0
    filtered: int = 0


def path_of(*command: str | None) -> str:
    """Returns where the bookmark of a command is."""
    return f"replays/{hashlib.sha256(msgspec.json.encode(command)).hexdigest()[:32]}.json.gz"


async def load(archive: Archive, path: str) -> Bookmark | None:
    """Returns the saved bookmark, or None for a new replay. Raises Damaged."""
    try:
        return await archive.unpacked(path, Bookmark)
    except Missing:
        return None
    except Damaged as error:
        raise Damaged(f"{error}. It had the place of this replay; add --restart to send everything again") from None


def new(since_ms: int, until_ms: int) -> Bookmark:
    """Returns the bookmark of a replay that has not begun."""
    return Bookmark(secrets.token_hex(6), since_ms, until_ms)


async def save(archive: Archive, path: str, mark: Bookmark) -> None:
    """Stores a bookmark."""
    mark.saved_ms = time.time_ns() // 1_000_000
    await archive.store.put(path, packed(mark))
