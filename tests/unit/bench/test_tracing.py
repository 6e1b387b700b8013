"""The arithmetic of the workload tracing."""
from __future__ import annotations

from bench.workloads.tracing import compared, variants


def test_pairs_are_compared_one_by_one() -> None:
    """A slowdown that hits both sides of a pair is not counted as a cost. The result is the median of the pairs, and not their mean."""
    assert compared([99.0, 49.5, 990.0], [100.0, 50.0, 1000.0])["median"] == 1.0
    assert compared([100.0] * 4, [100.0] * 4) == {"median": 0.0, "low": 0.0, "high": 0.0}
    assert compared([100.0, 100.0, 10.0], [100.0, 100.0, 100.0])["median"] == 0.0


def test_each_variant_is_compared_with_its_partner() -> None:
    """Metrics are compared with neither, and traces with metrics alone."""
    rates = {"bare": [200.0], "off": [100.0], "unsampled": [90.0], "sampled": [80.0]}
    found = [(one["variant"], one["cost_percent"] and one["cost_percent"]["median"], one["bar_percent"]) for one in variants(rates, rates)]
    assert found == [("bare", None, None), ("off", 50, None), ("unsampled", 10, None), ("sampled", 20, 3)]
