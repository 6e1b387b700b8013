"""Provides a naive shard, to compare the real one with. It uses whole lists, keeps everything in
memory, and saves nothing.

For each queue it has a list of everything that was ever stored there, and a list of what is left.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from spillway.broker.core import drops
from spillway.broker.core.entry import (
    ACK,
    DEAD,
    DISCARD,
    DONE,
    DOWN,
    EXPIRED,
    EXTEND,
    FILTER_FAILED,
    FILTERED,
    GONE,
    HOLD,
    NOT_CHOSEN,
    REJECT,
    RELEASE,
    RETRY,
    SHED_DEAD,
    SHED_GONE,
    SKIP,
    THROTTLED,
    CopyPlan,
    Enqueue,
    Entry,
    Grant,
    HeadAction,
    HeadsEntry,
    Notes,
    Option,
    Settle,
    Trim,
)
from spillway.broker.core.message import BY_SEQUENCE, Message
from spillway.broker.core.outbox import OutboxRecord, encode_outbox_record
from spillway.broker.core.queue_names import OUTBOX
from spillway.contract.reasons import before_response

OK, ALREADY, STALE, NOT_FIRST = 1, 2, 3, 4
NO_OPTION = Option(0, 0, b"", 0)


@dataclass
class NaiveLease:
    """A live lease. The first `acked` messages of its `run` are finished."""

    queue: bytes
    token: int
    run: list[int]  # sequences
    deadline: int
    consumer: str
    acked: int = 0


@dataclass
class NaiveQueue:
    """One queue of the naive shard."""

    produced: list[Message] = field(default_factory=list)
    left: list[Message] = field(default_factory=list)  # what is not finished, by sequence
    attempts: int = 0
    not_before: int = 0
    quarantine: str | None = None  # why the head is held
    failure: tuple[int, int, str, int] | None = None  # the head's last: when, how, why, since when
    expiries: int = 0  # since it was last held
    # Dropped since a message behind all of them was finished.
    missing: set[int] = field(default_factory=set)
    # Everything that is missing is between these two, both included.
    between: tuple[int, int] = (0, 0)
    lease: NaiveLease | None = None

    def due(self) -> int:
        """Returns when the head may be delivered."""
        return max(self.not_before, self.left[0].deliver_ms)

    def gap(self) -> tuple[int, int, int] | None:
        """Returns the gap that the next consumer is told."""
        return (len(self.missing), *self.between) if self.missing else None

    def drop(self) -> Message:
        """Drops the head, which is then missing."""
        head = self.left.pop(0)
        self.between = (
            (min(self.between[0], head.sequence), max(self.between[1], head.sequence))
            if self.missing
            else (head.sequence,) * 2
        )
        self.missing.add(head.sequence)
        self.attempts = self.not_before = 0
        self.quarantine = self.failure = None
        return head


@dataclass
class Outcome:
    """Holds what an entry did."""

    enqueued: list[int] = field(default_factory=list)
    # The tokens of expired leases that counted as no attempt.
    still_held: set[int] = field(default_factory=set, compare=False)
    settled: list[int] = field(default_factory=list)
    granted: list[NaiveQueue | None] = field(default_factory=list)
    ended_leases: list[tuple[int, bytes, int]] = field(default_factory=list)
    breakers: list[tuple[bytes, int, int]] = field(default_factory=list)
    duplicates: dict[int, int] = field(default_factory=dict)
    trimmed: list[bool] = field(default_factory=list)
    heads: list[bool] = field(default_factory=list)
    purged: list[int] = field(default_factory=list)
    redriven: list[bool] = field(default_factory=list)
    sequences: list[list[int]] = field(default_factory=list)  # of the records of each enqueue
    # New messages with their queues, held or not.
    stored: list[tuple[bytes, Message]] = field(default_factory=list)
    # Those that came into their queues.
    entered: list[tuple[bytes, Message]] = field(default_factory=list)


def notes_of(entry: Entry) -> Notes:
    """Returns the notes of an entry, which may be empty."""
    return getattr(entry, "notes", None) or Notes([], [], [])


def fans_of(entry: Entry, number: int) -> list[CopyPlan | None]:
    """Returns the fan of each record of an enqueue."""
    notes = notes_of(entry)
    return [
        None if one < 0 else notes.copy_plans[one]
        for one in notes.copy_plan_indexes.get(number, [-1] * len(entry.enqueues[number].queues))
    ]


def subject_of_target(target: str, tenant: bytes) -> bytes:
    """Returns `destination NUL tenant` of a fan's target."""
    destination, _, suffix = target.encode().removesuffix(b"\1").partition(b"\0")
    return destination + b"\0" + tenant + suffix


class NaiveShard:
    """A naive shard; see the module."""

    def __init__(self, producers_max: int = 1 << 30) -> None:
        self.now = 0
        # The time that people read: from version 6 on that of the last entry, even if it has gone
        # back.
        self.wall = 0
        self.queues: dict[bytes, NaiveQueue] = {}
        self.leases: dict[int, NaiveLease] = {}  # all leases that there ever were, by fencing token
        # Copier -> (epoch, number) of all copies that came, in order of arrival.
        self.copies: dict[str, list[tuple[int, int]]] = {}
        self.producers: dict[str, int] = {}  # the one that was used last comes last
        self.producers_max = producers_max
        self.breakers: dict[bytes, tuple[int, int]] = {}
        # Fencing token -> acknowledged messages, and index at which it was settled.
        self.remembered: dict[int, tuple[int, int, int]] = {}  # position, outcome, index
        # row -> queue, message, attempts, reason, ms, index of the entry
        self.dead: dict[bytes, tuple[bytes, Message, int, str, int, int]] = {}
        self.index = self.ahead = 0
        # Holding queue, sequence there, queue, copy.
        self.held: list[tuple[bytes, int, bytes, Message]] = []
        self.ids: dict[bytes, tuple[int, int]] = {}  # dedup digest -> sequence, and until when
        # Sequences that were dead once: after a redrive they come later than they were produced.
        self.excused: set[int] = set()
        self.totals: Counter[tuple[bytes, str]] = Counter()  # (destination, counter)
        # (`destination NUL tenant`, ms, counter), from version 4 on.
        self.happened: Counter[tuple[bytes, int, str]] = Counter()
        # (`destination NUL tenant`, ms, reason), from version 6 on.
        self.dropped: Counter[tuple[bytes, int, int]] = Counter()
        # Those of the present entry's purges that stand for an erasure.
        self.erased: set[bytes] = set()
        self.version = 0
        self.stores_failures = False
        self.accounts_since = 0  # index of the first entry of version 5
        self.early: set[bytes] = set()  # queues with long names that had messages then

    def nonempty(self) -> list[bytes]:
        """Returns the names of queues with messages."""
        return [name for name, queue in self.queues.items() if queue.left]

    def live(self) -> list[NaiveLease]:
        """Returns the live leases."""
        return [queue.lease for queue in self.queues.values() if queue.lease]

    def apply(self, index: int, entry: Entry) -> Outcome:
        """Applies an entry. Returns what the real shard must do."""
        out = Outcome()
        self.now = max(self.now, entry.now_ms)
        self.wall = entry.now_ms if entry.version >= 6 else self.now
        self.index, self.version = index, entry.version
        if entry.version >= 5 and not self.accounts_since:
            self.accounts_since, self.early = (
                index,
                {name for name in self.nonempty() if len(name) > 96},
            )
        base = sequence = (index + self.ahead) << 20
        notes = notes_of(entry)
        self.stores_failures = notes.stores_failures
        for holding, last in notes.expansions:
            for one in [one for one in self.held if one[0] == holding and one[1] <= last]:
                self.held.remove(one)
                self._enter(*one[2:], out)
        for number, batch in enumerate(entry.enqueues):
            out.sequences.append([])
            for copy_plan in (copy_plans := fans_of(entry, number)):
                out.sequences[-1].append(sequence)
                sequence += len(copy_plan.here) if copy_plan and copy_plan.here else 1
            self._enqueue(batch, copy_plans, out)
        for settle in entry.settles:
            out.settled.append(self._settle(index, settle, out))
        for expire in entry.expires:
            lease = self._lease(expire.token)
            if lease and lease.deadline <= self.now:
                queue = self.queues[lease.queue]
                self._count(lease.queue, "expired")
                queue.expiries += 1
                attempts = notes.expiry_attempts.get(expire.token, 1)
                if not attempts or (queue.quarantine is not None and queue.expiries <= 2):
                    out.still_held.add(expire.token)
                    self._end(lease, EXPIRED, out)
                    continue
                queue.quarantine = None
                queue.attempts += attempts - 1
                self._count(lease.queue, "failed")
                self._count(lease.queue, "retried")
                if expire.fate:
                    self._bury_leased(lease, expire.fate, expire.reason)
                else:
                    queue.attempts += 1
                    queue.not_before = expire.not_before_ms
                    self._note_failure(queue, EXPIRED, expire.reason, queue.attempts)
                self._end(lease, EXPIRED, out)
        for gate in entry.breakers:
            self._gate(gate.subject, gate.until_ms, gate.step, out)
        for trim in entry.trims:
            out.trimmed.append(self._trim(trim))
        for head in entry.heads if isinstance(entry, HeadsEntry) else ():
            out.heads.append(self._treat_head(head))
        for name in entry.purges:
            out.purged.append(self._purge(name, out))
        back: dict[bytes, set[int]] = {}
        marked = (
            [entry.redrives[at] for at in entry.notes.marked]
            if isinstance(entry, HeadsEntry) and entry.notes
            else []
        )
        out.redriven += [self._redrive(key, back, key in marked) for key in entry.redrives]
        for name, found in back.items():
            self._narrow(self.queues[name], found)
        for key in entry.dead_purges:
            if self.dead.pop(key, None) is not None:
                self._count(key[1:], "purged letters")
        for name, copies in entry.overflows:
            self._overflow(name, copies)
        for number, grant in enumerate(entry.grants):
            out.granted.append(
                self._grant(grant, entry.consumers[grant.consumer], base + number + 1)
            )
        if notes.placed is not None:
            self.now, self.ahead = (
                max(self.now, notes.placed.time_ms),
                max(self.ahead, (notes.placed.sequence >> 20) - index),
            )
        return out

    def _overflow(self, name: bytes, copies: int) -> None:
        self._count(name, "overflowed", copies)
        if b"\0" in name and self.version >= 4:
            self.happened[name, self.wall, "discarded"] += copies

    def _count(self, name: bytes, counter: str, by: int = 1) -> None:
        self.totals[name.split(b"\0")[0], counter] += by
        if self.version >= 4 and counter in ("delivered", "failed", "dead", "discarded"):
            self.happened[b"\0".join(name.split(b"\0")[:2]), self.wall, counter] += by

    def _count_drop(self, name: bytes, reason: int, by: int = 1) -> None:
        if self.version >= 6:
            self.dropped[b"\0".join(name.split(b"\0")[:2]), self.wall, reason] += by

    def hourly_drops(self, hour_ms: int, kept_hours: int) -> dict[bytes, dict[int, int]]:
        """Returns the counts of drops that are kept: tenant -> hour * 32 + reason -> how many."""
        found: dict[bytes, Counter[int]] = {}
        for (subject, ms, reason), count in self.dropped.items():
            if ms // hour_ms >= self.now // hour_ms - kept_hours:
                found.setdefault(subject, Counter())[ms // hour_ms * 32 + reason] += count
        return {subject: dict(slots) for subject, slots in found.items()}

    def wrong_accounts(self, held: Callable[[bytes], tuple[int, int, int]]) -> list[bytes]:
        """Returns the destinations and tenants for which `Shard.stored_bytes` differs from what
        they store. Where messages came before accounts began, long keys may count for less."""
        sums: dict[bytes, Counter[str]] = {}

        def add(name: bytes, **sizes: int) -> None:
            for parts in (1, 2):
                sums.setdefault(b"\0".join(name.split(b"\0")[:parts]), Counter()).update(sizes)

        for name, queue in self.queues.items():
            add(
                name,
                bodies=sum(len(m.body) for m in queue.left),
                rows=256 * len(queue.left),
                keys=2 * max(0, len(name) - 96) * len(queue.left),
                early=name in self.early,
            )
        for _, _, name, message in self.held:
            add(name, bodies=len(message.body), rows=256)
        for name, message, _, reason, _, index in self.dead.values():
            if 0 < self.accounts_since <= index:
                add(name, dead=len(message.body) + len(reason) + 256 + 2 * max(0, len(name) - 96))
        return [
            subject
            for subject, one in sums.items()
            if (found := held(subject))[::2] != (one["bodies"], one["dead"])
            or not (0 if one["early"] or not self.accounts_since else one["keys"])
            <= found[1] - one["rows"]
            <= one["keys"]
        ]

    def hourly(self, hour_ms: int, kept_hours: int) -> dict[bytes, dict[int, int]]:
        """Returns the counts that are kept: tenant -> hour * 4 + kind -> how many."""
        found: dict[bytes, Counter[int]] = {}
        for (subject, ms, counter), count in self.happened.items():
            if ms // hour_ms >= self.now // hour_ms - kept_hours:
                kind = ("delivered", "failed", "dead", "discarded").index(counter)
                found.setdefault(subject, Counter())[ms // hour_ms * 4 + kind] += count
        return {subject: dict(slots) for subject, slots in found.items()}

    def _lease(self, token: int) -> NaiveLease | None:
        lease = self.leases.get(token)
        return lease if lease and self.queues[lease.queue].lease is lease else None

    def _enqueue(self, batch: Enqueue, copy_plans: list[CopyPlan | None], out: Outcome) -> None:
        # No two producers here have the same id; see test_producers.
        producer, first = batch.producer.partition("\0")[0], batch.first
        records = list(zip(batch.queues, batch.bodies, strict=True))
        skip = 0
        if batch.copies is not None:
            # Every copy with its epoch, in order of arrival.
            came = self.copies.setdefault(producer, [])
            epoch = max([life for life, _ in came], default=0)
            if batch.epoch < epoch or first > max(
                [number for life, number in came if life == batch.epoch], default=0
            ):
                out.enqueued.append(-1)
                return
            skip = sum(
                copy <= max([number for _, number in came], default=0) for copy in batch.copies
            )
            came += [(batch.epoch, copy) for copy in batch.copies]
        elif producer:
            last = self.producers.get(producer, 0)
            if first > last + 1:
                out.enqueued.append(-1)
                return
            skip = min(len(records), last + 1 - first)
            newest = max(last, first + len(records) - 1)
            self.producers.pop(producer, None)
            self.producers[producer] = newest
            if len(self.producers) > self.producers_max:
                del self.producers[next(iter(self.producers))]
        out.enqueued.append(skip)
        for position, (name, body) in enumerate(records):
            if position < skip:
                continue
            if name.startswith(b"\3"):  # kept out by an erasure
                self._keep_out(name[1:], copy_plans[position])
                continue
            option, sequence, copy_plan = (
                (batch.options or {}).get(position, NO_OPTION),
                out.sequences[-1][position],
                copy_plans[position],
            )
            if option.digest:
                known = self.ids.get(option.digest)
                if known and known[1] > self.now:
                    out.duplicates[sequence] = known[0]
                    self._count(OUTBOX if copy_plan and copy_plan.routed else name, "deduplicated")
                    continue
                self.ids[option.digest] = (sequence, option.remember_ms)
            names, holding = (
                ([name], b"")
                if copy_plan is None
                else self._fan_out(copy_plan, name, body, sequence, option, out)
            )
            for number, copy in enumerate(names, sequence):
                copy += b"%x" % number if copy.endswith(b"\1") else b""
                out.stored.append(
                    (
                        copy,
                        message := Message(
                            number, self.now, option.deliver_ms, body, option.expire_ms
                        ),
                    )
                )
                self._count(copy, "enqueued")
                if holding:
                    self.held.append((holding, sequence, copy, message))
                else:
                    self._enter(copy, message, out)

    def _keep_out(self, subject: bytes, copy_plan: CopyPlan | None) -> None:
        destination, _, tenant = subject.partition(b"\0")
        self.totals.update([(destination, "enqueued"), (destination, "discarded")])
        if copy_plan is None or not copy_plan.routed:
            self._count_drop(subject, drops.ERASURE)
            return
        for target in (*copy_plan.here, *copy_plan.away):
            self._count_drop(subject_of_target(target, tenant), drops.ERASURE)
        for one in copy_plan.left_out:
            self._count_drop(subject_of_target(one.target, tenant), one.reason)

    def _fan_out(
        self,
        copy_plan: CopyPlan,
        name: bytes,
        body: bytes,
        sequence: int,
        option: Option,
        out: Outcome,
    ) -> tuple[list[bytes], bytes]:
        """Returns the queues of the copies in this shard, and their holding queue."""
        _, tenant, key = name.removesuffix(b"\1").split(b"\0")

        def subject(target: str) -> bytes:
            return subject_of_target(target, tenant)

        if copy_plan.away:
            promise = OutboxRecord(
                list(copy_plan.away),
                [],
                tenant + b"\0" + key,
                body,
                option.deliver_ms,
                option.expire_ms,
            )
            self._enter(OUTBOX, Message(sequence, self.now, 0, encode_outbox_record(promise)), out)
            self._count(OUTBOX, "enqueued")
        for target in copy_plan.skipped:
            self._overflow(subject(target), 1)
        for target in copy_plan.opted_out:
            self.happened[subject(target), self.wall, "discarded"] += 1
        for one in copy_plan.left_out:
            self._count_drop(subject(one.target), one.reason)
        tenant = re.sub(rb"#\d\d?$", b"", tenant) if copy_plan.holding else tenant
        return (
            [
                subject(target) + b"\0" + key + b"\1" * target.endswith("\1")
                for target in copy_plan.here
            ],
            copy_plan.holding and b"\2%b\0%b\0%b" % (copy_plan.holding, tenant, key),
        )

    def _enter(self, name: bytes, message: Message, out: Outcome) -> None:
        queue = self.queues.setdefault(name, NaiveQueue())
        queue.produced.append(message)
        queue.left.append(message)
        out.entered.append((name, message))

    def _grant(self, grant: Grant, consumer: str, token: int) -> NaiveQueue | None:
        queue = self.queues.get(grant.queue)
        if queue is None or queue.lease or not 1 <= grant.messages <= len(queue.left):
            return None
        run = [m.sequence for m in queue.left[: grant.messages]]
        queue.lease = self.leases[token] = NaiveLease(
            grant.queue, token, run, grant.deadline_ms, consumer
        )
        return queue

    def _settle(self, index: int, settle: Settle, out: Outcome) -> int:
        token, position, outcome, argument = (
            settle.token,
            settle.position,
            settle.outcome,
            settle.until_ms,
        )
        lease = self._lease(token)
        if lease is None:
            return ALREADY if self._was_settled(token, position, outcome) else STALE
        queue = self.queues[lease.queue]
        if outcome == EXTEND and position <= lease.acked:
            lease.deadline = max(lease.deadline, argument)
            return OK
        if outcome in (ACK, SKIP):
            if position > len(lease.run):
                return NOT_FIRST
            if position <= lease.acked:
                return ALREADY
            if outcome == SKIP:
                self._filter_out(lease.queue, position - lease.acked, drops.FILTER)
            else:
                self._count(lease.queue, "acked", position - lease.acked)
                self._count(lease.queue, "delivered", position - lease.acked)
                self._finish(queue, position - lease.acked)
            lease.acked = position
            if position < len(lease.run):
                return OK
        else:
            if position != lease.acked:
                return NOT_FIRST
            destination, tenant, _ = lease.queue.split(b"\0")
            if outcome in (RETRY, THROTTLED, DOWN, REJECT, DISCARD):
                self._count(lease.queue, "failed")
                queue.quarantine = None
                self._note_failure(
                    queue, outcome, settle.reason, queue.attempts + (outcome == RETRY)
                )
            if outcome == HOLD:
                queue.quarantine, queue.not_before = settle.reason, argument
                queue.expiries = 0
            elif outcome == RETRY:
                queue.attempts += not (
                    queue.attempts
                    and self.version >= 5
                    and ", only its key waits" in settle.reason[:50]
                )
                queue.not_before = argument
                self._count(lease.queue, "retried")
            elif outcome in (THROTTLED, DOWN):
                subject = destination if outcome == DOWN else destination + b"\0" + tenant
                until, step = self.breakers.get(subject, (0, 0))
                # It is already closed, so another lease reports the same trouble.
                if until > self.now:
                    self._gate(subject, max(until, argument), step, out)
                else:
                    self._gate(subject, argument, step + 1, out)
            elif outcome in (REJECT, DISCARD):
                self._bury_leased(lease, DEAD if outcome == REJECT else GONE, settle.reason)
        self.remembered[token] = (position, outcome, index)
        self._end(lease, outcome, out)
        return OK

    def _was_settled(self, token: int, position: int, outcome: int) -> bool:
        if token not in self.remembered or outcome == EXTEND:
            return False
        ended_at, ended_by, _ = self.remembered[token]
        if outcome in (REJECT, DISCARD):
            return position == ended_at and ended_by in (REJECT, DISCARD)
        if position != ended_at or outcome in (ACK, SKIP, RELEASE):
            return position <= ended_at
        return ended_by != RELEASE

    def _note_failure(self, queue: NaiveQueue, outcome: int, reason: str, attempts: int) -> None:
        since = queue.failure[3] if queue.failure and attempts > 1 else self.wall
        failure = self.wall, outcome, before_response(reason[:256]), since
        queue.failure = failure if self.stores_failures else None

    @staticmethod
    def _finish(queue: NaiveQueue, count: int) -> None:
        last = queue.left[count - 1].sequence
        del queue.left[:count]
        queue.attempts = queue.not_before = 0
        queue.quarantine = queue.failure = None
        if last > queue.between[1]:
            queue.missing.clear()

    def _filter_out(self, name: bytes, count: int, reason: int) -> None:
        """Nobody misses these messages, and what was missing before them is still told."""
        queue = self.queues[name]
        self.excused.update(m.sequence for m in queue.left[:count])
        del queue.left[:count]
        queue.attempts = queue.not_before = 0
        queue.quarantine = queue.failure = None
        self._count(name, "discarded", count)
        self._count_drop(name, reason, count)

    def _bury_leased(self, lease: NaiveLease, fate: int, reason: str) -> None:
        if fate == GONE:
            self._count_drop(lease.queue, drops.GIVEN_UP)
        self._bury(lease.queue, fate, self.queues[lease.queue].attempts + 1, reason)
        lease.acked += 1

    def _bury(self, name: bytes, fate: int, attempts: int, reason: str) -> None:
        head = self.queues[name].drop()
        if fate == DEAD:
            self.dead[
                b"d" + b"\0".join(name.split(b"\0")[:2]) + b"\0" + head.sequence.to_bytes(8, "big")
            ] = (name, head, attempts, reason, self.wall, self.index)
        self._count(name, "dead" if fate == DEAD else "discarded")
        self.excused.add(head.sequence)

    def _trim(self, trim: Trim) -> bool:
        name, count, fate = trim.queue, trim.count, trim.fate
        queue = self.queues.get(name)
        if (
            queue is None
            or queue.lease
            or count > len(queue.left)
            or queue.left[count - 1].sequence != trim.last
        ):
            return False
        if fate == DONE:
            self.excused.update(m.sequence for m in queue.left[:count])
            self._finish(queue, count)
            self._count(name, "acked", count)
            self._tidy(queue)
            return True
        if reason := {
            FILTERED: drops.FILTER,
            NOT_CHOSEN: drops.NOT_CHOSEN,
            FILTER_FAILED: drops.FILTER_ERROR,
        }.get(fate):
            self._filter_out(name, count, reason)
            self._tidy(queue)
            return True
        if reason := {GONE: drops.TTL, SHED_GONE: drops.GIVEN_UP}.get(fate):
            self._count_drop(name, reason, count)
        attempts = queue.attempts
        for _ in range(count):
            self._bury(
                name, {SHED_DEAD: DEAD, SHED_GONE: GONE}.get(fate, fate), attempts, trim.reason
            )
            self._count(name, "ttl", fate in (DEAD, GONE))
            attempts = 0
        self._tidy(queue)
        return True

    def _treat_head(self, head: HeadAction) -> bool:
        name, fate = head.queue, head.fate
        queue = self.queues.get(name)
        if (
            queue is None
            or queue.lease
            or not queue.left
            or queue.left[0].sequence != head.sequence
        ):
            return False
        if fate == DEAD:
            self._bury(name, fate, queue.attempts, head.reason)
            self._tidy(queue)
        else:
            queue.not_before = 0
        return True

    def _purge(self, name: bytes, out: Outcome) -> int:
        queue = self.queues.get(name)
        if queue is None or not queue.left:
            return 0
        count = len(queue.left)
        self._count(name, "purged", count)
        self._count_drop(name, drops.ERASURE if name in self.erased else drops.PURGE, count)
        queue.left.clear()
        if queue.lease:
            self._end(queue.lease, RELEASE, out)
        self._tidy(queue)
        return count

    def _redrive(self, key: bytes, back: dict[bytes, set[int]], marked: bool) -> bool:
        found = self.dead.get(key)
        if found is None or self.queues[found[0]].lease:
            return False
        name, message, *_ = self.dead.pop(key)
        queue = self.queues[name]
        mark = b"\x12\x19\x0a\x11spillway-redriven\x12\x04true"
        body = (
            message.body + mark
            if marked and not message.body.endswith((mark, b"spillway-replay\x12\x04true"))
            else message.body
        )
        queue.left = sorted(
            [Message(message.sequence, self.now, 0, body), *queue.left], key=BY_SEQUENCE
        )
        if queue.left[0].sequence == message.sequence:
            queue.attempts = queue.not_before = 0
            queue.quarantine = queue.failure = None
        if message.sequence in queue.missing:
            queue.missing.remove(message.sequence)
            back.setdefault(name, set()).add(message.sequence)
        self._count(name, "redriven")
        return True

    @staticmethod
    def _narrow(queue: NaiveQueue, back: set[int]) -> None:
        first, last = queue.between
        while first in back:
            first += 1
        while last in back:
            last -= 1
        queue.between = first, last

    def _end(self, lease: NaiveLease, outcome: int, out: Outcome) -> None:
        queue = self.queues[lease.queue]
        queue.lease = None
        out.ended_leases.append((lease.token, lease.queue, outcome))
        self._tidy(queue)

    def _tidy(self, queue: NaiveQueue) -> None:
        if not queue.left:  # an empty queue keeps neither attempts nor a gap
            queue.attempts, queue.not_before = 0, 0
            queue.quarantine = queue.failure = None
            queue.missing.clear()

    def _gate(self, subject: bytes, until: int, step: int, out: Outcome) -> None:
        self.breakers.pop(subject, None)
        if until:
            self.breakers[subject] = (until, step)
        out.breakers.append((subject, until, step))
