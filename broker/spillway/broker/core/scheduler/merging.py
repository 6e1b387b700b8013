"""Decides which dispatcher merges a tenant's batches in a large cluster, and when. Pure.

A tenant's keys lie in all processes, so each has only one or two events of a request. To become one
batch again, they must all go to the same dispatcher. But a frame costs more than a request, so a
process cannot talk to every dispatcher in every round. Two rules keep the frames few:

- Only some dispatchers merge: as many as that work needs. `pairing` gives the other work to the
  rest.
- Each of them picks its bundles up about once a second, at the same moment from all processes.

Each process works this out by itself, from its own leases, which are a fair sample of the
cluster's. Where two disagree, a tenant gets two batches in place of one, and nothing else changes.
`runtime.leasing.pickups` acts on the result.

Check a change with `make sim-scale ARGS="--job production"`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from math import log
from typing import Final

# The time between two pickups of a dispatcher, unless a destination's `wait` is shorter.
PICKUP_MS: Final = 1000
# A queue has a backlog if this many messages wait behind its lease. It then waits for no pickup, or
# a key whose messages go one at a time would get only one in a second.
BACKLOG_MESSAGES: Final = 2
# What a message in a batch costs a dispatcher, as a part of a request of its own. This includes the
# frames of the pickups.
BATCHED_COST: Final = 0.52
# A large tenant could overload one dispatcher, so several merge its batches, each for a group of
# the processes. Their number is the size of the tenant's last bundle divided by this constant. Each
# batch then still has about this many messages for every process of the cluster.
BUNDLE_MESSAGES_PER_MERGER = 2
# The counts of work are multiplied by this about once a second.
FADING: Final = 0.85
# So much other work is assumed beside what was counted. A process with little work would otherwise
# judge by a few leases, and disagree with all others.
ASSUMED_WORK: Final = 50.0
# The share is rounded to this many steps, so that noise seldom changes it.
SHARE_STEPS: Final = 128
# The other dispatchers stay free for work that may come at any moment, such as a burst.
SHARE_MAX: Final = 0.75


class MergedShare:
    """Estimates which part of the dispatchers' work is for batches that are merged."""

    def __init__(self) -> None:
        self._merged = 0.0
        self._other = 0.0

    def count_lease(self) -> None:
        """Notes a lease that is no bundle."""
        self._other += 1

    def count_bundle(self, messages: int, merged: bool) -> None:
        """Notes a bundle. `merged` says whether it has waited for a pickup."""
        if merged:
            self._merged += BATCHED_COST * messages
        else:
            self._other += BATCHED_COST * messages

    def step(self) -> float:
        """Returns the share, from 0 to SHARE_MAX. Call it about once a second."""
        share = self._merged / (self._merged + self._other + ASSUMED_WORK)
        self._merged *= FADING
        self._other *= FADING
        return min(SHARE_MAX, round(share * SHARE_STEPS) / SHARE_STEPS)


def merging_parts(share: float, zones: Sequence[str]) -> list[float]:
    """Returns which part of each dispatcher is set aside for merging. Zones give theirs in turn.

    Args:
        share: the part of all work that is merged.
        zones: the zone of each dispatcher. All processes must list the dispatchers in the same
            order.
    """
    seen: Counter[str] = Counter()
    turns = []
    for index, zone in enumerate(zones):
        turns.append((seen[zone], index))
        seen[zone] += 1

    parts = [0.0] * len(zones)
    for position, (_, index) in enumerate(sorted(turns)):
        parts[index] = min(1.0, max(0.0, share * len(zones) - position))
    return parts


def weighted_rank(hashed: int, part: float) -> float:
    """Returns a dispatcher's rank for a tenant, from a 64-bit hash of both. The highest one merges.

    Each dispatcher thus gets tenants in proportion to its part, and few tenants move when a part
    changes (Schindelhauer and Schomaker, 2005).
    """
    return part / -log(((hashed >> 12) + 0.5) / (1 << 52))


def mergers_for(bundle_messages: int) -> int:
    """Returns among how many dispatchers a tenant with bundles of this size is divided."""
    return max(1, bundle_messages // BUNDLE_MESSAGES_PER_MERGER)


def next_pickup(after_ms: int, wait_ms: int, dispatcher_hash: int) -> int:
    """Returns the first moment after a time at which a dispatcher picks up the bundles of a
    destination with this `wait`. Dispatchers differ in their moments."""
    interval_ms = wait_ms // _pickups_in(wait_ms)
    return after_ms + interval_ms - (after_ms - dispatcher_hash) % interval_ms


def end_of_wait(due_ms: int, wait_ms: int, dispatcher_hash: int, tenant_hash: int) -> int:
    """Returns the pickup that ends the wait of a message. A long wait spans several pickups, and
    tenants are spread over them, so that a receiver does not get all batches at once."""
    pickups = _pickups_in(wait_ms)
    interval_ms = wait_ms // pickups
    period_ms = interval_ms * pickups
    offset_ms = dispatcher_hash + tenant_hash % pickups * interval_ms
    return due_ms + period_ms - (due_ms - offset_ms) % period_ms


def _pickups_in(wait_ms: int) -> int:
    return max(1, wait_ms // PICKUP_MS)
