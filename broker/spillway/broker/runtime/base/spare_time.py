"""Runs expensive work for one client in short slices with longer pauses, so that other clients do not wait for it."""
from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager

AT_ONCE_SECONDS = 0.001
SCAN_PAGE = 64  # rows that a scan reads at a time: about a millisecond
PAUSES = 2  # a pause is this many times as long as the work before it
GLANCE_PAUSES = 1  # the same for glances, which somebody waits for
BUSY_PART = 0.2  # of the time. If other work takes more, the event loop is busy
BUSY_STEP_SECONDS = 0.05  # between looks at that
FREE_TIME_SHARE = 0.1  # of the time that other work leaves in a busy event loop, for all glances together
SHARE_MIN, SHARE_MAX = 0.02, 0.05  # of all time
BURST_SECONDS = 0.025  # of that share can be saved up
REST_SECONDS_MAX = 0.1  # before a glance: slower work waited for the disk, or the process stood still


class SpareTime:
    """Gives out the slices of one node, to one request at a time."""

    def __init__(self, clock: Callable[[], float], busy: Callable[[], float] = lambda: 0.0) -> None:
        """`busy` is `Clock.busy`."""
        self._clock = clock
        self._share = _Share(busy)
        self._glance_turns = {False: asyncio.Lock(), True: asyncio.Lock()}  # by whether they are patient
        self._turn = asyncio.Lock()
        self._worked = 0.0  # seconds spent on pages since the last pause

    @property
    def busy(self) -> bool:
        """Whether the last glance found the event loop busy."""
        return self._share.is_busy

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
                worked = self._clock() - begun
                self._share.excuse(worked)
                await asyncio.sleep(PAUSES * worked)

    def page(self) -> AbstractAsyncContextManager[None]:
        """Gives a scan its turn for one page, and pauses after it. The block must not await. Short pages share one pause, as no pause is
        shorter than the loop's timers allow."""
        return self._page(PAUSES, self._share.excuse)

    @asynccontextmanager
    async def glance(self, patient: bool = False) -> AsyncIterator[None]:
        """Is like `page`, for scans that only show something and can stop anywhere. They get half of an idle event loop, and together
        at most SHARE_MAX of a busy one. So a glance may have to wait long: look at the clock between two, and return a part. Work that
        must end in time takes `page`.

        A share that was not used is saved up, so that a short scan is quick in a busy process, too. A long scan is `patient`: it leaves
        what is saved up to the others."""
        async with self._glance_turns[patient]:
            if rest := self._share.rest(self._clock(), BURST_SECONDS if patient else 0.0):
                await asyncio.sleep(rest)
                self._share.fill(self._clock())
            async with self._page(GLANCE_PAUSES, self._share.charge):
                yield

    @asynccontextmanager
    async def _page(self, pauses: int, count: Callable[[float], None]) -> AsyncIterator[None]:
        async with self._turn:
            begun = self._clock()
            try:
                yield
            finally:
                count(seconds := self._clock() - begun)
            self._worked += seconds
            worked = self._worked if self._worked >= AT_ONCE_SECONDS else 0.0
            self._worked -= worked
            await asyncio.sleep(pauses * worked)


class _Share:
    """Keeps the account of glances: a token bucket that counts only while the event loop is busy with other work than scans."""

    def __init__(self, busy: Callable[[], float]) -> None:
        self._busy = busy
        self.is_busy = False
        self._share = SHARE_MAX
        self._looked_at = self._filled_at = 0.0
        self._excused = 0.0  # what `busy` would return if only scans had run since the last look
        self._saved = BURST_SECONDS

    def excuse(self, seconds: float) -> None:
        """Counts the work of a scan that is no glance."""
        self._excused += seconds

    def charge(self, seconds: float) -> None:
        """Counts the work of a glance."""
        self._excused += seconds
        if self.is_busy:
            self._saved = max(-BURST_SECONDS, self._saved - seconds)

    def rest(self, now: float, reserve: float) -> float:
        """Returns for how long a glance must wait until `reserve` seconds are saved up."""
        if now - self._looked_at >= BUSY_STEP_SECONDS:
            busy = self._busy()
            load = (busy - self._excused) / (now - self._looked_at)
            self.is_busy, self._share = load > BUSY_PART, min(SHARE_MAX, max(SHARE_MIN, FREE_TIME_SHARE * (1 - load)))
            self._looked_at, self._excused = now, busy
        self.fill(now)
        return min(REST_SECONDS_MAX, max(0.0, reserve - self._saved) / self._share) if self.is_busy else 0.0

    def fill(self, now: float) -> None:
        """Adds the share of the time that has passed."""
        self._saved = min(BURST_SECONDS, self._saved + self._share * (now - self._filled_at))
        self._filled_at = now
