"""Tests how ListDeliveryCounts adds up shards, and cuts pages."""

from __future__ import annotations

from typing import Any

import pytest
from spillway.broker.core.shard.counts import HOUR_MS, KEPT_HOURS
from spillway.broker.services.admin import counts
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest

from tests.unit.broker.node_world import Refused, World

TENANTS = ["", *(f"t{i}" for i in range(9))]


async def listed(world: World, **fields: Any) -> list[tuple[str, int, int]]:
    """Returns (tenant, hour since 1970, delivered) from all pages."""
    request, found = ListDeliveryCountsRequest(destination="d", **fields), []
    while True:
        page = await world.admin("ListDeliveryCounts", request)
        found += [
            (one.tenant, one.start_time.ToMilliseconds() // HOUR_MS, one.delivered)
            for one in page.counts
        ]
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


async def test_pages_have_each_tenant_once_and_whole(
    leader: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Shards know different tenants, and end their parts at different ones. Times select whole
    hours, and old hours are gone."""
    monkeypatch.setattr(counts, "ROWS_MAX", 3)
    consumer, first = leader.consumer(10_000), leader.now // HOUR_MS
    for _ in range(2):
        for i, tenant in enumerate(TENANTS):
            for key in range(1 + i % 3):
                await leader.put("d", b"x", b"y", tenant=tenant, key=f"k{key}")
        await leader.drain(consumer)
        leader.now += HOUR_MS

    wanted = [
        (tenant, hour, 2 + i % 3 * 2)
        for i, tenant in enumerate(TENANTS)
        for hour in (first, first + 1)
    ]
    assert await listed(leader) == await listed(leader, page_size=1) == wanted
    assert await listed(leader, total=True) == [
        (tenant, first, 2 * count) for tenant, _, count in wanted[::2]
    ]
    assert await listed(leader, tenant="") == wanted[:2]
    assert await listed(leader, start_time={"seconds": (first + 1) * 3600 + 59}) == wanted[1::2]
    assert await listed(leader, end_time={"seconds": (first + 1) * 3600}) == wanted[::2]
    leader.now = (first + 1 + KEPT_HOURS) * HOUR_MS
    assert await listed(leader) == wanted[1::2]


async def test_what_cannot_be_answered(leader: World) -> None:
    with pytest.raises(Refused, match="end_time"):
        await listed(leader, start_time={"seconds": 5}, end_time={"seconds": 5})
