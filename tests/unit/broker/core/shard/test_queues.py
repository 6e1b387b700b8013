"""Queues lose nothing on their way between memory and the store, and read and keep only little."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from spillway.broker.core import drops, rows
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.message import Gap, Message
from spillway.broker.core.queue_names import holding_of
from spillway.broker.core.row_values import Quarantine
from spillway.broker.core.shard import Effects
from spillway.broker.core.shard import queues as queues_module
from spillway.broker.core.shard.queues import Queues
from spillway.broker.core.shard.usage import Usage
from spillway.broker.core.view import Checkpoint, MemoryView

from tests.unit.broker.core.shard_log import NOW, OTHER, QUEUE

pytestmark = pytest.mark.interpreted
KIB = 1024


class CountingView(MemoryView):
    gets = scans = 0

    def get(self, key):
        self.gets += 1
        return super().get(key)

    def scan(self, *arguments, **options):
        self.scans += 1
        return super().scan(*arguments, **options)


class Store:
    """Has the queues of a shard without its other parts. Sequences count from 1."""

    def __init__(self, *bodies: bytes) -> None:
        """The bodies are only in the store."""
        self.view, self.next = CountingView(), 1
        self.usage = Usage()
        self.queues = Queues(self.usage)
        self.effects = Effects()
        self.effects.now_ms = NOW
        self._load()
        self.add(*bodies)
        self.restart()

    def _load(self) -> None:
        for part in (self.usage.accounts, self.usage, self.queues):
            part.load(self.view)
        self.view.gets = self.view.scans = 0

    def add(self, *bodies: bytes, name: bytes = QUEUE) -> None:
        self.queues.append_all([name] * len(bodies), list(bodies), self.next, self.effects)
        self.next += len(bodies)

    def save(self) -> Checkpoint:
        checkpoint = Checkpoint()
        self.queues.save(checkpoint)
        self.usage.save(checkpoint)
        self.view.commit(checkpoint)
        return checkpoint

    def restart(self) -> None:
        self.save()
        self._load()

    def change_row(self, **fields) -> None:
        row = rows.decode_queue_row(self.view.rows[rows.QUEUE + QUEUE])
        self.view.rows[rows.QUEUE + QUEUE] = rows.encode_row(replace(row, **fields))

    @property
    def queue(self):
        return self.queues.open(QUEUE)

    def sequences(self) -> list[int]:
        return [message.sequence for message in self.queues.messages(self.queue)]


STATE = {
    "attempts": 2,
    "not_before": NOW + 3,
    "gap": Gap(1, 2, 3),
    "gap_since": 4,
    "quarantine": Quarantine(5, "why"),
    "quarantine_ended_ms": 6,
    "lease_size": 7,
    "lease_acked": 8,
    "deadline": 9,
}


@pytest.mark.parametrize(("name", "value"), STATE.items())
def test_the_state_of_a_queue_is_saved_and_part_of_its_digest(name, value):
    store = Store(b"x")
    before = store.queues.digest(NOW)
    setattr(store.queue, name, value)
    store.queues.touch(store.queue)
    assert store.queues.unsaved == 1
    store.restart()
    assert getattr(store.queues.peek(QUEUE), name) == value and not store.queues.memory
    assert store.queues.digest(NOW) != before


@pytest.mark.parametrize("changed", range(5))
def test_each_part_of_a_message_is_part_of_the_digest(changed):
    digests = set()
    usual, other = [1, 2, 3, b"x", 4], [9, 9, 9, b"y", 9]
    for fields in (usual, [*usual[:changed], other[changed], *usual[changed + 1 :]]):
        store = Store()
        store.queues.append(QUEUE, Message(*fields), store.effects)
        digests.add(store.queues.digest(NOW))
    assert len(digests) == 2


def test_a_cold_queue_tells_its_size_age_and_tenant_without_its_messages():
    store = Store(b"ab", b"cde")
    queue = store.queues.peek(QUEUE)
    assert (queue.size, queue.count, queue.head_ms, queue.floor) == (5, 2, NOW, 1)
    assert (queue.tenant.subject, queue.counters.name) == (b"d\0t", b"d")
    assert queue.tenant.counters is queue.counters and store.view.scans == 0
    store.change_row(size=None)
    assert store.queue.size == 5


def test_a_queue_without_a_row_is_looked_for_once_while_few_are(monkeypatch):
    monkeypatch.setattr(queues_module, "ABSENT_MAX", 2)
    store, gets = Store(b"x"), []
    for key in b"ababcca":
        assert store.queues.open(b"d\0t\0%c" % key) is None
        gets.append(store.view.gets)
    assert gets == [1, 2, 2, 2, 3, 3, 4]
    assert store.queues.open(b"e\0t\0k") is store.queues.peek(b"e\0t\0k") is None
    assert store.view.gets == 4


def test_an_emptied_queue_is_not_found_in_its_old_row():
    store = Store(b"x")
    store.add(b"y", name=OTHER)
    store.restart()
    store.queues.remove_all(store.queue)
    assert store.queues.peek(QUEUE) is store.queue is None


def test_new_queues_are_listed_in_order_until_they_have_rows():
    store = Store(b"x")
    store.add(b"x")
    for key, listed in (b"z", b"z"), (b"a", b"az"):
        store.add(b"x", name=b"d\0t\0" + key)
        assert store.queues.new_names() == [b"d\0t\0%c" % letter for letter in listed]
    store.save()
    assert store.queues.new_names() == []


@pytest.mark.parametrize(
    ("token", "acked", "size", "fits"),
    [
        (1, 0, 1, True),
        (2**63 - 1, 1, 3, True),
        (2**63, 0, 1, False),
        (-1, 0, 1, False),
        (1, -1, 1, False),
        (1, 1, 1, False),
        (1, 1, 4, False),
    ],
)
def test_a_stored_lease_must_fit_its_queue_and_have_a_row_of_its_own(token, acked, size, fits):
    store = Store(b"x", b"y")
    store.change_row(token=token, lease_acked=acked, lease_size=size)
    with pytest.raises(CorruptEntry, match="has no lease row" if fits else "are acknowledged"):
        store.queues.open(QUEUE)


@pytest.mark.parametrize("key", [b"\xff", b"k" * 0x3FFC], ids=["not UTF-8", "too long"])
def test_a_known_tenant_cannot_have_a_queue_with_an_impossible_name(key):
    store = Store()
    store.add(b"x", name=b"d\0t\0" + b"k" * 0x3FFB)
    with pytest.raises(CorruptEntry):
        store.add(b"x", name=b"d\0t\0" + key)


def test_missing_rows_and_uncounted_queues_are_damage():
    store = Store(b"x", b"y")
    store.change_row(count=3)
    with pytest.raises(CorruptEntry, match="lacks rows: 2 of 3"):
        store.queues.ensure(store.queue, 1)
    store = Store(b"x")
    store.usage.cold_queues = 0
    with pytest.raises(CorruptEntry, match="do not include"):
        store.queues.digest(NOW)


@pytest.mark.parametrize(
    ("not_before", "deliver_ms", "delayed"), [(NOW, NOW, 0), (NOW + 2, NOW + 1, 2), (0, NOW + 1, 1)]
)
def test_a_queue_is_ready_after_both_its_backoff_and_its_heads_delay(
    not_before, deliver_ms, delayed
):
    store, effects = Store(), Effects()
    store.queues.append(QUEUE, Message(1, NOW, deliver_ms, b"x"), store.effects)
    store.queue.not_before, effects.now_ms = not_before, NOW
    store.queues.head_changed(store.queue, effects)
    expected = ([], [(NOW + delayed, QUEUE)]) if delayed else ([QUEUE], [])
    assert (effects.ready, effects.delayed) == expected


def test_unsaved_bytes_are_those_of_messages_without_rows():
    store = Store(b"saved")
    queues = store.queues
    queues.remove_head(store.queue, 1)
    store.add(b"a" * 10, b"b" * 20)
    queues.append(QUEUE, Message(4, NOW, 0, b"c" * 400, 0, body_key=4), store.effects)
    queues.put_back(QUEUE, [Message(1, NOW, 0, b"again")], store.effects)
    left = [queues.unsaved_bytes]
    for _ in range(4):
        queues.remove_head(store.queue, 1)
        left.append(queues.unsaved_bytes)
    assert left == [135, 130, 120, 100, 0]


def test_a_message_that_is_gone_before_a_checkpoint_costs_the_store_nothing():
    for remove in (
        lambda s: s.queues.remove_head(s.queue, 1),
        lambda s: s.queues.remove_all(s.queue),
    ):
        store = Store(b"saved")
        store.add(*[b"x"] * 20, name=OTHER)
        store.queues.remove_all(store.queues.open(OTHER))
        store.add(b"new")
        remove(store)
        checkpoint = store.save()
        deleted = [key for key in checkpoint.deletes if key.startswith(rows.MESSAGE)]
        assert (deleted, checkpoint.ranges) == ([rows.message_key(QUEUE, 1)], [])
        assert store.queues.unsaved_bytes == 0


@pytest.mark.parametrize(("count", "ranges"), [(16, 0), (17, 1)])
def test_only_a_long_queue_is_purged_by_a_range(count, ranges):
    store = Store(*[b"x"] * (count - 1))
    store.add(b"unsaved")
    store.add(b"abc", name=OTHER)
    assert store.queues.purge(store.queue, drops.ERASURE, store.effects) == count
    assert store.effects.dropped == [(b"d\0t", drops.ERASURE, count)]
    assert (store.queues.unsaved_bytes, store.usage.counters[b"d"].purged) == (3, count)
    assert len(store.save().ranges) == ranges
    assert not [key for key in store.view.rows if QUEUE in key]


def test_every_replica_purges_the_same_part_of_a_queue_whose_bodies_may_be_shared():
    store = Store(*[b"x" * (64 * KIB - 512)] * 18)
    queue = store.queue
    queue.counters.shares, queue.gap = True, Gap(1, 99, 99)
    assert store.queues.purge(queue, drops.ERASURE, store.effects) == 16
    assert store.effects.delayed == [(NOW + 30_000, QUEUE)] and queue.gap is None
    queue.attempts, queue.quarantine = 1, Quarantine(1, "why")
    assert store.queues.purge(queue, drops.ERASURE, store.effects) == 0
    assert (queue.attempts, queue.quarantine, store.sequences()) == (0, None, [17, 18])


def test_a_new_head_has_no_attempts_backoff_or_quarantine():
    def failing():
        store = Store(b"1", b"2", b"3", b"4")
        store.queues.remove_head(store.queue, 3)
        store.queues.put_back(QUEUE, [Message(2, NOW, 0, b"2")], store.effects)
        store.queue.attempts, store.queue.not_before = 1, 1
        store.queue.quarantine = Quarantine(1, "why")
        return store, store.queue

    for sequence, expected in (1, (0, 0, None)), (3, (1, 1, Quarantine(1, "why"))):
        store, queue = failing()
        store.queues.put_back(QUEUE, [Message(sequence, NOW, 0, b"x")], store.effects)
        assert (queue.attempts, queue.not_before, queue.quarantine) == expected
        store.restart()
        assert store.sequences() == sorted([sequence, 2, 4])
    store, queue = failing()
    store.queues.remove_head(queue, 1)
    assert (queue.attempts, queue.not_before, queue.quarantine, queue.head_ms) == (0, 0, None, 0)


def test_the_only_message_of_a_cold_queue_is_removed_unread_if_its_sequence_is_known():
    assert not (longer := Store(b"x", b"y")).queues.remove_unread(longer.queue, 1)
    store = Store(b"abc")
    queue, gets = store.queue, store.view.gets
    assert [store.queues.remove_unread(queue, sequence) for sequence in (0, 2, 1)] == [0, 0, 1]
    assert (queue.count, queue.size, queue.floor, queue.head_ms) == (0, 0, 2, 0)
    assert (store.view.gets, store.view.scans, store.usage.messages) == (gets, 0, 0)
    assert rows.message_key(QUEUE, 1) in store.save().deletes


@pytest.mark.parametrize(
    ("wanted", "size_max", "loaded"),
    [
        (0, 1 << 20, 0),
        (1, 1 << 20, 16),
        (17, 1 << 20, 17),
        (99, 1 << 20, 40),
        (9, 60, 4),
        (9, 59, 3),
    ],
)
def test_at_least_16_messages_are_loaded_at_once_unless_they_are_too_large(
    wanted, size_max, loaded
):
    store = Store(*[b"abc"] * 40)  # each row has 20 bytes
    store.queues.ensure(store.queue, wanted, size_max)
    store.queues.ensure(store.queue, loaded)
    assert (len(store.queue.front), store.queue.cold) == (loaded, 40 - loaded)
    if loaded == 17:
        store.queues.ensure(store.queue, 35)
        assert len(store.queue.front) == 35


def test_a_single_cold_message_is_loaded_without_a_scan():
    store = Store(b"x")
    store.queues.ensure(store.queue, 0)
    assert not store.queue.front
    store.queues.ensure(store.queue, 1)
    assert (len(store.queue.front), store.view.scans) == (1, 0)


@pytest.mark.parametrize(
    ("limit", "size_max", "count"),
    [(1, 99, 1), (3, 99, 3), (5, 99, 5), (9, 99, 6), (9, 9, 6), (9, 6, 4), (9, 5, 3), (9, 0, 2)],
)
def test_the_first_messages_come_from_memory_and_rows_within_both_limits(limit, size_max, count):
    store = Store(*[b"abc"] * 4)
    store.queues.ensure(store.queue, 1, 0)
    store.add(b"abc", b"abc")
    found = store.queues.first_messages(store.queue, limit, size_max)
    assert [message.sequence for message in found] == [1, 2, 3, 4, 5, 6][:count]
    assert len(store.queue.front) == 1


def test_a_checkpoint_keeps_a_mebibyte_of_queues_and_those_that_are_being_granted():
    store = Store()
    names = [b"d\0t\0%d" % number for number in range(5)]
    for name, size in zip(names, (9, 512 * KIB - 512, 512 * KIB - 512, 0, 0), strict=True):
        store.add(b"x" * size, name=name)
    store.queues.open(names[0]).granting = True
    store.save()
    assert list(store.queues.memory) == names[:3] and store.usage.cold_queues == 2


@pytest.mark.parametrize(
    ("surplus", "kept"),
    [([1] * 64, True), ([1] * 65, False), ([64 * KIB], True), ([64 * KIB + 1], False)],
    ids=["64 messages", "65 messages", "64 KiB", "more bytes"],
)
def test_a_leased_queue_keeps_only_a_small_surplus_in_memory(surplus, kept):
    store = Store()
    store.add(b"a", b"b", *[b"x" * size for size in surplus])
    queue = store.queue
    queue.token, queue.lease_size, queue.lease_acked = 7, 3, 1
    store.save()
    assert len(queue.front) == 2 + kept * len(surplus)
    store.add(b"later")
    store.save()
    assert not queue.tail and store.sequences() == list(range(1, len(surplus) + 4))


def test_a_checkpoint_keeps_no_holding_queue_because_none_is_ever_leased():
    store = Store()
    store.add(b"x" * (1024 * KIB), name=holding_of(b"route", QUEUE))
    store.add(b"x")
    store.add(b"x", name=holding_of(b"route", OTHER))
    store.save()
    assert list(store.queues.memory) == [QUEUE]


@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_shared_body_is_stored_once_and_goes_with_its_last_copy(is_loaded):
    store = Store()
    for sequence, name in enumerate((QUEUE, OTHER), 1):
        copy = Message(sequence, NOW, 0, b"\x12\x64" + b"x" * 100, 0, body_key=1)
        store.queues.append(name, copy, store.effects)
    store.usage.counters[b"d"].shares, bodies = True, []
    for sequence, name in enumerate((QUEUE, OTHER), 1):
        store.restart()
        bodies.append(sum(b"x" * 100 in value for value in store.view.rows.values()))
        queue = store.queues.open(name)
        if is_loaded:
            store.queues.remove_head(queue, 1)
        else:
            assert store.queues.remove_unread(queue, sequence)
        store.queues.head_changed(queue, store.effects)
    store.save()
    assert bodies == [1, 1] and not [key for key in store.view.rows if key.startswith(rows.BODY)]
