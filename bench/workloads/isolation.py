"""Workload g: measures how much dead HTTP endpoints slow down deliveries to healthy ones."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.children import Children, Worker, dispatcher, poll
from bench.harness.counters import FINISH, GO, READY_CONSUMER, READY_PRODUCER, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.stats import series, summary
from demo.ports import free_ports

DESTINATIONS = 10
DEAD = (0, 1, 5)  # number of dead destinations in each phase
PER_SECOND = 40.0  # messages for each destination
TENANTS, KEYS = 20, 5
SETTLE_SECONDS = 4.0
SERIES_SECONDS = 1.0  # for plots


def measure(directory: Path, seconds: float) -> dict[str, Any]:
    """Delivers to ten destinations through one dispatcher. First all have an endpoint, then one has none, then five have none.

    The figures are those of the five destinations that always have one.
    """
    counters = Counters()
    with Children() as children:
        nodes = Nodes(directory, 1, children)
        port, closed = free_ports(2)
        endpoint = Worker("endpoint", directory, counters, port=port)
        producer = Worker("events", directory, counters, addresses=nodes.addresses, destinations=DESTINATIONS,
                          per_second=PER_SECOND, tenants=TENANTS, keys=KEYS, port=port, closed=closed)
        program = dispatcher(directory, nodes.addresses)
        children.start(endpoint)
        poll(lambda: counters[READY_CONSUMER], 30, "the endpoint", children)
        children.start(producer)
        poll(lambda: counters[READY_PRODUCER], 60, "the producer", children)
        children.start(program)
        windows = []
        for dead in DEAD:
            counters[GO] = dead
            time.sleep(SETTLE_SECONDS)
            begin = time.monotonic()
            time.sleep(seconds)
            windows.append((dead, begin, time.monotonic()))
        if not program.running:
            raise RuntimeError(f"the dispatcher ended:\n{program.tail()}")
        counters[STOP] = 1
        sent = producer.result(60)
        time.sleep(1.0)
        counters[FINISH] = 1
        got = endpoint.result(60)
    phases = []
    for dead, begin, end in windows:
        waits = [wait for at, wait, number in got["arrived"] if begin <= at < end and number >= max(DEAD)]
        phases.append({"dead": dead, "per_second": round(len(waits) / (end - begin), 1), **summary(waits)})
    return {"destinations": DESTINATIONS, "sent": sent["sent"], "sender_late_max_ms": round(sent["late_max"] * 1e3, 1),
            "phases": phases,
            "changes": [{"dead": dead, "at": round(begin - SETTLE_SECONDS - windows[0][1], 3)} for dead, begin, _ in windows[1:]],
            "series": series(((at, wait) for at, wait, number in got["arrived"] if number >= max(DEAD)), windows[0][1], windows[-1][2],
                             SERIES_SECONDS),
            "throughput_ratio": [round(p["per_second"] / phases[0]["per_second"], 3) for p in phases],
            "p99_ratio": [round(p["p99_ms"] / phases[0]["p99_ms"], 2) for p in phases]}
