"""Proposes what replicas cannot work out for themselves when they count usage; see
`core.shard.hub.metering`.

That is which tenants are additional endpoints and which destinations are warehouses, since replicas
read no policies, and the hourly measurement of storage, since their rows differ.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge

from spillway.broker.core import rows
from spillway.broker.core.entry import HeadsEntry, StorageSample
from spillway.broker.core.erasure import Remove
from spillway.broker.core.policy import owner_subject
from spillway.broker.core.queue_names import (
    DestinationName,
    QueueName,
    Subject,
    destination_of,
    end_of,
    is_internal,
    join_subject,
    tenant_of,
)
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.counts import HOUR_MS
from spillway.broker.core.shard.hub.tally import NOTIFICATIONS_NAME
from spillway.broker.core.urgency import NEXT_ROUND, NONE, Urgency
from spillway.broker.core.view import View
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.entry_source import EntrySource, Proposal
from spillway.contract.endpoints import may_be_endpoint

# Each takes a few reads, which delay the entry's other work.
SUBJECTS_PER_ENTRY = 16


class UsageNotes(EntrySource):
    """Adds the notes about usage to the entries of one shard."""

    def __init__(self, state: Shard, context: Context) -> None:
        self._state = state
        self._context = context
        self._hour = 0  # the last one for which `sweep` has decided whether to measure
        self._measuring = False

    def sweep(self, now: int) -> bool:
        """Begins to measure storage if that is due. Returns whether it needs an entry."""
        metering = self._state.metering
        hour = now // HOUR_MS
        if metering.sampled_to:  # also if an earlier leader has begun it
            self._measuring = True
        elif hour != self._hour:
            self._hour = hour
            self._measuring = hour > metering.sampled_hour and self._state.message_bytes() > 0
        return self._measuring

    def urgency(self) -> Urgency:
        return NEXT_ROUND if self._measuring else NONE

    def abort(self) -> None:
        """Does nothing, as the next leader goes on from the shard's state."""

    def fill(self, proposal: Proposal) -> None:
        self._note_destinations(proposal)
        # The shard may have given up the measurement meanwhile, because a clock was corrected.
        if self._measuring and not self._state.metering.sampled_to:
            self._measuring = self._hour > self._state.metering.sampled_hour
        if self._measuring:
            sample = self._next_sample()
            proposal.notes().storage = sample
            self._measuring = bool(sample.last)

    def _note_destinations(self, proposal: Proposal) -> None:
        """Says which of an entry's destinations have additional endpoints, and which are
        warehouses."""
        entry, context = proposal.entry, self._context
        # An entry that only stores or leases messages needs no note, so the search is skipped.
        if not (entry.settles or entry.purges or entry.trims) and entry.notes is None:
            return

        subjects: set[Subject] = set()
        for settle in entry.settles:
            if (queue := self._state.leases.get(settle.token)) is not None:
                subjects.add(queue.tenant.subject)
        synced = [] if entry.notes is None else [sync.subject for sync in entry.notes.syncs]
        with_endpoints = {
            destination_of(subject)
            for subject in subjects.union(synced)
            if may_be_endpoint(subject)
            and context.policy(destination_of(subject)).tenant_endpoints_max
        }
        if with_endpoints:
            proposal.notes().with_endpoints = sorted(with_endpoints)

        emptied: set[DestinationName] = {destination_of(subject) for subject in subjects}
        emptied.update([destination_of(name) for name in _removed_without_lease(entry)])
        if warehouses := [name for name in emptied if context.is_warehouse(name.decode())]:
            proposal.notes().warehouses = sorted(warehouses)
        unbilled = [
            subject
            for subject in subjects
            if context.has_only_notifications(subject)
            or context.is_overflow(destination_of(subject).decode())
        ]
        if unbilled:
            proposal.notes().unbilled = sorted(unbilled)

    def _next_sample(self) -> StorageSample:
        """Measures the next tenants. They are found by their rows, so one that has had nothing
        until a few seconds ago is missed."""
        state = self._state
        after = Subject(state.metering.sampled_to)
        subjects: list[Subject] = []
        kinds = (rows.TENANT, rows.DEAD, rows.RETAINED_TENANT, rows.RETAINED_SIZE)
        for subject in merge(
            state.retained.resident_after(after, SUBJECTS_PER_ENTRY),
            *[_subjects_with(state.view, kind, after) for kind in kinds],
        ):
            if subject not in subjects:
                subjects.append(subject)
                if len(subjects) == SUBJECTS_PER_ENTRY:
                    break

        sizes: dict[bytes, int] = {}
        for subject in subjects:
            destination = destination_of(subject)
            # The copies in holding queues already count at their destinations.
            if is_internal(subject) or destination == NOTIFICATIONS_NAME:
                continue
            # While a warehouse is down, its sync messages pile up. They are not the tenant's data.
            if self._context.is_warehouse(destination.decode()):
                continue
            if size := sum(state.stored_bytes(subject)) + state.retained.size(subject):
                owner = tenant_of(owner_subject(self._context.policy(destination), subject))
                sizes[owner] = sizes.get(owner, 0) + size
        hour = state.metering.sampled_hour if after else self._hour
        last = subjects[-1] if len(subjects) == SUBJECTS_PER_ENTRY else b""
        return StorageSample(hour * HOUR_MS, sizes, last)


def _removed_without_lease(entry: HeadsEntry) -> list[QueueName]:
    """Returns the queues that an entry trims, purges or erases. It adds those of the records that
    are no usage, because an erasure may still keep them out."""
    names = entry.purges + [trim.queue for trim in entry.trims]
    if entry.notes is not None:
        for step in entry.notes.erasures:
            if isinstance(step, Remove):
                names += step.queues
        for position in entry.notes.replays:
            names += entry.enqueues[position].queues[:1]
    return names


def _subjects_with(view: View, kind: bytes, after: Subject) -> Iterator[Subject]:
    """Yields the tenants' subjects that have rows of a kind, in order, with one seek for each."""
    while found := list(view.scan(kind + end_of(after), rows.prefix_end(kind), 1)):
        name = Subject(found[0][0][len(kind) :])
        after = join_subject(destination_of(name), tenant_of(name))
        yield after
