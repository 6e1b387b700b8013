"""Applies the grants of an entry, and the settlements and expiries that end leases.

The leader proposes these from what it has seen, and the state may have changed before they are
applied. So each is checked again here, and one that no longer fits changes nothing. `core.outcomes`
says what each outcome of a settlement does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable

from spillway.broker.core import drops, rows
from spillway.broker.core.bounds import check_time
from spillway.broker.core.diagnosis.history import History
from spillway.broker.core.diagnosis.last_failures import REASON_CHARACTERS_MAX, Failure, Failures
from spillway.broker.core.entry import (
    ACK,
    DISCARD,
    EXPIRED,
    EXTEND,
    GONE,
    HOLD,
    KEEP,
    REJECT,
    RELEASE,
    SKIP,
    VERSION_OF_ACCOUNTS,
    Expire,
    Grant,
    Settle,
)
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.outcomes import OUTCOMES
from spillway.broker.core.queue import Counters, Queue
from spillway.broker.core.queue_names import QueueName
from spillway.broker.core.row_values import Quarantine
from spillway.broker.core.shard.breakers import StoredBreakers
from spillway.broker.core.shard.dead_letters import DeadLetters
from spillway.broker.core.shard.deliveries import records
from spillway.broker.core.shard.deliveries.log import DeliveryLog
from spillway.broker.core.shard.effects import DISCARDED, FAILED, Effects, SettleStatus
from spillway.broker.core.shard.queues import Queues
from spillway.broker.core.shard.retained import RetainedMessages
from spillway.broker.core.view import View
from spillway.contract.ids import ARCHIVER_PREFIX
from spillway.contract.reasons import before_response, is_for_key

# A consumer repeats a settlement whose response was lost. For this many recent leases it then hears
# "already settled", and for older ones "stale".
SETTLED_MAX = 4_096
# The leader turns a consumer's REJECT into DISCARD if the destination keeps no dead letters.
REJECTIONS = (REJECT, DISCARD)


class Leases:
    """Grants and ends leases. It is no stored part, because `Queues` saves a lease with its queue.

    Invariants between entries:

    - `live` has exactly the queues with a token, each under that token. So a queue has at most one
      lease, which is what keeps its messages in order.
    - A leased queue is in memory.
    - A destination's `leases` and `leased` count its live leases and their unsettled messages.
    - Tokens come from the entry's index, so they grow and are never used twice.
    """

    def __init__(
        self,
        queues: Queues,
        dead_letters: DeadLetters,
        breakers: StoredBreakers,
        failures: Failures,
        retained: RetainedMessages,
        log: DeliveryLog,
    ) -> None:
        self.live: dict[int, Queue] = {}  # leased queues, by the fencing token of their lease
        self._queues = queues
        self._dead_letters = dead_letters
        self._breakers = breakers
        self._failures = failures
        self._retained = retained
        self._log = log
        # This is the same set, which each entry fills and clears in place.
        self._keeping = retained.keeping
        # Token -> (messages of the run that were acknowledged, first sequence that was not, and the
        # sequence and outcome of the settlement that ended the lease). In memory only.
        self.settled: dict[int, tuple[int, int, int, int]] = {}
        # Asking the dictionary for its oldest key would walk over all deleted ones.
        self._settled_order: deque[int] = deque()

    def load(self, view: View) -> None:
        """Loads the queues that are leased."""
        self.live.clear()
        self.settled.clear()
        self._settled_order.clear()
        for key, value in view.scan(rows.LEASE, rows.prefix_end(rows.LEASE)):
            name = QueueName(value)
            found = view.get(rows.QUEUE + name)
            queue = None if found is None else self._queues.restore(name, found)
            if queue is None or key != rows.lease_key(queue.token):
                raise CorruptEntry(f"a lease row names {name!r}, which does not have this lease")
            self.live[queue.token] = queue
            queue.counters.leases += 1
            queue.counters.leased += queue.lease_size - queue.lease_acked

    def check(self, destinations: Iterable[Counters]) -> None:
        """Asserts the invariants of the class. Changes nothing."""
        leased = [queue for queue in self._queues.memory.values() if queue.token]
        assert len(leased) == len(self.live), "the live leases are not those of the queues"
        runs: dict[bytes, list[int]] = {}
        for queue in leased:
            assert self.live.get(queue.token) is queue, f"the lease of {queue!r} is not live"
            runs.setdefault(queue.counters.name, []).append(queue.lease_size - queue.lease_acked)
        for counters in destinations:
            sizes = runs.get(counters.name, [])
            assert counters.leases == len(sizes) and counters.leased == sum(sizes), (
                f"the leases of {counters.name!r} are miscounted"
            )

    def grant_all(self, grants: list[Grant], consumers: list[str], effects: Effects) -> None:
        """Leases the first messages of queues, each with the next token. A queue that has a lease
        or fewer messages gets none.

        `PendingGrants` pairs `effects.granted` with its picks by position. So a refused grant must
        add None, or the later leases would go to the wrong consumers.
        """
        queues, granted = self._queues, effects.granted
        token = effects.base
        deadline = 0
        for grant in grants:
            token += 1
            try:
                consumer = consumers[grant.consumer]
            except IndexError:
                raise CorruptEntry(
                    f"a grant is for consumer {grant.consumer} of {len(consumers)}"
                ) from None
            queue = queues.open(grant.queue)
            if queue is None:
                granted.append(None)
                continue
            # The leader reserved the queue when it picked it. If that stayed, the queue would not
            # be leased again in this term, nor evicted from memory.
            queue.granting = False
            if grant.deadline_ms != deadline:  # most grants of an entry have the same
                deadline = grant.deadline_ms
                check_time(deadline)
            messages = grant.messages
            if queue.token or messages < 1 or messages > queue.count:
                granted.append(None)
                continue

            if queue.quarantine is not None:
                queue.quarantine_ended_ms = effects.now_ms
            queue.token = token
            queue.lease_size = messages
            queue.lease_acked = 0
            # `LeaseTracker` expires the lease at the deadline. By the consumer,
            # `Granter.release_lost` finds it sooner if its stream breaks.
            queue.deadline = deadline
            queue.consumer = consumer
            self.live[token] = queue
            counters = queue.counters
            counters.leased += messages
            counters.leases += 1
            # Otherwise the next checkpoint would lack the lease, and a replica that restarts from
            # it would refuse the settlement that the others apply.
            if not queue.dirty or not counters.dirty:
                queues.touch(queue)
            granted.append(queue)

    def settle(self, settle: Settle, effects: Effects) -> int:
        """Applies a settlement. Returns its SettleStatus."""
        token, position, outcome = settle.token, settle.position, settle.outcome
        queue = self.live.get(token)
        if queue is None:
            known = self.settled.get(token)
            if known is None or outcome == EXTEND:
                return SettleStatus.STALE
            acked, _, _, ended_by = known
            if position == acked:
                repeats = _fulfils(ended_by, outcome)
            else:
                repeats = position < acked and outcome not in REJECTIONS
            return SettleStatus.ALREADY if repeats else SettleStatus.STALE
        # `position` is how many messages of the run are done after this settlement. Only an
        # acknowledgement or a skip may advance it. Any failure is about the first unsettled one.
        if position > queue.lease_acked:
            if outcome not in (ACK, SKIP) or position > queue.lease_size:
                return SettleStatus.NOT_FIRST
            if self._log.labels:
                self._log_first(queue, position - queue.lease_acked, settle)
            self._acknowledge(
                queue, position - queue.lease_acked, settle.sequence, outcome, effects
            )
            return SettleStatus.OK
        if outcome in (ACK, SKIP):
            return SettleStatus.ALREADY

        check_time(settle.until_ms)
        if outcome == EXTEND:
            queue.deadline = max(queue.deadline, settle.until_ms)
            # Without this, a restarted replica could have the old deadline, and apply an expiry
            # that the others refuse.
            self._queues.touch(queue)
            return SettleStatus.OK
        if position < queue.lease_acked:
            return SettleStatus.NOT_FIRST
        self._fail(queue, settle, effects)
        return SettleStatus.OK

    def _acknowledge(
        self, queue: Queue, count: int, last: int, outcome: int, effects: Effects
    ) -> None:
        """Acknowledges or skips the first `count` messages that are left of a lease, up to the
        sequence `last`. The lease ends with its last message."""
        counters, subject, gap = queue.counters, queue.tenant.subject, queue.gap
        if outcome == ACK:
            counters.acked += count
            # These two give diagnosis the last delivery of the destination and of the tenant.
            counters.acked_ms = effects.wall_ms
            effects.acked[subject] = effects.acked.get(subject, 0) + count
            # `Tally.deliver` subtracts these, so that archiving does not count as usage.
            if queue.consumer.startswith(ARCHIVER_PREFIX):
                effects.archived[subject] = effects.archived.get(subject, 0) + count
            if counters.meter is not None:
                self._measure(queue, count, effects.now_ms)
            if effects.history is not None:
                self._add_to_history(effects.history, queue, count, effects.now_ms)
        else:
            counters.discarded += count
            effects.counted.append((subject, DISCARDED, count))
            effects.dropped.append((subject, drops.FILTER, count))
            effects.skipped.append((queue.token, count))

        counters.leased -= count
        queue.lease_acked += count
        # Skipped messages are retained, too, so a replay brings back what a wrong filter left out.
        if self._keeping and counters.name in self._keeping:
            self._queues.ensure(queue, count)
            self._retained.add(queue, queue.front[:count], effects.now_ms)
        if not self._queues.remove_unread(queue, last):
            self._queues.remove_head(queue, count)
        if outcome == SKIP:
            # No receiver has seen a skipped message, so the next delivery must still report the
            # gap: the messages that were dropped before it.
            queue.gap = gap

        if queue.lease_acked == queue.lease_size:
            self._remember(queue, last, outcome)
            self.end(queue, outcome, effects)
            # Only this hands the queue back to the scheduler, or removes it if it is empty.
            self._queues.head_changed(queue, effects)
        else:
            # `remove_head` does not mark the queue as changed. Its row would go on counting
            # messages whose rows are deleted.
            self._queues.touch(queue)

    def _log_first(self, queue: Queue, count: int, settle: Settle) -> None:
        """Logs the first messages as delivered or skipped. Reads none if the settlement names the
        only one."""
        last = settle.sequence
        reason = settle.reason
        sent = settle.outcome == ACK
        if last not in self._log.labels:
            return
        outcome = records.DELIVERED if sent else records.SKIPPED
        # A delivery is one more attempt, and a skip is none.
        attempt = queue.attempts + sent
        if count > 1:
            self._queues.ensure(queue, count)
            for message in queue.front[: count - 1]:
                self._log.add(queue.key, message.sequence, outcome, attempt, reason)
                # Only the head can have failed before.
                attempt = int(sent)
        self._log.add(queue.key, last, outcome, attempt, reason)

    def _add_to_history(self, history: History, queue: Queue, count: int, now: int) -> None:
        """Counts the first messages as delivered, with the time since each was stored or due."""
        if len(queue.front) < count:
            self._queues.ensure(queue, count)
        front = queue.front
        total = longest = 0
        for i in range(count):
            message = front[i]
            latency = now - max(message.enqueue_ms, message.deliver_ms)
            if latency > 0:
                total += latency
                longest = max(longest, latency)
        history.deliver(queue.counters.name, queue.tenant.subject, count, total, longest)

    def _measure(self, queue: Queue, count: int, now: int) -> None:
        """Reports to the metrics how long the first messages were there."""
        meter = queue.counters.meter
        assert meter is not None
        self._queues.ensure(queue, count)
        if count == 1:
            meter.end_to_end.add(now - queue.front[0].enqueue_ms)
        else:
            times = [message.enqueue_ms for message in queue.front[:count]]
            meter.end_to_end.add_run(
                now - times[0], now - times[-1], now * count - sum(times), count
            )

    def _fail(self, queue: Queue, settle: Settle, effects: Effects) -> None:
        """Ends a lease with any outcome but ACK and SKIP. The outcome is that of the first message
        that is left."""
        outcome = settle.outcome
        rules = OUTCOMES.get(outcome)
        if rules is None or outcome == EXPIRED:
            raise CorruptEntry(f"a settlement has the outcome {outcome}")

        # This must precede dropping the head, or a late ACK of a dead letter would count as a
        # repetition.
        self._remember(queue, settle.sequence, outcome)
        failures = queue.attempts + 1
        if rules.is_attempt:
            # A dispatcher may delay only one ordering key for a failure that would otherwise trip
            # the tenant's circuit breaker (`is_for_key`). Tripping it uses up no attempts, so such
            # a failure counts only if it is the head's first. That tells dispatchers that the key
            # has failed before.
            if not (
                queue.attempts
                and effects.version >= VERSION_OF_ACCOUNTS
                and is_for_key(settle.reason)
            ):
                # The leader computes the backoff from this, and when to give the message up.
                queue.attempts = failures
            queue.counters.retried += 1
            # `head_changed` turns this into a timer. Without it the retry would come at once.
            queue.not_before = settle.until_ms
        elif rules.closes is not None:
            self._breakers.trip(rules.closes(queue.key), settle.until_ms, effects)
        elif rules.fate != KEEP:
            self._drop_head(queue, rules.fate, settle.reason, effects)
        elif outcome == HOLD:
            self._quarantine(queue, settle, effects)
        if rules.is_failure:
            # The head has passed the tracking plan, or it would not have been sent.
            queue.quarantine = None
            # This is not only for diagnosis. The leader reads from it whether the receiver was
            # tried at all, and for how long a key has been failing, which may set its backoff.
            attempts = failures if rules.is_attempt else queue.attempts
            self._note_failure(queue, attempts, outcome, settle.reason, rules.fate, effects)
            effects.counted.append((queue.tenant.subject, FAILED, 1))
            if rules.fate == KEEP:
                self._log.add(queue.key, settle.sequence, records.FAILED, failures, settle.reason)

        self.end(queue, outcome, effects)
        # Only this saves the queue, and hands it back to the scheduler or to a timer.
        self._queues.head_changed(queue, effects)

    def _quarantine(self, queue: Queue, settle: Settle, effects: Effects) -> None:
        """Makes a queue wait because its head violates the tracking plan. That is no failure."""
        before = queue.quarantine
        # A head is offered again many times, and only news gets a record.
        if before is None or before.reason != settle.reason:
            self._log.add(
                queue.key, settle.sequence, records.QUARANTINED, queue.attempts, settle.reason
            )
        since_ms = effects.wall_ms if before is None else before.since_ms
        queue.quarantine = Quarantine(since_ms, settle.reason)
        queue.not_before = settle.until_ms

    def note_endpoint(self, name: QueueName, endpoint: int) -> None:
        """Completes a quarantine with its endpoint, for which a settlement has no field."""
        queue = self._queues.open(name)
        if queue is not None and queue.quarantine is not None:
            queue.quarantine = queue.quarantine._replace(endpoint=endpoint)
            self._queues.touch(queue)

    def expire(self, expire: Expire, attempts: int, effects: Effects) -> None:
        """Ends an expired lease, unless it was settled or extended meanwhile. `attempts` is the
        number of failed attempts that this counts, which may be 0."""
        queue = self.live.get(expire.token)
        if queue is None or queue.deadline > effects.now_ms:
            return

        queue.counters.expired += 1
        held = queue.quarantine
        if held is not None and held.expiries_left:
            queue.quarantine = held._replace(expiries_left=held.expiries_left - 1)
        elif attempts:
            queue.attempts += attempts - 1
            self._expire_as_attempt(queue, expire, effects)

        self.end(queue, EXPIRED, effects)
        # Only this saves the queue, and hands it back to the scheduler for another consumer.
        self._queues.head_changed(queue, effects)

    def _expire_as_attempt(self, queue: Queue, expire: Expire, effects: Effects) -> None:
        """Counts an expiry as a failed attempt of the first message that is left."""
        queue.quarantine = None
        queue.counters.retried += 1
        if expire.fate == KEEP:
            queue.attempts += 1
            queue.not_before = expire.not_before_ms
            if self._log.labels:
                self._queues.ensure(queue, 1)
                self._log.add(
                    queue.key,
                    queue.front[0].sequence,
                    records.FAILED,
                    queue.attempts,
                    records.EXPIRED,
                )
        else:
            self._drop_head(queue, expire.fate, expire.reason, effects)

        self._note_failure(queue, queue.attempts, EXPIRED, expire.reason, expire.fate, effects)
        effects.counted.append((queue.tenant.subject, FAILED, 1))

    def _note_failure(
        self, queue: Queue, attempts: int, outcome: int, reason: str, fate: int, effects: Effects
    ) -> None:
        """Notes a failure in memory. If the message stays, also stores it with the queue."""
        now, before = effects.wall_ms, queue.failure
        if before is not None:
            # Otherwise a replica that has restarted would take this for the first failure.
            self._failures.recall(queue.key, before)
        self._failures.note(queue.key, attempts, now, outcome, reason)

        queue.failure = None
        if fate == KEEP and effects.stores_failures:
            # This must not come from `_failures`, in which replicas differ.
            since = before.since_ms if before is not None and attempts > 1 else now
            reason = before_response(reason[:REASON_CHARACTERS_MAX])
            queue.failure = Failure(now, outcome, reason, since)

    def _drop_head(self, queue: Queue, fate: int, reason: str, effects: Effects) -> None:
        """Makes a dead letter of the first message that is left, or discards it. It leaves the
        lease, as an acknowledged one does."""
        queue.counters.leased -= 1
        queue.lease_acked += 1
        if fate == GONE:
            effects.dropped.append((queue.tenant.subject, drops.GIVEN_UP, 1))
        self._dead_letters.drop(queue, 1, fate, queue.attempts + 1, reason, effects)

    def end(self, queue: Queue, outcome: int, effects: Effects) -> None:
        """Takes the lease from a queue. The caller says what becomes of the queue."""
        token = queue.token
        del self.live[token]
        counters = queue.counters
        counters.leases -= 1
        counters.leased -= queue.lease_size - queue.lease_acked
        if counters.meter is not None:
            counters.meter.outcomes[outcome] += 1
        # `SchedulerFeed` ends the lease's pick from this. Otherwise it would count against the
        # limits of its tenant and destination for the rest of the term.
        effects.ended_leases.append((token, queue.key, outcome))
        # `lease_size` and `lease_acked` stay, because `SchedulerFeed` refunds the unsent rest of a
        # released lease by them.
        queue.token = 0

    def _remember(self, queue: Queue, sequence: int, outcome: int) -> None:
        """Remembers how a lease has ended, so that a repeated settlement is not called stale."""
        settled = self.settled
        settled[queue.token] = (queue.lease_acked, queue.floor, sequence, outcome)
        self._settled_order.append(queue.token)
        if len(settled) > SETTLED_MAX:
            del settled[self._settled_order.popleft()]

    def settled_before(self, token: int, sequence: int, outcome: int) -> bool:
        """Returns whether a settlement of an ended lease is to be confirmed as already settled."""
        known = self.settled.get(token)
        if known is None or outcome == EXTEND:
            return False
        _, first_left, ended_at, ended_by = known
        if outcome in (ACK, SKIP):
            return sequence < first_left
        if sequence == ended_at:
            return _fulfils(ended_by, outcome)
        # The rest of the run has gone back to the queue, and will be delivered again. Some
        # consumers also give back what they have just acknowledged, in a `finally` block.
        return sequence >= first_left - 1 and outcome not in REJECTIONS


def _fulfils(ended_by: int, asked: int) -> bool:
    """Returns whether the outcome that ended a lease has done what a later settlement asks.

    The two need not be equal, because the leader may make another outcome of a consumer's, such as
    a rejection of the last retry. But a release may be the node's own, after the consumer's stream
    broke, and has then neither counted an attempt nor begun a delay.
    """
    if asked in REJECTIONS:
        return ended_by in REJECTIONS
    return ended_by != RELEASE or asked in (ACK, SKIP, RELEASE)
