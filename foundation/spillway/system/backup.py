"""Defines the files of a backup, and reads and checks them. A backup is a directory, or a prefix in
a bucket, with one file for each group, and a manifest.

    meta.group        the meta group: destinations, routes, operators' pauses
    shard-0001.group  a shard: queues, messages, leases, dead letters, producers
    backup.json       the manifest; see Manifest. It is written last, so a directory without it is
                      not a complete backup.

A group's file holds its state at one moment, as chunks (see `contract.snapshot`). Before each chunk
stands its length (4 bytes, little-endian). Raise FORMAT when you change what the files mean.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, BinaryIO

from spillway.contract.limits import SHARDS_MAX
from spillway.contract.snapshot import (
    CHUNK_BYTES_MAX,
    ChunkInvalid,
    unpack_header,
    unpack_trailer,
    unseal,
)
from spillway.system.stores import Bucket, Missing, StoreError

FORMAT = 1
FILE = "backup.json"
MANIFEST_BYTES_MAX = 1 << 20  # enough for 1025 groups
META_GROUP = 0
NUMBER_MAX = 1 << 62  # for indexes and terms; nodes accept no larger ones from each other either
REPLICAS_MAX = 7
LENGTH = struct.Struct("<I")
_DAMAGED = "use another backup; it is complete if its checksums match"


class BackupInvalid(Exception):
    """A backup is incomplete, damaged, or of a newer version. The text says what to do."""


@dataclass(frozen=True, slots=True)
class GroupFile:
    """Describes a group's file."""

    group: int  # the shard's number; 0: the meta group
    index: int  # index of the last log entry that the state includes
    term: int  # term of that entry
    rows: int
    bytes: int  # size of the file
    sha256: str  # checksum of the file, in hexadecimal

    @property
    def name(self) -> str:
        """The file's name."""
        return file_name(self.group)


@dataclass(frozen=True, slots=True)
class Manifest:
    """Describes a backup. `backup.json` has these fields."""

    cluster: str
    shards: int
    replicas: int
    version: str  # version of the software that the cluster ran
    begun: datetime  # everything that was acknowledged before is in the backup
    ended: datetime
    groups: tuple[GroupFile, ...]  # by number: the meta group, then every shard

    @property
    def bytes(self) -> int:
        """The size of all files together."""
        return sum(group.bytes for group in self.groups)

    @property
    def rows(self) -> int:
        """The number of rows in all files."""
        return sum(group.rows for group in self.groups)


def file_name(group: int) -> str:
    """Returns the name of a group's file."""
    return "meta.group" if group == META_GROUP else f"shard-{group:04}.group"


def encode_manifest(manifest: Manifest) -> str:
    """Returns the text of `backup.json`."""
    groups = [
        {"group": g.group, "file": g.name, **{k: v for k, v in asdict(g).items() if k != "group"}}
        for g in manifest.groups
    ]
    return (
        json.dumps(
            {
                "format": FORMAT,
                "cluster": manifest.cluster,
                "shards": manifest.shards,
                "replicas": manifest.replicas,
                "version": manifest.version,
                "begun": manifest.begun.isoformat(),
                "ended": manifest.ended.isoformat(),
                "groups": groups,
            },
            indent=1,
        )
        + "\n"
    )


def decode_manifest(text: bytes) -> Manifest:
    """Reads the text of `backup.json`. Raises BackupInvalid."""
    try:
        found = json.loads(text)
        version = _number_field(found, "format")
        if version > FORMAT:
            raise BackupInvalid(
                f"{FILE} has format {version}, written by a newer Spillway; this one reads up to "
                f"{FORMAT}: use the newer version"
            )
        shards = _number_field(found, "shards", 1, SHARDS_MAX)
        groups = tuple(_decode_group_file(group) for group in _field(found, "groups", list))
        if [g.group for g in groups] != list(range(shards + 1)):
            raise ValueError(f"its files are not those of the meta group and {shards} shards")
        return Manifest(
            _field(found, "cluster", str),
            shards,
            _number_field(found, "replicas", 1, REPLICAS_MAX),
            _field(found, "version", str),
            _time_field(found, "begun"),
            _time_field(found, "ended"),
            groups,
        )
    except (ValueError, RecursionError) as error:
        raise BackupInvalid(f"{FILE} is damaged: {error}; {_DAMAGED}") from None


def _field(found: Any, name: str, kind: type) -> Any:
    if not isinstance(found, dict) or type(found.get(name)) is not kind:
        raise ValueError(f"it has no {name}")
    return found[name]


def _number_field(found: Any, name: str, least: int = 0, most: int = NUMBER_MAX) -> int:
    number: int = _field(found, name, int)
    if not least <= number <= most:
        raise ValueError(f"{name} is {number}")
    return number


def _time_field(found: Any, name: str) -> datetime:
    moment = datetime.fromisoformat(_field(found, name, str))
    if moment.tzinfo is None:
        raise ValueError(f"{name} has no time zone")
    try:
        return moment.astimezone(UTC)
    except OverflowError:
        raise ValueError(f"{name} is {moment}") from None


def _decode_group_file(found: Any) -> GroupFile:
    group = _number_field(found, "group", 0, SHARDS_MAX)
    if _field(found, "file", str) != file_name(group):  # no other file is ever opened
        raise ValueError(f"the file of group {group} is not {file_name(group)}")
    digest: str = _field(found, "sha256", str)
    if len(digest) != 64 or not set(digest) <= set("0123456789abcdef"):
        raise ValueError(f"the sha256 of group {group} does not have 64 hexadecimal digits")
    return GroupFile(
        group,
        _number_field(found, "index", 1),
        _number_field(found, "term"),
        _number_field(found, "rows"),
        _number_field(found, "bytes"),
        digest,
    )


def read_manifest(directory: Path | Bucket) -> Manifest:
    """Reads the manifest of a backup. Raises BackupInvalid if the directory has none, or if files
    are missing or have other sizes."""
    try:
        with _open(directory, FILE) as f:
            text = f.read(MANIFEST_BYTES_MAX)
    except FileNotFoundError, Missing:
        raise BackupInvalid(
            f"{directory} is not a complete backup: it has no {FILE}; name another directory"
        ) from None
    except OSError as error:
        raise BackupInvalid(f"{where(directory, FILE)} cannot be read: {error.strerror}") from None
    except StoreError as error:
        raise BackupInvalid(str(error)) from None
    try:
        manifest = decode_manifest(text)
    except BackupInvalid as error:
        raise BackupInvalid(f"{directory}: {error}") from None
    for group in manifest.groups:
        path = where(directory, group.name)
        try:
            size = (
                directory.size(group.name)
                if isinstance(directory, Bucket)
                else (directory / group.name).stat().st_size
            )
        except OSError as error:
            raise BackupInvalid(f"{path} cannot be read: {error.strerror}; {_DAMAGED}") from None
        except Missing as error:
            raise BackupInvalid(f"{error}; {_DAMAGED}") from None
        except StoreError as error:
            raise BackupInvalid(str(error)) from None
        if size != group.bytes:
            raise BackupInvalid(f"{path} has {size} bytes, not {group.bytes}; {_DAMAGED}")
    return manifest


class Chain:
    """Checks that the chunks of one group's snapshot are intact, in order and complete."""

    def __init__(self, group: int) -> None:
        self.group = group
        self.index = 0
        self.term = 0
        self.rows = 0
        self.complete = False
        self._number = 0
        self._checksum = 0

    def take(self, chunk: bytes) -> None:
        """Checks the next chunk. Raises ChunkInvalid."""
        if self.complete:
            raise ChunkInvalid("a chunk after the last one")
        kind, body, self._checksum = unseal(chunk, self._number, self._checksum)
        self._number += 1
        if kind == b"H":
            header = unpack_header(body)
            if header.group != self.group:
                raise ChunkInvalid(f"it belongs to group {header.group}")
            self.index, self.term = header.index, header.term
        elif kind == b"T":
            self.rows = unpack_trailer(body)
            self.complete = True


def read_chunks(directory: Path | Bucket, group: GroupFile) -> Iterator[bytes]:
    """Yields the chunks of a group's file. Raises BackupInvalid as soon as something is wrong. Only
    the end shows whether the file is the one that the manifest describes."""
    path = where(directory, group.name)
    chain = Chain(group.group)
    digest = hashlib.sha256()
    try:
        with _open(directory, group.name) as file:
            while head := file.read(LENGTH.size):
                if len(head) < LENGTH.size or (size := LENGTH.unpack(head)[0]) > CHUNK_BYTES_MAX:
                    raise ChunkInvalid("a chunk has an invalid length")
                chunk = file.read(size)
                digest.update(head)
                digest.update(chunk)
                chain.take(chunk)
                yield chunk

        if not chain.complete:
            raise ChunkInvalid("it is truncated")
        if (chain.index, chain.term, chain.rows, digest.hexdigest()) != (
            group.index,
            group.term,
            group.rows,
            group.sha256,
        ):
            raise ChunkInvalid(f"its content is not what {FILE} describes")
    except ChunkInvalid as error:
        raise BackupInvalid(f"{path} is damaged: {error}; {_DAMAGED}") from None
    except OSError as error:
        raise BackupInvalid(f"{path} cannot be read: {error.strerror}") from None
    except StoreError as error:
        raise BackupInvalid(str(error)) from None


def where(directory: Path | Bucket, name: str) -> str:
    """Returns the path or URL of a backup's file, to be shown."""
    return directory.where(name) if isinstance(directory, Bucket) else str(directory / name)


def _open(directory: Path | Bucket, name: str) -> BinaryIO:
    return (
        directory.download(name) if isinstance(directory, Bucket) else (directory / name).open("rb")
    )
