"""Does the work of support staff in Chromium and on the command line, with the token that
`spillway init` makes for them. Customers look up their own users in the portal."""

from __future__ import annotations

import json
import re

import pytest
from playwright.sync_api import expect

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
)
from tests.web.company import company, customer, shell
from tests.web.test_portal import card, enter, follow, in_its_words, open_tab

pytestmark = [pytest.mark.xdist_group("web-support"), NEEDS_CHROMIUM]

# The CRM refuses initech's key, and `analytics` rejects the event without a user. The second
# endpoint has chosen only orders. For the user `bob`, the plan holds an order without a total.
EVENTS = [
    ("ada", "signup", {"event": "Signed Up", "userId": "ada"}),
    ("ada", "order", {"event": "Order Completed", "userId": "ada", "total": 1}),
    ("ada", "nameless", {"event": "Viewed", "anonymousId": "ada"}),
    ("bob", "no-total", {"event": "Order Completed", "userId": "bob"}),
    ("bob", "after", {"event": "Viewed", "userId": "bob"}),
    (MARKUP, "markup", {"event": "Order Completed", "userId": "eve", "total": 2}),
]
PLAN = {
    "on_violation": "hold",
    "unplanned_events": "allow",
    "events": {"Order Completed": {"required": ["total"]}},
}


def send(hub, tenant, events):
    records = [
        {"destination": "events", "tenant": tenant, "key": user}
        | {"message": {"id": message_id, "text": json.dumps({"type": "track", **event})}}
        for user, message_id, event in events
    ]
    hub.call("send", records=records)


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with company(tmp_path_factory.mktemp("support")) as made:
        made.support = made.token_of("support")
        orders = {"url": f"{made.tools}/orders?key=s3cret", "description": "Order system"}
        subscriptions = {
            "crm": {"http": {"headers": {"X-Api-Key": "stale-key-1"}}},
            "analytics": {"http": {"values": {"api_key": "key"}}},
            "hooks": {"http": {"url": f"{made.tools}/all"}},
            "hooks#2": {"http": orders, "events": ["Order Completed"]},
        }
        tenants = [{"name": "initech", "subscriptions": subscriptions}]
        made.call("PatchTenants", destination="events", tenants=tenants)
        made.call("SetPlan", tenant="initech", document=json.dumps(PLAN))
        send(made, "initech", EVENTS)

        def has_settled():
            uses = made.call("DescribeTenant", tenant="initech")["destinations"]
            stuck = made.call("ListStuckQueues", destination="hooks")["queues"]
            waiting = [int(use["messages"]) for use in uses]
            return waiting == [2, 6, 2, 1, 6] and len(stuck) == 2

        block_until(has_settled)
        # Otherwise the CRM's failures would fill the first page of the log.
        made.call("PauseDelivery", destination="crm", tenant="initech")
        yield made


@pytest.fixture(scope="module")
def browser():
    with chromium() as made:
        yield made


@pytest.fixture(scope="module")
def page(browser, hub):
    with tab(browser, hub) as made:
        yield made


def find(hub, arguments, code=0):
    """Returns all that `spillway find --user` prints for support."""
    connection = " ".join(hub.connection).replace("operator.token", "support.token")
    said = shell(hub, f"spillway find {connection} --user {arguments} 2>&1; echo -n $?")
    assert said.endswith(f"\n{code}"), said
    return said[:-1]


def search(page, text):
    page.get_by_role("search").get_by_label("Search").fill(text)
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_contain_text(text)


def undelivered(page, destination):
    """Returns the rows of a destination among a user's events that have not been delivered."""
    link = page.get_by_role("link", name=destination, exact=True)
    return page.locator(".user > table tbody tr").filter(has=link)


def logged(page, message_id):
    return page.locator(".user .log tbody tr").filter(has=page.get_by_text(message_id, exact=True))


def funnel(page):
    """Returns the counts of a page's funnel, after checking that they add up."""
    expect(page.locator(".funnel tbody tr").first).to_contain_text("Received")
    rows = [row.locator("td").all_inner_texts() for row in page.locator(".funnel tbody tr").all()]
    counts = {step: int(count) for step, count, *_ in rows}
    assert 2 * counts["Received"] == sum(counts.values())
    return counts


def test_support_finds_a_user_by_its_id_alone_and_resends_its_event(page, hub):
    page.visit(token=hub.support)
    search(page, "ada")
    shows(page, "User ada of initech")
    expect(undelivered(page, "crm")).to_have_text(
        [
            re.compile("signup.*waiting.*paused"),
            re.compile("order.*behind 1 other"),
            re.compile("nameless.*behind 2 others"),
        ]
    )
    expect(undelivered(page, "analytics")).to_have_text([re.compile("nameless.*failed.*Redrive")])
    expect(logged(page, "order").filter(has_text="delivered")).to_have_count(3)
    expect(logged(page, "order").filter(has_text="hooks#2")).to_have_count(1)
    shows(page, "There is no delivery log for warehouse")
    settled(page)
    expect(page.locator("main")).not_to_contain_text(re.compile("bob|Set up a customer"))
    inspect(page, "user")

    undelivered(page, "analytics").get_by_role("link", name="Viewed").click()
    shows(page, "not chosen")
    change(page, "Redrive", "1 dead letter", "1")

    # The event is rejected again, and still counts once.
    subject = {"destination": "analytics", "tenant": "initech"}
    block_until(
        lambda: (
            hub.call("ListDeliveryCounts", **subject, total=True)["counts"][0]["dead_lettered"]
            == "2"
        )
    )
    page.visit("show", token=hub.support, **subject)
    assert funnel(page)["Dead-lettered"] == 1


@pytest.mark.long
def test_support_finds_a_user_at_a_customer_or_at_all_that_have_it(page, hub):
    page.visit(token=hub.support)
    search(page, "initech bob")
    expect(undelivered(page, "hooks")).to_have_text(
        [re.compile("no-total.*held.*total"), re.compile("after.*holds an earlier event")]
    )
    expect(undelivered(page, "hooks#2")).to_have_text([re.compile("no-total.*held")])

    search(page, "user-1")
    expect(page.get_by_role("heading", name="User user-1 of")).to_have_count(2)
    page.visit("customer", token=hub.support, tenant="globex")
    page.get_by_label("User id").fill("user-1")
    button(page, "Find user").click()
    expect(page.locator("h2")).to_have_text(["User user-1 of globex"])
    expect(logged(page, "globex-1")).to_have_count(3)

    search(page, f"initech {MARKUP}")
    expect(undelivered(page, "crm")).to_have_count(1)
    stays_text(page, MARKUP)
    # One id has a space, and the other is part of a destination's name.
    customer(hub, "cyberdyne")
    for user in "Ada Lovelace", "hook":
        send(hub, "cyberdyne", [(user, f"of-{user}", {"event": "Viewed", "userId": user})])
        block_until(
            lambda key=user: hub.call("ListDeliveries", tenant="cyberdyne", key=key)["deliveries"]
        )
        search(page, user)
        shows(page, f"User {user} of cyberdyne")
    search(page, "nobody")
    shows(page, "No user with this id")


def test_an_events_page_retries_behind_a_breaker_and_stays_true(page, hub):
    state, asked = page.locator("h2 .badge"), []
    hub.call("apply-destination", name="jobs", fields={"delivery_log": "on"})
    for user in "ann", "ben":
        record = {"destination": "jobs", "tenant": "stark", "key": user}
        hub.call("send", records=[record | {"message": {"id": f"of-{user}", "text": "a job"}}])
        if user == "ann":
            hub.take("jobs", 1, "throttled", delay="1h")
    page.visit("event", token=hub.support, id="of-ben", tenant="stark")
    change(page, "Retry now", "of tenant “stark”", "Reset 1 circuit breaker")

    page.route("**/SearchMessages", lambda route: route.abort())
    expect(page.get_by_role("alert")).to_contain_text("not responding")
    expect(state).to_have_count(0)
    page.unroute_all()
    expect(state).to_have_text("waiting")

    page.route(
        "**/SearchMessages",
        lambda route: asked.append(route.request.post_data_json) or route.continue_(),
    )
    hub.take("jobs", 2, "ack")
    expect(state).to_have_text("delivered")
    page.unroute_all()
    # Each look at a payload would add a line to the audit log.
    assert asked and not any(request["payloads"] for request in asked)
    shows(page, re.compile("a job.*cannot be sent again.*keep_delivered"))


def test_support_and_customers_skip_a_blocking_event_where_they_see_it(page, hub):
    def skip(user, label="Skip the event"):
        change(page, label, f"blocks “{user}”", "was skipped")
        block_until(lambda: any(f"{user} goes on".encode() in one.body for one in hub.requests))

    users = ["ida", "jo", "kim", "lou"]
    subscribed = {"name": "wayne", "subscriptions": {"hooks": {"http": {"url": hub.tools}}}}
    hub.call("PatchTenants", destination="events", tenants=[subscribed])
    hub.call("SetPlan", tenant="wayne", document=json.dumps(PLAN))
    for user in users:
        held = user, f"{user}-held", {"event": "Order Completed", "userId": user}
        later = user, f"{user}-next", {"event": f"{user} goes on", "userId": user}
        send(hub, "wayne", [held, later])
    subject = {"destination": "hooks", "tenant": "wayne"}
    block_until(lambda: len(hub.call("ListStuckQueues", **subject)["queues"]) == len(users))

    page.visit("event", token=hub.support, id="ida-next", tenant="wayne")
    inspect_variant(page, "event-blocked")
    skip("ida", "Skip the blocking event")
    page.visit("user", token=hub.support, id="jo", tenant="wayne")
    skip("jo")
    expect(undelivered(page, "hooks")).to_have_text([re.compile("jo-held.*failed.*an operator")])
    page.visit("show", token=hub.support, key="kim", **subject)
    skip("kim")

    enter(page, hub, "wayne")
    page.goto(f"{hub.url}/portal#/user?id=lou")
    expect(undelivered(page, "hooks")).to_have_count(2)
    inspect_variant(page, "portal-user-blocked")
    skip("lou")
    undelivered(page, "hooks").get_by_role("link", name="Order Completed").click()
    expect(button(page, "Send again")).to_be_visible()
    expect(page.locator(".verdict")).to_contain_text(re.compile("skipped.*“total” is missing"))
    in_its_words(page)


@pytest.mark.long
def test_a_search_says_that_it_is_incomplete(page, hub):
    send(
        hub, "acme", [("busy", f"busy-{n}", {"event": "Viewed", "userId": "b"}) for n in range(51)]
    )
    page.visit("user", token=hub.support, id="busy", customer="acme")
    expect(undelivered(page, "crm")).to_have_count(50)
    shows(page, "More events may be waiting")
    said = find(hub, "busy --customer acme", code=4)
    assert "busy-49" in said and "more messages may be waiting" in said


def test_the_funnels_account_for_every_event(page, hub):
    page.visit("show", token=hub.support, destination="hooks", tenant="initech#2")
    expected = {"Received": len(EVENTS), "Dropped: Not among the chosen events": 3}
    expected |= {"Waiting or held": 1, "Delivered": 2}
    assert funnel(page) == expected | {"Dead-lettered": 0}
    inspect_variant(page, "funnel")
    page.visit("show", token=hub.support, destination="analytics", tenant="globex")
    assert funnel(page) == {"Received": 6, "Waiting or held": 0, "Dead-lettered": 1, "Delivered": 5}
    page.visit("show", token=hub.support, destination="crm")
    sent = sum(
        int(one["periods"][0]["events"])
        for one in hub.call("GetUsage", total=True)["tenants"]
        if one["tenant"] in ("acme", "cyberdyne", "globex", "initech")
    )
    assert funnel(page)["Received"] == sent

    enter(page, hub, "initech", read_only=True)
    follow(page, "hooks#2")
    button(page.locator(".funnel"), "Last 30 days").click()
    assert funnel(page) == expected | {"Failed": 0}
    in_its_words(page)
    inspect(page, "portal-funnel")


def test_a_customer_finds_only_its_own_user_and_sees_its_usage(page, hub):
    enter(page, hub, "initech", read_only=True)
    open_tab(page, "Deliveries")
    page.get_by_label("User id").fill("ada")
    button(page, "Find user").click()
    expect(undelivered(page, "crm")).to_have_text(
        [re.compile("signup.*waiting"), re.compile("behind 1"), re.compile("behind 2")]
    )
    expect(logged(page, "order").filter(has_text="delivered")).to_have_count(3)
    settled(page)
    # The operator's own destination has her events, too.
    expect(page.get_by_role("link", name="warehouse")).to_have_count(0)
    in_its_words(page)
    inspect_variant(page, "portal-user")
    page.goto(f"{hub.url}/portal#/user?id=user-1")
    shows(page, re.compile("No event of this user is waiting.*no entry for this user"))

    open_tab(page, "Usage")
    expect(page.locator(".tiles div", has_text="Events accepted")).to_have_text("Events accepted6")
    in_its_words(page)
    inspect(page, "portal-usage")
    enter(page, hub, "initech", destinations=["crm"])
    open_tab(page, "Usage")
    shows(page, "This link covers only some of your destinations")


def test_a_search_at_a_customer_covers_its_sources_and_no_namesake(page, hub):
    hub.call("AddSources", customer="hooli", names=["dev", "ios"])
    # The last one only looks like a source of hooli.
    for tenant in "hooli~dev", "hooli~stranger":
        customer(hub, tenant)
        send(hub, tenant, [("cy", f"of-{tenant}", {"event": "Viewed", "userId": "cy"})])
    block_until(lambda: hub.call("ListDeliveries", tenant="hooli~dev")["deliveries"])

    page.visit("search", token=hub.support, q="hooli cy")
    expect(page.get_by_role("heading", name="User cy of")).to_have_text(["User cy of hooli~dev"])
    found = json.loads(find(hub, "cy --customer hooli -o json"))
    assert [one["tenant"] for one in found["tenants"]] == ["hooli~dev"]

    enter(page, hub, "hooli", sources=True)
    page.goto(f"{hub.url}/portal#/user?id=cy")
    expect(page.locator("section", has_text="Other sources").locator("button")).to_have_text(
        ["dev"]
    )
    button(page, "dev").click()
    expect(logged(page, "of-hooli~dev").first).to_contain_text("delivered")
    shows(page, "No deliveries of this user were found")
    expect(page.get_by_label("Current source")).to_have_value("dev")


@pytest.mark.long
def test_endpoints_are_listed_by_url_and_by_a_description_that_the_customer_edits(page, hub):
    enter(page, hub, "initech")
    # Only the operator may read the path of a URL that it has set.
    expect(card(page, "hooks#2")).to_contain_text(f"Order system{hub.tools}/…")
    follow(page, "hooks")
    change(page, "Edit", "sets Description", "Saved", verb="Save", Description=MARKUP)
    open_tab(page, "Destinations")
    expect(card(page, "hooks")).to_contain_text(f"{MARKUP}{hub.tools}/…")

    page.visit("customer", tenant="initech")
    shows(page, f"Order system{hub.tools}/orders")
    stays_text(page, f"{MARKUP}{hub.tools}/all")
    expect(page.locator("main")).not_to_contain_text("s3cret")
    page.visit("show", token=hub.support, destination="hooks")
    page.get_by_text("Tenants with settings").click()
    expect(page.locator("details tr", has_text="initech#2")).to_contain_text("Order system")


def test_the_console_offers_support_only_what_it_may_do(page, hub):
    offered = set()
    for name, subject in [
        *((name, {}) for name in ("", "customers", "routes", "cluster")),
        *((name, {"tenant": "initech"}) for name in ("customer", "source")),
        ("show", {"destination": "hooks"}),
        ("show", {"destination": "crm", "tenant": "initech"}),
        ("show", {"destination": "hooks", "tenant": "initech", "key": "bob"}),
        ("dead-letters", {"destination": "analytics", "tenant": "globex"}),
        ("event", {"id": "globex-5"}),
        ("search", {"q": "nobody"}),
    ]:
        page.visit(name, token=hub.support, **subject)
        if name == "source":  # It shows no sign of loading while it looks for held events.
            expect(button(page, "Skip the event").first).to_be_visible()
        # Only the buttons that open the dialog of a change have this type.
        offered.update(page.locator('main button[type="button"]').all_inner_texts())
    assert offered == {
        "Retry now",
        "Redrive",
        "Redrive all",
        "Replay",
        "Send again",
        "Send a test event",
        "Skip the event",
        "Skip all held events",
    }
    expect(page.get_by_role("link", name="Set up a customer")).to_have_count(0)


def test_the_command_line_finds_a_user(hub):
    said = find(hub, "bob")
    assert re.search(r"hooks +initech#2 +no-total +Order Completed +held", said)
    assert re.search(r"hooks +initech +after +Viewed +waiting", said), said
    assert "behind 1" in " ".join(said.split()), said
    assert "ada" not in said

    found = json.loads(find(hub, "user-1 -o json"))
    assert [one["tenant"] for one in found["tenants"]] == ["acme", "globex"] and found["complete"]
    (one,) = json.loads(find(hub, "user-1 --customer globex -o json"))["tenants"]
    assert {copy["destination"] for copy in one["undelivered"]} == {"warehouse"}
    assert {record["message_id"] for record in one["deliveries"]} == {"globex-1", "globex-4"}
    assert one["destinations_without_log"] == ["warehouse"]

    assert "no messages of the user" in find(hub, "ada --customer globex", code=3)
