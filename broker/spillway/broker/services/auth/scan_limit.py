"""Limits how many calls that look through a backlog one token runs at a time. Further ones wait, and too many of those are refused."""
from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from spillway.broker.errors import TooMuch
from spillway.broker.services.rpc.principal import Principal

RUNNING_MAX = 4  # of one token in one process
OPEN_MAX = 256  # that run or wait


class ScanLimit:
    """Counts the lookups of all tokens."""

    def __init__(self, running_max: int = RUNNING_MAX) -> None:
        self._running_max = running_max
        self._open: Counter[str] = Counter()
        self._running: dict[str, asyncio.Semaphore] = {}

    @asynccontextmanager
    async def turn(self, principal: Principal) -> AsyncIterator[None]:
        """Waits until a token may run one more lookup. Raises TooMuch."""
        key = principal.account
        if self._open[key] >= OPEN_MAX:
            raise TooMuch(f"{principal.name} has {OPEN_MAX} lookups in flight, its limit per node; retry shortly")
        self._open[key] += 1
        try:
            async with self._running.setdefault(key, asyncio.Semaphore(self._running_max)):
                yield
        finally:
            self._open[key] -= 1
            if not self._open[key]:
                del self._open[key], self._running[key]
