"""Defines an event loop whose objects other threads may use while it sleeps.

Handing a call to the loop's thread and waiting for its result takes ten times as long as most calls
of a consumer. So the loop holds a lock, except while it waits for events. Another thread takes that
lock, and makes the call itself.
"""

from __future__ import annotations

import asyncio
import selectors
import threading
from collections.abc import Callable, Sized
from typing import Any

# A busy loop lets other threads in after this many passes. Each time, it may then wait for the
# interpreter for 5 ms, and one gRPC message takes several passes.
PASSES_MAX = 16
# A busy loop looks for events only this often. Most of its work takes two or three passes.
PASSES_PER_POLL = 4


class _Selector(selectors.DefaultSelector):
    """Releases the loop's lock while it waits."""

    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.RLock()
        self.is_asleep = False  # and nobody has woken it yet
        self.ready: Sized = ()  # the loop's callbacks
        self.before_sleep: Callable[[], object] | None = None  # is called once
        self._passes = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0 and self._passes < PASSES_MAX:
            self._passes += 1
            return [] if self._passes % PASSES_PER_POLL else super().select(0)
        if (postponed := self.before_sleep) is not None:
            self.before_sleep = None
            postponed()
        self._passes, self.is_asleep = 0, True
        self.lock.release()
        try:
            # A thread that added a callback before `is_asleep` was set has not woken the loop.
            return super().select(0 if self.ready else timeout)
        finally:
            self.is_asleep = False
            self.lock.acquire()


class SharedLoop(asyncio.SelectorEventLoop):
    """Lets any thread make calls that belong in the loop."""

    # These are asyncio's callbacks and timers.
    _ready: Sized
    _scheduled: Sized

    def __init__(self) -> None:
        self._sleep = _Selector()
        super().__init__(self._sleep)
        self._sleep.ready = self._ready
        self.set_debug(False)  # That mode would refuse the calls of other threads.

    def run_forever(self) -> None:
        """See asyncio."""
        with self._sleep.lock:
            super().run_forever()

    def call[T](self, function: Callable[..., T], *args: Any) -> T:
        """Calls a function in this thread, between two passes of the loop."""
        own_loop = asyncio._get_running_loop()
        with self._sleep.lock:
            timers = len(self._scheduled)
            try:
                asyncio._set_running_loop(self)
                return function(*args)
            finally:
                asyncio._set_running_loop(own_loop)
                if self._ready or len(self._scheduled) > timers:
                    self._write_to_self()

    def wait[T](self, block: Callable[[], T]) -> T:
        """Calls a function that waits for the loop. A signal handler may do that in the middle of
        `call`, so this thread lets go of the lock meanwhile."""
        lock, depth = self._sleep.lock, 0
        try:
            while lock._is_owned():  # type: ignore[attr-defined]
                lock.release()
                depth += 1
            return block()
        finally:
            for _ in range(depth):
                lock.acquire()

    def _read_from_self(self) -> None:
        """Postpones reading the socket that has woken the loop until the loop is about to sleep.
        The read takes two system calls, which would delay the work that it was woken for."""
        self._sleep.before_sleep = super()._read_from_self  # type: ignore[misc]

    def _write_to_self(self) -> None:
        """Wakes the loop if it sleeps. Asyncio would make a system call in any case."""
        if self._sleep.is_asleep:
            wake = super()._write_to_self  # type: ignore[misc]
            try:
                self._sleep.is_asleep = False
                wake()
            except BaseException:  # from a signal handler; no other thread would wake the loop now
                wake()
                raise
