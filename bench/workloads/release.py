"""Workload v: measures this checkout beside the last release, in turns, so that the host's drift hits both alike."""
from __future__ import annotations

import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from bench.harness.checkout import TODAY, Checkout, build
from bench.harness.pairs import Figure, compare, faults
from bench.roles.plain_job import Shape
from bench.workloads import backlog, plain_job, round_trip, simple_calls, throughput

COMMIT = "ddbff2f"  # 0.4.0
ROUNDS = 5


class Run(NamedTuple):
    """Says which version to measure, where and how."""

    directory: Path
    checkout: Checkout
    quick: bool
    shape: Shape


class Case(NamedTuple):
    """One measurement, and the figures that come of it."""

    what: str
    measure: Callable[[Run], dict[str, Any]]
    figures: Sequence[Figure]


def _job(nodes: int, run: Run) -> dict[str, Any]:
    return plain_job.full_speed(run.directory, nodes, run.shape, *((1.0, 3.0) if run.quick else (3.0, 8.0)), run.checkout)


def _receive(run: Run) -> dict[str, Any]:
    def loops(loop: str) -> dict[str, Any]:
        return simple_calls.loops(run.directory / loop, 1.0 if run.quick else 2.5, run.checkout, loop)

    released = loops("released")
    return {"released": released, "documented": loops("documented") if run.checkout is TODAY else released}


def _send(run: Run) -> dict[str, Any]:
    return simple_calls.sends(run.directory, 1.0 if run.quick else 2.5, run.checkout)


def _throughput(nodes: int, run: Run) -> dict[str, Any]:
    return throughput.measure(run.directory, nodes, 100_000, 1.0 if run.quick else 3.0, checkout=run.checkout, ramp=1.0)


def _backlog(nodes: int, run: Run) -> dict[str, Any]:
    return backlog.measure(run.directory, nodes, 5_000 if run.quick else 100_000, run.checkout)


def _round_trip(nodes: int, run: Run) -> dict[str, Any]:
    return round_trip.measure(run.directory, nodes, 100 if run.quick else 300, run.checkout)


def _job_figures(nodes_max: float, rate_min: float | None) -> list[Figure]:
    return [Figure("nodes' us/copy", "nodes_us", nodes_max), Figure("copies/s", "copies_per_second", at_least=rate_min),
            Figure("dispatcher's us/copy", "dispatcher_us", 0.5), Figure("web's us/copy", "web_us"), Figure("load's us/copy", "load_us")]


_BROKERS = Figure("nodes' us/message", "brokers_cpu_us_per_message", 1.0)
_RATE = Figure("messages/s", "messages_per_second")
_TRIP = (_BROKERS, Figure("p50 ms until delivered", "delivered.p50_ms", 1.0), Figure("p50 ms until settled", "settled.p50_ms", 1.0))
CASES = {
    "job3": Case("plain job, 3 nodes", partial(_job, 3), _job_figures(0.2, 4.0)),
    "job1": Case("plain job, 1 node", partial(_job, 1), _job_figures(0.5, None)),
    "receive": Case("20 loops of Receive and Settle", _receive, (
        Figure("node's us/message", "documented.node_us", 0.25), Figure("messages/s", "documented.messages_per_second"),
        Figure("node's us, release's loop", "released.node_us"), Figure("messages/s, release's loop", "released.messages_per_second"))),
    "send": Case("20 callers of single Sends", _send, (Figure("node's us/message", "node_us", 0.25), _RATE)),
    "a3": Case("throughput, 3 nodes", partial(_throughput, 3), (_BROKERS, _RATE)),
    "a1": Case("throughput, 1 node", partial(_throughput, 1), (_BROKERS, _RATE)),
    "backlog3": Case("backlog, 3 nodes", partial(_backlog, 3), (_BROKERS, _RATE)),
    "backlog1": Case("backlog, 1 node", partial(_backlog, 1), (_BROKERS, _RATE)),
    "trip3": Case("round trip, 3 nodes", partial(_round_trip, 3), _TRIP),
    "trip1": Case("round trip, 1 node", partial(_round_trip, 1), _TRIP)}


def measure(directory: Path, quick: bool, names: Sequence[str], rounds: int | None, shape: Shape,
            say: Callable[[str], None]) -> dict[str, Any]:
    """Measures each case with both versions in each round. A case that fails loses that round, and is listed in `errors`.

    Raises RuntimeError if the release cannot be built, or if a version is not compiled, unless the run is quick."""
    sides = (build(COMMIT, say), TODAY)
    count = rounds or (1 if quick else ROUNDS)
    pairs: dict[str, list[Any]] = {name: [] for name in names}
    errors: list[str] = []
    interpreted = _interpreted(sides)
    if interpreted and not quick:
        raise RuntimeError(f"{'; '.join(interpreted)}. Only --quick measures interpreted programs")

    for number in range(1, count + 1):
        for name in names:
            start, found = time.monotonic(), {}
            for side in sides if number % 2 else reversed(sides):
                try:
                    with tempfile.TemporaryDirectory(prefix=f"v-{name}-", dir=directory, ignore_cleanup_errors=True) as own:
                        found[side] = CASES[name].measure(Run(Path(own), side, quick, shape))
                    wrong = faults(found[side])
                    if not interpreted:  # a library that fits may still not be loaded
                        wrong += [f"{program} ran INTERPRETED" for program in found[side].get("interpreted", ())]
                except (RuntimeError, TimeoutError) as error:
                    wrong = [str(error)]
                errors += [f"{name}, {side.name}, round {number}: {what}" for what in wrong]
            text = "FAILED"
            if len(found) == len(sides):
                pairs[name].append(pair := tuple(found[side] for side in sides))
                text = "{what} {earlier:,.0f} -> {today:,.0f}".format(**compare(CASES[name].figures[0], [pair]))
            say(f"round {number} of {count}, {name}: {text}, in {time.monotonic() - start:.0f} s")

    if not interpreted:
        errors += _interpreted(sides)  # after an edit of the sources meanwhile
    return {"commit": COMMIT, "shape": shape._asdict(), "interpreted": interpreted, "errors": errors, **summarize(pairs)}


def summarize(pairs: dict[str, list[Any]]) -> dict[str, Any]:
    """Returns the rows that come of each case's (earlier, today) results."""
    return {"rows": [{"case": name, "title": CASES[name].what, **compare(figure, some)}
                     for name, some in pairs.items() if some for figure in CASES[name].figures],
            "pairs": pairs}


def _interpreted(sides: Sequence[Checkout]) -> list[str]:
    return [f"{side.name} runs INTERPRETED: {why}" for side in sides if (why := side.why_interpreted())]
