"""Finds the message that crashes its consumers, among all that they had leased with it. Pure.

When a consumer crashes, all its leases expire, and nothing tells which message was to blame. So
those expiries count no attempts, and are only remembered here. A message that was in several
becomes a *suspect*, which the next consumer handles alone. If that lease expires, too, the message
is to blame, and all its expiries count.

Only a shard's leader has this memory. A new leader starts without it, so the message crashes two
more consumers before it is a suspect again.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from spillway.broker.core.queue_names import QueueName
from spillway.primitives.bounded_map import BoundedMap

# One crash usually has another cause, such as a killed pod. Handling all its messages alone would
# slow the workers down for nothing.
EXPIRIES_OF_SUSPECT: Final = 2
QUEUES_MAX: Final = 16_384


class _Expired(NamedTuple):
    """The consecutive messages of one queue that were in the same expired leases."""

    first: int  # sequence
    last: int
    expiries: int
    uncounted: int  # how many of those have not counted as attempts


class Suspects:
    """Counts, for the queues of one shard, how often their first messages were in a lease that
    expired."""

    def __init__(self) -> None:
        self.queues: BoundedMap[QueueName, _Expired] = BoundedMap(QUEUES_MAX)

    def _of(self, queue: QueueName, sequence: int) -> _Expired | None:
        known = self.queues.get(queue)
        return known if known is not None and known.first <= sequence <= known.last else None

    def has(self, queue: QueueName, sequence: int) -> bool:
        """Returns whether a message must be handled alone."""
        known = self._of(queue, sequence)
        return known is not None and known.expiries >= EXPIRIES_OF_SUSPECT

    def uncounted(self, queue: QueueName, sequence: int) -> int:
        """Returns how many expiries of a message have not counted as attempts."""
        known = self._of(queue, sequence)
        return 0 if known is None else known.uncounted

    def spare(self, queue: QueueName, first: int, last: int) -> None:
        """Notes that a lease of the messages from `first` to `last` has expired, and counted no
        attempt."""
        known = self._of(queue, first)
        if known is None:
            self.queues[queue] = _Expired(first, last, 1, 1)
        else:
            self.queues[queue] = _Expired(
                first, known.last, known.expiries + 1, known.uncounted + 1
            )

    def blame(self, queue: QueueName, sequence: int) -> None:
        """Notes that a message's expiries have counted. That clears the messages behind it."""
        if (known := self._of(queue, sequence)) is not None:
            self.queues[queue] = _Expired(sequence, sequence, known.expiries, 0)

    def clear(self, queue: QueueName, sequence: int) -> None:
        """Ends the suspicion of a message, because it has an outcome."""
        known = self._of(queue, sequence)
        if known is not None and sequence < known.last:
            self.queues[queue] = known._replace(first=sequence + 1)
        elif known is not None:
            del self.queues[queue]
