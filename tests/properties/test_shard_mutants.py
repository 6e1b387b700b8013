"""Tests that the properties of the shard notice what they claim to: shards with one defect each do
not pass."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace
from spillway.broker.core import rows
from spillway.broker.core.entry import (
    ACK,
    DEAD,
    DONE,
    GONE,
    RETRY,
    Enqueue,
    Expire,
    Grant,
    Option,
    Settle,
    Trim,
)
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.broker.core.shard import Effects, Shard
from spillway.broker.core.shard import shard as shard_module
from spillway.broker.core.shard.dead_letters import DeadLetters
from spillway.broker.core.shard.dedup import DedupIds
from spillway.broker.core.shard.intake import RecordWriter
from spillway.broker.core.shard.leases import Leases
from spillway.broker.core.shard.maintenance import Maintenance
from spillway.broker.core.shard.queues import Queues
from spillway.broker.core.shard.routed.copiers import Copiers
from spillway.broker.core.shard.usage import Usage
from spillway.broker.core.view import Checkpoint, View
from spillway.contract.hashing import PART

from tests.properties.shard_world import QUEUES, World, cache_bytes, random_program

pytestmark = [pytest.mark.long, pytest.mark.interpreted]

PROGRAMS = 60
STEPS = 150


def in_a_shard(broken: type) -> type[Shard]:
    """Makes a kind of shard of which this part is broken."""
    part = broken.__base__.__name__  # type: ignore[union-attr]

    class Broken(Shard):
        __doc__ = broken.__doc__

        def __init__(self, view: View) -> None:
            with mock.patch.object(shard_module, part, broken):
                super().__init__(view)

    Broken.__name__ = broken.__name__
    return Broken


# Messages come


@in_a_shard
class StoresDuplicates(RecordWriter):
    """Takes a repeated batch for a new one."""

    def enqueue(self, batch: Enqueue, *rest: Any, **options: Any) -> int:
        known = self._producers.get(batch.producer)
        return super().enqueue(
            replace(batch, first=known[0] + 1 if known else batch.first), *rest, **options
        )


@in_a_shard
class AcceptsGaps(RecordWriter):
    """Stores a producer's batch although an earlier one is missing."""

    def enqueue(self, batch: Enqueue, *rest: Any, **options: Any) -> int:
        known = self._producers.get(batch.producer)
        return super().enqueue(
            replace(batch, first=min(batch.first, known[0] + 1 if known else 1)), *rest, **options
        )


@in_a_shard
class DeliversEarly(RecordWriter):
    """Ignores delays."""

    def _enqueue_one(
        self, name: bytes, body: bytes, sequence: int, option: Option, *rest: Any
    ) -> None:
        super()._enqueue_one(name, body, sequence, replace(option, deliver_ms=0), *rest)


@in_a_shard
class ForgetsExpiryOfMessages(RecordWriter):
    """Ignores a message's own time to live."""

    def _enqueue_one(
        self, name: bytes, body: bytes, sequence: int, option: Option, *rest: Any
    ) -> None:
        super()._enqueue_one(name, body, sequence, replace(option, expire_ms=0), *rest)


@in_a_shard
class OrdersTheUnordered(RecordWriter):
    """Puts all messages of an unordered queue into one queue."""

    def enqueue(self, batch: Enqueue, *rest: Any, **options: Any) -> int:
        names = [name + b"0" if name[-1:] == PART else name for name in batch.queues]
        return super().enqueue(replace(batch, queues=names), *rest, **options)


@in_a_shard
class LeavesTheMark(RecordWriter):
    """Does not replace the mark of an unordered queue if the message has options."""

    def _enqueue_one(self, name: bytes, body: bytes, sequence: int, *rest: Any) -> None:
        super()._enqueue_one(name + b"0" if name[-1:] == PART else name, body, sequence, *rest)


class ForgetsProducers(Shard):
    """Does not save the producers' sequences."""

    def checkpoint(self) -> Checkpoint:
        self.producers.save(Checkpoint())
        return super().checkpoint()


@in_a_shard
class ForgetsIds(DedupIds):
    """Does not save dedup ids."""

    def save(self, checkpoint: Checkpoint) -> None:
        self._new = {}
        super().save(checkpoint)


@in_a_shard
class RemembersIdsForEver(DedupIds):
    """Knows a dedup id after its time has passed."""

    def claim(self, digest: bytes, sequence: int, until: int, now: int, floor: int) -> int:
        return super().claim(digest, sequence, until, 0, floor)


@in_a_shard
class RemembersIdsTooLong(DedupIds):
    """Knows a dedup id one millisecond too long."""

    def claim(self, digest: bytes, sequence: int, until: int, now: int, floor: int) -> int:
        return super().claim(digest, sequence, until, now - 1, floor)


@in_a_shard
class DeduplicatesByTheLast(DedupIds):
    """Answers a duplicate with the sequence that it would have got."""

    def claim(self, digest: bytes, sequence: int, until: int, now: int, floor: int) -> int:
        return sequence if super().claim(digest, sequence, until, now, floor) else 0


class NeverDeletesIds(Shard):
    """Keeps rows of dedup ids whose time has passed."""

    def checkpoint(self) -> Checkpoint:
        made = super().checkpoint()
        made.deletes = [key for key in made.deletes if key[:1] not in (rows.DEDUP, rows.DEDUP_DUE)]
        return made


class DeletesIdsThatCameBack(Shard):
    """Deletes a dedup id when its first time has passed, although it was used again since."""

    def checkpoint(self) -> Checkpoint:
        due = list(self.view.scan(rows.DEDUP_DUE, rows.dedup_due(self.now_ms)))
        made = super().checkpoint()
        made.deletes += [rows.DEDUP + key[5:] for key, _ in due]
        return made


@in_a_shard
class CopiesTwice(Copiers):
    """Takes the last known copy for a new one."""

    def follow(self, batch: Enqueue, copies: list[int]) -> int:
        if batch.producer in self._known:
            epoch, chain, last = self._known[batch.producer]
            self._known[batch.producer] = (epoch, chain, last - 1)
        return super().follow(batch, copies)


@in_a_shard
class CopiesAfterALoss(Copiers):
    """Accepts a copy although the one before it is missing."""

    def follow(self, batch: Enqueue, copies: list[int]) -> int:
        epoch, _, last = self._known.get(batch.producer, (0, 0, 0))
        if batch.first and batch.epoch == epoch:
            self._known[batch.producer] = (epoch, batch.first, last)
        return super().follow(batch, copies)


@in_a_shard
class CopiesOfAnEarlierLife(Copiers):
    """Accepts copies from an earlier epoch of the copier."""

    def follow(self, batch: Enqueue, copies: list[int]) -> int:
        epoch, _, last = self._known.get(batch.producer, (0, 0, 0))
        if batch.epoch < epoch:
            self._known[batch.producer] = (batch.epoch, batch.first, last)
        return super().follow(batch, copies)


@in_a_shard
class ForgetsCopiers(Copiers):
    """Does not save how far a copier came."""

    def save(self, checkpoint: Checkpoint) -> None:
        self._changed.clear()


# Leases


@in_a_shard
class LeasesTwice(Leases):
    """Grants a queue that is already leased."""

    def grant_all(self, grants: list[Grant], consumers: list[str], effects: Effects) -> None:
        base = effects.base
        for grant in grants:
            if (queue := self._queues.open(grant.queue)) is not None:
                queue.token = 0
            super().grant_all([grant], consumers, effects)
            effects.base += 1
        effects.base = base


@in_a_shard
class ReusesTokens(Leases):
    """Numbers leases only within their entry."""

    def grant_all(self, grants: list[Grant], consumers: list[str], effects: Effects) -> None:
        base, effects.base = effects.base, 0
        super().grant_all(grants, consumers, effects)
        effects.base = base


@in_a_shard
class TakesStaleTokens(Leases):
    """Settles the live lease with any token."""

    def settle(self, settle: Settle, effects: Effects) -> int:
        token = settle.token if settle.token in self.live else next(iter(self.live), settle.token)
        return super().settle(replace(settle, token=token), effects)


@in_a_shard
class RetriesBehindOthers(Leases):
    """Puts a retried message behind its successors, as most brokers do."""

    def settle(self, settle: Settle, effects: Effects) -> int:
        queue = self.live.get(settle.token)
        status = super().settle(settle, effects)
        if queue is not None and settle.outcome == RETRY and len(queue.front) > 1:
            queue.front.append(queue.front.pop(0))
        return status


@in_a_shard
class ClosesGapsAtOnce(Leases):
    """Forgets what is missing as soon as any message is finished, even one from before the gap."""

    def _acknowledge(self, queue: Queue, *rest: Any) -> None:
        super()._acknowledge(queue, *rest)
        queue.gap = None


@in_a_shard
class KeepsLeaseAfterExpiry(Leases):
    """Counts an expiry, but keeps the lease."""

    def expire(self, expire: Expire, attempts: int, effects: Effects) -> None:
        queue = self.live.get(expire.token)
        if queue is not None and queue.deadline <= effects.now_ms:
            queue.counters.expired += 1
            queue.counters.retried += 1


@in_a_shard
class ExpiresEarly(Leases):
    """Ends a lease before its time is over."""

    def expire(self, expire: Expire, attempts: int, effects: Effects) -> None:
        if expire.token in self.live:
            self.live[expire.token].deadline = 0
        super().expire(expire, attempts, effects)


class ClockGoesBack(Shard):
    """Lets the leader's clock go back."""

    def apply(self, index: int, entry: Any, effects: Effects | None = None) -> None:
        self.now_ms = 0
        super().apply(index, entry, effects)


# Queues


class ForgetsToDeleteRows(Shard):
    """Keeps the rows of finished messages, leases and queues."""

    def checkpoint(self) -> Checkpoint:
        made = super().checkpoint()
        made.deletes = []
        return made


class ForgetsToDeleteRanges(Shard):
    """Keeps the rows of long queues that were purged."""

    def checkpoint(self) -> Checkpoint:
        made = super().checkpoint()
        made.ranges = []
        return made


@in_a_shard
class WrongFloor(Queues):
    """Reads the head again after removing it."""

    def remove_head(self, queue: Queue, count: int) -> None:
        super().remove_head(queue, count)
        queue.floor -= 1


@in_a_shard
class SavesNoTail(Queues):
    """Assumes that messages behind those in the store are saved."""

    def save(self, checkpoint: Checkpoint) -> None:
        for queue in self._changed.values():
            if queue.tail:
                queue.persisted = queue.tail[-1].sequence
        super().save(checkpoint)


@in_a_shard
class TailOvertakes(Queues):
    """Puts new messages before those in the store."""

    def ensure(self, queue: Queue, *rest: Any) -> None:
        queue.front += queue.tail
        queue.tail = []
        super().ensure(queue, *rest)


@in_a_shard
class KeepsEmptyQueues(Queues):
    """Keeps an empty queue in memory."""

    def _vanish(self, queue: Queue) -> None:
        super()._vanish(queue)
        self.memory[queue.key] = queue


@in_a_shard
class WakesNobody(Queues):
    """Does not report a queue that can be leased again."""

    def head_changed(self, queue: Queue, effects: Effects) -> None:
        super().head_changed(queue, Effects())


@in_a_shard
class SavesNoCounters(Usage):
    """Forgets to save counters that changed because messages came or went."""

    def add(self, queue: Queue, *rest: Any) -> None:
        before = list(self.changed_counters), queue.counters.dirty
        super().add(queue, *rest)
        self.changed_counters, queue.counters.dirty = before


@in_a_shard
class TenantsOnlyGrow(Usage):
    """Does not subtract from a tenant's size what has left."""

    def add(self, queue: Queue, messages: int, size: int) -> None:
        before = queue.tenant.size
        super().add(queue, messages, size)
        queue.tenant.size = max(before, queue.tenant.size)


class TenantsStay(Shard):
    """Keeps the rows of tenants that have nothing."""

    def checkpoint(self) -> Checkpoint:
        made = super().checkpoint()
        made.deletes = [key for key in made.deletes if key[:1] != rows.TENANT]
        return made


class TenantsAreLost(Shard):
    """Does not save what tenants have."""

    def checkpoint(self) -> Checkpoint:
        made = super().checkpoint()
        made.puts = [put for put in made.puts if put[0][:1] != rows.TENANT]
        return made


# Maintenance


@in_a_shard
class TrimsWhateverIsThere(Maintenance):
    """Trims the first messages without checking that they are those that the leader saw."""

    def trim(self, trim: Trim, *rest: Any) -> bool:
        queue = self._queues.open(trim.queue)
        if queue is None or queue.token:
            return False
        count = min(trim.count, queue.count)
        self._queues.ensure(queue, count)
        return super().trim(replace(trim, count=count, last=queue.front[count - 1].sequence), *rest)


@in_a_shard
class TrimsLeasedQueues(Maintenance):
    """Trims messages of a leased queue."""

    def trim(self, trim: Trim, *rest: Any) -> bool:
        queue = self._queues.open(trim.queue)
        token = queue.token if queue is not None else 0
        if queue is None or not token:
            return super().trim(trim, *rest)
        queue.token = 0
        done = super().trim(trim, *rest)
        queue.token = token
        return done


@in_a_shard
class DropsWhatIsDone(Maintenance):
    """Reports finished messages as missing."""

    def trim(self, trim: Trim, *rest: Any) -> bool:
        return super().trim(replace(trim, fate=GONE) if trim.fate == DONE else trim, *rest)


@in_a_shard
class PurgesAndKeepsTheLease(Maintenance):
    """Keeps the lease of a queue that was purged."""

    def purge(self, name: bytes, reason: int, effects: Effects) -> int:
        leases = dict(self._leases.live)
        count = super().purge(name, reason, effects)
        self._leases.live.update(leases)
        return count


@in_a_shard
class PurgesWithoutRows(Queues):
    """Keeps the rows of short queues that were purged."""

    def remove_all(self, queue: Queue) -> int:
        deletes = list(self._deletes)
        count = super().remove_all(queue)
        self._deletes = deletes + [
            key for key in self._deletes[len(deletes) :] if key[:1] != rows.MESSAGE
        ]
        return count


@in_a_shard
class PurgesWithoutRanges(Queues):
    """Keeps the rows of long queues that were purged."""

    def remove_all(self, queue: Queue) -> int:
        ranges = list(self._ranges)
        count = super().remove_all(queue)
        self._ranges = ranges
        return count


@in_a_shard
class PurgesUnsavedBytes(Queues):
    """Still counts the bytes of purged messages as unsaved."""

    def remove_all(self, queue: Queue) -> int:
        unsaved = self.unsaved_bytes
        count = super().remove_all(queue)
        self.unsaved_bytes = unsaved
        return count


# Dead letters


@in_a_shard
class ForgetsGaps(DeadLetters):
    """Dead-letters a message, and does not tell the next one."""

    def drop(self, queue: Queue, *rest: Any) -> None:
        super().drop(queue, *rest)
        queue.gap = None


@in_a_shard
class DiscardsWithoutAGap(DeadLetters):
    """Tells the next message only of dead letters, not of discarded messages."""

    def drop(self, queue: Queue, count: int, fate: int, *rest: Any) -> None:
        gap = queue.gap
        super().drop(queue, count, fate, *rest)
        if fate != DEAD:
            queue.gap = gap


@in_a_shard
class KeepsDiscarded(DeadLetters):
    """Makes dead letters of messages that should be discarded."""

    def drop(self, queue: Queue, count: int, fate: int, *rest: Any) -> None:
        super().drop(queue, count, DEAD, *rest)


@in_a_shard
class ForgetsDeadPurges(DeadLetters):
    """Counts a dead letter as removed, but keeps it."""

    def purge(self, key: bytes) -> None:
        letter = self.get(key)
        if letter is not None:
            self._usage.of(letter.queue.split(b"\0")[0]).dead -= 1


@in_a_shard
class RedrivesIntoLeases(DeadLetters):
    """Puts dead letters back before a leased run."""

    def redrive(self, keys: list[bytes], effects: Effects, marked: list[int]) -> None:
        leased = [(queue, queue.token) for queue in self._queues.memory.values()]
        for queue, _ in leased:
            queue.token = 0
        super().redrive(keys, effects, marked)
        for queue, token in leased:
            queue.token = token


@in_a_shard
class RedrivesAndKeeps(DeadLetters):
    """Puts a message back, and keeps the dead letter, too."""

    def _put_back(self, *rest: Any) -> None:
        new, gone = dict(self._new), set(self._gone)
        super()._put_back(*rest)
        self._new, self._gone = new, gone


@in_a_shard
class LeavesGapsAsTheyWere(DeadLetters):
    """Still reports a message as missing after it was put back."""

    def _put_back(self, name: bytes, *rest: Any) -> None:
        queue = self._queues.memory.get(name)
        gap = queue.gap if queue is not None else None
        super()._put_back(name, *rest)
        self._queues.memory[name].gap = gap


@in_a_shard
class RedrivesToTheTail(Queues):
    """Puts dead letters back behind the messages that wait."""

    def put_back(self, name: bytes, messages: list[Message], effects: Effects) -> Queue:
        waiting = name in self.memory
        queue = super().put_back(name, messages, effects)
        if waiting and not queue.cold:
            queue.front.sort(key=lambda message: message in messages)
        return queue


@in_a_shard
class RedrivesBeforeOlder(Queues):
    """Puts dead letters back at the head, even before older ones that were put back earlier."""

    def put_back(self, name: bytes, messages: list[Message], effects: Effects) -> Queue:
        queue = super().put_back(name, messages, effects)
        queue.front.sort(key=lambda message: message not in messages)
        return queue


@in_a_shard
class RedrivesAmongWhatIsInMemory(Queues):
    """Looks only among messages in memory for the place of a dead letter."""

    def put_back(self, name: bytes, messages: list[Message], effects: Effects) -> Queue:
        queue = self.open(name)
        cold = queue.cold if queue is not None else 0
        if queue is not None:
            queue.cold = 0
        queue = super().put_back(name, messages, effects)
        queue.cold = cold
        return queue


@in_a_shard
class KeepsAttemptsOfTheOldHead(Queues):
    """Makes a message that was put back wait for the retry of its successor."""

    def put_back(self, name: bytes, messages: list[Message], effects: Effects) -> Queue:
        queue = self.open(name)
        before = (queue.attempts, queue.not_before) if queue is not None else (0, 0)
        queue = super().put_back(name, messages, effects)
        queue.attempts, queue.not_before = before
        return queue


@in_a_shard
class SavesNoRedriven(Queues):
    """Assumes that messages that were put back are saved."""

    def save(self, checkpoint: Checkpoint) -> None:
        self._revived = {}
        super().save(checkpoint)


@in_a_shard
class ForgetsRedrivenBytes(Queues):
    """Counts the bytes of messages that were put back as saved."""

    def put_back(self, *rest: Any) -> Queue:
        unsaved = self.unsaved_bytes
        queue = super().put_back(*rest)
        self.unsaved_bytes = unsaved
        return queue


def mutants() -> list[type[Shard]]:
    """Returns all broken shards of this module."""
    return [
        kind
        for kind in globals().values()
        if isinstance(kind, type) and issubclass(kind, Shard) and kind is not Shard
    ]


def everybody_saves(world: World) -> None:
    """Saves all replicas."""
    world.commit(0, 0, 0)
    for replica in range(3):
        world.checkpoint(replica, 0, 0)


def an_id_comes_back(world: World) -> None:
    """Uses a dedup id again once its time has passed, and remembers it for longer than the first
    time."""
    for remembered in (300, 70_000):
        world.enqueues.append(
            Enqueue(
                "", 0, QUEUES[:1], [b"x"], None, {0: Option(0, 0, b"id", world.now + remembered)}
            )
        )
        everybody_saves(world)
        world.now += 400
    world.now += 60_000
    everybody_saves(world)


def some_come_back(world: World) -> None:
    """Drops thirty of forty messages, and puts them back a few at a time. Some are finished before
    the next ones come."""
    name = QUEUES[0]
    world.enqueues.append(Enqueue("", 0, [name] * 40, [b"%d" % i for i in range(40)]))
    everybody_saves(world)
    world.trims.append(Trim(name, 30, world.naive.queues[name].left[29].sequence, DEAD, "old"))
    everybody_saves(world)
    for chosen in (slice(3, 24), slice(2, 4), slice(5, 6), slice(0, 2), slice(3, None)):
        world.redrives += sorted(world.naive.dead)[chosen]
        everybody_saves(world)
        run = world.naive.queues[name].left[:3]
        world.grants.append(Grant(name, 3, world.now + 1_000, 0))
        everybody_saves(world)
        world.settles.append(Settle(world.naive.live()[0].token, 2, run[1].sequence, ACK, 0, ""))
        world.commit(0, 0, 0)
        world.settles.append(Settle(world.naive.live()[0].token, 2, run[1].sequence, RETRY, 0, ""))
        everybody_saves(world)


STORIES = [an_id_comes_back, some_come_back]


@pytest.mark.parametrize("mutant", mutants(), ids=lambda kind: kind.__name__)
def test_a_broken_shard_is_caught(mutant: type[Shard]) -> None:
    """Each broken shard fails within a few random histories, or in one of the stories."""
    with pytest.raises((AssertionError, LookupError, CorruptEntry)):
        tell_everything(mutant)


def test_the_histories_fail_for_no_other_reason() -> None:
    """The real shard passes the same histories, so they fail only because of the defects."""
    tell_everything(Shard)


def tell_everything(kind: type[Shard]) -> None:
    """Runs all histories and stories with a kind of shard."""
    with cache_bytes(0):
        for story in STORIES:
            world = World(kind)
            story(world)
            world.run([])
        for seed in range(PROGRAMS):
            World(kind, short=seed % 2 == 0).run(random_program(seed, STEPS))
