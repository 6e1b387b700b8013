"""Connects destinations of the catalog in Chromium on the production hub, edits their mappings, and
follows their events through the bridge to mocks of the vendors. Every connection has TLS."""

from __future__ import annotations

import base64
import json
import re
import secrets
from contextlib import suppress
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from testkit import bridge
from tests.hub import production_hub
from tests.integration.certificates import Authority
from tests.waiting import block_until
from tests.web.browser import (
    NEEDS_CHROMIUM,
    button,
    change,
    chromium,
    inspect,
    inspect_variant,
    shows,
    tab,
)
from tests.web.test_portal import card, follow
from tests.web.test_portal_recipes import enter

pytestmark = [
    pytest.mark.xdist_group("web-portal-catalog"),
    NEEDS_CHROMIUM,
    pytest.mark.skipif(bool(bridge.lacks()), reason=bridge.lacks()),
]

BRAZE, CUSTOMERIO, GOOGLE = "braze", "customerio", "google-analytics-4"
KEYS = {name: secrets.token_hex(16) for name in (BRAZE, CUSTOMERIO, GOOGLE)}
SITE_ID, WRONG_KEY = secrets.token_hex(10), f"wrong{secrets.token_hex(16)}"
MEASUREMENT_ID = "G-7Q4XK29ZPM"  # not a secret


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    authority = Authority(tmp_path_factory.mktemp("vendors"), "vendors")
    brand = "--portal-name", "Northwind Data", "--portal-color", "#4b2e83"
    with (
        bridge.Vendors(tls=authority.issue("vendors", "127.0.0.1")) as vendors,
        production_hub(tmp_path_factory.mktemp("portal-catalog"), web=brand, https=True) as hub,
    ):
        hub.add_bridge()
        trust = {"NODE_EXTRA_CA_CERTS": str(authority.path)}
        hub.start("bridge", "--mock", vendors.url, env=hub.environment | trust)
        hub.start("dispatcher")
        hub.run("catalog", "apply")
        with chromium() as browser:
            yield SimpleNamespace(server=hub, vendors=vendors, browser=browser)


@pytest.fixture
def page(world):
    with tab(world.browser, world.server, ignore_https_errors=True) as made:
        yield made


def test_the_gallery_shows_the_whole_catalog_without_a_call_for_each_card(page, world):
    offered = world.server.call("GetRoute", source="events")["route"]["targets"]
    # These are only for imported mappings.
    offered = [one for one in offered if not one["destination"].endswith("-actions")]
    calls = []
    page.on("request", lambda request: "/v1/" in request.url and calls.append(request))
    enter(page, world, "visitor")
    expect(page.locator(".card")).to_have_count(len(offered))
    # The page repeats some calls for as long as it is open.
    assert len({(call.url, call.post_data) for call in calls}) < 10 < 70 <= len(offered)

    for typed, title in ("GA4", "Google Analytics 4"), ("customer io", "Customer.io"):
        page.get_by_label("Search destinations").fill(typed)
        expect(page.locator(".card h2").first).to_have_text(title)

    categories = page.get_by_role("group", name="Category")
    expect(button(categories, "Other")).to_have_count(0)
    button(categories, "Attribution and referrals").click()
    inspect(page, "portal-gallery")


def test_the_gallery_has_an_entry_for_imported_mappings_only_for_those_who_use_it(page, world):
    subscribe(world.server, "migrant", "amplitude-actions", disabled=True)
    enter(page, world, "migrant")
    follow(page, "Add destination")
    expect(page.locator('.card a[href*="-actions&"]')).to_have_attribute(
        "href", re.compile("amplitude-actions")
    )


def fill(dialog, typed):
    for label, text in typed.items():
        dialog.get_by_label(label, exact=True).fill(text)
    expect(dialog).to_contain_text("From now on")


def connect(dialog, outcome="The test event has arrived"):
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text(outcome)
    button(dialog, "Close").click()


def connect_three(page):
    dialog, search = page.get_by_role("dialog"), page.get_by_label("Search destinations")
    search.fill("customer.io")
    button(card(page, "Customer.io"), "Connect").click()
    expect(dialog.get_by_label("Region").locator(":checked")).to_have_text("United States")
    dialog.get_by_label("Region").select_option(label="European Union")
    fill(dialog, {"Site ID": SITE_ID, "API key": KEYS[CUSTOMERIO]})
    connect(dialog)

    follow(page, "Add destination")
    button(page.get_by_role("group", name="Category"), "Analytics").click()
    expect(card(page, "Braze")).to_have_count(0)
    button(card(page, "Google Analytics 4"), "Connect").click()
    dialog.get_by_text("What Google Analytics 4 receives").click()
    expect(dialog).to_contain_text("as Purchase")
    expect(dialog).to_contain_text("accepts any API secret")
    fill(dialog, {"Measurement ID": MEASUREMENT_ID, "API secret": KEYS[GOOGLE]})
    connect(dialog)

    follow(page, "Add destination")
    search.fill("braze")
    button(card(page, "Braze"), "Connect").click()
    dialog.get_by_label("Instance").select_option("https://rest.fra-01.braze.eu")
    fill(dialog, {"API key": WRONG_KEY})
    inspect_variant(page, "portal-catalog-form")
    # The mock quotes the key in its response.
    connect(dialog, "The test event has not arrived")

    follow(page, "Braze")
    shows(page, "EU-01")
    shows(page, "as Update User Profile")
    assert WRONG_KEY not in page.content()
    button(page, "Edit").click()
    # The stored key does not follow to another of the vendor's hosts.
    dialog.get_by_label("Instance").select_option("https://rest.iad-01.braze.com")
    expect(dialog.get_by_label("API key")).to_have_value("")
    expect(dialog.get_by_label("The same receiver has moved")).to_be_visible()
    dialog.get_by_label("Instance").select_option("https://rest.fra-01.braze.eu")
    dialog.get_by_label("API key").fill(KEYS[BRAZE])
    expect(dialog).to_contain_text("This sets API key.")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    button(dialog, "Close").click()


def spellings(key):
    """Yields a key, and what stands for it at each of the three offsets in a base64 text. The
    dispatcher sends a tenant's settings to the bridge in that form."""
    yield key.encode()
    for offset in range(3):
        yield base64.b64encode(b" " * offset + key.encode())[4:-4]


def test_a_customer_connects_three_tools_whose_keys_are_in_no_file(page, world):
    hub, arrivals = world.server, world.vendors.arrivals
    enter(page, world, "acme")
    connect_three(page)

    write_key = hub.call("CreateWriteKey", tenant="acme", source="events")["secret"]
    names = ["Trial Started", "Plan Chosen", "Invoice Paid"]
    batch = [{"type": "track", "event": name, "userId": "ada"} for name in names]
    assert hub.request("/segment/events/acme/v1/batch", {"batch": batch}, token=write_key)[0] == 200

    def arrived(vendor, user):
        own = [one for one in arrivals if (one.vendor, one.user) == (vendor, user)]
        assert {one.key for one in own} <= {KEYS[vendor]}
        # Google allows no spaces in the names of events.
        return [one.name.replace("_", " ").title() for one in own]

    for vendor in KEYS:
        block_until(lambda vendor=vendor: len(arrived(vendor, "ada")) >= len(names), arrivals)
        assert arrived(vendor, "ada") == names
        block_until(lambda vendor=vendor: arrived(vendor, "spillway-test-user"), arrivals)

    assert "listens on https://" in hub.log_of("bridge")
    files = dict(contents(hub.directory))
    assert any(MEASUREMENT_ID.encode() in content for content in files.values())
    hidden = [text for key in (*KEYS.values(), SITE_ID, WRONG_KEY) for text in spellings(key)]
    assert not [path for path, content in files.items() if any(text in content for text in hidden)]


def contents(directory):
    """Yields the logs, settings and data of a running hub, which may delete a file meanwhile."""
    for path in directory.rglob("*"):
        with suppress(FileNotFoundError):
            if path.is_file():
                yield path, path.read_bytes()


def path(text):
    return {"@path": f"$.{text}"}


def subscribe(hub, tenant, target, **subscription):
    tenants = [{"name": tenant, "subscriptions": {target: subscription}}]
    hub.call("PatchTenants", destination="events", tenants=tenants, as_customer=True)


def http_of(hub, tenant, destination=BRAZE):
    return hub.call("GetTenant", destination=destination, tenant=tenant)["tenant"]["http"]


def send(hub, tenant, *events):
    batch = [{"type": "track", "userId": "ada", **one} for one in events]
    assert hub.request(f"/segment/events/{tenant}/v1/batch", {"batch": batch})[0] == 200


def arrivals_with(world, key):
    return [one for one in world.vendors.arrivals if one.key == key]


def open_editor(page, world, tenant, verb="Edit", **rights):
    enter(page, world, tenant, **rights)
    follow(page, "Braze")
    page.get_by_role("link", name=f"{verb} mappings").click()
    expect(page.get_by_role("group", name="Mappings")).to_be_visible()


def mapping(page, name):
    return page.get_by_role("region", name=name, exact=True)


def set_field(within, label, source, text=None):
    within.get_by_label(f"Source of {label}", exact=True).select_option(label=source)
    if text is not None:
        within.get_by_label(label, exact=True).fill(text)


def test_a_customer_changes_a_mapping_and_the_vendor_gets_the_request_of_the_preview(page, world):
    hub, key = world.server, "key-of-editor"
    subscribe(hub, "editor", BRAZE, http={"values": {"api_key": key}})
    open_editor(page, world, "editor")
    preview, tracks = mapping(page, "Preview"), mapping(page, "Track Event")
    button(preview, "Show the request").click()
    expect(preview.locator("pre")).to_contain_text("Spillway Test Event")

    event = {
        "event": "Plan Chosen",
        "timestamp": "2026-05-04T03:02:01.000Z",
        "properties": {"plan": "Gold", "seats": 3, "salary": 90000},
    }
    send(hub, "editor", event)
    expect(preview.get_by_role("option", name="Plan Chosen")).to_be_attached()
    preview.get_by_label("Event", exact=True).select_option(label="Plan Chosen")
    block_until(lambda: arrivals_with(world, key))

    mapping(page, "Update User Profile").get_by_label("Enabled").uncheck()
    button(mapping(page, "Track Purchase"), "Remove").click()
    button(tracks, "Edit").click()
    trigger = tracks.get_by_label("Trigger")
    trigger.fill("event is Plan Chosen")
    expect(trigger).to_have_attribute("aria-invalid", "true")
    expect(tracks).to_contain_text("Cannot be read from 'event is Plan Chosen'")
    trigger.fill('event = "Plan Chosen"')

    # Segment would read an empty path as the whole event.
    set_field(tracks, "Event Name", "From the event", "")
    shows(page, "Correct the marked field to save")
    expect(page.locator('#event-paths [value="properties.plan"]')).to_be_attached()
    set_field(tracks, "Event Name", "From the event", "properties.plan")
    set_field(tracks, "Event Properties", "Field by field")
    for name, source, text in (
        ("seats", "From the event", "properties.seats"),
        ("origin", "Constant", "$.portal"),
    ):
        tracks.get_by_label("Name of a new field in Event Properties").fill(name)
        button(tracks, "Add field").click()
        set_field(tracks, name, source, text)
    expect(trigger).to_have_attribute("aria-invalid", "false")

    button(preview, "Show the request").click()
    expect(preview).to_contain_text("Braze would receive 1 request.")
    (shown,) = json.loads(preview.locator("pre").inner_text())["events"]
    assert (shown["name"], shown["properties"]) == ("Gold", {"seats": 3, "origin": "$.portal"})
    assert len(arrivals_with(world, key)) == 1 and not http_of(hub, "editor")["mappings"]
    inspect(page, "portal-mappings")

    change(page, "Save", "use @path. Braze will receive the events of 1 enabled mapping", "Saved")
    shows(page, "These are your own mappings")
    send(hub, "editor", {"type": "identify", "traits": {"plan": "Gold"}}, {"event": "Other"}, event)
    block_until(lambda: len(arrivals_with(world, key)) > 1)
    assert [one.item for one in arrivals_with(world, key)[1:]] == [shown]

    follow(page, "Braze")
    expect(page.locator(".sends li")).to_have_text(
        ['Events that match event = "Plan Chosen", as Track Event']
    )
    page.go_back()
    change(page, "Restore defaults", "deletes your own mappings", "apply again")
    expect(mapping(page, "Track Purchase")).to_be_visible()
    assert not http_of(hub, "editor")["mappings"]


FALLBACK = {"@if": {"exists": path("userId"), "then": path("userId"), "else": path("anonymousId")}}
IMPORTED = {
    "name": "Orders <b>",
    "action": "trackPurchase",
    "trigger": 'type = "track"',
    "imported": True,
    "fields": {
        "external_id": FALLBACK,
        "user_alias": {"alias_name": path("properties.alias"), "alias_label": "shop"},
        "time": path("timestamp"),
        "products": {"@arrayPath": ["$.properties.items", {"product_id": path("sku"), "price": 1}]},
        "properties": {"account": 2**63 + 1, "tags": ["a", None], "note": "two\nlines"},
        "retired": {"@template": "{{event}}!"},
    },
}


@pytest.mark.long
def test_an_edit_keeps_the_rest_of_an_imported_mapping_and_a_colleagues_change(page, world):
    hub = world.server
    http = {"values": {"api_key": "key"}, "mappings": json.dumps([IMPORTED])}
    subscribe(hub, "careful", BRAZE, http=http)
    # This event lacks the products, so it fails, and is still stored when the editor opens.
    send(hub, "careful", {"event": "Order Failed"})
    block_until(lambda: hub.call("ListDeliveries", tenant="careful")["deliveries"])
    open_editor(page, world, "careful")
    preview = mapping(page, "Preview")
    expect(preview.get_by_label("Event", exact=True).locator(":checked")).to_have_text(
        "Order Failed"
    )
    button(preview, "Show the request").click()
    expect(preview).to_contain_text(re.compile("This event would fail.*products"))

    orders = mapping(page, IMPORTED["name"])
    button(orders, "Edit").click()
    expect(orders).to_contain_text("Sends userId, or else anonymousId.")
    set_field(orders, "Alias Label", "Not sent")
    orders.get_by_text("more fields").last.click()
    set_field(orders, "Email", "JSON", '{"@liquid": "{{ userId }}"}')
    expect(orders.get_by_label("Email", exact=True)).to_have_accessible_description(
        re.compile("^Has @liquid, which is not supported")
    )
    inspect_variant(page, "portal-mappings-imported")
    set_field(orders, "Email", "Not sent")
    set_field(orders, "Time", "Not sent")
    expect(orders).to_contain_text("Is required")
    set_field(orders, "Time", "From the event", "timestamp")
    page.get_by_label("Action of a new mapping").select_option(label="Update User Profile")
    button(page, "Add mapping").click()
    change(page, "Save", "2 enabled mappings", "Saved")
    edited, added = json.loads(http_of(hub, "careful")["mappings"])
    alias = {"user_alias": {"alias_name": path("properties.alias")}}
    assert edited == IMPORTED | {"fields": IMPORTED["fields"] | alias}
    assert added["action"] == "updateUserProfile" and "imported" not in added

    expect(orders.get_by_label("Enabled")).to_be_checked()
    expect(mapping(page, "Update User Profile")).to_be_visible()
    # This change is the operator's, which also takes the mappings over.
    theirs = [{"name": "careful", "http": {"mappings": json.dumps([IMPORTED])}}]
    hub.call("PatchTenants", destination=BRAZE, tenants=theirs)
    orders.get_by_label("Enabled").uncheck()
    shows(page, "Someone else has changed these mappings")
    button(page, "Save").click()
    expect(page.get_by_role("dialog")).to_contain_text("nothing was saved")
    page.reload()
    shows(page, "We manage these mappings for you")
    expect(orders.get_by_label("Enabled")).to_be_disabled()
    expect(button(page, "Add mapping")).to_have_count(0)


def test_a_link_that_may_only_read_cannot_edit_mappings(page, world):
    subscribe(world.server, "reader", BRAZE, http={"values": {"api_key": "key"}})
    open_editor(page, world, "reader", "View", read_only=True)
    button(mapping(page, "Track Event"), "View").click()
    expect(page.get_by_label("Trigger")).to_be_disabled()
    expect(page.locator("main :is(input, select, textarea):enabled")).to_have_count(0)
    assert set(page.locator("main button:visible:enabled").all_inner_texts()) == {"View", "Close"}


LOSS = "The filter “Keep <b>children</b> back” was not carried over."
ACCEPT = "I have read this, and want to switch it on anyway"


def test_an_incomplete_import_is_switched_on_only_after_a_confirmation(page, world):
    hub, dialog = world.server, page.get_by_role("dialog")
    mappings = json.dumps([IMPORTED])
    http = {"not_imported": [LOSS], "mappings": mappings, "values": {"app_id": "app"}}
    subscribe(hub, "moved", BRAZE, disabled=True, filter='headers.type != "page"', http=http)
    enter(page, world, "moved")
    shows(page, "needs review")
    follow(page, "Braze")
    shows(page, LOSS)

    button(page, "Reconnect").click()
    dialog.get_by_label("API key").fill("key-of-moved")
    expect(dialog).to_contain_text(LOSS)
    expect(dialog).to_contain_text("To continue, tick")
    expect(button(dialog, "Reconnect")).to_be_disabled()
    inspect(page, "portal-import-confirmation")

    # A confirmation does not cover what a later import has added.
    more = {"not_imported": ["A transformation was not carried over."]}
    subscribe(hub, "moved", BRAZE, disabled=True, http=more)
    dialog.get_by_label(ACCEPT).check()
    expect(dialog).to_contain_text("nothing was saved")
    button(dialog, "Cancel").click()

    button(page, "Reconnect").click()
    dialog.get_by_label("API key").fill("key-of-moved")
    dialog.get_by_label(ACCEPT).check()
    button(dialog, "Reconnect").click()
    expect(button(dialog, "Close")).to_be_visible()
    expect(page.locator("main")).not_to_contain_text(LOSS)
    stored = http_of(hub, "moved")
    assert (stored["not_imported"], stored["mappings"]) == ([], mappings)
    assert set(stored["values"]) == {"api_key", "app_id"}
    route = hub.call("GetTenant", destination="events", tenant="moved")["tenant"]
    assert route["subscriptions"][BRAZE]["filter"] and not route["subscriptions"][BRAZE]["disabled"]


def test_an_operator_confirms_an_incomplete_import_also_of_a_deleted_webhook(page, world):
    hub, dialog = world.server, page.get_by_role("dialog")
    hub.call("CreateDestination", destination={"name": "hooks", "http": {"url_per_tenant": True}})
    targets = [{"destination": "hooks", "by_subscription": True}]
    hub.call("CreateRoute", route={"source": "legacy", "targets": targets})
    http = {"url": "https://hooks.example/old", "not_imported": [LOSS]}
    tenant = {"name": "gone", "subscriptions": {"hooks": {"disabled": True, "http": http}}}
    hub.call("PatchTenants", destination="legacy", tenants=[tenant])
    hub.call("DeleteEndpoint", destination="hooks", tenant="gone")

    page.goto(f"{hub.url}/#/show?destination=hooks&tenant=gone&token={hub.token}")
    shows(page, LOSS)
    button(page, "Subscribe").click()
    dialog.get_by_label("URL", exact=True).fill("https://hooks.example/new")
    expect(dialog).to_contain_text("To continue, tick")
    dialog.get_by_label(ACCEPT).check()
    expect(dialog).to_contain_text("--remove http.not_imported")
    button(dialog, "Subscribe").click()
    expect(dialog).to_contain_text("The customer is subscribed")
    (use,) = hub.call("DescribeTenant", tenant="gone", destinations=["hooks"])["destinations"]
    assert use["subscribed"] and not use["disabled"] and not use["not_imported"]
