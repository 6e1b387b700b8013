"""Runs expensive work for one client in short slices with longer pauses, so that other clients do not wait for it."""
from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager

AT_ONCE_SECONDS = 0.001
SCAN_PAGE = 64  # rows that a scan reads at a time: about a millisecond
PAUSES = 2  # a pause is this many times as long as the work before it


class SpareTime:
    """Gives out the slices of one node, to one request at a time."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._turn = asyncio.Lock()
        self._worked = 0.0  # seconds spent on pages since the last pause

    def begin(self, steps: Iterator[None]) -> bool:
        """Runs steps for up to AT_ONCE_SECONDS. Returns whether all of them are done."""
        end = self._clock() + AT_ONCE_SECONDS
        return all(self._clock() < end for _ in steps)

    async def finish(self, steps: Iterator[None]) -> None:
        """Runs the remaining steps, in turns with other requests."""
        while True:
            async with self._turn:
                begun = self._clock()
                if self.begin(steps):
                    return
                await asyncio.sleep(PAUSES * (self._clock() - begun))

    @asynccontextmanager
    async def page(self) -> AsyncIterator[None]:
        """Gives a scan its turn for one page, and pauses after it. The block must not await. Short pages share one pause, as no pause is
        shorter than the loop's timers allow."""
        async with self._turn:
            begun = self._clock()
            yield
            self._worked += self._clock() - begun
            worked = self._worked if self._worked >= AT_ONCE_SECONDS else 0.0
            self._worked -= worked
            await asyncio.sleep(PAUSES * worked)
