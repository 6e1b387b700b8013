"""Tracks the leases of a shard that are out, and ends those whose deadline has passed.

A lease expires only through an entry, so that all replicas agree. Without that, the queue of a
consumer that has died would stay leased for ever. `core.suspects` says when that counts as an
attempt.
"""

from __future__ import annotations

from typing import NamedTuple

from spillway.broker.core import entry as e
from spillway.broker.core import features
from spillway.broker.core.entry import HeadsEntry
from spillway.broker.core.policy import dead_reason
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import destination_of
from spillway.broker.core.scheduler import Pick, Scheduler
from spillway.broker.core.shard import Effects, Shard
from spillway.broker.core.suspects import Suspects
from spillway.broker.core.urgency import NONE, NOW, Urgency
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.entry_source import EntrySource, Proposal
from spillway.broker.runtime.requests.lease_buffers import isolates

# All leases of a dead consumer expire together. This keeps their entries within Raft's limit.
EXPIRES_PER_ENTRY_MAX = 1024
# The deadlines are rebuilt when the ended leases among them outnumber the live ones by this much.
ENDED_LISTED_MAX = 16_384


class _Expiry(NamedTuple):
    """The messages of an expired lease, by their sequences, and for how many attempts it counts."""

    first: int
    last: int
    attempts: int


class LeaseTracker(EntrySource):
    """Knows the pick and the deadline of each lease, during one term of a shard's leader."""

    def __init__(self, state: Shard, context: Context, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._state = state
        self._context = context
        self.picks: dict[int, Pick] = {}
        """What the scheduler charged, by fencing token."""
        self.inherited = {token: queue.consumer for token, queue in state.leases.items()}
        """The consumers of the leases that earlier leaders have granted, which have no pick."""
        self.expired: list[e.Expire] = []
        """Leases that the next entry should end."""
        self.suspects = Suspects()
        # What is known of those leases, by token, until their entry is applied.
        self._expiries: dict[int, _Expiry] = {}
        # Fencing tokens by the second of their deadline. Ended leases stay in it, so a settlement
        # costs nothing here.
        self._by_second: dict[int, list[int]] = {}
        self._listed = 0  # how many tokens are in there, at most
        self._rebuild_deadlines()  # begins with the leases that earlier leaders have granted

    def urgency(self) -> Urgency:
        return NOW if self.expired else NONE

    def fill(self, proposal: Proposal) -> None:
        if self.expired:
            proposal.entry.expires = self.expired[:EXPIRES_PER_ENTRY_MAX]
            del self.expired[:EXPIRES_PER_ENTRY_MAX]
            for expire in proposal.entry.expires:
                if (attempts := self._expiries[expire.token].attempts) != 1:
                    proposal.notes().expiry_attempts[expire.token] = attempts

    def abort(self) -> None:
        # The leases go on, but this process will not hear how they end. Without this, they would
        # count against the limits of their tenants and destinations here for ever.
        for pick in self.picks.values():
            self._scheduler.settled(pick, self._context.now_ms(), None)

    def _rebuild_deadlines(self) -> None:
        self._by_second.clear()
        self._listed = len(self._state.leases)
        for token, queue in self._state.leases.items():
            self._by_second.setdefault(queue.deadline // 1000, []).append(token)

    def granted(self, queue: Queue, pick: Pick) -> None:
        """Notes a new lease."""
        token = queue.token
        # `SchedulerFeed` returns the pick to the scheduler when the lease ends, which frees its
        # room under the limits, and resets the breaker after a successful probe.
        self.picks[token] = pick
        second = queue.deadline // 1000
        bucket = self._by_second.get(second)
        if bucket is None:
            self._by_second[second] = [token]
        else:
            bucket.append(token)
        self._listed += 1

    def applied(self, entry: HeadsEntry, effects: Effects) -> None:
        """Remembers which messages have expired. Forgets ended leases if there are too many: a
        lease may be granted for hours and end after a millisecond."""
        if entry.expires:
            self._note_expiries(entry.expires, effects)
        if self._listed > 2 * len(self._state.leases) + ENDED_LISTED_MAX:
            self._rebuild_deadlines()

    def _note_expiries(self, expires: list[e.Expire], effects: Effects) -> None:
        ended = {token: name for token, name, how in effects.ended_leases if how == e.EXPIRED}
        for expire in expires:
            first, last, attempts = self._expiries.pop(expire.token)
            name = ended.get(expire.token)
            if name is None:
                continue  # It was settled or extended just in time.
            if not attempts:
                self.suspects.spare(name, first, last)
                continue
            self.suspects.blame(name, first)
            if expire.fate != e.KEEP:
                self.suspects.clear(name, first)  # It starts anew if it is redriven.

    @property
    def watched(self) -> bool:
        """Whether `expire_due` has anything to check.

        `jobs.upkeep` may skip the shard while this is false.
        """
        return bool(self._by_second)

    def expire_due(self, now: int, count_max: int) -> int:
        """Proposes to end up to `count_max` expired leases, and returns their number."""
        second = now // 1000
        count = 0
        for bucket in [listed for listed in self._by_second if listed < second]:
            tokens = self._by_second.pop(bucket)
            for i, token in enumerate(tokens):
                if count == count_max:
                    self._by_second[bucket] = tokens[i:]
                    return count
                queue = self._state.leases.get(token)
                if queue is None:
                    continue
                # The consumer has extended the lease.
                if queue.deadline > now:
                    self._by_second.setdefault(queue.deadline // 1000, []).append(token)
                    continue
                if token not in self._expiries:
                    self.expired.append(self._end_of(token, queue, now))
                # An extension may be applied before this expiry, so the lease stays listed until it
                # is gone.
                self._by_second.setdefault(second + 1, []).append(token)
                count += 1
        return count

    def _end_of(self, token: int, queue: Queue, now: int) -> e.Expire:
        """Returns what an expired lease does with the message at its head: the policy decides."""
        policy = self._context.policy(destination_of(queue.key))
        # The run may be cold, as after a restart, and `front` is empty then.
        unsettled = queue.lease_size - queue.lease_acked
        self._state.ensure(queue, unsettled)
        head = queue.front[0]
        attempts = self._attempts_of(token, queue)
        self._expiries[token] = _Expiry(
            head.sequence, queue.front[unsettled - 1].sequence, attempts
        )
        age_ms = now - max(head.enqueue_ms, queue.quarantine_ended_ms)
        dead = dead_reason(policy, queue.attempts + attempts, age_ms) if attempts else None
        if dead is None or (queue.quarantine is not None and queue.quarantine.expiries_left):
            return e.Expire(token, e.KEEP, 0, "")
        return e.Expire(token, e.GONE if policy.discard else e.DEAD, 0, dead)

    def _attempts_of(self, token: int, queue: Queue) -> int:
        """Returns for how many attempts of its first message an expired lease counts."""
        if not isolates(queue.consumer) or not self._context.feature(features.EXPIRY_ATTEMPTS):
            return 1
        pick = self.picks.get(token)
        if pick is None or not pick.accountable:
            return 0
        return 1 + self.suspects.uncounted(queue.key, queue.front[0].sequence)

    def is_suspect(self, queue: Queue) -> bool:
        """Returns whether a queue's first message must be handled alone."""
        if queue.key not in self.suspects.queues:
            return False
        self._state.ensure(queue, 1)
        return self.suspects.has(queue.key, queue.front[0].sequence)
