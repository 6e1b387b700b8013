"""Workload round-trip: measures the round trip of one message while nothing else happens."""
from __future__ import annotations

from pathlib import Path
from typing import Any

from bench.harness.checkout import TODAY, Checkout
from bench.harness.children import Children, Worker
from bench.harness.counters import Counters
from bench.harness.nodes import Nodes
from bench.plan import Plan

WARM_UP = 100
SECONDS_MAX = 120.0
PAYLOAD_BYTES = 1024


def each_size(plan: Plan) -> list[dict[str, Any]]:
    """Measures one node and three. The floor is a bare gRPC round trip and a sync."""
    floor = plan.limits["grpc"]["round_trip"]["p50_ms"] + plan.limits["rocksdb"]["single_sync"]["p50_ms"]
    found = [measure(plan.directory / str(nodes), nodes, plan.size(500, 200)) for nodes in (1, 3)]
    return [one | {"p50_of_floor": {step: one[step]["p50_ms"] / floor for step in ("produced", "delivered", "settled")}} for one in found]


def measure(directory: Path, node_count: int, rounds: int, checkout: Checkout = TODAY) -> dict[str, Any]:
    """Starts a new cluster, and one process that sends, receives and acknowledges one message at a time."""
    counters = Counters()
    with Children() as children:
        nodes = Nodes(directory, node_count, children, checkout=checkout)
        worker = Worker("rounds", directory, counters, checkout, addresses=nodes.addresses, pids=list(nodes.pids.values()), count=rounds,
                        warm_up=WARM_UP, payload_bytes=PAYLOAD_BYTES)
        children.start(worker)
        return {"nodes": node_count, **worker.result(SECONDS_MAX)}
