"""Counts the consumers of destinations, for statistics and metrics.

It reads subscriptions, and not the scheduler's destinations, which exist only while they have work.
So a consumer counts while it waits, and whether or not it has credit in this process.
"""

from __future__ import annotations

from collections import Counter

from spillway.broker.core.queue_names import DestinationName
from spillway.broker.core.scheduler import ConsumerGroup, Scheduler


class Subscribers:
    """The consumers of one process, gathered once to count them for many destinations."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._listeners = scheduler.listeners
        # The number of consumers that ask for each destination by its exact name. Groups that use
        # wildcards are in `_patterns`.
        self._named: Counter[DestinationName] = Counter()
        self._patterns: list[ConsumerGroup] = []
        for group in scheduler.groups.values():
            if group.globs:
                self._patterns.append(group)
            elif not group.internal:
                for name in group.names:
                    self._named[name] += len(group.consumers)

    def of(self, destination: DestinationName) -> int:
        """Returns how many consumers lease from a destination."""
        matching = sum(
            len(group.consumers) for group in self._patterns if group.matches(destination)
        )
        return self._named[destination] + matching + self._listeners(destination)

    def named(self) -> list[DestinationName]:
        """Returns the destinations that consumers ask for without a wildcard, sorted."""
        return sorted(set(self._named).union(*(group.names for group in self._patterns)))
