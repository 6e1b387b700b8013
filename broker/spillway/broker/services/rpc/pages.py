"""Splits the responses of list calls into pages, and merges the pages of several leaders into one.

Nothing is remembered between calls. A page token encodes where the list goes on, so any node can
serve the next page.
"""

from __future__ import annotations

import base64
import binascii
import struct
from bisect import insort
from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any, NamedTuple, Protocol

from spillway.broker.errors import RequestError
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.services.rpc.visible_tenants import EVERY_TENANT, VisibleTenants

PAGE_DEFAULT = 100
PAGE_MAX = 1000
# A page of this size gets no further item, because gRPC clients refuse responses above 4 MiB.
PAGE_BYTES_MAX = 2 << 20


class _Sized(Protocol):
    def ByteSize(self) -> int: ...


def page_size(size: int) -> int:
    """Returns how many items a request wants on a page; 0 means the default. Raises
    RequestError."""
    if not 0 <= size <= PAGE_MAX:
        raise RequestError("page_size", f"is {size}; it must be 0 to {PAGE_MAX}")
    return size or PAGE_DEFAULT


def token(raw: bytes) -> str:
    """Returns a page token that stands for some bytes."""
    return base64.urlsafe_b64encode(raw).decode()


def no_token() -> RequestError:
    """Returns the error for a token that this service never gave out."""
    return RequestError(
        "page_token", "was not issued by this service; start with an empty page token"
    )


def token_bytes(text: str) -> bytes:
    """Returns the bytes that a page token stands for; b"" for none. Raises RequestError."""
    try:
        return base64.b64decode(text.encode(), altchars=b"-_", validate=True)
    except binascii.Error, ValueError:
        raise no_token() from None


def token_name(text: str) -> str:
    """Returns the name that a page token stands for; "" for none. Raises RequestError."""
    try:
        return token_bytes(text).decode()
    except UnicodeDecodeError:
        raise no_token() from None


def place_token(layout: str, *numbers: int, name: bytes = b"") -> str:
    """Returns a page token that stands for some numbers, in a layout of `struct`, and a name.
    Nodes of older versions read these tokens too, so the layout of a list's token never changes."""
    return token(struct.pack(layout, *numbers) + name)


def token_place(layout: str, text: str) -> tuple[Any, ...]:
    """Returns the numbers and the name that `place_token` was given; zeros and b"" for no token.
    Raises RequestError."""
    size = struct.calcsize(layout)
    raw = token_bytes(text) or bytes(size)
    if len(raw) < size:
        raise no_token()
    return *struct.unpack_from(layout, raw), raw[size:]


class FirstKeys[Key]:
    """Keeps the lowest of the keys that it is given, so that a scan needs no more memory than the
    page that it returns."""

    def __init__(self, size: int) -> None:
        self.sorted: list[Key] = []
        self._size = size

    def has_room(self, key: Any) -> bool:
        """Returns whether a key would be kept."""
        return len(self.sorted) < self._size or key < self.sorted[-1]

    def add(self, key: Any) -> Key | None:
        """Adds a key. Returns the one that no longer fits, which may be this one."""
        insort(self.sorted, key)  # type: ignore[type-var]
        return self.sorted.pop() if len(self.sorted) > self._size else None


async def take_page[Key, Message: _Sized](
    spare_time: SpareTime, keys: Sequence[Key], size: int, make: Callable[[Key], Message]
) -> tuple[list[Message], bool]:
    """Returns the first entries of a sorted list, and whether there are more. A page has at most
    `size` entries and about PAGE_BYTES_MAX."""
    page: list[Message] = []
    bytes_left = PAGE_BYTES_MAX
    async for key in spare_time.sliced(keys[:size]):
        if bytes_left <= 0:
            break
        page.append(make(key))
        bytes_left -= page[-1].ByteSize()
    return page, len(page) < len(keys)


class Pager(NamedTuple):
    """Makes pages of a list in key order: those of one leader, and those of all together."""

    # The name of the response's field that has the list.
    field: str
    size: int
    # Returns the key by which an item is sorted.
    key: Callable[[Any], Any]
    # Returns the page token that goes on after a key.
    token_of: Callable[[Any], str]
    # The tenants that the caller may see.
    seen: VisibleTenants = EVERY_TENANT
    # Adds its second argument to its first, if several leaders have an item with the same key.
    combine: Callable[[Any, Any], None] | None = None
    # The inverse of `token_of`. It is set for lists in which a leader may have scanned beyond the
    # last item that it returns.
    key_in: Callable[[str], Any] | None = None

    async def fill(
        self,
        spare_time: SpareTime,
        response: Any,
        entries: Iterable[Any],
        pages: Sequence[Any] = (),
    ) -> str:
        """Merges `entries` and the leaders' `pages`, and puts the first page of the result into
        `response`.

        Items that the caller may not see are dropped before the page is cut, so that its token does
        not name one. If none is left although leaders have more, this returns the token with which
        to ask them again, and otherwise "".
        """
        lists = [getattr(page, self.field) for page in pages]
        # A leader with a further page may have the very next item. So the merged page must end
        # where the first such leader has stopped, or that item would be skipped for good.
        end = min(
            (
                self.key(items[-1]) if self.key_in is None else self.key_in(page.next_page_token)
                for page, items in zip(pages, lists, strict=True)
                if page.next_page_token and (items or self.key_in)
            ),
            default=None,
        )
        merged: list[tuple[Any, Any]] = []
        keyed = [
            (self.key(item), item)
            async for item in spare_time.sliced(chain(entries, *lists))
            if self.seen.shows(item)
        ]
        async for key, entry in spare_time.sliced(sorted(keyed, key=itemgetter(0))):
            # One item more than fits shows that there is a further page.
            if len(merged) > self.size:
                break
            if self.combine is not None and merged and merged[-1][0] == key:
                self.combine(merged[-1][1], entry)
            elif end is None or key <= end:
                merged.append((key, entry))
        if not merged:
            return "" if end is None else self.token_of(end)

        taken, more = await take_page(spare_time, merged, self.size, itemgetter(1))
        getattr(response, self.field).extend(taken)
        if more or end is not None:
            # Without a token, clients take the list for complete. So does the process that merges
            # this page with those of other leaders.
            response.next_page_token = self.token_of(
                merged[len(taken) - 1][0] if more or self.key_in is None else end
            )
        return ""


def shard_token(shard: int, after: bytes = b"") -> str:
    """Returns the page token of a list that goes through the shards one after the other."""
    return place_token(">I", shard, name=after)


def shard_position(text: str, shards: int) -> tuple[int, bytes]:
    """Returns what `shard_token` was given, or the start of the first shard. Raises
    RequestError."""
    shard, after = token_place(">I", text) if text else (1, b"")
    # The token comes from the client, and `ShardLeaders.list_in_turn` would search for the leader
    # of a shard that does not exist.
    if not 1 <= shard <= shards:
        raise no_token()
    return shard, after
