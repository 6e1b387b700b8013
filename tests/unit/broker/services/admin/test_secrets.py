"""Tests on one node how secrets are sealed, and how signing secrets are rotated."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import force_setattr
from spillway.contract.http.rotation import INHERITED, end_seconds, new_signing_secret
from spillway.contract.http.seal_keys import new_key
from spillway.contract.http.sealed import Owner, signing_secret_id
from spillway.contract.limits import HTTP_HEADERS_BYTES_MAX
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.signing_pb2 import RotateSigningSecretRequest

from tests.golden import golden
from tests.marked_secrets import MARKED, MARKER
from tests.protections import ALL_PROTECTIONS
from tests.unit.broker.node_world import Refused

KEY, OTHER = new_key()[1], new_key()[1]
URL, DAY = "https://all.example/", 86_400
FIRST = new_signing_secret()
OWNERS = pytest.mark.parametrize("tenant", [None, "t"])


def use_key(world, key):
    """As after a restart with another setting."""
    force_setattr(world.node.context.config, "seal_public_key", key.text)


async def put(world, tenant, http):
    if tenant is None:
        await world.admin(
            "UpdateDestination",
            pb.UpdateDestinationRequest(
                destination={"name": "d", "http": http, "move_credentials": True},
                remove=ALL_PROTECTIONS,
            ),
        )
    else:
        await world.set_tenant(tenant, http=http)
    return await get(world, tenant)


async def get(world, tenant):
    if tenant is None:
        return (
            await world.admin("GetDestination", pb.GetDestinationRequest(name="d"))
        ).destination.http
    return (
        await world.admin("GetTenant", pb.GetTenantRequest(destination="d", tenant=tenant))
    ).tenant.http


async def rotate(world, tenant, overlap=None, **fields):
    return await world.admin(
        "RotateSigningSecret",
        RotateSigningSecretRequest(
            **{
                "destination": "d",
                "tenant": tenant,
                "overlap": None if overlap is None else {"seconds": overlap},
                **fields,
            }
        ),
    )


async def signing(world, tenant):
    """Returns the id of each secret, with the seconds that it has left."""
    http = await get(world, tenant)
    left = {
        name: end_seconds(text) - world.now / 1000
        for name, text in http.signing_secret_ends.items()
    }
    return [
        (name, left.pop(name, None)) for name in map(signing_secret_id, http.signing_secrets)
    ] + list(left.items())


def ids(*pairs):
    return [
        (secret if secret == INHERITED else signing_secret_id(secret), left)
        for secret, left in pairs
    ]


# Sealing


@OWNERS
async def test_the_same_secrets_stay_the_same_text_in_clear_or_sealed(leader, tenant):
    use_key(leader, KEY)
    clear = {name: value for name, value in MARKED.items() if tenant is None or name != "batch"}
    stored = await put(leader, tenant, clear)
    assert (
        MARKER not in str(stored)
        and await put(leader, tenant, clear) == stored
        and await put(leader, tenant, stored) == stored
    )
    changed = await put(leader, tenant, {**clear, "headers": {"X-Key": "another"}})
    assert changed.headers != stored.headers and changed.url == stored.url


@OWNERS
async def test_limits_count_secrets_in_clear(leader, tenant):
    use_key(leader, KEY)
    headers = {f"H{i:02}": "x" * (HTTP_HEADERS_BYTES_MAX // 64 - 3) for i in range(64)}
    stored = await put(
        leader,
        tenant,
        {
            "url": f"{URL}?".ljust(2048, "x"),
            "headers": headers,
            "tls": {
                "certificate": MARKED["tls"]["certificate"],
                "key": MARKED["tls"]["key"].ljust(20_000),
            },
        },
    )
    assert await put(leader, tenant, stored) == stored
    stored.headers["H00"] = KEY.seal(Owner("d", tenant), "http.headers", headers["H00"] + "x")
    with pytest.raises(Refused, match=f"{HTTP_HEADERS_BYTES_MAX + 1} bytes"):
        await put(leader, tenant, stored)


@pytest.mark.parametrize(
    ("http", "why"),
    [
        (
            {"headers": {"A": KEY.seal(Owner("d", "good"), "http.headers", "hush")}},
            "another destination, tenant or field",
        ),
        (
            {"headers": {"A": KEY.seal(Owner("d"), "http.headers", "hush")}},
            "another destination, tenant or field",
        ),
        (
            {"headers": {"A": KEY.seal(Owner("d", "bad"), "http.signing_secrets", FIRST)}},
            "another destination, tenant or field",
        ),
        (
            {"headers": {"A": "Bearer " + KEY.seal(Owner("d", "bad"), "http.headers", "hush")}},
            "mixed with other text",
        ),
        (
            {"url": f"{URL}?{KEY.seal(Owner('d', 'bad'), 'http.url', 'a=1')}&b=2"},
            "mixed with other text",
        ),
        (
            {"headers": {"A": OTHER.seal(Owner("d", "bad"), "http.headers", "hush")}},
            "and the nodes have key",
        ),
        (
            {
                "oauth2": {
                    "token_url": URL,
                    "client_id": "me",
                    "parameters": {str(i): "x" for i in range(129)},
                }
            },
            "at most 128",
        ),
        ({"signing_secrets": [FIRST], "signing_secret_ends": {"a": "2030-01-01"}}, "is not a time"),
    ],
)
async def test_what_could_not_be_opened_refuses_the_whole_call(leader, http, why):
    use_key(leader, KEY)
    tenants = [
        *({"name": f"t{i}", "disabled": True} for i in range(8)),
        {"name": "bad", "http": http},
    ]
    with pytest.raises(Refused, match=rf"tenants\[8\]\.http.*{why}"):
        await leader.admin(
            "UpdateTenants", pb.UpdateTenantsRequest(destination="d", tenants=tenants)
        )
    assert not (await leader.admin("ListTenants", pb.ListTenantsRequest(destination="d"))).tenants


@OWNERS
async def test_text_under_an_old_key_may_stay_but_does_not_come_back(leader, tenant):
    use_key(leader, OTHER)
    clear = {"url": URL, "headers": {"A": "hush"}}
    old = await put(leader, tenant, clear)
    use_key(leader, KEY)
    assert await put(leader, tenant, old) == old
    assert (await put(leader, tenant, clear)).headers["A"].startswith(f"sealed:{KEY.id}:")
    with pytest.raises(Refused, match="read the settings again"):
        await put(leader, tenant, old)


async def test_a_customer_keeps_its_parts_and_cannot_bring_an_operators_sealed_text(leader):
    async def as_customer(http):
        await leader.admin(
            "PatchTenants",
            pb.PatchTenantsRequest(
                destination="d",
                tenants=[{"name": "t", "http": http}],
                update_mask=["http"],
                as_customer=True,
            ),
        )
        return await get(leader, "t")

    use_key(leader, KEY)
    await leader.change(http={"url_per_tenant": True})
    operators = (await put(leader, "t", {"headers": {"A": "of the operator"}})).headers["A"]
    own = {"url": "https://own.example/?k=1", "headers": {"A": "of the customer"}}
    with pytest.raises(Refused, match="does not match your", check=golden):
        await as_customer({**own, "headers": {"A": operators}})
    stored = await as_customer(own)
    assert stored.set_by_customer == ["headers.a", "url"] and "customer" not in stored.headers["A"]
    assert (
        await as_customer(stored) == await as_customer(own) == await put(leader, "t", own) == stored
    )


# Rotation


@OWNERS
@pytest.mark.parametrize("sealed", [False, True])
async def test_rotations_push_out_no_secret_before_its_time(leader, tenant, sealed):
    if sealed:
        use_key(leader, KEY)
    assert not (await rotate(leader, tenant, signing_secret=FIRST)).HasField("overlap_end_time")
    second = await rotate(leader, tenant)
    assert second.overlap_end_time.ToMilliseconds() == leader.now + DAY * 1000
    assert (second.signing_secret in str(await get(leader, tenant))) is not sealed
    leader.now += 10_000
    assert await rotate(leader, tenant, signing_secret=second.signing_secret) == second  # a repeat
    b, c, d = (
        second.signing_secret,
        (await rotate(leader, tenant)).signing_secret,
        (await rotate(leader, tenant)).signing_secret,
    )
    with pytest.raises(Refused, match="4 signing secrets are still active"):
        await rotate(leader, tenant)
    assert await signing(leader, tenant) == ids((d, None), (c, DAY), (b, DAY), (FIRST, DAY - 10))

    leader.now += (DAY - 10) * 1000
    e = (await rotate(leader, tenant, 60)).signing_secret
    assert await signing(leader, tenant) == ids((e, None), (d, 60), (c, 10), (b, 10))
    last = await rotate(leader, tenant, 0)
    assert await signing(leader, tenant) == ids((last.signing_secret, None)) and not last.HasField(
        "overlap_end_time"
    )


@OWNERS
async def test_an_end_outlasts_old_clients_and_new_keys_but_never_leaves_requests_unsigned(
    leader, tenant
):
    await put(leader, tenant, {"url": URL, "signing_secrets": [FIRST]})
    new = (await rotate(leader, tenant)).signing_secret
    for key in (None, OTHER, KEY):
        if key is not None:
            use_key(leader, key)
        await put(leader, tenant, {"url": URL, "signing_secrets": [new, FIRST]})
        assert await signing(leader, tenant) == ids((new, None), (FIRST, DAY))
    await put(leader, tenant, {"url": URL, "signing_secrets": [FIRST]})
    assert await signing(leader, tenant) == ids((FIRST, None))


async def test_a_tenants_first_secret_overlaps_with_its_destinations(leader):
    await put(leader, None, {"url": URL, "signing_secrets": [FIRST]})
    await leader.set_tenant(disabled=True)
    made = await rotate(leader, "t")
    assert await signing(leader, "t") == ids(
        (made.signing_secret, None), (INHERITED, DAY)
    ) and made.HasField("overlap_end_time")
    made = await rotate(leader, "t", 0)
    assert await signing(leader, "t") == ids(
        (made.signing_secret, None), (INHERITED, 0)
    ) and not made.HasField("overlap_end_time")
    assert (
        await leader.admin("GetTenant", pb.GetTenantRequest(destination="d", tenant="t"))
    ).tenant.disabled


@OWNERS
async def test_rotations_at_the_same_time_all_count(leader, tenant):
    made = await asyncio.gather(*(rotate(leader, tenant) for _ in range(4)))
    assert sorted((await get(leader, tenant)).signing_secrets) == sorted(
        one.signing_secret for one in made
    )


@OWNERS
@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"overlap": -1}, "overlap"),
        ({"overlap": 400 * DAY}, "overlap"),
        ({"signing_secret": "whsec_hush"}, "signing_secret"),
        ({"destination": "plain"}, "not delivered by HTTP"),
        ({"destination": "none"}, "NOT_FOUND"),
    ],
)
async def test_bad_rotations_are_refused(leader, tenant, fields, why):
    await leader.admin(
        "CreateDestination", pb.CreateDestinationRequest(destination={"name": "plain"})
    )
    with pytest.raises(Refused, match=why) as refused:
        await rotate(leader, tenant, **fields)
    assert "hush" not in str(refused.value)
