"""Splits answers into pages: checks their sizes, makes and reads page tokens, and limits their bytes."""
from __future__ import annotations

import base64
import binascii
from collections.abc import Callable, Sequence
from typing import Protocol, TypeVar

from spillway.broker.errors import RequestError

PAGE_DEFAULT = 100
PAGE_MAX = 1000
PAGE_BYTES_MAX = 2 << 20  # a page that has this much gets no further entry: clients take 4 MiB


class _Sized(Protocol):
    def ByteSize(self) -> int: ...


_Key = TypeVar("_Key")
_Message = TypeVar("_Message", bound=_Sized)


def page_size(size: int) -> int:
    """Returns how many entries a request wants on a page; 0 means the default. Raises RequestError."""
    if not 0 <= size <= PAGE_MAX:
        raise RequestError("page_size", f"is {size}; it must be 0 to {PAGE_MAX}")
    return size or PAGE_DEFAULT


def token(raw: bytes) -> str:
    """Returns a page token that stands for some bytes."""
    return base64.urlsafe_b64encode(raw).decode()


def no_token() -> RequestError:
    """Returns the error for a token that this service never gave out."""
    return RequestError("page_token", "was not issued by this service; start with an empty one")


def token_bytes(text: str) -> bytes:
    """Returns the bytes that a page token stands for; b"" for none. Raises RequestError."""
    try:
        return base64.b64decode(text.encode(), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError):
        raise no_token() from None


def token_name(text: str) -> str:
    """Returns the name that a page token stands for; "" for none. Raises RequestError."""
    try:
        return token_bytes(text).decode()
    except UnicodeDecodeError:
        raise no_token() from None


def take_page(keys: Sequence[_Key], size: int, make: Callable[[_Key], _Message]) -> tuple[list[_Message], bool]:
    """Returns the first entries of a sorted list, and whether there are more. A page has at most `size` entries and about
    PAGE_BYTES_MAX."""
    page: list[_Message] = []
    bytes_left = PAGE_BYTES_MAX
    for key in keys[:size]:
        if bytes_left <= 0:
            break
        page.append(make(key))
        bytes_left -= page[-1].ByteSize()
    return page, len(page) < len(keys)


def shard_token(shard: int, after: bytes = b"") -> str:
    """Returns the page token of a list that goes through the shards in turn."""
    return token(shard.to_bytes(4, "big") + after)


def shard_position(text: str, shards: int) -> tuple[int, bytes]:
    """Returns what `shard_token` was given, or the start of the first shard. Raises RequestError."""
    raw = token_bytes(text)
    if not raw:
        return 1, b""
    shard = int.from_bytes(raw[:4], "big")
    if len(raw) < 4 or not 1 <= shard <= shards:
        raise no_token()
    return shard, raw[4:]
