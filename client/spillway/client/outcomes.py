"""Defines the outcomes of a message as exceptions: raise one inside `async with message:` to choose
it.

They are not errors: nothing is logged, and they do not leave the `async with` block.
"""

from __future__ import annotations

import sys

from spillway.client.errors import Portable

# The numbers of spillway.v1.Outcome.
ACK, RETRY, THROTTLED, DOWN, REJECT, RELEASE, EXTEND, SKIP, HOLD = range(1, 10)


def describe(error: BaseException) -> str:
    """Returns an exception as the reason of a failure."""
    try:
        return f"{type(error).__name__}: {error}"
    except Exception:  # A broken `__str__` must not keep the attempt from counting.
        return type(error).__name__


def is_shutdown(error: BaseException | None) -> bool:
    """Returns whether an exception in a handler comes from outside, and is no fault of its message.
    Call it in the handler's task or thread."""
    # The command line imports this module for its help, and asyncio takes long to load.
    asyncio = sys.modules.get("asyncio")
    if asyncio is None or not isinstance(error, asyncio.CancelledError):
        return isinstance(error, KeyboardInterrupt | GeneratorExit)
    try:
        task = asyncio.current_task()
    except RuntimeError:
        return False
    # The handler may merely have awaited something that was cancelled.
    return task is not None and task.cancelling() > 0


class Outcome(Portable):
    """Base of the outcomes other than success. A `reason` is a text, or an exception."""

    def __init__(self, *, delay: float | None = None, reason: object = "") -> None:
        text = describe(reason) if isinstance(reason, BaseException) else str(reason)
        super().__init__(text)
        self.delay = delay  # seconds; None takes the destination's backoff
        # For people: what operators read when they ask why something is not delivered.
        self.reason = text


class Retry(Outcome):
    """Says that the message failed, which counts an attempt. It is delivered again after
    `delay`."""


class Throttled(Outcome):
    """Reports that the receiver is rate-limiting the tenant. Trips the tenant's circuit breaker for
    `delay` seconds, and does not count as an attempt."""


class Down(Outcome):
    """Reports that the destination is down. Trips its circuit breaker for `delay` seconds, and does
    not count as an attempt."""


class Reject(Outcome):
    """Moves the message to the dead letters at once, because it can never be delivered."""

    def __init__(self, reason: object = "") -> None:
        super().__init__(reason=reason)


class Release(Outcome):
    """Gives the message back, so that it is ready again at once. Does not count as an attempt."""

    def __init__(self) -> None:
        super().__init__()
