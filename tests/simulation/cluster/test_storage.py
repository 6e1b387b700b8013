"""Tests that a budget which one tenant fills costs its neighbour nothing, in a simulated cluster of
three nodes with two processes each."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest
from spillway.v1.simple_service_pb2 import SendRequest
from spillway.v1.simple_service_pb2_grpc import SimpleServiceStub

from tests.simulation.cluster.test_freshness import Scene

BYTES = {"bytes_max": 200_000}


@pytest.mark.parametrize(
    ("policy", "dead"),
    [
        ({"retention": BYTES}, False),
        pytest.param({"retention": BYTES}, True, marks=pytest.mark.long),
        ({"tenant_retention": BYTES}, True),
        ({"retention": {"age_max": {"seconds": 4}}}, False),
    ],
)
def test_only_the_filler_misses_copies_and_each_is_counted(
    policy: dict[str, Any], dead: bool
) -> None:
    async def script(scene: Scene) -> None:
        admin = scene.admin("n1")

        async def send(tenant: str, keys: range, size: int, **fields: Any) -> None:
            await SimpleServiceStub(scene.channel("n2")).Send(
                SendRequest(
                    records=[
                        {
                            "destination": "hub",
                            "tenant": tenant,
                            "key": f"{key:0200}",
                            "message": {"payload": bytes(size)},
                            **fields,
                        }
                        for key in keys
                    ]
                )
            )
            await asyncio.sleep(1)

        await admin.CreateDestination(
            pb.CreateDestinationRequest(destination={"name": "crm", "policy": policy})
        )
        await admin.CreateRoute(
            pb.CreateRouteRequest(
                route={
                    "source": "hub",
                    "targets": [{"destination": "crm", "over_budget": pb.OVER_BUDGET_SKIP}],
                }
            )
        )
        await asyncio.sleep(1)
        for first in range(0, 400, 20):
            await send(
                "filler",
                range(first, first + 20),
                2000,
                **{"ttl": {"nanos": 1_000_000}} if dead else {},
            )
        await send("quiet", range(20), 500)

        stats = (await admin.GetDestinationStats(pb.GetDestinationStatsRequest(name="crm"))).stats
        stored = stats.dead_letters if dead else stats.messages - 20
        assert 70 <= stored <= 140
        if dead:  # The oldest dead letters make room, so no copy is skipped.
            assert stats.dead_letters_evicted_total == 400 - stored
            assert not stats.HasField("last_overflow_time")
            return
        assert stats.HasField("last_overflow_time")
        counts = (
            await admin.ListDeliveryCounts(ListDeliveryCountsRequest(destination="crm", total=True))
        ).counts
        assert {one.tenant: one.discarded for one in counts} == {"filler": 400 - stored}

    Scene(script, 3).run()
