"""Tests that a recipe means in Terraform what it means on the command line."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest
from spillway.client import Client
from spillway.client.files import catalog
from spillway.client.files.catalog.applying import Bridge, created
from spillway.client.files.policy_changes import compared
from spillway.client.files.policy_file import load_destinations
from spillway.client.files.recipes import read_filled, recipes

from tests.go.tofu import Tofu
from tests.integration.certificates import ADMIN_TOKEN
from tests.integration.doc_page import ROOT, blocks
from tests.protections import ALL_PROTECTIONS

pytestmark = pytest.mark.xdist_group("terraform-recipes")
SECRET = "hush"
BRIDGE = "https://bridge.internal:7090"
PUBLIC = {
    "url": "https://a.example/In",
    "region": "eu-west-1",
    "queue_url": "https://sqs.eu-west-1.amazonaws.com/1/q.fifo",
    "table": "events",
    "index": "events",
    "stream": "events",
    "client_id": "app",
}


def values_of(recipe):
    return {name: PUBLIC.get(name, f"{SECRET}-{name}") for name in recipe.blanks}


def write_recipes(tofu, names=None):
    tofu.write(
        destination={
            one.name: {"name": one.name, "recipe": one.name, "recipe_values": values_of(one)}
            for one in recipes()
            if names is None or one.name in names
        }
    )


async def test_every_recipe_is_stored_as_the_command_line_stores_it(tofu, client):
    # A state and a node that have an older recipe, and a change by hand.
    names, admin = ["slack", "amplitude", "kinesis"], client.admin
    write_recipes(tofu, names)
    tofu.apply()
    slack, amplitude, kinesis = before = list((await admin.get_destinations(names)).values())
    await admin.update_destination(
        replace(slack, http=replace(slack.http, mapping=replace(slack.http.mapping, filter="true")))
    )
    await admin.update_destination(
        replace(amplitude, policy=replace(amplitude.policy, consent_categories=())),
        remove=["consent_categories"],
    )
    await admin.update_destination(
        replace(
            kinesis,
            http=replace(
                kinesis.http,
                batch=replace(
                    kinesis.http.batch, wrapper='{"StreamName": "other", "Records": ${events}}'
                ),
            ),
        )
    )
    tofu.apply("-refresh-only")
    assert tofu.apply() == {f"destination.{name}": "update" for name in names}
    assert [replace(one, etag="") for one in (await admin.get_destinations(names)).values()] == [
        replace(one, etag="") for one in before
    ]

    write_recipes(tofu)
    tofu.apply()
    for recipe in recipes():
        (wanted,) = load_destinations(
            recipe.path, read_filled(recipe.path, values_of(recipe))
        ).values()
        assert compared(await client.admin.get_destination(recipe.name), wanted, False) == (
            "unchanged",
            {},
        )
    assert tofu.plan() == {}
    assert (
        SECRET.encode() not in tofu.stored_bytes()
        and tofu.state()["destination.slack"]["nack_policy"] == "block_until"
    )

    tofu.import_again()
    assert tofu.plan() == {}
    assert tofu.import_again(generate=True) == {}


async def test_recipes_hold_where_secrets_are_sealed(provider, secure, tmp_path):
    tofu = Tofu(
        tmp_path / "work",
        provider,
        SPILLWAY_ADDRESS=secure.addresses[0],
        SPILLWAY_TOKEN=ADMIN_TOKEN,
        SPILLWAY_TLS_CA=secure.trust["tls_ca"],
    )
    # Their secrets are in a URL, a header, values and an OAuth application.
    write_recipes(tofu, ["clickhouse", "amplitude", "mixpanel", "hubspot"])
    tofu.apply()
    assert tofu.plan() == {} and SECRET.encode() not in tofu.stored_bytes()
    async with Client(secure.addresses, token=ADMIN_TOKEN, **secure.trust) as client:
        assert "sealed:" in (await client.admin.get_destination("clickhouse")).http.url
    assert (
        tofu.import_again(generate=True) == {}
        and SECRET not in (tofu.folder / "generated.tf").read_text()
    )


def test_a_changed_secret_fails_the_plan_although_it_is_sealed(provider, secure, tmp_path):
    tofu = Tofu(
        tmp_path / "work",
        provider,
        SPILLWAY_ADDRESS=secure.addresses[0],
        SPILLWAY_TOKEN=ADMIN_TOKEN,
        SPILLWAY_TLS_CA=secure.trust["tls_ca"],
    )
    http = {"url": "https://a.example", "headers": {"X-Key": "old"}}
    own = {"destination": "${spillway_destination.d.name}", "name": "acme", "http": http}
    shared = {"name": "changed", "http": http}
    tofu.write(destination={"d": shared}, tenant={"t": own})
    tofu.apply()
    assert tofu.plan() == {}
    for label, changed in (("tenant.t", own), ("destination.d", shared)):
        changed["http"] = http | {"headers": {"X-Key": "new"}}
        tofu.write(destination={"d": shared}, tenant={"t": own})
        (error,) = tofu.errors("plan")
        assert error["address"] == f"spillway_{label}" and "X-Key" in error["detail"]


async def test_a_generated_configuration_takes_any_key_and_any_json(tofu, client):
    """OpenTofu writes such keys without quotes, and JSON as a call of jsonencode."""
    names = ["for", "007", "a.b", "a b", '"q"', "é\\", "$${x}"]
    tofu.write(
        destination={
            "d": {
                "name": "crm.eu",
                "tenants": {name: {"weight": 2} for name in names},
                "sample_event": '{"b": [1.50, null], "a": "<é>", "c": null}',
            }
        },
        route={
            "r": {
                "source": "odd",
                "targets": [
                    {"destination": "${spillway_destination.d.name}", "by_subscription": True}
                ],
            }
        },
        tenant={
            "t": {
                "destination": "${spillway_route.r.source}",
                "name": "acme",
                "subscriptions": {"crm.eu": {}},
            }
        },
    )
    tofu.apply()
    before = (await client.admin.get_destination("crm.eu")).policy
    assert tofu.import_again(generate=True) == {}

    # A program that does quote keys writes the import's spelling inside the quotes.
    file = tofu.folder / "generated.tf"
    file.write_text(
        re.sub(r"(weight += )2", r"\g<1>3", file.read_text()).replace(
            '("a.b")', json.dumps('("a.b")')
        )
    )
    assert tofu.apply() == {"destination.d": "update"} and tofu.plan() == {}
    heavier = {name: replace(one, weight=3) for name, one in before.tenants.items()}
    assert (await client.admin.get_destination("crm.eu")).policy == replace(before, tenants=heavier)
    assert list(tofu.state()["tenant.t"]["subscriptions"]) == ["crm.eu"]


async def test_the_file_lies_over_the_recipe(tofu, client):
    """Values may come late, and a URL with a password stays out of the state. Another recipe, or
    none, leaves nothing of the first."""
    (tofu.folder / "late.tf").write_text('resource "terraform_data" "late" { input = "a.example" }')
    url = f"https://user:{SECRET}@${{terraform_data.late.output}}"
    blanks = {"url": url, "table": "t", "user": "u", "password": ""}
    own = {
        "name": "own",
        "recipe": "clickhouse",
        "recipe_values": blanks,
        "attempts_max": 7,
        "http": {"headers": {"X-More": "m"}},
    }
    each = {
        "name": "each",
        "recipe": "mixpanel",
        "recipe_values": {"token": ""},
        "tenant_retention": {"bytes_max": "5GiB"},
        "retention": {"bytes_max": 0},
        "http": {"url_per_tenant": True, "batch": {"messages_max": 5}},
    }

    async def apply():
        tofu.write(destination={"own": own, "each": each})
        tofu.apply()
        assert tofu.plan() == {} and SECRET.encode() not in tofu.stored_bytes()
        return (await client.admin.get_destinations(["own", "each"])).values()

    first, second = await apply()
    assert (first.policy.attempts_max, first.policy.backoff_cap, first.http.timeout) == (7, 300, 30)
    assert (first.http.url, first.http.headers) == (
        f"https://user:{SECRET}@a.example",
        {"X-ClickHouse-User": "u", "X-More": "m"},
    )
    assert (
        second.http.url,
        second.http.values,
        second.http.batch.messages_max,
        second.http.batch.stores_rest,
    ) == ("", {}, 5, True)
    assert (
        second.http.concurrency_max,
        second.policy.retention,
        second.policy.tenant_retention.bytes_max,
    ) == ("auto", None, 5 << 30)
    assert (
        json.loads(tofu.state()["destination.own"]["with_recipe"])["http"]["batch"]["lines"] is True
    )

    own |= {"recipe": "firehose", "recipe_values": {"region": "eu-west-1", "stream": "s"}}
    own |= {"remove": [*ALL_PROTECTIONS, "credentials"], "secrets_version": 2}
    each = {"name": "each", "http": {"url_per_tenant": True}, "remove": own["remove"]}
    first, second = await apply()
    assert (first.http.url, set(first.http.headers)) == (
        "https://firehose.eu-west-1.amazonaws.com",
        {"X-Amz-Target", "X-More"},
    )
    assert (second.http.mapping, second.http.batch, second.policy.attempts_max) == (
        None,
        None,
        None,
    )


async def test_the_guide_offers_the_catalog_as_the_command_line_does(provider, secure, tmp_path):
    tofu = Tofu(
        tmp_path / "work",
        provider,
        SPILLWAY_ADDRESS=secure.addresses[0],
        SPILLWAY_TOKEN=ADMIN_TOKEN,
        SPILLWAY_TLS_CA=secure.trust["tls_ca"],
    )
    guide = blocks(ROOT / "docs/operate/terraform.md")
    (example,) = (block.text for block in guide if "spillway_catalog" in block.text)
    # Each resource takes a moment, so this offers only one category.
    (tofu.folder / "catalog.tf").write_text(
        example.replace("if !", 'if tool.category == "Customer success and support" && !')
    )
    application = {"bridge": BRIDGE, "client_id": "app", "client_secret": SECRET}
    intercom = {"name": "intercom", "recipe": "catalog/intercom", "recipe_values": application}
    tofu.write(destination={"intercom": intercom})
    tofu.apply()
    assert tofu.plan() == {} and SECRET.encode() not in tofu.stored_bytes()

    category = catalog.selected(categories=["Customer success and support"])
    entries = [one for one in category if not one.application]
    async with Client(secure.addresses, token=ADMIN_TOKEN, **secure.trust) as client:
        stored = await client.admin.get_destinations(catalog.names())
        route = await client.admin.get_route("events")
    assert {target.destination for target in route.targets} == {one.name for one in entries}
    assert 1 < len(entries) < len(category)
    assert "sealed:" in stored["intercom"].http.oauth2.client_secret
    for entry in entries:
        wanted, found = (
            created(entry, Bridge(BRIDGE), {}),
            stored[entry.name],
        )
        # The end of a URL may be sealed.
        assert found.http.url.partition("sealed:")[0] in wanted.http.url
        found = replace(found, http=replace(found.http, url=wanted.http.url))
        assert compared(found, wanted, False) == ("unchanged", {})


def test_wrong_names_and_blanks_are_refused(tofu):
    tofu.write(
        destination={
            "a": {"name": "a", "recipe": "slak"},
            "b": {"name": "b", "recipe_values": {"token": SECRET}},
            "c": {"name": "c", "recipe": "amplitude", "recipe_values": {"apikey": SECRET}},
            "d": {"name": "d", "recipe": "catalog/brase"},
            "e": {"name": "e", "recipe": "catalog/braze"},
        }
    )
    assert len(tofu.errors("plan")) == 6 and SECRET not in tofu.said()
    for words in (
        '"slak" is not one of amplitude, ',
        "needs recipe",
        "spillway catalog list",
        "needs bridge",
        'has "apikey"',
        "needs api_key (the API key of the project)",
    ):
        assert words in tofu.said()


async def test_a_warehouse_and_its_tenant_are_created_together(tofu, client):
    """A plan tries a tenant's URL before the destination exists, and must not insist on HTTP."""
    url = "postgresql://db.example/events"
    tofu.write(
        destination={"w": {"name": "tables", "recipe": "postgres"}},
        tenant={
            "t": {
                "destination": "${spillway_destination.w.name}",
                "name": "acme",
                "http": {"url": url},
            }
        },
    )
    tofu.apply()
    assert (await client.admin.get_tenant("tables", "acme")).http.url == url
    assert tofu.plan() == {}
