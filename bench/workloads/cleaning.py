"""Workload cleaning: measures what a tracking plan and field rules cost in a dispatcher."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from bench.harness.pairs import in_turns
from bench.plan import Plan, say
from bench.workloads import dispatch
from bench.workloads.mapping import BACKLOGS, FIGURES

BAR_US = 40  # more for each event


def measure(plan: Plan) -> dict[str, Any]:
    """Runs the workload dispatcher without and with both, in turns."""

    def run(row: str, side: str, directory: Path) -> dict[str, Any]:
        return dispatch.measure(directory, BACKLOGS[row]._replace(cleaned=side == "cleaned"))

    rows = dict.fromkeys(BACKLOGS, FIGURES)
    return {"bar_us": BAR_US} | in_turns(
        plan.directory, rows, ["plain", "cleaned"], plan.size(5, 1), run, say
    )
