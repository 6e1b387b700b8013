"""Measures the plain job: at full speed for the workload release, and in the workloads hot-tenant and subscriptions."""
from __future__ import annotations

from pathlib import Path
from typing import Any

from bench.harness.checkout import Checkout
from bench.harness.children import Children
from bench.harness.pairs import faults
from bench.harness.programs import Running
from bench.harness.stats import ratio
from bench.plan import Plan
from bench.roles.plain_job import Shape

TOOLS = 300  # of the route with subscriptions
CPU_RATIO_MAX = 1.2  # of a delivery by subscription to one of a plain route
SWITCH_SECONDS_MAX = 5.0


def full_speed(directory: Path, node_count: int, shape: Shape, lead_in: float, seconds: float, checkout: Checkout) -> dict[str, Any]:
    """Runs the job as fast as it goes, and returns its rate and each program's CPU time for a copy."""
    with Children() as children:
        running = Running(directory, children, node_count, checkout)
        found = running.run("full_speed", shape=shape, lead_in=lead_in, seconds=seconds)
    interpreted = [name for name, child in running.programs.items() if "runs interpreted" in child.log.read_text(errors="replace")]
    return found | {"interpreted": interpreted}


def hot_tenant(plan: Plan) -> dict[str, Any]:
    """Runs the job at full speed for all tenants, and then for a single one."""
    with Children() as children:
        running = Running(plan.directory, children)
        found = running.run("hot_tenant", leaders=running.leaders, lead_in=plan.size(2.0, 1.0), seconds=plan.size(8.0, 3.0))
    return found | {"ratio": ratio(found["one_tenant"]["copies_per_second"], found["all_tenants"]["copies_per_second"]),
                    "errors": faults(found)}


def subscriptions(plan: Plan) -> dict[str, Any]:
    """Runs the job through a route whose customers each subscribe to a few tools, and through a plain route with as few."""
    customers, lead_in, seconds, turns = plan.size((20_000, 3.0, 8.0, 4), (4_000, 1.5, 4.0, 2))
    with Children() as children:
        return compared(Running(plan.directory, children).run("subscribed", tools=TOOLS, customers=customers, lead_in=lead_in,
                                                              seconds=seconds, turns=turns))


def compared(found: dict[str, Any]) -> dict[str, Any]:
    """Adds ratios and verdicts to the two routes."""
    plain, subscribed = (one | {"all_us": round(one["nodes_us"] + one["dispatcher_us"] + one["web_us"], 1)}
                         for one in (found["plain"], found["subscribed"]))
    errors = faults(found)
    if found["stored"] != found["delivered"]:
        errors.append(f"{found['stored']} copies were stored for {found['delivered']} deliveries")
    return found | {"plain": plain, "subscribed": subscribed, "ratio": {name: ratio(subscribed[name], plain[name]) for name in plain},
                    "bars": {"cpu_ratio": CPU_RATIO_MAX, "cpu_met": subscribed["all_us"] <= CPU_RATIO_MAX * plain["all_us"],
                             "switch_seconds": SWITCH_SECONDS_MAX, "switch_met": found["switches"]["max_ms"] <= SWITCH_SECONDS_MAX * 1000},
                    "errors": errors}
