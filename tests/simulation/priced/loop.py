"""Provides a simulated event loop on which work takes time, and processes share cores.

A process runs its callbacks one after the other while it has a core. Charges advance its own time,
so what it sends leaves that much later. It loses its core only between callbacks.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Mapping
from contextvars import Context
from heapq import heappop
from typing import Any

from tests.simulation.cluster.loop import PROCESS, SimLoop, Stuck

QUANTUM_SECONDS = 0.003  # after which a process gives its core to one that waits
AHEAD_SECONDS = 0.0005  # a process begins no callback when it is this far ahead of the others


class Thread:
    """Holds the callbacks of a process, and for how many seconds it ran and waited for a core."""

    def __init__(self) -> None:
        self.callbacks: deque[Any] = deque()
        self.ran = self.waited = 0.0
        self.slowness = 1.0  # how many times its price any work takes here
        self.awake = False
        self.sleep = 0.0  # for how long it blocks, without a core, after the present callback
        self.since = 0.0  # when it got its core, or began to wait for one


class PricedLoop(SimLoop):
    """See the module. Work is free until `begin`, and in processes that are not in `threads`."""

    def __init__(self) -> None:
        super().__init__()
        self.threads: dict[str, Thread] = {}  # by the name of the process
        self.ahead = 0.0  # by how much the running process is ahead of `now`
        self.charged: dict[str, float] = {}  # seconds, by kind of work
        self._prices: Mapping[str, float] = {}
        self._free_cores = 0
        self._waiting: deque[Thread] = deque()
        self._running: Thread | None = None
        self._kernel = Context()

    def begin(self, prices: Mapping[str, float], cores: int) -> None:
        """Charges these seconds for work from now on."""
        self._prices, self._free_cores, self.charged = prices, cores, dict.fromkeys(prices, 0.0)

    def charge(self, work: str, count: float = 1) -> None:
        """Charges the running process."""
        if (thread := self._running) is not None:
            seconds = self._prices[work] * count * thread.slowness
            self.ahead += seconds
            thread.ran += seconds
            self.charged[work] += seconds

    def sleep(self, seconds: float) -> None:
        """Blocks the running process, like `time.sleep` at the end of a callback."""
        if self._running is not None:
            self._running.sleep = seconds

    def own_thread(self) -> Thread:
        """Returns the thread of the process whose code runs."""
        return self.threads[PROCESS.get().name]

    def time(self) -> float:
        """Returns the time of the running process."""
        return self.now + self.ahead

    def call_later(
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See BaseEventLoop."""
        return self.call_at(self.now + self.ahead + delay, callback, *args, context=context)

    def _run_once(self) -> None:
        if not self._prices:
            super()._run_once()
            return
        timers, ready = self._timers, self._ready
        if not ready and not self._stopping:
            if not timers:
                raise Stuck
            self.now = max(self.now, timers[0][0])
        while timers and timers[0][0] <= self.now:
            ready.append(heappop(timers)[2])

        while ready:
            handle = ready.popleft()
            if handle._cancelled:
                continue
            process = handle._context.get(PROCESS)
            if process is None or (thread := self.threads.get(process.name)) is None:
                handle._run()
                continue
            thread.callbacks.append(handle)
            if not thread.awake:
                self._wake(thread)

    def _line_up(self, thread: Thread) -> None:
        thread.awake, thread.since = True, self.now
        self._waiting.append(thread)

    def _hand_out(self) -> None:
        if self._free_cores and self._waiting:
            self._free_cores -= 1
            thread = self._waiting.popleft()
            thread.waited += self.now - thread.since
            thread.since = self.now
            self._work(thread)

    def _work(self, thread: Thread) -> None:
        self._running, callbacks = thread, thread.callbacks
        while callbacks and self.ahead < AHEAD_SECONDS and not thread.sleep:
            if not (handle := callbacks.popleft())._cancelled:
                self.charge("callback")
                handle._run()
        self.call_at(self.now + self.ahead, self._worked, thread, context=self._kernel)
        self._running, self.ahead = None, 0.0

    def _wake(self, thread: Thread) -> None:
        self._line_up(thread)
        self._hand_out()

    def _worked(self, thread: Thread) -> None:
        if thread.sleep:
            self.call_at(self.now + thread.sleep, self._wake, thread, context=self._kernel)
            thread.sleep = 0.0
            self._free_cores += 1
            self._hand_out()
            return
        if thread.callbacks and not (self._waiting and self.now - thread.since > QUANTUM_SECONDS):
            self._work(thread)
            return
        self._free_cores += 1
        thread.awake = False
        if thread.callbacks:
            self._line_up(thread)
        self._hand_out()
