"""Workload m: measures how much the most expensive route that a node accepts slows down other producers."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import grpc
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub

from bench.harness.children import Children, Worker, poll
from bench.harness.counters import READY_BURST, READY_PRODUCER, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.stats import summary
from bench.roles.filters import SOURCE

TENANTS, PER_SECOND, PAYLOAD_BYTES = 20, 5.0, 1024
FLOODS = 3
FILTER = r'headers.a.matches(r"\w\w\w")'  # the slowest filter that nodes accept, on 16 KiB that do not match
BAR_MS = 20.0
SETTLE_SECONDS = 2.0


def measure(directory: Path, seconds: float) -> dict[str, Any]:
    """Measures quiet producers for `seconds` alone, then for `seconds` beside producers that keep the filters busy."""
    counters = Counters()
    with Children() as children:
        nodes = Nodes(directory, 1, children)
        targets = _heaviest(nodes.addresses[0])
        quiet = Worker("quiet", directory, counters, addresses=nodes.addresses, tenants=TENANTS, per_second=PER_SECOND,
                       payload_bytes=PAYLOAD_BYTES)
        children.start(quiet)
        poll(lambda: counters[READY_PRODUCER], 60, "the quiet producers", children)
        time.sleep(SETTLE_SECONDS)
        begin = time.monotonic()
        time.sleep(seconds)
        alone = time.monotonic()
        for _ in range(FLOODS):
            children.start(Worker("filtered", directory, counters, addresses=nodes.addresses))
        poll(lambda: counters[READY_BURST], 60, "messages for the route", children)
        time.sleep(SETTLE_SECONDS)  # until all of them send
        flooded = time.monotonic()
        time.sleep(seconds)
        end = time.monotonic()
        counters[STOP] = 1
        stored = quiet.result(60)["stored"]

    def between(since: float, until: float) -> dict[str, Any]:
        return summary([took for at, took in stored if since <= at < until])

    before, during = between(begin, alone), between(flooded, end)
    return {"targets": targets, "floods": FLOODS, "before": before, "during": during, "bar_ms": BAR_MS,
            "p99_ms_more": round(during["p99_ms"] - before["p99_ms"], 1)}


def _heaviest(address: str) -> int:
    """Creates a route with as many of these filters as the node accepts, and returns their number."""
    with grpc.insecure_channel(address) as channel:
        stub = AdminServiceStub(channel)
        accepted = 0
        while True:
            name = f"target{accepted}"
            stub.CreateDestination(admin.CreateDestinationRequest(destination=admin.Destination(name=name)), timeout=10)
            route = admin.Route(source=SOURCE, targets=[
                admin.RouteTarget(destination=f"target{i}", filter=FILTER) for i in range(accepted + 1)])
            try:
                stub.UpdateRoute(admin.UpdateRouteRequest(route=route, allow_missing=True), timeout=10)
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.INVALID_ARGUMENT or not accepted:  # type: ignore[attr-defined]
                    raise
                return accepted
            accepted += 1
