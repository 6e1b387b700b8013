"""With time to spare, nothing that a sender or a receiver waits for is delayed."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from spillway.dispatcher.http1 import pool

from tests.simulation.priced.light_load import measure

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("nodes", [1, pytest.param(3, marks=pytest.mark.long)])
def test_slow_and_failing_receivers_delay_no_event(nodes):
    waits = measure(nodes)
    assert waits.confirmed_p50 < 6 and waits.arrived_p50 < 7 and waits.arrived_p99 < 25, waits


@pytest.mark.long
def test_a_slow_start_beside_spare_time_would_be_noticed():
    """A tenant's second event would wait for the connection that its first one is using."""
    with patch.object(pool, "DISPATCHER_BUSY_PART", 0.0):
        assert measure(nodes=1).arrived_p99 > 1000 * pool.SLOW_START_SECONDS
