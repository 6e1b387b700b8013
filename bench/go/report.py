"""Formats the results of workload go as a table for people."""
from __future__ import annotations

from typing import Any

from bench.release_report import pairs_table


def render_go(results: dict[str, Any]) -> str:
    """Returns the table that compares the clients, or the reason why the workload was skipped."""
    found = results["go"]
    if "skipped" in found:
        return f"go  SKIPPED: {found['skipped']}"
    return "go  The Go client beside the Python client: one node, 1 KiB, produced to acknowledged\n" + pairs_table(
        "Python", "Go", found["rows"])
