"""Divides limits between the processes that share a destination, by the work that each has. Pure.

A limit is for the whole cluster, but each process enforces it alone. With equal parts, work that
lies in one process would get only a fraction of it. `runtime.limits.peer_reports` exchanges the
offered loads, and gives the resulting parts to the scheduler.

A process's offered load is how many leases it could have out without limits. A destination's limit
is divided by its offered load, and a tenant's limit by the offered load of that tenant alone. Most
tenants stay far below their limits. Nobody reports on them, and each process has an equal part of
their limits. A process reports a tenant when that part is too small, and then every other process
with work for the tenant does so, too.
"""

from __future__ import annotations

import math
from collections import defaultdict
from heapq import nsmallest

from spillway.broker.core.queue_names import (
    DestinationName,
    destination_of,
    is_tenant,
    join_subject,
    tenant_of,
)
from spillway.broker.core.scheduler.flows import TenantFractions
from spillway.broker.core.scheduler.tallies import Tallies, Tally

# A process with any offered load counts as having at least this part of all, so that it can start.
LOAD_SHARE_MIN = 0.05
# All processes together report at most this many tenants, which take about 40 bytes each.
TENANTS_MAX = 65_536
# The offered load for each lease or ready queue of a tenant. Reports have whole numbers, and a
# process that only had work a moment ago reports 1, which must be much less.
LOAD_PER_LEASE = 20
# After this long, the others have responded to a report. Until then a process takes at most an
# equal part: if several took the whole limit, they would multiply it.
REPORT_DELAY_MS = 1_000
NOBODY = Tally()


class TenantParts:
    """Computes one process's parts of the limits of tenants. For each exchange of reports, call
    `report`, `receive` and `fractions`."""

    def __init__(self) -> None:
        # Destination -> tenant -> (weight, reported since ms).
        self._own: dict[DestinationName, dict[bytes, tuple[int, int]]] = {}
        self.elsewhere: dict[DestinationName, dict[bytes, Tally]] = {}
        """What the other processes report, by destination and tenant."""

    def receive(self, others: Tallies) -> None:
        """Takes the total of all other processes."""
        by_destination: defaultdict[DestinationName, dict[bytes, Tally]] = defaultdict(dict)
        for subject, tally in others.items():
            if tally.offered_load and is_tenant(subject):
                by_destination[destination_of(subject)][tenant_of(subject)] = tally
        # `PeerReports` also asks the scheduler for the offered load of these tenants, so that this
        # process reports its own work for them.
        self.elsewhere = dict(by_destination)

    def report(
        self, offered_loads: dict[DestinationName, dict[bytes, int]], processes: int, now_ms: int
    ) -> Tallies:
        """Returns what to report of these offered loads, which are by destination and tenant. Of
        too many, those with the most queues are left out: many queues are spread over all
        processes, so equal parts suit them."""
        chosen = [
            (offered_load, name, tenant)
            for name, tenants in offered_loads.items()
            for tenant, offered_load in tenants.items()
        ]
        if len(chosen) > TENANTS_MAX // processes:
            chosen = nsmallest(TENANTS_MAX // processes, chosen)

        before = self._own
        self._own = {name: {} for name in offered_loads}
        report: Tallies = {}
        for leases, name, tenant in chosen:
            # The others ignore an offered load of 0, and a part of 0 would make `RateLimit` divide
            # by zero.
            offered_load = max(1, leases * LOAD_PER_LEASE)
            weight = weight_of(
                offered_load, self.elsewhere.get(name, {}).get(tenant, NOBODY), processes
            )
            _, since_ms = before.get(name, {}).get(tenant, (0, now_ms))
            self._own[name][tenant] = weight, since_ms
            report[join_subject(name, tenant)] = Tally(offered_load=offered_load, weight=weight)
        return report

    def fractions(self, name: DestinationName, processes: int, now_ms: int) -> TenantFractions:
        """Returns this process's parts of the limits of a destination's tenants."""
        others = self.elsewhere.get(name, {})
        equal = 1 / processes
        # For a tenant that only others report, this process keeps just enough to start.
        by_tenant = dict.fromkeys(others, _least(processes))
        for tenant, (weight, since_ms) in self._own.get(name, {}).items():
            part = weight / (weight + others.get(tenant, NOBODY).weight)
            by_tenant[tenant] = part if now_ms - since_ms >= REPORT_DELAY_MS else min(part, equal)
        return TenantFractions(equal, by_tenant)


def _least(processes: int) -> float:
    """Returns the part with which a process can start. In a large cluster it is less, or processes
    with hardly any work would get most of a limit."""
    return min(LOAD_SHARE_MIN, 0.5 / processes)


def weight_of(own: float, others: Tally, processes: int) -> int:
    """Returns what a process's offered load counts for: at least a little, so that it can start."""
    return math.ceil(max(own, _least(processes) * (own + others.offered_load)))


def pooled_part(own: float, others: Tally, processes: int) -> float:
    """Returns a process's part of a limit, by its offered load and the sums of the others. The
    parts of processes that know the same sums add up to at most 1."""
    weight = weight_of(own, others, processes)
    return weight / (weight + others.weight) if weight else 1 / processes
