"""Fills a node with every shape of data that a read may meet. Each destination is named after what
it has much of."""

from __future__ import annotations

import asyncio

from spillway.broker.core import directory as d
from spillway.broker.core.access import READ, Scope, TokenV2
from spillway.broker.core.policy import Policy
from spillway.primitives.chunks import chunks
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import queue_service_pb2 as q
from spillway.v1.history_pb2 import RecordAttemptsRequest
from spillway.v1.plans_pb2 import SetPlanRequest
from spillway.v1.syncs_pb2 import RecordSyncRequest

from tests.unit.broker.runtime.jobs.test_erasure_feed import erase

POLICIES = {
    "tenants": {},
    "keys": {},
    "unordered": {"ordering": pb.ORDERING_UNORDERED},
    "held": {},
    "dead": {},
    "stuck": {},
    "failing": {},
    "held-too": {},
    "paused": {},
    "purged": {},
    "filtered": {},
    "log": {"delivery_log": "on"},
}


async def create(world):
    """Creates the destinations, and the route "in", whose messages are held."""
    for name, policy in POLICIES.items():
        await world.ask(
            "CreateDestination",
            pb.CreateDestinationRequest(destination={"name": name, "policy": policy}),
        )
    await world.ask(
        "CreateRoute",
        pb.CreateRouteRequest(
            route={
                "source": "in",
                "targets": [
                    {"destination": "held"},
                    {"destination": "held-too"},
                    {"destination": "filtered", "filter": "key == 'nobody'"},
                ],
            }
        ),
    )
    for name in "held", "held-too":
        await world.ask("PauseDelivery", pb.PauseDeliveryRequest(destination=name))
    warehouse = {"name": "tables", "http": {"warehouse": "parquet", "url_per_tenant": True}}
    await world.ask("CreateDestination", pb.CreateDestinationRequest(destination=warehouse))
    connection = {"name": "acme", "http": {"url": "dir://acme"}}
    await world.ask(
        "UpdateTenants", pb.UpdateTenantsRequest(destination="tables", tenants=[connection])
    )
    report = {"loaded_until_unix_ms": 1}
    await world.ask(
        "RecordSync",
        RecordSyncRequest(destination="tables", tenant="acme", fencing_token=1, report=report),
    )

    # Without a consumer, Explain would not look at the tenants.
    world.consumer(0, 0, "tenants", "failing")


async def grow(world, time, numbers):
    """Adds one of everything for each number. The tenant "acme" is the one that has many of its
    own."""

    async def send(destination, queues, message_id="", outcome=None, **settlement):
        for some in chunks(queues):
            call = world.ingest(
                *(
                    q.ProduceRecord(
                        destination=destination,
                        tenant=tenant,
                        key=key,
                        message={"id": message_id, "payload": b'{"event": "Paid"}'},
                    )
                    for tenant, key in some
                )
            )
            await time.finish(call.done)
            assert not call.errors
        if outcome is not None:
            consumer = world.consumer(1 << 20, 1 << 30, destination)
            while runs := await time.finish(world.take(consumer)):
                for some in chunks(runs):
                    await time.finish(
                        world.service._settle(
                            q.AckRequest(
                                settlements=[
                                    q.Settlement(
                                        shard=run.shard,
                                        fencing_token=run.fencing_token,
                                        sequence=run.messages[0].sequence,
                                        outcome=outcome,
                                        **settlement,
                                    )
                                    for run in some
                                ]
                            ).SerializeToString()
                        ).done
                    )
            world.node.scheduler.unsubscribe(consumer)
        for shard in world.node.shards.values():
            shard.checkpoint()

    names = [f"n{number:05}" for number in numbers]
    of_tenants, of_keys = [(name, "k") for name in names], [("acme", name) for name in names]
    await send("tenants", of_tenants, "waiting")
    await send("keys", of_keys + [("acme", "long")] * len(names))
    await send("unordered", [("acme", "k")] * len(names))
    await send("in", of_tenants)  # A tenant's first queue is released for a probe.
    await send("in", of_keys + [(name, "second") for name in names[::2]])
    await send("dead", of_tenants + of_keys, outcome=q.OUTCOME_REJECT, reason="refused")
    await send("stuck", of_tenants, outcome=q.OUTCOME_RETRY, delay={"seconds": 3600})
    await send("failing", of_tenants, outcome=q.OUTCOME_THROTTLED, delay={"seconds": 3600})
    await send("log", of_tenants, "shared", q.OUTCOME_ACK)
    await send("log", of_keys, "repeated", q.OUTCOME_ACK)
    await send("purged", [*of_keys, ("last", "k")])
    await world.ask(
        "PurgeMessages",
        pb.PurgeMessagesRequest(destination="purged", tenant="acme", whole_tenant=True),
    )

    for name in names[::3]:
        await world.ask("SetPlan", SetPlanRequest(tenant=f"planned-{name}", document="{}"))

    meta = world.node.meta
    for some in chunks(names):
        await world.ask(
            "UpdateTenants",
            pb.UpdateTenantsRequest(
                destination="d", tenants=[{"name": name, "events": ["Order*"]} for name in some]
            ),
        )
        await world.ask(
            "RecordAttempts",
            RecordAttemptsRequest(
                tenants=[
                    {
                        "destination": "d",
                        "tenant": name,
                        "attempts": [{"status": 500}],
                        "violations": [{"rule": "type", "action": "report", "count": 1}],
                    }
                    for name in some
                ]
            ),
        )
        await time.finish(
            asyncio.gather(
                *(
                    meta.put_token(TokenV2(name, 0, "", bytes(32), (Scope(READ),), 0))
                    for name in some
                )
            )
        )
        erase(world, *map(str.encode, some), tenant=b"erased")
    for name in names:  # To make these by calls would take most of the test's time.
        subject = f"paused\0{name}".encode()
        meta.directory.operator_stops[subject] = d.OperatorStop(subject, "unpaid", 0)
        meta.directory.routes[f"route-{name}"] = d.Route(
            f"route-{name}", 1, (d.Target(f"tool-{name}", by_subscription=True),)
        )
    world.know(*(f"tool-{name}" for name in names), policy=Policy())
    await send("d", [("acme", "k")])
