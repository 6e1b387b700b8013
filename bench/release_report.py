"""Formats the results of workload v as tables for people."""
from __future__ import annotations

from typing import Any

from bench.table import table

_VERDICTS = {True: "yes", False: "NO", None: None}


def render_release(results: dict[str, Any]) -> str:
    """Returns the table of both versions."""
    v = results["v"]
    shape = v["shape"]
    lines = [f"v  Beside commit {v['commit']}. The job has {shape['tenants']:,} tenants, requests of {shape['batch']}, and "
             f"{'batched' if shape['batched_deliveries'] else 'single'} deliveries",
             pairs_table(v["commit"], "today", v["rows"]),
             *(f"NOT FOR COMPARISON: {why}" for why in v["interpreted"])]
    return "\n".join(lines)


def pairs_table(earlier: str, today: str, compared: list[dict[str, Any]]) -> str:
    """Returns the results of `pairs.compare`, each with a `title`, under the names of the two sides."""
    rows = [(f"{r['title']}: {r['what']}", _number(r["earlier"]), _number(r["today"]), r["ratio"],
             f"{r['lowest']:.2f} to {r['highest']:.2f}", r["rounds"],
             f"<= {r['at_most']:g}" if r["at_most"] else f">= {r['at_least']:g}" if r["at_least"] else None, _VERDICTS[r["met"]])
            for r in compared]
    return table(("medians", earlier, today, "ratio", "in one round", "rounds", "bar", "met"), rows)


def _number(value: float) -> float | int:
    return round(value) if value >= 100 else value
