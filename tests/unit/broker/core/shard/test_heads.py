"""Tests what operators do to the first messages of queues, and what a shard remembers of
failures."""

from __future__ import annotations

import pytest
from spillway.broker.core.diagnosis import last_failures
from spillway.broker.core.diagnosis.last_failures import Failure, Failures
from spillway.broker.core.entry import (
    DEAD,
    DOWN,
    EXPIRED,
    KEEP,
    REJECT,
    RELEASE,
    RETRY,
    VERSION_OF_HEADS,
    Expire,
    HeadAction,
    HeadsEntry,
    decode_entry,
    encode_entry,
)
from spillway.broker.core.shard import Effects

from tests.unit.broker.core.shard_log import NOW, OTHER, QUEUE, Log


def treat(log: Log, *heads: HeadAction) -> Effects:
    """Applies what operators want as one entry, encoded and decoded again."""
    entry = encode_entry(HeadsEntry(VERSION_OF_HEADS, NOW, heads=list(heads)))
    log.entries.append((len(log.entries) + 1, entry))
    effects = Effects()
    log.shard.apply(len(log.entries), decode_entry(entry), effects)
    return effects


def failed(log: Log, *bodies: bytes, reason: str = "HTTP 503") -> list[int]:
    """Makes a queue whose first message has failed once and waits for a minute. Returns the
    sequences of its messages."""
    base = log.enqueue(*bodies).base
    log.settle(log.grant(len(bodies)), 0, RETRY, argument=NOW + 60_000, reason=reason)
    return [base + i for i in range(len(bodies))]


def test_the_end_of_a_backoff_changes_nothing_else(log: Log) -> None:
    """When an operator ends a backoff, the message may be leased at once, and keeps its
    attempts."""
    first, _ = failed(log, b"a", b"b")
    effects = treat(log, (QUEUE, KEEP, first, ""))
    assert (effects.heads, effects.ready) == ([True], [QUEUE])
    queue = log.shard.open(QUEUE)
    assert queue is not None and (queue.attempts, queue.not_before) == (1, 0)
    log.checkpoint()
    assert log.restart().digest() == log.shard.digest()


def test_a_dead_lettered_head_leaves_a_gap(log: Log) -> None:
    """When an operator dead-letters a message, the next one is ready at once, and says what is
    missing before it."""
    first, second = failed(log, b"a", b"b")
    effects = treat(log, (QUEUE, DEAD, first, "by hand"))
    assert (effects.heads, effects.ready) == ([True], [QUEUE])
    queue = log.shard.open(QUEUE)
    assert queue is not None and (queue.attempts, queue.gap) == (0, (1, first, first))
    ((_, letter),) = log.shard.dead_letters(b"d", None, b"", 10)
    assert (letter.body, letter.attempts, letter.reason) == (b"a", 1, "by hand")
    assert treat(log, (QUEUE, DEAD, second, "")).heads == [True] and log.shard.open(QUEUE) is None


def test_a_head_that_is_leased_or_another_one_stays(log: Log) -> None:
    """Nothing happens if the message is leased, or if another one is first by now."""
    first, second = failed(log, b"a", b"b")
    assert treat(log, (QUEUE, DEAD, second, ""), (OTHER, DEAD, first, "")).heads == [False, False]
    log.grant(1)
    assert treat(log, (QUEUE, DEAD, first, ""), (QUEUE, KEEP, first, "")).heads == [False, False]
    assert log.shard.counters[b"d"].dead == 0


def test_the_last_failure_is_known_by_queue_tenant_and_destination(log: Log) -> None:
    """The last failure is known for the queue, its tenant and its destination, with the time of the
    first one in a row. Giving a lease back is no failure."""
    log.version_of_notes = VERSION_OF_HEADS  # so that an earlier `now` is not taken for the time
    failed(log, b"a", b"b")
    log.apply(now=NOW + 5)
    assert (
        log.shard.failures.of(QUEUE)
        == log.shard.failures.of(b"d")
        == Failure(NOW, RETRY, "HTTP 503", NOW)
    )
    log.settle(log.grant(2), 0, RELEASE)
    assert log.shard.failures.of(b"d\0t") == Failure(NOW, RETRY, "HTTP 503", NOW)
    log.settle(log.grant(2), 0, RETRY, reason="HTTP 500")
    assert log.shard.failures.of(QUEUE) == Failure(NOW + 5, RETRY, "HTTP 500", NOW)
    log.settle(log.grant(2), 0, DOWN, argument=NOW + 9, reason="refused")
    log.settle(log.grant(2), 0, REJECT, reason="HTTP 400")
    assert log.shard.failures.of(QUEUE) == Failure(NOW + 5, REJECT, "HTTP 400", NOW + 5)
    token = log.grant(1)
    log.apply(expires=[Expire(token, KEEP, 0, "")], now=NOW + 2_000)
    failure = log.shard.failures.of(b"d")
    assert failure is not None and failure.outcome == EXPIRED


def test_failures_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A shard forgets first what failed longest ago, and cuts long reasons."""
    monkeypatch.setattr(last_failures, "QUEUES_MAX", 2)
    known = Failures()
    for key in (b"a", b"b", b"a", b"c"):
        known.note(b"d\0t\0" + key, 1, NOW, RETRY, "x" * 2000)
    assert [known.of(b"d\0t\0" + key) is not None for key in (b"a", b"b", b"c")] == [
        True,
        False,
        True,
    ]
    failure = known.of(b"d")
    assert failure is not None and len(failure.reason) == last_failures.REASON_CHARACTERS_MAX
