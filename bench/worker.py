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

from bench.harness.counters import Counters

ROLES = {
    "produce": "bench.roles.throughput", "consume": "bench.roles.throughput",
    "echo": "bench.harness.limits", "stream": "bench.harness.limits",
    "quiet": "bench.roles.neighbour", "burst": "bench.roles.neighbour", "handle": "bench.roles.neighbour",
    "change": "bench.roles.customer",
    "rounds": "bench.roles.round_trip",
    "paced": "bench.roles.failover", "record": "bench.roles.failover",
    "endpoint": "bench.roles.isolation", "events": "bench.roles.isolation",
    "fill": "bench.roles.transfer", "filtered": "bench.roles.filters",
    **dict.fromkeys(("slow_receiver", "quick_receiver", "flood", "backlog", "destination"), "bench.roles.webhooks"),
    **dict.fromkeys(("configure", "store", "count_events"), "bench.roles.integrations"),
    "make_calls": "bench.roles.web", "fill_company": "bench.console.company", "watch_company": "bench.console.viewers",
    "real_job": "bench.roles.job", "slow_urls": "bench.roles.job", "come_and_go": "bench.roles.soak",
    **dict.fromkeys(("full_speed", "hot_tenant"), "bench.roles.plain_job"),
    "subscribed": "bench.roles.subscriptions",
    **dict.fromkeys(("send_singly", "receive_and_settle"), "bench.roles.simple_calls"),
    "map_alone": "bench.roles.mapping_cost", **dict.fromkeys(("mapped_backlogs", "beside_mappings"), "bench.roles.mapping"),
    **dict.fromkeys(("beside_troubles", "at_each_load"), "bench.neighbours.roles"),
    "along_the_path": "bench.neighbours.path_roles", "at_each_depth": "bench.neighbours.backlog_role",
    "live_events": "bench.archive.load",
    "traced": "bench.roles.tracing", "collector": "bench.roles.tracing",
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
