"""Tests that credentials stay with the origin for which they were given, and that a replacement of
a tenant removes nothing by omission."""

from __future__ import annotations

import pytest
from spillway.broker.core.directory import Target
from spillway.broker.core.queue_names import encode_subject
from spillway.broker.core.rows import decode_settings
from spillway.contract.hashing import shard_of_tenant
from spillway.contract.http.inheritance import effective
from spillway.contract.http.origins import read_endpoint
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Endpoint, OAuth2

from tests.unit.broker.node_world import Refused
from tests.unit.broker.services.admin.test_customer_parts import SECRET, patch, stored, subscribe
from tests.unit.broker.services.admin.test_secrets import get

SHARED, OLD, NEW = (f"https://{host}.example/in" for host in ("all", "old", "new"))
LOGIN = {"token_url": "https://login.example/", "client_id": "me", "client_secret": "hush"}
CREDENTIALS = {"headers": {"X-Key": "hush"}, "values": {"key": "hush"}, "oauth2": LOGIN}
OPERATORS = {"url": SHARED, "headers": {"X-Key": "of the operator"}}
each_author = pytest.mark.parametrize("customer", [False, True], ids=["operator", "customer"])


def leased(world):
    subject = encode_subject("d", "t")
    home = world.node.shards.get(shard_of_tenant(subject, world.node.context.config.shards))
    return decode_settings(home.state.settings.get(subject)).endpoint


async def sent(world):
    """Returns what a dispatcher makes of the tenant's leases."""
    return effective(await get(world, None), read_endpoint(leased(world)))


async def update(world, http, *remove, move=False):
    destination = {"name": "d", "http": http, "move_credentials": move}
    request = pb.UpdateDestinationRequest(destination=destination, remove=remove)
    return (await world.admin("UpdateDestination", request)).destination.http


@each_author
@pytest.mark.parametrize("url", [NEW, "https://old.example:8443/in", "http://old.example/in"])
async def test_another_origin_gets_only_what_is_supplied_and_a_new_secret(leader, customer, url):
    first = await patch(leader, customer=customer, http={"url": OLD, **CREDENTIALS})
    http = {"url": url, "headers": {"X-New": "1"}}
    change = await patch(leader, customer=customer, http=http)
    assert change.signing_secrets["d"] != first.signing_secrets["d"]
    assert "header X-Key, value key, oauth2" in change.warnings[0]
    now = (await stored(leader)).http
    now.ClearField("set_by_customer")
    assert "hush" not in str(now) and now.headers == {"X-New": "1"}
    assert now.signing_secrets == [change.signing_secrets["d"]]


@each_author
@pytest.mark.parametrize(("url", "move"), [("https://OLD.example:443/v2", False), (NEW, True)])
async def test_a_corrected_path_or_a_move_keeps_everything(leader, customer, url, move):
    await patch(leader, customer=customer, http={"url": OLD, **CREDENTIALS})
    change = await patch(leader, customer=customer, http={"url": url}, move=move)
    assert [line.partition(":")[0] for line in change.differences] == ["http.url"]


async def test_credentials_belong_to_the_first_url_and_go_with_it(leader):
    await update(leader, {"url_per_tenant": True})
    await patch(leader, http=CREDENTIALS)
    await patch(leader, http={"url": OLD})
    assert (await stored(leader)).http.headers
    await patch(leader, "http.url")
    await patch(leader, http={"url": NEW})
    assert "hush" not in str(await stored(leader))


@pytest.mark.parametrize("field", CREDENTIALS)
@pytest.mark.parametrize("shown_by", ["url", "etag"])
async def test_an_operators_credentials_reach_a_customers_url_only_knowingly(
    leader, field, shown_by
):
    """The operator repeats a change after the customer has moved to its own server."""
    http = {field: CREDENTIALS[field]}
    await update(leader, {"url_per_tenant": True})
    await patch(leader, customer=False, http={"url": OLD, **http})
    await patch(leader, http={"url": NEW})
    with pytest.raises(Refused, match=r"sent to https://new\.example"):
        await patch(leader, customer=False, http=http)
    assert "hush" not in str(await stored(leader))

    if shown_by == "url":
        await patch(leader, customer=False, http={"url": NEW, **http})
    else:
        await patch(leader, customer=False, http=http, etag=(await stored(leader)).etag)
    await patch(leader, customer=False, http=http)
    assert "hush" in str(await stored(leader))


async def test_a_client_secret_does_not_follow_its_token_url(leader):
    await patch(leader, http={"url": OLD, "oauth2": LOGIN})
    await patch(leader, http={"oauth2": {"token_url": NEW}})
    assert (await stored(leader)).http.oauth2 == OAuth2(token_url=NEW, client_id="me")


async def test_only_a_grant_sends_the_destinations_credentials_to_another_origin(leader):
    await update(leader, OPERATORS)
    await patch(leader, customer=False, http={"url": OLD})
    assert not (await sent(leader)).target.headers
    assert b"(needs 0.9.0)" in leased(leader)  # An older dispatcher would send them.
    with pytest.raises(Refused, match="inherits_credentials: only an operator"):
        await patch(leader, http={"inherits_credentials": True})

    await patch(leader, customer=False, http={"inherits_credentials": True})
    await leader.set_tenant(http={"url": OLD})
    assert (await sent(leader)).target.headers == OPERATORS["headers"]
    await patch(leader, customer=False, http={"url": NEW})
    assert not (await sent(leader)).target.headers


def test_a_url_that_an_operator_stored_before_grants_has_one():
    assert read_endpoint(Endpoint(url=OLD).SerializeToString()).inherits_credentials
    customers = Endpoint(url=OLD, set_by_customer=["url"])
    assert not read_endpoint(customers.SerializeToString()).inherits_credentials


@pytest.mark.parametrize(
    ("own", "path"),
    [({"url": OLD}, "http.url"), ({"headers": {"x-key": "own"}}, "http.headers.x-key")],
)
async def test_a_tenant_falls_back_to_the_shared_url_or_key_only_on_request(leader, own, path):
    await update(leader, OPERATORS)
    await patch(leader, customer=False, http=own)
    with pytest.raises(Refused, match=f"the destination's.*--remove {path}"):
        await patch(leader, path, customer=False)
    await patch(leader, path, customer=False, remove=[path])
    assert (await sent(leader)).target.headers == OPERATORS["headers"]


async def test_a_customer_whose_key_the_operator_overrides_is_held(leader):
    await update(leader, {"url": SHARED})
    await patch(leader, http={"headers": {"X-Key": "own"}})
    await update(leader, OPERATORS)
    assert "headers.x-key" in (await sent(leader)).hold_reason


async def test_a_new_shared_origin_must_say_what_becomes_of_credentials(leader):
    await update(leader, {"url": OLD})
    http = {**OPERATORS, "signing_secrets": [SECRET]}
    await update(leader, http)  # There were none.
    with pytest.raises(Refused, match=r"headers\.X-Key, signing_secrets.*--move-credentials"):
        await update(leader, http | {"url": NEW})
    moved = await update(leader, http | {"url": NEW}, move=True)
    assert moved.headers and moved.signing_secrets == [SECRET]
    left = await update(leader, http | {"url": OLD}, "credentials")
    assert not left.headers and left.signing_secrets not in ([], [SECRET])


async def test_tenants_wait_at_a_new_shared_origin_until_they_enter_their_keys_again(leader):
    await update(leader, {"url": OLD})
    await patch(leader, http={"headers": {"X-Key": "hush"}, "values": {"other": "hush"}})
    with pytest.raises(Refused, match="credentials of tenants"):
        await update(leader, {"url": SHARED})
    await update(leader, {"url": SHARED}, move=True)
    assert not (await sent(leader)).hold_reason

    await update(leader, {"url": NEW}, "credentials")
    await update(leader, {"url": NEW + "/v2"})
    await patch(leader, events=["Paid"])
    assert "enter them again" in (await sent(leader)).hold_reason
    await patch(leader, http={"headers": {"X-Key": "new"}})
    found = await sent(leader)
    assert not found.hold_reason and "hush" not in str(found.target)


@pytest.mark.parametrize(
    ("choice", "path"),
    [
        ({"events": ["Paid"]}, "events"),
        ({"filter": "key == 'k'"}, "filter"),
        ({"disabled": True}, "disabled"),
        ({"consent_categories": ["ads"]}, "consent_categories"),
        ({"http": {"url": OLD}}, "http.url"),
        ({"http": {"values": {"key": "own"}}}, "http.values.key"),
    ],
)
async def test_a_replacement_names_each_choice_that_it_removes(leader, choice, path):
    await patch(leader, **choice)
    request = pb.UpdateTenantsRequest(destination="d", tenants=[{"name": "other"}, {"name": "t"}])
    with pytest.raises(Refused, match=rf"tenants\[1\]: would remove .*\(--remove {path}\)"):
        await leader.admin("UpdateTenants", request)
    request.remove.append(path)
    other, tenant = (await leader.admin("UpdateTenants", request)).changes
    assert other.created and tenant.differences


async def test_a_replacement_names_the_operators_headers_that_it_removes(leader):
    await patch(leader, customer=False, http={"url": OLD, "headers": {"X-Key": "hush"}})
    with pytest.raises(Refused, match=r"\(--remove http\.headers\.X-Key\)"):
        await patch(leader, "*", customer=False, http={"url": OLD})
    await patch(leader, "*", customer=False, http={"url": OLD}, remove=["http.headers.X-Key"])
    assert not (await stored(leader)).http.headers


async def test_an_old_file_does_not_bring_back_a_rotated_secret(leader):
    http = {"url": OLD, "signing_secrets": [SECRET]}
    await patch(leader, "*", customer=False, http=http)
    await patch(leader, customer=False, http={"signing_secrets": [SECRET + "BBBB"]})
    with pytest.raises(Refused, match="the current signing secret"):
        await patch(leader, "*", customer=False, http=http)


async def merge(world, *remove, place="d", **fields):
    request = pb.PatchTenantsRequest(
        destination=place, tenants=[{"name": "t", **fields}], remove=remove, from_file=True
    )
    if "drop_fields" in fields.get("http", {}):  # A file names the lists that it has.
        request.update_mask.append("http.drop_fields")
    return await world.admin("PatchTenants", request)


@pytest.mark.parametrize(
    ("older", "newer", "path"),
    [
        ({"events": ["Paid"]}, {"events": ["Refunded"]}, "events"),
        (
            {"http": {"drop_fields": ["a"]}},
            {"http": {"drop_fields": ["a", "b"]}},
            "http.drop_fields",
        ),
        ({"http": {"values": {"key": "1"}}}, {"http": {"values": {"key": "2"}}}, "http.values.key"),
        (
            {"http": {"url": OLD, "signing_secrets": [SECRET]}},
            {"http": {"signing_secrets": [SECRET + "BBBB"]}},
            "http.signing_secrets",
        ),
    ],
)
async def test_a_merged_file_undoes_nothing_that_a_customer_did_since(leader, older, newer, path):
    await patch(leader, **older)
    await merge(leader, **older)
    await patch(leader, **newer)
    with pytest.raises(Refused, match=rf"\(--remove {path}\)"):
        await merge(leader, **older)
    await merge(leader, path, **older)


async def test_a_file_replaces_an_operators_choice_of_events_but_not_a_customers(leader):
    leader.route("r", Target("d", by_subscription=True))
    for name in ("Paid", "Refunded"):
        await merge(leader, place="r", subscriptions={"d": {"events": [name]}})
    await subscribe(leader, d={"events": ["Viewed"]})
    tenant = {"name": "t", "subscriptions": {"d": {"events": ["Paid"]}}}
    with pytest.raises(Refused, match=r"--remove subscriptions\.d\.events"):
        await leader.admin(
            "UpdateTenants", pb.UpdateTenantsRequest(destination="r", tenants=[tenant])
        )


async def test_an_export_takes_no_key_to_another_origin(leader):
    await update(leader, {"url": OLD})
    await patch(leader, http={"headers": {"X-Key": "hush"}})
    exported = (await stored(leader)).http
    await update(leader, {"url": NEW}, "credentials")
    assert not (await patch(leader, "*", customer=False, http=exported)).differences
    assert (await sent(leader)).hold_reason

    exported.url = SHARED
    await patch(leader, customer=False, http=exported)
    assert "hush" not in str(await stored(leader))


async def offer(world, values=None, remove=(), **host):
    """Makes the destination one whose value `site` chooses the vendor's server."""
    needs = {"values.key": {}, "values.site": {"secret": False, "host": True, **host}}
    http = {"url": SHARED, "headers": {"Bridge-Token": "t"}, "values": values}
    destination = {"name": "d", "policy": {"needs": needs}, "http": http}
    request = pb.UpdateDestinationRequest(destination=destination, remove=remove)
    return (await world.admin("UpdateDestination", request)).destination.http


@each_author
@pytest.mark.parametrize(
    ("need", "before", "after", "follows"),
    [
        ({}, "acme", "other", False),
        ({}, OLD, NEW, False),
        ({}, OLD, OLD + "/v2", True),
        ({}, "", "acme", True),
        ({"required": False}, "", "acme", False),
        ({"required": False, "default": "us"}, "", "eu", False),
        ({"required": False, "default": "us"}, "", "US", True),
    ],
)
async def test_a_key_does_not_follow_a_value_to_another_host(
    leader, customer, need, before, after, follows
):
    await offer(leader, **need)
    values = {"key": "hush"} | ({"site": before} if before else {})
    await patch(leader, customer=customer, http={"values": values})
    change = await patch(leader, customer=customer, http={"values": {"site": after}})
    assert ("key" in (await stored(leader)).http.values) == follows
    assert ("(value key) are removed" in str(change.warnings)) != follows


async def test_a_key_reaches_another_host_if_it_is_supplied_or_moved(leader):
    await offer(leader)
    await patch(leader, http={"values": {"key": "old", "site": "a"}})
    await patch(leader, http={"values": {"key": "new", "site": "b"}})
    await patch(leader, http={"values": {"site": "c"}}, move=True)
    assert (await stored(leader)).http.values == {"key": "new", "site": "c"}


async def test_only_a_grant_sends_the_destinations_key_to_a_tenants_host(leader):
    await offer(leader, {"key": "of the operator"})
    own = {"values": {"site": "a"}}
    with pytest.raises(Refused, match=r"values\.site: .* the destination's values\.key"):
        await patch(leader, http=own)
    await patch(
        leader,
        customer=False,
        http=own | {"inherits_credentials": True, "set_by_customer": ["values.site"]},
    )
    with pytest.raises(Refused, match="inherits_credentials"):
        await patch(leader, http={"values": {"site": "b"}}, move=True)


async def test_a_new_shared_host_must_say_what_becomes_of_credentials(leader):
    await offer(leader, {"key": "hush", "site": "a"})
    with pytest.raises(Refused, match=r"the host in values\.site.*values\.key"):
        await offer(leader, {"key": "hush", "site": "b"})
    left = await offer(leader, {"key": "hush", "site": "b"}, ["credentials"])
    assert (left.values, list(left.headers)) == ({"site": "b"}, ["Bridge-Token"])
