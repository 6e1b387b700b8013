"""Workload cleaning: measures what a tracking plan and field rules cost in a dispatcher."""

from __future__ import annotations

import time
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
from spillway.contract.field_rules import hashed
from spillway.contract.plans.checker import Checker
from spillway.contract.plans.plan import parse_plan

from bench.harness.pairs import Figure, in_turns
from bench.plan import Plan, say
from bench.roles import plan_cases
from bench.roles.dispatch import Backlog
from bench.roles.mapping_cases import order
from bench.workloads import dispatch, mapping

BAR_US = 40  # more for each event
# In the last two, each user has one event, so no work is shared within a run.
BACKLOGS = {
    "single": Backlog(40_000, 4_000, 10, orders=True),
    "batch": mapping.BACKLOGS["batch"],
    "single-scattered": Backlog(30_000, 30_000, 10, orders=True),
    "batch-scattered": Backlog(30_000, 30_000, 10, batch=100, orders=True),
}
FIGURES = (*mapping.FIGURES, Figure("the libraries alone, us/event", "libraries_us"))
LIBRARY_CALLS = 10_000


def measure(plan: Plan) -> dict[str, Any]:
    """Runs the workload dispatcher without and with both, in turns."""

    def run(row: str, side: str, directory: Path) -> dict[str, Any]:
        backlog = BACKLOGS[row]._replace(cleaned=side == "cleaned")
        return dispatch.measure(directory, backlog) | {"libraries_us": libraries_us()}

    rows = dict.fromkeys(BACKLOGS, FIGURES)
    result = in_turns(plan.directory, rows, ["plain", "cleaned"], plan.size(5, 1), run, say)
    added = []
    for row, pairs in result["runs"].items():
        if each := [round(_total_us(cleaned) - _total_us(plain), 1) for plain, cleaned in pairs]:
            added.append(
                {
                    "row": row,
                    "added_us": median(each),
                    "lowest": min(each),
                    "highest": max(each),
                    "met": median(each) <= BAR_US,
                }
            )
    return {"bar_us": BAR_US, "added": added} | result


def libraries_us() -> float:
    """Returns the raw limit: what it takes to parse, validate and write the event, and to hash one
    field, in a loop that does nothing else."""
    rule = parse_plan(plan_cases.USUAL.encode()).rule_for(plan_cases.NAME)
    validator, payload = Checker(rule).compile(), order()
    began = time.thread_time()
    for _ in range(LIBRARY_CALLS):
        event = msgspec.json.decode(payload)
        validator.is_valid(event)
        event["userId"] = hashed(b"secret", event["userId"])
        msgspec.json.encode(event)
    return round((time.thread_time() - began) / LIBRARY_CALLS * 1e6, 1)


def _total_us(run: dict[str, float]) -> float:
    return run["dispatcher_us"] + run["workers_us"]
