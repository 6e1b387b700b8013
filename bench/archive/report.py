"""Formats the results of workload archive as tables for people."""
from __future__ import annotations

from typing import Any

from bench.table import table


def render_archive(results: dict[str, Any]) -> str:
    """Returns the tables of backlogs and of live events."""
    found = results["archive"]
    return "\n".join([
        "archive  One archiver drains a backlog. Bars for 1 KiB: 20,000 events/s of its CPU time; one tenant reads 5 %",
        table(("", "events", "events/s of its CPU time", "nodes' us each", "peak MB", "objects", "bytes each", "one tenant reads %",
               "missing"),
              [(r["name"], r["events"], r["per_cpu_second"], r["nodes_cpu_us"], r["peak_rss_bytes"] // 10**6, r["objects"],
                r["bytes_each"], r["tenant_read_percent"], r["missing"]) for r in found["backlogs"]]),
        f"While its store hangs, it takes {found['hanging_peak_rss_bytes'] // 10**6} MB. After it is killed, the next one's objects have "
        f"{found['object_events_after_kill']:,} events on average.\n",
        "Live events, from when they are due until they arrive. Bars: ratios of at least 0.9 and at most 2",
        table(("", "s", "events/s", "ratio", "p50 ms", "p99 ms", "ratio", "max ms"),
              [(name, r["seconds"], r["per_second"], r["per_second_ratio"], r["p50_ms"], r["p99_ms"], r["p99_ms_ratio"], r["max_ms"])
               for name, r in found["phases"].items()]),
        f"The replay queues {found['replayed_per_second']:,} events/s."])
