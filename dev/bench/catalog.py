"""Lists the workloads by name, with their sizes for a full run and a quick one."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, NamedTuple

from bench.console import workload as console
from bench.neighbours import workload as neighbours
from bench.neighbours.rows import ROWS
from bench.peers import comparison as peers
from bench.plan import Plan
from bench.workloads import (
    archive,
    backlog,
    bridge,
    changes,
    cleaning,
    dedup,
    delivery_log,
    dispatch,
    failover,
    interfaces,
    large,
    mapping,
    memory,
    pick,
    plain_job,
    processes,
    real_job,
    release,
    tracing,
    transfer,
    warehouse,
    warehouse_neighbours,
)


class Workload(NamedTuple):
    """Says how to run a workload. What it returns under "errors" fails the run."""

    run: Callable[[Plan], Any]
    limits: bool = True  # whether the machine's raw limits are measured with it
    # Whether --rounds runs all of it again; some others have rounds of their own.
    repeated: bool = False
    rows: Collection[str] = ()  # for --rows


WORKLOADS = {
    "real-job": Workload(real_job.measure, repeated=True, rows=real_job.LOADS),
    "neighbours": Workload(neighbours.measure, limits=False, rows=ROWS),
    **{
        name: Workload(partial(release.measure, one), limits=False, rows=one.rows)
        for name, one in release.COMPARISONS.items()
    },
    "delivery-log": Workload(delivery_log.measure, limits=False, rows=delivery_log.PARTS),
    "latency": Workload(plain_job.latency, limits=False),
    "compiling": Workload(plain_job.compiling, limits=False),
    "hot-tenant": Workload(plain_job.hot_tenant, limits=False),
    "subscriptions": Workload(plain_job.subscriptions, limits=False),
    "backlog": Workload(neighbours.backlog, limits=False),
    "throughput": Workload(backlog.beside_flowing, repeated=True),
    "interfaces": Workload(interfaces.measure, repeated=True, rows=interfaces.ROWS),
    "dispatcher": Workload(dispatch.destinations),
    "own-urls": Workload(dispatch.own_urls, repeated=True),
    "batches": Workload(dispatch.batches, repeated=True),
    "slow-urls": Workload(real_job.slow_urls),
    "mapping": Workload(mapping.measure, limits=False),
    "bridge": Workload(bridge.measure, limits=False, rows=bridge.PARTS),
    "cleaning": Workload(cleaning.measure, limits=False, rows=cleaning.BACKLOGS),
    "archive": Workload(archive.measure, limits=False),
    "warehouse": Workload(warehouse.measure, limits=False, rows=warehouse.TENANTS),
    "warehouse-neighbours": Workload(warehouse_neighbours.measure, limits=False),
    "console": Workload(console.measure, limits=False),
    "failover": Workload(lambda p: failover.measure(p.directory, p.size(6.0, 4.0))),
    "changes": Workload(lambda p: changes.measure(p.directory, p.size(3_000.0, 500.0))),
    "transfer": Workload(lambda p: transfer.measure(p.directory, p.size(2 << 30, 128 << 20))),
    "memory": Workload(
        lambda p: [
            memory.measure(p.directory / str(n), n)
            for n in p.size((100_000, 1_000_000), (20_000, 100_000))
        ]
    ),
    "dedup": Workload(dedup.measure, limits=False),
    "pick": Workload(pick.each_size),
    "tracing": Workload(tracing.measure),
    "processes": Workload(
        lambda p: processes.measure(p.directory, p.size(8.0, 4.0)), repeated=True
    ),
    "large-clusters": Workload(
        lambda p: [
            large.measure(
                p.directory / str(nodes), nodes, each, p.size(20.0, 8.0), restarts=nodes == 5
            )
            for nodes, each in p.size(((5, 8), (40, 1), (3, 34)), ((5, 8),))
        ]
    ),
    "peers": Workload(peers.measure, repeated=True),
    "soak": Workload(real_job.soak),
}
ON_REQUEST = ("peers", "soak")
