"""Each grant, settlement and expiry has exactly its effects on the queue, counts and log."""

from __future__ import annotations

import pytest
from spillway.broker.core import drops, rows
from spillway.broker.core import entry as e
from spillway.broker.core.diagnosis.last_failures import Failure
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.meter import Meter
from spillway.broker.core.row_values import Quarantine
from spillway.broker.core.shard import Effects, SettleStatus, leases
from spillway.broker.core.shard.deliveries import records
from spillway.broker.core.shard.effects import DEAD_LETTERED, DISCARDED, FAILED
from spillway.contract.ids import ARCHIVER_PREFIX

from tests.unit.broker.core.shard_log import NOW, OTHER, QUEUE, Log

pytestmark = pytest.mark.interpreted
TENANT, LATER = b"d\0t", NOW + 5_000


class Story(Log):
    """Has three messages of QUEUE only in the store. Its entries have the newest version."""

    def __init__(self, leased: int = 3) -> None:
        super().__init__()
        self.version_of_notes = e.VERSIONS_READ[-1]
        self.sequences = [self.enqueue(b"x", now=NOW - ms).base for ms in (300, 200, 100)]
        self.token = self.grant(leased)
        self.reload()

    def reload(self):
        """Returns QUEUE after a restart from rows alone."""
        self.checkpoint()
        self.restart().check()
        return self.shard.open(QUEUE)

    def settlement(self, position: int, outcome: int, reason: str = "why") -> e.Settle:
        sequence = self.sequences[position - (outcome in (e.ACK, e.SKIP))]
        return e.Settle(self.token, position, sequence, outcome, LATER, reason)

    def then(self, position: int, outcome: int, reason: str = "why", now: int = NOW) -> Effects:
        return self.apply(settles=[self.settlement(position, outcome, reason)], now=now)

    def expire(self, fate: int = e.KEEP) -> Effects:
        return self.apply(expires=[e.Expire(self.token, fate, LATER, "why")], now=NOW + 1_000)

    def again(self, messages: int = 1) -> None:
        self.token = self.grant(messages)

    def logged(self, **operations) -> list[tuple[int, int, int, str]]:
        """Applies operations, and returns the message, outcome, attempt and reason of each record
        that they add to the delivery log."""
        added = []

        def add(queue, sequence, outcome, attempt, reason):
            assert queue == QUEUE
            added.append((self.sequences.index(sequence), outcome, attempt, reason))

        labels = dict.fromkeys(self.sequences, e.Label(b"id", b"name", 0))
        notes = e.Notes([], [], [], logs=[e.Log(b"d", 60_000, 1 << 20)], labels=labels)
        self.shard.log.add = add
        self.apply(notes=notes, now=NOW + 1_000, **operations)
        del self.shard.log.add
        return added


def test_a_refused_grant_keeps_its_place_and_uses_up_its_token(log):
    log.enqueue(b"1", b"2")
    log.enqueue(b"3", name=OTHER)
    wanted = (b"d\0t\0none", 1), (QUEUE, 0), (QUEUE, 3), (QUEUE, 2), (QUEUE, 1), (OTHER, 1)
    grants = [e.Grant(name, count, NOW + n, 0) for n, (name, count) in enumerate(wanted)]
    effects = log.apply(grants=grants)
    found = [
        queue and (queue.token - effects.base, queue.deadline - NOW) for queue in effects.granted
    ]
    assert found == [None, None, None, (4, 3), None, (6, 5)]
    assert (effects.granted[3].consumer, effects.granted[3].quarantine_ended_ms) == ("c", 0)
    log.shard.check()


@pytest.mark.parametrize(
    ("operations", "words"),
    [
        (lambda _: {"grants": [e.Grant(QUEUE, 1, NOW, 1)]}, "consumer 1 of 1"),
        (lambda _: {"grants": [e.Grant(QUEUE, 1, -1, 0)]}, "out of bounds"),
        (lambda token: {"settles": [e.Settle(token, 0, 0, e.RETRY, -1, "")]}, "out of bounds"),
        (lambda token: {"settles": [e.Settle(token, 0, 0, e.EXPIRED, 0, "")]}, "outcome 9"),
        (lambda token: {"settles": [e.Settle(token, 0, 0, 99, 0, "")]}, "outcome 99"),
    ],
)
def test_what_no_leader_writes_is_refused(operations, words):
    story = Story()
    with pytest.raises(CorruptEntry, match=words):
        story.apply(**operations(story.token))


@pytest.mark.parametrize("name", [QUEUE, OTHER])
def test_a_lease_row_must_name_the_queue_that_has_the_lease(name):
    story = Story()
    checkpoint = story.shard.checkpoint()
    checkpoint.puts.append((rows.lease_key(1), name))
    story.view.commit(checkpoint)
    with pytest.raises(CorruptEntry, match="does not have this lease"):
        story.restart()


def test_a_reload_forgets_the_leases_that_were_not_saved(log):
    log.enqueue(b"1", b"2")
    log.finish(1)
    log.grant(1)
    log.shard.reload()
    assert not log.shard.leases and not log.shard.settled


@pytest.mark.parametrize("consumer", ["worker", ARCHIVER_PREFIX + "1"])
def test_acknowledgements_of_one_entry_add_up_and_archiving_is_told_apart(consumer):
    story = Story()
    story.shard.leases[story.token].consumer = consumer
    effects = story.apply(settles=[story.settlement(1, e.ACK), story.settlement(3, e.ACK)])
    assert effects.acked == {TENANT: 3}
    assert effects.archived == ({} if consumer == "worker" else {TENANT: 3})
    assert effects.ended_leases == [(story.token, QUEUE, e.ACK)]
    assert (story.shard.counters[b"d"].acked, story.shard.counters[b"d"].acked_ms) == (3, NOW)


def test_skipped_messages_count_as_filtered_and_leave_the_gap_to_be_reported():
    story = Story()
    story.then(0, e.REJECT)
    gap = story.reload().gap
    story.again(2)
    story.sequences.pop(0)
    effects = story.then(1, e.SKIP)
    assert effects.counted == [(TENANT, DISCARDED, 1)] and not effects.acked
    assert effects.dropped == [(TENANT, drops.FILTER, 1)]
    assert effects.skipped == [(story.token, 1)]
    assert gap is not None and story.reload().gap == gap


def test_metrics_and_charts_get_the_time_that_each_message_has_waited():
    class Recorder(list):
        def __getattr__(self, method):
            return lambda *arguments: self.append((method, *arguments))

    story, calls = Story(), Recorder()
    meter = story.shard.counters[b"d"].meter = Meter()
    meter.end_to_end = calls
    for index, position in enumerate((1, 3), 99):
        entry = e.Entry(e.VERSION, NOW, settles=[story.settlement(position, e.ACK)])
        story.shard.apply(index, entry, Effects(calls))
    assert [call for call in calls if call[0] in ("add", "add_run", "deliver")] == [
        ("add", 300),
        ("deliver", b"d", TENANT, 1, 300, 300),
        ("add_run", 200, 100, 300, 2),
        ("deliver", b"d", TENANT, 2, 300, 200),
    ]
    assert meter.outcomes[e.ACK] == 1


@pytest.mark.parametrize(
    ("outcome", "logged_as", "attempts"),
    [(e.ACK, records.DELIVERED, (2, 1, 1)), (e.SKIP, records.SKIPPED, (1, 0, 0))],
)
@pytest.mark.parametrize("count", [1, 2, 3])
def test_only_the_head_is_logged_with_earlier_attempts(outcome, logged_as, attempts, count):
    story = Story()
    story.then(0, e.RETRY)
    story.again(3)
    story.reload()
    assert story.logged(settles=[story.settlement(count, outcome)]) == [
        (position, logged_as, attempts[position], "why") for position in range(count)
    ]


def test_messages_that_were_acknowledged_before_are_not_logged_again():
    story = Story()
    story.then(1, e.ACK)
    assert [one[0] for one in story.logged(settles=[story.settlement(3, e.ACK)])] == [1, 2]


@pytest.mark.parametrize(
    ("outcome", "attempts", "left", "counted", "dropped"),
    [
        (e.RETRY, 2, 3, [FAILED], []),
        (e.THROTTLED, 1, 3, [FAILED], []),
        (e.DOWN, 1, 3, [FAILED], []),
        (e.REJECT, 0, 2, [DEAD_LETTERED, FAILED], []),
        (e.DISCARD, 0, 2, [DISCARDED, FAILED], [drops.GIVEN_UP]),
    ],
)
def test_a_failure_is_counted_and_noted_and_ends_a_quarantine(
    outcome, attempts, left, counted, dropped
):
    story = Story()
    story.then(0, e.RETRY, "first")
    story.again()
    story.then(0, e.HOLD)
    story.again()
    effects = story.then(0, outcome, now=NOW + 1)
    assert effects.counted == [(TENANT, kind, 1) for kind in counted]
    assert [one for one in effects.dropped if one[1] == drops.GIVEN_UP] == [
        (TENANT, reason, 1) for reason in dropped
    ]
    since_ms = NOW if attempts > 1 else NOW + 1
    assert story.shard.failures.of(QUEUE) == Failure(NOW + 1, outcome, "why", since_ms)
    queue = story.reload()
    assert (queue.attempts, queue.count, queue.quarantine) == (attempts, left, None)


@pytest.mark.parametrize("outcome", [e.RETRY, e.THROTTLED, e.DOWN])
def test_a_failure_that_keeps_its_message_is_logged_as_the_next_attempt(outcome):
    story = Story()
    assert story.logged(settles=[story.settlement(0, outcome)]) == [(0, records.FAILED, 1, "why")]


def test_a_release_is_no_failure():
    story = Story()
    assert story.logged(settles=[story.settlement(0, e.RELEASE)]) == []
    assert story.shard.failures.of(QUEUE) is None and story.reload().quarantine is None


def test_a_quarantine_keeps_its_beginning_and_logs_only_a_new_reason():
    story, logged = Story(), []
    story.then(0, e.HOLD, "first")
    for reason in ("first", "second"):
        story.again()
        logged += story.logged(settles=[story.settlement(0, e.HOLD, reason)])
    assert logged == [(0, records.QUARANTINED, 0, "second")]
    story.reload()
    story.apply(notes=e.Notes([], [], [], quarantines=[(OTHER, 7), (QUEUE, 7)]))
    queue = story.reload()
    assert (queue.quarantine, queue.not_before) == (Quarantine(NOW, "second", 7, 2), LATER)
    assert (queue.quarantine_ended_ms, queue.attempts) == (NOW + 1_000, 0)


def test_the_first_two_expiries_in_a_quarantine_are_no_attempts():
    story, seen = Story(), []
    story.then(0, e.HOLD)
    for _ in range(3):
        story.again()
        story.expire()
        queue = story.reload()
        seen.append((queue.attempts, queue.quarantine and queue.quarantine.expiries_left))
    assert seen == [(0, 1), (0, 0), (1, None)]
    assert (queue.counters.expired, queue.counters.retried) == (3, 1)


def test_an_expiry_is_a_failed_attempt_of_the_head():
    story = Story()
    effects = story.expire()
    assert effects.counted == [(TENANT, FAILED, 1)] and effects.delayed == [(LATER, QUEUE)]
    assert effects.ended_leases == [(story.token, QUEUE, e.EXPIRED)]
    assert story.shard.failures.of(QUEUE) == Failure(NOW + 1_000, e.EXPIRED, "why", NOW + 1_000)
    story.again()
    story.reload()
    logged = story.logged(expires=[e.Expire(story.token, e.KEEP, 0, "")])
    assert logged == [(0, records.FAILED, 2, records.EXPIRED)]
    story.again()
    story.expire(e.DEAD)
    ((_, letter),) = story.shard.dead_letters(b"d", b"t", b"", 9)
    assert (letter.attempts, letter.reason) == (3, "why")


def test_an_extension_is_saved_and_never_shortens_a_lease():
    story = Story()
    story.then(0, e.EXTEND)
    story.settle(story.token, 0, e.EXTEND, argument=NOW)
    assert story.reload().deadline == LATER
    assert not story.expire().ended_leases


def test_a_repeated_settlement_is_recognised_by_its_sequence():
    story = Story()
    story.then(1, e.ACK)
    story.then(1, e.REJECT)
    sequences = story.sequences[0] - 1, *story.sequences

    def repeats(outcome, token=story.token):
        return [story.shard.settled_before(token, sequence, outcome) for sequence in sequences]

    assert repeats(e.ACK) == repeats(e.SKIP) == [True, True, False, False]
    assert repeats(e.REJECT) == [False, False, True, False]
    assert repeats(e.EXTEND) == repeats(e.ACK, token=1) == [False] * 4


FAILURES = e.RETRY, e.THROTTLED, e.DOWN, e.HOLD, e.REJECT, e.DISCARD


@pytest.mark.parametrize("outcome", FAILURES)
def test_a_failure_that_comes_after_a_release_is_stale(outcome):
    """A node releases the leases of a consumer that has gone. The consumer must not hear that its
    outcome has been applied."""
    story = Story()
    story.then(0, e.RELEASE)
    assert not story.shard.settled_before(story.token, story.sequences[0], outcome)
    assert story.then(0, outcome).settled == [SettleStatus.STALE]


@pytest.mark.parametrize("outcome", [*FAILURES, e.RELEASE])
def test_a_failure_may_be_repeated(outcome):
    story = Story()
    story.then(1, e.ACK)
    story.then(1, outcome)
    assert story.shard.settled_before(story.token, story.sequences[1], outcome)
    assert story.then(1, outcome).settled == [SettleStatus.ALREADY]


@pytest.mark.parametrize(
    ("asked", "applied"),
    [(e.RETRY, e.REJECT), (e.RETRY, e.DISCARD), (e.REJECT, e.DISCARD), (e.DOWN, e.THROTTLED)],
)
def test_a_failure_may_be_repeated_after_the_policy_has_made_another_of_it(asked, applied):
    story = Story()
    story.then(0, applied)
    assert story.shard.settled_before(story.token, story.sequences[0], asked)


@pytest.mark.parametrize("ended_by", [e.RETRY, e.THROTTLED, e.HOLD])
def test_a_rejection_of_a_message_that_will_come_again_is_stale(ended_by):
    story = Story()
    story.then(0, ended_by)
    assert not story.shard.settled_before(story.token, story.sequences[0], e.REJECT)
    assert story.then(0, e.REJECT).settled == [SettleStatus.STALE]


def test_an_acknowledged_message_may_be_given_back_but_not_rejected():
    """Some consumers give every message back in a `finally` block."""
    story = Story(leased=1)
    story.then(1, e.ACK)
    acknowledged = story.token, story.sequences[0]
    for outcome in e.RETRY, e.RELEASE:
        assert story.shard.settled_before(*acknowledged, outcome)
        assert story.then(0, outcome).settled == [SettleStatus.ALREADY]
    assert not story.shard.settled_before(*acknowledged, e.REJECT)
    assert story.then(0, e.REJECT).settled == [SettleStatus.STALE]


@pytest.mark.parametrize("ended_by", [e.REJECT, e.RETRY, e.RELEASE])
def test_a_message_behind_a_failure_may_be_asked_for_again_but_not_rejected(ended_by):
    """A client of single calls may settle each message of a run by itself."""
    story = Story()
    story.then(0, ended_by)
    behind = story.token, story.sequences[1]
    assert story.shard.settled_before(*behind, e.RETRY)
    assert story.shard.settled_before(*behind, e.RELEASE)
    assert not story.shard.settled_before(*behind, e.REJECT)


def test_only_the_latest_leases_are_remembered(log, monkeypatch):
    monkeypatch.setattr(leases, "SETTLED_MAX", 2)
    log.enqueue(b"1", b"2", b"3")
    tokens = []
    for _ in range(3):
        tokens.append(log.grant(1))
        log.settle(tokens[-1], 1, e.ACK)
    statuses = [log.settle(token, 1, e.ACK) for token in tokens]
    assert statuses == [SettleStatus.STALE, SettleStatus.ALREADY, SettleStatus.ALREADY]


def test_the_leases_of_a_destination_add_up_through_restarts_and_failures():
    story = Story()
    story.enqueue(b"1", b"2", name=OTHER)
    other = story.grant(2, OTHER)
    story.then(1, e.ACK)
    counters = story.reload().counters
    assert (counters.leases, counters.leased) == (2, 4)
    story.then(1, e.RETRY)
    assert (counters.leases, counters.leased) == (1, 2)
    story.settle(other, 0, e.RETRY)
    assert (counters.leases, counters.leased, counters.retried) == (0, 0, 2)


@pytest.mark.parametrize(("version", "attempts"), [(4, 2), (5, 1)])
def test_from_version_5_on_a_failure_that_only_delays_its_key_counts_once(version, attempts):
    story = Story()
    story.version_of_notes = version
    for now in (NOW, NOW + 1):
        story.then(0, e.RETRY, "HTTP 429, only its key waits: too many", now)
        story.again()
    assert story.shard.failures.of(QUEUE).since_ms == NOW
    assert story.reload().attempts == attempts


def test_the_only_message_of_a_cold_queue_is_acknowledged_and_logged_unread(monkeypatch):
    story = Story()
    story.then(2, e.ACK)
    story.reload()
    monkeypatch.setattr(story.shard._queues, "ensure", None)
    assert story.logged(settles=[story.settlement(3, e.ACK)]) == [(2, records.DELIVERED, 1, "why")]
