"""Formats the results of the workloads neighbours, floors, path and backlog for people."""
from __future__ import annotations

from collections import Counter
from typing import Any

from bench.release_report import pairs_table
from bench.table import table

_PROGRAMS = ("nodes", "web", "dispatcher", "archiver", "load", "others")
_COSTS = {"idle_per_second": "idle, a second", "light_per_copy": "light load, a copy", "full_per_copy": "full speed, a copy"}


def render_neighbours(results: dict[str, Any]) -> str:
    """Returns the table of troublemakers."""
    found = results["neighbours"]
    head = ("beside", "nodes", "alone p50/p99 ms", "p50/p99 ms", "kept", "rule", "it got a second", "longest call s", "429s", "timeouts",
            "other errors", "cores: nodes", *_PROGRAMS[1:])
    rows = [(one["row"], one["nodes"], _latency(one["alone"]), _latency(one["quiet"]), f"{one['quiet']['kept']:.3f}", _verdict(one),
             _done(one)[0], *(one["calls"][name] for name in ("longest_seconds", "throttled", "timeouts", "other_errors")),
             *map(one["cores"].get, _PROGRAMS)) for one in found["rows"]]
    together = [f"All together on {one['nodes']} node(s), a second: " + ", ".join(
        f"{name} {part['per_second']:,.0f}" for name, part in one["done"].items()) for one in found["rows"] if len(one["done"]) > 1]
    return "\n".join([f"neighbours  Quiet customers of {found['checkout']}: medians of {found['rounds']} run(s) of {found['seconds']:g} s",
                      table(head, rows), *together, *found["interpreted"]])


def line_of(run: dict[str, Any]) -> str:
    """Returns one run on a line."""
    parts, calls = [f"p50/p99 {_latency(run['quiet'])} ms, kept {run['quiet']['kept']:.3f}"], run["calls"]
    if "missed" in run:
        parts += [_verdict(run), f"{', '.join(_done(run))} a second",
                  f"longest call {calls['longest_seconds']:.1f} s, {calls['throttled']} 429s, {calls['timeouts']} timeouts"]
    return "; ".join([*parts, "cores: " + ", ".join(f"{name} {cores:.2f}" for name, cores in run["cores"].items())])


def render_floors(results: dict[str, Any]) -> str:
    """Returns the tables of both versions."""
    found = results["floors"]
    costs = [(f"{one['checkout']}, {one['nodes']} node(s): {what}", *(round(one[load][name]) for name in _PROGRAMS[:3]))
             for one in found["cpu_us"] for load, what in _COSTS.items()]
    prices = [(f"{one['nodes']} node(s): {_COSTS[one['load']]}",
               *(f"{one['priced_us'][name]:,.0f} ({one['priced_us'][name] / one['measured_us'][name] - 1:+.0%})" for name in _PROGRAMS[:3]))
              for one in found["prices"]]
    return "\n".join([f"floors  Beside {found['release']}", pairs_table(found["release"], "today", found["rows"]), "",
                      pairs_table("full speed", "importer", found["importers"]), "",
                      table(("CPU time in us", *_PROGRAMS[:3]), costs), "",
                      table(("priced in the simulation, us (off by)", *_PROGRAMS[:3]), prices), *found["interpreted"]])


def render_path(results: dict[str, Any]) -> str:
    """Returns the table of both versions."""
    found = results["path"]
    return "\n".join([f"path  Beside {found['release']}", pairs_table(found["release"], "today", found["rows"]), *found["interpreted"]])


def render_backlog(results: dict[str, Any]) -> str:
    """Returns a row for each depth."""
    found = results["backlog"]
    rows = [(one["copies"], round(one["stored_us"], 1), round(one["drained_us"], 1)) for one in found["depths"]]
    return "\n".join(["backlog  The node's CPU time for a copy", table(("waiting", "us to store", "us to deliver"), rows),
                      f"Quiet customers alone: {_latency(found['quiet']['alone'])} ms. Beside the last backlog: {line_of(found['quiet'])}"])


def _latency(quiet: dict[str, Any]) -> str:
    return f"{quiet['p50_ms']:,.0f}/{quiet['p99_ms']:,.0f}"


def _verdict(row: dict[str, Any]) -> str:
    return f"MISSED: {', '.join(row['missed'])}" if row["missed"] else "held"


def _done(row: dict[str, Any]) -> list[str]:
    sums: Counter[str] = Counter()
    for one in row["done"].values():
        sums[one["unit"]] += one["per_second"]
    return [f"{count:,.0f} {unit}" for unit, count in sums.items()]
