"""Deletes the oldest dead letters of a destination that routes skip when it is full.

Nobody is refused at such a destination, so dead letters that filled its storage quota would cost it
good events. They have a quota of their own instead, of the same size, and half of the disk share.
This job enforces both. It only chooses rows, and entries remove them, so replicas stay equal.

Only new dead letters displace old ones. An upgrade, a changed route, a lowered quota or a disk that
another program fills therefore deletes nothing by itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from heapq import merge, nlargest
from itertools import islice

from spillway.broker.core import rows
from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    destination_of,
    is_tenant,
    prefix_of,
    tenant_subject_of,
)
from spillway.broker.core.shard.dead_letters import charge_of
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.limits.backlog_sizes import BacklogSizes
from spillway.broker.runtime.limits.disk_share import DiskShare
from spillway.broker.runtime.limits.peer_reports import FORGET_MS, PeerReports
from spillway.broker.runtime.limits.storage_quotas import StorageQuotas
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.runtime.replica.shards import Shards

CHECK_SECONDS = 1.0
# A new dead letter displaces up to this many times its size, so that an excess shrinks.
DISPLACED_TIMES = 2
# One round reads at most this much for a quota, which bounds the time that it holds the event loop.
PAGE, PAGE_BYTES = 256, 1 << 20
# After this many rounds, a check ends, so that one large excess does not delay other tenants'.
ROUNDS_MAX = 16
# The search for a destination's largest tenant goes through this many of each shard in a round, and
# remembers as many of the largest.
SEARCHED_MAX = 32


@dataclass(slots=True)
class _Displacement:
    """What the recent dead letters of a tenant or a destination may still displace."""

    bytes_left: int = 0
    # It is kept for a while, because other processes take time to report their sizes.
    until_ms: int = 0
    # For a destination: its largest tenants so far, and where the search goes on in each shard.
    largest: list[Subject] = field(default_factory=list)
    after: dict[int, bytes] = field(default_factory=dict)


class DeadLetterEviction:
    """Keeps the dead letters of the shards that this process leads within their quotas."""

    def __init__(
        self,
        context: Context,
        shards: Shards,
        sizes: BacklogSizes,
        reports: PeerReports,
        quotas: StorageQuotas,
        disk_share: DiskShare,
    ) -> None:
        self._context = context
        self._shards = shards
        self._sizes = sizes
        self._reports = reports
        self._quotas = quotas
        self._disk_share = disk_share
        self._displacements: dict[Subject, _Displacement] = {}

    async def run(self) -> None:
        """Checks regularly, and without a pause while there is more to evict."""
        while True:
            if not await self.check():
                await self._context.idle_timer.pause(CHECK_SECONDS)

    async def check(self) -> bool:
        """Evicts what the new dead letters displace. Returns whether more may be left."""
        self._note_new()
        # Tenants come first, because what they lose also makes room in their destination.
        tenants = [owner for owner in self._displacements if is_tenant(owner)]
        destinations = [owner for owner in self._displacements if not is_tenant(owner)]
        tenants_left = await self._evict_all(tenants)
        return await self._evict_all(destinations) or tenants_left

    def _note_new(self) -> None:
        now = self._context.now_ms()
        self._displacements = {
            owner: displacement
            for owner, displacement in self._displacements.items()
            if displacement.until_ms > now
        }
        for leader in self._shards.led():
            for subject, size in leader.maintenance.take_new_dead_bytes().items():
                destination = destination_of(subject)
                if not self._sizes.evicts_dead_letters(destination):
                    continue
                for owner in (subject, destination):
                    displacement = self._displacements.setdefault(owner, _Displacement())
                    displacement.bytes_left += DISPLACED_TIMES * size
                    displacement.until_ms = now + FORGET_MS

    async def _evict_all(self, owners: list[Subject]) -> bool:
        """Evicts in rounds, a page for each quota. Returns whether the last round found any."""
        for _ in range(ROUNDS_MAX):
            proposed: dict[Subject, list[asyncio.Future[None]]] = {}
            for owner in owners:
                async with self._context.spare_time.page():
                    if evictions := self._evict_page(owner):
                        proposed[owner] = evictions
            if not proposed:
                return False
            for evictions in proposed.values():
                with suppress(Unavailable):  # The leader has changed.
                    await asyncio.gather(*evictions)
            owners = list(proposed)
        return True

    def _evict_page(self, owner: Subject) -> list[asyncio.Future[None]]:
        """Proposes to evict some dead letters if `owner`, a tenant or a destination, has too
        many."""
        destination = destination_of(owner)
        displacement = self._displacements[owner]
        # An outdated directory may have a quota or a route that was changed long ago.
        if (
            displacement.bytes_left <= 0
            or self._shards.outdated
            or not self._sizes.evicts_dead_letters(destination)
        ):
            return []
        wanted = min(displacement.bytes_left, self._excess(owner), PAGE_BYTES)
        if wanted <= 0:
            return []
        tenant = owner if is_tenant(owner) else self._largest_tenant(destination, displacement)
        if tenant is None:
            return []

        evictions = []
        freed = 0
        oldest = merge(*[_letters_of(leader, tenant) for leader in self._shards.led()])
        for _, number, key, size in islice(oldest, PAGE):
            if leader := self._shards.leading(number):
                evictions.append(leader.maintenance.evict_dead(key))
                self._context.wake(number)
            freed += size
            if freed >= wanted:
                break
        for paid in {owner, destination} & self._displacements.keys():
            self._displacements[paid].bytes_left -= freed
            self._displacements[paid].until_ms = self._context.now_ms() + FORGET_MS
        return evictions

    def _excess(self, owner: Subject) -> int:
        """Returns by how many bytes this process should reduce the dead letters of `owner`.

        Each process may keep its equal part of a limit. Otherwise one that has few would evict its
        newest dead letters, because another process has old ones.
        """
        destination = destination_of(owner)
        limit = self._quotas.bytes_max_of(owner)
        if not limit and is_tenant(owner):
            return 0
        own = self._sizes.stored_sizes(owner).dead
        led = len(self._shards.led())
        excess = 0
        if limit and (beyond_part := own - limit * led // self._context.config.shards) > 0:
            now = self._context.now_ms()
            self._reports.size(owner, now)  # This asks the other processes for a tenant's sizes.
            excess = min(beyond_part, own + self._reports.dead(owner) - limit)
        if not is_tenant(owner):
            stored, room = self._disk_share.dead_letters(destination)
            beyond_part = own - room * led // max(1, len(self._shards))
            excess = max(excess, min(beyond_part, stored - room))
        return excess

    def _largest_tenant(
        self, destination: DestinationName, displacement: _Displacement
    ) -> Subject | None:
        """Returns the tenant with the most dead letters, as far as the search has come. A small
        tenant must not lose its few because another has filled the destination."""
        found = dict.fromkeys(displacement.largest)
        for leader in self._shards.led():
            sizes = {}
            after = displacement.after.pop(leader.number, b"")
            for _ in range(SEARCHED_MAX):
                row = next(leader.state.dead_rows(rows.dead_prefix(destination), after), None)
                if row is None:
                    break
                tenant = tenant_subject_of(rows.decode_dead(row[1]).queue)
                sizes[tenant] = leader.state.accounts.of(tenant).dead
                # A key ends with a sequence, which is below this.
                after = rows.DEAD + prefix_of(tenant) + b"\xff"
            else:
                displacement.after[leader.number] = after
            found.update(dict.fromkeys(nlargest(2, sizes, key=sizes.__getitem__)))
        totals = {tenant: self._sizes.stored_sizes(tenant).dead for tenant in found}
        displacement.largest = nlargest(SEARCHED_MAX, totals, key=totals.__getitem__)
        return next(iter(displacement.largest), None)


def _letters_of(leader: Leader, tenant: Subject) -> Iterator[tuple[int, int, bytes, int]]:
    """Yields a tenant's dead letters in a shard, oldest first: when each was enqueued, its shard,
    its key and what it counts for in a quota."""
    for key, value in leader.state.dead_rows(rows.DEAD + prefix_of(tenant)):
        letter = rows.decode_dead(value)
        yield letter.enqueue_ms, leader.number, key, charge_of(letter)
