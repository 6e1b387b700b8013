"""Connects destinations of the catalog in Chromium on the production hub, and follows their events
through the bridge to mocks of the vendors. Every connection has TLS."""

from __future__ import annotations

import base64
import secrets
from contextlib import suppress
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from testkit import bridge
from tests.hub import production_hub
from tests.integration.certificates import Authority
from tests.waiting import block_until
from tests.web.browser import NEEDS_CHROMIUM, button, chromium, inspect, inspect_variant, shows, tab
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
    calls = []
    page.on("request", lambda request: "/v1/" in request.url and calls.append(request))
    enter(page, world, "visitor")
    expect(page.locator(".card")).to_have_count(len(offered))
    # The page repeats some calls for as long as it is open.
    assert len({(call.url, call.post_data) for call in calls}) < 10 < 70 <= len(offered)

    categories = page.get_by_role("group", name="Category")
    expect(button(categories, "Other")).to_have_count(0)
    button(categories, "Attribution and referrals").click()
    inspect(page, "portal-gallery")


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
