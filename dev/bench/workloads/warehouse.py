"""Workload warehouse: measures a real loader and its workers, from an archive to PostgreSQL."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any

from spillway.client import Client, Record, Tenant
from spillway.contract.warehouses import SYNC_KEY

from bench.harness.children import command
from bench.harness.nodes import Nodes, open_nodes
from bench.harness.usage import (
    children_of,
    meter,
    peak_rss_bytes,
    tree_cpu_seconds,
)
from bench.harness.warehouses import (
    Postgres,
    archive_calls,
    running_postgres,
    segment_call,
    set_up_loading,
)
from bench.plan import Plan

TENANTS = {"few": 1_000, "many": 10_000}  # by row
# Of each tenant in one sync: five minutes of a billion events a day from 5,000 tenants.
EVENTS = 700
FIRST_EVENTS = 30  # of the sync that creates the tables, which is not counted
LOADER_US_MAX, GROWTH_MAX = 200, 2
# One server stands for those of all tenants. The upkeep of its 100,000 tables would take hours.
SERVER = {"autovacuum": "off", "fsync": "off", "full_page_writes": "off", "jit": "off"}


def measure(plan: Plan) -> dict[str, Any]:
    """Measures one sync of all tenants, and again with ten times as many."""
    sizes = [
        with_tenants(plan.directory / row, count // plan.size(1, 100))
        for row, count in TENANTS.items()
        if row in (plan.rows or TENANTS)
    ]
    few, many = sizes[0], sizes[-1]
    errors = []
    if few["tenants"] == TENANTS["few"] and few["loader_us"] > LOADER_US_MAX:
        errors.append(f"an event takes the loader more than {LOADER_US_MAX} us")
    if many["loader_us"] > GROWTH_MAX * few["loader_us"]:
        errors.append("ten times as many tenants more than double the cost of an event")
    return {"sizes": sizes, "errors": [] if plan.quick else errors}


def with_tenants(directory: Path, count: int) -> dict[str, Any]:
    """Returns CPU time for an event, and peak memory."""
    with open_nodes(directory) as nodes, running_postgres(directory, **SERVER) as postgres:
        return asyncio.run(_run(nodes, postgres, [f"t{number:05}" for number in range(count)]))


def _every() -> str:
    """Returns an interval that does not end during the run, which would start more syncs."""
    seconds = max((hours * 3600 for hours in range(12, 25)), key=lambda span: -time.time() % span)
    return f"{seconds}s"


async def _run(nodes: Nodes, postgres: Postgres, tenants: list[str]) -> dict[str, Any]:
    async def synced(times: int) -> None:
        expected = times * len(tenants)
        while (stats := await client.admin.destination_stats("postgres")).acked_total < expected:
            if stats.discarded_total or stats.parked_tenants or not loader.running:
                raise RuntimeError(f"a sync has failed: {stats.last_failure}\n{loader.tail()}")
            await asyncio.sleep(0.25)

    async def archive_all(numbers: range) -> None:
        await archive_calls(archive, tenants, numbers)
        await asyncio.sleep(1.5)  # the watermark of an idle shard may be a second behind

    async with Client(nodes.addresses) as client, client.producer() as producer:
        archive = await set_up_loading(client, nodes.directory)
        await archive_all(range(FIRST_EVENTS))
        await client.admin.update_tenants(
            "postgres", [Tenant(name, postgres.endpoint()) for name in tenants]
        )
        loader = nodes.started.start(
            command(
                nodes.directory, nodes.addresses, "load", archive.store.url, "--every", _every()
            )
        )
        await synced(1)

        await archive_all(range(FIRST_EVENTS, FIRST_EVENTS + EVENTS))
        pids = {"loader": loader.pid, "postgres": postgres.pid, **nodes.pids}
        read, read_parent = meter(pids, cpu=lambda pid: tree_cpu_seconds([pid])), meter(pids)
        await producer.send_many([Record("postgres", b"", name, SYNC_KEY) for name in tenants])
        await synced(2)
    used, by_parent = (one()._replace(count=EVENTS * len(tenants)) for one in (read, read_parent))
    for tenant in tenants[:: len(tenants) // 10]:
        assert postgres.count_calls(tenant) == FIRST_EVENTS + EVENTS
    return {
        "tenants": len(tenants),
        "event_bytes": len(segment_call(1)),
        "loader_us": used.us("loader"),
        "of_it_reading_us": by_parent.us("loader"),
        "postgres_us": used.us("postgres"),
        "nodes_us": used.us(*nodes.pids),
        "peak_mb": sum(map(peak_rss_bytes, [loader.pid, *children_of(loader.pid)])) // 10**6,
    }
