"""Writes a cluster's backup into a directory or a bucket, and verifies one.

A backup has a file for each Raft group, which a node streams in chunks, and a manifest, which is
written last. The groups are the shards, which hold the messages, and the meta group, which holds
the cluster's definitions. `spillway.system.backup` describes the files.

A group starts over in two cases. If the node's stream breaks, `Cluster.back_up` asks a node again.
If the upload to a bucket is interrupted, `ChunkReader.read` repeats it.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Self

from spillway.client.admin.backup_files import LocalFile, check_room, make_directory, write_last
from spillway.client.admin.backup_room import Room
from spillway.client.errors import BackupError, InternalError, InvalidArgument, Unavailable
from spillway.client.model import BackupProgress
from spillway.contract.snapshot import ChunkInvalid
from spillway.system import backup as backup_format
from spillway.system.backup import (
    LENGTH,
    META_GROUP,
    BackupInvalid,
    Chain,
    GroupFile,
    Manifest,
    encode_manifest,
    file_name,
)
from spillway.system.stores import Bucket, Interrupted, StoreError, Upload, locate
from spillway.system.stores.bucket import BEGINS_MAX as UPLOAD_ATTEMPTS_MAX
from spillway.v1 import cluster_service_pb2 as pb

# A node may need 10 s to find the leader and to get ready; then chunks follow each other.
SILENCE_SECONDS = 30.0


class BackupWriter:
    """Writes a backup into a directory or a bucket, as a context manager. The meta group comes
    last, so that it has every destination whose messages are in the shards. If the backup
    fails, its files are removed from a directory."""

    def __init__(
        self,
        directory: str | Path,
        on_progress: Callable[[BackupProgress], None],
        room_in: Callable[[Path], Awaitable[Room]] | None = None,
    ) -> None:
        """`room_in` says how much a directory's disk must keep free. Raises InvalidArgument."""
        self._location = _located(directory)
        self._on_progress = on_progress
        self._room_in = room_in
        self._room: Room | None = None
        self._files: set[Path] = set()
        self._begun = datetime.now(UTC)
        self._cluster: pb.BackupCluster | None = None
        self._groups: list[GroupFile] = []
        self._readers: list[ChunkReader] = []

    def next_group(self) -> int | None:
        """Returns the number of the group to read next, or None if all have been read. Shards are
        numbered from 1, and the stream of the first one tells how many there are."""
        done = len(self._groups)
        if self._cluster is None or done < self._cluster.shard_count:
            return done + 1
        return META_GROUP if done == self._cluster.shard_count else None

    def reader(self, group: int) -> ChunkReader:
        """Returns the reader of a group."""
        reader = ChunkReader(self, group)
        self._readers.append(reader)
        return reader

    def open(self, group: int) -> LocalFile | Upload:
        """Begins the file of a group. Errors of a local file are BackupError, and those of an
        upload are StoreError."""
        name = file_name(group)
        if isinstance(self._location, Bucket):
            return self._location.upload(name)
        self._files.add(self._location / name)
        return LocalFile(self._location / name)

    def check_room(self, more: int, bytes_: int) -> None:
        """Raises NoRoom if the present group, of which `bytes_` are written, cannot get `more`."""
        if self._room is not None:
            check_room(self._room, more, sum(group.bytes for group in self._groups) + bytes_)

    def belongs(self, cluster: pb.BackupCluster) -> None:
        """Remembers the cluster that the first stream names. Raises InternalError if a later stream
        names another."""
        known = self._cluster
        if known is None:
            self._cluster = cluster
        elif (known.cluster, known.shard_count) != (cluster.cluster, cluster.shard_count):
            raise InternalError(
                f"the addresses belong to two clusters: {known.cluster!r} and {cluster.cluster!r}"
            )

    def wrote(self, bytes_: int) -> None:
        """Reports progress: this many bytes of the present group are written."""
        groups = 0 if self._cluster is None else self._cluster.shard_count + 1
        self._on_progress(
            BackupProgress(len(self._groups), groups, sum(g.bytes for g in self._groups) + bytes_)
        )

    def add(self, group: GroupFile) -> None:
        """Adds a group to the manifest, because its file is complete and durable."""
        self._groups.append(group)
        self.wrote(0)

    async def finish(self) -> Manifest:
        """Writes the manifest, which makes the files a backup. It is durable when this returns.
        Raises BackupError."""
        cluster = self._cluster
        assert cluster is not None and self.next_group() is None
        groups = tuple(sorted(self._groups, key=lambda g: g.group))
        manifest = Manifest(
            cluster.cluster,
            cluster.shard_count,
            cluster.replica_count,
            cluster.version,
            self._begun,
            datetime.now(UTC),
            groups,
        )
        manifest_name = backup_format.FILE
        if isinstance(self._location, Bucket):
            with _as_backup_error():
                await self._location.put(manifest_name, encode_manifest(manifest).encode())
        else:
            self._files.add(self._location / manifest_name)
            write_last(self._location / manifest_name, encode_manifest(manifest))
        return manifest

    async def __aenter__(self) -> Self:
        """Makes the directory. Raises InvalidArgument if it is not empty, and BackupError if it
        cannot be written."""
        with _as_backup_error():
            empty = (
                await self._location.is_empty()
                if isinstance(self._location, Bucket)
                else make_directory(self._location)
            )
        if not empty:
            raise InvalidArgument(
                "directory",
                f"{self._location} is not empty, and a backup never overwrites anything; choose "
                "a new or empty location",
            )
        if isinstance(self._location, Path) and self._room_in is not None:
            self._room = await self._room_in(self._location)
        return self

    async def __aexit__(self, failure: object, *_: object) -> None:
        for reader in self._readers:
            reader.close()
        for file in self._files if failure else ():
            with contextlib.suppress(OSError):  # The first error is the one to report.
                file.unlink()


class ChunkReader:
    """Copies one group: reads its chunks from a node, checks them, and writes them to its file."""

    def __init__(self, writer: BackupWriter, group: int) -> None:
        self._writer = writer
        self._group = group
        self._file: LocalFile | Upload | None = None

    async def read(self, stub: Any) -> None:
        """Asks a node for the group, and writes its file from the beginning. Raises Unavailable if
        the stream broke off or came damaged; then another attempt may succeed. Also raises
        BackupError and grpc.aio.AioRpcError."""
        with _as_backup_error():
            for _ in range(UPLOAD_ATTEMPTS_MAX - 1):
                with contextlib.suppress(Interrupted):
                    return await self._read(stub)
            return await self._read(stub)

    async def _read(self, stub: Any) -> None:
        self.close()
        file = self._file = self._writer.open(self._group)
        chain = Chain(self._group)  # checks that the chunks are intact, in order and complete
        digest, size = hashlib.sha256(), 0
        call: Any = stub.Backup(pb.BackupRequest(group=self._group))
        parts = aiter(call)

        try:
            while True:
                async with asyncio.timeout(SILENCE_SECONDS):
                    part: pb.BackupResponse | None = await anext(parts, None)
                if part is None:
                    break
                if part.WhichOneof("part") == "cluster":
                    self._writer.belongs(part.cluster)
                    continue

                chain.take(part.chunk)
                framed = LENGTH.pack(len(part.chunk)) + part.chunk
                self._writer.check_room(len(framed), size)
                digest.update(framed)
                size += len(framed)
                await file.write(framed)
                self._writer.wrote(size)
            if not chain.complete:
                raise ChunkInvalid("the stream ended early")
        except ChunkInvalid as error:
            raise Unavailable(f"group {self._group} arrived damaged: {error}") from None
        except TimeoutError:
            raise Unavailable(f"group {self._group}: no data for {SILENCE_SECONDS:.0f} s") from None
        finally:
            call.cancel()

        await file.finish()
        self._writer.add(
            GroupFile(self._group, chain.index, chain.term, chain.rows, size, digest.hexdigest())
        )

    def close(self) -> None:
        """Closes the file."""
        if self._file is not None:
            self._file.close()


def verify_backup(
    directory: str | Path, on_progress: Callable[[BackupProgress], None] = lambda progress: None
) -> Manifest:
    """Reads a whole backup from a directory or a URL, and checks it. Needs no cluster. Raises
    BackupError, which says what is wrong."""
    place = _located(directory)
    try:
        manifest = backup_format.read_manifest(place)
        done = 0
        for number, group in enumerate(manifest.groups):
            for chunk in backup_format.read_chunks(place, group):
                done += LENGTH.size + len(chunk)
                on_progress(BackupProgress(number, len(manifest.groups), done))
    except BackupInvalid as error:
        raise BackupError(str(error)) from None
    return manifest


def _located(directory: str | Path) -> Path | Bucket:
    try:
        return locate(directory)
    except ValueError as error:
        raise InvalidArgument("directory", str(error)) from None


@contextlib.contextmanager
def _as_backup_error() -> Iterator[None]:
    try:
        yield
    except StoreError as error:
        raise BackupError(str(error)) from None
