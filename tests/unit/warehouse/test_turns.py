"""Tests which syncs may run together."""

import pytest
from spillway.warehouse import turns


@pytest.mark.parametrize(
    ("first", "second", "together"),
    [("slow", "hangs", False), ("slow", "quick", True), ("quick", "quick", False)],
)
async def test_only_slow_tenants_and_second_syncs_wait(monkeypatch, first, second, together):
    monkeypatch.setattr(turns, "WAIT_SECONDS_MAX", 0)
    made = turns.Turns(1)
    made.slow.update({"slow": None, "hangs": None})
    async with made.take(first) as first_runs, made.take(second) as second_runs:
        assert first_runs and second_runs == together
    async with made.take(second) as second_runs:
        assert second_runs
