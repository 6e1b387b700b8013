"""Lets concurrent single calls reach the shards together, so that they share a turn, its entries,
and its messages to other nodes.

`SimpleService` calls `join` before each call and `responded` after it. Callers are usually loops:
one that just got a response is about to call again. So in a busy process, a call waits briefly for
those that are expected back. A lone caller never waits. Only calls with the same token wait for
each other. They share nothing but the moment, so each has its own outcome.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from spillway.primitives.bounded_map import BoundedMap

# Below this load of the process, no call waits. Waiting lowers the load, so this is well below what
# saturates a process.
BUSY_PART = 0.4
# Waiting calls go on when no further call has come for one gap. A gap is this long for each other
# call that waits or is expected.
GAP_SECONDS = 0.001
# These bound the added latency: at most GAP_CALLS_MAX calls lengthen a gap, and a call waits for at
# most GAPS_MAX gaps.
GAP_CALLS_MAX = 5
GAPS_MAX = 3
# A timer that fires this late shows that the process was too busy to accept calls. An empty gap
# then says nothing about the callers.
LATE_SECONDS = 0.002
# Callers are expected back for this long after the last response.
DUE_SECONDS = 0.1
# Calls of this total size are worth a turn of their own, and wait for no more.
BYTES_MAX = 128 << 10
# Bounds the memory. The calls of a token that was forgotten just do not wait.
CALLERS_MAX = 4096


class _Caller:
    """Stands for all loops that use one token."""

    __slots__ = ("expected", "expected_until", "size", "timer", "waiting")

    def __init__(self) -> None:
        # How many loops have got a response and not called again. It is valid until
        # `expected_until`.
        self.expected = 0
        self.expected_until = 0.0
        self.waiting: list[asyncio.Future[None]] = []
        self.size = 0  # The bytes of the waiting calls.
        self.timer: asyncio.TimerHandle | None = None

    def resume_all(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
        for waiter in self.waiting:
            if not waiter.done():
                waiter.set_result(None)
        self.waiting = []
        self.size = 0
        self.timer = None

    def start_gap(self, gaps: int = GAPS_MAX) -> None:
        """Starts the timer for one gap. `gaps` says how many are left, including this one."""
        seconds = GAP_SECONDS * min(self.expected + len(self.waiting) - 1, GAP_CALLS_MAX)
        loop = asyncio.get_running_loop()
        self.timer = loop.call_later(
            seconds,
            self._end_gap,
            len(self.waiting),
            gaps - 1,
            loop.time() + seconds + LATE_SECONDS,
        )

    def _end_gap(self, waiting_before: int, gaps: int, late_at: float) -> None:
        # No call came in a whole gap, so the others are slow or gone. Expect fewer, or every later
        # call would wait for them, too.
        if len(self.waiting) == waiting_before and asyncio.get_running_loop().time() < late_at:
            self.expected //= 2
            self.resume_all()
        elif gaps:
            self.start_gap(gaps)
        else:
            self.resume_all()


class CallBatcher:
    """Delays single calls until the other calls that are expected with their token have come."""

    def __init__(self, load: Callable[[], float]) -> None:
        """`load` returns the part of the time in which the process has lately been busy."""
        self._load = load
        self._loop = asyncio.get_running_loop()
        # Evicting a caller is safe, because its timer still resumes its waiting calls.
        self._callers: BoundedMap[str, _Caller] = BoundedMap(CALLERS_MAX)

    async def join(self, token: str, size: int = 0) -> None:
        """Returns when a call of `size` bytes should go on."""
        caller = self._callers.get(token)
        if caller is None:
            return
        caller.expected = (
            max(0, caller.expected - 1) if self._loop.time() < caller.expected_until else 0
        )
        caller.size += size
        complete = not caller.expected or caller.size >= BYTES_MAX or self._load() < BUSY_PART
        if complete and not caller.waiting:
            caller.size = 0
            return

        resumed = self._loop.create_future()
        caller.waiting.append(resumed)
        if complete:
            # This call waits too, or it would overtake the others.
            self._loop.call_soon(caller.resume_all)
        elif caller.timer is None:
            caller.start_gap()
        await resumed

    def responded(self, token: str) -> None:
        """Notes that a call has succeeded, so that its caller is expected to call again."""
        caller = self._callers.get(token)
        if caller is None:
            caller = self._callers[token] = _Caller()
        now = self._loop.time()
        caller.expected = caller.expected + 1 if now < caller.expected_until else 1
        caller.expected_until = now + DUE_SECONDS
