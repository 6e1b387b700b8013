"""Defines the states of a circuit breaker, and what leads from one to the next.

The breaker of a destination or a tenant trips when a delivery finds that the receiver is down or
throttles, and that stops deliveries. After a while it is half open: one lease goes out as a probe.
The breaker resets when a message of the probe is acknowledged. If another lease trips it meanwhile,
the next probe waits both for that backoff and for the end of the probe that is out.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

PASSING: Final = 0
TRIPPED: Final = 1
HALF_OPEN: Final = 2  # one probe may go out
PROBING: Final = 3  # the probe is out, so nothing else may
PASSABLE: Final = (PASSING, HALF_OPEN)
"""States in which the scheduler may lease something."""
FOR_EVER = -1  # in place of a time: stopped until an operator resumes it
# Each process has its own breaker. However many have tripped it, the receiver gets only about as
# many probes as this many processes would send.
PROBERS = 3


class Trigger(Enum):
    """What can happen to a breaker."""

    FAILED = auto()  # a delivery was throttled, or its receiver is down
    DUE = auto()  # it has been tripped for long enough
    PROBE_SENT = auto()
    PROBE_ENDED = auto()  # its lease has ended, with any outcome
    PROBE_ACKNOWLEDGED = auto()  # comes after PROBE_ENDED
    # An operator wants a retry at once, or another node manages the breaker from now on.
    RESET = auto()


_NEXT = {
    **{(state, Trigger.FAILED): TRIPPED for state in range(4)},
    (TRIPPED, Trigger.DUE): HALF_OPEN,
    (HALF_OPEN, Trigger.PROBE_SENT): PROBING,
    (PROBING, Trigger.PROBE_ENDED): HALF_OPEN,  # the next probe may go out
    (HALF_OPEN, Trigger.PROBE_ACKNOWLEDGED): PASSING,
    **{(state, Trigger.RESET): PASSING for state in range(4)},
}


def after(state: int, trigger: Trigger) -> int:
    """Returns the state that follows. A trigger that does not concern a breaker in its state,
    because it comes late, changes nothing."""
    return _NEXT.get((state, trigger), state)


def probe_chance(others: int, first: bool) -> float:
    """Returns the probability with which a process sends a probe that is due, if so many `others`
    have tripped the same breaker.

    Those processes are ranked by a hash. The `first` always probes, so no wait is longer than the
    policy says. The others must have a chance, because the first may have only messages that never
    succeed."""
    return 1.0 if first or others < PROBERS else (PROBERS - 1) / others
