"""Observes a shard. The observer sees every committed entry once, and applies it to the naive
shard. What replicas, producers and consumers see is compared with that.

For the observer an entry is committed when the first replica applies it. From then on it must stay.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from spillway.broker.core import entry as e
from spillway.broker.core.entry import Entry, decode_entry
from spillway.broker.core.erasure import DROPPED
from spillway.broker.core.queue_names import OUTBOX, is_holding
from spillway.broker.core.rows import sequence_of
from spillway.broker.core.shard import Shard, counts
from spillway.broker.core.shard.retained import REPLAYED
from spillway.contract.hashing import BULK, PART
from spillway.v1.message_pb2 import Message

from tests.properties.naive_shard import OK, NaiveLease, NaiveShard, Outcome, fans_of
from tests.properties.order_history import (
    Acked,
    Back,
    Dropped,
    Event,
    Filtered,
    Leased,
    Over,
    Produced,
    Purged,
)
from tests.simulation.cluster.balance import Ledger
from tests.simulation.cluster.usage import WAREHOUSE, Bill, accepted_in
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.erasures import Eraser
    from tests.simulation.cluster.moves import Mover


class Observer:
    """Observes one shard."""

    def __init__(self, shard: int) -> None:
        self.shard = shard
        self.naive = NaiveShard()
        self.log: dict[int, tuple[int, bytes]] = {}
        self.last = 0
        self.ledger = Ledger()
        self.accepted = Bill()
        self.history: list[Event] = []
        # Sequence -> (queue, body) of everything that was ever stored.
        self.bodies: dict[int, tuple[bytes, bytes]] = {}
        # (producer, number) -> how often it was stored.
        self.stored: Counter[tuple[str, int]] = Counter()
        self.evicted: Counter[bytes] = Counter()  # dead letters, by destination
        self.redriven: set[int] = set()  # sequences that have come back from the dead letters
        self.filtered: set[int] = set()  # sequences that their tenant's filter removed
        # Sequence -> how it left: acked, skipped, dead, discarded, purged, evicted.
        self.gone: dict[int, str] = {}
        # Sequence -> when it failed, and when and how it left, unless by a purge.
        self.outcomes: dict[int, list[tuple[int, str]]] = {}
        # When a full disk last left the log of deliveries little room, so that it may have dropped
        # records.
        self.cramped_ms = 0
        self.times: dict[int, int] = {}  # index -> the time of its records
        self.acked_by: dict[int, int] = {}  # sequence -> fencing token
        # Fencing token -> the outcome that ended the lease, and the sequence that it was about.
        self.ended_by: dict[int, tuple[int, int]] = {}
        self.digests: dict[int, tuple[int, str]] = {}  # index -> (digest, node)
        self.totals: dict[int, Any] = {}
        self.live: dict[int, NaiveLease] = {}
        self.eraser: Eraser | None = None
        self.mover: Mover | None = None
        # Sequence -> (queue, body, fan) of records that went elsewhere.
        self.routed: dict[int, tuple[bytes, bytes, e.CopyPlan]] = {}
        self.index_of: dict[int, int] = {}  # by the sequence of a record
        self.dropped: set[int] = set()  # sequences of records that an erasure kept out
        self._ended: set[int] = set()

    def applied(self, node: str, last: int, index: int, term: int, command: bytes) -> bool:
        """Notes that a replica applies an entry after `last`. Returns whether the entry is new."""
        if index <= last:
            raise Violation(
                "history", f"{node} applies entry {index} of shard {self.shard} after {last}"
            )
        known = self.log.get(index)
        if known is not None:
            if known != (term, command):
                raise Violation(
                    "history",
                    f"{node} applies another entry {index} of shard {self.shard} than others: "
                    f"term {term} and {len(command)} bytes, not term {known[0]} and "
                    f"{len(known[1])} bytes",
                )
            return False
        if index < self.last:
            raise Violation(
                "history",
                f"{node} applies entry {index} of shard {self.shard}, which nobody had when "
                f"{self.last} was applied",
            )
        if (
            any(i in self.log for i in range(max(last + 1, self.last - 64), index))
            and last < self.last
        ):
            raise Violation(
                "history",
                f"{node} applies entry {index} of shard {self.shard} after {last} and leaves out "
                "entries",
            )
        self.log[index] = (term, command)
        self.last = index
        entry = decode_entry(command)
        self._observe(
            index, entry if self.eraser is None else self.eraser.for_model(self, index, entry)
        )
        return True

    # The model and its history

    def _observe(self, index: int, entry: Entry) -> None:
        naive = self.naive
        leases = {token: (lease, lease.acked) for token, lease in self.live.items()}
        there = {
            name: [m.sequence for m in naive.queues[name].left] if name in naive.queues else []
            for name in (*(trim.queue for trim in entry.trims), *entry.purges)
        }
        dead = {
            key: found
            for key in {*entry.redrives, *entry.dead_purges}
            if (found := naive.dead.get(key))
        }
        quarantined = {
            queue.left[0].sequence: queue.quarantine
            for lease in self.live.values()
            if (queue := naive.queues[lease.queue]).quarantine is not None
        }
        out = naive.apply(index, entry)
        self.times[index] = naive.wall
        if (
            isinstance(entry, e.HeadsEntry)
            and entry.notes is not None
            and any(log.bytes_max < 1 << 20 for log in entry.notes.logs)
        ):
            self.cramped_ms = naive.now
        for token, *_ in out.ended_leases:
            self.live.pop(token, None)
        self.ledger.follow(entry, out)
        self.accepted.update(accepted_in(entry, out))
        self._enqueued(index, entry, out)
        self._settled(entry, out, leases, quarantined)
        for name in there:
            there[name] += [m.sequence for queue, m in out.entered if queue == name]
        self._removed(entry, out, there, dead, leases)
        if self.mover is not None:
            self.mover.follow(self, out)
        for queue in out.granted:
            if queue is not None:
                lease = queue.lease
                assert lease is not None
                self.live[lease.token] = lease
                gap = queue.gap()
                self.history.append(
                    Leased(
                        lease.queue,
                        lease.token,
                        tuple(lease.run),
                        gap if gap is not None and gap[1] < lease.run[-1] else None,
                    )
                )

    def _enqueued(self, index: int, entry: Entry, out: Outcome) -> None:
        for at, (batch, skipped) in enumerate(zip(entry.enqueues, out.enqueued, strict=True)):
            copy_plans = fans_of(entry, at)
            for position, (name, body) in enumerate(zip(batch.queues, batch.bodies, strict=True)):
                number = out.sequences[at][position]
                self.index_of[number] = index
                if not position >= skipped >= 0 or number in out.duplicates:
                    continue
                if batch.producer:
                    of = (
                        batch.producer.partition("\0")[0],
                        batch.copies[position]
                        if batch.copies is not None
                        else batch.first + position,
                    )
                    self.stored[of] += 1
                    if self.stored[of] > 1:
                        raise Violation(
                            "I5",
                            f"shard {self.shard} stores number {of[1]} of producer {of[0]!r} "
                            f"twice, in entry {index}",
                        )
                if name.startswith(DROPPED):
                    self.dropped.add(number)
                    continue
                if self.eraser is not None:
                    self.eraser.check_stored(name, body)
                if (copy_plan := copy_plans[position]) is not None:
                    self.routed[number] = name, body, copy_plan
        self.bodies.update((message.sequence, (name, message.body)) for name, message in out.stored)
        self.history += [Produced(name, (message.sequence,)) for name, message in out.entered]

    def _note(self, sequences: Iterable[int], how: str) -> None:
        for sequence in sequences:
            self.outcomes.setdefault(sequence, []).append((self.naive.wall, how))

    def _end(self, lease: NaiveLease) -> None:
        if lease.token not in self._ended:
            self._ended.add(lease.token)
            self.history.append(Over(lease.queue, lease.token))

    def _settled(
        self,
        entry: Entry,
        out: Outcome,
        leases: dict[int, tuple[NaiveLease, int]],
        quarantined: dict[int, str],
    ) -> None:
        over = {token for token, *_ in out.ended_leases}
        seen = {token: acked for token, (_, acked) in leases.items()}
        for settle, status in zip(entry.settles, out.settled, strict=True):
            if status != OK:
                continue
            token, position, outcome = settle.token, settle.position, settle.outcome
            lease = leases[token][0]
            done = seen[token]
            if outcome in (e.ACK, e.SKIP):
                acked = tuple(lease.run[done:position])
                for sequence in acked:
                    self.gone[sequence] = "acked" if outcome == e.ACK else "skipped"
                    self.acked_by[sequence] = token
                self._note(acked, "acked" if outcome == e.ACK else "skipped")
                self.history.append(Acked(lease.queue, token, acked, outcome == e.SKIP))
                seen[token] = position
            elif outcome in (e.REJECT, e.DISCARD):
                self._drop(
                    lease.queue, [lease.run[done]], "dead" if outcome == e.REJECT else "discarded"
                )
                seen[token] = done + 1
            elif outcome in (e.RETRY, e.THROTTLED, e.DOWN):
                self._note([lease.run[done]], "failed")
            elif outcome == e.HOLD and quarantined.get(lease.run[done]) != settle.reason:
                self._note([lease.run[done]], "held")
            if (
                token in over
                and (outcome not in (e.ACK, e.SKIP) or position == len(lease.run))
                and outcome != e.EXTEND
            ):
                self.ended_by[token] = outcome, settle.sequence
                self._end(lease)
        for expire in entry.expires:
            token, fate = expire.token, expire.fate
            if token in over and token not in self._ended:
                lease = leases[token][0]
                if fate:
                    self._drop(
                        lease.queue,
                        [lease.run[seen[token]]],
                        "dead" if fate == e.DEAD else "discarded",
                    )
                elif (
                    token,
                    lease.queue,
                    e.EXPIRED,
                ) in out.ended_leases and token not in out.still_held:
                    self._note([lease.run[seen[token]]], "failed")
                self._end(lease)

    def _drop(self, queue: bytes, sequences: list[int], how: str) -> None:
        for sequence in sequences:
            self.gone[sequence] = how
        self._note(sequences, how)
        self.history.append(Dropped(queue, tuple(sequences)))

    def _removed(
        self,
        entry: Entry,
        out: Outcome,
        there: dict[bytes, list[int]],
        dead: dict[bytes, Any],
        leases: dict[int, tuple[NaiveLease, int]],
    ) -> None:
        for trim, done in zip(entry.trims, out.trimmed, strict=True):
            if not done or trim.queue == OUTBOX:
                continue
            trimmed = [s for s in there[trim.queue] if s <= trim.last and s not in self.gone]
            if trim.fate == e.DONE:
                self.gone.update((sequence, "acked") for sequence in trimmed)
            elif trim.fate in (e.FILTERED, e.NOT_CHOSEN, e.FILTER_FAILED):
                self.gone.update((sequence, "discarded") for sequence in trimmed)
                self._note(trimmed, "skipped")
                self.filtered.update(trimmed)
                self.history.append(Filtered(trim.queue, tuple(trimmed)))
            else:
                self._drop(
                    trim.queue,
                    trimmed,
                    "dead" if trim.fate in (e.DEAD, e.SHED_DEAD) else "discarded",
                )
        for head, done in zip(
            entry.heads if isinstance(entry, e.HeadsEntry) else (), out.heads, strict=True
        ):
            if done and head.fate == e.DEAD:
                self._drop(head.queue, [head.sequence], "dead")
        for name, count in zip(entry.purges, out.purged, strict=True):
            if count:
                for lease, _ in leases.values():
                    if lease.queue == name and any(
                        token == lease.token for token, *_ in out.ended_leases
                    ):
                        self._end(lease)
                for sequence in there[name]:
                    self.gone.setdefault(sequence, "purged")
                self.history.append(Purged(name))
        back: dict[bytes, list[int]] = {}
        for key, done in zip(entry.redrives, out.redriven, strict=True):
            if done:
                sequence = sequence_of(key)
                self.gone.pop(sequence, None)
                self.redriven.add(sequence)
                back.setdefault(dead[key][0], []).append(sequence)
        for name, sequences in back.items():
            self.history.append(Back(name, tuple(sequences)))
        notes = getattr(entry, "notes", None)
        removed = {key for key, done in zip(entry.redrives, out.redriven, strict=True) if done}
        for at, key in enumerate(entry.dead_purges):
            if key not in dead or key in removed:
                continue
            removed.add(key)
            is_evicted = notes is not None and at in notes.evicted
            self.gone[sequence_of(key)] = "evicted" if is_evicted else "purged"
            self.evicted[dead[key][0].split(b"\0")[0]] += is_evicted

    def ordered(self) -> list[Event]:
        """Returns the history of the queues that promise order. The outbox does not, as its shard
        copies from it without leases."""
        return [event for event in self.history if event.queue != OUTBOX]

    # What others see

    def compare(self, node: str, index: int, shard: Shard) -> None:
        """Checks I6, I7 and the shard's own invariants for a replica's state at an index."""
        digest = shard.digest()
        known = self.digests.setdefault(index, (digest, node))
        if known[0] != digest:
            raise Violation(
                "I6",
                f"shard {self.shard} as of entry {index} has digest {digest:08x} on {node}, "
                f"{known[0]:08x} on {known[1]}",
            )
        for name, c in shard.counters.items():
            if (
                not is_holding(name)
                and c.enqueued + c.redriven
                != c.messages + c.acked + c.dead_lettered + c.discarded + c.purged
            ):
                raise Violation(
                    "I7",
                    f"shard {self.shard} on {node}, destination {name!r}, entry {index}: "
                    f"{c.enqueued} enqueued and {c.redriven} redriven are not {c.messages} "
                    f"waiting or leased, {c.acked} acked, {c.dead_lettered} dead, {c.discarded} "
                    f"discarded and {c.purged} purged",
                )
        if index == self.last:
            self._compare_with_model(node, shard)
        # This comes last, so that a defect is reported under the guarantee that it breaks.
        try:
            shard.check()
        except AssertionError as error:
            raise Violation(
                "invariant", f"shard {self.shard} on {node}, entry {index}: {error}"
            ) from error

    def restored(self, index: int, shard: Shard) -> None:
        """Checks I6 and I7 for a backup taken at an index: with the entries after it, it must
        become what all replicas have."""
        for later in range(index + 1, self.last + 1):
            if later in self.log:
                shard.apply(later, decode_entry(self.log[later][1]))
        self.compare("a backup", self.last, shard)

    def _compare_with_model(self, node: str, shard: Shard) -> None:
        naive = self.naive
        if shard.leases.keys() != self.live.keys():
            raise Violation(
                "I3",
                f"shard {self.shard} on {node} has leases "
                f"{sorted(shard.leases.keys() ^ self.live.keys())} too many or too few",
            )
        if (counted := _of_queues(shard.counts.unexpired(shard.now_ms))) != (
            hourly := _of_queues(naive.hourly(counts.HOUR_MS, counts.KEPT_HOURS))
        ):
            raise Violation(
                "I7",
                f"shard {self.shard} on {node} has the hourly counts {counted}, must be {hourly}",
            )
        if (counted := _of_queues(shard.drop_counts.unexpired(shard.now_ms))) != (
            hourly := _of_queues(naive.hourly_drops(counts.HOUR_MS, counts.KEPT_HOURS))
        ):
            raise Violation(
                "I7",
                f"shard {self.shard} on {node} has the hourly counts of drops {counted}, must be "
                f"{hourly}",
            )
        if wrong := naive.wrong_accounts(shard.stored_bytes):
            raise Violation(
                "I7", f"shard {self.shard} on {node} has wrong storage accounts of {wrong}"
            )
        left: Counter[bytes] = Counter()
        for name, queue in naive.queues.items():
            left[name.split(b"\0")[0]] += len(queue.left)
        left.update(name.split(b"\0")[0] for _, _, name, _ in naive.held)
        for name in {*left, *(name for name in shard.counters if not is_holding(name))}:
            c = shard.counters.get(name)
            totals = naive.totals
            found = (
                (0,) * 7
                if c is None
                else (
                    c.messages,
                    c.enqueued,
                    c.acked,
                    c.dead_lettered,
                    c.expired,
                    c.purged,
                    c.evicted,
                )
            )
            wanted = (
                left[name],
                *(
                    totals[name, what]
                    for what in ("enqueued", "acked", "dead", "expired", "purged")
                ),
                self.evicted[name],
            )
            if found != wanted:
                raise Violation(
                    "I7",
                    f"shard {self.shard} on {node}, destination {name!r}: waiting, enqueued, "
                    f"acked, dead, expired, purged and evicted are {found}, must be {wanted}",
                )


def check_replays(observers: dict[int, Observer]) -> int:
    """Checks that each copy of a replay is the only one of an acknowledged message, in that
    message's queue. Returns their number."""
    stored = {
        (one.shard, sequence): found
        for one in observers.values()
        for sequence, found in one.bodies.items()
    }
    acked = {(one.shard, sequence) for one in observers.values() for sequence in one.acked_by}
    copied: set[tuple[int, ...]] = set()
    for name, body in stored.values():
        if name == OUTBOX or not body.endswith(REPLAYED):
            continue
        # Its id is that of the original, or else says where that was.
        copy = Message.FromString(body)
        original = (
            tuple(map(int, copy.id.split("-")[:2]))
            if copy.id[0].isdigit()
            else min(
                (
                    place
                    for place, (queue, was) in stored.items()
                    if queue.partition(PART)[0] == name.partition(PART)[0]
                    and not was.endswith(REPLAYED)
                    and Message.FromString(was).id == copy.id
                ),
                key=lambda place: (place not in acked, place in copied),
            )
        )
        if original in copied:
            raise Violation("I5", f"message {original} is replayed twice for one request")
        copied.add(original)
        queue, was = stored[original]
        if (
            original not in acked
            or Message.FromString(was).payload != copy.payload
            or (queue.partition(PART)[0], True) != (name.partition(PART)[0], BULK in name)
        ):
            raise Violation(
                "I1", f"{copy.payload!r} is replayed into {name!r}, and was not delivered there"
            )
    return len(copied)


def _of_queues(hourly: dict[bytes, dict[int, int]]) -> dict[bytes, dict[int, int]]:
    """Leaves out a warehouse's counts. They are about archived events, which the naive shard does
    not know, so the balance compares them with the archive."""
    return {
        subject: slots for subject, slots in hourly.items() if not subject.startswith(WAREHOUSE)
    }
