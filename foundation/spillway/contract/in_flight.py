"""Matches the responses of a stream with its requests, and decides when to give up on a silent
node. Pure: the time is an argument.

Produce and Ack streams respond in order; only between nodes may a response skip requests. A node
that hangs keeps its connections open, so a silent stream does not end by itself. The side that
waits has to decide that no response will come.

The caller owns the stream. It keeps the requests that it has sent in an `InFlight`:

- Before it writes a request, it calls `sent`.
- For each response, it calls `heard`. If nothing is in flight, the node broke the protocol.
  Otherwise it checks the response against `oldest`, and then calls `take_oldest`. If the check
  raises, the request is still there.
- Every WATCH_SECONDS, it calls `given_up`. If that returns a reason, it ends the stream.
- After the end of the stream, it calls `take_all`. The outcome of these requests is unknown.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

WATCH_SECONDS = 0.25  # between checks whether to give up
# How long a node may be silent once another node is known to lead a request's shard.
MOVED_SECONDS_MAX = 1.0
DEAD_SECONDS_MAX = 3.0  # without a response, while nothing else is heard from the node either


class _Sent[Request](NamedTuple):
    """A request that awaits its response, with the time at which it was sent."""

    at: float
    request: Request


class InFlight[Request]:
    """The requests of one stream that have no response yet. Iterates over them, oldest
    first."""

    __slots__ = ("_answer_seconds_max", "_heard_at", "_sent")

    def __init__(self, answer_seconds_max: float = math.inf) -> None:
        """`answer_seconds_max` is how long a request may wait for its response, even at a node that
        is alive."""
        self._answer_seconds_max = answer_seconds_max
        self._sent: deque[_Sent[Request]] = deque()
        self._heard_at = -math.inf

    def __repr__(self) -> str:
        return f"<InFlight: {len(self._sent)} requests>"

    def __len__(self) -> int:
        return len(self._sent)

    def __iter__(self) -> Iterator[Request]:
        return (sent.request for sent in self._sent)

    @property
    def oldest(self) -> Request:
        """The request that the next response is for. Raises IndexError if nothing is in flight."""
        return self._sent[0].request

    def sent(self, request: Request, now: float) -> None:
        """Adds a request that is about to be written."""
        self._sent.append(_Sent(now, request))

    def heard(self, now: float) -> None:
        """Notes a sign of life: a response, or a reply to the question whether the node is
        alive."""
        self._heard_at = now

    def take_oldest(self) -> Request:
        """Takes out the oldest request, whose response has come, and returns it."""
        return self._sent.popleft().request

    def at(self, skipped: int) -> Request:
        """Returns the request that has `skipped` older ones, for a stream that responds out of
        order."""
        return self._sent[skipped].request

    def remove(self, skipped: int) -> None:
        """Takes out the request that `at` returns."""
        del self._sent[skipped]

    def take_all(self) -> list[Request]:
        """Takes out all requests, because the stream has ended, and returns them."""
        requests = list(self)
        self._sent.clear()
        return requests

    def silence(self, now: float) -> float:
        """Returns for how many seconds the node has given no sign of life although a request
        waits."""
        return now - max(self._sent[0].at, self._heard_at) if self._sent else 0.0

    def given_up(self, now: float, moved: Callable[[Request], str], *, alive: bool = True) -> str:
        """Returns why to expect no more responses, to follow the node's name ("does not respond"),
        or "" to go on waiting.

        `moved` tells which other node is known to lead a request's shard ("node n3 leads shard 2
        now"), or returns "". `alive` is False if nothing is heard from the node over other
        connections either.
        """
        if not self._sent:
            return ""

        silence = self.silence(now)
        if silence > MOVED_SECONDS_MAX:
            # A node that is alive may just be busy, and requests that are sent again add to its
            # load. So only the oldest one is judged.
            for sent in islice(self._sent, 1 if alive else None):
                if leader := moved(sent.request):
                    return f"does not respond, and {leader}"

        is_dead = not alive and silence > DEAD_SECONDS_MAX
        if is_dead or now - self._sent[0].at > self._answer_seconds_max:
            return "does not respond"
        return ""
