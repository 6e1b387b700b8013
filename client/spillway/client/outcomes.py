"""Defines the outcomes of a message as exceptions: raise one inside `async with message:` to choose
it.

They are not errors: nothing is logged, and they do not leave the `async with` block.
"""

from __future__ import annotations

from spillway.client.errors import Portable

# The numbers of spillway.v1.Outcome.
ACK, RETRY, THROTTLED, DOWN, REJECT, RELEASE, EXTEND, SKIP, HOLD = range(1, 10)


class Outcome(Portable):
    """Base of the outcomes other than success."""

    def __init__(self, *, delay: float | None = None, reason: str = "") -> None:
        super().__init__(reason)
        self.delay = delay  # seconds; None takes the destination's backoff
        # For people: what operators read when they ask why something is not delivered.
        self.reason = reason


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

    def __init__(self, reason: str = "") -> None:
        super().__init__(reason=reason)


class Release(Outcome):
    """Gives the message back, so that it is ready again at once. Does not count as an attempt."""

    def __init__(self) -> None:
        super().__init__()
