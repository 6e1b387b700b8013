"""Tests that an update of a destination or route removes a protection only if it names it."""

from __future__ import annotations

import re

import pytest
from spillway.broker.services.admin import route_removals
from spillway.contract.http.rotation import new_signing_secret
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.signing_pb2 import RotateSigningSecretRequest

from tests.unit.broker.node_world import Refused

URL = {"url": "https://receiver.example/"}
SECRET = new_signing_secret()
LOGIN = {"token_url": "https://login.example/", "client_id": "me", "client_secret": "hush"}
WAREHOUSE = {"warehouse": "postgres", "url_per_tenant": True}


async def update(world, remove=(), **fields):
    """Stores a destination, after checking that a dry run agrees."""
    given = {"name": "x", **fields}
    trial = pb.ValidateDefinitionsRequest(destinations=[given], remove={"x": {"paths": remove}})
    request = pb.UpdateDestinationRequest(destination=given, allow_missing=True, remove=remove)
    return (await _tried_first(world, trial, "UpdateDestination", request)).destination


async def route(world, *targets, remove=()):
    """Stores a route, after checking that a dry run agrees."""
    given = {"source": "s", "targets": targets}
    trial = pb.ValidateDefinitionsRequest(routes=[given], remove={"s": {"paths": remove}})
    request = pb.UpdateRouteRequest(route=given, allow_missing=True, remove=remove)
    await _tried_first(world, trial, "UpdateRoute", request)


async def _tried_first(world, trial, method, request):
    (verdict,) = (await world.admin("ValidateDefinitions", trial)).verdicts
    try:
        response = await world.admin(method, request)
    except Refused as refusal:
        assert verdict.code and verdict.message in str(refusal)
        raise
    assert not verdict.code
    return response


def naming(path):
    return pytest.raises(Refused, match=rf"would remove .*\(--remove {re.escape(path)}\)")


@pytest.mark.parametrize(
    ("path", "before", "after"),
    [
        ("http.drop_fields", {"drop_fields": ["a", "b"]}, {"drop_fields": ["a"]}),
        ("http.drop_fields", {"drop_fields": ["a"]}, {"hash_fields": ["a"]}),
        ("http.hash_fields", {"hash_fields": ["a"]}, {}),
        ("http.signing_secrets", {"signing_secrets": [SECRET]}, {}),
        ("http.signature", {"signature": {"header": "X-Sig"}}, {}),
        ("http.headers.X-Key", {"headers": {"X-Key": "k", "A": "b"}}, {"headers": {"a": "c"}}),
        ("http.values.key", {"values": {"key": "k"}}, {}),
        ("http.oauth2", {"oauth2": LOGIN}, {}),
        ("http.svix_headers", {"svix_headers": True}, {}),
        ("http.mapping.filter", {"mapping": {"filter": "true"}}, {}),
        ("http.mapping.body", {"mapping": {"body": "{}"}}, {}),
        ("http.omit_message_headers", {"omit_message_headers": True}, {}),
        ("http.withhold_from_tenants", {"withhold_from_tenants": ["private_addresses"]}, {}),
        ("http.warehouse_routes", {"warehouse_routes": ["s"]}, {}),
        ("http.warehouse_filter", {"warehouse_filter": "true"}, {}),
    ],
)
async def test_a_setting_of_the_target_goes_only_by_name(leader, path, before, after):
    base = WAREHOUSE if "warehouse" in path else URL
    await update(leader, http=base | before)
    await update(leader, http=base | before)
    with naming(path):
        await update(leader, ["http.other", path[:-1]], http=base | after)
    await update(leader, [path], http=base | after)


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("consent_categories", ["ads"]),
        ("segment_names", ["Ads"]),
        ("segment_all", "obey"),
        ("needs", {"values.key": {"label": "Key"}}),
        ("keep_delivered", {"seconds": 60}),
    ],
)
async def test_a_setting_of_the_policy_goes_only_by_name(leader, path, value):
    await update(leader, policy={path: value}, http=URL)
    with naming(path):
        await update(leader, http=URL)
    await update(leader, [path], http=URL)


async def test_the_mark_of_a_host_goes_only_by_name(leader):
    """An older command line drops it from a destination in which it changes something else."""
    plain, path = {"label": "Domain", "secret": False}, "needs.values.domain.host"
    await update(leader, policy={"needs": {"values.domain": plain | {"host": True}}}, http=URL)
    with naming(path):
        await update(leader, policy={"needs": {"values.domain": plain}}, http=URL)
    await update(leader, [path], policy={"needs": {"values.domain": plain}}, http=URL)


async def test_a_header_may_be_left_out_for_another_receiver_but_not_in_a_move(leader):
    await update(leader, http=URL | {"headers": {"X-Key": "k"}})
    other = {"url": "https://other.example/"}
    with naming("http.headers.X-Key"):
        await update(leader, http=other, move_credentials=True)
    await update(leader, http=other)


async def test_hiding_more_removes_nothing(leader):
    await update(leader, http=URL | {"hash_fields": ["a"], "drop_fields": ["b.c;b.d"]})
    await update(leader, http=URL | {"drop_fields": ["b.d", "b.c", "a", "e"]})


async def test_http_goes_only_by_name_while_tenants_have_urls(leader):
    await update(leader, http={"url_per_tenant": True})
    await leader.admin(
        "UpdateTenants",
        pb.UpdateTenantsRequest(destination="x", tenants=[{"name": "t", "http": URL}]),
    )
    with naming("http"):
        await update(leader)
    await update(leader, ["http"])


@pytest.mark.parametrize("overlap", [0, 60])
async def test_a_rotation_is_not_undone(leader, overlap):
    await update(leader, http=URL | {"signing_secrets": [SECRET]})
    rotation = RotateSigningSecretRequest(destination="x", overlap={"seconds": overlap})
    new = (await leader.admin("RotateSigningSecret", rotation)).signing_secret
    for secrets in [[SECRET], [SECRET, new], [new]] if overlap else [[SECRET]]:
        with naming("http.signing_secrets"):
            await update(leader, http=URL | {"signing_secrets": secrets})
    leader.now += 61_000
    await update(leader, http=URL | {"signing_secrets": [new]})


OFFERED = {"destination": "x", "by_subscription": True}
ALWAYS = {"destination": "d"}


@pytest.fixture
async def offered(leader):
    await update(leader, policy={"tenant_endpoints_max": 2}, http=URL)
    await route(leader, ALWAYS, OFFERED)
    return leader


async def test_a_new_key_of_the_destination_reaches_no_tenants_host_unasked(leader):
    needs = {"values.host": {"host": True, "secret": False}, "values.key": {"secret": True}}
    await update(leader, http=URL, policy={"needs": needs})
    tenants = [{"name": "t", "http": {"values": {"host": "own.example"}}}]
    await leader.admin("UpdateTenants", pb.UpdateTenantsRequest(destination="x", tenants=tenants))

    keyed = {"http": URL | {"values": {"key": "hush"}}, "policy": {"needs": needs}}
    with pytest.raises(Refused, match=r"adds values\.key.*values\.host"):
        await update(leader, **keyed)
    await update(leader, move_credentials=True, **keyed)
    await update(leader, **keyed)


async def subscribe(world, tenant, subscriptions):
    tenants = [{"name": tenant, "subscriptions": subscriptions}]
    await world.admin("UpdateTenants", pb.UpdateTenantsRequest(destination="s", tenants=tenants))


@pytest.mark.parametrize(
    "subscription", [{"x": {}}, {"x": {"disabled": True}}, {"x#2": {"http": URL}}]
)
async def test_a_target_with_subscribers_goes_only_by_name(offered, subscription):
    await route(offered, ALWAYS)
    await route(offered, ALWAYS, OFFERED)
    await subscribe(offered, "t", subscription)
    with naming("targets.x"):
        await route(offered, ALWAYS)
    await route(offered, ALWAYS, remove=["targets.x"])


async def test_subscribers_are_assumed_among_tenants_too_many_to_read(offered, monkeypatch):
    monkeypatch.setattr(route_removals, "PAGE_SIZE", 1)
    monkeypatch.setattr(route_removals, "TENANTS_READ_MAX", 1)
    other = {"destination": "d", "by_subscription": True}
    await route(offered, other, OFFERED)
    for tenant in "tuv":
        await subscribe(offered, tenant, {"d": {}})
    with naming("targets.x"):
        await route(offered, other)


@pytest.mark.parametrize("field", ["filter", "by_subscription"])
async def test_a_target_gets_more_messages_only_by_name(offered, field):
    target = OFFERED | {"filter": "true"}
    await route(offered, target)
    del target[field]
    with naming(f"targets.x.{field}"):
        await route(offered, target)
    await route(offered, target, remove=[f"targets.x.{field}"])


async def test_an_archive_leaves_a_route_only_by_name(leader):
    await update(leader, policy={"ordering": "ORDERING_UNORDERED"})
    await route(leader, ALWAYS, {"destination": "x"})
    with naming("targets.x"):
        await route(leader, ALWAYS)
    await route(leader, ALWAYS, remove=["targets.x"])
