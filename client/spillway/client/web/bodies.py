"""Reads and unpacks the bodies of requests, and bounds the memory that they take."""
from __future__ import annotations

import asyncio
import gzip
import io
import zlib

from aiohttp import web
from aiohttp.http import HttpProcessingError
from spillway.client.web.refusals import Refusal, invalid
from spillway.client.web.shares import Customer, Shares

BODY_BYTES_MAX = 8 << 20  # unpacked; a full call of 4 MiB fits also in base64
BODIES_BYTES_MAX = 256 << 20  # of all requests under way
GZIP_MEMBERS_MAX = 4096  # each takes time, even if it is empty
BODY_SECONDS = 60.0


class Bodies:
    """Counts the bytes of all requests under way. The server must not unpack: aiohttp takes a part of a gzip file for the whole."""

    def __init__(self) -> None:
        self._shares = Shares(BODIES_BYTES_MAX)

    async def read(self, request: web.Request, customer: Customer) -> bytes:
        """Returns a body, unpacked. Call `release` when its request is answered. Raises Refusal."""
        body = await self._arrived(request, customer)
        if body and (encoding := request.headers.get("Content-Encoding", "").lower()) not in ("", "identity"):
            body = _unpacked(body, encoding)
        self._take(customer, len(body), len(body))
        return body

    def release(self, body: bytes, customer: Customer) -> None:
        """Makes room for other bodies."""
        self._shares.give_back(customer, len(body))

    async def _arrived(self, request: web.Request, customer: Customer) -> bytes:
        body, content = bytearray(), request.content
        if content.is_eof() and content.exception() is None:
            return content.read_nowait()
        try:
            async with asyncio.timeout(BODY_SECONDS):
                while more := await content.readany():
                    self._take(customer, len(more), len(body) + len(more))
                    body += more
        except TimeoutError:
            raise Refusal("TOO_SLOW", f"did not arrive within {BODY_SECONDS:g} s", "body") from None
        except (web.RequestPayloadError, HttpProcessingError):
            raise invalid("body", "is cut off") from None
        finally:
            self._shares.give_back(customer, len(body))
        return bytes(body)

    def _take(self, customer: Customer, size: int, whole: int) -> None:
        if whole > BODY_BYTES_MAX:
            raise Refusal("TOO_LARGE", f"has more than {BODY_BYTES_MAX} bytes; split it", "body")
        self._shares.take(customer, size, whole)


def _unpacked(body: bytes, encoding: str) -> bytes:
    """Stops one byte above the limit. Raises Refusal."""
    if encoding not in ("gzip", "x-gzip", "deflate"):
        raise invalid("Content-Encoding", "must be gzip or deflate, or be left out")
    try:
        if encoding != "deflate":
            if body.count(b"\x1f\x8b\x08") > GZIP_MEMBERS_MAX:
                raise invalid("body", f"has more than {GZIP_MEMBERS_MAX} gzip members; compress it as one")
            with gzip.GzipFile(fileobj=io.BytesIO(body)) as file:
                return file.read(BODY_BYTES_MAX + 1)
        stream = zlib.decompressobj()
        whole = stream.decompress(body, BODY_BYTES_MAX + 1)
        if len(whole) > BODY_BYTES_MAX or (stream.eof and not stream.unused_data):
            return whole
    except (OSError, EOFError, zlib.error):
        pass
    raise invalid("body", "is cut off, or does not match its Content-Encoding")
