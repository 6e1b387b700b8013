"""Part of the workload release: measures what the calls of SimpleService cost a node."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.checkout import Checkout
from bench.harness.children import Children, Worker, poll
from bench.harness.counters import SETTLED, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.usage import meter

WARM_UP = 500  # messages
BACKLOG = 20_000
COUNTED_MAX = 18_000  # the loops must not run dry while they count


def sends(directory: Path, seconds: float, checkout: Checkout) -> dict[str, Any]:
    """Measures callers of single Sends."""
    return _measure(directory, seconds, checkout, "send_singly")


def loops(directory: Path, seconds: float, checkout: Checkout, loop: str) -> dict[str, Any]:
    """Measures loops that receive and settle a backlog."""
    return _measure(directory, seconds, checkout, "receive_and_settle", loop=loop, backlog=BACKLOG)


def _measure(directory: Path, seconds: float, checkout: Checkout, role: str, **options: Any) -> dict[str, Any]:
    counters = Counters()
    with Children() as children:
        nodes = Nodes(directory, 1, children, checkout=checkout)
        load = children.start(Worker(role, directory, counters, checkout, address=nodes.addresses[0], **options))
        poll(lambda: counters[SETTLED] >= WARM_UP, 60, "the first calls", children)
        end, read = time.monotonic() + seconds, meter(nodes.pids, lambda: counters[SETTLED])
        poll(lambda: time.monotonic() >= end or counters[SETTLED] >= COUNTED_MAX, seconds + 60, "the calls", children)
        used, counters[STOP] = read(), 1
        return load.result(60) | {"messages_per_second": used.rate, "node_us": used.us("n1")}
