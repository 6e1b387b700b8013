"""Tests the limits on the calls and changes of a customer's token."""
from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from unittest.mock import AsyncMock, Mock

import grpc
import pytest
from spillway.broker.core.access import ADMIN, LEASE, MANAGE, PRODUCE, READ, Grants, Scope
from spillway.broker.errors import RequestError, TooMuch
from spillway.broker.services.auth import access, customer_limits
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.customer_limits import CALLS_MAX, CHANGES_MAX, CHANGES_PER_SECOND, HELD_MAX, Pace, cost_of_change
from spillway.broker.services.auth.rules import RULES
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.v1.admin_service_pb2 import GetTenantRequest, PatchTenantsRequest, UpdateTenantsRequest
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest
from spillway.v1.erasure_pb2 import EraseRequest, GetErasuresRequest
from spillway.v1.portal_pb2 import CreatePortalLinkRequest
from spillway.v1.simple_service_pb2 import SendRequest

SMALL = PatchTenantsRequest(tenants=[{"name": "acme", "disabled": True}])


async def test_a_token_waits_for_its_rate_and_is_then_refused_alone():
    """The clock stands still, so only what was saved up passes, and one call on credit. The first refusals come late."""
    limit, made = Pace("changes", CHANGES_PER_SECOND, CHANGES_MAX, lambda: 0.0), []

    async def change(key):
        async with limit.turn(Principal(key, key=key), 1):
            made.append(key)

    calls = [asyncio.create_task(change("noisy")) for _ in range(int(CHANGES_PER_SECOND) + 1 + CHANGES_MAX)]
    await asyncio.sleep(0)
    held = [asyncio.create_task(change("noisy")) for _ in range(HELD_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(TooMuch, match="changes in flight"):
        await change("noisy")
    assert not any(call.done() for call in held)
    calls += held
    await change("quiet")
    assert made == ["noisy"] * (int(CHANGES_PER_SECOND) + 1) + ["quiet"]
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)


async def ended_at_once(monkeypatch, scopes, method, request, count):
    """Makes calls while the clock stands still. Returns the statuses of those that have not had to wait for the token's rate."""
    monkeypatch.setattr(access, "Pace", partial(Pace, clock=lambda: 0.0))
    monkeypatch.setattr(customer_limits, "HELD_MAX", 0)
    path, statuses = next(one for one in RULES if one.endswith("/" + method)), []

    async def abort(code, *details, **trailers):
        statuses.append(code.name)
        raise grpc.aio.AbortError

    async def answer(request, context):
        statuses.append("OK")

    handler = access.Authorize(Mock(Audit)).guarded(grpc.unary_unary_rpc_method_handler(answer), path)
    enter(Principal("token", Grants(scopes), "token"))
    calls = [asyncio.create_task(handler.unary_unary(request, context)) for context in [Mock(abort=AsyncMock(side_effect=abort))] * count]
    await asyncio.sleep(0)
    for call in calls:
        call.cancel()
    await asyncio.gather(*calls, return_exceptions=True)
    return statuses


CUSTOMER, OWN = [Scope(MANAGE, "*", "acme")], GetTenantRequest(destination="d", tenant="acme")


@pytest.mark.parametrize(("scopes", "method", "asked", "status", "passed"), [
    (CUSTOMER, "GetTenant", OWN, "OK", 101),
    ([Scope(READ, "d", "acme")], "GetTenant", OWN, "OK", 101),
    ([*CUSTOMER, Scope(READ, "news")], "GetTenant", OWN, "OK", 101),
    ([*CUSTOMER, Scope(PRODUCE)], "GetTenant", OWN, "OK", 101),
    (CUSTOMER, "GetCaller", None, "OK", 101),
    (CUSTOMER, "ListDeliveryCounts", ListDeliveryCountsRequest(destination="d", tenant="acme"), "OK", 11),
    (CUSTOMER, "GetErasures", GetErasuresRequest(tenant="acme", keys=["k"] * 1000), "OK", 1),
    (CUSTOMER, "GetTenant", GetTenantRequest(destination="d", tenant="rival"), "PERMISSION_DENIED", 101),
    (CUSTOMER, "Erase", EraseRequest(tenant="acme"), "PERMISSION_DENIED", 26),
    (CUSTOMER, "PatchTenants", PatchTenantsRequest(tenants=[{}] * 17), "INVALID_ARGUMENT", 26),
    (CUSTOMER, "Send", SendRequest(), "PERMISSION_DENIED", 26),
    ([Scope(PRODUCE)], "GetTenant", OWN, "PERMISSION_DENIED", 101),
    ([Scope(READ, "d")], "GetTenant", OWN, "OK", 120),
    ([Scope(ADMIN, "d")], "GetTenant", OWN, "OK", 120),
    ([*CUSTOMER, Scope(PRODUCE, "d", "acme")], "Send", SendRequest(), "OK", 120),
    ([Scope(LEASE)], "GetTopology", None, "OK", 120)])
async def test_a_customers_reads_and_refused_calls_wait_for_its_rate(monkeypatch, scopes, method, asked, status, passed):
    """A second's worth passes, and one call on credit. Operators, producers and consumers never wait."""
    assert await ended_at_once(monkeypatch, scopes, method, asked, 120) == [status] * passed


async def test_the_calls_that_wait_are_bounded_in_number_and_size(monkeypatch):
    assert (await ended_at_once(monkeypatch, CUSTOMER, "GetTenant", OWN, 101 + CALLS_MAX + 1))[101:] == ["RESOURCE_EXHAUSTED"]
    large = UpdateTenantsRequest(tenants=[{"filter": "x" * (4 << 20)}])
    assert await ended_at_once(monkeypatch, CUSTOMER, "UpdateTenants", large, 7) == [*["PERMISSION_DENIED"] * 2, "RESOURCE_EXHAUSTED"]


def test_filters_and_subscriptions_cost_more():
    many = PatchTenantsRequest(tenants=[{"subscriptions": {f"tool-{i}": {} for i in range(99)}}])
    assert cost_of_change(SMALL) == 1 and cost_of_change(many) >= 25
    assert cost_of_change(PatchTenantsRequest(tenants=[{"filter": "x" * 4096}])) > 64
    assert cost_of_change(PatchTenantsRequest(tenants=[{"subscriptions": {"a": {"filter": "true"}}}])) > 10  # stored ones are compiled, too
    assert cost_of_change(PatchTenantsRequest(tenants=[{"http": {"oauth2": {"parameters": {str(i): "x" for i in range(128)}}}}])) > 16


@pytest.mark.parametrize("tenants", [[{}] * 17, [{"subscriptions": {str(i): {"http": {}} for i in range(16)}}],
                                     [{"name": "x" * 70_000}], [{"subscriptions": {name: {"filter": "x" * 3000} for name in "ab"}}]])
def test_a_large_call_is_refused(tenants):
    with pytest.raises(RequestError, match="make several calls"):
        cost_of_change(PatchTenantsRequest(tenants=tenants))


async def test_a_customer_who_reloads_cannot_have_links_made_without_end(monkeypatch):
    """The company's backend makes them all with one token, whose other customers must not wait."""
    monkeypatch.setattr(access, "Pace", partial(Pace, clock=lambda: 0.0))
    authorize = access.Authorize(Mock(Audit))
    enter(Principal("backend", Grants([Scope(ADMIN)]), "backend"))
    calls = [asyncio.create_task(authorize._admit("/spillway.v1.AdminService/CreatePortalLink", CreatePortalLinkRequest(tenant=tenant),
                                                  AsyncExitStack())) for tenant in ["noisy"] * 20 + ["quiet"]]
    await asyncio.sleep(0)
    assert [call.done() for call in calls] == [True] * 11 + [False] * 9 + [True]
    for call in calls:
        call.cancel()
    await asyncio.wait(calls)
