"""Waits for what another task or process brings about. A test never sleeps for that: no time is
long enough on a busy machine."""

from __future__ import annotations

import asyncio
import math
import time

SECONDS_MAX = 90.0  # for something that must happen; only a test that fails waits this long


async def until(condition, what="", seconds=SECONDS_MAX):
    """Returns the first true result of `condition`, which may be a coroutine function.

    Raises TimeoutError after `seconds`, and says `what` did not happen. That may be a function,
    such as one that returns a log.
    """
    now = asyncio.get_running_loop().time
    start = now()
    try:
        async with asyncio.timeout(seconds) as limit:
            while True:
                began, found = now(), condition()
                if found := await found if asyncio.iscoroutine(found) else found:
                    return found
                await asyncio.sleep(_pause(now() - began, began - start))
    except TimeoutError:
        if limit.expired():
            raise _late(what, seconds) from None
        raise


def block_until(condition, what="", seconds=SECONDS_MAX):
    """Is `until` for code without an event loop."""
    start = time.monotonic()
    while True:
        began = time.monotonic()
        if found := condition():
            return found
        if time.monotonic() > start + seconds:
            raise _late(what, seconds)
        time.sleep(_pause(time.monotonic() - began, began - start))


def skip(seconds):
    """Puts the clock of the running event loop forward, to outlast a time limit beside real
    sockets. Timers that are then due run in the loop's next round, so a round trip that begins now
    ends after them."""
    loop = asyncio.get_running_loop()
    before = loop.time
    loop.time = lambda: before() + seconds


def _pause(look_seconds, waited_seconds):
    """A costly look takes CPU time from what is waited for. So the pause is 1 ms after reading a
    variable, 0.1 s after a call of 10 ms, and 1 s after a program that ran for as long. Each look
    also wakes a process, so long waits look less often, which prolongs them by 2 % at most."""
    return max(0.001, math.sqrt(look_seconds), min(waited_seconds / 50, 0.05))


def _late(what, seconds):
    return TimeoutError(
        f"not within {seconds:g} s: {(what() if callable(what) else what) or 'the condition'}"
    )
