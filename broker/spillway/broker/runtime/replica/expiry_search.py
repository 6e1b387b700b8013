"""Searches the backlog that a leader has inherited for messages with a time to live of their own.

A leader notes the destinations for which it stores such messages, and `maintenance` sweeps those.
That knowledge is only in its memory. So the next leader reads the heads of the queues, slowly,
because most backlogs have no such message.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from spillway.broker.core.queue_names import DestinationName, is_internal, just_after, prefix_of
from spillway.broker.core.shard import Shard

# Each step reads the heads of this many queues, perhaps from disk. There is one step a second.
STEP_QUEUES = 16
# The pause between two passes over a destination. A later pass finds what has moved up to a head.
AGAIN_MS = 600_000


@dataclass(slots=True)
class _Pass:
    """Says how far the queues of one destination have been read."""

    destination: DestinationName
    start: bytes = b""  # the name of the queue at which it goes on
    has_inherited: bool = False  # whether any head was stored by an earlier leader


class ExpirySearch:
    """Reads the destinations in turn, each until its inherited messages are gone."""

    def __init__(self, state: Shard) -> None:
        self._state = state
        self._inherited_until_ms = state.now_ms
        self._running = deque(
            _Pass(name)
            for name, counters in state.counters.items()
            if counters.queues and not is_internal(name)
        )
        self._resting: deque[tuple[int, DestinationName]] = deque()  # each with the pause's end

    @property
    def is_done(self) -> bool:
        """Whether no further step can find anything."""
        return not (self._running or self._resting)

    def step(self, now: int) -> list[DestinationName]:
        """Reads a few heads, and returns the destinations that turn out to need sweeping."""
        while self._resting and self._resting[0][0] <= now:
            self._running.append(_Pass(self._resting.popleft()[1]))

        found = []
        room = STEP_QUEUES
        while self._running and room:
            current = self._running.popleft()
            names = self._state.queue_names(prefix_of(current.destination), current.start, room)
            heads = [
                self._state.first_messages(queue, 1, 0)[0]
                for queue in map(self._state.peek, names)
                if queue is not None
            ]
            if any(head.enqueue_ms <= self._inherited_until_ms for head in heads):
                current.has_inherited = True

            if any(head.expire_ms for head in heads):
                found.append(current.destination)
            elif len(names) == room:
                current.start = just_after(names[-1])
                self._running.append(current)
            elif current.has_inherited:
                self._resting.append((now + AGAIN_MS, current.destination))
            room -= max(1, len(names))
        return found
