"""Tests who may change the fields to drop or hash, and that the key for hashes stays the same."""

from __future__ import annotations

import io

import pytest
from spillway.broker.core.queue_names import encode_subject
from spillway.cli.input.tenant_file import tenants_in
from spillway.client import InvalidArgument, Tenant
from spillway.client.files.field_texts import with_texts
from spillway.contract.http.fields import HIDDEN, RULE_LISTS
from spillway.contract.http.inheritance import effective
from spillway.contract.http.sealed import HASH_KEY, Owner, is_sealed
from spillway.contract.http.secrets import SEALED
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Endpoint

from tests.protections import ALL_PROTECTIONS
from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.admin.test_customer_parts import OWN, manage, patch
from tests.unit.broker.services.admin.test_secrets import KEY, OWNERS, URL, get, put, use_key

HASHING = {"url": URL, "hash_fields": ["userId"]}
each_list = pytest.mark.parametrize("name", RULE_LISTS)


async def per_tenant(world, **http):
    destination = {
        "name": "d",
        "policy": {"tenant_endpoints_max": 2},
        "http": {"url_per_tenant": True, **http},
    }
    await world.admin(
        "UpdateDestination",
        pb.UpdateDestinationRequest(destination=destination, remove=ALL_PROTECTIONS),
    )


def leased(world, tenant):
    return Endpoint.FromString(world.node.settings.of(encode_subject("d", tenant)).endpoint)


@OWNERS
async def test_a_key_is_generated_sealed_and_kept(leader, tenant):
    use_key(leader, KEY)
    assert not (await put(leader, tenant, {"url": URL})).hash_key
    first = await put(leader, tenant, {"url": URL, "drop_fields": ["a"]})
    assert is_sealed(first.hash_key)
    for http in (HASHING, first, {"url": URL}, HASHING | {"hash_key": HIDDEN}):
        assert (await put(leader, tenant, http)).hash_key == first.hash_key
    assert (await put(leader, tenant, HASHING | {"hash_key": "k" * 16})).hash_key != first.hash_key


@pytest.mark.parametrize(("first", "second"), [(None, "t"), ("t", None)])
async def test_rules_at_the_other_level_leave_the_key_alone(leader, first, second):
    key = (await put(leader, first, HASHING)).hash_key
    await put(leader, second, {"url": URL, "hash_fields": ["email", "userId"]})
    target = effective(await get(leader, None), await get(leader, "t")).target
    assert key and target.hash_key == key
    assert sorted(target.hash_fields) == ["email", "userId"]


@OWNERS
@pytest.mark.parametrize(
    "http",
    [
        {"drop_fields": ["a[0]"]},
        {"hash_fields": [""]},
        {"hash_key": "short"},
        {"hash_key": "${a-name-of-some-length}"},
    ],
)
async def test_bad_settings_are_refused_by_name(leader, tenant, http):
    with pytest.raises(Refused, match=f"http.{next(iter(http))}"):
        await put(leader, tenant, {"url": URL} | http)


@each_list
async def test_a_customer_removes_only_its_own_paths(leader, name):
    await patch(leader, http={name: ["ip", "Home Address"]})
    await leader.set_tenant(http={name: ["ip"]})  # the operator takes this one over
    await patch(leader, "http", http={"url": OWN})
    assert getattr(await get(leader, "t"), name) == ["ip", "Home Address"]
    for http in ({}, {name: ["other"], "set_by_customer": [f"{name}.ip"]}):
        with pytest.raises(Refused, match="'ip'"):
            await patch(leader, f"http.{name}", "http.set_by_customer", http=http)

    await put(leader, "t", await get(leader, "t"))
    await patch(leader, f"http.{name}", http={name: ["ip"]})
    assert getattr(await get(leader, "t"), name) == ["ip"]


async def test_a_customer_neither_reads_nor_changes_the_key(leader):
    await patch(leader, http={"hash_fields": ["a"]})
    key = (await get(leader, "t")).hash_key
    with pytest.raises(Refused, match="hash_key"):
        await patch(leader, http={"hash_key": key})
    await patch(leader, "http.hash_key", "http.hash_fields")
    await patch(leader, http={"hash_fields": ["b"], "hash_key": HIDDEN})
    assert (await get(leader, "t")).hash_key == key
    manage("d")
    shown = await get(leader, "t")
    assert (shown.hash_fields, shown.hash_key) == (["b"], HIDDEN)


async def test_an_additional_endpoint_gets_the_rules_of_the_operator_and_the_key(leader):
    use_key(leader, KEY)
    await per_tenant(leader)
    key = (await put(leader, "t", HASHING)).hash_key
    await patch(leader, http={"drop_fields": ["own"]})
    await patch(leader, name="t#2", http={"url": OWN})
    second = leased(leader, "t#2")
    assert (second.hash_fields, second.drop_fields, second.hash_key) == (["userId"], [], key)
    assert SEALED.match(key)["place"] == Owner("d", "t#2").check(HASH_KEY)

    await patch(leader, name="t#2", http={"hash_fields": ["more"]})
    assert (await get(leader, "t#2")).hash_key == key


async def test_the_url_of_a_customer_gets_the_rules_of_its_destination(leader):
    await per_tenant(leader)
    await patch(leader, http={"url": OWN})
    await per_tenant(leader, hash_fields=["a"], omit_message_headers=True)
    target = effective(await get(leader, None), leased(leader, "t")).target
    assert target.hash_fields == ["a"] and target.hash_key and target.omit_message_headers


def test_commas_separate_paths_in_cells_and_options():
    def from_csv(cell):
        (entry,) = tenants_in(io.BytesIO(f'name,http.drop_fields\nt,"{cell}"\n'.encode()))
        return entry.tenant

    text = r"a.b, c\,d,e\ f"
    for tenant in (from_csv(text), with_texts(Tenant("t"), {"http.drop_fields": text})):
        assert tenant.http.drop_fields == ("a.b", r"c\,d", r"e\ f")
    with pytest.raises(InvalidArgument, match="commas"):
        from_csv("traits.first name")
    for cell in ("userId context.ip", "userId;context.ip"):
        assert from_csv(cell).http.drop_fields == (cell,)  # Nodes warn of it, and both are hidden.


@pytest.mark.parametrize("omits", [False, True])
async def test_a_null_that_cannot_remove_our_header_gets_a_warning(leader, omits):
    http = {"mapping": {"headers": '{"Spillway-Key": null}'}}
    destination = {"name": "d", "http": http | {"url": URL, "omit_message_headers": omits}}
    changed = await leader.admin(
        "UpdateDestination", pb.UpdateDestinationRequest(destination=destination)
    )
    request = pb.UpdateTenantsRequest(destination="d", tenants=[{"name": "t", "http": http}])
    (tenant,) = (await leader.admin("UpdateTenants", request)).changes
    for warnings in (changed.warnings, tenant.warnings):
        assert any("Spillway-Key" in text for text in warnings) is not omits


@each_list
@pytest.mark.parametrize("customer", [False, True])
async def test_rules_are_deleted_with_their_tenant_only_on_request(leader, name, customer):
    async def delete(*tenants, **fields):
        request = pb.DeleteTenantsRequest(
            destination="d", tenants=tenants, remove=["http"], **fields
        )
        return (await leader.admin("DeleteTenants", request)).tenants

    await patch(leader, customer=customer, http={name: ["email"]})
    for other in "abcdef":
        await put(leader, other, {"url": URL})
    for tenants in ("t", "abcdeft"):
        with pytest.raises(Refused, match=r"delete_field_rules.*'t'"):
            await delete(*tenants)
    assert getattr(leased(leader, "t"), name) == ["email"]
    assert await delete(*"abcdef") == 6
    assert await delete("t", delete_field_rules=True) == 1


@each_list
@pytest.mark.parametrize("mask", ["*", "http"])
async def test_an_operator_removes_no_rule_by_leaving_its_list_out(leader, name, mask):
    await patch(leader, customer=False, http={name: ["email"]})
    kept = await patch(leader, mask, customer=False)
    assert getattr(leased(leader, "t"), name) == ["email"]
    assert [text.partition(":")[0] for text in kept.warnings] == [f"http.{name}"]
    assert not (await get(leader, "t")).set_by_customer

    await patch(leader, mask, customer=False, etag=kept.etag)
    with pytest.raises(Refused, match=rf"rules that hide email \(http\.{name}\)"):
        await patch(leader, mask, customer=False, http={name: ["ip"]})
    assert getattr(leased(leader, "t"), name) == ["email"]

    await patch(leader, mask, customer=False, remove=[f"http.{name}"])
    assert not getattr(await get(leader, "t"), name)
    await patch(leader, customer=False, http={name: ["email"]})
    assert not (await patch(leader, customer=False, disabled=True)).warnings
    await patch(leader, f"http.{name}", customer=False)
    assert not getattr(await get(leader, "t"), name)


@each_list
@pytest.mark.parametrize("customer", [False, True])
async def test_a_tenants_rules_outlast_a_time_without_http(leader, name, customer):
    await patch(leader, customer=customer, http={name: ["email"]})
    before = await get(leader, "t")
    await leader.change()

    assert bool((await leader.set_tenant()).warnings) is not customer
    await patch(leader, "http")
    await patch(leader, disabled=True)
    assert await get(leader, "t") == before
    exported = [{"name": "t", "http": before, "disabled": True}, {"name": "other"}]
    await leader.admin("UpdateTenants", pb.UpdateTenantsRequest(destination="d", tenants=exported))

    await put(leader, None, {"url": URL})
    assert getattr(leased(leader, "t"), name) == ["email"]


@each_list
async def test_without_http_a_rule_can_be_removed_but_nothing_added(leader, name):
    await put(leader, "t", {name: ["email"]})
    await leader.change()
    for http in ({name: ["email", "ip"]}, {"url": URL}, {"hash_key": "k" * 16}):
        with pytest.raises(Refused, match="url_per_tenant"):
            await put(leader, "t", http)
    await patch(leader, f"http.{name}", customer=False)
    assert not getattr(await get(leader, "t"), name)


@pytest.mark.parametrize("key", ["", "k" * 16])
async def test_rules_that_used_the_destinations_key_have_one_when_http_returns(leader, key):
    await put(leader, None, HASHING)
    await put(leader, "t", {"hash_fields": ["email"]})
    await leader.change()
    await leader.set_tenant()
    http = await put(leader, None, {"url": URL, "hash_key": key})
    target = effective(http, await get(leader, "t")).target
    assert target.hash_fields == ["email"]
    assert target.hash_key and target.hash_key == (key or http.hash_key)


async def test_a_customer_keeps_its_rule_with_a_line_break_when_an_operator_writes_back(leader):
    await patch(leader, http={"drop_fields": ["a.b\nc.d"]})
    await put(leader, "t", await get(leader, "t"))
    await patch(leader, "http.drop_fields")
    assert not (await get(leader, "t")).drop_fields
