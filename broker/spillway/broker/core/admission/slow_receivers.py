"""Finds out whether most tenants have a slow receiver. Pure.

If a delivery takes hundreds of milliseconds anyway, waiting for a round adds little to it. Slow
deliveries also gain most from rounds, because they end one by one, and each would cause an entry.
Tenants are counted, and not deliveries, so that no single tenant can make the others wait.
"""

from __future__ import annotations

from typing import Final

from spillway.broker.core.queue_names import without_endpoint

# Rounds alone never make a lease last this long, so they cannot keep themselves going.
SLOW_MS: Final = 400
TENANTS_MIN: Final = 8
PERIOD_SECONDS: Final = 3.0


class SlowReceivers:
    """Judges each period by the successful deliveries in it."""

    def __init__(self) -> None:
        self._tenants: set[bytes] = set()
        self._slow_tenants: set[bytes] = set()
        self._seconds = 0.0
        self.common = False
        """Whether at least half of the tenants had a slow delivery in the last period."""

    def delivered(self, tenant: bytes, lease_ms: int) -> None:
        """Notes a delivery to a tenant or one of its endpoints, and how long its lease lasted."""
        self._tenants.add(tenant)
        if lease_ms >= SLOW_MS:
            self._slow_tenants.add(tenant)

    def advance(self, seconds: float) -> None:
        """Notes that time has passed."""
        self._seconds += seconds
        if self._seconds >= PERIOD_SECONDS:
            slow = _count_tenants(self._slow_tenants)
            self.common = slow >= TENANTS_MIN and 2 * slow >= _count_tenants(self._tenants)
            self._tenants.clear()
            self._slow_tenants.clear()
            self._seconds = 0.0


def _count_tenants(names: set[bytes]) -> int:
    return len({without_endpoint(name) for name in names})
