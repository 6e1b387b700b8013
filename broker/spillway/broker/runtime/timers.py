"""Remembers when queues and gates become due.

That is coarse, as the node looks every few milliseconds, and cheap: a heap of plain tuples. A timer is only a hint: look at the state again
before you act on it.
"""
from __future__ import annotations

from heapq import heapify, heappop, heappush


class Timers:
    """Keeps a heap of (due in ms since 1970, shard, queue) and (due, 0, gate scope)."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int, bytes]] = []

    def add(self, due: int, shard: int, name: bytes) -> None:
        """Notes that a shard's queue is due at a time; with shard 0, a gate."""
        heappush(self._heap, (due, shard, name))

    def remove_shard(self, shard: int) -> None:
        """Forgets the queues of a shard, as the node no longer leads it. It adds them again when it does."""
        self._heap = [timer for timer in self._heap if timer[1] != shard]
        heapify(self._heap)

    def pop_due(self, now: int, limit: int) -> list[tuple[int, bytes]]:
        """Removes and returns up to `limit` timers that are due by now, as (shard, name), the earliest first."""
        found: list[tuple[int, bytes]] = []
        heap = self._heap
        while heap and heap[0][0] <= now and len(found) < limit:
            _, shard, name = heappop(heap)
            found.append((shard, name))
        return found

    def next_due(self) -> int | None:
        """Returns when the earliest timer is due, or None."""
        return self._heap[0][0] if self._heap else None

    def __len__(self) -> int:
        return len(self._heap)
