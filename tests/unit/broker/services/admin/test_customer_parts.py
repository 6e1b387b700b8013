"""Tests what a customer may change in its tenant, and that its choices stay marked."""

from __future__ import annotations

import grpc
import pytest
from spillway.broker.core.access import MANAGE, Permissions, Scope
from spillway.broker.core.directory import Target
from spillway.broker.core.directory import destination as make_destination
from spillway.broker.core.policy import Policy
from spillway.broker.core.tenant_settings import TenantSettings
from spillway.broker.services.admin.convert import tenant as convert
from spillway.broker.services.admin.convert.aws_roles import AwsRoles
from spillway.broker.services.admin.convert.changed_tenant import TenantEdit, stored_settings
from spillway.broker.services.admin.convert.patches import parse_mask
from spillway.broker.services.admin.convert.sealing import Sealer
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.signing_pb2 import RotateSigningSecretRequest

from tests.golden import golden
from tests.unit.broker.node_world import Refused

OWN, OTHER = "https://acme.example/in", "https://elsewhere.example/in"
LOGIN = {"token_url": "https://acme.example/token", "client_id": "acme", "client_secret": "hush"}
KEY = {"headers": {"X-Key": "hush"}}
REFERRED = {"headers": {"X-Key": "${key}"}, "secrets": {"key": "file:hush"}}
SECRET = "whsec_" + "A" * 32
SIGNED = {"signing_secrets": [SECRET]}
ACCOUNT, RIVAL = ({"headers": {"X-Account": name}} for name in ("acme", "rival"))
VALUE, MAPPED = {"values": {"Key": "hush"}}, {"mapping": {"format": "json"}}
BARE = {"secrets": {"key": "file:hush"}}  # for a mapping or a wrapper
NO_SHARED_URL = {"url": "", "url_per_tenant": True}


async def patch(world, *mask, customer=True, remove=(), move=False, **fields):
    request = pb.PatchTenantsRequest(
        destination="d",
        tenants=[{"name": "t", **fields}],
        update_mask=mask,
        as_customer=customer,
        remove=remove,
        move_credentials=move,
    )
    return (await world.admin("PatchTenants", request)).changes[0]


async def stored(world):
    return (await world.admin("GetTenant", pb.GetTenantRequest(destination="d", tenant="t"))).tenant


async def subscribe(world, *mask, customer=True, **subscriptions):
    await world.admin(
        "PatchTenants",
        pb.PatchTenantsRequest(
            destination="r",
            tenants=[{"name": "t", "subscriptions": subscriptions}],
            update_mask=mask,
            as_customer=customer,
        ),
    )


def manage(*destinations):
    enter(Principal("customer", Permissions([Scope(MANAGE, name, "t") for name in destinations])))


async def marks(world):
    return list((await stored(world)).http.set_by_customer)


async def lend(world, **http):
    await world.admin(
        "UpdateDestination",
        pb.UpdateDestinationRequest(
            destination={
                "name": "d",
                "http": {"url": "https://all.example/", "allow_private_addresses": True, **http},
            }
        ),
    )


@pytest.mark.parametrize(
    ("destination", "operator", "mask", "wanted", "field"),
    [
        # Limits
        ({}, {}, (), {"policy": {"weight": 9}}, "policy"),
        ({}, {}, (), {"policy": {"limit": {}}}, "policy"),
        ({}, {"policy": {"limit": {"leases_max": 1}}}, ("*",), {"http": {"url": OWN}}, "policy"),
        # References, also those that the operator has set
        ({}, {}, (), {"http": REFERRED}, "http.secrets"),
        ({}, {"http": REFERRED}, (), {"http": {"secrets": {"key": "file:other"}}}, "http.secrets"),
        (
            {},
            {"http": REFERRED},
            (),
            {"http": {"headers": {"X-Echo": "${key}"}}},
            'http.headers["x-echo"]',
        ),
        (
            {},
            {"http": REFERRED},
            (),
            {"http": {"url": OWN, "headers": {"X-Key": "${key}"}}},
            'http.headers["x-key"]',
        ),
        (
            {},
            {"http": REFERRED},
            ("http.url", "http.headers"),
            {"http": {"url": OWN + "?${key}"}},
            "http.url",
        ),
        (
            {},
            {"http": REFERRED},
            (),
            {"http": {"signing_secrets": ["${key}"]}},
            "http.signing_secrets",
        ),
        (
            {},
            {"http": REFERRED},
            (),
            {"http": {"values": {"Echo": "${key}"}}},
            'http.values["Echo"]',
        ),
        # Mappings
        ({}, {}, (), {"http": {"mapping": {"body": "values"}}}, "http.mapping"),
        ({}, {}, (), {"http": MAPPED}, "http.mapping"),
        (
            {},
            {"http": MAPPED},
            ("disabled",),
            {"http": {"mapping": {"body": "guess"}}},
            "http.mapping",
        ),
        ({}, {"http": MAPPED}, ("http.mapping.format",), {}, "http.mapping"),
        (NO_SHARED_URL, {"http": MAPPED}, ("http",), {"http": {"url": OWN}}, "http.mapping"),
        # The operator's values
        (VALUE, {}, (), {"http": {"values": {"Key": "mine"}}}, 'http.values["Key"]'),
        (BARE, {}, (), {"http": {"values": {"key": "mine"}}}, 'http.values["key"]'),
        ({}, {"http": VALUE}, (), {"http": {"values": {"Key": "mine"}}}, 'http.values["Key"]'),
        ({}, {"http": VALUE}, (), {"http": VALUE}, 'http.values["Key"]'),
        ({}, {"http": VALUE}, ("http.values",), {}, 'http.values["Key"]'),
        (NO_SHARED_URL, {"http": VALUE}, (), {"http": {"url": OWN}}, 'http.values["Key"]'),
        ({}, {"http": BARE}, (), {"http": {"values": {"key": "mine"}}}, 'http.secrets["key"]'),
        ({}, {"http": BARE}, ("http.secrets",), {}, 'http.secrets["key"]'),
        (NO_SHARED_URL, {"http": BARE}, (), {"http": {"url": OWN, **BARE}}, 'http.secrets["key"]'),
        # Private addresses
        ({}, {}, (), {"http": {"url": "http://localhost/"}}, "http.url"),
        (
            {},
            {},
            (),
            {"http": {"oauth2": {**LOGIN, "token_url": "http://127.1/"}}},
            "http.oauth2.token_url",
        ),
        # Moving the operator's credentials
        ({}, {"http": KEY}, (), {"http": {"url": OWN}}, 'http.headers["x-key"]'),
        ({}, {"http": {"oauth2": LOGIN}}, (), {"http": {"url": OWN}}, "http.oauth2"),
        (
            {},
            {"http": {"oauth2": LOGIN}},
            (),
            {"http": {"oauth2": {"refresh_token": "mine"}}},
            "http.oauth2",
        ),
        (
            {},
            {"http": {"oauth2": LOGIN}},
            (),
            {"http": {"oauth2": {"token_url": OTHER, "client_id": "acme"}}},
            "http.oauth2",
        ),
        (
            {},
            {"http": {"url": OWN, **KEY, "set_by_customer": ["url"]}},
            (),
            {"http": {"url": OWN + "/2"}},
            'http.headers["x-key"]',
        ),
        # Using them for another account
        (
            {},
            {"http": {"headers": {"X-Key": "hush", "X-Account": "acme"}}},
            (),
            {"http": RIVAL},
            'http.headers["x-account"]',
        ),
        (
            {"url": OTHER + "?key=hush"},
            {"http": ACCOUNT},
            (),
            {"http": RIVAL},
            'http.headers["x-account"]',
        ),
        (
            {"url": OTHER + "?key=hush"},
            {"http": ACCOUNT},
            ("http",),
            {"http": {"url": OWN}},
            'http.headers["x-account"]',
        ),
        (
            NO_SHARED_URL,
            {"http": {"url": "https://me:hush@tool.example/", **ACCOUNT}},
            (),
            {"http": RIVAL},
            'http.headers["x-account"]',
        ),
        (
            KEY,
            {"http": {"headers": {"X-Account": "acme"}}},
            ("http",),
            {"http": {"url": OWN}},
            'http.headers["x-account"]',
        ),
        (
            {},
            {},
            (),
            {"http": {"headers": {"Spillway_Tenant": "rival"}}},
            'http.headers["spillway_tenant"]',
        ),
        (
            {},
            {},
            (),
            {"http": {"headers": {"Content_Length": "1"}}},
            'http.headers["content_length"]',
        ),
        # Leaving the operator's URL for the shared one, at once or by way of its own
        (KEY, {"http": {"url": OTHER, **ACCOUNT}}, ("http.url",), {}, "http.url"),
        (KEY, {"http": {"url": OTHER}}, (), {"http": {"url": OWN}}, "http.url"),
        (NO_SHARED_URL, {"http": {"url": OTHER}}, ("http.url",), {}, "http.url"),
        # Signatures at the operator's URLs
        (SIGNED, {}, (), {"http": SIGNED}, "http.signing_secrets"),
        ({}, {"http": SIGNED}, ("http.signing_secrets",), {}, "http.signing_secrets"),
        ({}, {"http": SIGNED}, (), {"http": {"url": OWN}}, "http.signing_secrets"),
        (
            {},
            {"http": {"url": OWN, **SIGNED, "set_by_customer": ["url"]}},
            ("http",),
            {"http": SIGNED},
            "http.signing_secrets",
        ),
        (
            {},
            {"http": {"url": OTHER, **SIGNED}},
            ("http.signing_secrets",),
            {},
            "http.signing_secrets",
        ),
        # Overriding them
        (KEY, {}, (), {"http": {"headers": {"x_key": "mine"}}}, 'http.headers["x_key"]'),
        (
            {"oauth2": LOGIN},
            {},
            (),
            {"http": {"headers": {"Authorization": "mine"}}},
            'http.headers["authorization"]',
        ),
        (
            {"headers": {"Authorization": "hush"}},
            {},
            (),
            {"http": {"oauth2": {"token_url": OTHER, "client_id": "a"}}},
            "http.oauth2",
        ),
        ({}, {}, (), {"http": {"tls": {"ca": "-----BEGIN CERTIFICATE-----"}}}, "http.tls"),
    ],
)
async def test_what_is_the_operators_is_refused(leader, destination, operator, mask, wanted, field):
    """The error names the field and no secret, and nothing changes."""
    await lend(leader, **destination)
    await leader.set_tenant(**operator)
    before = await stored(leader)
    with pytest.raises(Refused) as refused:
        await patch(leader, *mask, move=True, **wanted)
    assert (
        refused.value.code is grpc.StatusCode.PERMISSION_DENIED
        and refused.value.details.startswith(f"tenants[0].{field}: ")
    )
    assert "hush" not in refused.value.details and await stored(leader) == before


@pytest.mark.parametrize(
    "http", [NO_SHARED_URL, {"url": "https://{account}/in"}], ids=["url_per_tenant", "account"]
)
async def test_no_tenant_chooses_the_host_of_a_relay(leader, http):
    """Requests to it would bypass the egress proxy."""
    with pytest.raises(Refused, match=r"http\.relay: needs one host"):
        await lend(leader, relay=True, **http)


async def test_a_customer_runs_its_integration(leader):
    """It keeps its limits, and no warning tells it what the destination has."""
    await lend(leader, headers={"X-Operator": "hush"}, signing_secrets=[SECRET])
    await leader.set_tenant(policy={"weight": 2})
    assert not (
        await patch(leader, http={"headers": {"X-Key": "1"}, "oauth2": LOGIN}, filter='key != "a"')
    ).warnings
    assert await marks(leader) == ["headers.x-key", "oauth2"]
    assert not (
        await patch(
            leader, http={"url": OWN, "headers": {"X-Operator": "mine"}}, disabled=True, move=True
        )
    ).warnings
    unsigned = (await patch(leader, "http.signing_secrets")).warnings[-1]
    assert "signed only with" in golden(unsigned)
    await patch(
        leader,
        "http.oauth2.token_url",
        "http.headers.X-Key",
        "http.signing_secrets",
        "disabled",
        http={
            "oauth2": {"token_url": OTHER},
            "signing_secrets": [SECRET],
            "set_by_customer": ["tls"],
        },
        move=True,
    )
    now = await stored(leader)
    assert now == pb.Tenant(
        name="t",
        etag=now.etag,
        policy={"weight": 2},
        filter='key != "a"',
        http={
            "url": OWN,
            "headers": {"X-Operator": "mine"},
            "oauth2": {**LOGIN, "token_url": OTHER},
            "signing_secrets": [SECRET],
            "set_by_customer": ["headers.x-operator", "oauth2", "url"],
        },
    )
    await patch(leader, "http", remove=["http.url"])
    assert not (await stored(leader)).HasField("http")


async def test_a_customer_takes_over_by_replacing_all_that_the_operator_set(leader):
    """References that nothing uses go with it."""
    await lend(leader, **NO_SHARED_URL)
    await leader.set_tenant(http={"url": OTHER, **REFERRED})
    await patch(leader, disabled=True, http={"signing_secrets": [SECRET]})
    assert await marks(leader) == [] and (await stored(leader)).http.secrets
    await patch(leader, http={"url": OWN, "headers": {"X-Key": "mine"}})
    assert (
        await marks(leader) == ["headers.x-key", "url"] and not (await stored(leader)).http.secrets
    )


async def test_a_customer_adds_values_beside_the_operators(leader):
    """The operator's mapping and its reference stay. With its own URL, the customer's value takes
    the place of the reference."""
    await lend(leader, **NO_SHARED_URL, **VALUE)
    await leader.set_tenant(
        http={**BARE, **MAPPED, "values": {"Given": "1"}, "set_by_customer": ["values.Given"]}
    )
    await patch(leader, http={"values": {"Given": "2", "mine": "3"}})
    assert (
        await marks(leader) == ["values.Given", "values.mine"]
        and "key" in (await stored(leader)).http.secrets
    )
    await patch(leader, http={"url": OWN, "values": {"key": "4", "Key": "5"}})
    now = (await stored(leader)).http
    assert (
        now.values == {"Given": "2", "mine": "3", "key": "4", "Key": "5"}
        and "key" not in now.secrets
        and now.mapping.format
    )


async def test_marks_outlast_an_operator_who_does_not_know_them(leader):
    """A URL stays a customer's while it has the same host, and a header while it has the same
    value."""
    await patch(leader, http={"url": OWN, "headers": {"A": "1", "B": "1"}, "oauth2": LOGIN})
    await leader.set_tenant(
        http={"url": OWN + "/2", "headers": {"a": "1", "B": "2"}, "oauth2": LOGIN},
        policy={"weight": 2},
    )
    assert await marks(leader) == ["headers.a", "oauth2", "url"]
    await patch(leader, customer=False, http={"url": OTHER}, move=True)
    assert await marks(leader) == ["headers.a", "oauth2"]


async def test_an_operator_hands_a_part_over(leader):
    await lend(leader, **KEY)
    await leader.set_tenant(
        http={"headers": {"X-Account": "1"}, "set_by_customer": ["headers.X-Account", "url"]}
    )
    await patch(leader, http={"headers": {"X-Account": "2"}})
    assert await marks(leader) == ["headers.x-account"]
    with pytest.raises(Refused, match=r"set_by_customer\[0\]: 'all' is not"):
        await leader.set_tenant(http={"set_by_customer": ["all"]})


def test_a_customer_switches_on_what_a_policy_has_disabled():
    """Why and when it was disabled are no fields of the operator's that the customer would
    change."""
    old = TenantSettings(2, disabled=True, disabled_ms=1000, disabled_reason="dead")
    item = TenantEdit("tenant", make_destination("d", Policy()), pb.Tenant(name="t"))
    for mask in "disabled", "*":
        new = stored_settings(
            Sealer("", AwsRoles(None)),
            item,
            pb.PatchTenantsRequest(as_customer=True, remove=["disabled"]),
            parse_mask([mask]),
            old,
        )
        assert not new.disabled


async def test_a_customer_replaces_its_own_key_at_a_shared_url(leader):
    await lend(leader, **KEY, **SIGNED)
    await leader.set_tenant(http={**ACCOUNT, **SIGNED})
    for key in "12":
        await patch(leader, http={"headers": {"X-Api-Key": key}})
    assert (await stored(leader)).http.headers == {"X-Account": "acme", "X-Api-Key": "2"}


async def test_a_login_that_an_operator_replaces_is_the_operators(leader):
    await patch(leader, http={"oauth2": LOGIN})
    await patch(
        leader, customer=False, http={"oauth2": {"client_id": "operator", "client_secret": "other"}}
    )
    assert await marks(leader) == []
    with pytest.raises(Refused, match="oauth2: was set by an operator"):
        await patch(leader, http={"oauth2": {"token_url": OTHER}})


async def test_a_host_with_a_nul_is_invalid(leader):
    with pytest.raises(Refused, match=r"INVALID_ARGUMENT: tenants\[0\].http.url"):
        await patch(leader, http={"url": "https://a\0b.example/"})


async def test_a_further_endpoint_needs_a_url_unless_an_operator_made_it(leader):
    """At the shared URL it would lack the headers that the operator has set for its owner."""
    await leader.change(http={"url": OTHER}, policy={"tenant_endpoints_max": 3})
    leader.route("r", Target("d", by_subscription=True))
    await subscribe(leader, **{"d#2": {"disabled": True}})
    await subscribe(leader, **{"d#3": {"http": {"url": OWN}}})
    for call in (
        lambda: patch(leader, name="t#2", http=RIVAL),
        lambda: subscribe(leader, **{"d#2": {}}),
        lambda: subscribe(leader, "subscriptions.d#2.disabled"),
        lambda: patch(leader, "http.url", name="t#3", remove=["http.url"]),
    ):
        with pytest.raises(Refused, match="needs its own URL"):
            await call()
    await leader.set_tenant("t#2", http=ACCOUNT)
    await subscribe(leader, **{"d#2": {"http": KEY}})


async def test_a_customer_rotates_no_secret_at_the_shared_url(leader):
    """The refusal leaves the destination as it was. At a URL of the tenant's, the operator's parts
    stay the operator's."""
    request, before = (
        RotateSigningSecretRequest(destination="d", tenant="t"),
        leader.node.meta.directory.destinations["d"],
    )
    manage("d")
    with pytest.raises(Refused, match=r"PERMISSION_DENIED: tenant.http.signing_secrets"):
        await leader.admin("RotateSigningSecret", request)
    assert leader.node.meta.directory.destinations["d"] == before

    enter(Principal("operator"))
    await leader.set_tenant(http={"url": OTHER, **ACCOUNT, **SIGNED})
    manage("d")
    made = await leader.admin("RotateSigningSecret", request)
    enter(Principal("operator"))
    assert (await stored(leader)).http.signing_secrets == [
        made.signing_secret,
        SECRET,
    ] and await marks(leader) == []


async def test_a_refused_rotation_adds_no_traits(leader):
    with pytest.raises(Refused, match="has no settings here yet"):
        await leader.admin(
            "RotateSigningSecret",
            RotateSigningSecretRequest(destination="d", tenant="t", existing_only=True),
        )
    assert not leader.node.meta.directory.destinations["d"].traits


@pytest.mark.parametrize("wanted", [{"private": {}}, {}])
async def test_scopes_are_checked_on_the_current_route(leader, monkeypatch, wanted):
    """This node has not heard of the target "private" yet."""

    async def current_route(self, source):
        leader.route(
            "r", Target("d", by_subscription=True), Target("private", by_subscription=True)
        )
        return leader.node.meta.directory.routes[source]

    leader.know("private")
    leader.route("r", Target("d", by_subscription=True))
    monkeypatch.setattr(MetaLeader, "current_route", current_route)
    manage("r", "d")
    with pytest.raises(Refused, match="cannot replace all subscriptions"):
        await subscribe(leader, "subscriptions", **wanted)


async def test_a_change_without_a_new_filter_compiles_none(leader, monkeypatch):
    leader.route("r", Target("d", by_subscription=True))
    await subscribe(leader, d={"filter": 'key != "a"'})
    await patch(leader, filter='key != "a"')
    monkeypatch.setattr(convert, "compile_filter", None)
    await subscribe(leader, d={"disabled": True})
    await patch(leader, disabled=True)


async def test_a_customer_describes_an_endpoint_whoever_chose_its_url(leader):
    await lend(leader, **NO_SHARED_URL)
    await patch(leader, customer=False, http={"url": OWN, **KEY})
    change = await patch(leader, http={"description": "Bestellungen für Zoë"})
    assert change.differences == ["http.description: default -> Bestellungen für Zoë"]
    http = (await stored(leader)).http
    assert (http.description, http.url) == ("Bestellungen für Zoë", OWN)
    assert not (http.set_by_customer or http.secrets)

    with pytest.raises(Refused, match=r"http\.description: has more than 1024 bytes"):
        await patch(leader, http={"description": "ü" * 513})
