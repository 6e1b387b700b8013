"""Tests how exports of Segment are read and translated, without a cluster."""

import json
from functools import cache

import pytest
from spillway.cli.commands.importing import segment_vendors
from spillway.cli.commands.importing.exports import Exported, read_exports
from spillway.cli.commands.importing.report import Report
from spillway.cli.commands.importing.segment_connections import Connector
from spillway.cli.commands.importing.segment_export import RULES, SOURCES, workspace_of
from spillway.cli.commands.importing.segment_fql import Untranslatable, filter_of
from spillway.cli.commands.importing.segment_plans import blocking_of, document_of
from spillway.cli.commands.importing.segment_tenants import tenants_of
from spillway.client import InvalidArgument
from spillway.client.files import catalog
from spillway.client.files.policy_file import parse_destination
from spillway.client.files.recipes import read_filled, recipe

from tests.unit.cli.segment_exports import (
    ORDER_RULE,
    PLAN,
    PLAN_ID,
    amplitude,
    destination,
    destination_filter,
    files_of,
    key_of,
    mapping,
    pages,
    schema_settings,
    source,
    write_files,
)

SHOP, AMPLITUDE = source("shop"), amplitude("shop")
RECIPES = ("amplitude", "mixpanel", "hubspot", "webhooks")


@cache
def offered():
    found = [*map(recipe, RECIPES)]
    found += [
        catalog.entry(name).recipe for name in ("braze", "customerio", "reddit-conversions", "jimo")
    ]
    blanks = {"bridge": "https://bridge.example"}
    return {
        one.name: parse_destination(
            read_filled(one.path, {name: blanks.get(name, "x") for name in one.blanks})
        )
        for one in found
    }


@pytest.fixture
def read(tmp_path):
    return lambda files: workspace_of(read_exports([write_files(tmp_path, files)]))


@pytest.fixture
def connect(read, capsys):
    """Returns the subscriptions of the source "shop" by target, and the report's omissions."""

    def connect(files, *, assume_unfiltered=False):
        workspace, report = read(files), Report(dry_run=True)
        connector = Connector(workspace, offered(), report, assume_unfiltered=assume_unfiltered)
        found = connector.connections(
            workspace.objects[SOURCES]["idshop"], "shop", lacks_plan=False
        )
        report.show(as_json=True)
        omissions = json.loads(capsys.readouterr().out)["not_carried_over"]
        return {one.target: one.subscription for one in found}, json.dumps(omissions)

    return connect


THREE = [source("a"), source("b"), source("c")]


@pytest.mark.parametrize(
    "responses",
    [
        pages("sources", THREE),
        pages("sources", THREE, 2),
        [pages("sources", THREE, 2)],
        [page["data"] for page in pages("sources", THREE, 1)],
        [THREE],
        THREE,
        [{"data": THREE}],
        [{"data": {"source": one, "trackingPlanId": None}} for one in THREE],
        [THREE, [{**one, "writeKeys": []} for one in THREE]],
    ],
)
def test_every_form_of_a_list_gives_the_same_sources(read, responses):
    workspace = read({"export": responses})
    keys = [one.texts("writeKeys") for one in workspace.objects[SOURCES].values()]
    assert keys == [[key_of(slug)] for slug in "abc"]
    assert not workspace.gaps and not workspace.plan_of_source


def test_missing_pages_and_error_responses_are_noted(read):
    error = {"errors": [{"type": "forbidden"}]}
    workspace = read({"sources": pages("sources", THREE, 2)[:1], "functions": [error]})
    assert [gap.what for gap in workspace.gaps] == ["an error response", "further sources"]


@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({"sources": [SHOP, {"name": "workspaces/w/sources/js"}]}, "no response of Segment's"),
        ({"destinations": [AMPLITUDE]}, "no source"),
        ({"sources": [{"data": {"sources": "shop"}}]}, "sources: expected an array"),
    ],
)
def test_what_is_no_export_is_refused(read, files, words):
    with pytest.raises(InvalidArgument, match=words):
        read(files)


def test_rules_and_sources_find_their_plan_by_the_path_or_the_response(read):
    workspace = read(
        {
            "plans": [[PLAN, {**PLAN, "id": "tp_1"}, {**PLAN, "id": "tp_10"}]],
            "sources": [THREE, {"data": {"source": THREE[0], "trackingPlanId": PLAN_ID}}],
            "sources-of-tp_10": [THREE[1:2]],
            "tp_10/rules": pages("rules", [ORDER_RULE] * 2, 1),
            "tp_1-rules": pages("rules", [ORDER_RULE] * 2, 1)[:1],
            "rules": [[ORDER_RULE]],
        }
    )
    assert workspace.plan_of_source == {"ida": PLAN_ID, "idb": "tp_10"}
    complete = [workspace.listing(RULES, one).is_complete for one in (PLAN_ID, "tp_1", "tp_10")]
    assert complete == [False, False, True]
    assert [gap.what for gap in workspace.gaps] == ["rules"]


@pytest.mark.parametrize(
    "condition",
    [
        'properties.plan = "free"',
        'type = "track" and event = "A" or event = "B"',
        "!type = 'track'",
        'match(event, "A*B")',
        'event = "unclosed',
        r'event = "a\nb"',
        'lowercase(event) = "a"',
        "(" * 2000,
        "",
    ],
)
def test_a_condition_in_doubt_is_not_translated(condition):
    with pytest.raises(Untranslatable):
        filter_of(condition)


def test_spaces_after_a_condition_cost_linear_time():
    """In quadratic time, this would take hours."""
    assert filter_of('type = "track"' + " " * 1_000_000) == filter_of('type = "track"')


@pytest.mark.parametrize(
    ("changes", "wanted", "lacks"),
    [
        ({}, ("report", "report", {}), 0),
        ({"track": {"allowUnplannedEvents": False}}, ("report", "dead_letter", {}), 0),
        (
            {"track": {"allowUnplannedEventProperties": False}},
            ("omit", "report", {"page": "report"}),
            0,
        ),
        (
            {"track": {"allowPropertiesOnViolations": False}},
            ("dead_letter", "report", {"page": "report"}),
            0,
        ),
        (
            {"track": {"allowPropertiesOnViolations": False, "allowEventOnViolations": True}},
            ("report", "report", {}),
            1,
        ),
        (
            {"identify": {"allowUnplannedTraits": False}},
            ("report", "report", {"identify": "omit"}),
            0,
        ),
    ],
)
def test_schema_settings_become_actions(tmp_path, changes, wanted, lacks):
    settings = Exported(tmp_path, "", schema_settings("shop", **changes)["data"]["settings"])
    rules = [
        Exported(tmp_path, "", one) for one in (ORDER_RULE, {"type": "PAGE", "jsonSchema": {}})
    ]
    text, omissions = document_of(rules, blocking_of(settings))
    plan = json.loads(text)
    assert (plan["on_violation"], plan["unplanned_events"], plan["actions"]) == wanted
    assert len(omissions) == lacks


def test_what_the_common_schema_blocks_stays_blocked(tmp_path):
    changed = schema_settings("shop", identify={"commonEventOnViolations": "BLOCK"})
    common = {"type": "COMMON", "version": 1.0, "jsonSchema": {"required": ["context"]}}
    blocking = blocking_of(Exported(tmp_path, "", changed["data"]["settings"]))
    plan = json.loads(document_of([Exported(tmp_path, "", common)], blocking)[0])
    assert (plan["on_violation"], plan["actions"]) == ("report", {"identify": "dead_letter"})


def test_each_entry_of_the_catalog_is_found_by_its_names_in_segment(tmp_path):
    for entry in catalog.entries():
        for name in entry.table["segment_names"]:
            assert (
                segment_vendors.vendor_of(Exported(tmp_path, "", {"name": name})).name == entry.name
            )


@pytest.mark.parametrize(
    ("given", "target", "url", "values"),
    [
        (
            amplitude("shop", {"endpoint": "europe"}),
            "amplitude",
            "https://api.eu.amplitude.com/2/httpapi",
            {"api_key": "amplitude-shop"},
        ),
        (
            destination(
                "shop",
                "Mixpanel (Actions)",
                "actions-mixpanel",
                {"projectToken": "t", "apiRegion": "EU 🇪🇺", "apiSecret": "••••"},
            ),
            "mixpanel",
            "https://api-eu.mixpanel.com/import",
            {"token": "t"},
        ),
        (
            destination(
                "shop",
                "Customer.io (Actions)",
                "actions-customerio",
                {"siteId": 7, "apiKey": "k", "accountRegion": "EU 🇪🇺"},
            ),
            "customerio",
            "",
            {"siteId": "7", "apiKey": "k", "accountRegion": "EU"},
        ),
        (
            destination(
                "shop",
                "Braze",
                "braze",
                {"apiKey": "app", "appGroupId": "rest", "datacenter": "us02"},
                components=["SERVER"],
            ),
            "braze",
            "",
            {"app_id": "app", "api_key": "rest", "endpoint": "https://rest.iad-02.braze.com"},
        ),
    ],
)
def test_keys_and_regions_are_carried_over(connect, given, target, url, values):
    subscription = connect(files_of([SHOP], [given]))[0][target]
    assert (subscription.http.url, subscription.http.values) == (url, values)
    assert not subscription.disabled


def with_filter(*arguments):
    return files_of([SHOP], [AMPLITUDE], filters=[destination_filter(AMPLITUDE, *arguments)])


def with_mapping(*arguments, **settings):
    return files_of([SHOP], [AMPLITUDE], mappings=[mapping(AMPLITUDE, *arguments, **settings)])


def with_destination(*arguments, **options):
    return files_of([SHOP], [destination("shop", *arguments, **options)])


DROP_EMAIL = {"type": "DROP_PROPERTIES", "fields": {"context.traits": ["email"], "": ["a.b"]}}
HASHING = {"id": "t", "name": "Hash", "sourceId": "idshop", "enabled": True, "if": "all"}
INSERTED = {"id": "i", "name": "Scrub", "integrationId": AMPLITUDE["id"], "classId": "c"}
REDDIT = {"ad_account_id": "a", "conversion_token": "t", "test_mode": True}


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (files_of([SHOP], [amplitude("shop", enabled=False)]), "[]"),
        (files_of([SHOP], [amplitude("shop", {"apiKey": "••••••••1234"})]), "mask"),
        (files_of([SHOP], [amplitude("shop", {"endpoint": "mars"})]), "region"),
        (with_filter('properties.plan = "free"'), "Keep back"),
        (with_filter("all", {"type": "SAMPLE", "percent": 0.1}), "Keep back"),
        (with_filter("all", {"type": "ALLOW_PROPERTIES", "fields": {"traits": []}}), "Keep back"),
        (with_filter('type = "track"', DROP_EMAIL), "Keep back"),
        (with_mapping('type = "track" and properties.paid = true'), "trigger"),
        (with_mapping(user_id={"@path": "$.properties.alias"}), "user_id of the mapping"),
        (with_mapping(enabled=False), "No mapping is enabled"),
        (files_of([SHOP], [AMPLITUDE]) | {"transformations": [HASHING]}, "Hash"),
        (files_of([SHOP], [AMPLITUDE]) | {"instances": [INSERTED]}, "Scrub"),
        (with_destination("HubSpot Cloud Mode (Actions)", "actions-hubspot-cloud", {}), "oauth2"),
        (with_destination("Reddit Conversions API", "reddit-conversions-api", REDDIT), "test mode"),
        (with_destination("Jimo", "jimo", {"apiKey": "k"}, components=["SERVER"]), "classic"),
    ],
)
def test_a_destination_that_could_get_wrong_events_is_switched_off(connect, files, words):
    subscriptions, omissions = connect(files)
    (subscription,) = subscriptions.values()
    assert subscription.disabled and words in omissions
    assert "•" not in str(subscription.http.values)


@pytest.mark.parametrize(
    ("files", "words"),
    [
        (
            with_destination("Facebook Pixel", "facebook-pixel", {}, components=["BROWSER"]),
            "device",
        ),
        (with_destination("Unheard Of", "unheard-of", {}), "no such destination"),
        (with_destination("Klaviyo (Actions)", "actions-klaviyo", {}), "catalog apply"),
        (with_destination("Slack (Actions)", "actions-slack", {}), "--recipe"),
        (files_of([SHOP], [AMPLITUDE]) | {"filters": []}, "its filters"),
        (files_of([SHOP], [AMPLITUDE]) | {"subscriptions": [{"errors": []}]}, "its mappings"),
        (
            files_of([SHOP], [AMPLITUDE]) | {"filters": [*pages("filters", []), {"errors": []}]},
            "its filters",
        ),
    ],
)
def test_a_destination_that_cannot_move_is_reported(connect, files, words):
    subscriptions, omissions = connect(files)
    assert not subscriptions and words in omissions


def test_one_destinations_filters_say_nothing_about_anothers(connect):
    other = destination("shop", "Mixpanel (Actions)", "actions-mixpanel", {"projectToken": "t"})
    files = files_of([SHOP], [AMPLITUDE, other])
    files[f"destination/{other['id']}/filters"] = files.pop("filters")
    assert list(connect(files)[0]) == ["mixpanel"]
    assert sorted(connect(files, assume_unfiltered=True)[0]) == ["amplitude", "mixpanel"]


def test_a_missing_page_of_filters_is_noticed_among_those_of_other_destinations(connect):
    two = [destination_filter(AMPLITUDE, f'event = "{n}"', number=n) for n in range(2)]
    files, own = files_of([SHOP], [AMPLITUDE]), pages("filters", two, 1)
    for page in own:
        assert not connect(
            files | {"filters": [page, *pages("filters", [])]}, assume_unfiltered=True
        )[0]
    assert connect(files | {"filters": own})[0]["amplitude"].filter.count("!") == 2


def test_dropped_fields_become_field_rules(connect):
    subscription = connect(with_filter("all", DROP_EMAIL))[0]["amplitude"]
    assert set(subscription.http.drop_fields) == {"context.traits.email", "a.b", r"a\.b"}
    assert not subscription.disabled


def test_of_two_instances_the_enabled_one_gets_the_only_place(connect):
    both = [amplitude("shop", enabled=False), amplitude("shop", {"apiKey": "live"}, number=2)]
    subscriptions, omissions = connect(files_of([SHOP], both))
    assert subscriptions["amplitude"].http.values == {"api_key": "live"}
    assert len(subscriptions) == 1 and "tenant_endpoints_max" in omissions


def test_each_url_of_a_webhook_becomes_an_endpoint(connect):
    headers = [{"key": "", "value": ""}, {"key": "X-Key", "value": "k"}]
    settings = {
        "globalHook": "https://a.example",
        "hooks": [{"hook": "https://a.example", "headers": headers}, {"hook": "https://b.example"}],
        "sharedSecret": "",
    }
    classic = destination("shop", "Webhooks", "webhooks", settings, components=["SERVER"])
    signed = destination(
        "shop", "Webhooks (Actions)", "actions-webhook", {"sharedSecret": "••"}, number=2
    )
    files = files_of([SHOP], [classic, signed], mappings=[mapping(signed, url="https://c.example")])
    found = {
        name: (one.http.url, one.http.headers, one.disabled)
        for name, one in connect(files)[0].items()
    }
    assert found == {
        "webhooks": ("https://a.example", {"X-Key": "k"}, False),
        "webhooks#2": ("https://b.example", {}, False),
        "webhooks#3": ("https://c.example", {}, True),
    }


@pytest.mark.parametrize(
    ("text", "wanted"),
    [
        ("Source;Tenant\r\na;one\r\nidb;\r\n", {"ida": "one", "idb": "acme~b"}),
        ("source,tenant\na,one\nb,one\n", "would both be the tenant 'one'"),
        ("source,tenant\nd,one\n", "line 2: .* no source"),
        ("source,tenant\na,acme~Dev\n", "lower-case"),
        ("source,tenant\na,one#2\n", "without a '#'"),
        ("a,one\nb,two\n", "header"),
    ],
)
def test_a_file_chooses_sources_and_their_tenants(read, tmp_path, text, wanted):
    sources = read({"sources": THREE}).objects[SOURCES]
    (path := tmp_path / "tenants.csv").write_text(text)
    if isinstance(wanted, dict):
        assert tenants_of(sources, "acme", path) == wanted
    else:
        with pytest.raises(InvalidArgument, match=wanted):
            tenants_of(sources, "acme", path)
