"""Workload mapping: measures what a mapping costs, alone and in a dispatcher."""
from __future__ import annotations

from typing import Any

from bench.harness.children import Children, Worker
from bench.harness.counters import Counters
from bench.harness.medians import medians
from bench.harness.programs import SECONDS_MAX, Running
from bench.plan import Plan

BAR_US = 50  # for a dozen fields, alone


def measure(plan: Plan) -> dict[str, Any]:
    """Measures mappings alone, and then starts a node and a dispatcher."""
    with Children() as children:
        alone = children.start(Worker("map_alone", plan.directory, Counters(), rounds=plan.size(15, 5))).result(SECONDS_MAX)
        costs = Running(plan.directory, children, 1).run("mapped_backlogs", rounds=plan.size(5, 1), singles=5_000)
    return {"alone": {"bar_us": BAR_US, **alone}, "in_a_dispatcher": {name: medians(each) for name, each in costs.items()}}
