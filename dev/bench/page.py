"""Writes the figures of the manual and the READMEs from one run:
`python -m bench.page RESULTS.json`. With `--update`, the run may have only some workloads. They
replace those in docs/plots/results.json, and the others keep their figures.

A page has `<!-- begin NAME -->` and `<!-- end NAME -->` where the part of that name goes. The text
around them is written by hand.
"""

from __future__ import annotations

import json
import math
import re
import sys
import textwrap
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from bench.harness.checkout import ROOT
from bench.harness.pairs import faults
from bench.neighbours.loads import SHARES, SINGLES
from bench.neighbours.rule import KEPT_MIN
from bench.plots import machine, write
from bench.sizing import LOAD, PROGRAMS, TERABYTE_COPIES_PER_SECOND, ZONES

PAGES = (
    ROOT / "docs/reference/performance.md",
    ROOT / "docs/operate/sizing.md",
    ROOT / "dev/docs/large-clusters.md",
    ROOT / "README.md",
    Path(__file__).with_name("README.md"),
)
PLOTS = ROOT / "docs/plots"
WORKLOADS = (
    "real-job",
    "latency",
    "compiling",
    "neighbours",
    "delivery-log",
    "mapping",
    "archive",
    "memory",
    "failover",
    "changes",
    "interfaces",
    "peers",
)
COUNTS = {
    "entries": "log entries",
    "raft_frames": "Raft frames",
    "syncs": "disk syncs",
    "client_grpc_messages": "gRPC messages with dispatchers and web servers",
    "peer_grpc_messages": "gRPC messages between nodes",
    "rows": "rows written or deleted",
    "nodes_system_calls": "system calls of the nodes",
    "dispatcher_system_calls": "system calls of the dispatcher",
    "web_system_calls": "system calls of the web server",
    "full_handshakes": "full TLS handshakes",
    "resumed_handshakes": "resumed TLS handshakes",
}
TROUBLES = {
    "flood": "one tenant floods",
    "floods": "twenty tenants flood",
    "importers": "80 tenants run imports",
    "first": "a flood that starts before the quiet tenants",
    "fanout": "fan-out to 100 destinations",
    "large": "payloads of 1 MiB",
    "failing": "failing receivers",
    "replays": "replays",
    "outage": "a backlog draining after an outage",
    "archiver": "an archiver catching up",
    "erasures": "erasures",
    "all": "all of these at once",
}
INTERFACES = {
    "send-1": "`send`, one at a time",
    "send-16": "`send`, 16 threads",
    "http-16": "HTTP, 16 requests at a time",
    "worker": "`Worker` with a plain handler",
    "go-worker": "the Go client's consumer",
    "celery": "Celery's own worker",
    "poll-200": "200 long polls at a time",
}
MORE_INTERFACES = {
    "go-send-16": "`Send` of the Go client, 16 goroutines",
    "worker-interpreted": "`Worker` with a plain handler, on a node that is not compiled",
    "worker-blocking": "a blocking loop with `with message`",
    "worker-async": "the same with asyncio",
    "worker-ack": "a loop that waits for each `ack()`",
    "worker-1": "one worker that holds one message",
    "worker-1-3-nodes": "the same, on three nodes",
    "workers-200": "200 such workers",
    "workers-200-3-nodes": "the same, on three nodes",
    "poll-1": "one long poll at a time",
}
EXAMPLE_COPIES_PER_SECOND = 3_000  # the load of the example in sizing.md
Results = dict[str, Any]


def number(value: float) -> str:
    """Returns a figure with at most three significant digits, and a decimal only below 10."""
    return f"{value:.1f}" if value < 9.95 else f"{float(f'{value:.3g}'):,.0f}"


def cores(results: Results, program: str, copies_per_second: float) -> float:
    """Returns the cores that a program needs for the real job."""
    return float(copies_per_second * results["real-job"][f"{program}_us"] / 1e6 / LOAD * ZONES)


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *rows))


def _row(rows: Iterable[Results], **wanted: Any) -> Results:
    if found := [row for row in rows if wanted.items() <= row.items()]:
        return found[0]
    raise KeyError(wanted)


def _load(results: Results, load: str, nodes: int) -> Results:
    return _row(results["latency"]["loads"], load=load, nodes=nodes)


def _prose(text: str) -> str:
    return textwrap.fill(text, 100, break_on_hyphens=False)


def _machine(results: Results) -> str:
    limits = results["limits"]
    runs = (results["machine"], *results.get("earlier", {}).values())
    commits = " or ".join(dict.fromkeys(run["commit"][:8] for run in runs))
    return _prose(
        f"{machine(results)}. A bare gRPC round trip takes "
        f"{limits['grpc']['round_trip']['p50_ms']:.2f} ms there, and a synced write "
        f"{limits['rocksdb']['single_sync']['p50_ms']:.2f} ms. The figures were measured at "
        f"commit {commits}."
    )


def _earlier(results: Results) -> str:
    """Says at which commit each workload was measured."""
    earlier = defaultdict(list)
    for name, its in results.get("earlier", {}).items():
        earlier[f"at commit {its['commit'][:8]} with Python {its['python']}"].append(f"`{name}`")
    sentences = [
        f"The latest run of `make plots` was at commit {results['machine']['commit'][:8]}.",
        *(
            f"These workloads were measured earlier, {when}: {', '.join(names)}."
            for when, names in earlier.items()
        ),
    ]
    return _prose(" ".join(sentences))


def _real_job(results: Results) -> str:
    """Has a column for each load. A figure that one of them lacks is left out."""
    runs = [*results["real-job"].get("rates", ()), results["real-job"]]
    rows = {
        "copies delivered a second": [number(one["copies_per_second"]) for one in runs],
        **{
            f"CPU µs per copy: {name}": [number(one[f"{program}_us"]) for one in runs]
            for program, name in PROGRAMS.items()
        },
        **{
            f"ms until {step}: p50 (p99)": [
                f"{number(one[step]['p50_ms'])} ({number(one[step]['p99_ms'])})" for one in runs
            ]
            for step in ("confirmed", "arrival")
            if all(step in one for one in runs)
        },
        **{
            f"{name} per copy": [f"{one['per_copy'][count]:.3g}" for one in runs]
            for count, name in COUNTS.items()
            if all(count in one.get("per_copy", ()) for one in runs)
        },
    }
    offered = [f"{number(one['offered_per_second'])} copies/s" for one in runs[:-1]]
    return _table(
        ("offered load", *offered, "full speed"), [[name, *cells] for name, cells in rows.items()]
    )


def _costs(results: Results) -> str:
    def row(name: str, found: Results, rate: float) -> list[str]:
        return [name, number(rate), *(number(found[f"{program}_us"]) for program in PROGRAMS)]

    full = {
        "slow receivers, three nodes": results["real-job"],
        "fast receivers, three nodes": _load(results, "full", 3),
        "fast receivers, one node": _load(results, "full", 1),
    }
    return _table(
        ("workload", "copies/s", "nodes (µs)", "dispatcher (µs)", "web server (µs)"),
        [
            *(row(name, found, found["copies_per_second"]) for name, found in full.items()),
            row("single events, three nodes", _load(results, "busy", 3), SINGLES["busy"] * 5),
        ],
    )


def _terabyte_cores(results: Results, programs: Sequence[str]) -> tuple[str, str]:
    """Returns the cores that a terabyte a day keeps busy, and those to provision for it."""
    planned = sum(cores(results, program, TERABYTE_COPIES_PER_SECOND) for program in programs)
    return number(planned * LOAD / ZONES), number(planned)


def _terabyte(results: Results) -> str:
    """States the measured load, and multiplies it."""
    job = results["real-job"]
    groups = TERABYTE_COPIES_PER_SECOND / job["copies_per_second"]
    rows = {**{name: [program] for program, name in PROGRAMS.items()}, "**total**": [*PROGRAMS]}
    parts = [
        _prose(
            "At full speed, three node processes, one dispatcher and one web server delivered "
            f"**{number(job['copies_per_second'])} copies a second** for {job['customers']:,} "
            f"tenants, measured over {job['seconds']:.0f} s. The table assumes {number(groups)} "
            "such groups of processes, each with that load."
        ),
        _table(
            ("program", "busy cores", "cores with headroom"),
            [[name, *_terabyte_cores(results, programs)] for name, programs in rows.items()],
        ),
    ]
    return "\n\n".join(parts)


def _sizing(results: Results) -> str:
    def row(program: str, name: str) -> list[str]:
        needed = cores(results, program, EXAMPLE_COPIES_PER_SECOND)
        cost = number(results["real-job"][f"{program}_us"])
        return [name, f"{cost} µs", number(needed), str(math.ceil(needed / 3))]

    return _table(
        ("program", "CPU time per copy", "cores", "processes in each of three zones"),
        [row(program, name) for program, name in PROGRAMS.items()],
    )


def _gain(results: Results) -> str:
    return number(_row(results["compiling"]["rows"], what="copies/s")["ratio"])


def _features(results: Results) -> str:
    single, batch = (
        number(
            (one := _row(results["mapping"]["in_a_dispatcher"]["rows"], row=row))["second"]
            - one["first"]
        )
        for row in ("single", "batch")
    )
    archive, log, memory = (
        results["archive"]["backlogs"][0],
        results["delivery-log"]["search"],
        results["memory"][-1],
    )
    return "\n".join(
        (
            f"- **Compiled programs** deliver {_gain(results)} times as many copies as "
            "interpreted ones, on one node.",
            f"- **A mapping** of a dozen fields adds {single} µs per event in the dispatcher, "
            f"or {batch} µs in batches.",
            f"- **Archiving** an event takes {number(1e6 / archive['per_cpu_second'])} µs in the "
            f"archiver, {number(archive['nodes_us'])} µs in one node, and {archive['bytes_each']} "
            "bytes in the store. An archiver's memory use peaks at "
            f"{max(one['peak_mb'] for one in results['archive']['backlogs'])} MB.",
            f"- **The delivery log** takes {number(log['bytes_per_copy'])} bytes per copy "
            "on each replica, with UUIDs as ids and ordering keys. Right after a failover, "
            "searching a "
            f"million copies takes {number(max(one['p50_ms'] for one in log['lists']))} ms (p50), "
            f"and {number(max(one['max_ms'] for one in log['lists']))} ms at worst.",
            f"- **{memory['queues']:,} non-empty queues** raise a node's memory use from "
            f"{memory['warm_rss_drained'] // 10**6} MB to "
            f"{max(memory['first_rss_full'], memory['second_rss_full']) // 10**6} MB.",
        )
    )


def _latency(results: Results) -> str:
    def cell(found: Results) -> str:
        return (
            "overloaded"
            if (found["kept"] or 1) < KEPT_MIN
            else f"{number(found['p50_ms'])} ({number(found['p99_ms'])})"
        )

    names = {
        **{load: f"{rate:g} single events/s" for load, rate in SINGLES.items()},
        **{
            load: f"batches, {100 * share:g} % of maximum throughput"
            for load, share in SHARES.items()
        },
    }
    return _table(
        ("load", "one node", "three nodes"),
        [
            [name, *(cell(_load(results, load, nodes)) for nodes in (1, 3))]
            for load, name in names.items()
        ],
    )


def _beside(results: Results, row: str, nodes: int) -> Results:
    return _row(results["neighbours"]["rows"], beside=row, nodes=nodes)


def _neighbours(results: Results) -> str:
    def row(name: str, both: list[Results]) -> list[str]:
        missed = [
            f"{', '.join(one['missed'])} on {('one node', 'three nodes')[one['nodes'] > 1]}"
            for one in both
            if one["missed"]
        ]
        return [
            name,
            *(number(one["p99_ms"]) for one in both),
            f"**missed**: {'; '.join(missed)}" if missed else "met",
        ]

    return _table(
        ("competing load", "one node", "three nodes", "isolation target"),
        [
            [
                "none",
                *(number(_beside(results, "flood", nodes)["alone"]["p99_ms"]) for nodes in (1, 3)),
                "",
            ],
            *(
                row(name, [_beside(results, key, nodes) for nodes in (1, 3)])
                for key, name in TROUBLES.items()
            ),
        ],
    )


def _failover(results: Results) -> str:
    def row(name: str, spans: list[Results]) -> list[str]:
        return [
            name,
            *(
                f"{max(one[f'send_to_{step}_max'] for one in spans):.2f} s"
                for step in ("stored", "delivered")
            ),
        ]

    return _table(
        ("scenario", "until stored", "until delivered"),
        [
            row("one of three nodes is killed, at 2,000 messages/s", [results["failover"]["all"]]),
            row(
                "nodes join, or are drained, replaced or restarted, at "
                f"{number(results['changes']['per_second'])} messages/s",
                results["changes"]["changes"],
            ),
        ],
    )


def _interfaces(names: dict[str, str], results: Results) -> str:
    def row(name: str, found: Results) -> list[str]:
        return [name, *(number(found[one]) for one in ("per_second", "nodes_us", "client_us"))]

    return _table(
        ("interface", "messages/s", "nodes (µs)", "client (µs)"),
        [row(name, _row(results["interfaces"]["rows"], row=key)) for key, name in names.items()],
    )


def _idle_worker(results: Results) -> str:
    one, three = (
        number(_row(results["interfaces"]["rows"], row=row)["p50_ms"])
        for row in ("latency", "latency-3-nodes")
    )
    return _prose(
        f"A job reaches an idle worker {one} ms after it was sent (p50), or {three} ms on three "
        "nodes."
    )


def _peers(results: Results) -> str:
    peers = results["peers"]

    def row(name: str, system: Results, nodes: int) -> list[str]:
        each = [
            _row(peers["throughput"], system=name, nodes=nodes, queues=queues)
            for queues in (1, 100_000)
        ]
        return [
            f"{system['title']}{'' if name == 'spillway' else ' ' + system['version'].split()[0]}",
            str(nodes),
            *(
                "—"
                if "skipped" in one
                else (
                    f"{number(one['messages_per_second'])} "
                    f"({number(one['servers_cpu_us_per_message'])})"
                )
                for one in each
            ),
            number(_row(peers["round_trip"], system=name, nodes=nodes)["delivered_p50_ms"]),
        ]

    systems = dict(
        zip(
            dict.fromkeys(one["system"] for one in peers["round_trip"]),
            peers["systems"],
            strict=True,
        )
    )
    return _table(
        ("system", "nodes", "1 queue", "100,000 queues", "latency (ms)"),
        [
            row(one["system"], systems[one["system"]], one["nodes"])
            for one in peers["round_trip"]
            if "skipped" not in one
        ],
    )


def _missed(row: Results) -> str:
    """Returns what a headline adds if its run has missed the isolation target."""
    link = "[isolation target](docs/reference/performance.md#noisy-neighbours)"
    return f". This **misses** the {link}" if row["missed"] else ""


def _headlines(results: Results) -> str:
    job, flood, together = (
        results["real-job"],
        _beside(results, "flood", 3),
        _beside(results, "all", 3),
    )
    return _table(
        ("scenario", "result"),
        [
            [
                f"{job['customers']:,} tenants, with slow and failing HTTPS receivers",
                f"{number(job['copies_per_second'])} deliveries/s, at {number(job['nodes_us'])} "
                "µs of node CPU time per delivery",
            ],
            [
                "a terabyte a day of that workload",
                "about {} busy cores, or {} with headroom".format(
                    *_terabyte_cores(results, PROGRAMS)
                )
                + ", which may be off by a factor of three "
                + "([extrapolated](dev/docs/large-clusters.md#cores-for-a-terabyte-a-day))",
            ],
            [
                "200 tenants, with fast receivers",
                f"{number(_load(results, 'full', 3)['copies_per_second'])} deliveries/s",
            ],
            [
                "a single event at light load",
                f"delivered in {number(_load(results, 'light', 3)['p50_ms'])} ms (p50)",
            ],
            [
                "one tenant floods the cluster",
                f"quiet tenants keep {100 * flood['kept']:.0f} % of their throughput, "
                "and their p99 latency "
                f"goes from {number(flood['alone']['p99_ms'])} to {number(flood['p99_ms'])} ms"
                + _missed(flood),
            ],
            [
                f"{len(TROUBLES) - 1} kinds of noisy neighbours at once",
                f"quiet tenants keep {100 * together['kept']:.0f} % of their throughput, "
                "with a p99 latency of "
                f"{number(together['p99_ms'])} ms{_missed(together)}",
            ],
            [
                "a node is killed",
                "no message waits longer than "
                f"{results['failover']['all']['send_to_delivered_max']:.2f} s, and none is lost",
            ],
            [
                "compiled instead of interpreted",
                f"{_gain(results)} times the throughput on one node",
            ],
        ],
    )


PARTS: dict[str, Callable[[Results], str]] = {
    "machine": _machine,
    "earlier": _earlier,
    "costs": _costs,
    "real-job": _real_job,
    "terabyte": _terabyte,
    "sizing": _sizing,
    "features": _features,
    "latency": _latency,
    "neighbours": _neighbours,
    "failover": _failover,
    "interfaces": partial(_interfaces, INTERFACES),
    "more-interfaces": partial(_interfaces, MORE_INTERFACES),
    "idle-worker": _idle_worker,
    "peers": _peers,
    "headlines": _headlines,
}


def objections(results: Results) -> list[str]:
    """Returns why the pages must not show these results. A missed bar is no reason, but the pages
    say that nothing was lost."""
    found = [f"it lacks the workload {name}" for name in WORKLOADS if name not in results]
    found += ["it is a quick run"] * results["quick"] + ["the programs ran interpreted"] * (
        not results["machine"]["compiled"]
    )
    if (job := results.get("real-job")) and any(
        one["copies_per_second"] >= job["copies_per_second"] for one in job.get("rates", ())
    ):
        found.append("the real job was slower at full speed than at a fixed rate")
    found += [
        f"the workload {name} had faults"
        for name in ("failover", "changes")
        if not results.get(name, {}).get("clean", True)
    ]
    found += [
        f"the workload {name} failed: {why}"
        for name, why in results["failed"].items()
        if name not in ("neighbours", "delivery-log")
    ]
    if (beside := results.get("neighbours")) and len(beside["errors"]) > sum(
        not row["held"] for row in beside["rows"]
    ):
        found.append(f"a run of the workload neighbours failed: {beside['errors'][0]}")
    return found + [
        fault
        for one in results.get("delivery-log", {}).get("search", {}).get("lists", ())
        for fault in faults(one)
    ]


def updated(published: Results, run: Results) -> Results:
    """Returns the published results with the workloads of a later run in place of theirs. Under
    "earlier", it notes the machine and commit of each workload that was not measured again."""
    again = {*run, *run["failed"]}  # a workload that has crashed must not keep its old figures

    def others(part: Results) -> Results:
        return {name: value for name, value in part.items() if name not in again}

    earlier = dict.fromkeys(WORKLOADS, published["machine"]) | published.get("earlier", {})
    return {
        **others(published),
        **run,
        **{part: others(published[part]) | run[part] for part in ("failed", "rounds")},
        "earlier": {
            name: its
            for name, its in others(earlier).items()
            if (its["commit"], its["python"])
            != (run["machine"]["commit"], run["machine"]["python"])
        },
    }


def page(text: str, results: Results) -> str:
    """Returns a page with the figures of the results. Raises KeyError if they lack one."""
    return re.sub(
        rf"(<!-- begin ({'|'.join(PARTS)}) -->\n).*?(<!-- end \2 -->)",
        lambda found: f"{found[1]}{PARTS[found[2]](results)}\n{found[3]}",
        text,
        flags=re.DOTALL,
    )


def main(argv: list[str]) -> int:
    """Writes the pages, or none of them, and returns the exit code."""
    updates = argv[:1] == ["--update"]
    if len(argv) != 1 + updates:
        print(
            "usage: python -m bench.page [--update] RESULTS.json   (`make plots` measures, and "
            "runs this)",
            file=sys.stderr,
        )
        return 2
    results = json.loads(Path(argv[-1]).read_text())
    if updates:
        results = updated(json.loads((PLOTS / "results.json").read_text()), results)
    try:
        texts = (
            {}
            if (why := objections(results))
            else {path: page(path.read_text(), results) for path in PAGES}
        )
    except KeyError as error:
        texts, why = {}, [f"it lacks {error}"]
    for reason in why:
        print(f"bench.page: {argv[-1]} is not for the pages: {reason}", file=sys.stderr)
    for path, text in texts.items():
        path.write_text(text)
    if updates and not why:
        write(results, PLOTS)
    return 2 if why else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
