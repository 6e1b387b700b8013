"""Workload r: measures the HTTP calls."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.children import Children, Worker, poll, web_server
from bench.harness.counters import PRODUCED, SETTLED, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.usage import cpu_seconds
from demo.ports import free_ports

# (kind, events in a request, connections). Receiving takes what was sent before, so it runs for half as long.
CASES = (("nothing", 0, 128), ("send", 1, 128), ("send", 100, 32), ("receive", 1, 128), ("receive", 100, 16))


class _Served:
    """Runs a node and `spillway web`."""

    def __init__(self, directory: Path, children: Children) -> None:
        self._directory, self._children = directory, children
        self.nodes = Nodes(directory, 1, children)
        self.port, = free_ports(1)
        web = web_server(directory, self.nodes.addresses, self.port, children)
        self._pids = {"web": web.pid, "node": self.nodes.pids["n1"]}

    def start(self, role: str, counters: Counters, **options: Any) -> Worker:
        worker = Worker(role, self._directory, counters, **options)
        self._children.start(worker)
        return worker

    def used_within(self, seconds: float) -> dict[str, float]:
        """Waits, and returns the CPU time that each program took meanwhile."""
        before = {name: cpu_seconds(pid) for name, pid in self._pids.items()}
        time.sleep(seconds)
        return {name: cpu_seconds(pid) - before[name] for name, pid in self._pids.items()}


def calls(directory: Path, seconds: float) -> list[dict[str, Any]]:
    """Runs each case in turn."""
    found = []
    with Children() as children:
        served = _Served(directory, children)
        for kind, size, connections in CASES:
            counters, length = Counters(), seconds / 2 if kind == "receive" else seconds
            load = served.start("make_calls", counters, port=served.port, kind=kind, size=size, connections=connections)
            poll(lambda counters=counters: counters[SETTLED] > 200, 60, "the first requests", children)
            requests, events = counters[SETTLED], counters[PRODUCED]
            used = served.used_within(length)
            requests, events = counters[SETTLED] - requests, counters[PRODUCED] - events
            counters[STOP] = 1
            load.result(60)
            found.append({"kind": kind, "size": size, "requests_per_second": round(requests / length),
                          "events_per_second": round(events / length),
                          "cpu_us_per_event": {name: round(one / (events or requests) * 1e6, 1) for name, one in used.items()}})
    return found
