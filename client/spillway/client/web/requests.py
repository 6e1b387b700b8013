"""Reads the token and the body of a request, and keeps out those that other web sites make a browser send."""
from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import Sequence
from ipaddress import ip_address

from aiohttp import web
from aiohttp.http import HttpProcessingError
from spillway.client.web.refusals import Refusal, invalid

BODY_BYTES_MAX = 8 << 20  # unpacked; a full call of 4 MiB fits also in base64
BODIES_BYTES_MAX = 256 << 20  # of all requests under way
BODY_SECONDS = 60.0
_TOKEN = re.compile(r"[!-~]{0,7000}")  # gRPC refuses longer metadata


def token_of(request: web.Request, basic: bool = False) -> str:
    """Returns the caller's token, or "". With `basic`, it may be the password, or else the user. Raises Refusal."""
    kind, _, value = request.headers.get("Authorization", "Bearer").partition(" ")
    if basic and kind.lower() == "basic":
        try:
            user, _, password = base64.b64decode(value).decode().partition(":")
        except ValueError:
            raise Refusal("UNAUTHENTICATED", "is not valid Basic authentication", "Authorization") from None
        return checked_token(password or user)
    if kind.lower() != "bearer":
        raise Refusal("UNAUTHENTICATED", "must be: Bearer TOKEN", "Authorization")
    return checked_token(value.strip())


def checked_token(token: str) -> str:
    """Returns a token if it can be passed on. Raises Refusal."""
    if not _TOKEN.fullmatch(token):
        raise Refusal("UNAUTHENTICATED", "the token is not valid")
    return token


class Bodies:
    """Reads bodies, and bounds the memory that they take together."""

    def __init__(self) -> None:
        self._held = 0

    async def read(self, request: web.Request) -> bytes:
        """Returns a body, unpacked. Call `release` when its request is answered. Raises Refusal."""
        body, content = bytearray(), request.content
        try:
            async with asyncio.timeout(None if content.is_eof() else BODY_SECONDS):
                while more := await content.readany():
                    body += more
                    self._held += len(more)
                    if len(body) > BODY_BYTES_MAX:
                        raise Refusal("TOO_LARGE", f"has more than {BODY_BYTES_MAX} bytes; split it", "body")
                    if self._held > BODIES_BYTES_MAX:
                        raise Refusal("UNAVAILABLE", "too many requests are under way; send it again")
        except TimeoutError:
            raise Refusal("TOO_SLOW", f"did not arrive within {BODY_SECONDS:g} s", "body") from None
        except (web.RequestPayloadError, HttpProcessingError):
            raise invalid("body", "is cut off, or does not match its Content-Encoding") from None
        finally:
            self._held -= len(body)
        self._held += len(body)
        return bytes(body)

    def release(self, body: bytes) -> None:
        """Makes room for other bodies."""
        self._held -= len(body)


def check_origin(request: web.Request, hosts: Sequence[str]) -> None:
    """Raises Refusal if a page of another site may have sent a request. That matters where no tokens are needed: the browser of anybody
    nearby could purge queues. Such a page gives itself away by its Origin, or by a Host name that it has pointed at this address."""
    host = request.headers.get("Host", "").lower()
    name = host.rpartition(":")[0] if ":" in host.rpartition("]")[2] else host
    if "." in name and name != "127.0.0.1" and name not in hosts and not _is_address(name):
        raise Refusal("PERMISSION_DENIED", f"is not a known name of this server; start it with --host {name}", "Host")
    origin = request.headers.get("Origin")
    if origin is not None and origin.partition("://")[2].lower() != host:
        raise Refusal("PERMISSION_DENIED", "pages of other sites may not make calls here", "Origin")


def _is_address(name: str) -> bool:
    try:
        ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True
