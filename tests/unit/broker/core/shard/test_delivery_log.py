"""Tests the rows of the log of deliveries: what writes them, what drops them, and that replicas agree."""
from __future__ import annotations

import pytest
from spillway.broker.core import entry as e
from spillway.broker.core import rows
from spillway.broker.core.shard.deliveries import records
from spillway.broker.core.shard.deliveries.log import ROWS_BYTES, SAMPLE
from spillway.broker.core.shard.deliveries.reading import ALWAYS, Reader

from tests.unit.broker.core.shard_log import NOW, QUEUE, Log

HOUR = 3_600_000


@pytest.fixture
def log():
    made = Log()
    made.version_of_notes = e.VERSION_OF_ACCOUNTS
    return made


def notes(sequences, status=0, age=HOUR, bytes_max=1 << 30):
    return e.Notes([], [], [], logs=[e.Log(b"d", age, bytes_max)],
                   labels={one: e.Label(b"id-%d" % one, b"Paid", status) for one in sequences})


def settle(log, count, outcome, reason="", name=QUEUE, now=NOW, **how):
    """Stores messages, and settles them. Returns their sequences."""
    first = log.enqueue(*[b""] * count, name=name, now=now).base
    token, done = log.grant(count, name), outcome in (e.ACK, e.SKIP)
    sequences = list(range(first, first + count))
    log.apply(settles=[e.Settle(token, count * done, sequences[-1 if done else 0], outcome, 0, reason)], now=now,
              notes=notes(sequences, **how))
    return sequences


def read(log, tenant=b"t", message_id=None):
    """Returns (sequence, record), the oldest first."""
    reader = Reader(log.shard.log, log.view, lambda subject, kind: True)
    sources = reader.of_tenant(tenant, ALWAYS) if message_id is None else reader.of_id(records.id_hash(message_id, 0), tenant, ALWAYS)
    return sorted([(rows.sequence_of(row[0]), records.decode_record(row[1])) for source in sources for row in source if row],
                  key=lambda one: one[0])


@pytest.mark.parametrize(("outcome", "logged", "attempt"), [
    (e.ACK, records.DELIVERED, 1), (e.SKIP, records.SKIPPED, 0), (e.RETRY, records.FAILED, 1), (e.THROTTLED, records.FAILED, 1),
    (e.DOWN, records.FAILED, 1), (e.REJECT, records.DEAD_LETTER, 1), (e.DISCARD, records.DISCARDED, 1)])
def test_each_settlement_has_its_record(log, outcome, logged, attempt):
    sequence, = settle(log, 1, outcome, "why")
    (found, record), = read(log)
    assert (found, record.key, record.message_id, record.name) == (sequence, b"k", b"id-%d" % sequence, b"Paid")
    assert (record.outcome, record.attempt, record.reason) == (logged, attempt, "why")


def test_a_settlement_that_is_refused_and_a_release_have_none(log):
    sequence, = settle(log, 1, e.RELEASE)
    log.apply(settles=[e.Settle(12345, 1, sequence, e.ACK, 0, "")], notes=notes([sequence]))
    assert read(log) == []


def test_the_words_of_a_response_are_not_stored(log):
    settle(log, 1, e.REJECT, "HTTP 400: grace@example.com is invalid", status=400)
    assert [(record.status, record.reason) for _, record in read(log)] == [(400, "")]


@pytest.mark.parametrize("kept", [
    "HTTP 400", "3 attempts have failed: HTTP 500", "HTTP 429, only its key waits", "refused in a batch", "mapping.outcome",
    "cannot log in: HTTP 400", "cannot log in: token URL: HTTP 401"])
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
            assert [sequence for tenant in (b"t", None) for sequence, _ in read(log, tenant, b"id-%d" % one)] == [one, one]
            assert read(log, b"other", b"id-%d" % one) == []
        log.restart()


def test_a_dump_drops_only_its_own_oldest_successes(log):
    bytes_max = 200_000
    failure, = settle(log, 1, e.REJECT, bytes_max=bytes_max)
    quiet = settle(log, 3, e.ACK, name=b"d\0quiet\0k", bytes_max=bytes_max)
    sent = []
    for turn in range(40):
        sent += settle(log, 100, e.ACK, now=NOW + turn, bytes_max=bytes_max)
        if turn % 7 == 0:
            log.checkpoint()
    (first, _), *kept = read(log)
    assert first == failure and [sequence for sequence, _ in kept] == sent[-len(kept):]
    size = ROWS_BYTES + len(records.encode_record(kept[-1][1]))
    assert abs(len(kept) * size - bytes_max // 2) <= 3 * SAMPLE * size
    assert [sequence for sequence, _ in read(log, b"quiet")] == quiet

    digest = log.shard.digest()
    assert log.restart().digest() == digest
    log.checkpoint()
    assert sum(key.startswith(rows.LOG_IDS) for key in log.view.rows) == len(kept) + 4


def test_nothing_is_left_after_the_age(log):
    settle(log, 500, e.ACK)
    log.checkpoint()
    log.apply(now=NOW + HOUR)
    assert len(read(log)) == 500 and log.shard.accounts.logged > 0
    log.apply(now=NOW + 2 * HOUR)
    log.checkpoint()
    assert [key for key in log.view.rows if key.startswith((rows.LOG, rows.LOG_IDS, rows.ACCOUNT, rows.ACCOUNT_IDS))] == []
    assert log.shard.accounts.logged == 0


@pytest.mark.parametrize("hours", [1, 24, 7 * 24, 90 * 24])
def test_a_record_outlasts_its_age_by_a_quarter_or_an_hour_at_most(hours):
    for now in range(NOW, NOW + hours * HOUR, hours * HOUR // 50):
        assert 0 < records.end_ms(records.period_of(now, hours * HOUR)) - now - hours * HOUR <= max(HOUR, hours * HOUR // 4)
