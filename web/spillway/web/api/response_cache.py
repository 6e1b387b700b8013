"""Shares the answers to counting calls between all consoles with the same token, so that open pages
cost the nodes almost nothing.

An answer is used for 50 to 300 times as long as it took. While the next one is fetched, callers
still get the last.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import NamedTuple

from spillway.primitives.bounded_map import BoundedMap
from spillway.primitives.cancelling import shielded

REST_FACTOR_MIN, REST_FACTOR = 50, 300
# Beyond this the lower factor counts: a busy node answers late, and is the one that people watch.
LIVE_SECONDS = 4.0
FRESH_SECONDS_MIN, FRESH_SECONDS_MAX = 1.5, 30.0
FIRST_SECONDS = 0.005  # the most that a first call counts for: it also fills the caches of nodes
STALE_SECONDS = 5.0  # for which an answer is still used after that
# For which a token counts as valid; nodes take about a second to learn that it is revoked.
CHECK_SECONDS = 0.5
ANSWERS_MAX, ANSWER_BYTES_MAX = 1024, 256 << 10


class Answer(NamedTuple):
    """Holds a body, and when the node made it."""

    body: bytes
    unix_ms: int


class _Entry:
    """The cached response to one request, and the task that fetches the next response."""

    def __init__(self) -> None:
        self.answer: Answer | None = None
        self.fresh_until = 0.0
        self.took = FIRST_SECONDS
        self.fetching: asyncio.Task[Answer] | None = None


class Recent:
    """Keeps answers by token and question. Errors are never kept."""

    def __init__(
        self, check: Callable[[str], Awaitable[float]], clock: Callable[[], float] = time.monotonic
    ) -> None:
        """`check` raises Refusal unless a token is valid, and returns in how many seconds it
        expires."""
        self._check = check
        # Until when each token counts as valid.
        self._checked: BoundedMap[str, float] = BoundedMap(ANSWERS_MAX)
        self._clock = clock
        self._entries: BoundedMap[tuple[str, bytes], _Entry] = BoundedMap(ANSWERS_MAX)

    async def get(
        self,
        token: str,
        question: bytes,
        fetch: Callable[[], Coroutine[None, None, bytes]],
        seconds_max: float = FRESH_SECONDS_MAX,
    ) -> Answer:
        """Returns a recent answer. Raises what `fetch` or `check` raises."""
        if token and (token, question) in self._entries:
            await self._check_again(token)
        key, now = (token, question), self._clock()
        self._entries.put(key, entry := self._entries.get(key) or _Entry())
        if entry.fetching is None and (entry.answer is None or now >= entry.fresh_until):
            entry.fetching = asyncio.create_task(self._fetch(entry, fetch, seconds_max))
            # There may be no caller to see it.
            entry.fetching.add_done_callback(lambda task: task.cancelled() or task.exception())
        if entry.answer is not None and now < entry.fresh_until + STALE_SECONDS:
            return entry.answer
        assert entry.fetching is not None
        return await shielded(entry.fetching)

    async def _check_again(self, token: str) -> None:
        if (now := self._clock()) >= self._checked.get(token, -math.inf):
            left = await self._check(token)
            self._checked.put(token, now + min(CHECK_SECONDS, left))

    async def _fetch(
        self, entry: _Entry, fetch: Callable[[], Coroutine[None, None, bytes]], seconds_max: float
    ) -> Answer:
        start = self._clock()
        try:
            answer = Answer(await fetch(), round(time.time() * 1000))
        finally:
            entry.answer = entry.fetching = None
        took = self._clock() - start
        usual, entry.took = min(took, entry.took), took  # one slow call is no reason to slow down
        rest = max(REST_FACTOR_MIN * usual, min(REST_FACTOR * usual, LIVE_SECONDS))
        entry.fresh_until = start + took + min(seconds_max, max(FRESH_SECONDS_MIN, rest))
        entry.answer = answer if len(answer.body) <= ANSWER_BYTES_MAX else None
        return answer

    def forget(self, token: str) -> None:
        """Drops a token's answers, as it has changed something. It may have revoked another
        token."""
        self._checked.clear()
        for key in [key for key in self._entries if key[0] == token]:
            del self._entries[key]
