"""The arithmetic of the backlog in workload a."""
from __future__ import annotations

from bench.workloads.backlog import Phase, figures


def test_a_message_costs_both_phases_on_all_brokers() -> None:
    """Times of phases and brokers add up, and each message counts once."""
    found = figures(100_000, Phase(2.0, {"n1": 1.0, "n2": 2.0}), Phase(8.0, {"n1": 3.0, "n2": 4.0}))
    assert found["cpu_us_per_message"] == {"n1": 40.0, "n2": 60.0}
    assert [(one["messages_per_second"], one["brokers_cpu_us_per_message"]) for one in (found, found["store"], found["drain"])] == [
        (10_000, 100.0), (50_000, 30.0), (12_500, 70.0)]
