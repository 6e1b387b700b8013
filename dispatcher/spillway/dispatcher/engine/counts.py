"""Counts what became of messages, for one destination and for many together."""
from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, fields
from operator import attrgetter, sub


@dataclass(slots=True)
class Counts:
    """Counts what became of messages and of their leases."""

    delivered: int = 0
    retried: int = 0
    throttled: int = 0
    down: int = 0
    rejected: int = 0
    released: int = 0  # runs given back while the dispatcher was stopping
    lost: int = 0  # runs whose lease ended before they were settled

    def copy(self) -> Counts:
        """Returns the counts as they are now."""
        return Counts(*values(self))

    def since(self, earlier: Counts) -> Counts:
        """Returns what was counted since `earlier`, a copy that was made then."""
        return Counts(*map(sub, values(self), values(earlier)))


NAMES = tuple(field.name for field in fields(Counts))

values = attrgetter(*NAMES)
"""Returns all counts, in the order of NAMES. `dataclasses.astuple` would take a hundred times as long."""


def total(several: Iterable[Counts]) -> Counts:
    """Returns the sum of all counts."""
    return Counts(*map(sum, zip(*map(values, several), strict=True)))
