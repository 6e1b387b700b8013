"""Tests the rows of the log of deliveries: what writes them, what drops them, and that replicas
agree."""

from __future__ import annotations

import random

import pytest
from spillway.broker.core import entry as e
from spillway.broker.core import rows
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.shard.deliveries import reading, records
from spillway.broker.core.shard.deliveries.index import POINTER_BYTES, RECENT_MAX, id_hash
from spillway.broker.core.shard.deliveries.log import ROWS_BYTES, SAMPLE
from spillway.broker.core.shard.deliveries.reading import ALWAYS, PlaceRange, Reader

from tests.unit.broker.core.shard_log import NOW, QUEUE, Log

HOUR = 3_600_000
KINDS = (rows.LOG, rows.LOG_IDS, rows.LOG_BLOCKS, rows.LOG_BLOCK_IDS)
single_rows = pytest.mark.parametrize("log", [e.VERSION_OF_ACCOUNTS], indirect=True)


@pytest.fixture(params=[e.VERSION_OF_ACCOUNTS, e.VERSION_OF_BLOCKS])
def log(request):
    made = Log()
    made.version_of_notes = request.param
    return made


def stored(log):
    """Returns the keys of records and of indexes, without the row that seals a period."""
    return [key for key in log.view.rows if key.startswith(KINDS) and len(key) > records.LIST_AT]


def notes(sequences, status=0, age=HOUR, bytes_max=1 << 30):
    return e.Notes(
        [],
        [],
        [],
        logs=[e.Log(b"d", age, bytes_max)],
        labels={one: e.Label(b"id-%d" % one, b"Paid", status) for one in sequences},
    )


def settle(log, count, outcome, reason="", name=QUEUE, now=NOW, **how):
    """Stores messages, and settles them. Returns their sequences."""
    first = log.enqueue(*[b""] * count, name=name, now=now).base
    token, done = log.grant(count, name), outcome in (e.ACK, e.SKIP)
    sequences = list(range(first, first + count))
    log.apply(
        settles=[e.Settle(token, count * done, sequences[-1 if done else 0], outcome, 0, reason)],
        now=now,
        notes=notes(sequences, **how),
    )
    return sequences


def read(log, tenant=b"t", message_id=None):
    """Returns (sequence, record), the oldest first."""
    reader = Reader(log.shard.log, lambda subject, kind: True)
    sources = (
        reader.of_tenant(tenant, ALWAYS)
        if message_id is None
        else reader.of_id(id_hash(message_id, 0), tenant, ALWAYS)
    )
    return sorted(
        [
            (rows.sequence_of(row[0]), records.decode_record(row[1]))
            for source in sources
            for row in source
            if row
        ],
        key=lambda one: one[0],
    )


@pytest.mark.parametrize(
    ("outcome", "logged", "attempt"),
    [
        (e.ACK, records.DELIVERED, 1),
        (e.SKIP, records.SKIPPED, 0),
        (e.RETRY, records.FAILED, 1),
        (e.THROTTLED, records.FAILED, 1),
        (e.DOWN, records.FAILED, 1),
        (e.REJECT, records.DEAD_LETTER, 1),
        (e.DISCARD, records.DISCARDED, 1),
    ],
)
def test_each_settlement_has_its_record(log, outcome, logged, attempt):
    (sequence,) = settle(log, 1, outcome, "why")
    ((found, record),) = read(log)
    assert (found, record.key, record.message_id, record.name) == (
        sequence,
        b"k",
        b"id-%d" % sequence,
        b"Paid",
    )
    assert (record.outcome, record.attempt, record.reason) == (logged, attempt, "why")


def test_a_settlement_that_is_refused_and_a_release_have_none(log):
    (sequence,) = settle(log, 1, e.RELEASE)
    log.apply(settles=[e.Settle(12345, 1, sequence, e.ACK, 0, "")], notes=notes([sequence]))
    assert read(log) == []


def test_the_words_of_a_response_are_not_stored(log):
    settle(log, 1, e.REJECT, "HTTP 400: grace@example.com is invalid", status=400)
    assert [(record.status, record.reason) for _, record in read(log)] == [(400, "")]


@pytest.mark.parametrize(
    "kept",
    [
        "HTTP 400",
        "3 attempts have failed: HTTP 500",
        "HTTP 429, only its key waits",
        "refused in a batch",
        "mapping.outcome",
        "cannot log in: HTTP 400",
        "cannot log in: token URL: HTTP 401",
    ],
)
def test_nor_are_they_if_the_settlement_has_no_status(log, kept):
    settle(log, 1, e.REJECT, f"{kept}: grace@example.com: HTTP 404: unknown")
    settle(log, 1, e.REJECT, "no connection: unknown host")
    assert [record.reason for _, record in read(log)] == [kept, "no connection: unknown host"]


def test_records_are_found_in_memory_in_the_store_and_after_a_restart(log):
    sequences = settle(log, 300, e.ACK)
    log.checkpoint()
    sequences += settle(log, 5, e.ACK, now=NOW + 1)
    settle(log, 2, e.ACK, name=b"d\0other\0k")
    for _ in range(2):
        assert [sequence for sequence, _ in read(log)] == sequences
        for one in (sequences[0], sequences[-1]):
            assert [
                sequence
                for tenant in (b"t", None)
                for sequence, _ in read(log, tenant, b"id-%d" % one)
            ] == [one, one]
            assert read(log, b"other", b"id-%d" % one) == []
        log.restart()


def test_a_dump_drops_only_its_own_oldest_successes(log):
    bytes_max = 200_000
    (failure,) = settle(log, 1, e.REJECT, bytes_max=bytes_max)
    quiet = settle(log, 3, e.ACK, name=b"d\0quiet\0k", bytes_max=bytes_max)
    sent = []
    for turn in range(40):
        sent += settle(log, 100, e.ACK, now=NOW + turn, bytes_max=bytes_max)
        if turn % 7 == 0:
            log.checkpoint()
    (first, _), *kept = read(log)
    assert first == failure and [sequence for sequence, _ in kept] == sent[-len(kept) :]
    size = ROWS_BYTES + len(records.encode_record(kept[-1][1]))
    assert abs(len(kept) * size - bytes_max // 2) <= 3 * SAMPLE * size
    assert [sequence for sequence, _ in read(log, b"quiet")] == quiet

    digest = log.shard.digest()
    assert log.restart().digest() == digest
    log.checkpoint()
    assert (
        sum(key.startswith((rows.LOG_IDS, rows.LOG_BLOCK_IDS)) for key in stored(log))
        == len(kept) + 4
    )


def deliver(log, queue, message_id, now, outcome=e.ACK):
    """Settles the first message of a queue, and returns the place of its record."""
    token, sequence = (
        log.grant(1, queue),
        log.shard.first_messages(log.shard.open(queue), 1, 1)[0].sequence,
    )
    logged = e.Notes(
        [],
        [],
        [],
        logs=[e.Log(b"d", HOUR, 1 << 30)],
        labels={sequence: e.Label(message_id, b"Paid", 200)},
    )
    log.apply(
        settles=[e.Settle(token, int(outcome == e.ACK), sequence, outcome, 0, "")],
        now=now,
        notes=logged,
    )
    return records.place_of(now, sequence)


def keys_of(log, message_id, between=ALWAYS):
    source, *_ = Reader(log.shard.log, lambda subject, kind: True).of_id(
        id_hash(message_id, 0), None, between
    )
    return [row[0] for row in source if row]


@single_rows
@pytest.mark.parametrize("between", ["nothing", "checkpoint", "restart"])
def test_the_successes_of_an_event_share_the_row_that_finds_them(log, between):
    log.enqueue(*[b""] * 5)
    start = NOW - NOW % 8192 + 8192
    for number in range(5):
        deliver(log, QUEUE, b"event", start + 2000 * number)
        getattr(log, between, lambda: None)()
    log.checkpoint()
    assert [len(value) for key, value in log.view.rows.items() if key.startswith(rows.LOG_IDS)] == [
        5 * POINTER_BYTES
    ]
    assert len(keys_of(log, b"event")) == 5


@single_rows
def test_so_they_do_if_more_events_end_in_a_slot_than_are_remembered(log):
    settle(log, 1, e.ACK, now=NOW)  # in the first slot, rows are read anyway
    start = NOW - NOW % 8192 + 8192
    for _ in range(4):
        settle(log, RECENT_MAX // 4, e.ACK, now=start)
    log.enqueue(b"", b"", now=start)
    for number in range(2):
        deliver(log, QUEUE, b"event", start + number)
        log.checkpoint()
    assert len(keys_of(log, b"event")) == 2


@pytest.mark.parametrize("seed", range(5))
def test_an_id_finds_its_records_in_order_whatever_is_saved_or_removed(log, seed):
    chance, now, places = random.Random(seed), NOW, {b"a": [], b"b": []}
    queues = [b"d\0t#%d\0k" % number for number in range(3)]
    for queue in queues:
        log.enqueue(*[b""] * 100, name=queue)
    for _ in range(100):
        now += chance.choice((0, 0, 1, 700, 5000))
        message_id = chance.choice(list(places))
        places[message_id].append(
            deliver(
                log, chance.choice(queues), message_id, now, chance.choice((e.ACK, e.ACK, e.REJECT))
            )
        )
        if chance.random() < 0.2:
            key = chance.choice(keys_of(log, message_id))
            assert log.shard.log.remove(key)
            places[message_id].remove(key[-records.PLACE_BYTES :])
            log.checkpoint()
        chance.choice((log.checkpoint, log.restart, *[lambda: None] * 5))()

    for message_id, expected in places.items():
        expected.sort(reverse=True)
        for first, last in [
            (0, len(expected) - 1),
            *(sorted(chance.sample(range(len(expected)), 2)) for _ in range(20)),
        ]:
            found = keys_of(log, message_id, PlaceRange(expected[last], expected[first]))
            assert [key[-records.PLACE_BYTES :] for key in found] == expected[first + 1 : last + 1]
        for key in keys_of(log, message_id):
            log.shard.log.remove(key)
    log.checkpoint()
    assert stored(log) == []


@pytest.mark.parametrize("between", ["nothing", "checkpoint", "restart"])
def test_a_copy_that_fails_again_while_the_clock_stands_still_has_one_record(log, between):
    log.enqueue(b"")
    for _ in range(3):
        deliver(log, QUEUE, b"event", NOW, e.THROTTLED)
        getattr(log, between, lambda: None)()
    (key,) = keys_of(log, b"event")
    log.shard.log.remove(key)
    log.checkpoint()
    assert stored(log) == []


@single_rows
def test_a_slot_with_many_records_of_one_id_is_read_in_parts(log, monkeypatch):
    monkeypatch.setattr(reading, "PLACES_MAX", 4)
    queues = [b"d\0t\0k%d" % number for number in range(3)]
    for queue in queues:
        log.enqueue(*[b""] * 20, name=queue)
    places = [
        deliver(log, queues[number % 3], b"event", NOW + 300 * number) for number in range(60)
    ]
    assert [key[-records.PLACE_BYTES :] for key in keys_of(log, b"event")] == places[::-1]


def test_a_record_that_can_have_no_row_is_refused_with_its_entry(log):
    log.enqueue(b"")
    with pytest.raises(CorruptEntry):
        log.apply(settles=[e.Settle(log.grant(1), 1, -1, e.ACK, 0, "")], notes=notes([-1]))


def test_nothing_is_left_after_the_age(log):
    settle(log, 500, e.ACK)
    log.checkpoint()
    log.apply(now=NOW + HOUR)
    assert len(read(log)) == 500 and log.shard.accounts.logged > 0
    log.apply(now=NOW + 2 * HOUR)
    log.checkpoint()
    assert [
        key for key in log.view.rows if key.startswith((*KINDS, rows.ACCOUNT, rows.ACCOUNT_IDS))
    ] == []
    assert log.shard.accounts.logged == 0


@pytest.mark.parametrize("hours", [1, 24, 7 * 24, 90 * 24])
def test_a_record_outlasts_its_age_by_a_quarter_or_an_hour_at_most(hours):
    for now in range(NOW, NOW + hours * HOUR, hours * HOUR // 50):
        assert (
            0
            < records.end_ms(records.period_of(now, hours * HOUR)) - now - hours * HOUR
            <= max(HOUR, hours * HOUR // 4)
        )
