"""With concurrency_max = "auto", the number of requests at a time comes near to what a receiver
bears."""

from __future__ import annotations

import heapq
import random
from itertools import count

import pytest
from spillway.contract.limits import CONCURRENCY
from spillway.primitives.concurrency import Concurrency


def limits(answer, seconds=120.0, lag=lambda now: 0.0):
    """Keeps the limit in use. `answer(chance, under way, now)` returns (seconds, pressure, tenant,
    well). Returns the limits of the last half of the time."""
    auto, chance, now, under_way, order, seen = (
        Concurrency(CONCURRENCY, 2048),
        random.Random(1),
        0.0,
        [],
        count(),
        [],
    )
    while now < seconds:
        while len(under_way) < auto.limit:
            took, *what = answer(chance, len(under_way) + 1, now)
            heapq.heappush(
                under_way,
                (now + took, next(order), auto.began(len(under_way) + 1, now), took, *what),
            )
        now, _, of, took, pressure, tenant, well = heapq.heappop(under_way)
        auto.lag = lag(now)
        auto.ended(of, took, pressure, now, tenant, well)
        if now > seconds / 2:
            seen.append(auto.limit)
    return sorted(seen)


def test_a_slow_receiver_that_keeps_its_pace_gets_thousands_within_seconds():
    assert limits(lambda chance, *_: (chance.uniform(0.02, 2.0), None, 0, True), 40.0)[0] == 2048


@pytest.mark.parametrize("capacity", [30, 300])
def test_a_receiver_that_queues_is_kept_busy_with_a_short_queue(capacity):
    found = limits(
        lambda chance, under_way, _: (
            chance.uniform(0.4, 0.6) * max(1, under_way / capacity),
            None,
            0,
            True,
        )
    )
    assert capacity <= found[0] and found[-1] <= 3 * capacity


@pytest.mark.parametrize("capacity", [30, 300])
def test_a_receiver_that_refuses_what_is_too_much_gets_about_what_it_takes(capacity):
    found = limits(
        lambda chance, under_way, _: (
            0.5,
            1.0 if chance.random() > capacity / under_way else None,
            0,
            False,
        )
    )
    assert 0.6 * capacity <= found[len(found) // 2] <= 1.3 * capacity


def test_a_receiver_that_has_become_slower_whatever_its_load_gets_as_many_again():
    assert limits(lambda chance, _, now: (0.3 if now < 3 else 1.5, None, 0, True), 80.0)[0] == 2048


@pytest.mark.slow
def test_a_sender_that_is_short_of_cpu_time_does_not_blame_the_receiver():
    def lag(now):
        return 0.06 if now % 1.0 > 0.5 else 0.0

    def answer(chance, _, now):
        return chance.uniform(0.02, 0.06) + 2 * lag(now), None, 0, True

    assert limits(answer, 8.0)[0] < 1024
    assert limits(answer, 8.0, lambda now: max(lag(now), lag(now - 0.2)))[0] == 2048


def test_the_failures_of_some_tenants_do_not_lower_the_limit():
    def answer(chance, *_):
        tenant = chance.randrange(20)
        return (1.0, 1.0, tenant, False) if tenant < 10 else (1.0, None, tenant, True)

    assert limits(answer, 30.0)[0] == 2048


def test_requests_that_hang_do_not_stop_the_limit_from_growing():
    found = limits(
        lambda chance, *_: (10.0, 0.0, 1, False) if chance.random() < 0.3 else (0.2, None, 0, True),
        60.0,
    )
    assert found[-1] == 2048
