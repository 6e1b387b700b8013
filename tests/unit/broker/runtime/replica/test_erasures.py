"""A leader keeps the messages, redrives, attempts and violations of erased users out of entries."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import Mock, call

import pytest
from spillway.broker.core import entry as e
from spillway.broker.core import erasure as x
from spillway.broker.core.policy import Policy
from spillway.broker.core.queue_names import INTERNAL_DESTINATION
from spillway.broker.core.urgency import NONE
from spillway.broker.core.urgency import NOW as URGENT
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.replica.erasures import REDACTED, PendingErasures, redacted
from spillway.broker.runtime.requests.calls import RecordBatch
from spillway.contract.hashing import digest_of
from spillway.contract.ids import replay_name, unique_id
from spillway.contract.warehouses import SYNC_KEY
from spillway.v1.history_pb2 import Attempt
from spillway.v1.message_pb2 import Message

from tests.golden import golden
from tests.unit.broker.core.shard.test_erasures import ADA, erase_here, take
from tests.unit.broker.core.shard_log import NOW, OTHER, QUEUE, Log

pytestmark = pytest.mark.interpreted
SYNCS = b"warehouse\0t\0" + SYNC_KEY.encode()
NO_OPTION = e.Option(0, 0, b"", 0)


@pytest.fixture
def log():
    return Log()


@pytest.fixture
def memories():
    """Stands in for the names of events, and for the samples of live events."""
    return Mock()


@pytest.fixture
def pending(log, memories):
    """Only "d" has additional endpoints, and only "events" has notifications."""
    return PendingErasures(
        log.shard,
        lambda destination: Policy(tenant_endpoints_max=2 * (destination == b"d")),
        lambda subject: subject == b"events\0t",
        lambda destination: destination == "warehouse",
        memories.names,
        memories.samples,
    )


def block(log, digest=ADA):
    take(log, x.Block(b"t", [x.Order(digest, 5, False)]))


def screened(pending, names, body=b"", producer="", **fields):
    """Returns the batch and its part of the entry."""
    batch = RecordBatch(None, producer, 0)
    batch.names, batch.bodies = list(names), [body] * len(names)
    for name, value in fields.items():
        setattr(batch, name, value)
    enqueue = e.Enqueue(producer, 0, batch.names, batch.bodies, None, batch.options)
    pending.screen(e.HeadsEntry(e.VERSION, NOW, [enqueue]), [batch])
    return batch, enqueue


def is_dropped(pending, name, **fields) -> bool:
    return screened(pending, [name], **fields)[1].queues != [name]


def attempts_left(pending, *attempts: Attempt, subject=b"d\0t") -> list[Attempt]:
    encoded = [attempt.SerializeToString() for attempt in attempts]
    results = []
    for lists in ((encoded, []), ([], encoded)):
        notes = e.Notes([], [e.AddAttempts(subject, *lists)], [])
        pending.screen(e.HeadsEntry(e.VERSION_OF_DROPS, NOW, notes=notes), [])
        assert all(one.subject == subject and one.succeeded + one.failed for one in notes.attempts)
        results.append([a for one in notes.attempts for a in one.succeeded + one.failed])
    assert results[0] == results[1]
    return list(map(Attempt.FromString, results[0]))


def test_a_blocked_record_leaves_a_placeholder_and_its_batch_stays_whole(log, pending):
    tenant = b"\0t"
    block(log)
    option, names = e.Option(1, 2, b"id", 3), [QUEUE, OTHER, QUEUE]
    options = {0: option, 1: option}
    batch, enqueue = screened(pending, names, b"x", options=options, route_targets={2: ()})
    assert enqueue.queues == [b"\3d" + tenant, OTHER, b"\3" + INTERNAL_DESTINATION + tenant]
    assert enqueue.bodies == [b"", b"x", b""]
    assert enqueue.options == {0: NO_OPTION, 1: option, 2: NO_OPTION}
    assert (batch.names, batch.bodies) == (names, [b"x"] * 3)
    assert batch.options == {0: option, 1: option}


@pytest.mark.parametrize(
    ("digest", "name", "blocked"),
    [
        (ADA, b"d\0t#2\0k", True),
        (ADA, b"d\0t#2\0l", False),
        (ADA, b"plain\0t#2\0k", False),
        (ADA, b"d\0u\0k", False),
        (x.WHOLE, b"d\0t\0", True),
        (x.WHOLE, b"events\0t\0", False),
        (x.WHOLE, b"events\0t\0k", True),
    ],
)
def test_marks_cover_additional_endpoints_but_no_notifications(log, pending, digest, name, blocked):
    block(log, digest)
    assert pending.blocks(name) == is_dropped(pending, name) == blocked


def test_an_additional_endpoint_also_has_marks_of_its_own(log, pending):
    take(log, x.Block(b"t#2", [x.Order(digest_of(b"t#2", b"k"), 5, False)]))
    assert pending.blocks(b"d\0t#2\0k") and not pending.blocks(QUEUE)


@pytest.mark.parametrize(
    ("name", "message", "dropped"),
    [
        (SYNCS, Message(), False),
        (SYNCS, Message(headers={"traceparent": "a", "tracestate": "b"}), False),
        (SYNCS, Message(headers={"user": "ada"}), True),
        (SYNCS, Message(payload=b"ada"), True),
        (SYNCS, Message(id="ada"), True),
        (SYNCS, None, True),
        (b"warehouse\0t\0k", Message(), True),
        (SYNCS.replace(b"warehouse", b"d", 1), Message(), True),
    ],
)
def test_a_suppression_spares_only_empty_requests_for_syncs(log, pending, name, message, dropped):
    body = b"\xff" if message is None else message.SerializeToString()
    block(log, x.WHOLE)
    assert is_dropped(pending, name, body=body)
    erase_here(log, x.WHOLE, 5, suppress=True)
    assert is_dropped(pending, name, body=body) == dropped


def test_a_replay_that_may_have_read_before_an_erasure_ended_is_dropped(log, pending):
    erase_here(log, ADA, 5)
    assert not is_dropped(pending, QUEUE)
    assert is_dropped(pending, QUEUE, producer=unique_id(replay_name(NOW)))
    assert not is_dropped(pending, QUEUE, producer=unique_id(replay_name(NOW + 1)))
    assert is_dropped(pending, QUEUE, originals=[b"kgone"])
    assert not is_dropped(pending, OTHER, originals=[b"kgone"])


def test_the_redrive_of_a_blocked_dead_letter_finds_nothing(log, pending):
    log.enqueue(b"x")
    log.enqueue(b"y", name=OTHER)
    keys = [*log.reject(1, OTHER), *log.reject(1), b"dgone"]
    block(log)
    pending.screen(entry := e.HeadsEntry(e.VERSION_OF_DROPS, NOW, redrives=list(keys)), [])
    assert log.apply(redrives=entry.redrives).redriven == [True, False, False]


@pytest.mark.parametrize(("after_ms", "left"), [(30_000, 1), (30_001, 3)])
def test_violations_are_dropped_for_30_seconds_after_an_erasure(log, pending, after_ms, left):
    erase_here(log, ADA, 5)
    reports = [e.AddViolations(subject, []) for subject in (b"d\0u", b"d\0t", b"d\0t#2")]
    notes = e.Notes([], [], [], violations=list(reports))
    pending.screen(e.HeadsEntry(e.VERSION_OF_DROPS, NOW + after_ms, notes=notes), [])
    assert notes.violations == reports[:left]


@pytest.mark.parametrize("subject", [b"d\0t", b"d\0t#2"])
def test_attempts_of_a_user_are_dropped_until_after_its_erasure(log, pending, subject):
    early, late = (Attempt(key="k", start_unix_ms=NOW + ms) for ms in (5_000, 5_001))
    other = Attempt(key="l", start_unix_ms=NOW)
    block(log)
    assert attempts_left(pending, late, other, subject=subject) == [other]
    assert attempts_left(pending, early, subject=b"d\0u") == [early]
    erase_here(log, ADA, 5)
    assert attempts_left(pending, early, late, subject=subject) == [late]
    erase_here(log, ADA, 6, suppress=True)
    assert attempts_left(pending, late, subject=subject) == []


def test_a_suppressed_tenant_keeps_the_attempts_of_its_syncs(log, pending):
    erase_here(log, x.WHOLE, 5, suppress=True)
    sync, other = (Attempt(key=key, start_unix_ms=NOW + 9_000) for key in (SYNC_KEY, "k"))
    assert attempts_left(pending, sync, other, subject=b"warehouse\0t") == [sync]


def test_attempts_from_before_a_destination_was_deleted_are_dropped(log, pending):
    take(log, x.Forget(b"d"))
    old, new = (of_batch(NOW + ms) for ms in (-1, 0))
    assert attempts_left(pending, old, new) == [new]
    assert attempts_left(pending, old, subject=b"other\0t") == [old]


def of_batch(start_ms: int, **fields) -> Attempt:
    usual = {"key": "l", "messages": 2, "status": 400, "answer": "no ada"}
    return Attempt(start_unix_ms=start_ms, **usual | fields)


def test_responses_to_batches_that_an_erased_user_may_have_shared_are_redacted(log, pending):
    def responses():
        left = attempts_left(pending, of_batch(NOW + 5_000), of_batch(NOW + 5_001))
        return [attempt.answer for attempt in left]

    erase_here(log, ADA, 5)
    with pending.ending(b"t"):
        assert responses() == [REDACTED, REDACTED]
    assert responses() == [golden(REDACTED), "no ada"]


@pytest.mark.parametrize("fields", [{"messages": 1}, {"status": 0}, {"answer": ""}])
def test_an_attempt_without_a_response_to_a_batch_stays_as_it_is(fields):
    encoded = of_batch(NOW, **fields).SerializeToString()
    assert redacted(encoded) == encoded


async def test_each_entry_takes_one_callers_steps_and_forgets_what_may_name_users(
    pending, memories
):
    steps = [x.Block(b"a", []), x.Lapse(), x.Unblock(b"b", [])]
    assert pending.urgency() == NONE
    first, second = pending.propose(steps), pending.propose([])
    assert pending.urgency() == URGENT
    notes = e.Notes([], [], [])
    pending.fill(proposal := SimpleNamespace(notes=lambda: notes, waiters=[]))
    assert (notes.erasures, proposal.waiters) == (steps, [first])
    assert (
        memories.names.mock_calls
        == memories.samples.mock_calls
        == [
            call.forget("a"),
            call.forget("b"),
        ]
    )
    pending.abort()
    assert memories.mock_calls[-2:] == [call.names.clear(), call.samples.watched.clear()]
    assert isinstance(second.exception(), Unavailable)
