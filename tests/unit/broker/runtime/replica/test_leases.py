"""A leader watches each lease until it has ended, and decides what its expiry does."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from spillway.broker.core.entry import (
    DEAD,
    EXTEND,
    GONE,
    HOLD,
    KEEP,
    Expire,
    Grant,
    HeadsEntry,
    Settle,
)
from spillway.broker.core.policy import Nack, Policy
from spillway.broker.core.urgency import NONE
from spillway.broker.core.urgency import NOW as URGENT
from spillway.broker.runtime.replica import leases
from spillway.broker.runtime.replica.leases import LeaseTracker

from tests.unit.broker.core.shard_log import NOW, QUEUE, Log

pytestmark = pytest.mark.interpreted
DEADLINE = NOW + 1_000  # of the leases that `Log` grants


def tracker_of(log: Log, policy: Policy = Policy(), scheduler=None) -> LeaseTracker:  # noqa: B008
    context = SimpleNamespace(policy={b"d": policy}.__getitem__, now_ms=lambda: NOW)
    return LeaseTracker(log.shard, context, scheduler)


def leased(log: Log, count: int = 1) -> list[int]:
    names = [QUEUE + b"+" * number for number in range(count)]
    for name in names:
        log.enqueue(b"x", name=name)
    return [log.grant(1, name) for name in names]


def expiries(tracker: LeaseTracker) -> list[Expire]:
    proposal = SimpleNamespace(entry=HeadsEntry(3, NOW))
    tracker.fill(proposal)
    return proposal.entry.expires


def test_a_lease_that_is_extended_just_as_it_expires_is_still_watched():
    log = Log()
    (token,) = leased(log)
    tracker = tracker_of(log)
    assert tracker.expire_due(DEADLINE + 1_000, 9) == 1
    extension = Settle(token, 0, 0, EXTEND, DEADLINE + 1_500, "")
    expires = expiries(tracker)
    effects = log.apply(settles=[extension], expires=expires, now=DEADLINE + 1_000)
    tracker.applied(HeadsEntry(3, NOW, expires=expires), effects)
    assert token in log.shard.leases

    assert tracker.expire_due(DEADLINE + 2_999, 9) == 0
    assert tracker.expire_due(DEADLINE + 3_000, 9) == 1
    log.apply(expires=expiries(tracker), now=DEADLINE + 3_000)
    assert not log.shard.leases
    assert tracker.expire_due(DEADLINE + 9_000, 9) == 0 and not tracker.watched


def test_a_lease_expires_in_the_second_after_its_latest_deadline():
    log = Log()
    extended, other = leased(log, 2)
    tracker = tracker_of(log)
    assert tracker.watched and tracker.expire_due(DEADLINE + 999, 9) == 0
    assert tracker.urgency() == NONE
    log.settle(extended, 0, EXTEND, argument=DEADLINE + 5_000)
    assert tracker.expire_due(DEADLINE + 1_000, 9) == 1 and tracker.urgency() == URGENT
    assert expiries(tracker) == [Expire(other, KEEP, 0, "")]
    log.apply(expires=[Expire(other, KEEP, 0, "")], now=DEADLINE + 1_000)
    assert tracker.expire_due(DEADLINE + 5_999, 9) == 0
    assert tracker.expire_due(DEADLINE + 6_000, 9) == 1
    assert expiries(tracker) == [Expire(extended, KEEP, 0, "")]


def test_many_expiries_are_spread_over_calls_and_entries(monkeypatch):
    monkeypatch.setattr(leases, "EXPIRES_PER_ENTRY_MAX", 2)
    log = Log()
    settled, *tokens = leased(log, 4)
    tracker = tracker_of(log)
    log.settle(settled, 1, 1)
    assert [tracker.expire_due(DEADLINE + 1_000, 2) for _ in range(3)] == [2, 1, 0]
    found = [[expire.token for expire in expiries(tracker)] for _ in range(3)]
    assert found == [tokens[:2], tokens[2:], []]


@pytest.mark.parametrize(("ended", "watched"), [(3, True), (4, False)])
def test_ended_leases_are_forgotten_once_there_are_too_many(monkeypatch, ended, watched):
    monkeypatch.setattr(leases, "ENDED_LISTED_MAX", 3)
    log = Log()
    tracker = tracker_of(log)
    for _ in range(ended):
        (token,) = leased(log)
        tracker.granted(log.shard.leases[token], None)
        log.settle(token, 1, 1)
    tracker.applied(HeadsEntry(3, NOW), None)
    assert tracker.watched == watched


def test_each_new_lease_is_watched_and_its_pick_is_given_back_when_the_term_ends():
    log, given_back = Log(), []
    tracker = tracker_of(log, scheduler=SimpleNamespace(settled=lambda *a: given_back.append(a)))
    for token, pick in zip(leased(log, 2), "ab", strict=True):
        tracker.granted(log.shard.leases[token], pick)
    assert tracker.expire_due(DEADLINE + 999, 9) == 0
    assert tracker.expire_due(DEADLINE + 1_000, 9) == 2
    tracker.abort()
    assert given_back == [("a", NOW, None), ("b", NOW, None)]


@pytest.mark.parametrize(
    ("limits", "fate"),
    [
        ({"attempts_max": 2}, KEEP),
        ({"attempts_max": 1}, DEAD),
        ({"attempts_max": 1, "discard": True}, GONE),
        ({"attempts_max": 9, "age_ms_max": 2_001}, KEEP),
        ({"attempts_max": 9, "age_ms_max": 1_999}, DEAD),
    ],
)
def test_the_policy_decides_the_fate_of_a_head_that_is_not_in_memory(limits, fate):
    log = Log()
    (token,) = leased(log)
    log.checkpoint()
    log.restart()
    tracker = tracker_of(log, Policy(nack=Nack.BLOCK_UNTIL, **limits))
    tracker.expire_due(DEADLINE + 1_000, 9)
    (expire,) = expiries(tracker)
    assert (expire.token, expire.fate, expire.not_before_ms) == (token, fate, 0)
    assert bool(expire.reason) == (fate != KEEP)


def test_a_quarantined_head_may_expire_twice_and_its_time_there_is_no_age():
    log = Log()
    (token,) = leased(log)
    log.settle(token, 0, HOLD, reason="not in the plan")
    later, fates = NOW + 100_000, []
    for limits in ({"attempts_max": 1},) * 3:
        log.apply(grants=[Grant(QUEUE, 1, later, 0)], now=later)
        young = tracker_of(log, Policy(nack=Nack.BLOCK_UNTIL, attempts_max=9, age_ms_max=50_000))
        tracker = tracker_of(log, Policy(nack=Nack.BLOCK_UNTIL, **limits))
        for one in (young, tracker):
            one.expire_due(later + 1_000, 9)
        assert expiries(young)[0].fate == KEEP
        fates += [expire.fate for expire in tracker.expired]
        log.apply(expires=expiries(tracker), now=later)
    assert fates == [KEEP, KEEP, DEAD]
