"""Tests that no read can stall a node. Every read is called on data of the usual size, and on ten
times as much.

Work is counted in function calls, and those also move the clock by which reads decide when to
yield.
"""

from __future__ import annotations

import asyncio
import gc
import sys
from typing import NamedTuple

import pytest
from google.protobuf.message_factory import GetMessageClass
from spillway.broker.core.access import READ, Permissions, Scope
from spillway.broker.core.shard import queues
from spillway.broker.runtime.jobs import expansion_job
from spillway.broker.services.auth.rules import RULES
from spillway.broker.services.rpc.pages import PAGE_MAX
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.broker.serving import admin_service, cluster_service
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import cluster_service_pb2, queue_service_pb2, simple_service_pb2

from tests.counting import counting
from tests.unit.broker.node_world import Context
from tests.unit.broker.services import read_data

# It computes for half a minute at a low priority, while other tests take the cores.
pytestmark = pytest.mark.timeout(900)

USUAL = 200
PAGE = 20  # entries, so that a page is full with either size
# A real core makes several million. On this slow one, a loop that never yields shows with little
# data.
CALLS_PER_SECOND = 500_000
STEP_CALLS_MAX = 6000  # in one pass of the event loop: a few milliseconds of a real core
BLOCKS_LEFT_MAX = 150  # of Python's allocator; a queue in memory takes more than five
PASSES_MAX = 20_000

METHODS = {
    method.name: method
    for module in (pb, cluster_service_pb2, queue_service_pb2, simple_service_pb2)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
CUSTOMER, READER = Scope(READ, "*", "acme"), Scope(READ, "*l*")


class Read:
    """Is one call. Its response must have the field `finds`. If ten times the data may cost more,
    `scans` says what it looks through."""

    def __init__(self, method, finds, scans="", by=None, **fields):
        self.method, self.finds, self.scans, self.by, self.fields = method, finds, scans, by, fields

    def __repr__(self):
        return f"{self.method}({str(self.fields)[:120]}, by={self.by})"


RANKS, COUNTS, DIRECTORY, GATES = (
    "what it ranks",
    "what it counts",
    "the destinations or routes",
    "the closed gates",
)
READS = [
    Read("GetTopology", "topology"),
    Read("WatchTopology", "topology"),
    Read("GetNodeStatus", "groups"),
    Read("GetClusterStatus", "nodes"),
    Read("GetCaller", "scopes", by=CUSTOMER),
    Read("ListTokens", "tokens"),
    Read("ListSources", "sources", customer="acme"),
    Read("ListLastSyncs", "syncs", tenant="acme"),
    Read("ListWarehouseTables", "tables", DIRECTORY, tenant="acme"),
    Read("ListWriteKeys", "sources", DIRECTORY, tenant="acme"),
    Read(
        "ListLiveEvents",
        "cursor",
        "its sample, which is empty at first",
        by=CUSTOMER,
        tenant="acme",
    ),
    Read(
        "GetDestination",
        "others",
        name="d",
        other_names=[f"tool-n{number:05}" for number in range(100)],
    ),
    Read("ListDestinations", "destinations"),
    Read("ListDestinations", "destinations", by=CUSTOMER),
    Read("ListDestinations", "destinations", DIRECTORY, by=Scope(READ, "*ordered")),
    Read("GetRoute", "route", source="in"),
    Read("ListRoutes", "routes"),
    Read("ListRoutes", "routes", by=CUSTOMER),
    Read(
        "ValidateDefinitions",
        "verdicts",
        DIRECTORY,
        destinations=[{"name": "new"}],
        routes=[{"source": "in", "targets": [{"destination": "d", "filter": "key == 'a'"}]}],
    ),
    *(
        Read(
            "GetDestinationStats",
            "stats",
            "the closed gates, and the queues for the oldest message",
            name=name,
        )
        for name in ("keys", "stuck", "failing", "paused")
    ),
    *(
        Read("ListDestinationStats", "destinations", RANKS, order=order)
        for order in (
            pb.DESTINATION_ORDER_NAME,
            pb.DESTINATION_ORDER_AGE,
            pb.DESTINATION_ORDER_TROUBLE,
        )
    ),
    Read("ListDestinationStats", "destinations", RANKS, by=READER),
    *(
        Read("ListQueues", "queues", destination=name)
        for name in ("tenants", "keys", "held", "purged")
    ),
    Read("ListQueues", "queues", COUNTS, by=CUSTOMER, destination="unordered", tenant="acme"),
    *(
        Read("ListQueues", "queues", RANKS, destination=name, longest_waiting_first=True)
        for name in ("keys", "held")
    ),
    *(
        Read(
            "GetWatermark", "watermarks", "the tenant's queues", destination=name, tenants=["acme"]
        )
        for name in ("keys", "held")
    ),
    Read("ListStuckQueues", "queues", RANKS, destination="stuck"),
    Read("ListTopTenants", "tenants", RANKS, destination="tenants", limit=1000),
    Read("ListTopTenants", "tenants", destination="keys", tenant="acme"),
    *(Read("ListGates", "gates", GATES, destination=name) for name in ("failing", "paused")),
    Read("PeekMessages", "messages", destination="keys", tenant="acme", key="long", limit=100),
    Read(
        "PeekMessages",
        "messages",
        COUNTS,
        destination="unordered",
        tenant="acme",
        key="k",
        limit=100,
    ),
    Read("PurgeMessages", "messages", COUNTS, destination="keys", validate_only=True),
    *(Read("Explain", "messages", RANKS, destination=name) for name in ("tenants", "failing")),
    Read("Explain", "messages", destination="held"),
    Read("Explain", "messages", destination="stuck", tenant="n00199"),
    Read("Explain", "messages", COUNTS, destination="unordered", tenant="acme", key="k"),
    *(
        Read(
            "FindMessage",
            "fate",
            "the queues, as it has no key",
            destination=name,
            shard=1,
            sequence=2,
        )
        for name in ("tenants", "dead", "in")
    ),
    *(
        Read("SearchMessages", "messages", destination=name, message_id=message_id)
        for name, message_id in (("log", "shared"), ("tenants", "waiting"))
    ),
    Read("SearchMessages", "messages", DIRECTORY, message_id="shared"),
    Read(
        "SearchMessages", "messages", DIRECTORY, by=CUSTOMER, message_id="repeated", tenant="acme"
    ),
    Read("SearchMessages", "searched", "the rows that are not indexed yet", message_id="unknown"),
    *(
        Read("SearchUser", "messages", DIRECTORY, by=CUSTOMER, tenant="acme", key=key)
        for key in ("long", "k")
    ),
    Read("SearchUser", "tenants", "all tenants", key="long"),
    Read("SearchUser", "", "all tenants, and their logs", key="unknown"),
    Read("ListDeadLetters", "dead_letters", destination="dead"),
    Read("SummarizeDeadLetters", "groups", COUNTS, destination="dead"),
    Read("GetTenant", "tenant", destination="d", tenant="n00001"),
    Read("GetPlan", "plan", tenant="planned-n00000"),
    Read("ListPlans", "plans"),
    Read("ListTenants", "tenants", destination="d"),
    Read("DescribeTenant", "destinations", DIRECTORY, by=CUSTOMER, tenant="acme"),
    Read("DescribeTenant", "", DIRECTORY, tenant="n000"),
    Read("SearchTenants", "tenants", "the counts of the present hour"),
    Read("ListViolations", "violations", tenant="n00001"),
    Read("ListEventNames", "names", DIRECTORY, by=CUSTOMER, tenant="acme"),
    Read("ListSettingWarnings", "", RANKS),
    Read("ListSettingWarnings", "", DIRECTORY, tenant="n00001", destinations=["d", "filtered"]),
    Read("ListAttempts", "attempts", destination="d", tenant="n00001"),
    Read("ListAttempts", "attempts", destination="d", all_tenants=True),
    Read("ListDeliveries", "deliveries", tenant="acme"),
    Read("ListDeliveries", "deliveries", DIRECTORY, by=CUSTOMER, tenant="acme"),
    Read("ListDeliveries", "deliveries", tenant="n00001", message_id="shared"),
    *(
        Read("ListDeliveries", "deliveries", "the index rows of the id", message_id=message_id)
        for message_id in ("shared", "repeated")
    ),
    Read("ListDeliveryCounts", "counts", "the counts of the present hour", destination="log"),
    Read("ListDeliveryCounts", "counts", destination="log", tenant="acme"),
    Read("GetUsage", "tenants", "the counts of the present hour"),
    Read("GetUsage", "tenants", tenant="acme"),
    Read("GetHistory", "points", day=True),
    Read("GetHistory", "points", DIRECTORY, by=READER),
    Read(
        "GetErasures", "erasures", tenant="erased", keys=[f"n{number:05}" for number in range(1000)]
    ),
    Read("ListErasures", "erasures", "what it returns, up to 2,000"),
]


class Cost(NamedTuple):
    calls: int
    longest_step: int
    blocks_left: int


async def respond(service, read, request, grants):
    enter(Principal("caller", grants))
    call = getattr(service, read.method)(request, Context())
    if METHODS[read.method].server_streaming:
        response = await anext(call)
        await call.aclose()
    else:
        response = await call
    assert not read.finds or read.finds in [field.name for field, _ in response.ListFields()], (
        read,
        response,
    )


async def measure(world, read, page_size):
    method, searches = METHODS[read.method], world.node.context.spare_time
    service = (
        admin_service if method.containing_service.name == "AdminService" else cluster_service
    )(world.node)
    request = GetMessageClass(method.input_type)(
        **read.fields, **({"page_size": page_size} if has_pages(read) else {})
    )
    grants = read.by and world.node.meta.directory.inform(Permissions([read.by]))
    # Otherwise only the first call would search for the oldest message.
    for leader in world.node.shards.led():
        leader.ages.stop()
        leader.ages._found.clear()
    blocks, calls, longest = allocated_blocks(), 0, 0
    with counting() as work:
        searches._clock = lambda: work.calls / CALLS_PER_SECOND
        task = asyncio.create_task(respond(service, read, request, grants))
        for passes in range(PASSES_MAX):
            before = work.calls
            await asyncio.sleep(0)
            calls, longest = calls + work.calls - before, max(longest, work.calls - before)
            if task.done():
                break
            # Some reads wait for an entry, which proves that the node still leads.
            if passes % 16 == 0:
                world.host.turn()
    assert task.done(), f"{read} does not end"
    task.result()
    await asyncio.sleep(0)
    return Cost(calls, longest, allocated_blocks() - blocks)


def has_pages(read):
    return "page_size" in METHODS[read.method].input_type.fields_by_name


def allocated_blocks():
    gc.collect()
    sys._clear_internal_caches()
    return sys.getallocatedblocks()


def test_every_read_has_a_row():
    """Those that show payloads are audited, so their rules call them scans, and not reads."""
    rules = {
        name: RULES[f"/{method.containing_service.full_name}/{name}"]
        for name, method in METHODS.items()
    }
    reads = {
        name
        for name, rule in rules.items()
        if (rule.reads and not rule.writes) or rule.scans or name.startswith(("Get", "List"))
    }
    # A preview reads one tenant's cached settings, and then waits for a dispatcher.
    assert reads - {read.method for read in READS} == {"PreviewMappings"}


@pytest.mark.slow
@pytest.mark.interpreted
async def test_every_read_takes_short_steps_costs_what_it_returns_and_leaves_nothing_in_memory(
    hub, time, monkeypatch
):
    # As with a backlog that is much larger than the cache.
    monkeypatch.setattr(queues, "CACHE_BYTES_MAX", 0)
    for name, value in ("READY_MAX", 2), ("READY_ALONE", 2), ("POLL_SECONDS", 1e6):
        monkeypatch.setattr(expansion_job, name, value)
    # Time stands still, so no read is cut short.
    monkeypatch.setattr(hub.node.context.admission, "rest_after", lambda seconds: 0)
    await read_data.create(hub)
    usual, problems = {}, []
    for numbers in range(USUAL), range(USUAL, 10 * USUAL):
        await read_data.grow(hub, time, numbers)
        assert (
            hub.totals("held").held > numbers.stop and hub.totals("dead").dead == 2 * numbers.stop
        )
        # A node keeps one reference to each policy, whoever asks first.
        for name in hub.node.meta.directory.names:
            hub.node.meta.policy(name.encode())
        # Likewise, a read or a checkpoint moves the latest usage into its table.
        for leader in hub.node.shards.led():
            leader.state.metering.table()
        gc.collect()
        gc.freeze()  # Otherwise each collection would walk all the data.
        try:
            for read in READS:
                costs = [
                    await measure(hub, read, size)
                    for size in ((PAGE, PAGE_MAX) if read in usual and has_pages(read) else (PAGE,))
                ]
                if any(cost.longest_step > STEP_CALLS_MAX for cost in costs):
                    problems.append(f"{read} does not yield: {costs}")
                # The first call also fills caches of Python and protobuf, so its memory says
                # nothing.
                if read not in usual:
                    usual[read] = costs[0]
                    continue
                if any(cost.blocks_left > BLOCKS_LEFT_MAX for cost in costs):
                    problems.append(f"{read} leaves memory behind: {costs}")
                if costs[0].calls > (12 if read.scans else 1.5) * usual[read].calls:
                    problems.append(
                        f"{read} costs too much: {costs[0].calls} calls, and {usual[read].calls} "
                        "with a tenth of the data"
                    )
        finally:
            gc.unfreeze()
    assert not problems, "\n".join(problems)
