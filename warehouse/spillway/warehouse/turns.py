"""Keeps slow warehouses from taking all workers and all lease credit of a loader."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from weakref import WeakValueDictionary

from spillway.primitives.bounded_map import BoundedMap

SLOW_TENANTS_MAX = 100_000
WAIT_SECONDS_MAX = 5.0

Subject = tuple[str, str]  # destination and tenant


class Turns:
    """Lets a tenant have one sync at a time, and all slow tenants together only a few."""

    def __init__(self, slow_syncs_max: int) -> None:
        self.slow: BoundedMap[Subject, None] = BoundedMap(SLOW_TENANTS_MAX)
        """Tenants whose last sync failed, took long or left work."""
        self._slow_syncs = asyncio.Semaphore(slow_syncs_max)
        self._locks = WeakValueDictionary[Subject, asyncio.Lock]()

    @asynccontextmanager
    async def take(self, subject: Subject) -> AsyncIterator[bool]:
        """Yields False if the turn does not come soon. The caller then gives its lease back."""
        async with AsyncExitStack() as held:
            has_turn = True
            try:
                async with asyncio.timeout(WAIT_SECONDS_MAX):
                    await held.enter_async_context(self._locks.setdefault(subject, asyncio.Lock()))
                    if subject in self.slow:
                        await held.enter_async_context(self._slow_syncs)
            except TimeoutError:
                has_turn = False
            yield has_turn
