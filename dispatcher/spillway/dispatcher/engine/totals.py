"""Sums up what was done for each destination, over all the couriers that it had.

Couriers end when their destination has nothing to deliver, and begin again from 0. Counters must only grow, so their sums are
kept. They are bounded: the first DESTINATIONS_MAX destinations have sums of their own, all others share one.
"""
from __future__ import annotations

from spillway.contract.telemetry.metrics import SLOTS, Histogram
from spillway.dispatcher.engine.counts import Counts, total
from spillway.dispatcher.engine.courier import Courier

DESTINATIONS_MAX = 256
OTHER = "other"


class Total:
    """Sums up couriers."""

    def __init__(self) -> None:
        self.counts = Counts()
        self.latency = Histogram()

    def add(self, counts: Counts, latency: Histogram) -> None:
        """Adds what was counted elsewhere."""
        self.counts = total((self.counts, counts))
        self.latency.total += latency.total
        for slot in range(SLOTS):
            self.latency.slots[slot] += latency.slots[slot]


class Totals:
    """Keeps the sums of couriers that have ended, by label."""

    def __init__(self) -> None:
        self._by_label: dict[str, Total] = {}

    def label(self, destination: str) -> str:
        """Returns the name that a destination's sum goes by: its own, or OTHER if there are too many."""
        if destination in self._by_label:
            return destination
        if len(self._by_label) >= DESTINATIONS_MAX or destination == OTHER:
            return OTHER
        self._by_label[destination] = Total()
        return destination

    def ended(self, destination: str, courier: Courier) -> None:
        """Adds what a courier did that has ended."""
        self._by_label.setdefault(self.label(destination), Total()).add(courier.counts, courier.latency)

    def counts(self) -> Counts:
        """Returns the sum of all couriers that have ended."""
        return total(one.counts for one in self._by_label.values())

    def copy(self) -> dict[str, Total]:
        """Returns the sums by label, for the caller to add to."""
        copies = {}
        for label, one in self._by_label.items():
            copies[label] = copy = Total()
            copy.add(one.counts, one.latency)
        return copies
