"""Tests that no call about erasures leaves out one of a customer's sources unasked."""

from __future__ import annotations

import pytest
from spillway.broker.services.admin import erasure_sources
from spillway.v1 import erasure_pb2 as pb
from spillway.v1.customer_sources_pb2 import AddSourcesRequest, RemoveSourceRequest

from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.admin.test_erasure import deliver, rest, who, world

__all__ = ["world"]
TENANTS = ["t", "t~ios", "t~old"]


@pytest.fixture
async def customer(world):
    """Ada has an event in each source of "t", one of which is removed, and in a tenant that is only
    named like a source."""
    await world.admin("AddSources", AddSourcesRequest(customer="t", names=["ios", "old"]))
    await world.admin("RemoveSource", RemoveSourceRequest(customer="t", name="old"))
    for tenant in (*TENANTS, "t~stranger"):
        await world.put("u", tenant.encode(), tenant=tenant, key="ada")
    return world


async def call(world, method, key="ada", tenant="t", **fields):
    request = getattr(pb, f"{method}Request")(**who(key, tenant), **fields)
    response = await world.admin(method, request)
    await rest(world)
    return response.erasures


@pytest.mark.parametrize("key", ["ada", ""])
async def test_a_change_without_a_choice_is_refused(customer, key):
    for method, fields in (
        ("Erase", {}),
        ("Erase", {"validate_only": True}),
        ("LiftSuppressions", {}),
    ):
        with pytest.raises(Refused, match=r"'t~ios'.*by_customer.*one_source"):
            await call(customer, method, key, **fields)
    with pytest.raises(Refused, match="one_source"):
        await call(customer, "Erase", key, by_customer=True, one_source=True)
    assert len(await deliver(customer)) == 4


@pytest.mark.parametrize("key", ["ada", ""])
async def test_by_customer_covers_all_sources(customer, key):
    counted = await call(customer, "Erase", key, by_customer=True, validate_only=True)
    assert [(one.tenant, one.messages) for one in counted] == [(name, 1) for name in TENANTS]
    await call(customer, "Erase", key, by_customer=True, suppress=True)
    assert await deliver(customer) == [b"t~stranger"]
    assert [one.suppressed for one in await call(customer, "GetErasures", key)] == [True] * 3
    await call(customer, "LiftSuppressions", key, by_customer=True)
    assert [one.suppressed for one in await call(customer, "GetErasures", key)] == [False] * 3


async def test_one_source_can_be_chosen_or_named_and_a_read_shows_the_others(customer):
    await call(customer, "Erase", one_source=True)
    await call(customer, "Erase", tenant="t~old")
    assert await deliver(customer) == [b"t~ios", b"t~stranger"]
    found = await call(customer, "GetErasures")
    assert [one.tenant for one in found if not one.HasField("request_time")] == ["t~ios"]
    assert len(await call(customer, "GetErasures", one_source=True)) == 1


async def test_too_many_keys_for_all_sources_erase_nothing(customer, monkeypatch):
    monkeypatch.setattr(erasure_sources, "ERASURES_MAX", 5)
    with pytest.raises(Refused, match="at most 1 in one call"):
        await customer.admin(
            "Erase", pb.EraseRequest(tenant="t", keys=["ada", "b"], by_customer=True)
        )
    assert len(await deliver(customer)) == 4
