"""Tests on one node which signatures of its own a destination may have, and how a customer's new
URL gets its secret."""

from __future__ import annotations

import pytest
from spillway.broker.core.directory import Target
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.contract.http.sealed import signing_secret_id
from spillway.contract.http.secrets import PLAIN_BYTES_MAX, signing_key
from spillway.v1 import admin_service_pb2 as pb

from tests.golden import golden
from tests.protections import ALL_PROTECTIONS
from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.admin.test_customer_parts import (
    NO_SHARED_URL,
    OTHER,
    OWN,
    SECRET,
    lend,
    manage,
    patch,
    stored,
)
from tests.unit.broker.services.admin.test_secrets import (
    KEY,
    OWNERS,
    URL,
    ids,
    put,
    rotate,
    signing,
    use_key,
)

SIGNATURE = {"header": "X-Sig"}


@pytest.fixture(params=["clear", "sealed"])
def node(leader, request):
    if request.param == "sealed":
        use_key(leader, KEY)
    return leader


async def secrets(world):
    return list(map(signing_secret_id, (await stored(world)).http.signing_secrets))


# Templates


@pytest.mark.parametrize(
    ("signature", "others", "field"),
    [
        ({"header": ""}, {}, "header"),
        ({"header": "X Sig"}, {}, "header"),
        ({"header": "Content_Length"}, {}, "header"),
        ({"header": "Webhook-Signature"}, {}, "header"),
        ({}, {"headers": {"x_sig": "1"}}, "header"),
        ({"header": "Authorization"}, {"oauth2": {"token_url": URL, "client_id": "me"}}, "header"),
        ({"header": "Authorization"}, {"url": "https://me:pw@all.example/"}, "header"),
        ({"timestamp_header": "x-sig"}, {}, "timestamp_header"),
        ({"algorithm": "md5"}, {}, "algorithm"),
        ({"content": "{timestamp}"}, {}, "content"),
        ({"content": "{body}{body}"}, {}, "content"),
        ({"content": "${body}"}, {}, "content"),
        ({"content": "{{.Timestamp}}.{body}"}, {}, "content"),
        ({"content": "{timestamp}.{body}"}, {}, "content"),
        ({"value": "sha256="}, {}, "value"),
        ({"value": "{signature}{body}"}, {}, "value"),
        ({"value": "{signature} "}, {}, "value"),
        ({"value": "{signature}\r\nHost: a"}, {}, "value"),
        ({"separator": "\n"}, {}, "separator"),
    ],
)
async def test_a_wrong_template_is_refused_by_its_field(leader, signature, others, field):
    with pytest.raises(
        Refused, match=rf"INVALID_ARGUMENT: destination\.http\.signature\.{field}: ", check=golden
    ):
        await put(leader, None, {"url": URL, "signature": SIGNATURE | signature, **others})


async def test_a_signature_alone_may_use_the_names_of_standard_webhooks(leader):
    signature = {
        "header": "Webhook-Signature",
        "timestamp_header": "Webhook-Timestamp",
        "alone": True,
    }
    assert (
        await put(leader, None, {"url": URL, "signature": signature})
    ).signature.header == "Webhook-Signature"


async def test_the_names_of_svix_cannot_be_taken_twice(leader):
    http = {"url": URL, "svix_headers": True}
    with pytest.raises(Refused, match=r"signature\.header: is already set"):
        await put(leader, None, http | {"signature": {"header": "Svix-Signature"}})


async def test_a_url_without_a_key_is_warned_of(leader):
    async def warnings(**http):
        return (
            await leader.admin(
                "UpdateDestination",
                pb.UpdateDestinationRequest(
                    destination={"name": "d", "http": {"signature": SIGNATURE, **http}},
                    remove=[*ALL_PROTECTIONS, "credentials"],
                ),
            )
        ).warnings

    assert "lack X-Sig" in golden(*await warnings(url=URL))
    assert not await warnings(url_per_tenant=True)
    unsigned = await patch(
        leader, "http.url", "http.signing_secrets", customer=False, http={"url": OWN}
    )
    assert "lack X-Sig" in unsigned.warnings[0]
    assert "lack X-Sig" in (await warnings(url=URL, signing_secrets=["whsk_" + "A" * 43 + "="]))[0]
    assert not await warnings(url_per_tenant=True, signing_secrets=[SECRET])
    assert not (await leader.set_tenant(http={"url": OTHER})).warnings


@OWNERS
async def test_a_plain_secret_is_stored_and_rotated_like_any(node, tenant):
    old, new = "plain:" + "x" * PLAIN_BYTES_MAX, "plain:ü b_="
    found = await put(node, tenant, {"url": URL, "signing_secrets": [old]})
    assert await put(node, tenant, found) == found and (old in found.signing_secrets) != bool(
        node.node.context.config.seal_public_key
    )
    await rotate(node, tenant, 60, signing_secret=new)
    assert await signing(node, tenant) == ids((new, None), (old, 60))
    for wrong in ("plain:", "plain:a\n", old + "x", "no prefix"):
        with pytest.raises(Refused, match=r"signing_secrets\[0\]: is not .* or 'plain:' and"):
            await put(node, tenant, {"url": URL, "signing_secrets": [wrong]})


# A customer's first secret


@pytest.mark.parametrize("mask", [(), ("http.url",), ("http",), ("*",)])
async def test_a_new_url_gets_a_secret_that_is_told_once_and_stays(node, mask):
    await lend(node, **NO_SHARED_URL)
    first = await patch(node, *mask, http={"url": OWN})
    secret, before = first.signing_secrets["d"], await stored(node)
    assert (
        signing_key(secret)
        and await secrets(node) == [signing_secret_id(secret)]
        and secret not in str(first.differences)
    )
    assert (secret in before.http.signing_secrets) != bool(node.node.context.config.seal_public_key)
    for again in (
        await patch(node, *mask, http={"url": OWN}),
        await node.set_tenant(http={"url": OWN}),
    ):
        assert not again.differences and not again.signing_secrets and await stored(node) == before
    assert not (
        await patch(node, *mask, http={"url": OTHER}, move=True)
    ).signing_secrets and await secrets(node) == [signing_secret_id(secret)]


async def test_each_subscription_with_a_new_url_tells_its_own_secret(node):
    await node.change(http=NO_SHARED_URL, policy={"tenant_endpoints_max": 2})
    node.route("r", Target("d", by_subscription=True))
    request = pb.PatchTenantsRequest(
        destination="r",
        as_customer=True,
        validate_only=True,
        tenants=[
            {
                "name": "t",
                "subscriptions": {"d": {"http": {"url": OWN}}, "d#2": {"http": {"url": OTHER}}},
            }
        ],
    )
    assert not (await node.admin("PatchTenants", request)).changes[0].signing_secrets
    request.validate_only = False
    made = (await node.admin("PatchTenants", request)).changes[0].signing_secrets
    assert made["d"] != made["d#2"]
    for target, tenant in ("d", "t"), ("d#2", "t#2"):
        assert await signing(node, tenant) == ids((made[target], None))


async def test_no_secret_is_made_where_none_is_wanted(leader):
    """That is for a dry run, a given secret or an empty list."""
    await lend(leader, **NO_SHARED_URL)
    dry = await leader.admin(
        "PatchTenants",
        pb.PatchTenantsRequest(
            destination="d",
            tenants=[{"name": "t", "http": {"url": OWN}}],
            as_customer=True,
            validate_only=True,
        ),
    )
    changes = [
        dry.changes[0],
        await patch(leader, "http.url", "http.signing_secrets", http={"url": OWN}),
    ]
    assert not await secrets(leader)
    changes += [
        await patch(leader, "http", remove=["http"]),
        await patch(leader, http={"url": OWN, "signing_secrets": [SECRET]}),
    ]
    assert await secrets(leader) == [signing_secret_id(SECRET)]
    assert not any(one.signing_secrets for one in changes)


async def test_a_customer_writes_back_what_it_has_read(node):
    await patch(node, http={"url": OWN})
    before = await stored(node)
    manage("d")
    read = await stored(node)
    assert read.http.signing_secrets[0].endswith("…")
    assert not (await patch(node, "*", http=read.http, etag=read.etag)).differences
    enter(Principal("operator"))
    assert await stored(node) == before


@pytest.mark.parametrize("customer", [True, False])
async def test_the_secret_does_not_follow_a_tenant_to_the_shared_url(node, customer):
    await lend(node, signing_secrets=[SECRET])
    await patch(node, http={"url": OWN})
    await rotate(node, "t")
    await patch(node, "http.url", customer=customer, remove=["http.url"])
    assert not (await stored(node)).http.ByteSize()


async def test_a_replacement_removes_the_secret_only_by_name(node):
    etag = (await patch(node, http={"url": OWN})).etag
    await patch(node, "*", customer=False, http={"url": OWN}, etag=etag)
    assert await secrets(node)
    await patch(node, "*", customer=False, http={"url": OWN}, remove=["http.signing_secrets"])
    assert not await secrets(node)
