"""Implements `Store` for a bucket of S3, Google Cloud Storage or Azure, with the library obstore.

The first request connects. If the cloud refuses the credentials, or demands a checksum, the bucket
connects again and repeats the request. All other errors become a `StoreError` without secrets.
Large objects can be streamed in parts, by `upload` and `download`.

obstore's blocking calls run in a thread pool. Its asynchronous calls are avoided, because they call
back into Python from threads that the interpreter does not wait for when it exits.
"""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import io
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, NamedTuple

from spillway.system.stores import clouds
from spillway.system.stores.store import (
    Cold,
    Interrupted,
    Missing,
    Store,
    StoreError,
    checked_folder,
    checked_path,
)

if TYPE_CHECKING:
    from obstore import WritableFile
    from spillway.system.stores.clouds import Client

# The most requests that a process makes at a time. Each takes a thread.
REQUESTS_MAX = 32
# The part of a large object that one request carries. S3 takes 10,000 parts, so an object may have
# 156 GiB.
PART_BYTES = 16 << 20
# How often a request or an upload is begun. It may need new credentials, and then a checksum.
BEGINS_MAX = 3
_URL = re.compile(r"(s3|gs|az)://([A-Za-z0-9][\w.-]*)(?:/([^?#]*))?", re.ASCII)
# The pool is separate from asyncio's, so that a store that hangs holds up nothing else.
_THREADS = ThreadPoolExecutor(REQUESTS_MAX, "store")


class _Connection(NamedTuple):
    """obstore's client, with the credentials and the checksum setting that it uses."""

    client: Client
    credentials: Callable[[], object]
    checksums: bool


class Bucket(Store):
    """A store under a prefix of a bucket, which must exist. Beyond what all stores do, it streams
    objects in constant memory."""

    def __init__(self, url: str) -> None:
        """Raises ValueError, which does not repeat the URL: a wrong one may have a secret."""
        if not (found := _URL.fullmatch(url)):
            raise ValueError(
                "a store's URL must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or "
                "az://CONTAINER/PREFIX, or else a directory's path; credentials and endpoints "
                "come from environment variables, such as AWS_ENDPOINT_URL"
            )
        self._scheme, self._bucket, self._prefix = (
            found[1],
            found[2],
            checked_folder(found[3] or ""),
        )
        self.url = url.removesuffix("/")
        self._connecting = threading.Lock()
        self._connection: _Connection | None = None
        # Counts the searches for new credentials, so that requests which are refused together cause
        # only one.
        self._reconnects = 0

    async def put(self, path: str, data: bytes) -> None:
        await _in_thread(
            self._request,
            checked_path(path),
            "written",
            lambda client: client.put(path, data, use_multipart=False),
        )

    async def get(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        return await _in_thread(self._get, checked_path(path), start, end)

    async def list(self, folder: str) -> dict[str, int]:
        folder = checked_folder(folder)
        return await _in_thread(
            self._request,
            folder,
            "listed",
            lambda client: dict(sorted(_list_objects(client, folder, 1000))),
        )

    async def folders(self, folder: str) -> builtins.list[str]:
        folder = checked_folder(folder)
        found = await _in_thread(
            self._request,
            folder,
            "listed",
            lambda client: client.list_with_delimiter(folder or None),
        )
        return sorted(path.rpartition("/")[2] for path in found["common_prefixes"])

    async def delete(self, path: str) -> None:
        with contextlib.suppress(Missing):
            await _in_thread(
                self._request, checked_path(path), "deleted", lambda client: client.delete(path)
            )

    async def is_empty(self) -> bool:
        """Tells whether the store has no object, without listing them all."""
        return not await _in_thread(
            self._request, "", "listed", lambda client: any(_list_objects(client, "", 2))
        )

    def upload(self, path: str) -> Upload:
        """Begins an object that is written piece by piece."""
        return Upload(self, checked_path(path))

    def download(self, path: str) -> io.BufferedReader:
        """Opens an object as a file, whose reads block. They raise StoreError."""
        return io.BufferedReader(_Download(self, checked_path(path)), PART_BYTES)

    def size(self, path: str) -> int:
        """Returns the size of an object, and blocks meanwhile. Raises Missing, here also for a
        missing bucket."""
        return int(self._request(path, "read", lambda client: client.head(path))["size"])

    def _get(self, path: str, start: int, end: int | None) -> bytes:
        return self._request(path, "read", lambda client: _read_range(client, path, start, end))

    def _request[T](self, path: str, verb: str, work: Callable[[Client], T]) -> T:
        """Runs a request, and repeats it if the cause of its failure has been removed."""

        def attempt() -> T:
            return self._attempt(path, verb, None, lambda connection: work(connection.client))

        for _ in range(BEGINS_MAX - 1):
            with contextlib.suppress(Interrupted):
                return attempt()
        return attempt()

    def _attempt[T](
        self,
        path: str,
        verb: str,
        connection: _Connection | None,
        work: Callable[[_Connection], T],
    ) -> T:
        """Runs a request once, on the given connection or else the present one. Translates its
        errors into StoreError. `verb` describes the request for their text."""
        reconnects = self._reconnects
        try:
            if connection is None:
                with self._connecting:
                    connection = self._connection = self._connection or self._connect(False)
            return work(connection)
        except Exception as error:
            # Obstore raises its own and many built-in ones, and passes on those of botocore.
            if verb in ("read", "deleted") and clouds.is_missing_object(error):
                raise Missing(f"{self.where(path)} does not exist") from None
            kind = (
                Cold
                if clouds.is_cold(error)
                else Interrupted
                if connection and self._reconnect_if_useful(connection, reconnects, verb, error)
                else StoreError
            )
            raise kind(f"{self.where(path)} cannot be {verb}: {clouds.reason(error)}") from None

    def _reconnect_if_useful(
        self, connection: _Connection, reconnects: int, verb: str, error: Exception
    ) -> bool:
        """Replaces a connection if new credentials or checksums may fix its error. Returns whether
        to repeat the request."""
        checksums = (
            verb == "written"
            and self._scheme == "s3"
            and not connection.checksums
            and clouds.wants_checksum(error)
        )
        if not checksums and not clouds.is_authentication_error(error):
            return clouds.is_idle_timeout(error)
        with self._connecting:
            if self._connection is connection and (checksums or reconnects == self._reconnects):
                with contextlib.suppress(Exception):  # the first error says more
                    new = self._connect(checksums or connection.checksums)
                    if checksums or new.credentials() != connection.credentials():
                        self._connection = new
                self._reconnects += 1
            return self._connection is not connection

    def _connect(self, checksums: bool) -> _Connection:
        return _Connection(
            *clouds.connect(self._scheme, self._bucket, self._prefix, checksums), checksums
        )


class Upload:
    """A multipart upload. The object appears when it is finished. The parts of one that never is
    stay hidden in the bucket, until a lifecycle rule removes them."""

    def __init__(self, bucket: Bucket, path: str) -> None:
        self._bucket = bucket
        self._path = path
        self._file: WritableFile | None = None
        self._connection: _Connection | None = None  # the one that `_file` was opened with

    async def write(self, data: bytes) -> None:
        """Appends to the object, and waits while the store is behind. Raises StoreError."""
        await _in_thread(self._with_file, lambda file: file.write(data))

    async def finish(self) -> None:
        """Completes the object. It is durable when this returns. Raises StoreError."""
        await _in_thread(self._with_file, lambda file: file.close())

    def close(self) -> None:
        """Gives the upload up, unless it is finished."""
        self._file = None

    def _with_file(self, work: Callable[[WritableFile], object]) -> None:
        def opened(connection: _Connection) -> None:
            if self._file is None:
                from obstore import open_writer

                self._file, self._connection = (
                    open_writer(
                        connection.client, self._path, buffer_size=PART_BYTES, max_concurrency=2
                    ),
                    connection,
                )
            work(self._file)

        self._bucket._attempt(self._path, "written", self._connection, opened)


class _Download(io.RawIOBase):
    """Reads an object in ranges, so that no request has to last long."""

    def __init__(self, bucket: Bucket, path: str) -> None:
        self._bucket = bucket
        self._path = path
        self._position = 0
        self._ended = False

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = (
            b""
            if self._ended
            else self._bucket._get(self._path, self._position, self._position + len(buffer))
        )
        buffer[: len(data)] = data
        self._position += len(data)
        self._ended = len(data) < len(buffer)
        return len(data)


def _list_objects(client: Client, folder: str, page_size: int) -> Iterator[tuple[str, int]]:
    for page in client.list(folder or None, chunk_size=page_size):
        # The clouds' consoles mark a new folder with an empty object of its name.
        yield from ((found["path"], found["size"]) for found in page if found["path"] != folder)


def _read_range(client: Client, path: str, start: int, end: int | None) -> bytes:
    if not start and end is None:
        return bytes(client.get(path).bytes())
    try:
        if end is None or start < end:
            return bytes(
                client.get(
                    path, options={"range": {"offset": start} if end is None else (start, end)}
                ).bytes()
            )
    except Exception as error:
        if not clouds.is_beyond_the_end(error):
            raise
        return b""
    client.get(path, options={"head": True})  # an empty range of a missing object is missing, too
    return b""


async def _in_thread[T](work: Callable[..., T], *arguments: Any) -> T:
    return await asyncio.get_running_loop().run_in_executor(_THREADS, work, *arguments)
