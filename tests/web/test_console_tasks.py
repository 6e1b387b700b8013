"""Does support's everyday tasks in Chromium, each in at most four clicks from the first page, and
sets things up."""

from __future__ import annotations

import base64
import json
import re
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect
from standardwebhooks import Webhook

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
    settled,
    shows,
    stays_text,
    tab,
    tab_to,
)
from tests.web.company import company, customer, shell, track

pytestmark = [pytest.mark.xdist_group("web-tasks"), NEEDS_CHROMIUM]

CLICKS_MAX = 4
# Enter in a text field makes a click on the form's button, so it counts, too.
COUNT_CLICKS = (
    "window.clicks = 0; addEventListener('click', () => clicks++, true); "
    "addEventListener('change', (event) => clicks += event.target.matches('select'), true)"
)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with company(tmp_path_factory.mktemp("tasks")) as made:
        yield made


@pytest.fixture(scope="module")
def browser():
    with chromium() as made:
        yield made


@pytest.fixture(scope="module")
def page(browser, server):
    with tab(browser, server) as made:
        made.add_init_script(COUNT_CLICKS)
        yield made


@contextmanager
def task(page):
    """Begins on the first page, and counts the clicks."""
    page.visit()
    page.evaluate("clicks = 0")
    yield page.get_by_role("dialog")
    assert 0 < page.evaluate("clicks") <= CLICKS_MAX


def search(page, text):
    page.get_by_role("search").get_by_role("searchbox").fill(text)
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text(f"Search {text}")


def follow(page, name):
    page.locator("main").get_by_role("link", name=name, exact=True).first.click()


def row(page, text):
    return page.get_by_role("row").filter(has=page.get_by_role("link", name=text, exact=True))


def command_in(dialog, says):
    expect(dialog.get_by_role("status")).to_contain_text(says)
    expect(dialog.locator('[aria-busy="true"]')).to_have_count(0)
    return dialog.locator(".command").inner_text()


def test_why_are_a_customers_events_late(page):
    with task(page):
        expect(row(page, "analytics")).to_contain_text("recent rejections")
        inspect(page, "first")
        search(page, "acme")
        expect(row(page, "crm")).to_contain_text(
            re.compile("failing.*HTTP 401.*this API key was revoked")
        )
        expect(row(page, "warehouse")).to_contain_text("No consumer subscribes")
        expect(row(page, "hooks")).to_contain_text("up to date")
        expect(row(page, "analytics").locator('[data-head="Dead letters"]')).to_have_text("3")
        follow(page, "acme")
        expect(page.locator("h1")).to_have_text("Customer acme")
    expect(
        page.get_by_role(
            "img", name=re.compile("Per 5 minutes: Delivered 15, Failed attempts [1-9]")
        )
    ).to_be_visible()
    inspect(page, "customer")
    button(page, "Last day").click()
    expect(page.get_by_role("img", name=re.compile("Per hour: Delivered 15,"))).to_be_visible()

    search(page, "glob")
    follow(page, "globex")
    expect(row(page, "crm")).to_contain_text("up to date")
    page.visit("customer", tenant="acne")
    shows(page, "No destination knows this customer")


def test_what_did_the_receiver_answer(page, server):
    with task(page):
        search(page, "acme")
        follow(page, "analytics")
        shows(page, "No messages are waiting, but 3 messages could not be delivered")
        expect(row(page, "acme-8")).to_contain_text(re.compile("400, reject.*user is missing"))
        inspect(page, "tenant")
        follow(page, "acme-8")
        shows(page, '"order": 8')
        analytics = page.locator("section").filter(
            has=page.get_by_role("heading", name="analytics")
        )
        expect(analytics).to_contain_text(re.compile("dead letter.*400, reject.*user is missing"))
        analytics.get_by_text("Request preview").click()
        expect(analytics.locator("pre")).to_contain_text(
            '{"key":"HIDDEN-api_key","name":"Order Completed","user":""}'
        )
    assert "key-of-acme" not in page.content()
    inspect(page, "event")
    button(analytics, "Use and show the stored secrets").click()
    expect(analytics).to_contain_text("can decrypt sealed secrets")
    sent = next(
        one.body.decode()
        for one in server.requests
        if one.path == "/analytics" and one.headers["spillway-message-id"] == "acme-8"
    )
    # Only dispatchers can open it.
    expect(analytics.locator("pre")).to_contain_text(sent.replace("key-of-acme", "HIDDEN-api_key"))

    page.visit("show", destination="analytics")
    expect(row(page, "globex-0")).to_contain_text(
        '200, delivered {"accepted": true}', use_inner_text=True
    )
    shows(page, "/analytics")
    inspect_variant(page, "destination")
    page.get_by_text("Tenants with settings").click()
    expect(page.locator("details").get_by_role("link", name="globex")).to_be_visible()


@pytest.mark.long
def test_find_the_event_with_an_id(page):
    with task(page):
        search(page, "acme-4")
        settled(page)
        expect(page.locator('[data-head="Destination"]')).to_have_text(
            ["analytics", "crm", "hooks", "warehouse"]
        )
        inspect(page, "search")
        follow(page, "acme-4")
        shows(page, '"order": 4')
        expect(page.locator("section h2")).to_have_text(
            [
                "Payload",
                "analytics delivered",
                re.compile("crm (waiting|being delivered)"),
                "hooks delivered",
                "warehouse waiting",
            ]
        )
    search(page, "nowhere")
    shows(page, "No record of this event")


def test_send_these_again(page, server):
    def copies(tool, tenant):
        return sum(
            one.path.startswith(f"/{tool}") and one.headers["spillway-tenant"] == tenant
            for one in server.requests
        )

    customer(server, "hooli")
    track(server, "hooli", 5, anonymous=1)
    with task(page) as dialog:
        search(page, "hooli")
        follow(page, "1")
        expect(page.locator(".groups tbody tr")).to_have_text(
            [re.compile("HTTP 400.*user is missing.*1$")]
        )
        button(page, "Redrive all").click()
        assert (
            command_in(dialog, "queues 1 dead letter")
            == "spillway dead-letter redrive analytics hooli --whole-tenant --rate 1000"
        )
        button(dialog, "Redrive all").click()
        block_until(lambda: copies("analytics", "hooli") == 6)

    with task(page) as dialog:
        search(page, "hooli")
        follow(page, "hooks")
        button(page, "Replay").click()
        dialog.get_by_label("Accepted before").fill("2001-01-01T00:00")
        expect(dialog.get_by_label("Accepted before")).to_have_accessible_description(
            re.compile("Must be after the start")
        )
        dialog.get_by_label("Accepted before").fill("")
        assert "5 messages" in shell(
            server, command_in(dialog, "sends 5 delivered messages") + " --dry-run"
        )
        button(dialog, "Replay").click()
        block_until(lambda: copies("hooks", "hooli") == 10)

    page.visit("event", id="hooli-0", tenant="hooli")
    change(
        page, "Send again", "adds 1 message", "Queued 1 message again. A filter may still skip it."
    )
    block_until(lambda: copies("analytics", "hooli") == 7)


def test_dead_letters_are_grouped_by_reason_and_the_newest_come_first(page, server):
    server.call("CreateDestination", destination={"name": "letters"})
    for n, reason in enumerate(
        [
            "HTTP 400: no user 17",
            "HTTP 422: too old",
            "HTTP 400: no user 99",
            "HTTP 400: no user 23",
        ]
    ):
        server.call(
            "send",
            records=[
                {"destination": "letters", "tenant": f"t{9 - n}", "message": {"id": f"letter-{n}"}}
            ],
        )
        server.take("letters", 1, "reject", reason=reason)
    page.visit("dead-letters", destination="letters")
    expect(page.locator('.groups [data-head="Count"]')).to_have_text(["3", "1"])
    expect(page.locator('[data-head="Event"]')).to_have_text([f"letter-{n}" for n in (3, 2, 1, 0)])
    inspect(page, "dead-letters")
    page.get_by_role("button", name="HTTP 400").click()
    expect(page.locator('[data-head="Event"]')).to_have_text([f"letter-{n}" for n in (3, 2, 0)])
    expect(page.get_by_role("button", name="HTTP 400")).to_be_focused()

    for label, letter, more in (("Remove", "letter-3", " --yes"), ("Redrive", "letter-2", "")):
        button(row(page, letter), label).click()
        shell(server, command_in(page.get_by_role("dialog"), "1 dead letter") + more)
        page.keyboard.press("Escape")
    assert [server.stats("letters")[name] for name in ("messages", "dead_letters")] == ["1", "2"]


def test_create_a_destination_with_a_url(page, server):
    with task(page) as dialog:
        button(page, "New destination").click()
        page.keyboard.type("crm")
        expect(dialog.get_by_label("Name")).to_have_accessible_description(re.compile("exists"))
        dialog.get_by_label("Name").fill("-it's new")
        dialog.get_by_label("URL", exact=True).fill("ftp://billing.example")
        expect(dialog.get_by_label("URL", exact=True)).to_have_attribute("aria-invalid", "true")
        inspect(page, "create-wrong")
        dialog.get_by_label("URL", exact=True).fill(f"{server.tools}/billing")
        dialog.get_by_label("Allow private addresses").check()
        dialog.get_by_label("Retain delivered messages for", exact=True).fill("2h")
        command = command_in(dialog, "This creates the destination")
        inspect_variant(page, "create")
        button(dialog, "Create").click()
        expect(dialog).to_contain_text("Created -it's new")
    by_form = server.call("GetDestination", name="-it's new")["destination"]
    assert (by_form["http"]["url"], by_form["policy"]["keep_delivered"]) == (
        f"{server.tools}/billing",
        "7200s",
    )
    server.call("DeleteDestination", name="-it's new")
    shell(server, command)
    assert server.call("GetDestination", name="-it's new")["destination"] | {
        "etag": ""
    } == by_form | {"etag": ""}


@pytest.fixture
def unsealed(browser, tmp_path):
    """Provides a tab, and a hub that stores secrets in plaintext, so that previews can use them. It
    has no dispatcher."""
    with production_hub(tmp_path, "--seal-public-key", "") as hub, tab(browser, hub) as page:
        page.add_init_script(COUNT_CLICKS)
        yield page, hub


@pytest.mark.long
def test_a_destination_is_made_from_a_recipe_and_edited_and_its_mapping_is_tried(unsealed):
    page, server = unsealed

    def http():
        return server.call("GetDestination", name="chat")["destination"]["http"]

    with task(page) as dialog:
        button(page, "New destination").click()
        page.keyboard.type("chat")
        dialog.get_by_label("Recipe").select_option("slack")
        for blank, text in (
            ("Token", "xoxb-hush"),
            ("Channel", "C1"),
            ("Event names", "Order Completed"),
        ):
            dialog.get_by_label(blank, exact=True).fill(text)
        assert "--recipe slack --set token=xoxb-hush" in command_in(dialog, "This creates")
        button(dialog, "Create").click()
        dialog.get_by_role("link", name="chat").click()

    shell(server, "spillway destination apply chat --concurrency-max 16")
    button(page, "Apply a recipe").click()
    dialog.get_by_label("Recipe").select_option("slack")
    expect(dialog).to_contain_text("http.concurrency_max")
    dialog.get_by_label("Channel", exact=True).fill("C2")
    assert command_in(dialog, "This changes").endswith("--recipe slack --set channel=C2")
    button(dialog, "Apply").click()
    expect(dialog).to_contain_text("Saved")
    button(dialog, "Close").click()
    assert http()["concurrency_max"] == 16 and "token" in http()["values"]

    button(page, "Preview mapping").click()
    sample = dialog.get_by_label("Sample event").input_value()
    # The recipe's sample.
    expect(dialog).to_contain_text("Spillway Test Event by spillway-test-user")
    assert dialog.get_by_label("Sample event").input_value() == sample  # with the same time
    dialog.get_by_label("Sample event").fill(
        '{"type": "track", "event": "Order Completed", "userId": "user-1"}'
    )
    expect(dialog).to_contain_text(re.compile("the filter skips it.*uses placeholders"))
    assert "hush" not in page.content()
    dialog.get_by_label("Use and show the stored secrets").check()
    assert "Order Completed by user-1" in shell(
        server, command_in(dialog, "Order Completed by user-1")
    )
    dialog.get_by_label("Body expression").fill('{"text": event.')
    expect(dialog.get_by_label("Body expression")).to_have_attribute("aria-invalid", "true")
    dialog.get_by_label("Body expression").fill('{"text": event.userId}')
    command_in(dialog, re.compile('for all its tenants.*{"text":"user-1"}', re.DOTALL))
    assert "mrkdwn" in http()["mapping"]["body"]
    inspect(page, "mapping")
    button(dialog, "Save mapping").click()
    expect(dialog).to_contain_text("Saved")
    page.keyboard.press("Escape")

    button(page, "Edit").click()
    dialog.get_by_text("Requests", exact=True).click()
    dialog.get_by_label("Headers", exact=True).fill("X-Team: support")
    dialog.get_by_label("Request timeout").fill("3 weeks")
    expect(dialog.get_by_label("Request timeout")).to_have_attribute("aria-invalid", "true")
    dialog.get_by_label("Request timeout").fill("3s")
    command_in(dialog, "timeout")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    assert [http()[name] for name in ("timeout", "headers")] == ["3s", {"X-Team": "support"}]
    assert (http()["values"]["token"], http()["mapping"]["body"]) == (
        "xoxb-hush",
        '{"text": event.userId}',
    )

    send(server, "chat", "acme", "Order Completed")
    page.visit("event", id="acme-Order Completed", tenant="acme")
    page.get_by_text("Request preview").click()
    button(page, "Use and show the stored secrets").click()
    shows(page, "xoxb-hush")


def test_an_edit_does_not_overwrite_what_somebody_else_has_changed(page, server):
    server.call("CreateDestination", destination={"name": "shared"})
    page.visit("show", destination="shared")
    button(page, "Edit").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("Retain delivered messages for", exact=True).fill("1h")
    command_in(dialog, "This changes")
    server.call(
        "UpdateDestination", destination={"name": "shared", "policy": {"keep_delivered": "5h"}}
    )
    button(dialog, "Save").click()
    expect(dialog.locator(".notice.bad")).to_be_visible()
    assert (
        server.call("GetDestination", name="shared")["destination"]["policy"]["keep_delivered"]
        == "18000s"
    )


def test_change_a_customers_url_and_rotate_its_secret_and_send_a_test_event(page, server):
    customer(server, "initech")
    with task(page) as dialog:
        search(page, "initech")
        follow(page, "hooks")
        button(page, "Rotate signing secret").click()
        assert (
            command_in(dialog, "signed with a new secret")
            == "spillway secret rotate hooks initech --overlap 24h"
        )
        button(dialog, "Rotate").click()
        secret = dialog.get_by_label("New secret").input_value()
    assert len(base64.b64decode(secret.removeprefix("whsec_"))) >= 24

    with task(page) as dialog:
        search(page, "initech")
        follow(page, "hooks")
        button(page, "Edit").click()
        expect(dialog.get_by_label("URL", exact=True)).to_be_focused()
        dialog.get_by_label("URL", exact=True).fill(f"{server.tools}/hooks/moved")
        assert "http.url" in shell(
            server, command_in(dialog, "This changes tenant “initech”") + " --dry-run"
        )
        button(dialog, "Save").click()
        expect(dialog).to_contain_text("Saved")

    with task(page) as dialog:
        search(page, "initech")
        follow(page, "hooks")
        button(page, "Send a test event").click()
        dialog.get_by_label("Payload").fill('{"hello": 1}')
        command = command_in(dialog, "one real request")
        button(dialog, "Send").click()
        expect(dialog).to_contain_text(re.compile('200, delivered.*{"accepted": true}'))
    inspect_variant(page, "test-event")
    assert "accepted" in shell(server, command)
    moved = [one for one in server.requests if one.path == "/hooks/moved"]
    assert [Webhook(secret).verify(one.body, one.headers) for one in moved] == [{"hello": 1}] * 2


def test_give_a_customer_its_own_page(page, server):
    with task(page) as dialog:
        search(page, "acme")
        follow(page, "acme")
        button(page, "Create portal link").click()
        assert f"http://{server.address}/portal#tenant=acme&token=" in shell(
            server, command_in(dialog, "Anyone with the link")
        )
        button(dialog, "Create link").click()
        link = dialog.get_by_label("Link", exact=True).input_value()
    page.goto(link)
    expect(page.locator(".card h2")).to_have_text(["analytics", "crm", "hooks"])


def test_a_new_customer_gets_a_tool_by_keyboard_and_is_erased(page, server):
    def subscriptions():
        stored = server.call("GetTenant", destination="events", tenant=MARKUP)["tenant"]
        return [name for name, one in stored["subscriptions"].items() if not one["disabled"]]

    def press(text):
        tab_to(page, text)
        page.keyboard.press("Enter")

    page.visit()
    dialog = page.get_by_role("dialog")
    page.keyboard.press("Shift+Tab")
    tab_to(page, "text")
    page.keyboard.type(f"{MARKUP}\n")
    shows(page, "No customer or destination has this name")
    press("Set up a customer with this name")
    shows(page, "No destination knows")
    press("Add destination")
    expect(dialog.get_by_label("Destination")).to_be_focused()
    page.keyboard.type("anal")
    expect(dialog).to_contain_text("Without api_key, deliveries may fail")
    page.keyboard.press("Tab")
    page.keyboard.type("its key")
    command = command_in(dialog, "“analytics” receives the events")
    stays_text(page, MARKUP)
    inspect_variant(page, "switch-on")
    page.keyboard.press("Enter")
    expect(dialog).to_contain_text("The customer is subscribed")
    page.keyboard.press("Escape")
    assert subscriptions() == ["analytics"]

    button(page, "Unsubscribe").click()
    shell(server, command_in(dialog, "receive no new events") + " --dry-run")
    button(dialog, "Unsubscribe").click()
    block_until(lambda: not subscriptions())
    page.keyboard.press("Escape")
    expect(row(page, "analytics")).to_contain_text(re.compile("disconnected.*Subscribe"))
    shell(server, command)
    server.send(
        "events", *[json.dumps({"event": "Signed Up", "userId": "u"})] * 2, tenant=MARKUP, key="u"
    )
    block_until(
        lambda: (
            len(server.call("ListAttempts", destination="analytics", tenant=MARKUP)["attempts"])
            == 2
        )
    )
    assert (
        json.loads([one for one in server.requests if one.path == "/analytics"][-1].body)["key"]
        == "its key"
    )

    button(page, "Erase").click()
    expect(button(dialog, "Erase")).to_be_disabled()
    page.keyboard.type("u")
    command = command_in(
        dialog,
        "2 waiting messages, 0 dead letters, 2 retained messages and 4 records of attempts and "
        "deliveries",
    )
    assert "--key" in command and "key 'u' of" in shell(server, command + " --dry-run")
    page.keyboard.type("\ntypo")
    expect(dialog).to_contain_text("Nothing in the cluster has the key “typo”.")
    button(dialog, "Erase").click()
    expect(dialog).to_contain_text(re.compile("recorded|Erased"))
    block_until(
        lambda: not server.call("ListAttempts", destination="analytics", tenant=MARKUP)["attempts"]
    )
    assert subscriptions() == ["analytics"]


def test_an_erasure_covers_all_sources_and_shows_on_the_users_page(page, server):
    server.call("AddSources", customer="shop", names=["ios"])
    page.visit("customer", tenant="shop")
    shows(page, "Other sources of this customer")
    dialog = page.get_by_role("dialog")
    button(page, "Erase").click()
    dialog.get_by_label("Users").fill("ada")
    dialog.get_by_label("Suppress").check()
    assert "--customer" in command_in(dialog, "in all its sources")
    button(dialog, "Erase").click()
    expect(dialog).to_contain_text("Erased")
    page.keyboard.press("Escape")

    page.visit("user", id="ada", customer="shop")
    shows(page, "The user is suppressed in shop~ios")
    page.visit("user", id="ada", tenant="shop")
    shows(page, "The user is suppressed:")


def test_a_test_event_of_a_destination_shows_its_answer_or_that_it_was_left_out(page, server):
    server.call(
        "CreateDestination",
        destination={
            "name": "picky",
            "http": {
                "url": f"{server.tools}/picky",
                "allow_private_addresses": True,
                "mapping": {"filter": 'tenant != "skipped"'},
            },
        },
    )
    page.visit("show", destination="picky")
    change(page, "Send a test event", "for destination “picky”", "200, delivered", verb="Send")
    change(
        page,
        "Send a test event",
        "for tenant “skipped”",
        re.compile("was skipped.*filter"),
        verb="Send",
        Tenant="skipped",
    )


def test_batches_with_their_defaults_are_switched_on_and_off(page, server):
    server.call(
        "CreateDestination",
        destination={
            "name": "batched",
            "http": {"url": server.tools, "allow_private_addresses": True},
        },
    )
    page.visit("show", destination="batched")
    dialog = page.get_by_role("dialog")
    for wanted in (True, False):
        button(page, "Edit").click()
        dialog.get_by_text("Batches", exact=True).click()
        dialog.get_by_label("Send in batches", exact=True).click()
        button(dialog, "Save").click()
        expect(dialog).to_contain_text("Saved")
        page.keyboard.press("Escape")
        assert (
            "batch" in server.call("GetDestination", name="batched")["destination"]["http"]
        ) == wanted


def send(server, source, tenant, *names, key="user-1"):
    server.call(
        "send",
        records=[
            {
                "destination": source,
                "tenant": tenant,
                "key": key,
                "message": {
                    "id": f"{tenant}-{name}",
                    "text": json.dumps({"type": "track", "event": name, "userId": key}),
                },
            }
            for name in names
        ],
    )


def test_customers_are_listed_by_prefix_in_pages_also_one_without_subscriptions(page, server):
    server.call(
        "PatchTenants",
        destination="events",
        tenants=[{"name": f"shop-{n:02}", "subscriptions": {"crm": {}}} for n in range(22)],
    )
    server.call(
        "CreateRoute",
        route={"source": "optional", "targets": [{"destination": "crm", "by_subscription": True}]},
    )
    send(server, "optional", "shopless", "Signed Up")
    page.visit()
    page.get_by_role("link", name="Customers").click()
    expect(row(page, "acme")).to_contain_text(
        re.compile("analytics, crm, hooks, warehouse.*3 dead letters")
    )
    inspect(page, "customers")
    page.get_by_label("Name begins with").fill("shop")
    button(page, "List").click()
    expect(page.locator('[data-head="Customer"]')).to_have_text([f"shop-{n:02}" for n in range(20)])
    button(page, "Next").click()
    expect(page.locator('[data-head="Customer"]')).to_have_text(["shop-20", "shop-21", "shopless"])
    search(page, "shopless")
    shows(page, "This customer sends events, but no destination receives them")
    follow(page, "shopless")
    expect(page.locator('[data-head="Event"]')).to_have_text(["Signed Up"])
    server.call("DeleteRoute", source="optional")


@pytest.mark.long
def test_a_destination_is_offered_on_a_new_route_and_taken_back(page, server):
    def targets():
        routes = server.call("ListRoutes")["routes"]
        return [
            (one["destination"], one["by_subscription"])
            for route in routes
            if route["source"] == "new"
            for one in route["targets"]
        ]

    def take_back(destination, says):
        button(page, "Remove destination").click()
        dialog.get_by_label("Route").select_option("new")
        dialog.get_by_label("Destination").select_option(destination)
        command = command_in(dialog, says)
        button(dialog, "Remove").click()
        expect(dialog).to_contain_text("The destination was removed from the route")
        page.keyboard.press("Escape")
        return command

    with task(page) as dialog:
        page.get_by_role("link", name="Routes").click()
        button(page, "Add destination").click()
        dialog.get_by_label("Route").fill("new")
        dialog.get_by_label("Destination").fill("nowhere")
        expect(dialog.get_by_label("Destination")).to_have_attribute("aria-invalid", "true")
        dialog.get_by_label("Destination").fill("hooks")
        offering = command_in(
            dialog, "This creates the route “new”. Customers can then subscribe to “hooks”"
        )
        inspect_variant(page, "offer")
        button(dialog, "Add").click()
        expect(dialog).to_contain_text("The destination was added to the route")
    page.visit("show", destination="warehouse")
    button(page, "Add to a route").click()
    dialog.get_by_label("Route").fill("new")
    dialog.get_by_label("Only for customers").uncheck()
    assert command_in(dialog, "that all customers send") == "spillway route add new warehouse"
    button(dialog, "Add").click()
    block_until(lambda: targets() == [("hooks", True), ("warehouse", False)])

    page.visit("routes")
    assert take_back("hooks", "receive no new events") == "spillway route remove new hooks"
    assert targets() == [("warehouse", False)]
    shell(server, offering)
    assert targets() == [("warehouse", False), ("hooks", True)]
    shell(server, "spillway route remove new hooks")
    assert take_back("warehouse", "deletes the route") == "spillway route delete new"
    assert targets() == []

    tables = {"name": "tables", "http": {"warehouse": "postgres", "url_per_tenant": True}}
    server.call("CreateDestination", destination=tables)
    filtered = {"destination": "hooks", "by_subscription": True, "filter": "key != 'internal'"}
    route = {"source": "new", "targets": [filtered, {"destination": "warehouse"}]}
    server.call("CreateRoute", route=route)
    page.visit("routes")
    assert "--remove filter_for_warehouses" in take_back("hooks", "will then load those events")
    assert targets() == [("warehouse", False)]
    server.call("DeleteRoute", source="new")
    server.call("DeleteDestination", name="tables")


def test_the_log_is_on_the_pages_of_a_customer_and_its_tool_and_a_stuck_user_is_named(page, server):
    page.visit("customer", tenant="globex")
    log = page.locator(".log")
    log.get_by_label("Outcome").select_option("dead letter")
    expect(log.locator("tbody tr")).to_have_text(
        [re.compile("Order Completed.*globex-5.*analytics.*user-2.*400")]
    )
    page.visit("show", destination="hooks", tenant="globex")
    expect(log.locator('[data-head="Outcome"]')).to_have_text(["delivered"] * 6)

    server.call("CreateDestination", destination={"name": "stuck"})
    server.call(
        "send",
        records=[
            {"destination": "stuck", "tenant": "umbrella", "key": key, "message": {}}
            for key in ("alice", "alice")
        ],
    )
    server.take("stuck", 1, "retry", reason="HTTP 500", delay="1h")
    for name, scope, where in (
        ("customer", {}, "tbody"),
        ("show", {"destination": "stuck"}, ".notice"),
    ):
        page.visit(name, tenant="umbrella", **scope)
        expect(page.locator(where).first).to_contain_text(re.compile("Stuck:? ?alice"))


def test_an_event_is_delivered_or_skipped_or_discarded_by_the_log(page, server):
    http = {"url": f"{server.tools}/fates", "allow_private_addresses": True}
    for name, more in (
        ("took", http),
        ("sieve", {**http, "mapping": {"filter": 'event.event != "Paid"'}}),
    ):
        server.call("CreateDestination", destination={"name": name, "http": more})
    server.call(
        "apply-destination",
        name="lossy",
        fields={"delivery_log": "on", "dead_letters_kept": "false"},
    )
    for name in ("took", "sieve", "lossy"):
        send(server, name, "fated", "Paid")
    server.take("lossy", 1, "reject")
    block_until(lambda: len(server.call("ListDeliveries", tenant="fated")["deliveries"]) == 3)
    page.visit("event", id="fated-Paid", tenant="fated")
    expect(page.locator("section h2")).to_have_text(
        ["Payload", "lossy discarded", "sieve skipped", "took delivered"]
    )
    expect(page.locator("section").filter(has_text="took")).to_contain_text(
        re.compile("NamePaid.*Delivered.*UTC.*Status200")
    )
    expect(page.locator("section").filter(has_text="sieve")).to_contain_text(
        re.compile("Reason.*filter")
    )
    inspect_variant(page, "event-by-the-log")

    page.visit("customer", tenant="fated")
    expect(row(page, "took")).to_contain_text("up to date")
    expect(row(page, "sieve")).to_contain_text("no matching events The last event was skipped")
    server.call("SendTestEvent", destination="sieve", tenant="fated")  # it does not count
    block_until(
        lambda: (
            server.call("ListDeliveryCounts", destination="sieve", total=True)["counts"][0][
                "delivered"
            ]
            == "1"
        )
    )
    follow(page, "sieve")
    page.go_back()
    expect(row(page, "sieve")).to_contain_text("no matching events")
    expect(row(page, "lossy")).to_contain_text("events dropped")


@pytest.mark.long
def test_an_event_lists_the_tool_whose_subscription_left_it_out(page, server):
    for name in ("wanted", "choosy"):
        server.call("CreateDestination", destination={"name": name})
    server.call(
        "CreateRoute",
        route={
            "source": "picked",
            "targets": [
                {"destination": name, "by_subscription": True} for name in ("wanted", "choosy")
            ],
        },
    )
    server.call(
        "PatchTenants",
        destination="picked",
        tenants=[
            {"name": "picker", "subscriptions": {"wanted": {}, "choosy": {"events": ["Paid"]}}}
        ],
    )
    send(server, "picked", "picker", "Viewed")
    page.visit("event", id="picker-Viewed", tenant="picker")
    expect(page.locator("section h2")).to_have_text(
        ["Payload", "wanted waiting", "choosy not chosen"]
    )
    expect(page.locator("section").last).to_contain_text("'Viewed'")
    inspect(page, "event-not-chosen")


@pytest.mark.long
def test_forms_ask_for_what_a_destination_declares_and_for_the_names_of_events(page, server):
    def stored():
        values = server.call("GetTenant", destination="pager", tenant="wayne")["tenant"]["http"][
            "values"
        ]
        return (
            values | {"token": server.opened(values["token"], "http.values", "pager", "wayne")},
            server.call("GetTenant", destination="alerts", tenant="wayne")["tenant"][
                "subscriptions"
            ]["pager"]["events"],
        )

    needs = {
        "values.token": {"label": "Bot token", "help": "From the app's page"},
        "values.room": {"label": "Room", "secret": False},
    }
    server.call(
        "CreateDestination",
        destination={
            "name": "pager",
            "policy": {"title": "Pager", "needs": needs},
            "http": {
                "url": f"{server.tools}/pager",
                "allow_private_addresses": True,
                "mapping": {"body": "[values.token, values.room]"},
            },
        },
    )
    server.call(
        "CreateRoute",
        route={"source": "alerts", "targets": [{"destination": "pager", "by_subscription": True}]},
    )
    declared = server.call("GetDestination", name="pager")["destination"]["policy"]["needs"]
    page.visit("show", destination="pager")
    change(
        page,
        "Edit",
        "This changes",
        "Saved",
        verb="Save",
        **{"Retain delivered messages for": "1h"},
    )
    assert (
        server.call("GetDestination", name="pager")["destination"]["policy"]["needs"]
        == declared
        != {}
    )

    send(server, "alerts", "wayne", "Order Completed", "Signed Up")
    page.visit("customer", tenant="wayne")
    dialog = page.get_by_role("dialog")
    button(page, "Add destination").click()
    dialog.get_by_label("Destination").select_option("pager")
    expect(dialog.get_by_role("status")).to_have_text("Fill in: Room, Bot token.")
    expect(dialog.get_by_label("Bot token")).to_have_accessible_description("From the app's page")
    expect(dialog.get_by_label("Bot token")).to_have_attribute("type", "password")
    dialog.get_by_label("Bot token").fill("hush")
    dialog.get_by_label("Room").fill("ops")
    dialog.get_by_label("Other event names").fill("order completed")
    command = command_in(dialog, "did you mean 'Order Completed'?")
    assert "hush" not in dialog.inner_text()
    inspect(page, "declared")
    button(dialog, "Subscribe").click()
    expect(dialog).to_contain_text("The customer is subscribed")
    page.keyboard.press("Escape")
    assert stored() == ({"room": "ops", "token": "hush"}, ["order completed"])
    assert "already subscribes" in shell(server, f"TOOL_TOKEN=hush; {command}")
    expect(row(page, "pager")).to_contain_text(
        "all events skipped No event named 'order completed' was sent recently"
    )
    send(server, "alerts", "wayne", "Page Viewed")
    page.visit("show", destination="pager", tenant="wayne")
    shows(page, "All events skipped. No event named")
    expect(page.locator(".funnel tr", has_text="Dropped").locator("td")).to_have_text(
        ["Dropped: Not among the chosen events", "1", "100%", ""]
    )
    inspect_variant(page, "dropped")
    done = shell(server, "spillway check --filter pager; echo exit $?")
    assert "tenant 'wayne': no event named 'order completed'" in done and done.endswith("exit 1\n")
    page.visit("customer", tenant="wayne")
    expect(row(page, "pager")).to_contain_text(
        "Dropped in the last day: 1 (not among the chosen events)"
    )
    inspect_variant(page, "customer-dropped")

    for names, chosen in ((["order completed", "Signed Up"], ["Signed Up"]), (["Signed Up"], [])):
        button(page, "Choose events").click()
        for name in names:
            dialog.get_by_label(name, exact=True).click()
        command = command_in(dialog, "This changes which")
        button(dialog, "Save").click()
        expect(dialog).to_contain_text("Saved")
        page.keyboard.press("Escape")
        assert stored()[1] == chosen
        expect(row(page, "pager")).to_contain_text("no matching events")
    assert command == "spillway subscribe alerts wayne pager --event ''"

    follow(page, "pager")
    button(page, "Edit").click()
    expect(dialog.get_by_label("Room")).to_have_value("ops")
    dialog.get_by_text("OAuth 2", exact=True).click()
    expect(dialog.get_by_label("Refresh token")).to_be_visible()
    assert (
        "code_grant" not in page.content()
        and "hush" not in dialog.get_by_label("Bot token").input_value()
    )
    dialog.get_by_label("Bot token").fill("")
    command_in(dialog, "nothing will be delivered until the tenant sets it (Bot token)")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    page.keyboard.press("Escape")
    shows(page, "Not set up: it lacks Bot token")
    page.visit("customer", tenant="wayne")
    expect(row(page, "pager")).to_contain_text("not set up missing: Bot token")
    # Its subscriber does not keep it there.
    shell(server, "spillway route add alerts crm && spillway route remove alerts pager")
    expect(row(page, "pager")).not_to_contain_text("Unsubscribe")


def test_a_tenant_without_a_route_has_ticks_too_and_its_new_signing_secret_is_shown_once(
    page, server
):
    server.call(
        "CreateDestination",
        destination={
            "name": "own",
            "http": {"url_per_tenant": True, "allow_private_addresses": True},
        },
    )
    server.call(
        "PatchTenants", destination="own", tenants=[{"name": "stark", "events": ["Paid", "Left"]}]
    )
    page.visit(
        "show",
        server.make_token("manage", destinations="own", tenants="stark"),
        destination="own",
        tenant="stark",
    )
    dialog = page.get_by_role("dialog")
    button(page, "Edit").click()
    dialog.get_by_label("URL", exact=True).fill("https://stark.example/events")
    dialog.get_by_label("Left").uncheck()
    shell(server, command_in(dialog, re.compile("This changes.*events")) + " --dry-run")
    button(dialog, "Save").click()
    secret = dialog.get_by_label("Signing secret").input_value()
    stored = server.call("GetTenant", destination="own", tenant="stark")["tenant"]
    secrets = [
        server.opened(one, "http.signing_secrets", "own", "stark")
        for one in stored["http"]["signing_secrets"]
    ]
    assert (secrets, stored["events"]) == ([secret], ["Paid"])
    page.keyboard.press("Escape")
    change(page, "Edit", "This changes", "Saved", verb="Save", Headers="X-Team: a")
    assert secret not in page.content()


def test_a_new_filter_applies_to_later_events_unless_the_waiting_ones_are_to_be_deleted(
    page, server
):
    server.call("CreateDestination", destination={"name": "backlog"})
    send(server, "backlog", "stark", "Signed Up", "Order Completed", "Signed Out")
    page.visit("show", destination="backlog", tenant="stark")
    dialog = page.get_by_role("dialog")
    button(page, "Edit").click()
    dialog.get_by_label("Other event names").fill("Order Completed")
    command_in(dialog, "does not affect the 3 waiting events")
    dialog.get_by_label("Also delete waiting events").check()
    command = command_in(dialog, "This deletes 2 of the 3 waiting events")
    assert command.endswith("--delete-waiting")
    expect(button(dialog, "Save and delete events")).to_be_visible()
    inspect_variant(page, "deletes-backlog")
    assert '"removed_max": 2' in shell(server, f"{command} --dry-run -o json")

    dialog.get_by_label("Also delete waiting events").uncheck()
    command = command_in(dialog, "does not affect the 3 waiting events")
    assert "1 created" in shell(server, command)
    assert "Signed Up" in str(
        server.call("receive", destination="backlog", messages_max=10, wait="10s")
    )


def test_a_subscription_brings_field_rules_and_their_deletion_warns_of_the_backlog(page, server):
    subject, dialog = {"destination": "analytics", "tenant": "leaver"}, page.get_by_role("dialog")
    page.visit()
    search(page, "leaver")
    follow(page, "Set up a customer with this name")
    button(page, "Add destination").click()
    dialog.get_by_label("Destination").select_option("analytics")
    dialog.get_by_text("Hide fields").click()
    dialog.get_by_label("Fields to hash", exact=True).fill("userId")
    expect(dialog.locator(".command")).to_contain_text("--hash-field userId")
    button(dialog, "Subscribe").click()
    expect(dialog).to_contain_text("The customer is subscribed")
    page.keyboard.press("Escape")
    server.call("PauseDelivery", **subject)
    server.send("analytics", "{}", tenant="leaver")

    follow(page, "analytics")
    button(page, "Delete settings").click()
    dialog.get_by_label("Also delete its field rules").check()
    expect(dialog).to_contain_text(
        re.compile("1 waiting message.*without the tenant's field rules")
    )
    dialog.get_by_label("Also delete its waiting messages").check()
    assert "--purge" in command_in(dialog, "and 1 waiting message")
    button(dialog, "Delete settings").click()
    expect(dialog).to_contain_text("The settings are deleted")
    assert "tenant" not in server.call("GetTenant", **subject)
    assert server.call("PurgeMessages", **subject, validate_only=True)["messages"] == "0"
    server.call("ResumeDelivery", **subject)


def test_every_setting_has_a_label(page):
    page.visit()
    unlabelled = """async () => {
      const { FIELDS } = await import("/console/fields.js");
      const { settingLabel } = await import("/console/labels.js");
      const { formOf } = await import("/console/changes/settings.js");
      const allSet = Object.fromEntries(FIELDS.map(({ key }) => [key, "1"]));
      return formOf(FIELDS, allSet, []).map(({ key }) => key).filter((key) => !settingLabel(key));
    }"""
    assert page.evaluate(unlabelled) == []
