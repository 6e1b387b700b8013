"""Measures one case on new servers. The same code times Spillway and its peers."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.children import Children, Worker, poll
from bench.harness.counters import FINISH, PRODUCED, READY_CONSUMER, SETTLED, STOP, Counters
from bench.harness.usage import machine_seconds, tree_cpu_seconds
from bench.peers.spillway_server import SPILLWAY
from bench.peers.system import START_SECONDS, System
from bench.roles.round_trip import QUEUES
from bench.workloads.round_trip import SECONDS_MAX, WARM_UP
from bench.workloads.throughput import CREDIT, DRAIN_SECONDS, OUTSTANDING, PAYLOAD_BYTES, RAMP_SECONDS


def throughput(directory: Path, system: System, nodes: int, queues: int, seconds: float) -> dict[str, Any]:
    """Counts acknowledged messages for `seconds`, as workload a does, and the CPU time that they take."""
    counters = Counters()
    with system.serve(directory, nodes, queues) as servers, Children() as children:
        credit = {"credit": CREDIT} if system is SPILLWAY else {}
        consumer = _worker(system, "consume", directory, counters, addresses=servers.addresses, **credit)
        producer = _worker(system, "produce", directory, counters, addresses=servers.addresses, queues=queues,
                           payload_bytes=PAYLOAD_BYTES, outstanding=OUTSTANDING)
        children.start(consumer)
        poll(lambda: counters[READY_CONSUMER], START_SECONDS, "the consumer", children)
        children.start(producer)
        poll(lambda: counters[SETTLED] >= OUTSTANDING, START_SECONDS, "the first messages", children)
        time.sleep(min(RAMP_SECONDS, seconds / 2))

        def sample() -> dict[str, float]:
            return {"servers": tree_cpu_seconds(servers.pids), "seconds": time.monotonic(), "messages": counters[SETTLED],
                    "producer": tree_cpu_seconds([producer.pid]), "consumer": tree_cpu_seconds([consumer.pid]), **machine_seconds()}

        before = sample()
        time.sleep(seconds)
        children.check()
        grown = {name: value - before[name] for name, value in sample().items()}
        if not grown["messages"]:
            raise RuntimeError(f"no message was acknowledged in {seconds} s")

        counters[STOP] = 1
        sent = producer.result(DRAIN_SECONDS)["sent"]
        poll(lambda: counters[SETTLED] >= counters[PRODUCED], DRAIN_SECONDS, "every message acknowledged", children)
        counters[FINISH] = 1
        if (settled := consumer.result(DRAIN_SECONDS)["settled"]) != sent:
            raise RuntimeError(f"{sent:,} messages were sent, and {settled:,} acknowledged")

    used = {name: grown[name] for name in ("servers", "producer", "consumer")}
    used["others"] = max(grown["busy"] - sum(used.values()), 0.0) + grown["stolen"]
    return {"messages_per_second": round(grown["messages"] / grown["seconds"]),
            "servers_cpu_us_per_message": round(used["servers"] / grown["messages"] * 1e6, 1),
            "cores": {name: round(value / grown["seconds"], 2) for name, value in used.items()}}


def round_trip(directory: Path, system: System, nodes: int, count: int) -> dict[str, Any]:
    """Times `count` messages one by one, as workload b does."""
    with system.serve(directory, nodes, QUEUES) as servers, Children() as children:
        worker = _worker(system, "rounds", directory, Counters(), addresses=servers.addresses, count=count, warm_up=WARM_UP,
                         payload_bytes=PAYLOAD_BYTES)
        children.start(worker)
        found = worker.result(SECONDS_MAX)
    return {f"{step}_{figure}": found[step][figure] for step in ("produced", "delivered", "settled") for figure in ("p50_ms", "p99_ms")}


def _worker(system: System, role: str, directory: Path, counters: Counters, **options: Any) -> Worker:
    if system is SPILLWAY:
        return Worker(role, directory, counters, **options)
    return Worker(f"peer_{role}", directory, counters, peer=system.name, **options)
