"""Bounds the memory of requests whose signature or write key is not checked yet.

Anybody can send these, so refusing new ones when the room is full would let stalled uploads keep out the honest. The oldest goes instead.
"""
from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

from spillway.web.errors import Refusal
from spillway.web.guards.memory_shares import SMALL_BYTES

STRANGERS_BYTES_MAX = 64 << 20  # each counts as SMALL_BYTES at least, so there are at most 4,096


class Strangers:
    """Counts the bytes of each such request."""

    def __init__(self) -> None:
        self._sizes: OrderedDict[asyncio.Timeout, int] = OrderedDict()  # the oldest first
        self._total = 0

    @asynccontextmanager
    async def room(self) -> AsyncIterator[Callable[[int], None]]:
        """Yields a function that takes the size of the body so far. Raises Refusal if the request must make room."""
        try:
            async with asyncio.timeout(None) as stay:
                self._sizes[stay] = 0
                try:
                    self._hold(stay, 0)
                    yield partial(self._hold, stay)
                finally:
                    self._total -= self._sizes.pop(stay, 0)
        except TimeoutError:
            raise _crowded() from None

    def _hold(self, stay: asyncio.Timeout, size: int) -> None:
        if stay not in self._sizes:
            raise _crowded()
        size = max(size, SMALL_BYTES)
        self._total += size - self._sizes[stay]
        self._sizes[stay] = size
        while self._total > STRANGERS_BYTES_MAX:
            oldest, freed = self._sizes.popitem(last=False)
            self._total -= freed
            oldest.reschedule(0)


def _crowded() -> Refusal:
    return Refusal("RESOURCE_EXHAUSTED", "too many unverified requests are in flight, and this was the oldest; retry")
