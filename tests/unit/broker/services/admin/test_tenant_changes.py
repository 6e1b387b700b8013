"""Tests PatchTenants: masks, etags, and changes that meet."""

from __future__ import annotations

import asyncio

import grpc
import pytest
from spillway.broker.serving import admin_service
from spillway.v1 import admin_service_pb2 as pb

from tests.protections import WHOLE_TENANT
from tests.unit.broker.node_world import Context, Refused
from tests.unit.broker.several_nodes import finish

SECRET = "whsec_" + "A" * 32
LOGIN = {"token_url": "https://own.example/token", "client_id": "me", "client_secret": "one"}
HTTP = {
    "url": "https://own.example/",
    "signing_secrets": [SECRET],
    "headers": {"X-Key": "k", "X.Dot": "d"},
    "oauth2": LOGIN,
}
POLICY = {"weight": 2, "limit": {"messages_per_second": 5, "leases_max": 3}}
FULL = {"http": HTTP, "policy": POLICY, "disabled": True, "filter": "key == 'k'"}


async def patch(world, *mask, name="t", **fields):
    request = pb.PatchTenantsRequest(
        destination="d", tenants=[{"name": name, **fields}], update_mask=mask, remove=WHOLE_TENANT
    )
    return (await world.admin("PatchTenants", request)).changes[0]


async def stored(world, name="t"):
    return (
        await world.admin("GetTenant", pb.GetTenantRequest(destination="d", tenant=name))
    ).tenant


@pytest.mark.parametrize(
    ("mask", "given", "changed"),
    [
        (
            (),
            {"http": {"url": "https://own.example/new"}},
            {"http": {**HTTP, "url": "https://own.example/new"}},
        ),
        ((), {"http": {}, "policy": {}}, {}),
        (
            (),
            {"http": {"headers": {"x-key": "n"}}},
            {"http": {**HTTP, "headers": {"x-key": "n", "X.Dot": "d"}}},
        ),
        (
            (),
            {"http": {"oauth2": {"client_secret": "two"}}},
            {"http": {**HTTP, "oauth2": {**LOGIN, "client_secret": "two"}}},
        ),
        (
            (),
            {"http": {"signing_secrets": [SECRET + "BBBB"]}},
            {"http": {**HTTP, "signing_secrets": [SECRET + "BBBB"]}},
        ),
        ((), {"policy": {"limit": {}}}, {"policy": {"weight": 2, "limit": {}}}),
        (("disabled",), {"filter": "false"}, {"disabled": False}),
        (("http.headers.X.Dot",), {}, {"http": {**HTTP, "headers": {"X-Key": "k"}}}),
        (
            ("http.headers",),
            {"http": {"headers": {"A": "b"}}},
            {"http": {**HTTP, "headers": {"A": "b"}}},
        ),
        (("http.oauth2", "http.tls.ca"), {}, {"http": {**HTTP, "oauth2": None}}),
        (
            ("policy.limit.leases_max", "policy.retention.age_max"),
            {},
            {"policy": {"weight": 2, "limit": {"messages_per_second": 5}}},
        ),
        (("policy", "http"), {}, {"policy": None, "http": None}),
        (
            ("*",),
            {"filter": "false"},
            {"policy": None, "http": None, "disabled": False, "filter": "false"},
        ),
    ],
)
async def test_only_the_fields_of_the_mask_change(leader, mask, given, changed):
    before = await leader.set_tenant(**FULL)
    change = await patch(leader, *mask, **given)
    assert await stored(leader) == pb.Tenant(name="t", etag=change.etag, **{**FULL, **changed})
    assert (change.etag != before.etag) == bool(change.differences) == bool(changed)


@pytest.mark.parametrize(
    ("path", "remedy"),
    [
        ("url", "use http, policy"),
        ("http.uri", "use http.url, "),
        ("name", "use http"),
        ("etag", "use http"),
        ("", "use http"),
        ("http.url.x", "use http.url"),
        ("http.signing_secrets.0", "use http.signing_secrets"),
        ("http.", "use http.url"),
    ],
)
async def test_a_wrong_path_is_refused_with_the_right_ones(leader, path, remedy):
    with pytest.raises(Refused) as refused:
        await patch(leader, "disabled", path, disabled=True)
    assert refused.value.details.startswith("update_mask[1]: ") and remedy in refused.value.details
    assert await stored(leader) == pb.Tenant()


async def test_a_stale_etag_changes_no_tenant_of_the_call(leader):
    etags = [(await leader.set_tenant(f"t{i}", http=HTTP)).etag for i in range(8)]
    await patch(leader, name="t7", etag=etags[7], filter="false")
    request = pb.PatchTenantsRequest(
        destination="d",
        tenants=[{"name": f"t{i}", "etag": etags[i], "disabled": True} for i in range(8)],
    )
    with pytest.raises(Refused, match=r"tenants\[7\]\.etag") as refused:
        await leader.admin("PatchTenants", request)
    assert refused.value.code is grpc.StatusCode.ABORTED and not any(
        [(await stored(leader, f"t{i}")).disabled for i in range(8)]
    )

    # Released programs send back what they have read.
    await leader.set_tenant("t7", etag=etags[7], disabled=True)
    await leader.admin(
        "DeleteTenants", pb.DeleteTenantsRequest(destination="d", tenants=["t0"], remove=["http"])
    )
    with pytest.raises(Refused, match="is not current"):
        await patch(leader, name="t0", etag=etags[0], disabled=True)


async def test_a_patch_that_makes_a_stored_tenant_invalid_changes_no_tenant_of_the_call(leader):
    await leader.set_tenant("t7", http=HTTP)
    tenants = [{"name": f"t{i}", "http": {"headers": {"Authorization": "x"}}} for i in range(8)]
    with pytest.raises(Refused, match=r"tenants\[7\]\.http\.oauth2"):
        await leader.admin("PatchTenants", pb.PatchTenantsRequest(destination="d", tenants=tenants))
    assert [await stored(leader, f"t{i}") for i in range(7)] == [pb.Tenant()] * 7


async def test_changes_that_meet_all_count_and_only_one_wins_an_etag(leader):
    await leader.set_tenant(http={"url": HTTP["url"]})
    await asyncio.gather(*(patch(leader, http={"headers": {f"H{i}": "v"}}) for i in range(20)))
    tenant = await stored(leader)
    assert len(tenant.http.headers) == 20
    results = await asyncio.gather(
        *(patch(leader, etag=tenant.etag, filter=f"key == '{i}'") for i in range(5)),
        return_exceptions=True,
    )
    (winner,) = (i for i, one in enumerate(results) if not isinstance(one, Refused))
    assert (await stored(leader)).filter == f"key == '{winner}'"


async def test_clients_cannot_name_other_places(leader):
    with pytest.raises(Refused, match="places: "):
        await leader.admin(
            "PatchTenants",
            pb.PatchTenantsRequest(
                destination="x", tenants=[{"name": "t"}], places=[{"destination": "d"}]
            ),
        )


async def test_another_node_names_the_destination_of_each_tenant(leader):
    request = pb.PatchTenantsRequest(
        tenants=[{"name": "t", "disabled": True}],
        places=[{"destination": "d", "field": "tenants[0]"}],
    )
    await finish(leader, admin_service(leader.node, peer=True).PatchTenants(request, Context()))
    assert (await stored(leader)).disabled
