"""Workload throughput, with a backlog: measures what a message costs if it has to wait in a queue of its own."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.checkout import TODAY, Checkout
from bench.harness.children import Children, Worker, poll
from bench.harness.counters import FINISH, PRODUCED, READY_CONSUMER, READY_PRODUCER, SETTLED, Counters
from bench.harness.nodes import Nodes
from bench.harness.usage import Used, meter
from bench.plan import Plan
from bench.workloads import throughput
from bench.workloads.throughput import CREDIT, PAYLOAD_BYTES

MESSAGES_PER_SECOND_MIN = 1_000  # a slower cluster fails the workload
AFTER_SECONDS = 1.0  # followers apply and rows are written after the last answer, and that work belongs to the phase


def beside_flowing(plan: Plan) -> dict[str, Any]:
    """Measures each size with a consumer that keeps up, and then with a backlog."""
    flowing = [throughput.measure(plan.directory / f"{nodes}-{queues}", nodes, queues, plan.size(10.0, 4.0))
               for nodes in (1, 3) for queues in (1, 1_000, 100_000)]
    for one in flowing:
        one["of_limit"] = {name: one["messages_per_second"] / limit["messages_per_second"] for name, limit in plan.limits.items()}
    return {"flowing": flowing, "backlog": [measure(plan.directory / str(nodes), nodes, plan.size(100_000, 20_000)) for nodes in (1, 3)]}


def measure(directory: Path, node_count: int, queues: int, checkout: Checkout = TODAY) -> dict[str, Any]:
    """Starts a new cluster, stores one message in each of this many queues, and only then starts a consumer that drains them."""
    with Children() as children:
        nodes = Nodes(directory, node_count, children, checkout=checkout)
        stored = fill(directory, nodes, children, queues, queues, PAYLOAD_BYTES, checkout)
        drained = drain(directory, nodes, children, queues, checkout)
    return {"nodes": node_count, "queues": queues, **figures(stored, drained), "missing": stored.count - drained.count}


def fill(directory: Path, nodes: Nodes, children: Children, messages: int, queues: int, size: int, checkout: Checkout = TODAY) -> Used:
    """Spreads messages over queues. Raises TimeoutError or RuntimeError unless all are stored."""
    return _phase("produce", READY_PRODUCER, PRODUCED, directory, nodes, children, messages, checkout, queues=queues, payload_bytes=size,
                  outstanding=0, total=messages)


def drain(directory: Path, nodes: Nodes, children: Children, messages: int, checkout: Checkout = TODAY) -> Used:
    """Consumes them. Raises TimeoutError unless all come."""
    return _phase("consume", READY_CONSUMER, SETTLED, directory, nodes, children, messages, checkout, credit=CREDIT)


def _phase(role: str, ready: int, done: int, directory: Path, nodes: Nodes, children: Children, messages: int, checkout: Checkout,
           **options: Any) -> Used:
    counters = Counters()
    read = meter(nodes.pids, lambda: counters[done])
    worker = children.start(Worker(role, directory, counters, checkout, addresses=nodes.addresses, **options))
    poll(lambda: counters[ready], 60, f"the start of {role}", children)
    start = time.monotonic()
    poll(lambda: counters[done] >= messages, 60 + messages / MESSAGES_PER_SECOND_MIN, f"{role} {messages:,} messages", children)
    seconds = time.monotonic() - start
    time.sleep(AFTER_SECONDS)
    used, counters[FINISH] = read(), 1
    if failed := worker.result(60).get("failed"):
        raise RuntimeError(f"{failed} of {messages} messages were not stored")
    return used._replace(seconds=seconds)


def figures(stored: Used, drained: Used) -> dict[str, Any]:
    """Returns the rate and the CPU time per message of both phases together, and of each one."""
    def of(phase: Used) -> dict[str, Any]:
        return {"messages_per_second": phase.rate, "brokers_cpu_us_per_message": phase.us(*phase.cpu)}

    both = Used(stored.seconds + drained.seconds, stored.count, {name: used + drained.cpu[name] for name, used in stored.cpu.items()})
    return {**of(both), "store": of(stored), "drain": of(drained)}
