"""Uses the source page of portal and console in Chromium, on the production hub with TLS, tokens
and sealed secrets."""

from __future__ import annotations

import json
import re
import shutil
import threading

import pytest
from playwright.sync_api import expect

from tests.hub import production_hub
from tests.waiting import block_until
from tests.web.browser import (
    MARKUP,
    NEEDS_CHROMIUM,
    button,
    change,
    chromium,
    inspect,
    inspect_variant,
    lose_response,
    photograph,
    settled,
    shows,
    stays_text,
    tab,
)
from tests.web.company import Receivers, Tools, shell
from tests.web.test_portal import card, follow, in_its_words, open_tab

pytestmark = [pytest.mark.xdist_group("web-portal-source"), NEEDS_CHROMIUM]

TITLES = {"crm": "Acme CRM", "hooks": "Webhooks"}
ORDER_SCHEMA = {"properties": {"properties": {"required": ["currency"]}}}


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    brand = "--portal-name", "Northwind Data", "--portal-color", "#4b2e83"
    with (
        Receivers(("127.0.0.1", 0), Tools) as tools,
        production_hub(tmp_path_factory.mktemp("source"), web=brand, https=True) as made,
    ):
        made.start("dispatcher")
        made.environment["CURL_CA_BUNDLE"] = str(made.config / "ca.pem")
        tools.requests = made.requests = []
        made.tools_url = f"http://127.0.0.1:{tools.server_port}"
        threading.Thread(target=tools.serve_forever, daemon=True).start()
        for name, title in TITLES.items():
            url = f"{made.tools_url}/{name}"
            http = {"url": url, "allow_private_addresses": True}
            if name == "crm":
                http["drop_fields"] = ["context.device"]
            destination = {"name": name, "policy": {"title": title}, "http": http}
            made.call("CreateDestination", destination=destination)
        targets = [{"destination": name, "by_subscription": True} for name in TITLES]
        made.call("CreateRoute", route={"source": "events", "targets": targets})
        yield made
        tools.shutdown()


@pytest.fixture(scope="module")
def browser():
    with chromium() as made:
        yield made


@pytest.fixture
def page(browser, hub):
    with tab(browser, hub, ignore_https_errors=True, permissions=["clipboard-read"]) as made:
        yield made


def add_customer(hub, tenant, on_violation="report"):
    plan = {
        "on_violation": on_violation,
        "unplanned_events": "allow",
        "events": {"Order Completed": ORDER_SCHEMA},
    }
    hub.call("SetPlan", tenant=tenant, document=json.dumps(plan))
    subscribed = {"name": tenant, "subscriptions": {name: {} for name in TITLES}}
    hub.call("PatchTenants", destination="events", tenants=[subscribed])


def enter(page, hub, tenant, **rights):
    request = {"tenant": tenant, "base_url": f"{hub.url}/customers", **rights}
    _, link = hub.request("/v1/admin/CreatePortalLink", request, token=hub.token_of("links"))[:2]
    page.goto(link["url"] + "&page=source")
    expect(page).not_to_have_url(re.compile("token"))
    settled(page)


def track(hub, tenant, *names, user="ada", **properties):
    batch = [
        {"type": "track", "event": name, "userId": user, "properties": properties} for name in names
    ]
    assert hub.request(f"/segment/events/{tenant}/v1/batch", {"batch": batch})[0] == 200


def received(hub, tenant, destination):
    return [
        json.loads(one.body)
        for one in hub.requests
        if (one.path, one.headers["spillway-tenant"]) == (f"/{destination}", tenant)
    ]


def rows_of(page, title):
    heading = page.get_by_role("heading", name=title, exact=True)
    return page.locator("section").filter(has=heading).locator("tbody tr")


def copy_snippet(page):
    button(page, "Copy snippet").click()
    expect(button(page, "Copied")).to_be_visible()
    return page.evaluate("navigator.clipboard.readText()")


@pytest.mark.skipif(not shutil.which("curl"), reason="curl is not installed: apt-get install curl")
def test_a_customer_sends_an_event_sees_its_violation_and_hides_a_field(page, hub):
    dialog, selected = page.get_by_role("dialog"), page.get_by_label("Selected event")
    add_customer(hub, "acme")
    enter(page, hub, "acme", write_keys=True)
    change(page, "Create write key", "new key", "Copy it", verb="Create")
    expect(page.locator(".snippet")).to_contain_text("spw_")
    snippet = copy_snippet(page)
    shell(hub, snippet)

    expect(page.locator(".arrivals li")).to_have_text([re.compile("Order Completed.*1 violation")])
    expect(selected.locator(".notice li")).to_have_text(
        [re.compile("properties.currency.*missing")]
    )
    expect(selected.locator(".json")).to_contain_text('"email": "user@example.com"')
    expect(selected.locator(".outcomes .badge")).to_have_text(["delivered", "delivered"])

    button(selected.locator("li").filter(has_text="Acme CRM"), "Hide fields").click()
    dialog.get_by_label("Fields to hash", exact=True).fill("items[0]")
    expect(dialog.get_by_label("Fields to hash", exact=True)).to_have_accessible_description(
        re.compile("not a path")
    )
    dialog.get_by_label("Fields to hash", exact=True).fill("userId")
    dialog.get_by_label("Add to fields to drop").select_option("properties.email")
    expect(dialog).to_contain_text("drops 1 field")
    inspect(page, "portal-hide-fields", dark=True)
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    button(dialog, "Close").click()

    shell(hub, snippet)
    block_until(lambda: all(len(received(hub, "acme", name)) == 2 for name in TITLES))
    before, hidden = received(hub, "acme", "crm")
    _, untouched = received(hub, "acme", "hooks")
    assert (
        before["properties"]
        == untouched["properties"]
        == {"total": 30, "email": "user@example.com"}
    )
    assert hidden["properties"] == {"total": 30}
    assert re.fullmatch("[0-9a-f]{64}", hidden["userId"])

    expect(rows_of(page, "Violations")).to_have_text(
        [re.compile("Order Completed.*currency.*missing")]
    )

    # After a reload the key is gone, and the sample is still there.
    page.reload()
    page.get_by_text("Write key and snippet").click()
    expect(page.locator(".snippet")).to_contain_text("YOUR_WRITE_KEY")
    track(hub, "acme", "Signed Up", "Product Viewed", "Product Added", "Checkout Started")
    page.get_by_label("Search events").fill("product")
    expect(page.locator(".arrivals li")).to_have_count(2)
    page.get_by_label("Search events").clear()
    for name in "Signed Up", "Order Completed":
        page.get_by_role("button", name=name).first.click()
        expect(selected.locator(".json")).to_contain_text(name)
    settled(page)
    in_its_words(page)
    inspect(page, "portal-source")
    open_tab(page, "Deliveries")
    inspect(page, "portal-deliveries")
    open_tab(page, "Destinations")
    inspect_variant(page, "portal-destinations")
    follow(page, "Acme CRM")
    shows(page, "properties.email")


def test_a_customer_adds_a_source_and_sees_its_events_only_there(page, hub):
    dialog, picker = page.get_by_role("dialog"), page.get_by_label("Current source")
    arrivals = page.locator(".arrivals li")
    add_customer(hub, "umbrella")
    enter(page, hub, "umbrella", write_keys=True, sources=True, sources_max=1)
    track(hub, "umbrella", "Signed Up")
    expect(arrivals).to_have_text([re.compile("Signed Up")])

    button(page, "Add source").click()
    dialog.get_by_label("Name", exact=True).fill("My Site")
    expect(dialog).to_contain_text("lower-case")
    in_its_words(page)
    inspect_variant(page, "portal-add-source")
    button(dialog, "Cancel").click()
    change(page, "Add source", "1 more source", "was added", verb="Add", Name="dev")
    expect(picker).to_have_value("dev")
    expect(button(page, "Add source")).to_have_count(0)
    subscribed = {"name": "umbrella~dev", "subscriptions": {"hooks": {}}}
    hub.call("PatchTenants", destination="events", tenants=[subscribed])
    change(page, "Create write key", "new key", "Copy it", verb="Create")
    button(page, "Browser").click()
    expect(page.locator(".snippet")).to_contain_text(re.compile("<script>.*spw_", re.DOTALL))

    # test_segment.py runs this snippet in a page.
    (key,) = set(re.findall(r"spw_[\w-]+", copy_snippet(page)))
    events = {"type": "identify"}, {"type": "track", "event": "Order Completed"}
    batch = [event | {"userId": "visitor-7"} for event in events]
    assert hub.request("/v1/batch", {"batch": batch}, token=key)[0] == 200
    expect(arrivals).to_have_count(2)
    expect(arrivals.filter(has_text="Order Completed")).to_have_count(1)
    inspect_variant(page, "portal-second-source")
    block_until(lambda: len(received(hub, "umbrella~dev", "hooks")) == 2)
    open_tab(page, "Deliveries")
    page.reload()
    expect(picker).to_have_value("dev")
    expect(page.locator(".log tbody tr")).to_have_text([re.compile("visitor-7")] * 2)

    picker.select_option("Main source")
    expect(page.locator(".log tbody tr")).to_have_text([re.compile("Signed Up")] * 2)
    for name in TITLES:
        assert [event["event"] for event in received(hub, "umbrella", name)] == ["Signed Up"]
    assert not received(hub, "umbrella~dev", "crm")

    # If its source is removed, an open page goes back to the first.
    picker.select_option("dev")
    shows(page, "visitor-7")
    hub.call("RemoveSource", customer="umbrella", name="dev")
    expect(picker.locator("option")).to_have_text(["Main source"])
    shows(page, "Signed Up")

    page.goto(f"{hub.url}/#/customer?tenant=umbrella&token={hub.token_of('support')}")
    shows(page, "Other sources of this customer: umbrella~dev (removed)")
    page.get_by_role("search").get_by_label("Search").fill("visitor-7")
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", name="User visitor-7 of")).to_have_text(
        ["User visitor-7 of umbrella~dev"]
    )
    shows(page, "Order Completed")


def test_a_customer_skips_a_held_event_and_a_corrected_plan_releases_the_other(page, hub):
    def names_at(destination):
        return [event["event"] for event in received(hub, "globex", destination)]

    add_customer(hub, "globex", on_violation="hold")
    # The delivery log of this destination then names no user, and the event must still be found.
    hiding = {"name": "globex", "http": {"hash_fields": ["userId"]}}
    hub.call("PatchTenants", destination="crm", tenants=[hiding], update_mask=["http.hash_fields"])
    hub.call("live-events", tenant="globex")
    track(hub, "globex", "Order Completed", "Signed Out")
    for name in TITLES:
        block_until(
            lambda name=name: hub.call("ListStuckQueues", destination=name, tenant="globex")[
                "queues"
            ]
        )
    enter(page, hub, "globex")
    held = rows_of(page, "Held events")
    expect(held).to_have_text([re.compile("adaOrder Completed.*properties.currency.*missing")] * 2)
    for name, state in ("Order Completed", "held"), ("Signed Out", "waiting"):
        page.get_by_role("button", name=name).click()
        expect(page.locator(".outcomes .badge")).to_have_text([state] * 2)
    expect(page.locator(".outcomes")).not_to_contain_text("currency")
    page.get_by_text("Tracking plan", exact=True).click()
    expect(page.locator(".plan tbody tr")).to_have_text(["propertiesNo", "properties.currencyYes"])
    in_its_words(page)
    inspect(page, "portal-held")
    of_crm = page.locator(".held").filter(has_text="Acme CRM")
    change(page, "Skip all held events", "marks 1 held event", "Skipped 1", within=of_crm)
    block_until(lambda: names_at("crm") == ["Signed Out"])
    expect(page.locator(".held")).to_have_text([re.compile("Webhooks")])
    assert not names_at("hooks")

    add_customer(hub, "globex", on_violation="report")
    block_until(lambda: names_at("hooks") == ["Order Completed", "Signed Out"])


@pytest.mark.long
def test_every_page_says_why_an_event_is_held(page, hub):
    why = "“properties.total” must be a number, but is a string."
    add_customer(hub, "wonka")
    schema = {"properties": {"properties": {"properties": {"total": {"type": "number"}}}}}
    plan = {"on_violation": "hold", "events": {"Paid": schema}}
    hub.call("SetPlan", tenant="wonka", document=json.dumps(plan))
    track(hub, "wonka", "Paid", total="forty")
    block_until(lambda: hub.call("ListAttempts", destination="hooks", tenant="wonka")["attempts"])
    (attempt,) = hub.call("ListAttempts", destination="hooks", tenant="wonka")["attempts"]
    assert attempt["not_sent"]

    enter(page, hub, "wonka")
    open_tab(page, "Destinations")
    expect(card(page, "Webhooks")).to_contain_text(re.compile(f"events held.*{why}"))
    photograph(page, "portal-held-card")
    follow(page, "Webhooks")
    expect(page.locator(".notice.warn")).to_contain_text(why)
    in_its_words(page)
    photograph(page, "portal-held-destination")
    page.get_by_role("link", name="Paid").first.click()
    expect(page.locator("section").last).to_contain_text(re.compile(f"{why}.*not sent, held"))
    expect(page.locator("main")).not_to_contain_text(re.compile("no response|No reason"))
    photograph(page, "portal-held-event")

    told = "properties.total (type): expected number but got string"
    page.goto(f"{hub.url}/#/?token={hub.token}")
    row = page.get_by_role("row").filter(has_text="hooks")
    expect(row).to_contain_text(re.compile(f"1 queue held.*{re.escape(told)}"))
    photograph(page, "held-overview")
    row.get_by_role("link", name="hooks").click()
    expect(page.locator(".notice.warn")).to_contain_text(told)
    expect(rows_of(page, "Failing queues and held queues")).to_contain_text(["held"])
    photograph(page, "held-destination")
    for name in TITLES:
        hub.call("PurgeMessages", destination=name, tenant="wonka", whole_tenant=True)


def test_a_read_only_link_sees_no_content_and_a_hidden_page_does_not_poll(page, hub):
    def set_hidden(hidden):
        page.evaluate(
            "value => { Object.defineProperty(document, 'hidden', {value, configurable: true}) }",
            hidden,
        )

    add_customer(hub, "hooli")
    page.clock.install()
    enter(page, hub, "hooli", read_only=True)
    track(hub, "hooli", MARKUP, "Order Completed", note="confidential")
    page.get_by_text("Write key and snippet").click()
    stays_text(page, MARKUP)
    page.get_by_role("button", name=MARKUP).click()
    block_until(lambda: hub.call("ListViolations", tenant="hooli")["violations"])
    page.get_by_role("button", name="Order Completed").click()
    expect(page.locator(".selected .notice li")).to_contain_text("properties.currency")
    assert "confidential" not in page.content()
    expect(page.get_by_role("button", name=re.compile("write key|Hide fields"))).to_have_count(0)

    # Once paused, no call is under way, so resuming makes exactly one.
    button(page, "Pause").click()
    set_hidden(True)
    track(hub, "hooli", "While Paused")
    button(page, "Resume").click()
    shows(page, "While Paused")
    polls = []
    page.on("request", lambda one: one.url.endswith("live-events") and polls.append(one))
    page.clock.run_for(60_000)
    page.evaluate("fetch('portal.css')")  # requests are reported in order
    assert not polls
    with page.expect_request("**/live-events"):
        set_hidden(False)
        page.clock.run_for(2000)


def test_a_customer_keeps_the_operators_rules_when_it_changes_its_own(page, hub):
    def dropped():
        tenant = hub.call("GetTenant", destination="crm", tenant="stark")["tenant"]
        return sorted(tenant["http"]["drop_fields"])

    add_customer(hub, "stark")
    page.goto(f"{hub.url}/#/show?destination=crm&tenant=stark&token={hub.token}")
    button(page, "Edit").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("Hidden fields").click()
    dialog.get_by_label("Fields to drop").fill(r"context.ip, a\,b")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")

    enter(page, hub, "stark")
    open_tab(page, "Destinations")
    follow(page, "Acme CRM")
    shows(page, "context.device")
    for own in ["traits.Home Address"], []:
        typed = {"Fields to drop": "\n".join(own)}
        change(page, "Hide fields", "context.device, context.ip", "Saved", verb="Save", **typed)
        assert dropped() == [r"a\,b", "context.ip", *own]


@pytest.mark.long
def test_an_operator_rotates_a_key_and_sees_live_events_and_usage(page, hub):
    def status_with(key):
        return hub.request("/v1/track", {"event": "Signed Up", "userId": "ada"}, token=key)[0]

    def keys():
        return hub.call("ListWriteKeys", tenant="initech")["keys"]

    add_customer(hub, "initech")
    dialog = page.get_by_role("dialog")
    page.goto(f"{hub.url}/#/customer?tenant=initech&token={hub.token}")
    page.get_by_role("link", name="Source and live events").click()
    change(page, "Create write key", "new key", "Copy it", verb="Create")
    button(page, "Rotate").click()
    dialog.get_by_label("The old key").select_option("In 1 hour")
    button(dialog, "Rotate").click()
    secret = dialog.get_by_label("Write key", exact=True).input_value()
    button(dialog, "Close").click()
    assert ["expire_time" in key for key in keys()] == [True, False]
    assert status_with(secret) == 200
    expect(page.locator(".json")).to_contain_text("Signed Up")
    inspect_variant(page, "source")

    change(page, "Revoke", "rejected", "revoked", within=page.locator(".setup li").last)
    assert ["expire_time" in key for key in keys()] == [True]
    expect(page.locator(".snippet")).to_contain_text("YOUR_WRITE_KEY")

    block_until(lambda: hub.call("GetUsage", tenant="initech")["tenants"])
    page.get_by_role("link", name="initech").click()
    for period, heading in ("By hour", "Hour"), ("By day", "Day (UTC)"):
        button(page, period).click()
        expect(page.locator(".usage .tiles dd").first).to_have_text("1")
        page.get_by_text("Usage as a table").click()
        expect(page.locator(".usage th").first).to_have_text(heading)
    inspect(page, "usage")


@pytest.mark.long
def test_a_customer_names_and_limits_its_key_within_the_operators_limit(page, hub):
    add_customer(hub, "soylent")
    imported = {"tenant": "soylent", "source": "events", "secret": "k3v9x0q2mz"}
    hub.call("ImportWriteKey", **imported, name=MARKUP, messages_per_second=50)
    enter(page, hub, "soylent", write_keys=True)
    page.get_by_text("Write key and snippet").click()
    stays_text(page, MARKUP)
    dialog, rows = page.get_by_role("dialog"), page.locator(".setup li")
    expect(rows).to_contain_text(re.compile("imported key.*Up to 50 events", re.DOTALL))

    button(rows, "Edit").click()
    dialog.get_by_label("Rate limit").fill("fast")
    expect(dialog).to_contain_text("whole number")
    dialog.get_by_label("Rate limit").fill("")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("from 1 to 50")
    inspect_variant(page, "portal-edit-key")
    button(dialog, "Cancel").click()
    typed = {"Name": "iOS app", "Rate limit": "20"}
    change(page, "Edit", "stays the same", "Saved", within=rows, verb="Save", **typed)
    button(page, "Create write key").click()
    dialog.get_by_label("Name").fill("Website")
    lose_response(page, "CreateWriteKey")
    button(dialog, "Create").click()
    expect(dialog).to_contain_text("not available right now")
    button(dialog, "Create").click()
    secret = dialog.get_by_label("Write key", exact=True).input_value()
    button(dialog, "Close").click()
    _, made = hub.call("ListWriteKeys", tenant="soylent")["keys"]
    assert made["token_id"] in secret
    expect(rows).to_contain_text(
        [re.compile(text, re.DOTALL) for text in ("iOS app.*Up to 20", "Website.*spw_.*Up to 50")]
    )
    button(page, "Browser").click()
    expect(page.locator(".setup")).not_to_contain_text("Ask support")
    in_its_words(page)
    inspect(page, "portal-keys")


def test_a_wrong_value_is_not_shown_as_omitted(page, hub):
    add_customer(hub, "omits")
    schema = {"properties": {"properties": {"properties": {"total": {"type": "number"}}}}}
    plan = {"on_violation": "omit", "events": {"Paid": schema}}
    hub.call("SetPlan", tenant="omits", document=json.dumps(plan))
    track(hub, "omits", "Paid", total="42", extra=1)
    block_until(lambda: hub.call("ListViolations", tenant="omits")["violations"])
    enter(page, hub, "omits")
    rows = rows_of(page, "Violations")
    expect(rows.filter(has_text="total")).to_contain_text(
        re.compile("Must be a number, but is a string.*sent anyway")
    )
    expect(rows.filter(has_text="extra")).to_contain_text("field removed")

    hub.call("Erase", tenant="omits", keys=["bob"])
    shows(page, "An erasure has reset")
    expect(rows_of(page, "Violations").filter(has_text="total")).to_have_count(0)
    enter(page, hub, "omits", destinations=["crm"])
    shows(page, "does not cover your source")
    expect(page.locator("main")).not_to_contain_text(re.compile("listening|Waiting for events"))


def test_the_history_of_a_tenant_leaves_out_the_archive(page, hub):
    enter(page, hub, "acme")
    summed = """async (uses) => {
      const { historyOf } = await import("/console/history.js");
      return historyOf("acme", uses).destinations;
    }"""
    crm = {"destination": "crm", "http": True}
    assert page.evaluate(summed, [{"destination": "archive", "http": False}, crm]) == ["crm"]
    assert page.evaluate(summed, [{"destination": "jobs", "http": False}]) == ["jobs"]


@pytest.mark.long
def test_the_page_of_an_endpoint_has_only_its_own_failures(page, hub):
    def outcomes():
        return {one["outcome"] for one in hub.call("ListDeliveries", tenant="duff")["deliveries"]}

    http = {"url_per_tenant": True, "allow_private_addresses": True}
    policy = {"tenant_endpoints_max": 2}
    hub.call("CreateDestination", destination={"name": "own", "policy": policy, "http": http})
    targets = [{"destination": "own", "by_subscription": True}]
    hub.call("CreateRoute", route={"source": "notices", "targets": targets})
    refusing = {"url": f"{hub.tools_url}/crm", "headers": {"X-Api-Key": "stale-key-1"}}
    endpoints = {"own": {"http": {"url": f"{hub.tools_url}/a?key=k"}}, "own#2": {"http": refusing}}
    customer = {"name": "duff", "subscriptions": endpoints}
    hub.call("PatchTenants", destination="notices", tenants=[customer])
    assert hub.request("/segment/notices/duff/v1/track", {"event": "Paid", "userId": "a"})[0] == 200
    block_until(lambda: len(outcomes()) == 2)

    def check_first_endpoint():
        expect(page.locator(".log tbody tr")).to_have_text([re.compile("delivered")])
        expect(page.locator(".history .tiles")).to_contain_text("Delivered1Failed attempts0")

    enter(page, hub, "duff")
    open_tab(page, "Destinations")
    # A customer may not read the path of a URL that an operator has set.
    expect(page.locator(".card .tool p")).to_have_text([f"{hub.tools_url}/…"] * 2)
    photograph(page, "portal-endpoints")
    page.get_by_role("link", name="own", exact=True).click()
    check_first_endpoint()

    page.goto(f"{hub.url}/#/customer?tenant=duff&token={hub.token}")
    urls = rows_of(page, "Destinations").locator("p")
    expect(urls).to_have_text([f"{hub.tools_url}/a", refusing["url"]])
    expect(page.locator(".log")).to_contain_text("401")
    photograph(page, "endpoints")
    page.get_by_role("link", name="own", exact=True).click()
    check_first_endpoint()


@pytest.mark.long
def test_a_warehouse_accounts_for_its_events_and_offers_to_reload_them(page, hub):
    def send(*events):
        batch = [
            {"type": "track", "event": name, "userId": "ada", "messageId": f"{name}-{total}"}
            | {"properties": {"total": total}}
            for name, total in events
        ]
        assert hub.request("/segment/shop/tyrell/v1/batch", {"batch": batch})[0] == 200

    def set_plan(action):
        schema = {"properties": {"properties": {"properties": {"total": {"type": "number"}}}}}
        plan = {"on_violation": action, "unplanned_events": "allow", "events": {"Paid": schema}}
        hub.call("SetPlan", tenant="tyrell", document=json.dumps(plan))

    def has_table(name):
        return any(hub.directory.glob(f"var/lib/spillway-warehouse/tyrell/**/{name}/*.parquet"))

    shell(
        hub,
        "spillway destination apply archive --unordered && "
        "spillway destination apply --recipe parquet --with title=Lake && "
        "spillway tenant apply parquet tyrell --url dir://tyrell --event Paid",
    )
    targets = [{"destination": "archive"}, {"destination": "hooks", "by_subscription": True}]
    hub.call("CreateRoute", route={"source": "shop", "targets": targets})
    set_plan("dead_letter")
    send(("Paid", "forty"), ("Viewed", 1), ("Viewed", 2))
    hub.start("archiver", "--every", "200ms")
    hub.start("loader", "--every", "1s")
    subject = {"destination": "parquet", "tenant": "tyrell"}
    block_until(lambda: "2 not among" in str(hub.call("ListAttempts", **subject)))
    # Pages judge by the last 20 syncs, so empty ones must not displace these.
    hub.stop("loader")
    hub.call("PurgeMessages", **subject, whole_tenant=True)

    enter(page, hub, "tyrell")
    open_tab(page, "Destinations")
    told = re.compile("1 event rejected.*2 events dropped: not among the chosen events")
    expect(card(page, "Lake")).to_contain_text(told)
    expect(card(page, "Lake").locator(".badge.warn")).to_have_text("nothing loaded")
    photograph(page, "portal-warehouse-card")
    follow(page, "Lake")
    expect(rows_of(page, "Last syncs").filter(has_text="rejected")).to_contain_text(
        "nothing loaded"
    )
    funnel = rows_of(page, "From received to loaded").locator("td:nth-child(-n+2)")
    steps = ["Received", "3", re.compile("chosen"), "2", re.compile("Rejected"), "1", "Loaded", "0"]
    expect(funnel).to_have_text(steps)
    in_its_words(page)
    photograph(page, "portal-warehouse-rejects")

    # Both pages offer the reload once the plan has changed.
    set_plan("report")
    page.goto(f"{hub.url}/#/show?destination=parquet&tenant=tyrell&token={hub.token}")
    expect(page.locator(".notice.warn").first).to_contain_text(told)
    shows(page, "The tracking plan changed")
    expect(funnel).to_have_text(steps)
    photograph(page, "warehouse-rejects")
    page.goto(f"{hub.url}/#/user?id=ada&customer=tyrell")
    shows(page, re.compile("Warehouses.*parquet: Loaded up to"))
    settled(page)
    expect(page.locator("main")).not_to_contain_text("no delivery log")
    page.goto(f"{hub.url}/#/event?id=Viewed-1&tenant=tyrell")
    expect(page.locator("h2 .badge")).to_have_text(["delivered", "not chosen"])
    photograph(page, "warehouse-event")
    enter(page, hub, "tyrell")
    open_tab(page, "Destinations")
    follow(page, "Lake")
    shows(page, "The tracking plan changed")

    dialog = page.get_by_role("dialog")
    button(page, "Choose events").click()
    dialog.get_by_label("Viewed").check()
    expect(dialog).to_contain_text("these 2 names")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("reload them")
    photograph(page, "portal-reload-offer")
    assert not has_table("viewed")
    button(dialog, "Reload events").click()
    expect(dialog).to_contain_text("all stored events")
    photograph(page, "portal-reload")
    button(dialog, "Reload").click()
    expect(dialog).to_contain_text("begins with the next sync")
    button(dialog, "Close").click()
    shows(page, "A reload begins with the next sync")
    expect(page.locator("main")).not_to_contain_text("The tracking plan changed")
    hub.start("loader", "--every", "1s")
    block_until(lambda: has_table("viewed") and has_table("paid"))
    expect(page.locator(".notice")).to_have_text([re.compile("Synced")])
    photograph(page, "portal-reloaded")

    # A value that fits no column stays listed after syncs that have had none.
    def is_followed_by_a_sync():
        newest, *earlier = hub.call("ListAttempts", **subject)["attempts"]
        return "1 of viewed.total" in str(earlier) and "_unmapped" not in newest["answer"]

    send(("Viewed", "many"), ("Viewed", "0.12345678901234567890123"))
    block_until(is_followed_by_a_sync)
    page.reload()
    missing = re.compile("viewedtotal1The column has another type.*change the column to text")
    expect(rows_of(page, "Values missing from their columns")).to_have_text([missing])
    expect(rows_of(page, "Values adjusted to their columns")).to_contain_text(["fewer digits"])
    expect(page.locator(".notice.warn")).to_contain_text(
        re.compile("Some values missing.*1 value went to _unmapped.*Table layoutVersion 2")
    )
    shows(page, "Missing from: viewed.total (1).")
    in_its_words(page)
    photograph(page, "portal-unmapped")

    # This customer has only a warehouse, so no copy is held, and none tells the event's time.
    set_plan("hold")
    open_tab(page, "Source")
    shows(page, "listening")
    send(("Paid", "fifty"))
    page.get_by_label("Search events").fill("fifty")
    page.locator(".arrivals button").click()
    selected = page.get_by_label("Selected event")
    expect(selected.locator(".outcomes .badge")).to_have_text(["synced"])
    expect(selected).to_contain_text("violates")
    expect(selected).not_to_contain_text("held")
    selected.get_by_role("link", name="Paid-fifty").click()
    expect(page.locator("h2 .badge")).to_have_text(["synced"])

    open_tab(page, "Deliveries")
    page.get_by_label("Event id").fill("Viewed-1")
    button(page, "Find").click()
    expect(page.get_by_role("link", name="Lake")).to_be_visible()
    in_its_words(page)
    photograph(page, "portal-warehouse-event")
    for program in "loader", "archiver":
        hub.stop(program)

    # A misspelt name gets the usual warning, and the console offers the reload, too.
    shell(hub, "spillway tenant apply parquet tyrell --event paid")
    follow(page, "Lake")
    shows(page, "Did you mean “Paid”?")
    page.goto(f"{hub.url}/#/show?destination=parquet&tenant=tyrell&token={hub.token}")
    shows(page, re.compile("did you mean", re.IGNORECASE))
    expect(rows_of(page, "Values missing from their columns")).to_have_text([missing])
    photograph(page, "warehouse-unmapped")
    button(page, "Edit").click()
    dialog.get_by_label("Paid", exact=True).check()
    expect(dialog).to_contain_text("This changes")
    button(dialog, "Save").click()
    button(dialog, "Reload events").click()
    expect(dialog).to_contain_text("http.values.since=1970-01-01T00:00:00.002Z")
