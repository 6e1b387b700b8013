"""Measures the size and age of backlogs in the shards that this process leads.

A storage quota applies to the whole cluster.
"""

from __future__ import annotations

from typing import NamedTuple

from spillway.broker.core import features
from spillway.broker.core.policy import UNBOUNDED, UNLIMITED, Policy
from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    encode_destination,
    just_after,
    prefix_of,
    tenant_subject_of,
)
from spillway.broker.core.tenant_settings import AGES, LIMITS, STORAGE_QUOTAS
from spillway.broker.runtime.cpu.idle_timer import IdleTimer
from spillway.broker.runtime.cpu.spare_time import SCAN_PAGE, SpareTime
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.shards import Shards

# The pause between two scans for the oldest messages.
AGES_SECONDS = 1.0
# This much of a subject's keys and rows is not counted, so that a few bodies fit into a storage
# quota that was sized just for them.
FREE_BYTES = 16 << 10


def is_shared(policy: Policy) -> bool:
    """Returns whether a policy has limits or storage quotas that apply to the whole cluster."""
    return (
        policy.limit != UNLIMITED
        or policy.tenant_limit != UNLIMITED
        or policy.retention != UNBOUNDED
        or policy.tenant_retention != UNBOUNDED
        or bool(policy.tenants)
        or bool(policy.adaptive.pinned)
    )


def has_age(policy: Policy) -> bool:
    """Returns whether a policy has a limit of age."""
    return bool(
        policy.retention.age_ms_max
        or policy.tenant_retention.age_ms_max
        or any(
            tenant.retention is not None and tenant.retention.age_ms_max
            for tenant in policy.tenants.values()
        )
    )


class StoredSizes(NamedTuple):
    """The bytes of a subject in the shards that this process leads."""

    bodies: int
    # The bytes of keys and rows, less FREE_BYTES. It is negative while they are still free.
    overhead: int
    dead: int


class QuotaSizes(NamedTuple):
    """What a subject's backlog and its dead letters count for in a storage quota."""

    backlog: int
    dead: int


class BacklogSizes:
    """Adds up sizes from the shards' counters on request, and scans for ages in the background."""

    def __init__(self, shards: Shards, meta: MetaRuntime, spare_time: SpareTime) -> None:
        self._spare_time = spare_time
        self._shards = shards
        self._meta = meta
        self.oldest: dict[Subject, int] = {}
        """When the oldest message of a subject came, in ms since 1970, as of the last scan; only
        where there is a limit of age."""
        self._shared: list[tuple[DestinationName, Policy]] = []
        self._revision = -1
        self._skipped_targets: set[DestinationName] = set()
        self._routes_revision = -1

    def shared(self) -> list[tuple[DestinationName, Policy]]:
        """Returns the destinations whose limits or storage quotas apply to the whole cluster, with
        their policies."""
        if self._revision != self._meta.revision:
            self._revision = self._meta.revision
            # `peer_reports` reports on and divides only these. For a destination that is left out,
            # each process would allow the whole rate and the whole storage quota.
            self._shared = [
                (encode_destination(destination.name), destination.policy)
                for destination in self._meta.directory.destinations.values()
                if destination.traits & (LIMITS | STORAGE_QUOTAS) or is_shared(destination.policy)
            ]
        return self._shared

    def evicts_dead_letters(self, destination: DestinationName) -> bool:
        """Returns whether a destination's dead letters have a quota of their own, beyond which the
        oldest go. They do if some route skips the destination when it is full."""
        directory = self._meta.directory
        if self._routes_revision != directory.routes_revision:
            self._routes_revision = directory.routes_revision
            self._skipped_targets = {
                encode_destination(target.destination)
                for route in directory.routes.values()
                for target in route.targets
                if target.skip_over_budget
            }
        return destination in self._skipped_targets and self._meta.feature(features.EVICTIONS)

    def stored_sizes(self, subject: Subject) -> StoredSizes:
        """Adds up `Shard.stored_bytes` over the shards that this process leads."""
        bodies, overhead, dead = 0, -FREE_BYTES, 0
        for shard in self._shards.led():
            shard_bodies, shard_overhead, shard_dead = shard.state.stored_bytes(subject)
            bodies += shard_bodies
            overhead += shard_overhead
            dead += shard_dead
        return StoredSizes(bodies, overhead, dead)

    def retained(self, destination: Subject) -> int:
        """Adds up the bytes of a destination's retained messages."""
        return sum([shard.state.retained.size(destination) for shard in self._shards.led()])

    def sizes(self, subject: Subject) -> QuotaSizes:
        """Returns what a subject's backlog and its dead letters count for in a storage quota."""
        bodies, overhead, dead = self.stored_sizes(subject)
        return QuotaSizes(bodies + max(0, overhead), dead)

    async def watch_ages(self, idle_timer: IdleTimer) -> None:
        """Keeps `oldest` up to date."""
        while True:
            await idle_timer.pause(AGES_SECONDS)
            await self.scan_ages()

    async def scan_ages(self) -> None:
        """Finds the oldest message of every subject with a limit of age, among all its queues, some
        at a time."""
        found: dict[Subject, int] = {}
        for name, policy in self.shared():
            if not has_age(policy) and not self._meta.tenancy(name).traits & AGES:
                continue
            prefix = prefix_of(name)
            for shard in list(self._shards.values()):
                start = b""
                while shard.leading:
                    async with self._spare_time.page():
                        # The leadership may have ended during the wait for spare time.
                        names = (
                            shard.state.queue_names(prefix, start, SCAN_PAGE)
                            if shard.leading
                            else []
                        )
                        for queue in names:
                            head_ms = shard.state.head_ms(queue)
                            subject = tenant_subject_of(queue)
                            for counted_for in (name, subject):
                                if head_ms and head_ms < found.get(counted_for, 1 << 62):
                                    found[counted_for] = head_ms
                    if len(names) < SCAN_PAGE:
                        break
                    start = just_after(names[-1])
        # `storage_quotas` enforces `retention.age_max` by these times, and `peer_reports` sends
        # them to the other processes. A subject that is missing everywhere is never refused for its
        # age.
        self.oldest = found
