"""Defines the counters and histograms behind a destination's metrics.

`telemetry.meters` makes the meters, and only if metrics are enabled. Only a shard's leader counts,
so that nothing is counted once for each replica.
"""

from __future__ import annotations

from spillway.broker.core import outcomes
from spillway.system.telemetry.metrics import Histogram

OUTCOMES = ("", *(outcomes.OUTCOMES[number].name for number in sorted(outcomes.OUTCOMES)))
"""Names of outcomes by their number in `entry`."""
# How many counters of shards a meter adds up. `telemetry.meters.FIELDS` lists them.
TOTALS = 12


class Meter:
    """Measures one destination, or all that have no meter of their own. The shard's `Counters`
    refer to it while this node leads the shard."""

    __slots__ = (
        "dropped",
        "end_to_end",
        "leased",
        "opted_out",
        "outcomes",
        "parked_ms",
        "redelivered",
        "totals",
        "wait",
    )

    def __init__(self) -> None:
        self.totals = [0] * TOTALS
        self.leased = self.opted_out = self.redelivered = self.parked_ms = 0
        self.dropped: dict[int, int] = {}  # by the reasons in `drops`
        self.outcomes = [0] * len(OUTCOMES)  # leases that ended, by outcome
        self.wait = Histogram()  # ms until a message is leased
        self.end_to_end = Histogram()  # ms until it is acknowledged
