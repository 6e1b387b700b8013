"""Takes the leases that the scheduler has picked through a shard's log, and sends them out.

A consumer gets a lease only after its entry is committed. Otherwise the next leader might not know
of it, and lease the same messages to a second consumer.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from spillway.broker.core.entry import Grant, HeadsEntry
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import DestinationName, QueueName
from spillway.broker.core.scheduler import Pick
from spillway.broker.core.shard import Effects, Shard
from spillway.broker.core.urgency import NONE, NOW, Urgency
from spillway.broker.runtime.replica.bundle import Bundle
from spillway.broker.runtime.replica.entry_source import EntrySource, Proposal
from spillway.broker.runtime.replica.leases import LeaseTracker
from spillway.broker.runtime.replica.process_parts import ProcessParts
from spillway.broker.runtime.replica.settlements import PendingSettlements, is_awaited
from spillway.broker.runtime.requests.lease_buffers import LeaseBuffer
from spillway.broker.runtime.requests.lease_frames import (
    AWAITED_FIELD,
    MERGES_FIELD,
    PROBE_FIELDS,
    SKIPS_PICKUP_FIELD,
    SUSPECT_FIELD,
    extend_run,
    run_parts,
)
from spillway.broker.runtime.requests.tracing import TracedLeases

# The share of grants in one entry. The shares of all sources add up to Raft's limit for an entry.
GRANTS_BYTES_MAX: Final = 224 << 10
# Upper bound of an encoded grant, without its queue's name.
GRANT_BYTES: Final = 128


class PendingGrant:
    """A lease that is picked and not yet proposed."""

    __slots__ = ("deadline_ms", "messages", "pick")

    def __init__(self, pick: Pick, messages: int, deadline_ms: int) -> None:
        self.pick = pick
        self.messages = messages
        self.deadline_ms = deadline_ms


class PendingGrants(EntrySource):
    """Keeps picks until they become leases. One that does not gives its consumer's credit back."""

    def __init__(
        self,
        number: int,
        state: Shard,
        process: ProcessParts,
        leases: LeaseTracker,
        settlements: PendingSettlements,
        traced: TracedLeases,
    ) -> None:
        self._number = number
        self._state = state
        self._context = process.context
        self._scheduler = process.scheduler
        self._leases = leases
        self._settlements = settlements
        self._traced = traced
        self._pending: list[PendingGrant] = []
        self._in_flight: list[Pick] = []
        # The destinations that were found to have no field rules, while one entry is applied.
        self._without_rules: set[DestinationName] = set()

    def add(self, pick: Pick, messages: int, deadline_ms: int) -> None:
        """Proposes a lease of the first messages of a picked queue."""
        self._pending.append(PendingGrant(pick, messages, deadline_ms))

    def urgency(self) -> Urgency:
        return NOW if self._pending else NONE

    def fill(self, proposal: Proposal) -> None:
        """Moves as many picks as fit into the leader's next entry, as grants."""
        if not self._pending:
            return
        grants = proposal.entry.grants
        # An entry has the name of each consumer once, and its grants refer to that by position.
        consumers: dict[str, int] = {}
        room = GRANTS_BYTES_MAX
        for pending in self._pending:
            pick = pending.pick
            room -= GRANT_BYTES + len(pick.queue)
            if room < 0:
                break
            # The name is stored with the lease, so that `Granter.release_lost` finds it when the
            # consumer reconnects.
            consumer = consumers.setdefault(pick.consumer.session, len(consumers))
            grants.append(Grant(pick.queue, pending.messages, pending.deadline_ms, consumer))
            self._in_flight.append(pick)
        del self._pending[: len(grants)]
        proposal.entry.consumers = list(consumers)

    def applied(self, entry: HeadsEntry, effects: Effects) -> None:
        """Sends the leases of the entry that was last filled, now that it is committed."""
        picks = self._in_flight
        self._in_flight = []
        self._without_rules.clear()
        for i, queue in enumerate(effects.granted):
            pick = picks[i]
            if queue is not None:
                # Without this, the lease would not expire, and the scheduler would never hear of
                # its end.
                self._leases.granted(queue, pick)
                if reason := self._would_ignore(pick, queue):
                    self._withhold(pick, queue, reason)
                # The lease is committed, so without a release its queue would be blocked until it
                # expires.
                elif not self.deliver(pick, queue):
                    self._settlements.release(queue.token)
                continue

            # The shard has refused the grant, for example because it stored fewer messages than
            # were predicted. The pick took the queue from the scheduler, which must get it back.
            self._return_credit(pick)
            remaining = self._state.queues.get(pick.queue)
            if remaining is not None and not remaining.token:
                self._scheduler.add(pick.queue)

    def _would_ignore(self, pick: Pick, queue: Queue) -> str:
        """Returns a reason if a consumer would not learn of a tracking plan or of field rules."""
        sink = pick.consumer.sink
        if not isinstance(sink, LeaseBuffer) or sink.endpoints:
            return ""
        destination = queue.counters.name
        if not pick.endpoint and destination in self._without_rules:
            return ""
        reason = self._context.reason_to_withhold(destination.decode(), pick.endpoint)
        if not reason:
            self._without_rules.add(destination)
        return reason

    def _withhold(self, pick: Pick, queue: Queue, reason: str) -> None:
        """Trips the circuit breaker of a lease's tenant, and lets the consumer use its credit for
        other tenants."""
        self._settlements.release(queue.token, reason)
        self._scheduler.credit(pick.consumer, pick.credit, pick.bytes)
        if isinstance(pick.bundle, Bundle):
            pick.bundle.count_one()

    def reserve_stored(self, predicted: Container[QueueName]) -> None:
        """Reserves the queues that were picked before they existed, so that none is picked
        twice.

        The leader predicts which queues an entry will create, so that the same entry can lease
        them. A pick that was left out of that entry still waits here.
        """
        for pending in self._pending:
            if pending.pick.queue in predicted:
                queue = self._state.queues.get(pending.pick.queue)
                if queue is not None:
                    queue.granting = True

    def lost(self, entry: HeadsEntry) -> None:
        """Undoes the picks of the entry that is in flight when the leader's term ends."""
        for pick in self._in_flight:
            self._return_credit(pick)

    def abort(self) -> None:
        """Undoes the picks that were never proposed, when the leader's term ends.

        The scheduler outlives the term. This object does not, so its lists need no clearing.
        """
        for pending in self._pending:
            self._return_credit(pending.pick)

    def _return_credit(self, pick: Pick) -> None:
        """Undoes what the scheduler has charged for a pick that became no lease."""
        # `settled` frees the pick's room under the limits on leases, and ends a probe. None keeps
        # it from counting as a success or a failure. Only `credit` lets the consumer get another
        # lease in its place.
        self._scheduler.settled(pick, self._context.now_ms(), None)
        self._scheduler.credit(pick.consumer, pick.credit, pick.bytes)
        # A bundle is sent when all its leases are accounted for, so it must not wait for this one.
        if isinstance(pick.bundle, Bundle):
            pick.bundle.count_one()

    def deliver(self, pick: Pick, queue: Queue) -> bool:
        """Sends a lease. Returns False if its consumer is gone, or has withdrawn its credit."""
        sink = pick.consumer.sink
        if (
            not isinstance(sink, LeaseBuffer)
            or sink.closed
            or (sink.admit is not None and not sink.admit(pick.credit, pick.bytes))
        ):
            # The bundle's other leases are sent or released only when this one is accounted for.
            if isinstance(pick.bundle, Bundle):
                pick.bundle.count_one()
            return False

        state = self._state
        # Some of the leased messages may be cold. The consumer would get only a part of its run,
        # and could never settle the rest.
        if len(queue.front) < queue.lease_size:
            state.ensure(queue, queue.lease_size)
        messages = queue.front[: queue.lease_size]
        if sink.taker is not None:
            # A Receive call in this process takes the messages as they are, without a frame.
            sink.taker.take_local(self._number, queue, messages)
        else:
            # The revision lets a dispatcher notice that its settings of the destination are old.
            # `sink.endpoints` says that the consumer gets each run with its tenant's endpoint.
            revision = self._context.revision_of(queue.counters.name) if sink.endpoints else 0
            flags = b""
            if pick.group.on_demand and is_awaited(pick, queue):
                flags = PROBE_FIELDS if pick.probe else AWAITED_FIELD
            elif pick.consumer.isolates:
                if queue.count > queue.lease_size:
                    flags = AWAITED_FIELD
                if self._leases.is_suspect(queue):
                    flags += SUSPECT_FIELD
            if pick.merges:
                flags += MERGES_FIELD
            elif pick.skips_pickup:
                flags += SKIPS_PICKUP_FIELD
            parts, size = run_parts(
                self._number, queue, messages, state.now_ms, state.uid_tags, revision, flags
            )
            if isinstance(pick.bundle, Bundle):
                pick.bundle.add(self._number, queue.token, parts, size)
            # The dispatcher learns the tenant's own URL and credentials from the run.
            elif pick.endpoint and sink.endpoints:
                sink.push(parts, size + extend_run(parts, size, pick.endpoint, 0))
            else:
                sink.push(parts, size)

        instruments = self._context.instruments
        if instruments.meters is not None:
            instruments.meters.count_lease(queue.counters, messages, queue.attempts, state.now_ms)
        if instruments.tracing is not None:
            instruments.tracing.delivered(self._number, self._traced, queue, messages)
        return True
