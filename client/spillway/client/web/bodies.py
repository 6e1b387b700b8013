"""Reads and unpacks the bodies of requests, and bounds the memory that they take."""
from __future__ import annotations

import asyncio
import gzip
import io
import zlib

from aiohttp import web
from aiohttp.http import HttpProcessingError
from spillway.client.web.refusals import Refusal, invalid

BODY_BYTES_MAX = 8 << 20  # unpacked; a full call of 4 MiB fits also in base64
BODIES_BYTES_MAX = 256 << 20  # of all requests under way
SMALL_BYTES = 16 << 10  # such a body is always let in, so that slow uploads of others stop neither consumers nor the console
BODY_SECONDS = 60.0


class Bodies:
    """Counts the bytes of all requests under way. The server must not unpack: aiohttp takes a part of a gzip file for the whole."""

    def __init__(self) -> None:
        self._held = 0

    async def read(self, request: web.Request) -> bytes:
        """Returns a body, unpacked. Call `release` when its request is answered. Raises Refusal."""
        body = await self._arrived(request)
        if body and (encoding := request.headers.get("Content-Encoding", "").lower()) not in ("", "identity"):
            body = _unpacked(body, encoding)
            self._check(len(body), self._held + len(body))
        self._held += len(body)
        return body

    def release(self, body: bytes) -> None:
        """Makes room for other bodies."""
        self._held -= len(body)

    async def _arrived(self, request: web.Request) -> bytes:
        body, content = bytearray(), request.content
        try:
            async with asyncio.timeout(None if content.is_eof() else BODY_SECONDS):
                while more := await content.readany():
                    body += more
                    self._held += len(more)
                    self._check(len(body), self._held)
        except TimeoutError:
            raise Refusal("TOO_SLOW", f"did not arrive within {BODY_SECONDS:g} s", "body") from None
        except (web.RequestPayloadError, HttpProcessingError):
            raise invalid("body", "is cut off") from None
        finally:
            self._held -= len(body)
        return bytes(body)

    @staticmethod
    def _check(size: int, held: int) -> None:
        if size > BODY_BYTES_MAX:
            raise Refusal("TOO_LARGE", f"has more than {BODY_BYTES_MAX} bytes; split it", "body")
        if size > SMALL_BYTES and held > BODIES_BYTES_MAX:
            raise Refusal("UNAVAILABLE", "too many requests are under way; send it again")


def _unpacked(body: bytes, encoding: str) -> bytes:
    """Stops one byte above the limit. Raises Refusal."""
    if encoding not in ("gzip", "x-gzip", "deflate"):
        raise invalid("Content-Encoding", "must be gzip or deflate, or be left out")
    try:
        if encoding != "deflate":
            with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:
                return file.read(BODY_BYTES_MAX + 1)
        stream = zlib.decompressobj()
        whole = stream.decompress(body, BODY_BYTES_MAX + 1)
        if len(whole) > BODY_BYTES_MAX or (stream.eof and not stream.unused_data):
            return whole
    except (OSError, EOFError, zlib.error):
        pass
    raise invalid("body", "is cut off, or does not match its Content-Encoding")
