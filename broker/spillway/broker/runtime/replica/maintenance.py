"""Proposes what changes a shard's queues without a lease.

That is a trim, which removes a queue's first messages because they are expired, unwanted or, in the
outbox, copied. And it is what operators ask for: an action on a queue's head, a purge or a redrive.
All of it shares entries with traffic, a limited amount at a time. The caller must wake the shard.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from spillway.broker.core import entry as e
from spillway.broker.core.entry import HeadAction, HeadsEntry, Trim
from spillway.broker.core.policy import Policy
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import (
    OUTBOX,
    DestinationName,
    QueueName,
    Subject,
    destination_of,
    prefix_of,
)
from spillway.broker.core.shard import Effects, Shard
from spillway.broker.core.urgency import NEXT_ROUND, NONE, NOW, Urgency
from spillway.broker.runtime.replica.entry_source import (
    EntrySource,
    Proposal,
    complete_waiter,
    fail_waiters,
)
from spillway.broker.runtime.replica.expiry_search import ExpirySearch

# These limits keep an entry small and quick to apply. What exceeds them waits for the next entry.
TRIMS_PER_ENTRY_MAX = 256
# This bounds the messages of one trim, and also those of an entry's trims that need a label.
TRIM_MESSAGES_MAX = 1024
HEADS_PER_ENTRY_MAX = 256
PURGES_PER_ENTRY_MAX = 256  # queues
REDRIVES_PER_ENTRY_MAX = 512  # dead letters
# This bounds the bodies that one entry redrives, because applying it reads them all.
REDRIVE_BYTES_MAX = 1 << 20
DEAD_PURGES_PER_ENTRY_MAX = 512
# The scan for expired messages opens at most this many queues of a shard in a second.
SWEEP_QUEUES_MAX = 512


class _EntryWaiters:
    """The callers that wait for the entry in flight, in the order of their operations in it."""

    __slots__ = ("dead_purges", "heads", "purges", "redrives")

    def __init__(self) -> None:
        self.heads: list[asyncio.Future[bool]] = []
        self.purges: list[asyncio.Future[int]] = []
        self.redrives: list[asyncio.Future[bool]] = []
        self.dead_purges: list[asyncio.Future[None]] = []


class ExpiryScan:
    """Remembers where to scan for expired messages. It belongs to the replica, and outlasts a
    term."""

    def __init__(self) -> None:
        self.destinations: dict[DestinationName, None] = {}
        """The destinations that got messages with a time to live of their own."""
        self.positions: dict[DestinationName, bytes] = {}
        """For each destination, the queue at which the scan goes on."""


class PendingMaintenance(EntrySource):
    """Collects one leader's maintenance, and gives each caller its result.

    A queue with a pending trim is reserved by `Queue.granting`, so that nothing leases or trims the
    same messages meanwhile.
    """

    def __init__(
        self,
        state: Shard,
        leads: Callable[[], bool],
        policy: Callable[[DestinationName], Policy],
        logs: Callable[[DestinationName], bool],
        ttl_destinations: Callable[[], Iterable[DestinationName]],
        expiry_scan: ExpiryScan,
        outbox_trimmed: Callable[[], None],
    ) -> None:
        """
        Args:
            state: the shard's state machine.
            leads: returns whether this node still leads the shard.
            policy: returns the policy of a destination.
            logs: returns whether a destination keeps a delivery log.
            ttl_destinations: returns the destinations whose policy has a time to live.
            expiry_scan: what earlier terms of this replica know of expiring messages.
            outbox_trimmed: is called when an entry has shortened the outbox.
        """
        self._state = state
        self._leads = leads
        self._policy = policy
        self._logs = logs
        self._ttl_destinations = ttl_destinations
        self._sweep_at = expiry_scan.positions
        self.expiring = expiry_scan.destinations
        self._search = ExpirySearch(state)
        self._outbox_trimmed = outbox_trimmed

        self._in_flight: _EntryWaiters | None = None
        self._trims: list[Trim] = []
        self._outbox_trim: Trim | None = None
        self._overflows: list[tuple[Subject, int]] = []
        self._heads: list[tuple[HeadAction, asyncio.Future[bool]]] = []
        self._purges: list[tuple[QueueName, asyncio.Future[int]]] = []
        # Each request has the arguments of `redrive`.
        self._redrives: list[tuple[tuple[bytes, int, bool], asyncio.Future[bool]]] = []
        # Each request has a row's key, and whether that is an eviction.
        self._dead_purges: list[tuple[tuple[bytes, bool], asyncio.Future[None]]] = []
        self._new_dead_bytes: dict[Subject, int] = {}

    def urgency(self) -> Urgency:
        if self._trims or self._heads or self._purges or self._redrives or self._dead_purges:
            return NOW
        return NONE if self._outbox_trim is None else NEXT_ROUND

    def abort(self) -> None:
        requests: list[tuple[Any, asyncio.Future[Any]]] = [
            *self._heads,
            *self._purges,
            *self._redrives,
            *self._dead_purges,
        ]
        fail_waiters([waiter for _, waiter in requests])

    # What is asked for

    def trim(self, queue: Queue, policy: Policy, now: int) -> bool:
        """Proposes to remove the messages at the head of an unleased queue whose time has passed.
        Returns whether there are any."""
        ttl = policy.ttl_ms
        count = last = 0
        for message in queue.front[:TRIM_MESSAGES_MAX]:
            if not (0 < message.expire_ms <= now or 0 < ttl <= now - message.enqueue_ms):
                break
            count += 1
            last = message.sequence
        if not count:
            return False
        queue.granting = True
        self._trims.append(
            Trim(
                queue.key,
                count,
                last,
                e.GONE if policy.discard else e.DEAD,
                "its time to live has passed",
            )
        )
        return True

    def filter_out(self, queue: Queue, count: int, fate: int) -> None:
        """Proposes to remove the first messages of an unleased queue, which its tenant does not
        want. `fate` says why: FILTERED, NOT_CHOSEN or FILTER_FAILED."""
        queue.granting = True
        self._trims.append(Trim(queue.key, count, queue.front[count - 1].sequence, fate, ""))

    def shed(self, queue: Queue, count: int, dead: bool) -> None:
        """Proposes to make dead letters of the first messages of an unleased queue, or to discard
        them, as its tenant is disabled."""
        queue.granting = True
        fate = e.SHED_DEAD if dead else e.SHED_GONE
        self._trims.append(
            Trim(
                queue.key,
                count,
                queue.front[count - 1].sequence,
                fate,
                "the tenant is disabled, as its endpoint is dead",
            )
        )

    def copied(self, count: int, last: int, overflows: list[tuple[Subject, int]]) -> None:
        """Proposes to remove the first messages of the outbox, as all their copies are stored.

        `overflows` says how many copies each subject did not get because it was over its storage
        quota.
        """
        self._outbox_trim = Trim(OUTBOX, count, last, e.DONE, "")
        self._overflows = overflows

    def treat_head(self, head: HeadAction) -> asyncio.Future[bool]:
        """Does what an operator wants with the head of a queue. The result is False if that is
        leased, or another message by now."""
        return self._submit(self._heads, head)

    def purge(self, name: QueueName) -> asyncio.Future[int]:
        """Removes a queue's messages. The result is how many there were."""
        return self._submit(self._purges, name)

    def redrive(self, key: bytes, size: int, marked: bool = False) -> asyncio.Future[bool]:
        """Puts a dead letter of `size` bytes back into its queue. The result is False if the queue
        is leased just now, or the dead letter is gone. With `marked`, the message gets the header
        spillway-redriven."""
        return self._submit(self._redrives, (key, size, marked))

    def purge_dead(self, key: bytes) -> asyncio.Future[None]:
        """Removes a dead letter."""
        return self._submit(self._dead_purges, (key, False))

    def evict_dead(self, key: bytes) -> asyncio.Future[None]:
        """Removes a dead letter, and counts it as evicted. Needs the feature level EVICTIONS."""
        return self._submit(self._dead_purges, (key, True))

    def take_new_dead_bytes(self) -> dict[Subject, int]:
        """Returns the bytes of each tenant's dead letters that were made since the last call."""
        taken, self._new_dead_bytes = self._new_dead_bytes, {}
        return taken

    def _submit[Request, Result](
        self, waiting: list[tuple[Request, asyncio.Future[Result]]], request: Request
    ) -> asyncio.Future[Result]:
        future: asyncio.Future[Result] = asyncio.get_running_loop().create_future()
        if self._leads():
            waiting.append((request, future))
        else:
            fail_waiters([future])
        return future

    @property
    def needs_sweep(self) -> bool:
        """Whether any message may have a time to live of its own."""
        return bool(self.expiring) or not self._search.is_done

    def sweep(self, now: int) -> bool:
        """Scans for messages whose time has passed in some queues of destinations with a time to
        live. Returns whether there are any.

        Otherwise they would go only when their queue is picked, and that does not happen while its
        breaker is tripped or its head waits.
        """
        state = self._state
        queues_left = SWEEP_QUEUES_MAX
        found = False
        self.expiring.update(dict.fromkeys(self._search.step(now)))

        for destination in dict.fromkeys((*self._ttl_destinations(), *self.expiring)):
            counters = state.counters.get(destination)
            if counters is None or not counters.queues:
                self.expiring.pop(destination, None)
                continue

            policy = self._policy(destination)
            names = state.queue_names(
                prefix_of(destination), self._sweep_at.get(destination, b""), queues_left
            )
            if len(names) == queues_left:
                self._sweep_at[destination] = names[-1]
            else:
                self._sweep_at.pop(destination, None)

            for name in names:
                queue = state.open(name)
                if queue is not None and not queue.token and not queue.granting:
                    # `trim` sees only messages in memory, so a cold queue would never expire here.
                    state.ensure(queue, 1)
                    if self.trim(queue, policy, now):
                        found = True

            queues_left -= len(names)
            if queues_left <= 0:
                break
        return found

    # Entries

    def fill(self, proposal: Proposal) -> None:
        if self.urgency() == NONE:
            return
        entry = proposal.entry
        waiters = self._in_flight = _EntryWaiters()
        entry.trims = []
        labels = 0
        for trim in self._trims[:TRIMS_PER_ENTRY_MAX]:
            labels += trim.count * self._logs(destination_of(trim.queue))
            if labels > TRIM_MESSAGES_MAX:  # each takes a label in the entry
                break
            entry.trims.append(trim)
        del self._trims[: len(entry.trims)]
        if self._outbox_trim is not None:
            entry.trims.append(self._outbox_trim)
            # Replicas count these as skipped copies, of which `jobs.skipped_copies` notifies.
            entry.overflows = self._overflows
            self._outbox_trim = None
            self._overflows = []

        for head, treated in self._heads[:HEADS_PER_ENTRY_MAX]:
            entry.heads.append(head)
            waiters.heads.append(treated)
        del self._heads[:HEADS_PER_ENTRY_MAX]

        for name, purge in self._purges[:PURGES_PER_ENTRY_MAX]:
            entry.purges.append(name)
            waiters.purges.append(purge)
        del self._purges[:PURGES_PER_ENTRY_MAX]

        size = taken = 0
        for (key, length, marked), redrive in self._redrives[:REDRIVES_PER_ENTRY_MAX]:
            size += length
            if taken and size > REDRIVE_BYTES_MAX:
                break
            # Replicas add the header spillway-redriven to the redrives at these positions.
            if marked:
                proposal.notes().marked.append(taken)
            taken += 1
            entry.redrives.append(key)
            waiters.redrives.append(redrive)
        del self._redrives[:taken]

        for (key, evicted), dead_purge in self._dead_purges[:DEAD_PURGES_PER_ENTRY_MAX]:
            if evicted:
                proposal.notes().evicted.append(len(entry.dead_purges))
            entry.dead_purges.append(key)
            waiters.dead_purges.append(dead_purge)
        del self._dead_purges[:DEAD_PURGES_PER_ENTRY_MAX]

    def applied(self, entry: HeadsEntry, effects: Effects) -> None:
        for subject, size in effects.dead_bytes:
            self._new_dead_bytes[subject] = self._new_dead_bytes.get(subject, 0) + size
        waiters = self._in_flight
        if waiters is None:
            return
        self._in_flight = None
        trimmed_outbox = False
        for trim, done in zip(entry.trims, effects.trimmed, strict=True):
            if trim.queue == OUTBOX:
                trimmed_outbox = True
                continue
            queue = self._state.queues.get(trim.queue)
            if queue is not None:
                # `leasing.runs` gives no lease of a reserved queue, and applying a trim does not
                # end the reservation.
                queue.granting = False
                # A trim that was refused has not made its queue ready, so the scheduler must get it
                # back here. A leased queue becomes ready when its lease ends. `SchedulerFeed` reads
                # `effects.ready` after this.
                if not done and not queue.token:
                    effects.ready.append(trim.queue)
        for treated, done in zip(waiters.heads, effects.heads, strict=True):
            complete_waiter(treated, done)
        for purge, count in zip(waiters.purges, effects.purged, strict=True):
            complete_waiter(purge, count)
        for redrive, redriven in zip(waiters.redrives, effects.redriven, strict=True):
            complete_waiter(redrive, redriven)
        for dead_purge in waiters.dead_purges:
            complete_waiter(dead_purge, None)
        # The copier proposes no further removal until it hears of this one.
        if trimmed_outbox:
            self._outbox_trimmed()

    def lost(self, entry: HeadsEntry) -> None:
        waiters = self._in_flight
        if waiters is not None:
            fail_waiters([*waiters.heads, *waiters.purges, *waiters.redrives, *waiters.dead_purges])

    def note_expiring(self, name: QueueName) -> None:
        """Notes that a message with a time to live of its own went into a queue.

        `jobs.upkeep` then has `sweep` scan its destination. Otherwise the message would expire only
        when its queue is picked.
        """
        self.expiring[destination_of(name)] = None
