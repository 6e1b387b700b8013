"""Keeps the leases of one destination that wait for a request to end, and decides how many to ask
for ahead. Pure; time comes in as an argument.

A lease takes a commit to come. So that no request waits for that, as many leases are asked for
ahead as are worked off in that time. By Little's law, none waits longer than it would have taken to
come. Slow receivers get few or none.

Leases start in the order in which they came, which is the broker's fair one, with three exceptions:

- As in the broker's reserve of credit, a tenant without any other lease goes before one that holds
  more than an eighth of them.
- The broker shares out leases, not requests. The leases of quick tenants are mostly on their way,
  and a slow tenant's are all requests. So while tenants compete for requests, one that is slow or
  new gets only the part of them that it has of the leases. The rest stand aside.
- A quick tenant may begin to hang just as it has many leases. So beyond a quarter of the requests,
  and one and a half times an equal part, it lets the leases of others go first, and starts none
  while its requests take unusually long.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from math import exp
from typing import Final

from spillway.dispatcher.ports import EarlyDelivery, Run

# At most this many seconds of work are leased ahead, which covers the longest rest of a node. It is
# also how long a lease lets others go first.
AHEAD_SECONDS_MAX: Final = 0.15
# A lease that has waited this long is released: requests hang or have slowed down, and the broker
# should choose anew.
WAIT_SECONDS_MAX = 0.25
RATE_SECONDS: Final = 0.25  # over which the rate is averaged
# These three are the eighth, the quarter and the "one and a half times" of the rules above.
HEAVY_PART: Final = 8
RISKED_PART: Final = 4
RISKED_TIMES: Final = 1.5
COMPETING_SECONDS: Final = 1.0  # after a lease had to wait while several tenants had some
# The usual duration of a lease is a moving average. Each sample is capped at a multiple of it, so
# that a few timeouts do not make hanging look usual.
USUAL_GAIN, USUAL_TIMES_MAX = 1 / 16, 4


class Lease:
    """Holds a run or a bundle, from when it came until it is worked off or given back."""

    __slots__ = (
        "began_at",
        "came_at",
        "early",
        "generation",
        "node",
        "revision",
        "runs",
        "size",
        "tenant",
    )

    def __init__(
        self, runs: Sequence[Run], node: str, now: float, generation: int, revision: int = 0
    ) -> None:
        self.runs = runs
        self.node = node  # that was asked for it; empty if it has no slot
        self.came_at = self.began_at = now
        self.generation = generation  # from `Pace.began`
        self.revision = revision  # of the destination, under which it was granted
        self.tenant: str = runs[0].tenant
        # Read now, because it shrinks as messages are settled.
        self.size: int = sum([run.bytes for run in runs])
        self.early: EarlyDelivery | None = None


class _Tenant:
    """Counts the leases of one tenant."""

    __slots__ = ("aside", "began_sum", "leases", "proven", "running")

    def __init__(self) -> None:
        self.leases = 0
        self.running = 0
        self.began_sum = 0.0  # of those that run
        self.proven = False  # one has ended
        self.aside = False  # whether some stand aside, or did


class Line:
    """Knows the leases of a destination. Call `add` for each. Then `take` it and `end` it, unless
    it is removed."""

    def __init__(self) -> None:
        self.running = 0  # leases that are being worked on
        self.waiting = 0
        self._tenants: dict[str, _Tenant] = {}  # those with leases
        self._first: deque[Lease] = deque()  # those that go before the rest
        self._rest: deque[Lease] = deque()
        self._aside: list[Lease] = []
        self._competing = 0  # tenants, when a lease last had to wait
        self._competing_until = 0.0
        self._usual = 0.0  # seconds that the requests of a lease take
        self._rate = 0.0  # leases that were worked off in a second
        self._rate_at = 0.0

    @property
    def leases(self) -> int:
        """How many wait or are being worked on."""
        return self.running + self.waiting

    def add(self, lease: Lease) -> None:
        """Puts a lease in line."""
        if (
            self._rest
            and lease.tenant not in self._tenants
            and self._yields(self._rest[0], lease.came_at)
        ):
            self._first.append(lease)
        else:
            self._rest.append(lease)
        self.waiting += 1
        self._count(lease)

    def add_running(self, lease: Lease) -> None:
        """Counts a lease that never waits, in place of `add` and `take`."""
        self._begin(lease, self._count(lease), lease.came_at)

    def _yields(self, lease: Lease, now: float) -> bool:
        """Returns whether a waiting lease lets a tenant without leases go first (the first
        exception above). It does so only for a while, or it could starve."""
        tenant_leases = self._tenants[lease.tenant].leases
        return (
            tenant_leases > 1
            and tenant_leases * HEAVY_PART > self.leases
            and now - lease.came_at < AHEAD_SECONDS_MAX
        )

    def _count(self, lease: Lease) -> _Tenant:
        tenant = self._tenants.get(lease.tenant)
        if tenant is None:
            tenant = self._tenants[lease.tenant] = _Tenant()
        tenant.leases += 1
        return tenant

    def take(self, requests: int, ahead: int, now: float) -> Lease | None:
        """Returns the lease that starts now, or None. The destination may have `requests` under
        way, and `ahead` more leases."""
        while self._first or self._rest:
            if self.running >= requests:
                if len(self._tenants) > 1:
                    self._competing, self._competing_until = (
                        len(self._tenants),
                        now + COMPETING_SECONDS,
                    )
                break
            lease = self._first.popleft() if self._first else self._rest.popleft()
            tenant = self._tenants[lease.tenant]
            if now < self._competing_until and self._has_its_part(tenant, requests, ahead, now):
                tenant.aside = True
                self._aside.append(lease)
                continue
            self.waiting -= 1
            self._begin(lease, tenant, now)
            return lease
        return None

    def _has_its_part(self, tenant: _Tenant, requests: int, ahead: int, now: float) -> bool:
        """Returns whether a tenant has more than an equal part of the requests, and must not begin
        another now."""
        running = tenant.running
        if not running or (running + 1) * self._competing <= requests:
            return False
        # None of a new tenant's leases has ended, so it may turn out to be slow. It stands aside as
        # long as enough were leased ahead to keep all requests busy.
        if not tenant.proven and (2 * ahead >= requests or len(self._aside) < ahead):
            return True  # its leases say nothing yet, as the broker does not know what they cost
        # The third exception: a tenant with many requests stops if their mean age is unusually
        # high, or if other tenants' leases wait.
        lasted = now - tenant.began_sum / running
        if (
            running * RISKED_PART >= requests
            and (running + 1) * self._competing > RISKED_TIMES * requests
            and (
                lasted > RISKED_TIMES * self._usual
                or self.waiting > tenant.leases - running + len(self._aside)
            )
        ):
            return True
        # The second exception: a slow tenant's share of the requests is at most its share of the
        # leases.
        return running * (requests + ahead) >= requests * tenant.leases and lasted > self._usual

    def _begin(self, lease: Lease, tenant: _Tenant, now: float) -> None:
        lease.began_at = now
        self.running += 1
        tenant.running += 1
        tenant.began_sum += now

    def end(self, lease: Lease) -> None:
        """Forgets a lease that was being worked on."""
        tenant = self._tenants[lease.tenant]
        self.running -= 1
        tenant.running -= 1
        tenant.proven = True
        tenant.began_sum = tenant.began_sum - lease.began_at if tenant.running else 0.0
        if tenant.aside:
            tenant.aside = False
            self._recall()
        self._forget(lease, tenant)

    def _forget(self, lease: Lease, tenant: _Tenant) -> None:
        tenant.leases -= 1
        if not tenant.leases:
            del self._tenants[lease.tenant]

    def _recall(self) -> None:
        """Puts the leases that stand aside back at the head of the line."""
        while self._aside:
            self._rest.appendleft(self._aside.pop())

    # What to give back

    def remove_overdue(self, now: float) -> list[Lease]:
        """Removes and returns the leases that have waited too long. Unless they stood aside, the
        rate is measured anew. Call it often."""
        found = [lease for lease in self._aside if now - lease.came_at >= WAIT_SECONDS_MAX]
        self._aside = [lease for lease in self._aside if now - lease.came_at < WAIT_SECONDS_MAX]
        for line in (self._first, self._rest):
            while line and now - line[0].came_at >= WAIT_SECONDS_MAX:
                found.append(line.popleft())
                if not self._tenants[found[-1].tenant].aside:
                    self._rate = 0.0
        self._recall()
        return self._removed(found)

    def remove_of(self, tenant: str) -> list[Lease]:
        """Removes and returns the waiting leases of a tenant."""
        known = self._tenants.get(tenant)
        if known is None or known.leases == known.running:
            return []
        self._recall()
        found = [lease for lease in (*self._first, *self._rest) if lease.tenant == tenant]
        self._first = deque([lease for lease in self._first if lease.tenant != tenant])
        self._rest = deque([lease for lease in self._rest if lease.tenant != tenant])
        return self._removed(found)

    def remove_all(self) -> list[Lease]:
        """Removes and returns all waiting leases. The rate is measured anew."""
        self._rate = 0.0
        self._recall()
        found = [*self._first, *self._rest]
        self._first.clear()
        self._rest.clear()
        return self._removed(found)

    def _removed(self, leases: list[Lease]) -> list[Lease]:
        self.waiting -= len(leases)
        for lease in leases:
            self._forget(lease, self._tenants[lease.tenant])
        return leases

    # How many to ask for ahead

    def worked_off(self, seconds: float, now: float) -> None:
        """Notes that the requests of a lease took this long. Slow ones that end together must not
        look like a high rate."""
        self._rate = self._rate_by(now) + 1 / (seconds if seconds > RATE_SECONDS else RATE_SECONDS)
        self._rate_at = now
        self._usual += (
            USUAL_GAIN * (min(seconds, USUAL_TIMES_MAX * self._usual) - self._usual)
            if self._usual
            else seconds
        )

    def ahead(self, lead_seconds: float, now: float) -> int:
        """Returns how many leases to ask for beyond the requests, if a lease takes `lead_seconds`
        to come."""
        return int(
            self._rate_by(now)
            * (lead_seconds if lead_seconds < AHEAD_SECONDS_MAX else AHEAD_SECONDS_MAX)
        )

    def _rate_by(self, now: float) -> float:
        return (
            self._rate * exp((self._rate_at - now) / RATE_SECONDS)
            if now > self._rate_at
            else self._rate
        )
