"""Workloads p and q: measure what tenants with their own URLs cost, and what batches save."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.children import Children, Worker, poll
from bench.harness.counters import READY_CONSUMER, Counters
from bench.harness.nodes import Nodes
from bench.harness.usage import rss_bytes
from bench.workloads.dispatch import deliver, first_after, window
from demo.ports import free_ports

SECONDS_MAX = 600.0


def measure(directory: Path, tenants: int, queues: int, events: int, own_urls: bool = False, batch: int = 0,
            partial: bool = False) -> dict[str, Any]:
    """Configures a destination, restarts the node, stores a backlog, and has one dispatcher deliver it."""
    counters = Counters()
    port, = free_ports(1)
    with Children() as children:
        nodes = Nodes(directory, 1, children)

        def start(role: str, **options: Any) -> Worker:
            worker = Worker(role, directory, counters, **options)
            children.start(worker)
            return worker

        made = start("configure", addresses=nodes.addresses, port=port, tenants=tenants * own_urls, batch=batch,
                     partial=partial).result(SECONDS_MAX)
        node_start = nodes.restart("n1")
        time.sleep(1.0)
        at_rest = rss_bytes(nodes.pids["n1"])
        start("store", addresses=nodes.addresses, tenants=tenants, queues=queues, events=events).result(SECONDS_MAX)
        receiver = start("count_events", port=port, partial=partial, own_urls=own_urls)
        poll(lambda: counters[READY_CONSUMER], 60, "the receiver", children)
        samples, memory = deliver(directory, children, nodes, receiver, counters, events, SECONDS_MAX)
        at_work, got = rss_bytes(nodes.pids["n1"]), receiver.result(60)
    if got["events"] < events:
        raise RuntimeError(f"only {got['events']} of {events} events arrived")
    first, last = window(samples, events)
    count = last[1] - first[1]
    return {
        "tenants": tenants, "queues": queues, "events": events, "own_urls": own_urls, "batch": batch, "partial": partial,
        "configure_seconds": round(made["seconds"], 1), "node_start_seconds": round(node_start, 2),
        "first_after_seconds": first_after(samples), "events_per_second": round(count / (last[0] - first[0])),
        "events_per_request": round(events / got["requests"], 1), "wrong": got["wrong"],
        "cpu_us_per_event": {name: round((last[2][name] - first[2][name]) / count * 1e6, 1) for name in last[2]},
        "rss_bytes": {"node_at_rest": at_rest, "node": at_work, "dispatcher": memory}}
