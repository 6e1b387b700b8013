"""Starts a fresh cluster for each run, so that no backlog or learned rate carries over."""
from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.checkout import TODAY, Checkout, named
from bench.harness.children import Children
from bench.harness.medians import medians
from bench.harness.pairs import Figure, compare, faults
from bench.harness.usage import machine_seconds
from bench.neighbours.report import line_of
from bench.neighbours.rule import judged
from bench.neighbours.troubles import TROUBLES
from bench.workloads import round_trip, throughput
from bench.workloads.job import Running

ROWS = (*TROUBLES, "all")
RELEASE = "0ef9b2c1"  # 0.5.0
ROUNDS, SECONDS, QUICK_SECONDS = 3, 6.0, 3.0
STOLEN_CORES_MAX, TRIES = 0.08, 3
FLOORS = (Figure("full speed, copies/s", "full_speed", at_least=0.95), Figure("light load, p50 ms", "light.p50_ms", 1.1),
          Figure("a quarter of full speed, p50 ms", "quarter.p50_ms", 0.55), Figure("one importer, copies/s", "importer"))
IMPORTER = Figure("copies/s", "rate", at_least=0.9)
_SINGLES = (Figure("40 events/s, p50 ms to confirmation", "light.confirmed.p50_ms", 0.45),
            Figure("40 events/s, p50 ms to arrival", "light.arrived.p50_ms", 0.45),
            Figure("200 events/s, p50 ms to arrival", "busy.arrived.p50_ms", 0.35))
_BACKLOG = (Figure("tools down, then back: nodes' us/copy", "outage.nodes_us", 0.7), Figure("bytes on disk/copy", "outage.bytes", 0.5),
            Figure("a burst, events accepted/s", "burst.accepted_per_second", at_least=4))
_PLAIN = (Figure("plain messages, nodes' us/message", "a.brokers_cpu_us_per_message", 1.05),
          Figure("one at a time, nodes' us/message", "b.brokers_cpu_us_per_message", 1.05),
          Figure("one at a time, p50 ms to delivery", "b.delivered.p50_ms", 1.05))
DEPTHS, QUICK_DEPTHS = (100_000, 10_000_000), (20_000, 200_000)
# By whether there are several nodes: the loads of each cluster, and their figures.
PATH = {False: ((("light", "busy", "calls"), ("outage", "burst"), ("a", "b")),
                (*_SINGLES, Figure("of 2,000 calls/s, accepted", "calls.per_second"), Figure("their p99 ms", "calls.confirmed.p99_ms"),
                 *_BACKLOG, *_PLAIN)),
        True: ((("light", "busy", "full", "importer"), ("outage", "burst"), ("a", "b")),
               (*_SINGLES, Figure("40 events/s, nodes' cores", "light.cores.nodes", 0.65),
                Figure("full speed, nodes' us/copy", "full.nodes_us", 0.75),
                Figure("an importer beside 40 events/s, copies/s", "importer.per_second", at_least=0.8), *_BACKLOG, *_PLAIN))}


class Plan(NamedTuple):
    """Says what to run. `checkout` is a commit or a directory."""

    nodes: Sequence[int]
    rounds: int
    seconds: float
    checkout: str | None


def neighbours(directory: Path, _quick: bool, rows: Sequence[str], plan: Plan, say: Callable[[str], None]) -> dict[str, Any]:
    """Measures the quiet customers alone and beside each row's troublemakers. A row that fails or misses the rule is in `errors`."""
    checkout = named(plan.checkout, say) if plan.checkout else TODAY
    runs: defaultdict[tuple[int, str], list[Any]] = defaultdict(list)
    errors, interpreted = [], _interpreted([checkout], say)
    for number, nodes, row in product(range(1, plan.rounds + 1), plan.nodes, ("alone", *rows)):
        start, what = time.monotonic(), f"round {number}, {nodes} node(s), {row}"
        try:
            found = _undisturbed(directory, say, partial(_beside, row, nodes, checkout, plan.seconds))
        except (RuntimeError, TimeoutError) as error:
            errors.append(f"{what}: {error}")
            say(f"FAILED: {errors[-1]}")
            continue
        runs[nodes, row].append(found)
        shown = judged(runs[nodes, "alone"], [found]) if row != "alone" and runs[nodes, "alone"] else found
        say(f"{what}: {line_of(shown)}; took {time.monotonic() - start:.0f} s")

    table = [{"row": row, "nodes": nodes, **judged(runs[nodes, "alone"], runs[nodes, row]), "runs": runs[nodes, row]}
             for nodes, row in product(plan.nodes, rows) if runs[nodes, row] and runs[nodes, "alone"]]
    errors += [f"{one['row']} on {one['nodes']} node(s): {', '.join(one['missed'])}" for one in table if one["missed"]]
    return {**plan._asdict(), "checkout": checkout.name, "rows": table, "interpreted": interpreted, "errors": errors}


def floors(directory: Path, _quick: bool, plan: Plan, say: Callable[[str], None]) -> dict[str, Any]:
    """Measures the release and this checkout in turns. A floor that is missed is in `errors`."""
    sides = (named(plan.checkout or RELEASE, say), TODAY)
    rows, importers, costs, prices, errors, interpreted = [], [], [], [], [], _interpreted(sides, say)
    for nodes in plan.nodes:
        runs: dict[Checkout, list[Any]] = {side: [] for side in sides}
        full_speed = 0.0  # of the release's first run, so that all runs have the same quarter
        for number in range(1, plan.rounds + 1):
            for side in sides if number % 2 else reversed(sides):
                run = partial(_run, nodes=nodes, checkout=side, role="at_each_load", seconds=plan.seconds, full_speed=full_speed)
                runs[side].append(found := _undisturbed(directory, say, run))
                full_speed, what = full_speed or found["full_speed"], f"round {number}, {nodes} node(s), {side.name}"
                errors += [f"{what}: {fault}" for fault in faults(found)]
                say(f"{what}: {found['full_speed']:,.0f} copies/s, one importer {found['importer']:,.0f}; p50 "
                    f"{found['light']['p50_ms']:,.0f} ms at light load, {found['quarter']['p50_ms']:,.0f} at a quarter")

        rows += [{"title": f"{nodes} node(s)", **compare(figure, list(zip(*runs.values(), strict=True)))} for figure in FLOORS]
        importers.append({"title": f"{nodes} node(s), today's importer",
                          **compare(IMPORTER, [({"rate": run["around_importer"]}, {"rate": run["importer"]}) for run in runs[TODAY]])})
        costs += [{"checkout": side.name, "nodes": nodes, **medians(runs[side])["cpu_us"]} for side in sides]
        prices += _prices(nodes, costs[-1])
    errors += [f"{one['title']}: {one['what']} has the ratio {one['ratio']}" for one in rows + importers if one["met"] is False]
    return {"release": sides[0].name, "rows": rows, "importers": importers, "cpu_us": costs, "prices": prices,
            "interpreted": interpreted, "errors": errors}


def path(directory: Path, _quick: bool, plan: Plan, say: Callable[[str], None]) -> dict[str, Any]:
    """Does the same for single events, bursts and backlogs."""
    sides = (named(plan.checkout or RELEASE, say), TODAY)
    rows, errors, interpreted = [], [], _interpreted(sides, say)
    for nodes in plan.nodes:
        (clusters, figures), pairs = PATH[nodes > 1], []
        for number in range(1, plan.rounds + 1):
            found: dict[Checkout, dict[str, Any]] = {side: {} for side in sides}
            for loads, side in product(clusters, sides if number % 2 else sides[::-1]):
                found[side] |= (run := _undisturbed(directory, say, partial(_along, loads, nodes, side, plan.seconds)))
                errors += [f"round {number}, {nodes} node(s), {side.name}: {fault}" for fault in faults(run)]
            pairs.append((found[sides[0]], found[TODAY]))
            say(f"round {number}, {nodes} node(s): " + "; ".join(
                "{what} {earlier:,.4g} -> {today:,.4g}".format(**compare(figure, pairs[-1:])) for figure in figures))
        rows += [{"title": f"{nodes} node(s)", **compare(figure, pairs)} for figure in figures]
    errors += [f"{one['title']}: {one['what']} has the ratio {one['ratio']}" for one in rows if one["met"] is False]
    return {"release": sides[0].name, "rows": rows, "interpreted": interpreted, "errors": errors}


def backlog(directory: Path, quick: bool) -> dict[str, Any]:
    """Measures one node with a small backlog and with a large one."""
    return _run(directory, 1, TODAY, "at_each_depth", depths=QUICK_DEPTHS if quick else DEPTHS, seconds=QUICK_SECONDS if quick else 30.0)


def _along(loads: Sequence[str], nodes: int, checkout: Checkout, seconds: float, directory: Path) -> dict[str, Any]:
    if loads == ("a", "b"):
        return {"a": throughput.measure(directory / "a", nodes, 1_000, seconds / 2, checkout=checkout, ramp=1.0),
                "b": round_trip.measure(directory / "b", nodes, 500, checkout)}
    return _run(directory, nodes, checkout, "along_the_path", folder=str(directory), seconds=seconds, loads=loads)


def _prices(nodes: int, measured: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the priced simulation's CPU time for a copy beside the measured one."""
    priced = json.loads(subprocess.check_output([sys.executable, "-m", "tests.simulation.priced.costs", str(nodes)], cwd=TODAY.root))
    return [{"nodes": nodes, "load": load, "priced_us": programs, "measured_us": measured[load]} for load, programs in priced.items()]


def _undisturbed(directory: Path, say: Callable[[str], None], run: Callable[[Path], dict[str, Any]]) -> dict[str, Any]:
    """Repeats a run from which the host of a virtual machine took CPU time, whatever its result. Returns the least disturbed one."""
    runs = []
    for _ in range(TRIES):
        start, before = time.monotonic(), machine_seconds()["stolen"]
        with tempfile.TemporaryDirectory(dir=directory, ignore_cleanup_errors=True) as own:
            found = run(Path(own))
        stolen = (machine_seconds()["stolen"] - before) / (time.monotonic() - start)
        runs.append({**found, "stolen_cores": stolen})
        if stolen <= STOLEN_CORES_MAX:
            break
        say(f"DISTURBED: the host took {stolen:.2f} cores")
    return min(runs, key=lambda one: one["stolen_cores"])


def _beside(row: str, nodes: int, checkout: Checkout, seconds: float, directory: Path) -> dict[str, Any]:
    return _run(directory, nodes, checkout, "beside_troubles", folder=str(directory), seconds=seconds,
                names=[name for name in TROUBLES if row in (name, "all")])


def _run(directory: Path, nodes: int, checkout: Checkout, role: str, **options: Any) -> dict[str, Any]:
    with Children() as children:
        running = Running(directory, children, nodes, checkout)
        running.nodes.settle()
        pids = {"nodes": list(running.nodes.pids.values()), **{name: [running.programs[name].pid] for name in ("web", "dispatcher")}}
        load = running.start(role, pids=pids, **options)
        running.wait(lambda: not load.running)
        return load.result(1)


def _interpreted(sides: Sequence[Checkout], say: Callable[[str], None]) -> list[str]:
    lines = [f"NOT FOR COMPARISON: {side.name} runs INTERPRETED: {why}" for side in sides if (why := side.why_interpreted())]
    for line in lines:
        say(line)
    return lines
