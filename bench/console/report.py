"""Formats the results of workload s as tables for people."""
from __future__ import annotations

from typing import Any

from bench.table import table

_VERDICTS = ("yes", "mostly", "NO")  # by how many of median and worst miss the bar


def render_console(results: dict[str, Any]) -> str:
    """Returns the tables of the pages and of the viewers."""
    s = results["s"]
    if "skipped" in s:
        return f"s  SKIPPED: {s['skipped']}"
    bars, full, half = s["bars"], s["full"], s["half"]
    pages = [(name, *ms["shown"].values(), _VERDICTS[sum(one > bars["page_ms"] for one in ms["shown"].values())], *ms["complete"].values())
             for name, ms in s["pages"].items()]
    traffic = [(what, full[name]["copies_per_second"], full[name]["cores"]["node"], half[name]["waits"]["p50_ms"],
                half[name]["waits"]["p99_ms"], half[name]["cores"]["node"])
               for what, name in (("alone", "alone"), (f"beside {s['viewers']} viewers", "watched"))]
    calls = [(method, *(load["calls"].get(method, {}).get(figure) for load in (full, half) for figure in ("p50_ms", "max_ms")))
             for method in full["calls"]]
    return "\n".join([
        f"s  The console, with {s['tools']:,} tools, {s['customers']:,} customers, {s['filled']['messages']:,} waiting messages and"
        f" {s['filled']['dead_letters']:,} dead letters",
        table(("page", "shown: median ms", "worst", f"within {bars['page_ms']} ms", "complete: median ms", "worst"), pages), "",
        table(("quiet customers", "full speed: copies/s", "node's cores", "half of it: p50 ms", "p99 ms", "node's cores"),
              [*traffic, ("ratio", s["throughput_ratio"], None, None, s["p99_ratio"], None)]),
        f"The neighbour's rule (at least {bars['throughput_ratio']} times the throughput, at most {bars['p99_ratio']} times the p99) is"
        f" {'kept' if s['rule_kept'] else 'BROKEN'}.", "",
        table(("the viewers' calls", "full speed: p50 ms", "worst", "half of it: p50 ms", "worst"), calls)])
