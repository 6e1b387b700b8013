"""Tests what a plan of the Terraform provider tells before anything is stored, and that it changes
nothing without a reason."""

from __future__ import annotations

import json
import re
from dataclasses import replace

import pytest
from spillway.client import InvalidArgument, TokenScope
from spillway.client.model import Destination, Record, Route, RouteTarget

from tests.go.tofu import MODULE, Tofu

pytestmark = pytest.mark.xdist_group("terraform-plans")
URL = "https://a.example"
READ = {"action": "read", "destinations": "*", "tenants": "*"}


def faults(tofu, command="plan"):
    """Returns, by resource, the attribute at which a command that must fail has its error."""
    return {
        one["address"].partition(".")[2]: one["detail"].partition(": ")[0]
        for one in tofu.errors(command)
    }


def warned(tofu):
    return "\n".join(
        f"{one['summary']}: {one['detail']}"
        for one in tofu.diagnostics
        if "development overrides" not in one["summary"]
    )


def test_likely_misspellings_are_refused(tofu):
    tofu.write(
        token={
            "a": {
                "scopes": [READ, {"action": "produce", "destinations": "track", "tenant": "acme"}]
            },
            "b": {"scopes": [{"action": "lease", "destination": "track"}]},
            "c": {"scopes": [READ], "limits": {"max_streams": 1}},
        },
        route={"d": {"source": "r", "targets": [{"destination": "crm", "by_subscriptions": True}]}},
        destination={
            "e": {"name": "e", "http": {"url": URL, "signing_secret": ["hush"]}},
            "f": {"name": "f", "tenant_limit": {"message_per_second": 5}},
            "g": {"name": "g", "tenants": {"acme": {"limits": {"leases_max": 1}}}},
        },
        tenant={
            "h": {"destination": "r", "name": "h", "subscriptions": {"crm": {"disable": True}}},
            "i": {"destination": "e", "name": "i", "http": {"header": {"A": "hush"}}},
        },
    )
    assert faults(tofu) == {
        "a": "scopes[1].tenant",
        "b": "scopes[0].destination",
        "c": "limits.max_streams",
        "d": "targets[0].by_subscriptions",
        "e": "http.signing_secret",
        "f": "tenant_limit.message_per_second",
        "g": 'tenants["acme"].limits',
        "h": 'subscriptions["crm"].disable',
        "i": "http.header",
    }
    assert "write tenants" in tofu.said() and "hush" not in tofu.said()


def test_other_misspellings_get_a_warning_where_the_default_widens(tofu):
    """Those that reach across tenants are told until the file spells them out, and the others once.
    Keys of the file's own still pass."""
    destination = {
        "name": "typos",
        "tenant_limit": {"per_second": 5},
        "limit": {"leases_max": 5, "per_second": 5},
        "http": {"url": URL},
    }
    scope, target = (
        {"action": "produce", "destinations": "", "tenatns": "acme"},
        {"destination": "${spillway_destination.d.name}"},
    )

    def apply():
        tofu.write(
            destination={"d": destination},
            token={"t": {"scopes": [scope]}},
            route={"r": {"source": "typo", "targets": [target]}},
        )
        return tofu.apply()

    target |= {"subscribed": True, "fitler": "key == 'a'"}
    apply()
    always = [
        "tenants is not set, so the scope covers all tenants",
        "destinations is not set",
        "by_subscription is not set",
        "tenant_limit: The object sets nothing",
    ]
    once = [
        "targets[0].filter: no message is filtered out",
        "\nlimit.messages_per_second: no limit",
    ]
    assert [one for one in always + once if one not in warned(tofu)] == []
    assert "burst" not in warned(tofu)
    assert apply() == {} and [one for one in always + once if one in warned(tofu)] == always

    scope |= {"destinations": "*", "tenants": "*", "tenant": "acme"}
    target |= {"by_subscription": False}
    destination |= {"tenant_limit": None, "limit": {"leases_max": 5, "max_leases": 5}}
    assert apply() == {"destination.d": "update"} and warned(tofu) == ""
    assert apply() == {}


async def test_patterns_and_consent_categories_of_a_tenant_are_stored_and_stay(tofu, client):
    name = "${spillway_destination.d.name}"
    tofu.write(
        destination={"d": {"name": "patterns"}},
        route={
            "r": {
                "source": "patterned",
                "targets": [{"destination": name, "by_subscription": True}],
            }
        },
        tenant={
            "own": {
                "destination": name,
                "name": "acme",
                "events": ["*.paid"],
                "consent_categories": ["C0002"],
            },
            "on": {
                "destination": "${spillway_route.r.source}",
                "name": "acme",
                "subscriptions": {"patterns": {"events": ["order.*", "Paid"]}},
            },
        },
    )
    tofu.apply()
    own, on = (
        await client.admin.get_tenant("patterns", "acme"),
        await client.admin.get_tenant("patterned", "acme"),
    )
    assert (own.event_patterns, own.consent_categories) == (("*.paid",), ("C0002",))
    assert on.subscriptions["patterns"].event_patterns == ("order.*",) and tofu.apply() == {}


async def test_order_means_nothing(tofu, client):
    """Neither in the file, nor at the node, nor in an import; and a state of 0.5.0 lacks the newer
    attributes."""
    scopes = [{"action": "produce", "destinations": "a", "tenants": "b"}, {"action": "lease"}, READ]
    targets = [{"destination": f"${{spillway_destination.{name}.name}}"} for name in "ab"]
    lists = {"segment_names": ["B", "A"], "consent_categories": ["x", "y"]}

    def write():
        tofu.write(
            token={"t": {"scopes": scopes}},
            route={"r": {"source": "sorted", "targets": targets}},
            destination={name: {"name": f"sorted-{name}", **lists} for name in "ab"},
        )

    write()
    tofu.apply()
    path = tofu.folder / "terraform.tfstate"
    newer = re.findall(
        r'"(\w+)"',
        "".join(
            re.findall(
                r'"misspellings": (\[.*?\])', (MODULE / "provider/schema.json").read_text(), re.S
            )
        ),
    )
    newer = {*newer, "recipe", "recipe_values", "with_recipe"}
    path.write_text(
        json.dumps(
            json.loads(
                path.read_text(),
                object_hook=lambda table: {
                    name: value
                    for name, value in table.items()
                    if value is not None or name not in newer
                },
            )
        )
    )

    for one in (scopes, targets, *lists.values()):
        one.reverse()
    scopes.append({"action": "READ"})
    write()
    assert tofu.plan() == {}
    route = await client.admin.get_route("sorted")
    await client.admin.update_route(replace(route, targets=route.targets[::-1]))
    assert tofu.plan() == {}
    assert tofu.import_again() == {}

    scopes[2]["tenants"], targets[0]["filter"] = "c", "key == 'a'"
    write()
    assert tofu.apply() == {"token.t": "replace", "route.r": "update"}
    assert {
        one.destination: one.filter for one in (await client.admin.get_route("sorted")).targets
    } == {"sorted-a": "", "sorted-b": "key == 'a'"}


async def test_a_plan_finds_what_nodes_refuse(tofu, client):
    """Also in resources whose destination is yet to be made, and beside values that are not known
    yet."""
    admin, new, late = (
        client.admin,
        "${spillway_destination.new.name}",
        "${terraform_data.late.output}",
    )
    await admin.update_destination(Destination("there"), create=True)
    await admin.update_route(
        Route("chosen", (RouteTarget("there", by_subscription=True),)), create=True
    )
    await admin.update_route(Route("fixed", (RouteTarget("there"),)), create=True)
    broken = {"mapping": {"body": "{event."}}
    tofu.write(
        destination={
            "new": {"name": "new", "http": {"url_per_tenant": True}},
            "mapping": {"name": "m", "http": {"url": URL, **broken}},
            "late": {"name": "l", "http": {"url": late, "headers": {"A": late}, **broken}},
            "rule": {"name": "r", "attempts_max": 3},
            "route": {"name": "fixed"},
            "star": {"name": "a*"},
        },
        route={
            "new": {
                "source": "new-route",
                "targets": [{"destination": new, "by_subscription": True}],
            },
            "filter": {
                "source": "f",
                "targets": [{"destination": "${spillway_route.new.source}", "filter": "key =="}],
            },
            "cycle": {"source": "c", "targets": [{"destination": "missing"}, {"destination": "c"}]},
        },
        tenant={
            "weight": {"destination": new, "name": "a", "weight": 1000},
            "url": {"destination": new, "name": "b", "http": {"url": "b"}},
            "own_mapping": {"destination": new, "name": "c", "http": broken},
            "own_filter": {"destination": new, "name": "d", "filter": "key =="},
            "no_http": {"destination": "there", "name": "e", "http": {"url": URL}},
            "no_target": {"destination": "chosen", "name": "f", "subscriptions": {"other": {}}},
            "subscription": {
                "destination": "${spillway_route.new.source}",
                "name": "g",
                "subscriptions": {"new": {"filter": "("}},
            },
        },
    )
    (tofu.folder / "late.tf").write_text(
        'resource "terraform_data" "late" { input = "https://late.example" }'
    )
    assert faults(tofu) == {
        "mapping": "http.mapping.body",
        "late": "http.mapping.body",
        "rule": "nack_policy",
        "route": "name",
        "star": "name",
        "filter": "targets[0].filter",
        "cycle": "targets",
        "weight": "weight",
        "url": "http.url",
        "own_mapping": "http.mapping.body",
        "own_filter": "filter",
        "no_http": "http",
        "no_target": 'subscriptions["other"]',
        "subscription": 'subscriptions["new"].filter',
    }
    assert "cycle of routes: c -> c\n" in tofu.said() + "\n"
    assert "'missing' is neither a destination nor" in warned(tofu)
    assert not await admin.get_destinations(["new", "m", "l"])


async def test_a_plan_refuses_nothing_that_the_same_apply_allows(tofu, client):
    destination, name = {"name": "grows"}, "${spillway_destination.d.name}"
    routes = {
        "a": {"source": "loop-a", "targets": [{"destination": "${spillway_route.b.source}"}]},
        "b": {"source": "loop-b", "targets": [{"destination": name}]},
    }
    tofu.write(destination={"d": destination}, route=routes)
    tofu.apply()

    destination |= {
        "tenant_endpoints_max": 2,
        "http": {"url_per_tenant": True, "mapping": {"body": "'text'"}},
    }
    routes["a"]["targets"] = [{"destination": name, "by_subscription": True}]
    routes["b"]["targets"] = [{"destination": "${spillway_route.a.source}"}]
    tenants = {
        "second": {
            "destination": name,
            "name": "acme#2",
            "http": {"url": URL, "mapping": {"format": "text"}},
        },
        "on": {
            "destination": "${spillway_route.a.source}",
            "name": "acme",
            "subscriptions": {"grows#2": {}},
            "depends_on": ["spillway_tenant.second"],
        },
    }
    tofu.write(destination={"d": destination}, route=routes, tenant=tenants)
    assert len(tofu.apply()) == 5 and not re.search("exist|not checked", warned(tofu))

    # An update is tried on what is stored, and a destroy on what waits.
    del destination["tenant_endpoints_max"]
    tofu.write(destination={"d": destination}, route=routes, tenant=tenants)
    assert faults(tofu) == {"d": "tenant_endpoints_max"}
    destination["tenant_endpoints_max"] = 2
    tofu.write(destination={"d": destination}, route=routes, tenant=tenants)
    async with client.producer() as producer:
        await producer.send_many([Record("grows", b"1", "acme#2")])
    filtering = {
        name: one | {"filter": "false"} if one["name"] == "acme#2" else one
        for name, one in tenants.items()
    }
    tofu.write(destination={"d": destination}, route=routes, tenant=filtering)
    assert tofu.plan() == {"tenant.second": "update"}  # It applies to later events.
    filtering["second"]["http"] = {"url": URL, "mapping": {"format": "text", "filter": "false"}}
    tofu.write(destination={"d": destination}, route=routes, tenant=filtering)
    assert faults(tofu) == {"second": "http.mapping.filter"} and "up to 1 of" in tofu.said()
    filtering["second"]["delete_waiting"] = True
    tofu.write(destination={"d": destination}, route=routes, tenant=filtering)
    assert tofu.plan() == {"tenant.second": "update"}
    tofu.write(destination={"d": destination}, route=routes, tenant=tenants)
    tofu.plan("-destroy")
    assert '"grows" has 1 messages' in warned(tofu) and '"acme#2" has 1 messages' in warned(tofu)


def test_new_resources_are_planned_without_a_cluster(provider, secure, tmp_path):
    """The same apply may make it, or its token."""
    tofu = Tofu(
        tmp_path / "work",
        provider,
        SPILLWAY_ADDRESS=secure.addresses[0],
        SPILLWAY_TLS_CA=secure.trust["tls_ca"],
    )
    tofu.write(destination={name: {"name": name} for name in "ab"})
    assert (
        len(tofu.plan()) == 2 and warned(tofu).count("The cluster has not checked this plan") == 1
    )


async def test_tokens_are_checked_as_nodes_check_them(tofu, client):
    wrong = {
        "scopes": {"scopes": []},
        "many": {"scopes": [READ] * 65},
        "short": {"ttl": "0.5s"},
        "long": {"ttl": 3651 * 86400},
        "name": {"name": "é" * 128},
        "control": {"scopes": [READ | {"destinations": "a\x85"}]},
        "lease": {"scopes": [{"action": "lease", "tenants": ""}]},
    }
    tofu.write(
        token={label: {"scopes": [READ]} | one for label, one in wrong.items()}
        | {
            "streams": {"scopes": [READ], "limits": {"streams_max": 1 << 31}},
            "right": {
                "scopes": [READ] * 63 + [{"action": "lease", "tenants": "*"}],
                "ttl": "3650d",
                "name": "a" * 255,
            },
        }
    )
    assert faults(tofu) == {
        "scopes": "scopes",
        "many": "scopes",
        "short": "ttl",
        "long": "ttl",
        "name": "name",
        "control": "scopes[0].destinations",
        "lease": "scopes[0].tenants",
        "streams": "limits.streams_max",
    }
    for one in wrong.values():
        with pytest.raises(InvalidArgument):
            await client.admin.create_token(
                one.get("name", ""),
                [TokenScope(**scope) for scope in one.get("scopes", [READ])],
                ttl=one.get("ttl"),
            )


async def test_a_plan_removes_no_protection_by_omission_and_needs_units(tofu, client):
    destination = {"name": "guarded", "http": {"url": URL}}
    target = {"destination": "${spillway_destination.d.name}"}
    route = {"source": "guarding", "targets": [target | {"filter": "true"}]}
    tofu.write(destination={"d": destination}, route={"r": route})
    tofu.apply()
    stored = await client.admin.get_destination("guarded")
    http = replace(stored.http, drop_fields=("email",))
    await client.admin.update_destination(replace(stored, http=http))

    tofu.write(destination={"d": destination}, route={"r": route})
    assert list(faults(tofu)) == ["d"] and "--remove http.drop_fields" in tofu.said()
    destination["http"]["drop_fields"] = []
    route["targets"] = [target]
    tofu.write(destination={"d": destination}, route={"r": route})
    assert list(faults(tofu)) == ["r"] and "targets.guarded.filter" in tofu.said()
    route["remove"] = ["targets.guarded.filter"]
    tofu.write(destination={"d": destination}, route={"r": route})
    assert tofu.apply() and tofu.apply() == {}
    assert not (await client.admin.get_destination("guarded")).http.drop_fields

    tofu.write(destination={"d": destination | {"ttl": 7, "lease_seconds": 7}})
    assert faults(tofu) == {"d": "ttl"} and "has no unit" in tofu.said()
