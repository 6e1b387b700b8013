"""Processes agree, without talking, on the dispatcher that merges a tenant's batches, and on the
moment."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.broker.core.scheduler.merging import (
    PICKUP_MS,
    SHARE_MAX,
    MergedShare,
    end_of_wait,
    merging_parts,
    next_pickup,
    weighted_rank,
)

HASHES = st.integers(0, (1 << 32) - 1)
TIMES = st.integers(0, 1 << 42)
WAITS = st.integers(100, 600_000)


def share_after(seconds, events_per_second, estimate=None, batched=2):
    """Returns the share for events that go to five destinations, of which some take batches."""
    estimate = estimate or MergedShare()
    for _ in range(seconds):
        estimate.count_bundle(batched * events_per_second, merged=True)
        for _ in range((5 - batched) * events_per_second):
            estimate.count_lease()
        share = estimate.step()
    return share


def test_the_share_follows_the_mix_of_the_work_unless_there_is_little():
    estimate = MergedShare()
    assert share_after(3, 200, estimate) == pytest.approx(0.25, abs=0.01)
    assert share_after(30, 200, estimate, batched=0) == 0
    assert share_after(30, 200, estimate, batched=5) == SHARE_MAX
    assert share_after(1, 1) < 0.03


def test_zones_give_their_dispatchers_in_turn():
    assert merging_parts(0.0, "aabbcc") == [0] * 6
    assert merging_parts(0.25, "aabbcc") == [1, 0, 0.5, 0, 0, 0]
    assert merging_parts(0.75, "aabbcc") == [1, 1, 1, 0.5, 1, 0]


def test_tenants_are_divided_by_the_parts_and_few_move_when_those_change():
    rnd = random.Random(1)
    hashes = [[rnd.getrandbits(64) for _ in range(3)] for _ in range(10_000)]

    def mergers(parts):
        return [max(range(3), key=lambda i: weighted_rank(own[i], parts[i])) for own in hashes]

    before, after = mergers([1, 1, 0.5]), mergers([1, 1, 0.6])
    assert Counter(before) == pytest.approx({0: 4000, 1: 4000, 2: 2000}, rel=0.05)
    moved = [new for old, new in zip(before, after, strict=True) if old != new]
    assert set(moved) == {2} and len(moved) < 400
    assert weighted_rank((1 << 64) - 1, 1) > weighted_rank(0, 1) > 0


@given(TIMES, WAITS, HASHES, HASHES)
def test_a_wait_ends_in_time_and_at_a_pickup(due, wait, dispatcher, tenant):
    end = end_of_wait(due, wait, dispatcher, tenant)
    assert due < end <= due + wait
    assert next_pickup(end - 1, wait, dispatcher) == end
    assert due < next_pickup(due, wait, dispatcher) <= due + min(wait, 2 * PICKUP_MS)


def test_tenants_are_spread_over_the_pickups_of_a_long_wait():
    assert len({end_of_wait(0, 10 * PICKUP_MS, 7, tenant) for tenant in range(100)}) == 10
    assert len({end_of_wait(0, PICKUP_MS, 7, tenant) for tenant in range(100)}) == 1
