"""Paces background work while a node is busy: the bulk lane, probes of parked tenants, and tenants that keep failing. Pure.

Fair queueing shares out the time of consumers. If they have slots to spare, imports and probes take as much as the node can do, and every
commit of everybody takes longer. So the time that a grant takes to commit is watched, as LEDBAT (RFC 6817) watches a link's delay. While
it is long and there is live work, the rate of background leases falls. It rises again when commits are quick, until there is no limit.
"""
from __future__ import annotations

from math import inf

SLOW_MS_MIN = 40.0  # a commit that takes less is never slow
SLOW_TIMES = 3  # the quickest commit; more is time in queues, and not that of disks and network
STEP_MS = 200  # between changes of the rate, and the most that can be saved up
LIVE_MS = 2_000  # after the last live lease, background work has the node to itself
RATE_MIN = 0.02  # leases a millisecond
LIVE_EACH = 10  # however busy the node is, background work gets one lease for this many live ones
DECREASE, INCREASE = 0.6, 1.1
UNBINDING = 4  # a rate that is this many times what is used is dropped
QUICKEST_DRIFT = 1.002  # at each step, so that a slower disk is learned in some minutes


class Background:
    """Says how many background leases may be granted now."""

    def __init__(self) -> None:
        self.rate = inf  # leases a millisecond
        self.live = 0  # leases in this step, as is `granted`
        self.granted = 0
        self._tokens = 0.0
        self._tokens_ms = 0
        self._step_ms = 0
        self._live_ms = -LIVE_MS
        self._quickest = inf
        self._least = inf  # time of the quickest commit in this step

    def committed(self, took_ms: int) -> None:
        """Notes how long a grant took to commit."""
        if took_ms < self._least:
            self._least = float(took_ms)

    def follow(self, now_ms: int) -> None:
        """Adapts the rate if a step has passed, and saves up what it allows."""
        elapsed = now_ms - self._step_ms
        if not 0 <= elapsed < STEP_MS:
            self._step(max(elapsed, STEP_MS), now_ms)
        if self.rate != inf:
            self._tokens = min(self._tokens + self.rate * max(0, now_ms - self._tokens_ms), max(1.0, self.rate * STEP_MS))
        self._tokens_ms = now_ms

    def _step(self, elapsed: int, now_ms: int) -> None:
        if self.live:
            self._live_ms = now_ms
        used, least = self.granted / elapsed, self._least
        self._quickest = min(self._quickest * QUICKEST_DRIFT, least)
        if now_ms - self._live_ms >= LIVE_MS:
            self.rate = inf
        elif least != inf and least > max(SLOW_MS_MIN, SLOW_TIMES * self._quickest):
            self.rate = max(RATE_MIN, self.live / elapsed / LIVE_EACH, min(self.rate, used) * DECREASE)
        elif self.rate != inf:
            self.rate *= INCREASE
            if self.rate > UNBINDING * max(used, RATE_MIN):
                self.rate = inf
        self._step_ms, self._least, self.live, self.granted = now_ms, inf, 0, 0

    def take(self) -> bool:
        """Takes the right to one lease, if there is one."""
        if self.rate == inf:
            return True
        if self._tokens < 1:
            return False
        self._tokens -= 1
        return True
