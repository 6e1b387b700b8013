"""Uses each page and action of the console in Chromium. test_console_tasks.py has those that need
receivers."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.hub import production_hub
from tests.marked_secrets import MARKED, MARKER
from tests.waiting import block_until
from tests.web.browser import (
    MARKUP,
    NEEDS_CHROMIUM,
    SCRIPT,
    button,
    change,
    chromium,
    inspect,
    photograph,
    shows,
    stays_text,
    tab,
    tab_to,
)
from tests.web.server import is_settled, running

pytestmark = [pytest.mark.xdist_group("web-console"), NEEDS_CHROMIUM]


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """Provides a hub with destinations in several states. Tests create further ones by sending to
    them."""
    with production_hub(tmp_path_factory.mktemp("console"), "--auto-create") as made:
        troubled(made, "billing")
        made.send("billing", "{}", "{}", tenant="rival")
        made.call("PauseDelivery", destination="billing", tenant="rival", reason="unpaid invoice")
        made.send("crm", *["{}"] * 1200, tenant="acme")
        made.take("crm", 1, "down", reason="no connection", delay="1h")
        made.send("warehouse", "{}")
        made.call(
            "CreateRoute",
            route={
                "source": "orders",
                "targets": [{"destination": "billing"}, {"destination": "crm"}],
            },
        )
        made.call(
            "CreateRoute",
            route={
                "source": "events",
                "targets": [
                    {"destination": "orders", "filter": 'headers.type == "order"'},
                    {"destination": "warehouse", "over_budget": "skip"},
                ],
            },
        )
        made.call(
            "CreateRoute",
            route={"source": "track", "targets": [{"destination": "crm", "by_subscription": True}]},
        )
        yield made


def troubled(
    server,
    destination,
    tenant="acme",
    key="user-1",
    text='{"order": %d}',
    reason="HTTP 500: database is locked",
):
    """Makes three dead letters, and a queue of three messages whose first one fails."""
    server.call(
        "send",
        records=[
            {
                "destination": destination,
                "tenant": tenant,
                "key": key,
                "message": {"text": text % n, "id": f"{key}-{n}", "headers": {key: tenant}},
            }
            for n in range(6)
        ],
    )
    server.take(destination, 3, "reject", reason=reason)
    server.take(destination, 1, "retry", reason=reason, delay="1h")


@pytest.fixture(scope="module")
def browser():
    with chromium() as made:
        yield made


@pytest.fixture(scope="module")
def page(browser, server):
    with tab(browser, server) as made:
        yield made


@pytest.fixture
def own_page(browser, server):
    """Provides a new tab, for a test that changes the tab or listens to all its requests."""
    with tab(browser, server) as made:
        yield made


PAGES = {
    "parked": ("show", {"destination": "billing"}, "unpaid invoice"),
    "queue": (
        "show",
        {"destination": "billing", "tenant": "acme", "key": "user-1"},
        '{"order": 3}',
    ),
    "routes": ("routes", {}, 'headers.type == "order"'),
    "cluster": ("cluster", {}, "The cluster is healthy"),
}


def test_every_page_fits_its_screen_and_is_accessible(page):
    for title, (name, scope, text) in PAGES.items():
        page.visit(name, **scope)
        shows(page, text)
        expect(page.get_by_role("alert")).to_have_count(0)
        inspect(page, title, dark=True)
    for scheme, background in (("light", "rgb(244, 246, 248)"), ("dark", "rgb(15, 20, 26)")):
        page.emulate_media(color_scheme=scheme)
        expect(page.locator("body")).to_have_css("background-color", background)


def test_many_targets_by_subscription_are_folded(page, server):
    tools = [f"tool-{n}" for n in range(30)]
    server.call(
        "UpdateDestinations",
        requests=[{"destination": {"name": name}, "allow_missing": True} for name in tools],
    )
    server.call(
        "CreateRoute",
        route={
            "source": "offer",
            "targets": [{"destination": name, "by_subscription": True} for name in tools],
        },
    )
    try:
        page.visit("routes")
        expect(page.locator("section").filter(has_text="track")).to_contain_text("by subscription")
        expect(page.get_by_role("link", name="tool-29")).to_be_hidden()
        page.get_by_text("30 targets").click()
        expect(page.get_by_role("link", name="tool-29")).to_be_visible()
        photograph(page, "routes-by-subscription")
    finally:
        server.call("DeleteRoute", source="offer")
        for name in tools:
            server.call("DeleteDestination", name=name)


def test_the_list_says_why_each_stands_still_and_follows_what_happens(page, server):
    page.visit()
    for name, state in (
        ("billing", "1 queue failing"),
        ("crm", "circuit breaker open"),
        ("warehouse", "no consumer"),
    ):
        expect(page.get_by_role("row").filter(has_text=name)).to_contain_text(state)
    page.get_by_label("Sort by").select_option("Name")
    expect(page.locator('td[data-head="Destination"]').first).to_have_text("billing")
    page.get_by_role("searchbox").fill("ware")
    page.keyboard.press("Enter")
    expect(page.locator("tbody tr")).to_have_count(1)
    block_until(
        lambda: (
            server.send("warehouse", "{}")
            and re.match("[1-9]", page.locator('td[data-head="Sent/s"]').inner_text())
        )
    )
    page.get_by_role("link", name="warehouse").click()
    expect(
        page.get_by_role("img", name=f"Backlog: {int(server.stats('warehouse')['messages']):,} now")
    ).to_be_visible()


def test_a_long_list_has_pages(page, server):
    server.call(
        "send",
        records=[{"destination": "long", "key": f"k{n:02}", "message": {}} for n in range(25)],
    )
    page.visit("show", destination="long", tenant="")
    for label, rows in (("Next", 5), ("Previous", 20)):
        button(page, label).click()
        expect(page.locator("tbody tr", has_text=re.compile(r"k\d\d"))).to_have_count(rows)
    server.take("long", 25, "reject")
    page.visit("dead-letters", destination="long", tenant="")
    expect(page.locator(".letters tbody tr")).to_have_count(20)
    button(page, "Next").click()
    expect(page.locator(".letters tbody tr")).to_have_count(5)


def test_each_change_of_deliveries_says_what_it_will_do_and_does_it(page, server):
    troubled(server, "changes")
    server.send("changes", "stays", tenant="other")
    server.call("ParkDelivery", destination="changes", tenant="other", duration="1h")
    page.visit("show", destination="changes")
    change(page, "End pause", "spillway resume changes other --early", "are resumed")
    server.take("changes", 1, "throttled", delay="1h")
    page.visit("show", destination="changes")
    change(page, "Reset circuit breaker", "tenant “other”", "was reset")
    change(page, "Pause", "New messages are still stored", "paused")
    assert server.stats("changes")["paused"]
    change(page, "Resume", "destination “changes”", "are resumed")
    assert server.call("ListGates", destination="changes")["gates"] == []

    page.get_by_role("link", name="acme").first.click()
    expect(page.locator("h1")).to_have_text("Tenant acme")
    change(page, "Retry now", "retried now", "1 queue")
    change(
        page, "Skip failing messages", "moves 1 failing message of tenant “acme”", "Moved 1 message"
    )
    button(page, "Delete messages").click()
    expect(page.get_by_role("dialog")).to_contain_text("cannot be undone")
    photograph(page, "confirmation")
    button(page, "Cancel").click()
    change(page, "Delete messages", "deletes 2 messages of tenant “acme”", "Deleted 2 messages")
    assert [server.stats("changes")[name] for name in ("messages", "dead_letters")] == ["1", "4"]


def test_resume_is_offered_exactly_for_a_pause_of_what_is_shown(page, server):
    def offers(label, tenant):
        page.visit("show", destination="pauses", tenant=tenant)
        expect(page.get_by_role("button", name=re.compile("Pause|Resume"))).to_have_text([label])

    server.send("pauses", "x", tenant="off")
    server.send("pauses", "x", tenant="acme")
    server.call("UpdateTenants", destination="pauses", tenants=[{"name": "off", "disabled": True}])
    offers("Pause", "off")
    offers("Pause", "idle")
    change(page, "Pause", "tenant “idle”", "paused")
    shows(page, "Deliveries are paused")
    change(page, "Resume", "tenant “idle”", "are resumed")
    server.call("PauseDelivery", destination="pauses")
    offers("Pause", "acme")


def test_a_queue_is_found_by_name_and_long_payloads_are_cut(page, server):
    server.call(
        "send",
        records=[
            {"destination": "heads", "tenant": "שלום", "key": "مرحبا", "message": one}
            for one in ({"text": "line\n" * 500 + "the end"}, {"payload": "/wA="})
        ],
    )
    page.visit("show", destination="heads")
    for label, name in (("Tenant name", "שלום"), ("Ordering key", "مرحبا")):
        page.get_by_label(label).fill(name)
        button(page, "Open").click()
        expect(page.locator("h1")).to_contain_text(name)
    shows(page, "binary, shown as base64")
    assert page.locator("pre").first.bounding_box()["height"] < 800
    button(page, "Show all").click()
    shows(page, "the end")
    server.send("heads", "came later", tenant="שלום", key="مرحبا")
    button(page, "Refresh").click()
    shows(page, "came later")

    server.take("heads", 1, "reject")
    page.get_by_role("link", name="Dead letters").click()
    page.locator('td[data-head="Event"] a').click()
    tenant, key = (
        page.locator("section").get_by_role("link", name=name).bounding_box()["x"]
        for name in ("שלום", "مرحبا")
    )
    assert tenant < key, "names that are written from right to left must not change places"


@pytest.mark.long
def test_trouble_is_told_once_and_goes_when_it_is_over(own_page):
    page = own_page
    page.visit("show", destination="nowhere")
    expect(page.get_by_role("alert")).to_have_text(["Destination 'nowhere' does not exist"])

    page.clock.install()
    page.visit("show", destination="billing")
    for fault, said in (
        (lambda route: route.abort(), "is not responding"),
        (lambda route: None, "has not responded"),
        (
            lambda route: route.fulfill(status=502, json={"message": "from a proxy"}),
            "is not responding",
        ),
    ):
        page.route("**/v1/admin/*", fault)
        block_until(
            lambda said=said: (
                page.clock.run_for(3000)
                or said in " ".join(page.get_by_role("alert").all_inner_texts())
            )
        )
        expect(page.get_by_role("alert")).to_have_count(1)
        shows(page, "unpaid invoice")
        expect(page.locator("main .notice .facts")).to_have_count(0)
        page.unroute_all()
        block_until(lambda: page.clock.run_for(3000) or not page.get_by_role("alert").count())


def test_the_buttons_of_dead_letters_apply_to_the_chosen_reason(page, server):
    server.call("CreateDestination", destination={"name": "reasons"})
    for status in 400, 410, 422:
        server.call("send/reasons", messages=[{"key": str(status), "text": "x"}])
        server.take("reasons", 1, "reject", reason=f"HTTP {status}")
    page.visit("dead-letters", destination="reasons")
    for status, verb, did in (410, "Redrive", "Requeued 1"), (422, "Remove", "Removed 1"):
        button(page, f"HTTP {status}").click()
        change(page, f"{verb} all with this reason", "1 dead letter", did)
    (left,) = server.call("ListDeadLetters", destination="reasons")["dead_letters"]
    assert left["reason"] == "HTTP 400"


def test_dead_letters_are_put_back_and_removed_singly_or_all(page, server):
    troubled(server, "letters")
    page.visit("dead-letters", destination="letters")
    change(
        page,
        "Remove",
        "deletes 1 dead letter",
        "Removed 1",
        page.get_by_role("row").filter(has_text="user-1-1"),
    )
    change(
        page,
        "Redrive",
        "queues 1 dead letter",
        "Requeued 1",
        page.get_by_role("row").filter(has_text="user-1-2"),
    )
    expect(page.locator('td[data-head="Event"]')).to_have_text(["user-1-0"])
    change(page, "Redrive all", "queues 1 dead letter", "Requeued 1")
    server.call("RetryStuckQueues", destination="letters")
    assert [one["message"]["id"][-1] for one in server.take("letters", 3, "reject")] == [
        "0",
        "2",
        "3",
    ]
    page.reload()
    change(page, "Remove all", "deletes 3 dead letters", "Removed 3")
    assert server.stats("letters")["dead_letters"] == "0"


def test_secrets_stay_hidden(page, server):
    server.call(
        "CreateDestination",
        destination={
            "name": "marked",
            "http": {**MARKED, "mapping": {"body": '{\n  "<b>": event}'}},
        },
    )
    page.visit("show", destination="marked")
    page.get_by_text("Settings", exact=True).click()
    shows(page, "token.example/token")
    assert MARKER not in page.content() and "needs 0.5.0" not in page.content()
    assert page.locator("dd pre").text_content() == '{\n  "<b>": event}'
    for label in ("Edit", "Preview mapping"):
        button(page, label).click()
        expect(page.get_by_role("dialog").get_by_role("status")).to_have_text(
            re.compile("No changes yet|POST|not sent|Correct")
        )
        page.locator("dialog summary").evaluate_all("all => all.forEach(one => one.click())")
        expect(page.get_by_label("Outcome expression")).to_be_visible()
        assert MARKER not in page.content() + str(
            page.locator("input, textarea").evaluate_all("all => all.map(one => one.value)")
        )
        page.keyboard.press("Escape")


def test_texts_of_users_stay_text(page, server):
    troubled(server, MARKUP, MARKUP, MARKUP, SCRIPT + "%d", MARKUP)
    server.call(
        "CreateRoute",
        route={
            "source": f"<b>{MARKUP}",
            "targets": [{"destination": MARKUP, "filter": 'key == "<img>"'}],
        },
    )
    server.call("PauseDelivery", destination=MARKUP, tenant=MARKUP, reason=MARKUP)

    page.visit("routes")
    stays_text(page, f"<b>{MARKUP}")
    page.visit()
    for kind in ("Destination", "Tenant", "Queue"):
        stays_text(page, MARKUP)
        page.locator(f'td[data-head="{kind}"]').get_by_text(MARKUP).first.click()
        expect(page.locator("h1")).to_have_text(f"{kind} {MARKUP}")
    stays_text(page, "</pre><script>alert(1)</script>\\u{202e}gpj.exe3")
    page.get_by_role("link", name="Dead letters").click()
    button(page, "Remove all").click()
    expect(page.get_by_role("dialog")).to_contain_text(MARKUP)
    stays_text(page, MARKUP)
    page.keyboard.press("Escape")
    page.locator('td[data-head="Event"] a').first.click()
    stays_text(page, "<script>")
    photograph(page, "markup")
    page.locator(".trail a").click()
    expect(page.locator("h1")).to_have_text(f"Customer {MARKUP}")
    stays_text(page, "paused")
    for text, found in ((MARKUP, "paused"), (f"{MARKUP}-4", "waiting")):
        page.get_by_role("search").get_by_role("searchbox").fill(text)
        page.keyboard.press("Enter")
        expect(page.locator("h1")).to_have_text(f"Search {text}")
        stays_text(page, found)


def test_a_token_for_several_tenants_chooses_among_its_own(page, server):
    for tenant in ("mine-1", "mine-2", "theirs"):
        server.send("several", "x", tenant=tenant)
    page.visit(token=server.make_token("admin", destinations="several", tenants="mine-*"))
    page.get_by_role("link", name="several").click()
    expect(page.locator('td[data-head="Tenant"]')).to_have_count(2)
    assert "theirs" not in page.content()
    page.visit(token=server.make_token("produce"))
    shows(page, "no read or admin scope")


LOOKING = (
    "Open",
    "Last hour",
    "Last 24 hours",
    "Last 7 days",
    "Last 30 days",
    "Last day",
    "Filter",
)
OWN = {"read": (), "manage": ("Edit",)}


@pytest.mark.parametrize(
    ("action", "tenants"), [pytest.param("read", "*", marks=pytest.mark.long), ("manage", "acme")]
)
def test_a_token_that_only_reads_is_offered_no_change_and_no_payload(
    own_page, server, action, tenants
):
    page = own_page
    token, answers = server.make_token(action, destinations="billing", tenants=tenants), []
    page.on(
        "requestfinished",
        lambda request: "/v1/" in request.url and answers.append(request.response()),
    )
    page.visit(token=token)
    page.get_by_role("link", name="billing").first.click()
    tenant = {"tenant": "acme"}
    for subject, text in (
        ({}, "Failing queues"),
        (tenant, "3 dead letters"),
        ({**tenant, "key": "user-1"}, "Queue user-1"),
    ):
        page.visit("show", token, destination="billing", **subject)
        shows(page, text)
        shows(page, "Waiting")
        expect(page.locator(".loading")).to_have_count(0)
        assert set(page.locator("main").get_by_role("button").all_inner_texts()) <= {
            *LOOKING,
            *OWN[action],
        }
    for name, subject, text in (
        ("dead-letters", tenant, "database is locked"),
        ("event", {**tenant, "id": "user-1-0"}, "could not be delivered"),
    ):
        page.visit(name, token, destination="billing", **subject)
        shows(page, text)
        expect(page.get_by_role("button", name=re.compile("Redrive|Remove"))).to_have_count(0)
        assert '"order"' not in page.content()
    assert answers and all(one.ok for one in answers)


def test_a_customer_sees_only_its_own_until_its_token_is_revoked(own_page, server):
    page = own_page
    token, answers = server.make_token("admin", destinations="billing", tenants="acme"), []
    page.on(
        "requestfinished",
        lambda request: "/v1/" in request.url and answers.append(request.response()),
    )
    page.visit(token=token)
    expect(page.get_by_role("link")).to_have_text(["Spillway", "billing", "3 dead letters"])
    photograph(page, "customer")
    for link, text in (
        ("billing", "Tenant acme"),
        ("user-1", '"order": 3'),
        ("Dead letters", "user-1-0"),
        ("user-1-0", '"order": 0'),
    ):
        page.get_by_role("link", name=link).first.click()
        shows(page, text)
    assert answers and all(
        one.ok and not re.search("rival|crm|unpaid", one.text()) for one in answers
    )
    page.visit("show", token, destination="billing", tenant="rival")
    shows(page, "has no read or admin scope")
    server.call("RevokeToken", token_id=token.split("_")[1])
    expect(page.locator("h1")).to_have_text("Sign in")


def test_the_token_leaves_room_for_the_password_of_a_proxy(own_page):
    """A 401 would make the browser ask for that password again."""
    page, responses = own_page, []
    page.set_extra_http_headers({"Authorization": "Basic YTpi"})
    page.on("response", lambda response: responses.append(response.status))
    page.visit(token="wrong")
    shows(page, "This cluster requires a token")
    page.visit()
    shows(page, "warehouse")
    assert 403 in responses and 401 not in responses


def test_a_dialog_that_was_closed_does_not_take_the_next_one_with_it(page, server):
    """A browser tells of the closing in a later task, which a quick key can overtake."""
    server.send("twice", "x")
    page.visit("show", destination="twice")
    pause = button(page, "Pause").element_handle()
    pause.click()
    expect(button(page, "Cancel")).to_be_focused()
    pause.evaluate("""(pause) => new Promise((told) => {
      const dialog = document.querySelector("dialog");
      dialog.addEventListener("close", () => setTimeout(told));
      dialog.close();
      pause.click();
    })""")
    assert page.locator("dialog[open]").count() == 1


def test_the_keyboard_is_enough(own_page, server):
    page = own_page

    def go_to(text):
        tab_to(page, text)
        page.keyboard.press("Enter")

    server.send("keys", "x")
    page.visit(token="")
    for token, text in (("wrong", "not valid"), (server.token, "keys")):
        page.keyboard.press("Tab")
        page.keyboard.type(token + "\n")
        shows(page, text)
    go_to("keys")
    shows(page, "Retry now")
    go_to("Pause")
    expect(button(page, "Cancel")).to_be_focused()
    page.keyboard.press("Escape")
    expect(button(page, "Pause")).to_be_focused()
    page.keyboard.press("Enter")
    expect(button(page, "Cancel")).to_be_focused()
    page.keyboard.press("Shift+Tab")
    page.keyboard.type("maintenance\n")
    shows(page, "maintenance")
    page.keyboard.press("Escape")
    go_to("Sign out")
    expect(page.locator("h1")).to_have_text("Sign in")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Provides three nodes, of which one can be drained."""
    with running(tmp_path_factory.mktemp("cluster"), 3, "--replicas", "2", tokens=True) as made:
        troubled(made, "billing")
        yield made


@pytest.fixture
def cluster_page(browser, cluster):
    with tab(browser, cluster) as made:
        yield made


def test_a_machine_is_demoted_and_promoted(cluster_page, cluster):
    page, server = cluster_page, cluster
    page.visit("cluster")
    row = page.get_by_role("row").filter(has_text=server.nodes.nodes["n3"].address)
    change(page, "Demote", "that n3 leads", "moving", row)
    expect(row).to_contain_text("demoted")
    shows(page, "n3 is demoted")
    change(page, "Promote", "an operator", "moving back", row)
    shows(page, "The cluster is healthy")
    page.route("**/GetClusterStatus", lambda route: route.abort())
    expect(row).to_contain_text("not known right now")
    expect(page.locator("main .good")).to_have_count(0)
    block_until(lambda: is_settled(server))


def test_the_cluster_shows_what_moves_and_which_machine_is_away(cluster_page, cluster):
    """With one of its two replicas away, a shard cannot finish its move, so that stays visible."""
    page, server = cluster_page, cluster
    node = server.nodes.nodes["n3"]
    server.call("CreateDestination", destination={"name": "unused"})
    page.visit("cluster")
    row = page.get_by_role("row").filter(has_text=node.address)
    node.kill()
    expect(row).to_contain_text("no response")
    block_until(lambda: server.call("GetClusterStatus")["groups"][0]["leader"])
    change(page, "Drain", "from n3", "moving", row)
    expect(page.locator('td[data-head="From"]').first).to_have_text("n3")
    photograph(page, "moving")
    button(
        page.get_by_role("row").filter(has_text=server.nodes.nodes["n2"].address), "Drain"
    ).click()
    expect(page.get_by_role("dialog")).to_contain_text("Add a node first")
    expect(page.get_by_role("dialog").get_by_role("button")).to_have_text(["Close"])
    page.visit("show", destination="billing", tenant="idle")
    shows(page, "Shards without a leader")
    assert not re.search("no messages|No messages are waiting", page.locator("main").inner_text())
    page.visit()
    shows(page, "These shards did not respond")
    expect(page.get_by_role("row").filter(has_text="unused")).to_contain_text("unknown")
    page.visit("cluster")
    change(page, "Undrain", "n3 gets its share", "moving back", row)
    node.start()
    shows(page, "The cluster is healthy")
    block_until(lambda: is_settled(server))
