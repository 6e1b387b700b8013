"""Runs the benchmarks: `python -m bench [WORKLOAD ...]` prints tables and writes the results as JSON."""
from __future__ import annotations

import argparse
import json
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench.archive import workload as archive
from bench.console import workload as console
from bench.go import comparison as go
from bench.harness import limits, machine
from bench.harness.medians import medians
from bench.neighbours import workload as neighbours
from bench.peers import comparison
from bench.peers.results import errors, with_ratios
from bench.report import render
from bench.roles.plain_job import SENDERS, Shape
from bench.workloads import (
    backlog,
    changes,
    customer,
    dispatch,
    failover,
    filters,
    integrations,
    isolation,
    job,
    large,
    mapping,
    memory,
    neighbour,
    pick,
    plain_job,
    processes,
    release,
    round_trip,
    slow_receiver,
    throughput,
    tracing,
    transfer,
    web,
)

DISK_TYPES_REFUSED = ("tmpfs", "ramfs")


def throughputs(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload a: throughput, with a consumer that keeps up and with a backlog."""
    flowing = [throughput.measure(directory / f"a-{nodes}-{queues}", nodes, queues, 4.0 if quick else 10.0)
               for nodes in (1, 3) for queues in (1, 1_000, 100_000)]
    return flowing + [backlog.measure(directory / f"a-{nodes}-backlog", nodes, 20_000 if quick else 100_000) for nodes in (1, 3)]


def round_trips(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload b: the round trip of one message."""
    return [round_trip.measure(directory / f"b-{nodes}", nodes, 200 if quick else 500) for nodes in (1, 3)]


def noisy_neighbour(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload c: a noisy neighbour."""
    return neighbour.measure(directory / "c", 5.0 if quick else 15.0)


def memories(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload d: memory for each queue."""
    return [memory.measure(directory / f"d-{queues}", queues)
            for queues in ((20_000, 100_000) if quick else (100_000, 1_000_000))]


def fail_over(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload e: failover."""
    return failover.measure(directory / "e", 4.0 if quick else 6.0)


def picks(_directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload f: the scheduler alone."""
    return [pick.measure(queues, 5_000 if quick else 20_000, limited)
            for limited in (False, True) for queues in (10, 1_000, 100_000, 1_000_000)]


def isolations(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload g: dead destinations beside healthy ones."""
    return isolation.measure(directory / "g", 5.0 if quick else 20.0)


def all_changes(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload h: changes of the cluster under load."""
    return changes.measure(directory / "h", 500.0 if quick else 3_000.0)


def transfers(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload i: a large shard moves to another node."""
    return transfer.measure(directory / "i", (128 << 20) if quick else (2 << 30))


def tracings(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload j: the cost of metrics and traces."""
    return tracing.measure(directory / "j", 3 if quick else 16, 1.0 if quick else 4.0)


def slow_neighbour(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload k: a slow receiver."""
    return slow_receiver.measure(directory / "k", 5.0 if quick else 20.0)


def dispatches(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload l: a dispatcher alone."""
    some = [dispatch.measure(directory / f"l-{destinations}", destinations, 5_000 if quick else 40_000, 30.0 if quick else 60.0)
            for destinations in ((1, 100, 1_000) if quick else (1, 100, 1_000, 10_000))]
    return some if quick else [*some, dispatch.measure(directory / "l-many", 10_000, 40_000, 120.0, idle=90_000, processes=2)]


def filtered(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload m: the filters of routes."""
    return filters.measure(directory / "m", 5.0 if quick else 20.0)


def several_processes(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload n: what processes and shards cost."""
    return processes.measure(directory / "n", 4.0 if quick else 8.0)


def large_clusters(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload o: clusters of 40 and 100 processes."""
    return [large.measure(directory / f"o-{nodes}", nodes, each, 8.0 if quick else 20.0, restarts=(nodes, each) == (5, 8))
            for nodes, each in (((5, 8),) if quick else ((5, 8), (40, 1), (3, 34)))]


def own_urls(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload p: tenants with their own URLs, beside one URL for all."""
    tenants = 10_000 if quick else 100_000
    return [integrations.measure(directory / f"p-{own}", tenants, tenants, tenants, own_urls=own) for own in (False, True)]


def batches(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload q: batches beside single events."""
    few = 10_000 if quick else 50_000
    cases = ((1_000, few, 0, False), (1_000, 8 * few, 100, False), (1_000, 8 * few, 100, True),
             (few, few, 0, False), (few, few, 100, False))
    return [integrations.measure(directory / f"q-{i}", 10, queues, events, batch=batch, partial=partial)
            for i, (queues, events, batch, partial) in enumerate(cases)]


def http_calls(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload r: the HTTP calls."""
    return web.calls(directory / "r", 4.0 if quick else 10.0)


def real_job(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload t: the real job."""
    return job.measure(directory / "t", job.QUICK if quick else job.FULL)


def slow_urls(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload u: a backlog for slow URLs."""
    return job.slow_urls(directory / "u", 1_000, 24_000, 15.0) if quick else job.slow_urls(directory / "u", 5_000, 160_000, 90.0)


def hot_tenant(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload w: a tenant that sends half of all events."""
    return plain_job.hot_tenant(directory / "w", *((1.0, 3.0, 1) if quick else (2.0, 8.0, 3)))


def subscriptions(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload x: customers that each use three of 300 tools."""
    return plain_job.subscriptions(directory / "x", 300, *((4_000, 1.5, 4.0, 2) if quick else (20_000, 3.0, 8.0, 4)))


def customers_token(directory: Path, quick: bool) -> list[dict[str, Any]]:
    """Runs workload y: a customer's token that does its worst."""
    return customer.measure(directory / "y", *((2.0, 1) if quick else (5.0, 3)))


def mappings(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload z: what mappings cost, and what they do to neighbours."""
    return mapping.measure(directory / "z", quick)


WORKLOADS: dict[str, Callable[[Path, bool], Any]] = {
    "a": throughputs, "b": round_trips, "c": noisy_neighbour, "d": memories, "e": fail_over,
    "f": picks, "g": isolations, "h": all_changes, "i": transfers, "j": tracings,
    "k": slow_neighbour, "l": dispatches, "m": filtered, "n": several_processes, "o": large_clusters, "p": own_urls, "q": batches,
    "r": http_calls, "s": console.measure, "t": real_job, "u": slow_urls, "w": hot_tenant, "x": subscriptions,
    "y": customers_token, "z": mappings, "archive": archive.measure, "backlog": neighbours.backlog}
REPEATED = ("a", "b", "c", "n", "p", "q", "r", "peers")  # the workloads that --rounds repeats; v and go have rounds of their own
WITHOUT_LIMITS = {"s", "v", "w", "x", "y", "z", "go", "archive", "neighbours", "floors", "path", "backlog"}  # they bring their own


def main(argv: list[str]) -> int:
    """Runs the chosen workloads, and returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m bench", description="Run benchmarks on this machine. bench/README.md describes them.")
    parser.add_argument("workloads", nargs="*", metavar="WORKLOAD",
                        help="a throughput, b round trip, c noisy neighbour, d memory, e failover, f pick, g isolation, "
                             "h changes, i transfer, j tracing, k slow receiver, l dispatcher, m filters, n processes, o large clusters, "
                             "p own URLs, q batches, r HTTP calls, s console, t the real job, u slow URLs, "
                             "v beside the last release, w hot tenant, x subscriptions, y customer's token, z mappings, "
                             "go the Go client, archive archivers and replays, neighbours quiet customers beside troublemakers, "
                             "floors speed and latency beside 0.5.0, path single events, bursts and backlogs beside it, "
                             "backlog ten million waiting copies; default: all of these. "
                             "peers compares Spillway with other systems, and soak watches memory for an hour")
    parser.add_argument("--minutes", type=float, default=60.0, metavar="N", help="how long the workload soak runs; default: 60")
    parser.add_argument("--peers", metavar="NAMES", help=f"the systems for the workload peers; default: {','.join(comparison.PEERS)}")
    parser.add_argument("--quick", action="store_true", help="run shorter and smaller workloads, for a quick look and not for figures")
    parser.add_argument("--rounds", type=int, metavar="N",
                        help=f"run {', '.join(REPEATED)}, v, go, neighbours, floors and path N times, for medians; default: 1, but "
                             f"{release.ROUNDS} for v, {go.ROUNDS} for go and {neighbours.ROUNDS} for the last two without --quick")
    parser.add_argument("--rows", metavar="NAMES", help=f"what to measure; default for v: {','.join(release.CASES)}; for neighbours: "
                                                        f"{','.join(neighbours.ROWS)}")
    quiet = parser.add_argument_group("options of the workloads neighbours, floors and path")
    quiet.add_argument("--nodes", choices=("1", "3", "1,3"), metavar="COUNTS", help="sizes of the cluster: 1, 3, or 1,3 (default)")
    quiet.add_argument("--seconds", type=float, metavar="N", help=f"counted time of each run; default: {neighbours.SECONDS:g}")
    quiet.add_argument("--checkout", metavar="COMMIT|DIR", help="whose programs neighbours runs (default: these), and floors compares "
                                                                f"with (default: {neighbours.RELEASE})")
    beside = parser.add_argument_group("options of workload v")
    beside.add_argument("--tenants", type=int, metavar="N", help=f"tenants of the job; default: {Shape().tenants}")
    beside.add_argument("--batch", type=int, metavar="N", help=f"events in a request of the job; default: {Shape().batch}")
    beside.add_argument("--batched-deliveries", action="store_true", default=None, help="let the job's destinations take batches")
    parser.add_argument("--out", type=Path, default=Path("build/bench/results.json"), help="file for the results as JSON")
    parser.add_argument("--dir", type=Path, default=Path("build/bench"), help="directory on a disk, for the nodes' data")
    parser.add_argument("--json", action="store_true", help="print the JSON instead of the table")
    arguments = parser.parse_args(argv)

    chosen = sorted(set(arguments.workloads)) or sorted([*WORKLOADS, "v", "go", "neighbours", "floors", "path"])
    peers = arguments.peers.split(",") if arguments.peers else list(comparison.PEERS)
    known = [*(release.CASES if "v" in chosen or "neighbours" not in chosen else ()), *(neighbours.ROWS if "neighbours" in chosen else ())]
    rows = list(dict.fromkeys(arguments.rows.split(","))) if arguments.rows else known
    counted = (neighbours.QUICK_SECONDS if arguments.quick else neighbours.SECONDS) if arguments.seconds is None else arguments.seconds
    plan = neighbours.Plan([int(one) for one in (arguments.nodes or "1,3").split(",")],
                           arguments.rounds or (1 if arguments.quick else neighbours.ROUNDS), counted, arguments.checkout)
    given = {name: value for name in Shape._fields if (value := getattr(arguments, name)) is not None}
    shape = Shape(**given)
    workloads: dict[str, Callable[[Path, bool], Any]] = {
        **WORKLOADS, "peers": partial(comparison.measure, names=peers, say=say),
        "v": partial(release.measure, names=[row for row in rows if row in release.CASES], rounds=arguments.rounds, shape=shape, say=say),
        "go": partial(go.measure, rounds=arguments.rounds, say=say),
        "neighbours": partial(neighbours.neighbours, rows=[row for row in rows if row in neighbours.ROWS], plan=plan, say=say),
        "path": partial(neighbours.path, plan=plan, say=say),
        "floors": partial(neighbours.floors, plan=plan, say=say),
        "soak": partial(job.soak, minutes=arguments.minutes, say=say)}
    if unknown := set(chosen) - set(workloads):
        parser.error(f"no workload {', '.join(sorted(unknown))}; there are {', '.join(workloads)}")
    if unknown := set(peers) - set(comparison.PEERS):
        parser.error(f"no peer {', '.join(sorted(unknown))}; there are {', '.join(comparison.PEERS)}")
    if arguments.peers and "peers" not in chosen:
        parser.error(f"--peers needs the workload peers: python -m bench peers --peers {arguments.peers}")
    if unknown := set(rows) - set(known):
        parser.error(f"no row {', '.join(sorted(unknown))}; there are {', '.join(known)}")
    if (given or (arguments.rows and "neighbours" not in chosen)) and "v" not in chosen:
        parser.error("--rows, --tenants, --batch and --batched-deliveries need the workload v; --rows also fits neighbours")
    if (arguments.nodes or arguments.seconds or arguments.checkout) and not {"neighbours", "floors", "path"} & set(chosen):
        parser.error("--nodes, --seconds and --checkout need the workload neighbours, floors or path")
    if not 1 <= counted <= 60:
        parser.error(f"--seconds is {counted:g}; it must be 1 to 60")
    if not SENDERS <= shape.tenants <= 1_000_000:
        parser.error(f"--tenants is {shape.tenants}; it must be {SENDERS}, one for each sender, to 1000000")
    if not 1 <= shape.batch <= 400:
        parser.error(f"--batch is {shape.batch}; it must be 1 to 400")
    if not 1 <= arguments.minutes <= 1_440:
        parser.error(f"--minutes is {arguments.minutes:g}; it must be 1 to 1440")
    if arguments.rounds is not None and arguments.rounds < 1:
        parser.error(f"--rounds is {arguments.rounds}; it must be at least 1")
    arguments.dir.mkdir(parents=True, exist_ok=True)
    if (kind := machine.filesystem(arguments.dir)) in DISK_TYPES_REFUSED:
        parser.error(f"--dir {arguments.dir} is on {kind}, where a sync costs nothing; choose a disk")

    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # an exception ends everything that was started
    directory = Path(tempfile.mkdtemp(prefix="run-", dir=arguments.dir)).resolve()
    results: dict[str, Any] = {"machine": machine.describe(directory), "quick": arguments.quick, "failed": {}, "rounds": {}}
    seconds = 2.0 if arguments.quick else 5.0
    try:
        if set(chosen) - WITHOUT_LIMITS:
            say("raw limits")
            results["limits"] = {"grpc": limits.grpc_limit(directory / "limits", seconds, throughput.PAYLOAD_BYTES),
                                 "rocksdb": limits.rocksdb_limit(directory / "limits", seconds, throughput.PAYLOAD_BYTES)}

        for letter in chosen:
            say(f"workload {letter}")
            start = time.monotonic()
            try:
                rounds = repeat(workloads[letter], directory, arguments.quick, (arguments.rounds or 1) if letter in REPEATED else 1)
                results[letter] = rounds[0]
                if len(rounds) > 1:
                    results[letter], results["rounds"][letter] = medians(rounds), rounds
            except (RuntimeError, TimeoutError) as error:
                results["failed"][letter] = str(error)
                say(f"workload {letter} failed: {error}")
            say(f"workload {letter} took {time.monotonic() - start:.0f} s")
    finally:
        shutil.rmtree(directory, ignore_errors=True)

    if "peers" in results:
        results["peers"] = with_ratios(results["peers"])
        if failures := errors(results["peers"]):
            results["failed"]["peers"] = "\n".join(failures)

    for letter in ("s", "v", "w", "x", "go", "neighbours", "floors", "path", "backlog"):
        if failures := results.get(letter, {}).get("errors"):
            results["failed"][letter] = "\n".join(failures)

    text = json.dumps(results, indent=1)
    arguments.out.parent.mkdir(parents=True, exist_ok=True)
    arguments.out.write_text(text + "\n")
    print(text if arguments.json else render(results))
    return 1 if results["failed"] else 0


def repeat(workload: Callable[[Path, bool], Any], directory: Path, quick: bool, count: int) -> list[Any]:
    """Runs a workload `count` times, each time without the data of the round before, and returns all results."""
    rounds = []
    for number in range(1, count + 1):
        if count > 1:
            say(f"round {number} of {count}")
        with tempfile.TemporaryDirectory(prefix="round-", dir=directory, ignore_cleanup_errors=True) as own:
            rounds.append(workload(Path(own), quick))
    return rounds


def say(text: str) -> None:
    """Prints progress for the person who waits."""
    print(f"bench: {text}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
