"""Tests subscriptions and patches of tenants through the client, the command line and the HTTP API,
with three real nodes."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import re

import grpc
import pytest
from aiohttp import web
from spillway.client import (
    Client,
    Conflict,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpMapping,
    HttpTarget,
    InvalidArgument,
    OutcomeUnknown,
    OverBudget,
    PermissionDenied,
    Record,
    Retention,
    Route,
    RouteTarget,
    Subscription,
    Tenant,
    sync,
)
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher
from spillway.v1.admin_service_pb2 import GetRouteRequest
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub

from tests.golden import golden
from tests.integration.doc_page import ROOT, blocks
from tests.integration.http_receiver import SECONDS_MAX, Receiver
from tests.waiting import block_until
from tests.web.server import running

# One process runs all tests that share the cluster.
pytestmark = pytest.mark.xdist_group("subscriptions")

PAGE = {block.language: block.text for block in blocks(ROOT / "docs/deliver/subscriptions.md")}
JSON_LINES = (
    '{"name": "acme", "subscriptions": ["crm", "hooks"]}\n'
    '{"name": "beta", "subscriptions": {"crm": {"filter": "key != \'test\'"}, '
    '"hooks": {"http": {"url": "https://beta.example/events"}}}}\n'
)
SECRET = "whsec_" + "A" * 32
OWN_URLS = HttpTarget(url_per_tenant=True, allow_private_addresses=True)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with running(tmp_path_factory.mktemp("subscriptions"), 3, "--shards", "3") as made:
        yield made


@pytest.fixture
async def client(server):
    async with Client(server.nodes.addresses) as made:
        yield made


@pytest.fixture
def admin(server):
    with sync.Client(server.nodes.addresses) as made:
        yield made.admin


@pytest.fixture
def spillway(server, command_line, tmp_path):
    """Returns a function that runs a command, and returns all that it prints. `file` is the text of
    its --file."""

    def run(*words, code=0, stdin="", file=None):
        if file is not None:
            (tmp_path / "file").write_text(file)
            words += ("-f", str(tmp_path / "file"))
        ended, out, err = command_line(*words, "-a", server.nodes.addresses[1], stdin=stdin)
        assert ended == code, out + err
        return out + err

    return run


def known_everywhere(server, route):
    for address in server.nodes.addresses:
        with grpc.insecure_channel(address) as channel:
            ask = AdminServiceStub(channel).GetRoute
            block_until(
                lambda ask=ask: (
                    ask(GetRouteRequest(source=route.source), timeout=SECONDS_MAX).route.etag
                    == route.etag
                )
            )


def subscriptions(admin, source):
    return {one.name: dict(one.subscriptions) for one in admin.list_tenants(source)}


def test_events_are_listed_and_chosen_by_name(spillway, admin):
    """`--event` and `--filter` each keep the other."""
    spillway("destination", "apply", "tick-tool")
    spillway("route", "create", "ticks", "tick-tool", "--by-subscription")
    spillway("produce", "ticks", "--tenant", "ticker", stdin='{"event": "Order Completed"}\n')
    assert "Order Completed" in spillway("tenant", "events", "ticker")
    assert json.loads(spillway("tenant", "search", "tick", "-o", "json")) == [{"tenant": "ticker"}]

    spillway(
        "subscribe",
        "ticks",
        "ticker",
        "tick-tool",
        "--event",
        "Order Completed",
        "--event",
        "identify",
    )
    spillway("subscribe", "ticks", "ticker", "tick-tool", "--filter", "true")
    assert subscriptions(admin, "ticks")["ticker"] == {
        "tick-tool": Subscription("true", events=("Order Completed", "identify"))
    }
    spillway("subscribe", "ticks", "ticker", "tick-tool", "--event", "")
    assert subscriptions(admin, "ticks")["ticker"] == {"tick-tool": Subscription("true")}
    spillway("tenant", "apply", "tick-tool", "ticker", "--event", "identify")
    assert json.loads(spillway("tenant", "export", "tick-tool")) == {
        "name": "ticker",
        "events": ["identify"],
    }


def test_the_page_switches_tools_by_command_file_and_http(spillway, admin, server):
    """Each way stores the subscription and its URL or key, and leaves the rest as it is."""
    spillway("route", "apply", file=PAGE["toml"])
    assert "subscriptions.crm: on" in spillway(
        "subscribe", "track", "acme", "crm", "--dry-run"
    ) and not subscriptions(admin, "track")
    said = spillway(
        "subscribe",
        "track",
        "acme",
        "crm",
        "--header-file",
        "X-Api-Key=-",
        "--filter",
        "key != 'x'",
        stdin="\ufeffhush\r\n",
    )
    assert "hush" not in said and admin.get_tenant("crm", "acme").http.headers == {
        "X-Api-Key": "hush"
    }
    spillway("subscribe", "track", "acme", "crm", "--header", "X-Api-Key=new=")
    assert admin.get_tenant("crm", "acme").http.headers == {"X-Api-Key": "new="}
    assert "until the tenant has a URL" in spillway("subscribe", "track", "acme", "hooks#2")

    spillway("tenant", "apply", "track", file=PAGE["csv"])
    merged = {
        "acme": {
            "crm": Subscription("key != 'x'"),
            "hooks": Subscription(),
            "hooks#2": Subscription(),
        },
        "beta": {
            "crm": Subscription('headers.type == "identify"'),
            "hooks": Subscription(disabled=True),
        },
    }
    assert subscriptions(admin, "track") == merged
    assert admin.get_tenant("hooks", "beta").http.url == "https://beta.example/events"
    assert "crm (filtered), hooks (off)" in spillway("tenant", "list", "track")
    assert re.search(r"crm +on +key != 'x'", spillway("tenant", "show", "track", "acme"))
    exported = spillway("tenant", "export", "track")
    assert "etag" not in exported + spillway("tenant", "export", "crm")

    replace, remove = ("tenant", "apply", "track", "--replace"), ("--remove", "subscriptions")
    assert "subscriptions.hooks#2" in spillway(*replace, file=PAGE["csv"], code=2)
    spillway(*replace, *remove, file=PAGE["csv"])
    assert subscriptions(admin, "track")["acme"] == {"crm": Subscription(), "hooks": Subscription()}
    spillway("tenant", "apply", "track", *remove, file=JSON_LINES)
    assert subscriptions(admin, "track")["beta"] == {
        "crm": Subscription("key != 'test'"),
        "hooks": Subscription(),
    }
    spillway("tenant", "apply", "track", *remove, file=exported)
    assert subscriptions(admin, "track") == merged

    on, off = (json.loads(body) for body in re.findall(r"-d '(.*?)'", PAGE["sh"], re.DOTALL))
    assert server.call("PatchTenants", **off)["changes"][0]["differences"] == [
        "subscriptions.hooks: removed",
        "subscriptions.hooks.deliveries: stopped; waiting events are kept",
    ]
    assert server.call("PatchTenants", **on)["changes"][0]["differences"] == [
        "subscriptions.hooks: on",
        "subscriptions.hooks.deliveries: resumed",
    ]
    assert (
        "no longer" in spillway("unsubscribe", "track", "acme", "crm")
        and admin.get_tenant("crm", "acme") is not None
    )
    assert (
        "has no subscription" in spillway("unsubscribe", "track", "nobody", "crm")
        and admin.get_tenant("track", "nobody") is None
    )
    for tenant in ("acme", "beta", "nobody"):
        server.call(
            "send",
            records=[
                {
                    "destination": "track",
                    "tenant": tenant,
                    "message": {"text": "x", "headers": {"type": "identify"}},
                }
            ],
        )
    assert {
        name: sorted(one.tenant for one in admin.top_tenants(name).tenants)
        for name in ("crm", "hooks", "archive")
    } == {"crm": ["beta"], "hooks": ["acme", "acme#2"], "archive": ["acme", "beta", "nobody"]}

    for words, says in (
        (("nowhere",), "target: is not a target"),
        (("archive",), "by_subscription"),
        (("crm", "--url", "x"), "http.url"),
        (("crm", "--filter", "1 +"), "filter: "),
        (("crm", "--header", "X-Key: hush="), "NAME=VALUE"),
        (("crm", "--url-file", "-"), "must have one line"),
    ):
        assert (
            says in (said := spillway("subscribe", "track", "acme", *words, code=2))
            and "hush" not in said
        )
    for command in (
        ("subscribe", "nothing", "acme", "crm"),
        ("tenant", "list", "nothing"),
        ("tenant", "show", "nothing", "acme"),
    ):
        spillway(*command, code=3)
    spillway("route", "delete", "track", code=2)
    assert "2 tenants" in spillway("tenant", "delete", "track", "--all", "--yes")
    spillway("route", "delete", "track")


@pytest.mark.long
def test_a_route_with_more_tools_than_could_get_all_events(spillway, admin, server):
    """It survives an export, and texts about it stay short. A file of many calls is checked whole,
    and keeps stored filters."""
    tools = [f"many-{n}" for n in range(70)]
    admin.update_destinations([Destination(name, http=OWN_URLS) for name in tools], create=True)
    spillway("route", "create", "many", *tools, "--by-subscription")
    route = admin.get_route("many")
    assert route.targets == tuple(RouteTarget(name, "", True, True) for name in tools)
    targets = (
        RouteTarget(tools[0]),
        RouteTarget(tools[1], skip_over_budget=False, by_subscription=True),
        *route.targets[2:],
    )
    # A target is opened to all in two steps.
    route = admin.update_route(dataclasses.replace(route, targets=targets[1:]))
    known_everywhere(server, admin.update_route(dataclasses.replace(route, targets=targets)))
    for text in (
        spillway("export", "many"),
        spillway("route", "show", "many", "-o", "json"),
        json.dumps(server.call("GetRoute", source="many")),
    ):
        assert spillway("route", "apply", file=text) == "many: unchanged\n"
    assert spillway("route", "show", "many").count(
        "subscribers"
    ) == 69 and "69 targets" in spillway("route", "list")

    admin.subscribe("many", "c1", "many-3", filter="true")
    rows = [
        "customer,tool,url",
        *(f"c{n},many-{tool},https://c{n}.example/" for tool in (2, 3, 4) for n in range(520)),
    ]
    for bad, says in (
        ("c519,many-5,nowhere", "line 1562: http.url"),
        ("c519,none,", "line 1562: target: is not a target"),
    ):
        assert says in spillway("tenant", "apply", "many", file="\n".join([*rows, bad]), code=2)
    assert admin.list_tenants("many-2") == []
    assert "519 created, 1 changed" in spillway("tenant", "apply", "many", file="\n".join(rows))
    assert (
        admin.get_tenant("many", "c1").subscriptions["many-3"] == Subscription("true")
        and len(admin.list_tenants("many-4")) == 520
    )

    receipt = json.loads(spillway("produce", "many", "x", "--tenant", "c1", "-o", "json"))
    said = spillway("find", "many", "c1", "--receipt", json.dumps(receipt))
    assert (
        "subscribed to" in said
        and "spillway tenant show many c1" in said
        and set(re.findall(r"many-\d+", said)) == {"many-0"}
    )


def test_commands_change_only_the_fields_that_they_name(spillway, admin):
    """Options and merged files keep the rest, also set false, and heed an etag."""
    admin.create_destination(Destination("fields", http=OWN_URLS))
    old = Tenant(
        "acme", Endpoint("https://a.example/", {"A": "1"}, (SECRET,)), disabled=True, filter="true"
    )
    admin.update_tenants("fields", [old])
    etag = json.loads(spillway("tenant", "show", "fields", "acme", "-o", "json"))["settings"][
        "etag"
    ]
    spillway("tenant", "apply", "fields", "acme", "--url", "https://a.example/b", "--etag", etag)
    assert "etag: " in spillway(
        "tenant", "apply", "fields", "acme", "--url", "https://c.example/", "--etag", etag, code=1
    )
    spillway(
        "tenant",
        "apply",
        "fields",
        "--merge",
        file="name,disabled,http.headers.B,url\nacme,no,2,\nbeta,,,https://beta.example/\n",
    )
    found = admin.get_tenant("fields", "acme")
    assert (
        found
        == Tenant(
            "acme", Endpoint("https://a.example/b", {"A": "1", "B": "2"}, (SECRET,)), filter="true"
        )
        and found.etag != etag
    )
    beta = admin.get_tenant("fields", "beta")
    assert beta == Tenant("beta", Endpoint("https://beta.example/", {}, beta.http.signing_secrets))
    # As programs of 0.4 rewrite a tenant.
    outdated = dataclasses.replace(old, etag=etag)
    assert admin.update_tenants("fields", [outdated], remove=["http.headers.B"])[0].differences


def test_an_endpoint_is_added_disconnected_and_deleted(spillway, admin):
    spillway("destination", "apply", "life", "--recipe", "webhooks")
    spillway("route", "create", "lives", "life", "--by-subscription")
    for host in ("a", "b"):
        new = "--new", "--url", f"https://{host}.example/", "--event", host
        said = spillway("subscribe", "lives", "acme", "life", *new)
        spillway("produce", "lives", "--tenant", "acme", json.dumps({"event": host}))
    second = admin.get_tenant("life", "acme#2").http
    assert f"signing secret for 'life#2': {second.signing_secrets[0]}" in said
    assert admin.get_tenant("life", "acme").http.url == "https://a.example/"

    spillway("unsubscribe", "lives", "acme", "life")
    spillway("unsubscribe", "lives", "acme", "life#2", "--drain")
    assert "is disconnected; its messages wait" in spillway("tenant", "show", "life", "acme")
    assert not admin.get_tenant("life", "acme#2").disabled
    spillway("tenant", "apply", "lives", file="tenant,target\nacme,life\n")
    assert subscriptions(admin, "lives")["acme"]["life"].disabled
    assert spillway("tenant", "list", "life").count("disconnected") == 1

    spillway("subscribe", "lives", "acme", "life")
    assert "1 waiting message" in spillway("tenant", "delete-endpoint", "life", "acme#2", "--yes")
    assert subscriptions(admin, "lives") == {"acme": {"life": Subscription(events=("a",))}}
    assert [(one.name, one.disabled) for one in admin.list_tenants("life")] == [("acme", False)]
    assert admin.destination_stats("life").messages == 1


def test_a_tenant_whose_key_was_left_behind_is_explained(spillway):
    spillway("destination", "apply", "left", "--url", "https://a.example/")
    spillway("tenant", "apply", "left", "acme", "--with", "http.headers.X-Key=1")
    moved = "--url", "https://b.example/", "--remove", "credentials"
    spillway("destination", "apply", "left", *moved)
    held = "held, because the tenant's credentials were given for an earlier URL"
    block_until(lambda: held in spillway("tenant", "show", "left", "acme"))


def test_a_file_prints_no_signing_secret_that_can_be_read_later(spillway):
    spillway("destination", "apply", "bulk", "--recipe", "webhooks")
    rows = "".join(f"t{n},https://t{n}.example/\n" for n in range(3))
    said = spillway("tenant", "apply", "bulk", file=f"name,url\n{rows}")
    assert "whsec_" not in said and said.count("spillway tenant export bulk") == 1
    assert spillway("tenant", "export", "bulk").count("whsec_") == 3


async def test_concurrent_patches_lose_nothing(client, server):
    """Different fields need no etag. With one, a single change of the same field wins."""
    await client.admin.update_destinations(
        [Destination(f"race-{n}", http=OWN_URLS) for n in range(6)], create=True
    )
    await client.admin.create_route(
        Route("race", tuple(RouteTarget(f"race-{n}", by_subscription=True) for n in range(6)))
    )
    await client.admin.subscribe("race", "acme", "race-0", filter="true")
    await asyncio.gather(
        *(
            client.admin.subscribe("race", "acme", f"race-{n}", timeout=SECONDS_MAX)
            for n in range(6)
        ),
        *(
            client.admin.patch_tenants("race-0", [Tenant("acme", Endpoint(headers={f"H{n}": "1"}))])
            for n in range(8)
        ),
    )
    assert (await client.admin.get_tenant("race", "acme")).subscriptions == {
        f"race-{n}": Subscription("" if n else "true") for n in range(6)
    }
    read = await client.admin.get_tenant("race-0", "acme")
    assert len(read.http.headers) == 8

    rivals = [Tenant("acme", Endpoint(f"https://{n}.example/"), etag=read.etag) for n in range(5)]
    results = await asyncio.gather(
        *(client.admin.patch_tenants("race-0", [one], "http.url") for one in rivals),
        return_exceptions=True,
    )
    (winner,) = (n for n, result in enumerate(results) if not isinstance(result, Conflict))
    now = await client.admin.get_tenant("race-0", "acme")
    assert (now.http.url, now.etag) == (f"https://{winner}.example/", results[winner][0].etag)
    status, _ = await asyncio.to_thread(
        server.request,
        "/v1/admin/PatchTenants",
        {
            "destination": "race-0",
            "tenants": [{"name": "acme", "etag": read.etag}],
            "update_mask": ["http.url"],
        },
    )
    assert status == 409
    with pytest.raises((InvalidArgument, PermissionDenied), match="secrets"):
        await client.admin.subscribe(
            "race", "acme", "race-1", http=Endpoint(secrets={"key": "file:key"}), as_customer=True
        )
    with pytest.raises(InvalidArgument, match=r"update_mask\[0\]"):
        await client.admin.patch_tenants("race-0", [Tenant("acme")], ["url"])


async def test_a_patch_whose_response_is_lost_is_no_conflict(client, monkeypatch):
    """A caller that reads again after a conflict, and repeats its change, would make it twice."""
    admin = client.admin
    await admin.create_destination("lost")
    (change,) = await admin.update_tenants("lost", [Tenant("acme")])
    stub_of, lost = admin._stub, []

    class Losing:
        def __init__(self, address):
            self._stub = stub_of(address)

        async def PatchTenants(self, request, timeout):
            response = await self._stub.PatchTenants(request, timeout=timeout)
            lost.append(response)
            raise grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE,
                grpc.aio.Metadata(),
                grpc.aio.Metadata(),
                "connection reset",
            )

    with monkeypatch.context() as patch, pytest.raises(OutcomeUnknown):
        patch.setattr(admin, "_stub", Losing)
        await admin.patch_tenants("lost", [Tenant("acme", disabled=True, etag=change.etag)])
    assert len(lost) == 1 and (await client.admin.get_tenant("lost", "acme")).disabled


async def test_a_dead_endpoint_does_not_hold_up_the_customers_other_one(client):
    """Each endpoint gets all events in order: the healthy one at once, and the other when it is
    back."""
    receiver, dead = Receiver(), {"acme#2"}

    async def answer(body, headers):
        if headers["Spillway-Tenant"] in dead:
            return web.Response(status=503)
        taken[headers["X-Endpoint"]].append(int(body))
        return None

    taken, receiver.answer = {"hook": [], "hook#2": []}, answer
    await receiver.server.start_server()
    await client.admin.create_destination(
        Destination("hook", DeliveryPolicy(backoff_cap=0.2, tenant_endpoints_max=2), OWN_URLS)
    )
    await client.admin.create_route(Route("several", (RouteTarget("hook", by_subscription=True),)))
    for target in taken:
        await client.admin.subscribe(
            "several",
            "acme",
            target,
            http=Endpoint(str(receiver.server.make_url("/")), {"X-Endpoint": target}),
        )
    dispatcher = Dispatcher(ClientBroker(client), ["hook"])
    delivering = asyncio.create_task(dispatcher.run())
    try:
        async with client.producer() as producer:
            await producer.send_many(
                Record("several", b"%d" % n, "acme", "user") for n in range(20)
            )
        await receiver.until(lambda: len(taken["hook"]) == 20 and bool(receiver.bodies("acme#2")))
        assert not taken["hook#2"]
        dead.clear()
        await client.admin.retry_stuck_queues("hook", "acme#2")
        await receiver.until(lambda: len(taken["hook#2"]) == 20)
        assert taken["hook"] == taken["hook#2"] == list(range(20))
    finally:
        dispatcher.stop()
        await delivering
        await receiver.server.close()


async def test_a_full_tool_refuses_the_event_only_if_the_route_says_so(client):
    """By default the customer's other tool gets every event. A refusal spares customers that do not
    use the full tool."""
    admin = client.admin
    await admin.update_destinations(
        [
            Destination("full", DeliveryPolicy(retention=Retention(bytes_max=1 << 20))),
            Destination("roomy"),
        ],
        create=True,
    )
    await admin.create_route(
        Route(
            "budget", tuple(RouteTarget(name, by_subscription=True) for name in ("full", "roomy"))
        )
    )
    await admin.create_route(
        Route(
            "strict",
            (
                RouteTarget("full", skip_over_budget=False, by_subscription=True),
                RouteTarget("roomy", by_subscription=True),
            ),
        )
    )
    for source in ("budget", "strict"):
        await admin.update_tenants(
            source,
            [
                Tenant("acme", subscriptions=dict.fromkeys(("full", "roomy"), Subscription())),
                Tenant("beta", subscriptions={"roomy": Subscription()}),
            ],
        )
    sent, payload = 0, bytes(50_000)
    async with client.producer() as producer, asyncio.timeout(SECONDS_MAX):
        while not (await admin.destination_stats("full")).overflowed_total:
            await producer.send("budget", payload, tenant="acme")
            sent += 1
        assert (await admin.destination_stats("full")).messages < sent
        with pytest.raises(OverBudget, match="full"):
            while True:
                await producer.send("strict", payload, tenant="acme")
                sent += 1
        await producer.send("strict", payload, tenant="beta")
    assert (await admin.destination_stats("roomy")).messages == sent + 1


def test_mappings_and_values_come_by_file_and_command_and_survive_exports(spillway, admin, server):
    body = '{\n\t"key": values.key,  // \\ é\n  "text": """a\n"b" """\n}\n'
    file = (
        "name = 'mapped'\nhttp.url = 'https://tool.example/'\nhttp.values.region = 'eu'\n"
        f"http.mapping.body = '''\n{body}'''"
    )
    for words in ((), ("--dry-run",)):
        refused = spillway(
            "destination", "apply", *words, file=file.replace("values.key", "key"), code=2
        )
        golden(refused, "file: http.mapping.body: line 2, column 9: .*")
    spillway("destination", "apply", file=file)
    exported = spillway("export", "mapped").partition("the export contains")[0]
    assert 'body = """\n{\n' in exported and "unchanged" in spillway(
        "destination", "apply", file=exported
    )
    assert admin.get_destination("mapped").http.mapping == HttpMapping(body=body)

    known_everywhere(
        server, admin.create_route(Route("tools", (RouteTarget("mapped", by_subscription=True),)))
    )
    assert "hush" not in spillway(
        "subscribe",
        "tools",
        "acme",
        "mapped",
        "--value-file",
        "key=-",
        "--value",
        "Team=a=b",
        stdin="hush\n",
    )
    assert "only one value" in spillway(
        "subscribe", "tools", "acme", "mapped", "--value-file", "a=-", "--url-file", "-", code=2
    )
    spillway("tenant", "apply", "mapped", "acme", "--value", "Team=", "--value", "region=us")
    assert admin.get_tenant("mapped", "acme").http == Endpoint(
        values={"key": "hush", "region": "us"}
    )

    rows = 'tenant,http.values.apiKey,http.mapping.path\nacme,1,"""/"" +\n tenant"\nbeta,2,\n'
    assert "line 4: http.mapping.path: returns int" in spillway(
        "tenant", "apply", "mapped", "--merge", file=rows[:-1] + "7\n", code=2
    )
    assert admin.get_tenant("mapped", "acme").http.mapping is None
    spillway("tenant", "apply", "mapped", "--merge", file=rows)
    assert admin.get_tenant("mapped", "acme").http == Endpoint(
        mapping=HttpMapping(path='"/" +\n tenant'),
        values={"apiKey": "1", "key": "hush", "region": "us"},
    )
    assert "2 unchanged" in spillway(
        "tenant", "apply", "mapped", file=spillway("tenant", "export", "mapped")
    )


def test_a_route_gets_targets_of_both_kinds_one_by_one(spillway):
    """The first makes the route, and a subscriber does not keep a target on it."""
    for name in ("mixed-all", "mixed-some"):
        spillway("destination", "apply", name)
    assert (
        spillway("route", "add", "mixed", "mixed-some", "--by-subscription")
        == "mixed: created\n  + mixed-some, by subscription\n"
    )
    assert spillway("route", "add", "mixed", "mixed-all") == "mixed: changed\n  + mixed-all\n"
    spillway("subscribe", "mixed", "acme", "mixed-some")
    assert (
        spillway("route", "remove", "mixed", "mixed-some")
        == "mixed: changed\n  - mixed-some, by subscription\n"
    )
    assert "mixed-some" not in spillway("route", "show", "mixed")


def test_a_route_file_cuts_off_subscribers_only_by_name_and_check_lists_them(spillway):
    for name in ("filed-all", "filed-some"):
        spillway("destination", "apply", name)
    file = 'source = "filed"\ntargets = [{ destination = "filed-all" }]'
    spillway("route", "add", "filed", "filed-all", "--filter", "true")
    assert "--remove targets.filed-all.filter" in spillway("route", "apply", file=file, code=2)
    spillway("route", "apply", file=file.replace(" }", ', filter = "" }'))

    spillway("route", "add", "filed", "filed-some", "--by-subscription")
    spillway("subscribe", "filed", "acme", "filed-some")
    for options in (["--dry-run"], []):
        said = spillway("route", "apply", *options, file=file, code=2)
        assert "--remove targets.filed-some" in said
    assert "no target" not in spillway("check", "--filter", "filed")
    spillway("route", "apply", "--remove", "targets.filed-some", file=file)
    assert "'filed' has no target 'filed-some'" in " ".join(
        spillway("check", "--filter", "filed").split()
    )


def test_a_file_that_leaves_out_a_protection_changes_nothing(spillway, admin):
    """An empty value that a person has written removes it, and one in a program's output does
    not."""
    file = """
        [[destination]]
        name = "beside"
        [[destination]]
        name = "guarded"
        http.url = "https://a.example"
    """
    spillway("destination", "apply", "guarded", "--url", "https://a.example")
    shown = spillway("destination", "show", "guarded", "-o", "json")
    protect = "destination", "apply", "guarded", "--drop-field", "email"
    spillway(*protect)
    for text in (file, shown):
        assert "--remove http.drop_fields" in spillway("destination", "apply", file=text, code=2)
    assert not admin.get_destinations(["beside"])
    spillway("destination", "apply", "guarded", "--drop-field", "phone", code=2)

    for words, text in (
        (["--remove", "http"], file),
        ([], file + "http.drop_fields = []"),
        (["guarded", "--drop-field", ""], None),
        (["guarded", "--with", "http.drop_fields="], None),
    ):
        spillway(*protect)
        spillway("destination", "apply", *words, file=text)
        # Another node may not have applied the change yet.
        block_until(lambda: not admin.get_destination("guarded").http.drop_fields)
