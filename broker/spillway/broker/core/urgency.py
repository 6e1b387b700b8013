"""Decides when a shard's leader proposes its next log entry. Pure.

An entry costs about as much CPU time as ten messages, so work that can wait should share one.
Each source of work says how urgent its most urgent piece is, and the highest value decides.

The levels are plain integers, because compiled code compares those without a call.
"""

from __future__ import annotations

from typing import Final

type Urgency = int

NONE: Final = 0
"""Nothing waits."""
PIGGYBACK: Final = 1
"""The work joins any entry, but causes none. A timer raises it to NEXT_ROUND if no entry comes."""
NEXT_ROUND: Final = 2
"""The work causes an entry, but a busy process may put that off until its next round."""
NOW: Final = 3
"""A caller or a lease waits for the work, so it causes an entry at once."""


def should_propose(urgency: Urgency, *, between_rounds: bool, hurried: bool) -> bool:
    """Returns whether to propose an entry now. If not, the next round asks again.

    Args:
        urgency: the highest urgency of all that waits.
        between_rounds: whether the process is busy, and pauses to let work accumulate.
        hurried: whether this shard is excused from that pause; see `Leader.hurry`.
    """
    if urgency == NEXT_ROUND:
        return hurried or not between_rounds
    return urgency == NOW
