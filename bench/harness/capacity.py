"""Works out what a cluster carries from the CPU time for a copy. bench/README.md states the assumptions. Pure."""
from __future__ import annotations

import math
from typing import Any

MACHINES = (3, 10, 50)
CORES = 16  # of a machine; a node runs a process on each
SHARDS = 1_024
BUSY = 0.7  # of a core; the rest is headroom
EVENT_BYTES = 1_024


def balance_of(machines: int) -> float:
    """Returns the mean number of shards that a process leads, divided by the largest."""
    return SHARDS / machines / CORES / math.ceil(SHARDS / machines / CORES)


def carried(machines: int, copies_per_event: int, nodes_us: float, dispatcher_us: float, web_us: float) -> dict[str, Any]:
    """Returns the rate at which the process that leads most shards is BUSY, and the further cores that dispatchers and web servers need."""
    processes = machines * CORES
    balance = balance_of(machines)
    copies = processes * BUSY * balance / nodes_us * 1e6
    events = copies / copies_per_event
    return {"machines": machines, "balance": round(balance, 2), "copies_per_second": round(copies), "events_per_second": round(events),
            "terabytes_per_day": round(events * EVENT_BYTES * 86_400 / 1e12, 2),
            "dispatcher_cores": math.ceil(copies * dispatcher_us / 1e6 / BUSY), "web_cores": math.ceil(copies * web_us / 1e6 / BUSY)}
