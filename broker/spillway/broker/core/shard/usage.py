"""Counts the queues, messages and bytes of each destination and tenant in a shard.

Metrics, statistics and storage quotas read these counters, so that none has to scan the backlog.
`Queues` updates them with every change. There may be millions of tenants, so their counters are
loaded on demand and evicted at checkpoints.

A cold queue is one that is only in the store, and not in memory.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable

from spillway.broker.core import erasure, rows
from spillway.broker.core.bounds import check_subject, decoded
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue import Counters, Queue, TenantCounters
from spillway.broker.core.queue_names import (
    INTERNAL_DESTINATION,
    DestinationName,
    QueueName,
    Subject,
    count_parts,
    destination_of,
    is_holding,
    just_after,
    prefix_of,
    tenant_subject_of,
)
from spillway.broker.core.shard.accounts import NAME_BYTES, StorageAccounts
from spillway.broker.core.shard.effects import Effects
from spillway.broker.core.shard.stored_part import (
    Removal,
)
from spillway.broker.core.view import Checkpoint, View, checksum

# This many tenants may stay in memory across a checkpoint, which takes about 400 KB. Each saves a
# read when one of its queues is made or loaded.
TENANTS_KEPT_MAX = 2048

# These are plain tuples, because they are made in large numbers. Unpack them by name.
Backlog = tuple[int, int]
"""(Messages, bytes of their bodies)."""
TenantBacklog = tuple[int, int, Subject]
"""(Messages, bytes of their bodies, tenant's subject)."""


class Usage:
    """Keeps the counters of all destinations, and of the tenants that are in use. A `StoredPart`.

    Invariants between entries, beside those of `Counters`:

    - `messages`, `held` and `cold_queues` are the sums over all destinations.
    - Each queue of a destination is either in memory or counted as cold.
    - The tenant of each queue in memory is in `tenants`, so no tenant is counted in two objects.
    - A queue has no more messages than its tenant, and a tenant no more than its destination.
    - Counters are `dirty` exactly if they are in `changed_counters`.
    """

    # Its changes are small, and wait for a checkpoint that something else causes.
    unsaved_bytes = 0

    def __init__(self) -> None:
        self.counters: dict[DestinationName, Counters] = {}
        self.holdings: list[Counters] = []  # those of holding queues, one for each source
        self.accounts = StorageAccounts()

    def load(self, view: View) -> None:
        """Takes the counters of destinations from their rows. Tenants are loaded with their
        queues."""
        self._view = view
        # `Shard` has references to `counters` and `holdings`, so both are changed in place.
        self.counters.clear()
        # The tenants of the queues in memory, those that have changed, and some cached ones.
        self.tenants: dict[Subject, TenantCounters] = {}
        self.changed_counters: list[Counters] = []
        self.changed_tenants: list[TenantCounters] = []
        self.messages = 0  # of all counters
        # Queues that are only in the store; if this and `held` are 0, all tenants are in memory,
        # too.
        self.cold_queues = 0
        self.held = 0  # of all counters

        for key, value in view.scan(rows.STATS, rows.prefix_end(rows.STATS)):
            row = rows.decode_stats(value)
            destination = DestinationName(Subject(key[1:]))
            decoded("a destination", destination)
            counters = self.counters[destination] = Counters(destination)
            counters.queues = row.queues
            counters.messages = row.messages
            counters.dead = row.dead
            counters.enqueued = row.enqueued
            counters.acked = row.acked
            counters.dead_lettered = row.dead_lettered
            counters.retried = row.retried
            counters.expired = row.expired
            counters.ttl_expired = row.ttl_expired
            counters.purged = row.purged
            counters.redriven = row.redriven
            counters.discarded = row.discarded
            counters.deduplicated = row.deduplicated
            counters.overflowed = row.overflowed
            counters.evicted = row.evicted if isinstance(row, rows.EvictedStatsRow) else 0
            self.messages += counters.messages
            # No queue is in memory yet. Without this, `Queues.open` would take all stored ones for
            # empty.
            self.count_cold(counters, counters.queues)
            if row.size is None:
                self._measure(counters)
            else:
                counters.size = row.size

        self.holdings[:] = [
            counters for counters in self.counters.values() if is_holding(counters.name)
        ]
        for key, value in view.scan(rows.SHARING, rows.prefix_end(rows.SHARING)):
            if (sharing := self.counters.get(DestinationName(Subject(key[2:])))) is None:
                raise CorruptEntry(f"the row {key!r} belongs to no destination")
            sharing.shares = True
            sharing.held = rows.sequence_of(value)
            self.held += sharing.held
        # Whether a tenant with messages may be missing from `tenants`. Without this, one tenant's
        # backlog would cost a read for every other tenant that sends something.
        self._has_evicted = self.messages != 0

    def _measure(self, counters: Counters) -> None:
        """Adds up the messages of a destination and its tenants. Early versions did not write down
        their sizes."""
        prefix = rows.MESSAGE + prefix_of(counters.name)
        for key, value in self._view.scan(prefix, rows.prefix_end(prefix)):
            if count_parts(key) < 3:
                raise CorruptEntry(f"message row {key!r} belongs to no tenant")
            subject = tenant_subject_of(QueueName(key[1:]))
            tenant = self.tenants.get(subject)
            if tenant is None:
                tenant = self.tenants[subject] = TenantCounters(subject, counters)
                self.touch_tenant(tenant)
            size = len(rows.decode_message(key, value).body)
            tenant.messages += 1
            tenant.size += size
            counters.size += size
        self.touch(counters)

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the rows that changed. A tenant that has nothing left has no row."""
        for counters in self.changed_counters:
            counters.dirty = False
            checkpoint.puts.append((rows.STATS + counters.name, rows.encode_row(_row_of(counters))))
            # Without this row, a restarted replica would forget the destination's held copies, and
            # purge its queues without freeing their shared bodies.
            if counters.shares:
                checkpoint.puts.append(
                    (rows.SHARING + counters.name, max(0, counters.held).to_bytes(8, "big"))
                )
        for tenant in self.changed_tenants:
            tenant.dirty = False
            if tenant.messages:
                tenant.stored = True
                checkpoint.puts.append(
                    (
                        rows.TENANT + tenant.subject,
                        rows.encode_row(rows.TenantRow(rows.VERSION, tenant.messages, tenant.size)),
                    )
                )
            elif tenant.stored:
                tenant.stored = False
                checkpoint.deletes.append(rows.TENANT + tenant.subject)
        self.changed_counters = []
        self.changed_tenants = []

    def digest(self, now_ms: int) -> int:
        """Covers the counters of all destinations and tenants."""
        items: list[object] = []
        for name in sorted(self.counters):
            counters = self.counters[name]
            items.append((name, _row_of(counters), counters.leased, counters.shares, counters.held))
            items.append(self.top_tenants(counters.name, 1 << 30))
        return checksum(items)

    def erase(self, removal: Removal) -> None:
        """Resets a deleted destination's totals. A tenant's row goes with its last message."""
        step = removal.step
        if isinstance(step, erasure.Forget) and step.destination in self.counters:
            self.reset(self.counters[step.destination])

    def check(self, in_memory: Iterable[Queue]) -> None:
        """Asserts the invariants of the class, given the queues in memory. Changes nothing."""
        loaded: dict[bytes, int] = {}
        for queue in in_memory:
            loaded[queue.counters.name] = loaded.get(queue.counters.name, 0) + 1
            assert self.tenants.get(queue.tenant.subject) is queue.tenant, (
                f"{queue!r} counts for a forgotten tenant"
            )
            assert queue.count <= queue.tenant.messages <= queue.counters.messages, (
                f"{queue!r} has uncounted messages"
            )

        messages = held = cold = 0
        changed = set(self.changed_counters)
        for name, counters in self.counters.items():
            counters.check()
            assert counters.queues == counters.cold + loaded.get(name, 0), (
                f"the queues of {name!r} are miscounted"
            )
            assert counters.dirty == (counters in changed), f"{name!r} has a wrong dirty flag"
            messages += counters.messages
            held += counters.held
            cold += counters.cold
        assert self.messages == messages, "the total of messages is wrong"
        assert self._has_evicted or messages == sum(
            [tenant.messages for tenant in self.tenants.values()]
        ), "a tenant with messages has left memory unnoticed"
        assert self.held == held, "the total of held copies is wrong"
        assert self.cold_queues == cold, "the total of cold queues is wrong"

    def keep_tenants(self, queues: Iterable[Queue]) -> None:
        """Forgets tenants without any of these queues, except for some that have a backlog. Call it
        only after `save`, when their rows are up to date."""
        with_backlog = {
            subject: tenant for subject, tenant in self.tenants.items() if tenant.messages
        }
        all_fit = len(with_backlog) <= TENANTS_KEPT_MAX
        self._has_evicted = self._may_lack_tenants() or not all_fit
        self.tenants = with_backlog if all_fit else {}
        # A queue refers to its tenant's object. If that were forgotten, the tenant's next queue
        # would load a second one, and each would overwrite the other's row.
        for queue in queues:
            self.tenants[queue.tenant.subject] = queue.tenant

    def _may_lack_tenants(self) -> bool:
        """Returns whether a tenant that is not in memory may have messages."""
        return self._has_evicted and bool(self.cold_queues or self.held)

    # What changes

    def of(self, destination: DestinationName) -> Counters:
        """Returns the counters of a destination, for a caller that changes them."""
        counters = self.counters.get(destination)
        if counters is None:
            counters = self.counters[destination] = Counters(destination)
            # `CopyPlanner` and `HeldMessages` find held messages through this list. Without it, new
            # messages would overtake them, and erasures would miss them.
            if is_holding(destination):
                self.holdings.append(counters)
        self.touch(counters)
        return counters

    def touch(self, counters: Counters) -> None:
        """Makes sure that the next checkpoint saves a destination's counters."""
        if not counters.dirty:
            counters.dirty = True
            self.changed_counters.append(counters)

    def reset(self, counters: Counters) -> None:
        """Begins to count anew for a destination without messages and dead letters."""
        counters.enqueued = counters.acked = counters.dead_lettered = counters.retried = 0
        counters.expired = counters.ttl_expired = counters.purged = counters.redriven = 0
        counters.discarded = counters.deduplicated = counters.overflowed = counters.evicted = 0
        counters.acked_ms = counters.overflowed_ms = counters.evicted_ms = 0
        self.touch(counters)

    def of_tenant(self, subject: Subject) -> TenantCounters:
        """Returns what a tenant has, for a queue of it that comes into memory."""
        tenant = self.tenants.get(subject)
        if tenant is None:
            tenant = self.tenants[subject] = TenantCounters(
                subject, self.of(destination_of(subject))
            )
            # Without cold queues and held copies, a tenant that is not in memory has no messages.
            may_have_row = self._has_evicted and bool(tenant.counters.cold or tenant.counters.held)
            if may_have_row and (value := self._view.get(rows.TENANT + subject)) is not None:
                row = rows.decode_row(rows.TenantRow, value)
                tenant.messages = row.messages
                tenant.size = row.size
                tenant.stored = True
        return tenant

    def add(self, queue: Queue, messages: int, size: int) -> None:
        """Counts messages and their bytes that came to a queue or, negative, left it."""
        queue.size += size
        if len(queue.key) > NAME_BYTES:
            self.accounts.add_keys(queue.key, messages)
        self._add(queue.tenant, messages, size)

    def hold(self, tenant: TenantCounters, messages: int, size: int) -> None:
        """Counts copies that wait in a holding queue for their tenant or, negative, are
        expanded."""
        self.held += messages
        # While this is 0, `HeldMessages` neither counts nor flushes anything for the destination.
        tenant.counters.held += messages
        # `save` writes `held` only for a destination that `shares`.
        tenant.counters.shares = True
        self._add(tenant, messages, size)

    def accept(self, tenant: TenantCounters, effects: Effects) -> None:
        """Counts a message that was just added or held as a new one.

        This is only for statistics and charts. The backlog is counted by `add` or `hold`.
        """
        tenant.counters.enqueued += 1
        if effects.history is not None:
            effects.history.accept(tenant.counters.name, tenant.subject)

    def _add(self, tenant: TenantCounters, messages: int, size: int) -> None:
        counters = tenant.counters
        self.messages += messages
        counters.messages += messages
        counters.size += size
        tenant.messages += messages
        tenant.size += size
        if not tenant.dirty:
            self.touch_tenant(tenant)

    def touch_tenant(self, tenant: TenantCounters) -> None:
        """Notes that a tenant changes, and with it the counters of its destination."""
        tenant.dirty = True
        self.changed_tenants.append(tenant)
        self.touch(tenant.counters)

    def count_cold(self, counters: Counters, queues: int) -> None:
        """Counts queues of a destination that left memory or, negative, were loaded.

        `Queues.open` does not read the store while the count is 0. So one that is too low hides
        queues, and one that is too high costs needless reads.
        """
        counters.cold += queues
        self.cold_queues += queues

    # Reads

    def waiting(self) -> int:
        """Returns how many messages all destinations have together. Those in the outbox have no
        destination yet."""
        outbox = self.counters.get(INTERNAL_DESTINATION)
        return (
            self.messages
            - (0 if outbox is None else outbox.messages)
            - sum([holding.messages for holding in self.holdings])
        )

    def may_be_cold(self, queue: QueueName) -> bool:
        """Returns whether to check the store for a queue that is not in memory. So only a
        destination with a backlog pays for that."""
        if not self.cold_queues:
            return False
        counters = self.counters.get(destination_of(queue))
        return counters is not None and counters.cold != 0

    def tenant_backlog(self, subject: Subject) -> Backlog:
        """Returns a tenant's backlog, leased messages included."""
        tenant = self.tenants.get(subject)
        if tenant is not None:
            return tenant.messages, tenant.size
        if not self._may_lack_tenants() or (value := self._view.get(rows.TENANT + subject)) is None:
            return 0, 0
        row = rows.decode_row(rows.TenantRow, value)
        return row.messages, row.size

    def messages_of(self, subjects: list[Subject]) -> dict[Subject, int]:
        """Returns how many messages wait or are leased, for those of many tenants that have
        some."""
        known = self.tenants
        found = {
            subject: known[subject].messages
            for subject in subjects
            if subject in known and known[subject].messages
        }
        if self._may_lack_tenants():
            cold = [subject for subject in subjects if subject not in known]
            for subject, value in zip(
                cold, self._view.get_many([rows.TENANT + subject for subject in cold]), strict=True
            ):
                if value is not None:
                    found[subject] = rows.decode_row(rows.TenantRow, value).messages
        return found

    def top_tenants(self, destination: DestinationName, limit: int) -> list[TenantBacklog]:
        """Returns (messages, bytes, subject) of the destination's tenants with the most messages.
        Checks every tenant."""
        best = heapq.nlargest(limit, self.tenants_after(destination, b"", None)[0])
        for _, _, subject in best:
            check_subject(subject)
        return best

    def tenants_after(
        self, destination: DestinationName, after: bytes, limit: int | None
    ) -> tuple[list[TenantBacklog], bytes]:
        """Returns the backlogs of a destination's next tenants after a subject, unsorted.

        `limit` bounds the rows that are read. Their names are not checked. Also returns the subject
        to go on after, which is empty at the end.
        """
        prefix = prefix_of(destination)
        start = max(prefix, just_after(after))
        found = {}
        last = Subject(b"")
        for key, value in self._view.scan(
            rows.TENANT + start, rows.prefix_end(rows.TENANT + prefix), limit
        ):
            row = rows.decode_row(rows.TenantRow, value)
            last = Subject(key[1:])
            found[last] = (row.messages, row.size, last)
        if len(found) != limit:
            last = Subject(b"")
        end = just_after(last) if last else rows.prefix_end(prefix)
        # What is in memory is newer than the rows, and replaces them.
        for subject, tenant in self.tenants.items():
            if start <= subject < end:
                found[subject] = (tenant.messages, tenant.size, subject)
        return [
            (messages, size, subject) for messages, size, subject in found.values() if messages
        ], last


def _row_of(counters: Counters) -> rows.StatsRow:
    row = rows.StatsRow(
        rows.VERSION,
        counters.queues,
        counters.messages,
        counters.dead,
        counters.enqueued,
        counters.acked,
        counters.dead_lettered,
        counters.retried,
        counters.expired,
        counters.size,
        counters.ttl_expired,
        counters.purged,
        counters.redriven,
        counters.discarded,
        counters.deduplicated,
        counters.overflowed,
    )
    return rows.with_evicted(row, counters.evicted) if counters.evicted else row
