"""Uses the customers' page in Chromium, by a link. tests/integration has what each call does with a
link's token."""

from __future__ import annotations

import base64
import json
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from playwright.sync_api import expect
from spillway.broker.core.shard.deliveries import records
from spillway.client.files.policy_text import tables_in
from spillway.client.files.recipes import recipes

from testkit.ports import free_ports
from tests.waiting import block_until
from tests.web.browser import (
    MARKUP,
    NEEDS_CHROMIUM,
    button,
    change,
    chromium,
    inspect,
    inspect_variant,
    settled,
    shows,
    stays_text,
    tab,
    tab_to,
)
from tests.web.company import company, customer, track
from tests.web.server import running

pytestmark = [pytest.mark.xdist_group("web-portal"), NEEDS_CHROMIUM]

NAME = "Northwind <b>Data</b> & Co"
LOGO = (
    '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 24 24"><circle cx="12" cy="12" '
    'r="11"/></svg>'
)
OPERATORS_WORDS = re.compile(
    r"(?i)\b(shard|lease|probe|park|tenant|integration|dispatcher|dead.letter|queue|consumer|operator|mapping|gate\b|tool|(?:http|batch|tls|values)\.\w|api_key|spillway\b(?!-))"
)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    directory, (own_site,) = tmp_path_factory.mktemp("portal"), free_ports(1)
    (directory / "logo.svg").write_text(LOGO)
    with company(
        directory,
        "--portal-name",
        NAME,
        "--portal-color",
        "#ffcc00",
        "--portal-logo",
        str(directory / "logo.svg"),
        "--portal-embed",
        f"http://127.0.0.1:{own_site}",
    ) as made:
        made.own_site = own_site
        yield made


@pytest.fixture(scope="module")
def browser():
    with chromium() as made:
        yield made


@pytest.fixture
def page(browser, server):
    with tab(browser, server) as made:
        yield made


def link_for(server, tenant, **more):
    return server.call(
        "CreatePortalLink", tenant=tenant, base_url=f"http://{server.address}", **more
    )


def enter(page, server, tenant, **more):
    page.goto((link := link_for(server, tenant, **more))["url"])
    expect(page).not_to_have_url(re.compile("token"))
    settled(page)
    return link


def follow(page, name):
    page.locator("main").get_by_role("link", name=name, exact=True).first.click()
    expect(page.locator("h1")).to_contain_text(name)
    settled(page)


def open_tab(page, name):
    link = page.get_by_role("navigation", name="Main").get_by_role("link", name=name)
    link.click()
    expect(link).to_have_attribute("aria-current", "page")
    expect(page.locator("h1")).to_have_text(name)
    settled(page)


def card(page, title):
    return page.locator(".card").filter(has=page.get_by_role("link", name=title, exact=True))


def add(page, title, label="Connect"):
    """Opens a destination's form from the gallery."""
    follow(page, "Add destination")
    button(card(page, title), label).click()


def in_its_words(page):
    assert not OPERATORS_WORDS.findall(page.locator("body").inner_text())


def test_a_customer_sees_its_own_in_its_words_and_in_the_companys_colours(page, server):
    server.call("PauseDelivery", destination="hooks", tenant="acme", reason="unpaid invoice")
    answers = []
    page.on(
        "requestfinished",
        lambda request: "/v1/" in request.url and answers.append(request.response()),
    )
    enter(page, server, "acme")
    expect(page).to_have_title(f"Destinations \N{EN DASH} {NAME}")
    expect(page.locator("header")).to_have_text(NAME)
    expect(page.locator("header")).to_have_css("background-color", "rgb(255, 204, 0)")
    expect(page.locator("header img")).not_to_have_js_property("naturalWidth", 0)
    expect(page.locator(".card .state")).to_have_text(
        [
            re.compile("failed"),
            re.compile("failing.*this API key was revoked"),
            re.compile("paused"),
        ]
    )
    in_its_words(page)
    inspect(page, "portal", dark=True)

    for name in ("crm", "hooks", "analytics"):
        follow(page, name)
        in_its_words(page)
        for one in (
            page.locator("main")
            .get_by_role("button", name=re.compile("^(?!Last |HTTP|Filter|Next|Previous)"))
            .all()
        ):
            one.click()
            settled(page)
            in_its_words(page)
            page.keyboard.press("Escape")
        if name != "analytics":
            follow(page, "Destinations")
    shows(page, "3 failed events")
    inspect(page, "portal-destination", dark=True)
    follow(page, "acme-8")
    shows(page, '"order": 8')
    expect(page.locator("section h2")).to_have_text(
        ["Content", "analytics failed", re.compile("crm (waiting|being)"), "hooks delivered"]
    )
    in_its_words(page)
    inspect(page, "portal-event")

    follow(page, "Deliveries")
    page.get_by_label("Event id").fill("globex-1")
    page.keyboard.press("Enter")
    shows(page, "No record of this event")
    assert all(one.ok for one in answers)
    foreign = f"globex|warehouse|unpaid|key-of-acme|orValue|{server.tools}/(?:crm|analytics)"
    # The name of the destination that must stay hidden is also in fields of the API, and a noun.
    unset = '"warehouse":""|"warehouse_progress":"WAREHOUSE_PROGRESS_UNSPECIFIED"'
    bodies = re.sub(f"{unset}|to a warehouse", "", "".join(one.text() for one in answers))
    assert not re.findall(foreign, bodies)
    server.call("ResumeDelivery", destination="hooks", tenant="acme")


def test_a_link_opens_nothing_of_another_customer_or_of_the_console(page, server):
    link = link_for(server, "acme")["url"]
    page.goto(link.replace("tenant=acme", "tenant=globex"))
    follow(page, "analytics")
    shows(page, "acme-8")
    page.goto(f"http://{server.address}/portal#/show?destination=analytics&tenant=globex")
    shows(page, "There is no such destination")
    assert "user is missing" not in page.content()
    token = link.partition("token=")[2]
    for name, subject in (
        ("customer", {"tenant": "globex"}),
        ("show", {"destination": "analytics", "tenant": "globex"}),
        ("dead-letters", {"destination": "analytics", "tenant": "globex"}),
        ("event", {"id": "globex-5"}),
        ("search", {"q": "glob"}),
        ("show", {"destination": "warehouse", "tenant": "acme"}),
    ):
        page.visit(name, token, **subject)
        expect(page.locator("main td")).to_have_count(0)
        assert not re.search(
            "user is missing|Order Completed|Did you mean|9 messages",
            page.locator("main").inner_text(),
        )

    page.visit()  # an operator's token in this tab is not the portal's
    page.goto(f"http://{server.address}/portal#tenant=acme")
    expect(page.locator("h1")).to_have_text("This link has expired")


def test_a_customer_sets_up_and_mends_its_destinations(page, server):
    def settings(destination):
        return server.call("GetTenant", destination=destination, tenant=MARKUP)["tenant"]

    enter(page, server, MARKUP)
    shows(page, "You have no destinations yet")
    dialog = page.get_by_role("dialog")
    tab_to(page, "Add destination")
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("Add destination")
    expect(page.locator(".card h2")).to_have_text(["analytics", "crm", "hooks"])
    tab_to(page, "hooks")
    tab_to(page, "Connect")
    page.keyboard.press("Enter")
    dialog.get_by_label("URL").fill(f"{server.tools}/inside")
    expect(dialog.get_by_label("URL")).to_have_accessible_description(re.compile("must be public"))
    inspect(page, "portal-connect")
    dialog.get_by_label("URL").fill("https://hooks.example/in")
    button(dialog, "Connect").click()
    expect(button(dialog, "Send a test event")).to_be_visible()
    expect(dialog).not_to_contain_text("connected")
    secret = dialog.get_by_label("Signing secret").input_value()
    assert [
        server.opened(one, "http.signing_secrets", "hooks", MARKUP)
        for one in settings("hooks")["http"]["signing_secrets"]
    ] == [secret]
    page.keyboard.press("Escape")
    follow(page, "hooks")
    shows(page, "No recent events")
    assert secret not in page.content()
    change(
        page,
        "Rotate signing secret",
        "signed with a new secret",
        "Copy it now",
        verb="Rotate",
    )
    change(
        page,
        "Edit",
        "sets URL, sets the header X-Note",
        "Saved",
        verb="Save",
        URL="https://hooks.example/moved",
        Headers=f"X-Note={MARKUP}",
    )
    shows(page, "https://hooks.example/moved")
    headers = {
        name: server.opened(one, "http.headers", "hooks", MARKUP)
        for name, one in settings("hooks")["http"]["headers"].items()
    }
    assert (len(settings("hooks")["http"]["signing_secrets"]), headers) == (2, {"X-Note": MARKUP})
    # Before any event, so that nothing goes to that URL.
    change(page, "Disconnect", "receive no new events", "disconnected")

    follow(page, "Destinations")
    add(page, "analytics")
    dialog.get_by_label("Headers").fill("X-Other=not for crm")
    button(dialog, "Cancel").click()
    button(card(page, "crm"), "Connect").click()
    expect(dialog.get_by_label("Headers")).to_have_value("")
    dialog.get_by_label("Headers").fill("X-Api-Key=stale-key-1")
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("are saved")
    page.keyboard.press("Escape")
    expect(page.locator("h1")).to_have_text("Destinations")
    follow(page, "crm")
    change(page, "Send a test event", "one sample event", "this API key was revoked", verb="Send")
    change(
        page, "Edit", "applies to waiting events", "Saved", verb="Save", Headers="X-Api-Key=valid"
    )
    server.call("RetryStuckQueues", destination="crm", tenant=MARKUP)
    page.get_by_text("Last requests and responses").click()
    shows(page, "200, delivered")
    stays_text(page, "Connected. The test event has arrived")

    # A good state is dropped while it cannot be confirmed.
    page.route("**/DescribeTenant", lambda route: route.abort())
    shows(page, "Not known right now")
    expect(page.locator(".notice.good")).to_have_count(0)
    page.unroute("**/DescribeTenant")

    # Nothing has arrived with another key.
    shows(page, "The test event has arrived")
    change(
        page, "Edit", "applies to waiting events", "Saved", verb="Save", Headers="X-Api-Key=other"
    )
    shows(page, "No recent events")
    expect(page.locator(".state.good, .notice.good", has_text="arrived")).to_have_count(0)


def test_a_customer_sends_failed_and_delivered_events_again(page, server):
    def requests():
        return sum(
            one.path == "/analytics" and one.headers["spillway-tenant"] == "hooli"
            for one in server.requests
        )

    customer(server, "hooli")
    track(server, "hooli", 4, anonymous=1)
    enter(page, server, "hooli")
    follow(page, "analytics")
    change(page, "Send all again", "sends 1 failed event again", "1 event will be sent again")
    block_until(lambda: requests() == 5)
    change(
        page,
        "Replay",
        "sends 3 delivered events again",
        "3 events will be sent again. A filter may still skip them.",
    )
    block_until(lambda: requests() == 8)

    enter(page, server, "hooli", read_only=True)
    follow(page, "analytics")
    assert all(
        re.match("Last |HTTP|Filter", text)
        for text in page.locator("main").get_by_role("button").all_inner_texts()
    )
    follow(page, "hooli-3")
    shows(page, "user is missing")
    assert '"order"' not in page.content()  # the log has the event's name, but not its payload


def test_a_link_ends_when_it_expires_or_is_revoked(page, server):
    link = enter(page, server, "globex")
    page.reload()
    shows(page, "This link expires at")
    server.call("RevokeToken", token_id=link["token_id"])
    expect(page.locator("h1")).to_have_text("This link has expired")
    assert "analytics" not in page.content()

    link = link_for(server, "globex", ttl="2s")
    page.goto(link["url"])
    expect(page.locator("h1")).to_have_text("This link has expired")
    block_until(
        lambda: (
            server.request(
                "/v1/admin/DescribeTenant",
                {"tenant": "globex"},
                {"Cache-Control": "max-stale"},
                link["url"].partition("token=")[2],
            )[0]
            == 401
        )
    )
    expect(page.locator("h1")).to_have_text("This link has expired")


@contextmanager
def site(port, framed):
    class Page(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("Content-Type", "text/html")
            self.end_headers()
            self.wfile.write("".join(f'<iframe src="{url}"></iframe>' for url in framed).encode())

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", port), Page) as made:
        threading.Thread(target=made.serve_forever, args=(0.05,), daemon=True).start()
        yield f"http://127.0.0.1:{made.server_port}/"
        made.shutdown()


def test_only_the_allowed_site_embeds_it_and_none_embeds_the_console(browser, server):
    framed = link_for(server, "globex")["url"], f"http://{server.address}/"
    for port, shown in ((server.own_site, [True, False]), (0, [False, False])):
        with site(port, framed) as url, browser.new_page() as page:
            page.goto(url)
            assert [server.address in frame.url for frame in page.main_frame.child_frames] == shown
            if shown[0]:
                expect(
                    page.frame_locator("iframe").first.get_by_role("link", name="analytics")
                ).to_be_visible()


def test_an_icon_is_only_ever_a_picture_and_a_broken_one_gives_way_to_the_initial(page, server):
    scripted = LOGO.replace("<circle", "<script>throw 1</script><title>#1 é</title><circle")
    icons = {
        "icon-svg": f'\n<?xml version="1.0"?>{scripted}',
        "icon-url": f"data:image/svg+xml;base64,{base64.encodebytes(LOGO.encode()).decode()}",
        "icon-cut": LOGO[:-9],
    }
    for name, icon in icons.items():
        server.call("CreateDestination", destination={"name": name, "policy": {"icon": icon}})
    page.goto(link_for(server, "acme", destinations=list(icons))["url"] + "&page=add")
    expect(page.locator("h1")).to_have_text("Add destination")
    expect(card(page, "icon-cut").locator(".icon")).to_have_text("I")
    for name in "icon-svg", "icon-url":
        expect(card(page, name).locator("img")).not_to_have_js_property("naturalWidth", 0)
    expect(page.locator("main script, main circle")).to_have_count(0)


def test_an_event_lists_the_destinations_that_did_not_get_it(page, server):
    names = ["takes-all", "takes-few", "takes-later"]
    for name in names:
        server.call(
            "CreateDestination",
            destination={
                "name": name,
                "http": {"url": server.tools, "allow_private_addresses": True},
            },
        )
    server.call(
        "CreateRoute",
        route={
            "source": "picked",
            "targets": [{"destination": name, "by_subscription": True} for name in names],
        },
    )
    server.call(
        "PatchTenants",
        destination="picked",
        tenants=[
            {
                "name": "picker",
                "subscriptions": {"takes-all": {}, "takes-few": {"events": ["Paid"]}},
            }
        ],
    )
    server.call(
        "send",
        records=[
            {
                "destination": "picked",
                "tenant": "picker",
                "key": "u",
                "message": {"id": "viewed-1", "text": json.dumps({"event": "Viewed"})},
            }
        ],
    )
    block_until(lambda: server.call("ListDeliveries", message_id="viewed-1")["deliveries"])
    later = {"takes-later": {"filter": 'key == "u"'}}
    server.call(
        "PatchTenants",
        destination="picked",
        tenants=[{"name": "picker", "subscriptions": later}],
        update_mask=["subscriptions.takes-later"],
    )
    enter(page, server, "picker", destinations=["picked", *names])
    open_tab(page, "Deliveries")
    page.get_by_role("link", name="Viewed").click()
    expect(page.locator("section h2")).to_have_text(
        ["takes-all delivered", "takes-few not chosen", "takes-later connected later"]
    )
    in_its_words(page)
    inspect_variant(page, "portal-event-not-chosen")


def test_choosing_events_keeps_the_backlog_unless_the_customer_says_otherwise(page, server):
    def send(*names):
        server.call(
            "send",
            records=[
                {
                    "destination": "direct",
                    "tenant": "stark",
                    "key": f"{name} {n}",
                    "message": {"text": json.dumps({"event": name})},
                }
                for n, name in enumerate(names)
            ],
        )

    def waiting():
        return int(server.call("GetDestinationStats", name="direct")["stats"]["messages"])

    def choose(name):
        button(page, "Choose events").click()
        dialog.get_by_text("More options").click()
        dialog.get_by_label("Other event names").fill(name)

    server.call(
        "CreateDestination",
        destination={
            "name": "direct",
            "http": {"url_per_tenant": True, "allow_private_addresses": True},
        },
    )
    server.call(
        "PatchTenants",
        destination="direct",
        tenants=[{"name": "stark", "disabled": True, "http": {"url": server.tools}}],
    )
    send(*["Order Completed"] * 5, "Signed Up")
    enter(page, server, "stark", destinations=["direct"])
    follow(page, "direct")
    dialog = page.get_by_role("dialog")
    choose("Signed Up")
    expect(dialog.get_by_label("Also delete waiting events")).not_to_be_checked()
    expect(dialog).to_contain_text("does not affect the 6 waiting events")
    in_its_words(page)
    inspect_variant(page, "portal-keep-backlog")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    page.keyboard.press("Escape")
    sent = {
        one["event_name"] for one in server.call("ListDeliveries", tenant="stark")["deliveries"]
    }
    send("Later")
    block_until(
        lambda: server.call("ListDeliveries", tenant="stark", event_name="Later")["deliveries"]
    )
    assert (sent, waiting()) == (set(), 6)

    button(page, "Edit").click()
    dialog.locator("summary", has_text="Filter").click()
    dialog.get_by_label("Filter").fill('key == "u0"')
    expect(dialog).to_contain_text("does not affect the 6 waiting events")
    page.keyboard.press("Escape")

    choose("Refunded")
    dialog.get_by_label("Also delete waiting events").check()
    expect(dialog).to_contain_text("This deletes 5 of the 6 waiting events")
    inspect(page, "portal-delete-backlog")
    button(dialog, "Save and delete events").click()
    block_until(lambda: waiting() == 1)


@pytest.mark.long
def test_a_customer_learns_which_setting_drops_its_events_and_is_not_alarmed_by_a_picky_tool(
    page, server
):
    def send(count):
        event = {
            "type": "track",
            "event": "Order Completed",
            "context": {"consent": {"categoryPreferences": {"C0004": True}}},
        }
        server.call(
            "send",
            records=[
                {"destination": "shop", "tenant": "wonka", "message": {"text": json.dumps(event)}}
            ]
            * count,
        )

    http = {"url": f"{server.tools}/any", "allow_private_addresses": True}
    server.call(
        "CreateDestination",
        destination={
            "name": "ads",
            "http": http,
            "policy": {"consent_categories": ["Advertising"]},
        },
    )
    server.call(
        "CreateDestination",
        destination={
            "name": "people",
            "http": {**http, "mapping": {"filter": 'event.type == "identify"'}},
        },
    )
    server.call("CreateDestination", destination={"name": "sales", "http": http})
    server.call(
        "CreateRoute",
        route={
            "source": "shop",
            "targets": [
                {"destination": name, "by_subscription": True}
                for name in ("ads", "people", "sales")
            ],
        },
    )
    server.call(
        "PatchTenants",
        destination="shop",
        tenants=[{"name": "wonka", "subscriptions": {"people": {}}}],
    )
    send(3)
    block_until(lambda: len(server.call("ListDeliveries", tenant="wonka")["deliveries"]) == 3)
    enter(page, server, "wonka")
    expect(card(page, "people").locator(".badge")).to_have_text("no matching events")
    expect(card(page, "people").locator(".badge")).not_to_have_class(re.compile("warn"))

    dialog = page.get_by_role("dialog")
    add(page, "ads")
    expect(dialog).to_contain_text(
        "needs consent to “Advertising”, which your events never mention"
    )
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("are saved")
    button(dialog, "Close").click()
    add(page, "sales")
    dialog.get_by_text("Choose events").click()
    dialog.get_by_label("Other event names").fill("order completed")
    expect(dialog).to_contain_text("receives none of your events. Did you mean “Order Completed”?")
    inspect_variant(page, "portal-near-miss")
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("are saved")
    button(dialog, "Close").click()

    send(12)
    block_until(
        lambda: (
            len(
                server.call("ListDeliveries", tenant="wonka", destinations=["people"])["deliveries"]
            )
            == 15
        )
    )
    enter(page, server, "wonka")
    expect(page.locator(".card .badge")).to_have_text(
        ["all events skipped", "no matching events", "all events skipped"]
    )
    expect(card(page, "people")).to_contain_text(
        "None of your last 15 events is of a kind that this destination accepts"
    )
    in_its_words(page)
    inspect_variant(page, "portal-warnings")
    follow(page, "ads")
    expect(
        page.get_by_role("row").filter(has_text="No consent to a required category")
    ).to_contain_text("12")
    in_its_words(page)
    inspect_variant(page, "portal-drops")


@pytest.mark.parametrize(
    ("name", "http"),
    [
        ("in-body", {"mapping": {"body": '{"key": values.api_key}'}}),
        pytest.param(
            "in-batch",
            {
                "mapping": {"body": "event"},
                "batch": {"wrapper": '{"key": "${api_key}", "events": ${events}}'},
            },
            marks=pytest.mark.long,
        ),
    ],
)
def test_a_missing_value_is_named_in_plain_words(page, server, name, http):
    target = {"url": server.tools, "allow_private_addresses": True, **http}
    server.call("CreateDestination", destination={"name": name, "http": target})
    server.call("PatchTenants", destination=name, tenants=[{"name": name}])
    enter(page, server, name, destinations=[name])
    follow(page, name)
    change(page, "Send a test event", "one sample event", "The API key is missing.", verb="Send")
    page.get_by_text("Last requests and responses").click()
    expect(page.locator('[data-head="Response"]').first).to_contain_text("The API key is missing")
    in_its_words(page)

    button(page, "Edit").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_label("API key")).to_be_visible()
    dialog.get_by_label("Headers").fill("Content-Type=text/plain")
    expect(dialog).to_contain_text("This header is set automatically.")
    in_its_words(page)


@pytest.mark.long
def test_an_outage_of_a_relay_is_shown_as_the_operators(page, server):
    name, (unused_port,) = "relayed", free_ports(1)
    http = {"url": f"http://127.0.0.1:{unused_port}", "allow_private_addresses": True}
    server.call("CreateDestination", destination={"name": name, "http": http | {"relay": True}})
    server.call("PatchTenants", destination=name, tenants=[{"name": name}])
    enter(page, server, name, destinations=[name])
    follow(page, name)
    change(page, "Send a test event", "one sample event", "delayed on our side", verb="Send")
    page.get_by_text("Last requests and responses").click()
    expect(page.locator('[data-head="Response"]').first).to_contain_text("delayed on our side")
    open_tab(page, "Destinations")
    expect(card(page, name).locator(".state")).to_contain_text("delayed on our side")
    assert not re.search("fail|refused|relay ", page.locator("main").inner_text())
    in_its_words(page)


# Dead letters and the delivery log also hold reasons in the wording of 0.6.0.
STORED_REASONS = {
    "cannot log in: batch.wrapper uses ${api_key}, and there is no such value; set "
    "http.values.api_key": "The API key is missing.",
    "3 attempts failed: mapping.body: line 1, column 9: there is no field userId; use .?userId if "
    "it may be missing": "All 3 attempts failed. The event has no “userId”",
    "older than … ms: mapping.path: must give a string": "could not be converted",
    "nack policy is skip: mapping.filter: refuses the event": "did not pass",
    "the mapping's filter leaves it out": "does not accept this kind of event",
    'HTTP 200: {"ok": false, "error": "invalid_auth"}': "rejected your credentials",
    "HTTP 429, only its key waits: slow down": "HTTP 429: slow down.",
    "HTTP 301: redirects are not followed; set the destination's URL to the final one": "final URL",
    "no connection: bad certificate: it is self-signed; to trust it, put it in tls.ca": "signed.",
    "cannot log in: the tenant has not connected its account yet": "not connected yet",
    'cannot log in: invalid settings: the setting "API key" is missing': "API key",
    "cannot log in: http.aws needs a dispatcher with --aws-access roles": "Authentication failed",
    "relay unavailable: HTTP 503: the bridge does not accept the dispatcher's token": "on our side",
    "the tenant is disabled, as its endpoint is dead": "was disabled",
    records.EXPIRED: "did not respond in time",
    records.FILTERED: "does not match your filter",
    records.FILTER_FAILED: "could not be evaluated",
    records.NOT_CHOSEN: "your chosen events",
    records.OPTED_OUT: "opted out",
    records.NOT_COPIED: "was dropped",
    "a later version's reason about a gate": "could not be sent",
    "violates the tracking plan: a (type): expected string or null but got integer, b (type), "
    "unplanned_event": "“a” must be a string or null, but is an integer. “b” has the wrong type. "
    "The event is not in the plan.",
    "given up by an operator: HTTP 503": "skipped manually. HTTP 503.",
    "bad order: violates the tracking plan: a (required)": "“a” is missing.",
    "the order was cancelled": "The order was cancelled.",
}


def test_stored_reasons_are_translated(page, server):
    enter(page, server, "nobody")
    shown = page.evaluate(
        """async (reasons) => {
          const { reasonOf } = await import("/console/customer_text.js");
          return reasons.map((reason) => reasonOf(reason, { value_names: ["api_key"] }));
        }""",
        list(STORED_REASONS),
    )
    for text, expected in zip(shown, STORED_REASONS.values(), strict=True):
        assert expected in text
        assert not OPERATORS_WORDS.search(text)


def test_without_tokens_the_archive_is_no_destination(browser, tmp_path):
    """As in `spillway dev --example`, where no link's token hides it."""
    with running(tmp_path, 1, "--shards", "1") as open_hub, tab(browser, open_hub) as page:
        for name in "archive", "crm":
            open_hub.call("CreateDestination", destination={"name": name})
        open_hub.call(
            "CreateRoute",
            route={
                "source": "events",
                "targets": [
                    {"destination": "archive"},
                    {"destination": "crm", "by_subscription": True},
                ],
            },
        )
        open_hub.send("archive", "{}", tenant="acme")
        enter(page, open_hub, "acme")
        expect(page.locator(".card h2")).to_have_text(["crm"])


def offer_described(server, source, count):
    """Offers destinations with a category, choices and defaults, and returns their names."""
    yes_or_no = [{"value": "true", "label": "Yes"}, {"value": "false", "label": "No"}]
    regions = [{"value": "us", "label": "United States"}, {"value": "eu", "label": MARKUP}]
    optional = {"secret": False, "required": False}
    needs = {
        "values.key": {"label": "API key"},
        "values.region": optional | {"label": "Region", "choices": regions, "default": "us"},
        "values.merge": optional
        | {"label": "Merge users", "choices": yes_or_no, "default": "true"},
        "values.history": optional | {"label": "History", "choices": yes_or_no},
        "values.prefix": optional | {"label": "Prefix", "default": "app_"},
    }
    names = [f"{source}-{number}" for number in range(count)]
    for number, name in enumerate(names):
        policy = {
            "category": ["Advertising", "Analytics", ""][number % 3],
            "sends": ["Track calls, as events", MARKUP],
            "needs": needs,
        }
        http = {"url": server.tools, "allow_private_addresses": True, "mapping": {"body": "values"}}
        server.call("CreateDestination", destination={"name": name, "policy": policy, "http": http})
    targets = [{"destination": name, "by_subscription": True} for name in names]
    server.call("CreateRoute", route={"source": source, "targets": targets})
    return names


def values_of(server, destination, tenant):
    values = server.call("GetTenant", destination=destination, tenant=tenant)["tenant"]["http"]
    return {name: value for name, value in values["values"].items() if name != "key"}


@pytest.mark.long
def test_the_gallery_is_narrowed_by_a_category_or_by_a_search_of_all_of_them(page, server):
    names = offer_described(server, "shelf", 7)
    enter(page, server, "browser", destinations=[*names, "shelf"])
    titles, categories = page.locator(".card h2"), page.get_by_role("group", name="Category")
    expect(categories.get_by_role("button")).to_have_text(
        ["All", "Advertising", "Analytics", "Other"]
    )
    button(categories, "Other").click()
    expect(titles).to_have_text(["shelf-2", "shelf-5"])
    page.get_by_label("Search destinations").fill("analy")
    expect(titles).to_have_text(["shelf-1", "shelf-4"])
    expect(button(categories, "All")).to_have_attribute("aria-pressed", "true")
    follow(page, "shelf-4")
    shows(page, "Track calls, as events")


@pytest.mark.long
def test_a_form_stores_the_defaults_that_it_shows_but_an_edit_adds_none(page, server):
    (name,), dialog = offer_described(server, "chooser", 1), page.get_by_role("dialog")
    enter(page, server, "newcomer", destinations=[name, "chooser"])
    button(card(page, name), "Connect").click()
    dialog.get_by_text(f"What {name} receives").click()
    stays_text(page, MARKUP)
    expect(dialog.get_by_label("Region")).to_have_value("us")
    expect(dialog.get_by_label("Prefix")).to_have_count(0)
    dialog.get_by_label("API key").fill("hush")
    dialog.get_by_label("Region").select_option(label=MARKUP)
    dialog.get_by_text("Optional settings").click()
    expect(dialog.get_by_label("Prefix")).to_have_value("app_")
    expect(dialog.get_by_label("History")).to_have_value("")
    dialog.get_by_label("Merge users").uncheck()
    expect(dialog).to_contain_text("From now on")
    settled(page)
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("The test event has arrived")
    assert values_of(server, name, "newcomer") == {
        "region": "eu",
        "merge": "false",
        "prefix": "app_",
    }

    imported = {"name": "imported", "http": {"values": {"key": "hush", "region": "asia"}}}
    server.call("PatchTenants", destination=name, tenants=[imported], as_customer=True)
    page.goto("about:blank")
    enter(page, server, "imported", destinations=[name, "chooser"])
    follow(page, name)
    button(page, "Edit").click()
    expect(dialog).to_contain_text("No changes yet")
    expect(dialog.get_by_label("Region").locator(":checked")).to_contain_text("not a valid choice")
    dialog.get_by_label("Region").select_option("us")
    expect(dialog).to_contain_text("This sets Region.")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    assert values_of(server, name, "imported") == {"region": "us"}


def test_the_console_shows_optional_defaults_and_leaves_them_to_the_customer(page, server):
    (name,), dialog = offer_described(server, "assisted", 1), page.get_by_role("dialog")
    page.visit("customer", tenant="helped")
    button(page, "Add destination").click()
    dialog.get_by_label("Destination").select_option(name)
    dialog.get_by_label("API key").fill("hush")
    dialog.get_by_label("History").select_option(label="Yes")
    expect(dialog.get_by_label("Region").locator(":checked")).to_have_text(
        "default (United States)"
    )
    expect(dialog.get_by_label("Merge users")).to_be_checked()
    expect(dialog.locator(".command")).to_contain_text("history=true")
    settled(page)
    inspect_variant(page, "console-choices")
    button(dialog, "Subscribe").click()
    expect(dialog).to_contain_text("The customer is subscribed")
    assert values_of(server, name, "helped") == {"history": "true"}


def test_the_gallery_has_a_category_for_each_recipe(page, server):
    descriptions = [tables_in(one.path, one.text)["description"] for one in recipes()]
    enter(page, server, "acme")
    categories = page.evaluate(
        """async (descriptions) => {
          const { aboutTool } = await import(new URL("console/portal/recipes.js", location.href));
          return descriptions.map((description) => aboutTool({ description }).category);
        }""",
        descriptions,
    )
    assert all(categories) and "Analytics" in categories
