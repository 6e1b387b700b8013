"""Schedules the keep-alive frames, called pulses, that a process sends to each peer. This module
has no I/O.

An idle Raft group sleeps, and sends no heartbeats (R19, sleep only under a claim, in `rules.py`).
One pulse for each connection replaces the heartbeats of all groups. It lists the groups that the
sender leads, and says how long the next pulse may take. The peer closes the connection if that one
does not come.

The interval depends on how much the peer relies on this process. It is short if a group has sent
the peer a message lately. It is longer if the two only share a sleeping group, as leader and voter
(a *near* peer). For all others (*far* peers) it is at least as long, and grows with the number of
peers, so that a large idle cluster has little traffic.
"""

from __future__ import annotations

from collections.abc import Container

# The time between pulses to a peer that groups have talked to lately.
BUSY_SECONDS = 1
LATELY_SECONDS = 10.0
# The time between pulses of a leader and a voter of a sleeping group; bounds how late a hanging
# leader is replaced.
NEAR_SECONDS = 4
# All other peers together get about one pulse a second, and each gets one at least this often.
FAR_SECONDS_MAX = 60


class _PeerSchedule:
    __slots__ = ("due", "pause", "used_at")

    def __init__(self, now: float) -> None:
        self.used_at = now - LATELY_SECONDS
        self.pause = BUSY_SECONDS  # as the last pulse announced
        self.due = now


class Pulse:
    """Keeps the schedule for all connections. Times are in seconds."""

    def __init__(self) -> None:
        self._peers: dict[str, _PeerSchedule] = {}
        self.next_at = 0.0
        """When to call `take` again."""

    def connected(self, peer: str, now: float) -> None:
        """Adds a peer, whose first pulse is due at once."""
        self._peers[peer] = _PeerSchedule(now)
        self.next_at = now

    def disconnected(self, peer: str) -> None:
        """Forgets a peer."""
        self._peers.pop(peer, None)

    def used(self, peer: str, now: float) -> None:
        """Notes that a group talks to a peer, which must notice quickly from now on if this process
        hangs."""
        known = self._peers.get(peer)
        if known is not None:
            known.used_at = now
            if known.pause > BUSY_SECONDS:
                known.due = self.next_at = now

    def hurry(self, peer: str, now: float) -> None:
        """Makes a peer's next pulse due at once."""
        if peer in self._peers:
            self._peers[peer].due = self.next_at = now

    def take(self, now: float, near: Container[str], news: bool) -> list[tuple[str, int]]:
        """Returns the peers that get a pulse now, each with the longest pause until its next one.
        `news` says that the content of the pulse has changed, so every peer gets one."""
        far_seconds = max(NEAR_SECONDS, min(FAR_SECONDS_MAX, len(self._peers)))
        found = []
        for peer, known in self._peers.items():
            if news or now >= known.due:
                if now - known.used_at < LATELY_SECONDS:
                    known.pause = BUSY_SECONDS
                else:
                    known.pause = NEAR_SECONDS if peer in near else far_seconds
                # On a grid, so that one wake-up serves many peers.
                known.due = (now // known.pause + 1) * known.pause
                found.append((peer, known.pause))

        self.next_at = min((known.due for known in self._peers.values()), default=float("inf"))
        return found
