"""Tests the settings of tenants on one node: how they are stored, and what they do to
deliveries."""

from __future__ import annotations

import pytest
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.http_pb2 import Endpoint
from spillway.v1.queue_service_pb2 import OUTCOME_DOWN, OUTCOME_RETRY, ProduceRecord

from tests.unit.broker.demand_stream import Stream
from tests.unit.broker.node_world import Problem, Refused, payloads

OWN = {"url": "https://own.example/"}
SECRET = "whsec_" + "A" * 32


async def listed(world, **fields):
    found, request = [], pb.ListTenantsRequest(destination="d", **fields)
    while True:
        page = await world.admin("ListTenants", request)
        found += page.tenants
        request.page_token = page.next_page_token
        if not page.next_page_token:
            return found


async def why(world, tenant="t"):
    return (
        await world.admin("Explain", pb.ExplainRequest(destination="d", tenant=tenant))
    ).sentence


async def test_changes_are_reported_without_secrets(leader):
    first = await leader.set_tenant(http=OWN)
    assert first.created and await leader.set_tenant(http=OWN) == pb.TenantChange(etag=first.etag)
    http = {
        **OWN,
        "signing_secrets": [SECRET],
        "headers": {"X-Key": "hush"},
        "oauth2": {
            "token_url": "https://own.example/token?hush",
            "client_id": "me",
            "client_secret": "hush",
        },
    }
    change = await leader.set_tenant(http=http, disabled=True)
    said = str(change)
    assert (
        "disabled" in said and "client_secret" in said and "hush" not in said and SECRET not in said
    )
    stored = pb.Tenant(name="t", http=http, disabled=True, etag=change.etag)
    assert (
        await leader.admin("GetTenant", pb.GetTenantRequest(destination="d", tenant="t"))
    ).tenant == stored
    assert await listed(leader, secrets=True) == [stored]
    (shown,) = await listed(leader)
    assert not shown.http.signing_secrets and not shown.http.oauth2.client_secret


async def test_many_tenants_leave_the_meta_group_alone(leader):
    await leader.set_tenant("t0", http=OWN)
    before, names = leader.node.meta.revision, [f"t{i}" for i in range(1000)]
    request = pb.UpdateTenantsRequest(
        destination="d", tenants=[{"name": name, "http": OWN} for name in names], validate_only=True
    )
    assert sum(one.created for one in (await leader.admin("UpdateTenants", request)).changes) == 999
    assert len(await listed(leader)) == 1
    request.validate_only = False
    await leader.admin("UpdateTenants", request)
    assert (
        sorted(one.name for one in await listed(leader, page_size=70)) == sorted(names)
        and leader.node.meta.revision == before
    )

    with pytest.raises(Refused, match="tenant delete --all"):
        await leader.admin("DeleteDestination", pb.DeleteDestinationRequest(name="d"))
    assert (
        await leader.admin(
            "DeleteTenants",
            pb.DeleteTenantsRequest(destination="d", tenants=names, remove=["http"]),
        )
    ).tenants == 1000
    await leader.admin("DeleteDestination", pb.DeleteDestinationRequest(name="d"))


@pytest.mark.parametrize(
    ("fields", "path"),
    [
        ({"name": "good"}, "name"),
        ({"name": "a\0b"}, "name"),
        ({"filter": "tenant =="}, "filter"),
        ({"policy": {"weight": -1}}, "policy.weight"),
        ({"http": {"url": "ftp://x/"}}, "http.url"),
        ({"http": {"headers": {"Host": "x"}}}, "http.headers"),
        ({"http": {"signing_secrets": ["whsk_AAAA"]}}, "http.signing_secrets[0]"),
        ({"http": {"oauth2": {"token_url": "https://x/"}}}, "http.oauth2.client_id"),
        ({"http": {"tls": {"ca": "ca.pem"}}}, "http.tls.ca"),
        ({"http": {"secrets": {"a": "file:a"}, "headers": {"X": "${b}"}}}, "http.secrets"),
        ({"http": {"headers": {"X": "${b}"}}}, "http.secrets"),
        *(
            ({"http": {"secrets": {"a": one}}}, "http.secrets")
            for one in ("file:/a", "file:../a", "file:a/../../b", "env:SPILLWAY_TOKEN")
        ),
    ],
)
async def test_one_bad_tenant_refuses_the_whole_call(leader, fields, path):
    with pytest.raises(Refused) as refused:
        await leader.admin(
            "UpdateTenants",
            pb.UpdateTenantsRequest(
                destination="d", tenants=[{"name": "good"}, {"name": "bad", **fields}]
            ),
        )
    assert refused.value.details.startswith(f"tenants[1].{path}") and await listed(leader) == []


@pytest.mark.parametrize(
    ("url", "why"),
    [
        ("htps://me:hush@x/", "must begin with"),
        ("${hush}", "must begin with"),
        ("https://x/hush ", "space"),
        ("https:///hush", "host"),
        ("https://me:hush/1@x/", "port"),
    ],
)
async def test_a_wrong_url_is_described_and_not_repeated(leader, url, why):
    with pytest.raises(Refused, match=why) as refused:
        await leader.set_tenant(http={"url": url})
    assert "hush" not in refused.value.details


async def test_a_destination_is_told_of_a_reference_without_secrets(leader):
    """Headers could always have such a text, so they get a warning. A login with one is refused."""
    request = pb.CreateDestinationRequest(
        destination={"name": "e", "http": {**OWN, "headers": {"X": "${key}"}}}
    )
    (warning,) = (await leader.admin("CreateDestination", request)).warnings
    assert "http.secrets: has no entry for ${key}" in warning
    with pytest.raises(Refused, match="has no entry"):
        await leader.change(
            http={
                **OWN,
                "oauth2": {"token_url": "https://x/", "client_id": "me", "client_secret": "${key}"},
            }
        )


async def test_a_disabled_tenant_waits_and_says_so(leader):
    await leader.put("d", b"1")
    await leader.put("d", b"other", tenant="u")
    await leader.set_tenant(disabled=True)
    await leader.change(http=OWN)  # this must not make the node forget that tenants have settings
    await leader.put("d", b"2")
    consumer = leader.consumer(100)
    assert payloads(await leader.drain(consumer)) == [b"other"]
    assert "the tenant is disabled" in await why(leader)
    await leader.set_tenant()
    assert payloads(await leader.drain(consumer)) == [b"1", b"2"]


async def test_a_tenant_waits_for_its_url_and_has_its_own_number_of_requests(leader):
    await leader.change(http={"url_per_tenant": True, "concurrency_max": 2})
    for key in "abc":
        await leader.put("d", b"x", key=key)
    consumer = leader.consumer(100)
    assert not await leader.take(consumer) and "no URL" in await why(leader)
    await leader.set_tenant(http=OWN)
    assert len(await leader.take(consumer)) == 2


@pytest.mark.parametrize("endpoints", [True, False])
async def test_the_endpoint_comes_only_to_streams_that_ask_for_it(leader, endpoints):
    await leader.set_tenant(http=OWN)
    stream = Stream(leader, endpoints=endpoints)
    await leader.put("d", b"x" * 200)
    await stream.take()
    stream.ask("d", 1)
    (run,) = (await stream.take()).runs
    assert Endpoint.FromString(run.endpoint).url == OWN["url"] * endpoints and payloads([run]) == [
        b"x" * 200
    ]
    await stream.close()


async def test_a_dead_endpoint_parks_its_tenant_until_that_has_another(leader):
    await leader.set_tenant(http=OWN)
    await leader.put("d", b"mine")
    consumer = leader.consumer(100)
    leader.settle(*await leader.take(consumer), OUTCOME_DOWN, delay={"seconds": 600})
    await leader.put("d", b"other", tenant="u")
    assert payloads(await leader.drain(consumer)) == [b"other"]
    await leader.set_tenant(http={"url": "https://mended.example/"})
    assert payloads(await leader.drain(consumer)) == [b"mine"]


async def test_a_destination_whose_tenants_are_parked_does_not_blame_its_consumers(leader):
    await leader.set_tenant(http=OWN)
    await leader.put("d", b"mine")
    consumer = leader.consumer(1)
    leader.settle(*await leader.take(consumer), OUTCOME_DOWN, delay={"seconds": 600})
    await leader.set_tenant("u", disabled=True)
    await leader.put("d", b"other", tenant="u")
    told = await leader.admin("Explain", pb.ExplainRequest(destination="d"))
    assert (
        told.cause == pb.STALL_CAUSE_PARKED
        and "tenant t was throttled 1 time" in told.sentence
        and "circuit breaker is open" in told.sentence
        and told.remedy.endswith("spillway retry d t")
    )

    await leader.put("d", b"more", tenant="v")
    assert (
        await leader.admin("Explain", pb.ExplainRequest(destination="d"))
    ).cause == pb.STALL_CAUSE_NO_CREDIT


async def test_a_filter_drops_messages_without_a_gap(leader):
    await leader.set_tenant(filter='headers.type == "y"')
    consumer = leader.consumer(100)
    leader.ingest(
        *(
            ProduceRecord(
                destination="d",
                tenant="t",
                message={"payload": b"%d" % i, "headers": {"type": kind}},
            )
            for i, kind in enumerate("nyynnyn")
        )
    )
    runs = await leader.drain(consumer)
    assert payloads(runs) == [b"1", b"2", b"5"] and not any(run.HasField("gap") for run in runs)
    assert (leader.totals("d").discarded, leader.totals("d").messages) == (4, 0)


async def test_a_message_on_which_the_filter_fails_becomes_a_dead_letter(leader):
    await leader.set_tenant(filter="int(key) > 1")
    await leader.put("d", b"x", key="not a number")
    assert not await leader.drain(leader.consumer(100))
    (letter,) = (
        await leader.admin("ListDeadLetters", pb.ListDeadLettersRequest(destination="d"))
    ).dead_letters
    assert "the tenant's filter fails" in letter.reason


async def test_own_limits_win_and_unset_ones_come_from_the_policy(leader):
    await leader.change(policy={"tenants": {name: {"limit": {"leases_max": 1}} for name in "tu"}})
    await leader.set_tenant("t", policy={"limit": {"leases_max": 2}})
    await leader.set_tenant("u", policy={"weight": 3})
    for tenant in "tu":
        for key in "abc":
            await leader.put("d", b"x", tenant=tenant, key=key)
    assert sorted(run.tenant for run in await leader.take(leader.consumer(100))) == ["t", "t", "u"]
    assert leader.node.scheduler.known_tenant(b"d\0u").weight == 3


async def test_a_tenant_has_its_own_budget(leader):
    third = bytes(300_000)
    await leader.put("d", third)
    await leader.set_tenant(policy={"retention": {"bytes_max": 1 << 20}})
    await leader.put("d", third, third)
    with pytest.raises(Problem, match="tenant 't'"):
        await leader.put("d", third, third)
    await leader.put("d", *[third] * 5, tenant="u")


LENDING = {
    "url": "https://all.example/",
    "headers": {"X-Key": "hush"},
    "allow_private_addresses": True,
    "oauth2": {
        "token_url": "https://all.example/token",
        "client_id": "me",
        "client_secret": "hush",
    },
}


async def updated(world, **http):
    return list(
        (
            await world.admin(
                "UpdateDestination",
                pb.UpdateDestinationRequest(destination={"name": "d", "http": http}),
            )
        ).warnings
    )


async def test_a_tenants_url_that_lacks_the_destinations_credentials_is_warned_of(leader):
    assert not await updated(leader, **LENDING)
    (warning,) = (await leader.set_tenant(http=OWN)).warnings
    assert "(header X-Key, OAuth token) are not sent" in warning and "hush" not in warning
    own_login = {**OWN, "headers": {"x-key": "1", "Authorization": "2"}}
    assert not (await leader.set_tenant(http=own_login)).warnings

    assert not await updated(
        leader, **LENDING, withhold_from_tenants=["private_addresses", "credentials"]
    )
    assert not (await leader.set_tenant(http=OWN)).warnings
    assert (
        "nothing will be delivered"
        in (await leader.set_tenant(http={"url": "http://127.0.0.1/"})).warnings[0]
    )
    with pytest.raises(Refused, match="withhold_from_tenants: 'all' is not 'credentials' or"):
        await updated(leader, **LENDING, withhold_from_tenants=["all"])


async def test_a_key_in_the_text_of_a_certificate_is_taken_and_not_listed(leader):
    certificate, key = (
        f"-----BEGIN {label}-----\nQUFB\n-----END {label}-----"
        for label in ("CERTIFICATE", "EC PRIVATE KEY")
    )
    await leader.set_tenant(http={"tls": {"certificate": key + certificate}})
    assert (await listed(leader))[0].http.tls.certificate == certificate
    with pytest.raises(Refused, match="needs both"):
        await leader.set_tenant(http={"tls": {"certificate": certificate}})


async def soon_delivered(world, consumer):
    return [payload for _ in range(10) for payload in payloads(await world.drain(consumer))]


async def test_a_mended_url_ends_the_backoffs_of_its_tenant(leader):
    for tenant in "tu":
        await leader.set_tenant(tenant, http=OWN)
        for key in "ab":
            await leader.put("d", tenant.encode(), tenant=tenant, key=key)
    consumer = leader.consumer(100)
    for run in await leader.take(consumer):
        leader.settle(run, OUTCOME_RETRY, delay={"seconds": 600})
    await leader.set_tenant(http=OWN, policy={"weight": 2})
    assert not await soon_delivered(leader, consumer)
    await leader.set_tenant(http={"url": "https://mended.example/"})
    assert await soon_delivered(leader, consumer) == [b"t", b"t"]
