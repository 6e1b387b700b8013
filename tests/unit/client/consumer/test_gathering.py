"""Acknowledgements wait for each other only where that costs little."""

from __future__ import annotations

import pytest
from spillway.client.consumer.gathering import (
    LEASES_MIN,
    TRIP_SECONDS_MAX,
    TRIP_TIMES,
    Departures,
    Gathering,
)


def test_nothing_waits_with_few_leases_or_unless_that_was_asked_for() -> None:
    assert (
        Gathering(0.02).gathers(LEASES_MIN)
        and not Gathering(0.02).gathers(LEASES_MIN - 1)
        and not Gathering(0.0).gathers(10_000)
    )


@pytest.mark.parametrize(
    ("held", "since_the_last", "wait"),
    [(1.0, 0.0, 0.02), (1.0, 0.015, 0.005), (1.0, 0.02, 0.0), (0.05, 0.0, 0.01), (0.002, 0.0, 0.0)],
)
def test_a_wait_is_a_small_part_of_a_leases_time_and_none_follows_a_pause(
    held: float, since_the_last: float, wait: float
) -> None:
    longest, departures = Gathering(0.02).wait_seconds(10.0 - held, 10.0), Departures()
    assert departures.due(longest, 10.0) == 10.0
    departures.left(10.0 - since_the_last)
    assert departures.due(longest, 10.0) == pytest.approx(10.0 + wait)


def test_a_resting_node_gets_one_request_shortly_before_each_round() -> None:
    departures, requests = Departures(), []
    for ms in range(1000):
        now = ms / 1000
        if ms % 100 == 10:  # a round begins every 100 ms, and its leases come 10 ms later
            departures.rests(0.09, now)
        if ms > 10 and departures.due(0.0, now) == now:
            departures.left(now)
            requests.append(ms)
    assert [ms // 100 for ms in requests] == list(range(10))
    assert all(65 <= ms % 100 < 95 for ms in requests)


def test_nothing_waits_for_a_rest_that_has_ended() -> None:
    departures = Departures()
    departures.rests(0.1, 10.0)
    departures.rests(0.0, 10.01)
    assert departures.due(0.0, 10.01) == 10.01


@pytest.mark.parametrize("trip", [0.002, 0.05, 30.0])
def test_the_lead_covers_the_wait_and_the_trip_but_no_outage(trip: float) -> None:
    gathering = Gathering(0.02)
    for _ in range(100):
        gathering.left(0.01)
        gathering.answered(trip)
    assert gathering.lead_seconds == pytest.approx(
        0.01 + TRIP_TIMES * min(trip, TRIP_SECONDS_MAX), rel=0.01
    )


def test_settlements_that_overtake_a_nodes_rounds_do_not_shorten_the_lead() -> None:
    """Those of a failing tenant do, and its neighbours' leases take as long as before."""
    gathering = Gathering(0.02)
    for trip in 10 * (0.08, 0.01, 0.01, 0.01, 0.01):
        gathering.answered(trip)
        assert gathering.lead_seconds >= 0.08
    for _ in range(500):
        gathering.answered(0.01)
    assert gathering.lead_seconds < 0.02
