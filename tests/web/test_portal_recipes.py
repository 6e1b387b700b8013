"""Connects each recipe in Chromium on the production hub, from a customer's link under /customers,
and follows its events."""

from __future__ import annotations

import json
import re
import time
from contextlib import ExitStack
from types import SimpleNamespace

import grpc
import pytest
from playwright.sync_api import expect
from spillway.client.files.recipes import recipe
from spillway.contract.warehouses import WAITS_FOR_ROUTE
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.history_pb2 import RecordAttemptsRequest

from tests.http_recipes import http_recipes
from tests.hub import production_hub
from tests.integration.dispatcher.aws_server import PRINCIPAL, REGION, aws_server, role_arn
from tests.integration.recipes import real_servers, stand_ins
from tests.integration.recipes.test_recipes import AWS, STAND_INS
from tests.integration.recipes.tool_server import Response, Tool
from tests.oauth_server import CLIENT_ID, CLIENT_SECRET, oauth_server
from tests.waiting import block_until
from tests.web.browser import (
    NEEDS_CHROMIUM,
    button,
    change,
    chromium,
    inspect,
    inspect_variant,
    settled,
    shows,
    tab,
)
from tests.web.test_portal import card, follow, in_its_words, open_tab

pytestmark = [pytest.mark.xdist_group("web-portal-recipes"), NEEDS_CHROMIUM]

# A customer's own URL must be public, so the operator gives the stand-ins' URLs. Each label has the
# blank that the customer brings.
BRINGS = {
    "slack": {"Bot token": "token", "Channel": "channel", "Events to post": "event_names"},
    "amplitude": {"API key": "api_key"},
    "mixpanel": {"Project token": "token"},
    "meta-conversions": {"Pixel id": "pixel_id", "Access token": "access_token"},
    "elasticsearch": {"Authorization": "authorization"},
    "clickhouse": {"User": "user", "Password": "password"},
    "hubspot": {},
    "sqs-fifo": {"Queue URL": "queue_url"},
    "kinesis": {"Stream": "stream"},
    "firehose": {"Stream": "stream"},
}
SECRETS = {"Bot token", "API key", "Project token", "Access token", "Authorization", "Password"}
# One has a secret and a plain value, and one has a role. Other tests connect by OAuth.
IN_CI = "meta-conversions", "sqs-fifo"


class HubSpot(stand_ins.HubSpot):
    """Takes the access tokens of a real OAuth server."""

    def __init__(self, login):
        super().__init__()
        self.login, self.blanks = (
            login,
            {"client_id": CLIENT_ID, "client_secret": CLIENT_SECRET, "refresh_token": ""},
        )

    def respond(self, request):
        if self.login.handle("POST", request.path, "", dict(request.headers))[2] == 401:
            return Response(401, {"status": "error", "category": "EXPIRED_AUTHENTICATION"})
        inputs = request.json()["inputs"]
        self.taken |= {one["id"]: one for one in inputs}
        return Response(200, {"status": "COMPLETE", "results": [{"id": "1"}] * len(inputs)})


class Crm(Tool):
    """Fails on one event."""

    def respond(self, request):
        if b"poison" in request.body:
            return Response(500, b"cannot read it")
        self.taken[request.json()["messageId"]] = request
        return Response(200, {})


def offer(server, name, tool, login):
    own = {blank: f"${{{blank}}}" if name in AWS else "" for blank in BRINGS[name].values()}
    blanks = tool.blanks | own | ({"url": tool.origin} if "url" in recipe(name).blanks else {})
    more = (
        ["http.aws="]
        if name in AWS
        else [
            f"http.oauth2.{key}={login.client()[key]}"
            for key in ("token_url", "authorization_url")
            if name == "hubspot"
        ]
    )
    server.run(
        "destination",
        "apply",
        "--recipe",
        name,
        "--url",
        tool.origin + tool.path,
        "--allow-private",
        "--backoff-cap=500ms",
        *(f"--set={blank}={value}" for blank, value in blanks.items()),
        *(f"--with={one}" for one in more),
    )


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    directory = tmp_path_factory.mktemp("portal-recipes")
    with ExitStack() as stack:
        brand = "--portal-name", "Northwind Data", "--portal-color", "#4b2e83"
        server = stack.enter_context(production_hub(directory, web=brand, https=True))
        aws = stack.enter_context(aws_server(directory))
        login = stack.enter_context(oauth_server(f"{server.url}/customers/portal-callback-hubspot"))
        tools = {name: kind() for name, kind in STAND_INS.items()} | {
            name: kind(aws) for name, kind in AWS.items()
        }
        tools |= {"hubspot": HubSpot(login), "crm": Crm()}
        if real_servers.CLICKHOUSE:
            tools["clickhouse"] = real_servers.ClickHouse()
            stack.enter_context(tools["clickhouse"].running(tmp_path_factory.mktemp("clickhouse")))
        for name, tool in tools.items():
            tool.waiting, tool._loses = [], False
            stack.enter_context(tool.serving())
            if name != "crm":
                offer(server, name, tool, login)
        server.call(
            "CreateDestination",
            destination={
                "name": "crm",
                "policy": {
                    "title": "Acme CRM",
                    "description": "Keeps your contacts current.",
                    "keep_delivered": "1h",
                },
                "http": {"url": tools["crm"].origin, "allow_private_addresses": True},
            },
        )
        server.call(
            "CreateRoute",
            route={
                "source": "events",
                "targets": [{"destination": one, "by_subscription": True} for one in tools],
            },
        )
        server.run(
            "destination",
            "apply",
            "postgres",
            "--warehouse=postgres",
            "--url-per-tenant",
            "--with=title=PostgreSQL",
        )
        server.start("dispatcher", "--aws-access", "roles", env=aws.environment)
        stack.callback(server.stop, "dispatcher")
        yield SimpleNamespace(
            server=server,
            tools=tools,
            aws=aws,
            login=login,
            browser=stack.enter_context(chromium()),
        )


@pytest.fixture
def page(world):
    with tab(
        world.browser,
        world.server,
        timezone_id="Asia/Tokyo",
        locale="en-GB",
        ignore_https_errors=True,
    ) as made:
        yield made


def enter(page, world, tenant, **more):
    page.goto(
        world.server.call(
            "CreatePortalLink", tenant=tenant, base_url=f"{world.server.url}/customers", **more
        )["url"]
    )
    expect(page).not_to_have_url(re.compile("token"))
    settled(page)


def send(world, tenant, *events):
    """Takes the id, the user and the name of each."""
    world.server.call(
        "send",
        records=[
            {
                "destination": "events",
                "tenant": tenant,
                "key": user,
                "message": {
                    "id": id_,
                    "text": json.dumps(
                        {
                            "type": "track",
                            "event": name,
                            "userId": user,
                            "messageId": id_,
                            "properties": {"order": 2**63 + 1, "tags": []},
                        }
                    ),
                },
            }
            for id_, user, name in events
        ],
    )


def subscribe(world, tenant, **subscriptions):
    world.server.call(
        "PatchTenants",
        destination="events",
        tenants=[{"name": tenant, "subscriptions": subscriptions}],
    )


def allow(page, dialog):
    expect(dialog).to_contain_text("A window opens")
    with page.context.expect_page() as opened:
        button(dialog, "Connect with HubSpot").click()
    button(opened.value, "Allow").click(no_wait_after=True)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(one.name, marks=() if one.name in IN_CI else pytest.mark.long)
        for one in http_recipes()
    ],
)
def test_a_recipe_is_connected_and_its_test_event_arrives(page, world, name):
    if name not in world.tools:
        pytest.skip("clickhouse-server is not installed")
    tool, dialog = world.tools[name], page.get_by_role("dialog")
    declared = world.server.call("DescribeTenant", tenant=name, destinations=[name])[
        "destinations"
    ][0]["setup"]
    before = len(tool.taken)
    enter(page, world, f"user-of-{name}")
    expect(card(page, declared["title"])).to_contain_text(declared["description"])
    button(card(page, declared["title"]), "Connect").click()
    for label, blank in BRINGS[name].items():
        expect(dialog).to_contain_text(re.compile(f"Fill in:.*{label}"))
        expect(box := dialog.get_by_label(label, exact=True)).to_have_attribute(
            "type", "password" if label in SECRETS else "text"
        )
        box.fill(tool.blanks[blank])
    if name in AWS:
        dialog.get_by_label("IAM role").fill(role_arn(name))
        dialog.get_by_text("More options").click()  # a stand-in's host names neither
        dialog.get_by_label("AWS region").fill(REGION)
        dialog.get_by_label("AWS service").fill(tool.service)
    if name in ("slack", IN_CI[0]):
        expect(dialog).to_contain_text("From now on")
        inspect(page, "portal-form")
    allow(page, dialog) if name == "hubspot" else button(dialog, "Connect").click()
    if name in AWS:
        condition = {
            "StringEquals": {"sts:ExternalId": dialog.get_by_label("External id").input_value()}
        }
        expect(dialog).not_to_contain_text("The destination is connected")
        world.aws.create_role(
            name,
            json.dumps(
                {
                    "Version": "2012-10-17",
                    "Statement": [
                        {
                            "Effect": "Allow",
                            "Principal": {"AWS": PRINCIPAL},
                            "Action": "sts:AssumeRole",
                            "Condition": condition,
                        }
                    ],
                }
            ),
        )
        button(dialog, "Send a test event").click()
    expect(dialog).to_contain_text("The destination is connected")
    assert (len(tool.taken), tool.forbidden) == (before + 1, [])
    page.keyboard.press("Escape")
    expect(card(page, declared["title"]).locator(".badge")).to_have_text("connected")


def test_the_call_that_connects_adds_field_rules_to_those_of_the_operator(page, world):
    subject, dialog = {"destination": "amplitude", "tenant": "careful"}, page.get_by_role("dialog")
    rules = {"name": "careful", "http": {"drop_fields": ["context.ip"]}}
    world.server.call("PatchTenants", destination="amplitude", tenants=[rules])
    enter(page, world, "careful")
    button(card(page, "Amplitude"), "Connect").click()
    for label, blank in BRINGS["amplitude"].items():
        dialog.get_by_label(label, exact=True).fill(world.tools["amplitude"].blanks[blank])
    dialog.get_by_text("Hide fields").click()
    expect(dialog).to_contain_text("Already hidden: context.ip")
    dialog.get_by_label("Add to fields to drop").select_option("traits.email")
    expect(button(dialog, "Connect")).to_be_enabled()
    with page.expect_request("**/CreateEndpoint") as sent:
        button(dialog, "Connect").click()
    assert "traits.email" in sent.value.post_data
    expect(dialog).to_contain_text("The destination is connected")
    stored = world.server.call("GetTenant", **subject)["tenant"]["http"]
    assert stored["drop_fields"] == ["context.ip", "traits.email"]


@pytest.mark.long
def test_a_wrong_key_is_not_called_connected_and_is_mended_without_showing_secrets(page, world):
    dialog = page.get_by_role("dialog")
    enter(page, world, "initech")
    follow(page, "Add destination")
    inspect(page, "portal-gallery")
    page.get_by_label("Search destinations").fill("ampli")
    expect(page.locator(".card h2")).to_have_text(["Amplitude"])
    button(page, "Connect").click()
    dialog.get_by_label("API key").fill("a-wrong-key")
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("The test event has not arrived")
    page.keyboard.press("Escape")
    expect(card(page, "Amplitude").locator(".badge")).to_have_text("failing")
    follow(page, "Amplitude")
    shows(page, "Saved (hidden)")
    change(page, "Edit", "sets API key", "Saved", verb="Save", **{"API key": "key-of-acme"})
    world.server.call("RetryStuckQueues", destination="amplitude", tenant="initech")
    shows(page, "The test event has arrived")
    assert "key-of-acme" not in page.content()


@pytest.mark.long
def test_a_revoked_login_is_given_again_and_the_backlog_flows(page, world):
    dialog = page.get_by_role("dialog")
    subscribe(world, "umbrella", hubspot={})
    enter(page, world, "umbrella")
    expect(card(page, "HubSpot").locator(".badge")).to_have_text("needs authorization")
    button(card(page, "HubSpot"), "Connect with HubSpot").click()
    allow(page, dialog)
    expect(dialog).to_contain_text("The destination is connected")
    page.keyboard.press("Escape")
    world.login.revoke()
    identify = {"type": "identify", "userId": "ada", "traits": {"email": "ada@example.com"}}
    world.server.send("events", json.dumps(identify), tenant="umbrella")
    button(card(page, "HubSpot"), "Connect again").click()
    allow(page, dialog)
    expect(dialog).to_contain_text("The destination is connected")
    block_until(lambda: "ada@example.com" in world.tools["hubspot"].taken)


@pytest.mark.long
def test_what_an_import_has_left_out_stays_until_the_login_has_succeeded(page, world):
    def described():
        found = world.server.call("DescribeTenant", tenant="moved", destinations=["hubspot"])
        return found["destinations"][0]

    losses, dialog = ["A filter was not carried over."], page.get_by_role("dialog")
    subscribe(world, "moved", hubspot={"disabled": True, "http": {"not_imported": losses}})
    enter(page, world, "moved")
    button(card(page, "HubSpot"), "Connect").click()
    dialog.get_by_label("switch it on anyway").check()
    expect(dialog).to_contain_text("A window opens")
    with page.context.expect_page() as opened:
        button(dialog, "Connect with HubSpot").click()
    expect(dialog).to_contain_text("in the other window")
    assert described()["not_imported"] == losses
    button(opened.value, "Allow").click(no_wait_after=True)
    expect(dialog).to_contain_text("The destination is connected")
    assert described()["subscribed"] and not described()["not_imported"]


@pytest.mark.long
def test_slack_has_one_list_of_events_and_needs_a_name_in_it(page, world):
    arrivals = world.tools["slack"].arrivals
    arrivals.clear()  # the stand-in takes each text once, and all test events have the same
    send(world, "wayne", ("wayne-1", "ada", "Order Completed"), ("wayne-2", "ada", "Signed Up"))
    enter(page, world, "wayne")
    button(card(page, "Slack"), "Connect").click()
    dialog = page.get_by_role("dialog")
    for label in "Bot token", "Channel":
        dialog.get_by_label(label).fill(world.tools["slack"].blanks[BRINGS["slack"][label]])
    expect(dialog).to_contain_text("Fill in: Events to post")
    expect(dialog).not_to_contain_text("Choose events")
    dialog.get_by_label("Events to post").fill("Trial Started")
    dialog.get_by_label("Signed Up").check()
    expect(dialog.get_by_label("Events to post")).to_have_value("Trial Started, Signed Up")
    inspect(page, "portal-slack")
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("The destination is connected")
    page.keyboard.press("Escape")
    arrivals.clear()
    send(world, "wayne", ("wayne-3", "bruce", "Order Completed"), ("wayne-4", "bruce", "Signed Up"))
    block_until(lambda: any("bruce" in text for text in list(arrivals)))
    assert [text.partition("\n")[0] for text in arrivals if "bruce" in text] == [
        "Signed Up by bruce"
    ]

    follow(page, "Slack")
    button(page, "Choose events").click()
    dialog.get_by_label("Signed Up").uncheck()
    dialog.get_by_label("Order Completed").check()
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    stored = world.server.call("GetTenant", destination="slack", tenant="wayne")["tenant"]
    assert stored["http"]["values"]["event_names"] == "Trial Started, Order Completed"


def test_a_customer_names_the_categories_of_its_consent_manager(page, world):
    subscribe(world, "stark", amplitude={"http": {"values": world.tools["amplitude"].blanks}})
    enter(page, world, "stark")
    follow(page, "Amplitude")
    button(page, "Edit").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_text("More options").click()
    expect(dialog).to_contain_text("needs consent to: Analytics")
    dialog.get_by_label("Consent categories").fill("C0002, C0003")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    assert world.server.call("GetTenant", destination="amplitude", tenant="stark")["tenant"][
        "consent_categories"
    ] == ["C0002", "C0003"]


def test_nothing_is_up_to_date_while_it_lacks_settings_or_skips_all_events(page, world):
    slack = {"http": {"values": world.tools["slack"].blanks | {"event_names": "order completed"}}}
    subscribe(world, "hooli", slack=slack, mixpanel={}, crm={"events": ["order completed"]})
    send(world, "hooli", *((f"hooli-{n}", "ada", "Order Completed") for n in range(3)))
    block_until(
        lambda: (
            len(
                world.server.call("ListDeliveries", tenant="hooli", destinations=["slack"])[
                    "deliveries"
                ]
            )
            == 3
        )
    )
    enter(page, world, "hooli")
    expect(page.locator(".card .badge")).to_have_text(
        ["all events skipped", "needs settings", "all events skipped"]
    )
    expect(card(page, "Mixpanel")).to_contain_text("The Project token is missing.")
    follow(page, "Slack")
    shows(page, "The last 3 events were skipped")
    button(page, "Edit").click()
    expect(page.get_by_label("Events to post")).to_have_value("order completed")
    expect(page.get_by_label("Bot token")).to_have_value("")
    page.keyboard.press("Escape")
    page.get_by_role("link", name="Order Completed").first.click()
    expect(page.locator("section h2").filter(has_text="Slack")).to_have_text("Slack skipped")
    in_its_words(page)

    open_tab(page, "Destinations")
    follow(page, "Acme CRM")
    button(page, "Choose events").click()
    dialog = page.get_by_role("dialog")
    dialog.get_by_label("order completed (not sent recently)").uncheck()
    dialog.get_by_label("Order Completed", exact=True).check()
    expect(dialog.get_by_label("Filter")).to_have_count(0)
    expect(dialog).to_contain_text("only events with this name")
    inspect_variant(page, "portal-ticks")
    button(dialog, "Save").click()
    expect(dialog).to_contain_text("Saved")
    send(
        world,
        "hooli",
        ("hooli-viewed", "ada", "Product Viewed"),
        ("hooli-bought", "ada", "Order Completed"),
    )
    block_until(lambda: "hooli-bought" in world.tools["crm"].taken)
    assert "hooli-viewed" not in world.tools["crm"].taken


@pytest.mark.long
def test_a_customer_reads_its_log_and_skips_the_event_that_holds_up_a_user(page, world):
    rows, taken = page.locator(".log tbody tr"), world.tools["crm"].taken
    subscribe(
        world,
        "acme",
        crm={},
        amplitude={"http": {"values": {"api_key": "key-of-acme"}}},
        hubspot={"disabled": True},
    )
    send(
        world,
        "acme",
        *(
            (f"acme-{n}", f"user-{n % 7}", "Order Completed" if n % 5 else "Signed Up")
            for n in range(25)
        ),
    )
    block_until(lambda: len(world.server.call("ListDeliveries", tenant="acme")["deliveries"]) == 50)
    enter(page, world, "acme")
    open_tab(page, "Deliveries")
    page.get_by_label("Destination").select_option(label="Acme CRM")
    expect(rows.locator('[data-head="Destination"]')).to_have_text(["Acme CRM"] * 20)
    button(page, "Next").click()
    expect(rows).to_have_count(5)
    page.get_by_label("Time").select_option("Last hour")
    page.get_by_label("Event name").fill("Signed Up")
    page.get_by_label("User", exact=True).fill("user-3")
    page.keyboard.press("Enter")
    expect(rows).to_have_text([re.compile("acme-10.*delivered")])
    stamp = rows.locator("time").get_attribute("datetime")
    expect(rows.locator("time")).to_contain_text(
        f"{(int(stamp[11:13]) + 9) % 24:02}:{stamp[14:19]}"
    )
    page.get_by_label("Outcome").select_option(label="skipped")
    shows(page, "No delivery matches")
    page.get_by_label("Outcome").select_option(label="delivered")
    rows.get_by_role("link").click()
    shows(page, '"order": 9223372036854775809')
    assert (
        '\n  "properties": {\n    "order": 9223372036854775809,\n    "tags": []\n  }\n}'
        in page.locator("pre").inner_text()
    )

    send(
        world,
        "acme",
        ("acme-poison", "grace", "Order Completed"),
        ("acme-behind", "grace", "Signed Up"),
    )
    block_until(
        lambda: world.server.call("ListStuckQueues", destination="crm", tenant="acme")["queues"]
    )
    send(world, "acme", ("acme-other", "ada", "Signed Up"))
    block_until(lambda: "acme-other" in taken)
    enter(page, world, "acme", read_only=True)
    expect(card(page, "Acme CRM")).to_contain_text("The user “grace” is blocked")
    expect(page.locator(".card button")).to_have_count(0)
    enter(page, world, "acme")
    expect(card(page, "Acme CRM")).to_contain_text("blocked")
    inspect_variant(page, "portal-cards")
    follow(page, "Acme CRM")
    expect(
        page.locator("section").filter(has_text="Blocked users").locator("tbody tr")
    ).to_have_text([re.compile("graceOrder Completed.*500")])
    assert "last request failed" not in page.locator("main").inner_text()
    in_its_words(page)
    inspect(page, "portal-held-up")
    assert "acme-behind" not in taken
    change(page, "Skip the event", "blocks “grace”", "The event was skipped")
    block_until(lambda: "acme-behind" in taken)
    shows(page, "1 failed event")
    in_its_words(page)


def test_a_customer_connects_a_warehouse_and_follows_its_syncs(page, world):
    """No loader runs, so nothing connects to the URL. The test records what a loader would."""
    server, subject = world.server, {"destination": "postgres", "tenant": "analyst"}

    def record(outcome, answer, message_id="sync", **more):
        attempt = {
            "start_unix_ms": int(time.time() * 1000),
            "outcome": f"OUTCOME_{outcome}",
            "answer": answer,
            "message_id": message_id,
        }
        request = RecordAttemptsRequest(tenants=[subject | {"attempts": [attempt | more]}])
        credentials = grpc.ssl_channel_credentials((server.config / "ca.pem").read_bytes())
        with grpc.secure_channel(server.node_address, credentials) as channel:
            AdminServiceStub(channel).RecordAttempts(
                request, metadata=[("authorization", f"Bearer {server.token}")], timeout=30
            )

    enter(page, world, "analyst")
    page.get_by_label("Search destinations").fill("warehouse")
    page.get_by_role("link", name="PostgreSQL").click()
    shows(page, "Not connected")
    expect(button(page, "Connect")).to_be_visible()
    page.go_back()
    button(card(page, "PostgreSQL"), "Connect").click()
    dialog = page.get_by_role("dialog")
    for label, text in {
        "Database URL": "postgresql://db.example/Events1",
        "User": "loader",
        "Password": "s3cret",
        "Load history from": "yesterday",
    }.items():
        dialog.get_by_label(label).fill(text)
    expect(dialog).to_contain_text("ISO 8601")
    dialog.get_by_label("Load history from").fill("2020-01-31")
    dialog.get_by_label("Fields to drop", exact=True).fill("traits.email;traits.phone\ncontext.ip")
    expect(dialog).to_contain_text("looks like a list of fields")
    expect(button(dialog, "Connect")).to_be_enabled()
    button(dialog, "Connect").click()
    expect(dialog).to_contain_text("Testing")
    dropped = server.call("GetTenant", **subject)["tenant"]["http"]["drop_fields"]
    assert dropped == ["traits.email;traits.phone", "context.ip"]
    # The hub's dispatcher leaves the test event alone.
    (queue,) = server.call("ListQueues", **subject)["queues"]
    assert server.call("Explain", **subject)["cause"] == "STALL_CAUSE_NO_CONSUMER"
    server.call("PurgeMessages", **subject, whole_tenant=True)
    with tab(page.context.browser, server, ignore_https_errors=True) as console:
        console.goto(f"{server.url}/#/customer?tenant=analyst&token={server.token}")
        expect(console.locator('[data-head="State"] .badge')).to_have_text(
            "waiting for the first sync"
        )
    record("ACK", "connected", queue["key"], key=queue["key"])
    expect(dialog).to_contain_text("Connected")
    button(dialog, "Close").click()
    record("ACK", "loaded up to 2030-01-30T08:00:00.000Z")
    expect(card(page, "PostgreSQL").locator(".badge")).to_have_text("no recent events")

    record("ACK", "loaded up to 2030-01-31T08:00:00.000Z; some had expired", messages=123)
    record("THROTTLED", "permission denied", failed=1)
    page.get_by_role("link", name="PostgreSQL").click()
    expect(page.locator(".notice.bad")).to_contain_text(
        re.compile("permission denied.*Loaded up to.*17:00", re.DOTALL)
    )
    expect(page.get_by_role("row").filter(has_text="synced").first).to_contain_text(
        re.compile("123.*expired")
    )
    expect(page.locator("main")).not_to_contain_text(re.compile("HTTP|request|secret|s3cret"))
    inspect(page, "portal-warehouse")
    change(
        page, "Edit", "history again", "saved", verb="Save", **{"Load history from": "2019-01-31"}
    )
    shows(page, "2019-01-31")
    change(page, "Hide fields", "next sync", "Saved", verb="Save", **{"Fields to hash": "userId"})
    assert server.call("GetTenant", **subject)["tenant"]["http"]["hash_fields"] == ["userId"]

    record("THROTTLED", "permission denied", failed=1, key="spillway-sync")
    server.call("Erase", tenant="analyst", keys=["ada"])
    shows(page, "Rows of users who were erased since")
    shows(page, "Once a sync succeeds, it deletes them.")

    # An operator sees the same syncs in the console, and no control for HTTP requests.
    for scope in ("", "&tenant=analyst"):
        page.goto(f"{server.url}/#/show?destination=postgres{scope}&token={server.token}")
        expect(page.get_by_role("row").filter(has_text="synced").first).to_contain_text("123")
        expect(
            page.get_by_role("button", name=re.compile("mapping|secret|test event"))
        ).to_have_count(0)
        if scope:
            expect(page.locator(".notice").first).to_contain_text(re.compile("Loaded up to.*2030"))
        button(page, "Edit").click()
        expect(dialog).to_contain_text("Certificates")
        expect(dialog).not_to_contain_text("OAuth 2")
        button(dialog, "Cancel").click()

    page.goto(f"{server.url}/#/customer?tenant=analyst&token={server.token}")
    button(page, "Erase").click()
    dialog.get_by_label("Users").fill("bob")
    expect(dialog).to_contain_text(re.compile("remain in the warehouse “postgres”.*denied"))
    button(dialog, "Erase").click()
    expect(dialog).to_contain_text(re.compile("may remain in the warehouse.*Erased in the cluster"))

    enter(page, world, "analyst")
    page.get_by_role("link", name="PostgreSQL").click()
    record("SKIP", WAITS_FOR_ROUTE, failed=1, key="spillway-sync")
    shows(page, "Loading waits until we have chosen")
    change(page, "Disconnect", "Rows of users who were erased since", "is disconnected")
    shows(page, "Not connected")
    left = server.call("GetTenant", **subject)["tenant"]["http"]
    assert not left.get("url") and left["values"].keys() == {"user", "since"}
    assert left["hash_fields"] == ["userId"]
