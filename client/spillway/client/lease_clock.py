"""Works out how long leases last by this process's own clock, which may be hours off the nodes' clocks."""
from __future__ import annotations

LATE_SECONDS = 5.0  # a lease that seems to be delayed by more than this was granted by another clock
DRIFT = 0.2  # how much faster or slower a leader's clock may run: a tenth while it is being corrected, and some room


class Clocks:
    """Tracks how far the clocks of shards' leaders are from this one, as far as their leases tell."""

    def __init__(self) -> None:
        self._ahead: dict[int, tuple[float, float]] = {}  # shard -> (our clock minus the leader's, at most; when that was learnt)

    def left(self, shard: int, expire: float, lease: float, now: float, wall: float) -> float:
        """Returns how many seconds are left of a lease that has just arrived.

        `lease` is how long it lasts, and `expire` when it ends by the leader's clock. `now` is this process's monotonic clock, `wall` its
        time of day. The lease that arrived fastest shows how far the two clocks are apart, so a lease that was delayed has less left.
        The first lease of a shard has no other to compare with. If it seems to have ended by the time of day, the caller has to make sure.
        """
        ahead = now - (expire - lease)
        known = self._ahead.get(shard)
        if known is not None:
            least = known[0] + DRIFT * (now - known[1])
            if least < ahead < least + LATE_SECONDS:
                return expire + least - now
        self._ahead[shard] = ahead, now
        return lease if known is not None and ahead <= known[0] else min(lease, expire - wall)
