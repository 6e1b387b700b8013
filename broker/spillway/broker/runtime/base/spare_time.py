"""Runs scans and other long work in short steps, which are charged to an account of `admission` by the time that they take."""
from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, nullcontext

from spillway.broker.runtime.base.admission import SCANS, Admission

AT_ONCE_SECONDS = 0.001
SCAN_PAGE = 64  # rows that a scan reads at a time: about a millisecond
REST_SECONDS_MAX = 0.1  # slower work waited for the disk, or the process stood still


class SpareTime:
    """Works for one process."""

    def __init__(self, clock: Callable[[], float], admission: Admission) -> None:
        self._clock = clock
        self._admission = admission
        self._turn = asyncio.Lock()  # so that a pass of the event loop has one page, however many scans there are
        self._patient = asyncio.Lock()

    def begin(self, steps: Iterator[None]) -> bool:
        """Runs steps for up to AT_ONCE_SECONDS. Returns whether all of them are done."""
        end = self._clock() + AT_ONCE_SECONDS
        return all(self._clock() < end for _ in steps)

    async def finish(self, steps: Iterator[None], account: bytes = SCANS) -> None:
        """Runs the remaining steps, in turns with other work."""
        while True:
            await self._admission.turn(account)
            async with self._turn:
                begun = self._clock()
                done = self.begin(steps)
                self._admission.charge(account, self._clock() - begun)
                if done:
                    return
                await asyncio.sleep(0)

    @asynccontextmanager
    async def page(self, patient: bool = False, account: bytes = SCANS) -> AsyncIterator[None]:
        """Gives a scan its turn for one page. The block must not await. Unless the process is idle, all `patient` scans together are one
        chore: look at the clock between two pages, and return a part."""
        admission = self._admission
        async with self._patient if patient else nullcontext():
            await admission.turn(account)
            async with self._turn:
                begun = self._clock()
                try:
                    yield
                finally:
                    admission.charge(account, seconds := self._clock() - begun)
                await asyncio.sleep(0)
            if patient and not admission.idle:
                await asyncio.sleep(min(REST_SECONDS_MAX, admission.rest_after(seconds)))
