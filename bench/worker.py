"""Runs one role of a workload in a process of its own: `python -m bench.worker ROLE COUNTERS-FD RESULT-FILE OPTIONS`.

A role is an async function in one of the modules below. Its result is written to the result file as JSON.
"""
from __future__ import annotations

import importlib
import json
import os
import sys
from pathlib import Path

import uvloop

from bench.counters import Counters

ROLES = {
    "produce": "bench.load", "consume": "bench.load",
    "echo": "bench.limits", "stream": "bench.limits",
    "quiet": "bench.neighbour_load", "burst": "bench.neighbour_load", "handle": "bench.neighbour_load",
    "rounds": "bench.round_trip_load",
    "paced": "bench.failover_load", "record": "bench.failover_load",
    "endpoint": "bench.isolation_load", "events": "bench.isolation_load",
    "fill": "bench.transfer_load", "filtered": "bench.filters_load",
    **dict.fromkeys(("slow_receiver", "quick_receiver", "flood", "backlog", "destination"), "bench.webhook_load"),
    **dict.fromkeys(("configure", "store", "count_events"), "bench.integrations_load"),
    **dict.fromkeys(("make_calls", "fill_tenants", "look_once", "keep_looking"), "bench.web_load"),
    "real_job": "bench.job_load", "slow_urls": "bench.job_load", "come_and_go": "bench.soak_load",
    "traced": "bench.tracing_load", "collector": "bench.tracing_load",
    **dict.fromkeys(("peer_produce", "peer_consume", "peer_rounds"), "bench.peers.load"),
}


def main(argv: list[str]) -> None:
    """Runs the role, and writes its result."""
    role, fd, result_file, options = argv
    run = getattr(importlib.import_module(ROLES[role]), role)
    result = uvloop.run(run(Counters(int(fd)), **json.loads(options)))
    Path(result_file).write_text(json.dumps(result))
    os._exit(0)  # ends at once, without waiting for what is still open


if __name__ == "__main__":
    main(sys.argv[1:])
