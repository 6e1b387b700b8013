"""Tests tokens that manage and that read on two nodes, so that some calls are forwarded without
their token."""

from __future__ import annotations

import asyncio
import json
from contextlib import contextmanager

import grpc
import pytest
from aiohttp import web
from spillway.cli import main
from spillway.client import Client
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub

from tests.golden import golden
from tests.integration.certificates import ADMIN_TOKEN, bearer
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import SECONDS_MAX, Receiver
from tests.integration.plain_client import answered
from tests.waiting import block_until, until

# One process runs all tests that share the cluster.
pytestmark = pytest.mark.xdist_group("customer-tokens")

OWN, SECRET = "https://acme.example/in", "whsec_" + "hush" * 8
SECRETS = {
    "url": "https://me:hush@tool.example/hush?hush",
    "headers": {"X-Key": "hush"},
    "signing_secrets": [SECRET],
    "secrets": {"unused": "file:hush"},
}
LOGIN = {
    "oauth2": {
        "token_url": "https://tool.example/hush",
        "client_id": "me",
        "client_secret": "hush",
        "parameters": {"a": "hush"},
    }
}


class Cluster:
    """Makes calls at either node."""

    def __init__(self, processes):
        self.processes = processes
        self.channels = [grpc.insecure_channel(address) for address in processes.addresses]

    def call(self, token, method, node=0, **fields):
        request = (
            pb.DESCRIPTOR.services_by_name["AdminService"]
            .methods_by_name[method]
            .input_type._concrete_class(**fields)
        )
        return getattr(AdminServiceStub(self.channels[node]), method)(
            request, metadata=bearer(token), timeout=30
        )

    def token(self, *scopes):
        """Each scope is an action, destinations and perhaps tenants. Returns once both nodes know
        the token."""
        made = self.call(
            ADMIN_TOKEN,
            "CreateToken",
            scopes=[
                {
                    "action": f"TOKEN_ACTION_{action.upper()}",
                    "destinations": destinations,
                    "tenants": tenants[0] if tenants else None,
                }
                for action, destinations, *tenants in map(str.split, scopes)
            ],
        )
        block_until(lambda: made.token in self.call(ADMIN_TOKEN, "ListTokens", 1).tokens)
        return made.secret

    def patch(self, token, destination, name, *mask, node=0, **fields):
        return self.call(
            token,
            "PatchTenants",
            node,
            destination=destination,
            tenants=[{"name": name, **fields}],
            update_mask=mask,
        )

    def tenant(self, token, destination, name, node=0):
        return self.call(token, "GetTenant", node, destination=destination, tenant=name).tenant


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    processes = ClusterProcesses(
        tmp_path_factory.mktemp("customers"), 2, ["--shards", "2"], ADMIN_TOKEN
    )
    made = Cluster(processes)
    try:
        processes.start()
        block_until(lambda: answered(made.token, "read *"))  # needs the newest feature level
        for name, http in (
            ("tool-a", {"url_per_tenant": True}),
            ("tool-b", {**SECRETS, "batch": {"wrapper": '["hush", ${events}]'}}),
            ("private", {"url": "https://tool.example/", **LOGIN}),
        ):
            made.call(
                ADMIN_TOKEN,
                "CreateDestination",
                destination={"name": name, "http": http, "policy": {"tenant_endpoints_max": 2}},
            )
        made.call(
            ADMIN_TOKEN,
            "CreateRoute",
            route={
                "source": "events",
                "targets": [
                    {"destination": name, "by_subscription": True}
                    for name in ("tool-a", "tool-b", "private")
                ],
            },
        )
        yield made
    finally:
        for channel in made.channels:
            channel.close()
        processes.end()


@contextmanager
def refused(words, code=grpc.StatusCode.PERMISSION_DENIED, check=str):
    with pytest.raises(grpc.RpcError) as error:
        yield
    assert error.value.code() is code and words in check(error.value.details()), (
        error.value.details()
    )
    assert "hush" not in error.value.details()


@pytest.mark.parametrize("node", [0, 1])
def test_the_rules_hold_at_the_leader_and_through_another_node(cluster, node):
    name = f"at-{node}"
    token = cluster.token(f"manage tool-* {name}", f"manage events {name}")
    cluster.patch(ADMIN_TOKEN, "tool-a", name, http={"headers": {"X-Key": "hush"}})
    for at in 0, 1:  # only one of them leads the tenant's shard
        with refused("only an operator", check=golden):
            cluster.patch(token, "tool-a", name, node=at, policy={"weight": 9})
        with refused("was set by an operator"):
            cluster.patch(
                token, "events", name, node=at, subscriptions={"tool-a": {"http": {"url": OWN}}}
            )
    assert not cluster.tenant(ADMIN_TOKEN, "events", name).subscriptions

    made = (
        cluster.patch(
            token, "events", name, node=node, subscriptions={"tool-a#2": {"http": {"url": OWN}}}
        )
        .changes[0]
        .signing_secrets
    )
    assert cluster.tenant(ADMIN_TOKEN, "tool-a", f"{name}#2").http.signing_secrets == [
        made["tool-a#2"]
    ]
    assert (
        cluster.tenant(token, "tool-a", f"{name}#2", node).http
        == pb.Tenant(
            http={"url": OWN, "set_by_customer": ["url"], "signing_secrets": ["whsec_…"]}
        ).http
    )
    cluster.patch(token, "tool-a", f"{name}#2", node=node, disabled=True)
    with refused("tenant_endpoints_max allows 2", grpc.StatusCode.INVALID_ARGUMENT):
        cluster.patch(token, "tool-a", f"{name}#3", node=node, disabled=True)
    for other in ("rival", f"{name}x", f"{name}#x"):
        with refused("no manage scope"):
            cluster.patch(token, "tool-a", other, node=node, disabled=True)


def test_a_subscription_needs_its_source_and_its_target(cluster):
    """Other subscriptions can be neither seen nor removed, also by an operator of the source."""
    token, on = cluster.token("manage tool-* acme", "manage events acme"), {"tool-b": {}}
    cluster.patch(ADMIN_TOKEN, "events", "acme", subscriptions={"private": {}})
    with refused("no manage scope for destination 'events'"):
        cluster.patch(cluster.token("manage tool-* acme"), "events", "acme", subscriptions=on)
    source = cluster.token("admin events", "admin tool-*")
    for caller in token, source:
        for mask, fields in (
            ((), {"subscriptions": {"private#2": {}}}),
            (("subscriptions.private",), {}),
        ):
            with refused("no manage scope for destination 'private'"):
                cluster.patch(caller, "events", "acme", *mask, **fields)
        for path in "*", "subscriptions":
            with refused("cannot replace all subscriptions"):
                cluster.patch(caller, "events", "acme", path, subscriptions=on)
    for method, tenant in ("UpdateTenants", {"name": "acme"}), ("DeleteTenants", "acme"):
        with refused("cannot replace all subscriptions"):
            cluster.call(source, method, destination="events", tenants=[tenant])

    assert "private" not in str(cluster.patch(token, "events", "acme", subscriptions=on))
    assert set(cluster.tenant(token, "events", "acme").subscriptions) == {"tool-b"}
    assert set(cluster.tenant(ADMIN_TOKEN, "events", "acme").subscriptions) == {"tool-b", "private"}


def test_a_pattern_creates_no_tenants(cluster):
    token = cluster.token("manage tool-a team-*")
    for node in 0, 1:
        with refused("has no settings here yet", grpc.StatusCode.NOT_FOUND):
            cluster.patch(token, "tool-a", "team-1", node=node, disabled=True)
    cluster.patch(cluster.token("manage tool-a *"), "tool-a", "team-1", disabled=True)
    assert cluster.patch(token, "tool-a", "team-1", "disabled").changes[0].differences


def test_a_customer_makes_and_rotates_only_its_own_signing_secret(cluster):
    token, team = cluster.token("manage tool-a signer"), cluster.token("manage tool-a sign*")
    for node in 0, 1:
        with refused("has no settings here yet", grpc.StatusCode.NOT_FOUND):
            cluster.call(team, "RotateSigningSecret", node, destination="tool-a", tenant="signer")
        with refused("signing_secrets: are managed by"):
            cluster.call(
                cluster.token("manage tool-b signer"),
                "RotateSigningSecret",
                node,
                destination="tool-b",
                tenant="signer",
            )
    made = [
        cluster.call(
            one, "RotateSigningSecret", node, destination="tool-a", tenant="signer"
        ).signing_secret
        for node, one in enumerate((token, team))
    ]
    assert cluster.tenant(ADMIN_TOKEN, "tool-a", "signer").http.signing_secrets == made[::-1]
    with refused("no manage scope"):
        cluster.call(token, "RotateSigningSecret", destination="tool-a", tenant="rival")
    with refused("no admin scope"):
        cluster.call(cluster.token("manage * *"), "RotateSigningSecret", destination="tool-a")


def test_an_admin_of_one_tenant_gets_no_new_power(cluster):
    token = cluster.token("admin * acme")
    with refused("no manage scope"):
        cluster.patch(token, "tool-a", "acme", disabled=True)
    with refused("no read or admin scope"):
        cluster.tenant(token, "tool-a", "acme#2")
    for method in "Erase", "LiftSuppressions":
        with refused("no admin scope for everything"):
            cluster.call(token, method, tenant="acme", whole_tenant=True)


def test_reading_shows_no_secret(cluster):
    """A customer sees what it has set itself. What was hidden cannot be stored by mistake."""
    cluster.patch(ADMIN_TOKEN, "tool-a", "shy", http=SECRETS)
    cluster.patch(ADMIN_TOKEN, "tool-b", "shy", http={"url": OWN, **LOGIN})
    reader, customer = cluster.token("read *"), cluster.token("manage * shy")
    cluster.patch(customer, "tool-a", "shy", http={"headers": {"X-Mine": "mine"}})
    calls = [
        ("GetDestination", {"name": "tool-b", "other_names": ["private"]}),
        ("ListDestinations", {}),
        ("GetDestination", {"name": "private", "allow_missing": True}),
        *(("GetTenant", {"destination": name, "tenant": "shy"}) for name in ("tool-a", "tool-b")),
    ]
    for node in 0, 1:
        for method, fields in calls:
            assert "hush" in str(cluster.call(ADMIN_TOKEN, method, node, **fields))
            for token in (reader, cluster.token("manage * *")):
                said = str(cluster.call(token, method, node, **fields))
                assert "hush" not in said and "example" in said, said
        assert cluster.tenant(customer, "tool-a", "shy", node).http.headers == {
            "X-Key": "…",
            "X-Mine": "mine",
        }

    pages, page_token = [], ""
    while not pages or (page_token := pages[-1].next_page_token):
        pages.append(
            cluster.call(
                reader, "ListTenants", destination="tool-a", secrets=True, page_token=page_token
            )
        )
    assert "X-Mine" in str(pages) and "hush" not in str(pages) and '"mine"' not in str(pages)
    with refused("its path is hidden", grpc.StatusCode.INVALID_ARGUMENT):
        cluster.patch(
            ADMIN_TOKEN,
            "tool-a",
            "shy",
            http={"url": cluster.tenant(reader, "tool-a", "shy").http.url},
        )


def test_a_customer_reads_its_own_values_and_no_expression(cluster):
    mapped = {
        "mapping": {"body": '{"key": "hush"}', "format": "form"},
        "values": {"operators": "hush"},
    }
    cluster.call(
        ADMIN_TOKEN,
        "CreateDestination",
        destination={"name": "mapped", "http": {"url": OWN, **mapped}},
    )
    cluster.patch(ADMIN_TOKEN, "mapped", "acme", http=mapped)
    customer, reader = cluster.token("manage mapped acme"), cluster.token("read *")
    for node in 0, 1:
        cluster.patch(
            customer, "mapped", "acme", node=node, http={"values": {"key": f"mine-{node}"}}
        )
        read = cluster.tenant(customer, "mapped", "acme", node).http
        assert (read.values, read.mapping.body) == ({"operators": "…", "key": f"mine-{node}"}, "…")
        cluster.patch(
            customer,
            "mapped",
            "acme",
            "http.values.key",
            node=node,
            http={"values": {"key": "mine"}, "mapping": read.mapping},
        )
        with refused("http.mapping: only an operator"):
            cluster.patch(
                customer, "mapped", "acme", node=node, http={"mapping": {"body": "values"}}
            )
        with refused("http.mapping.path: line 1, column 1", grpc.StatusCode.INVALID_ARGUMENT):
            cluster.patch(
                ADMIN_TOKEN, "mapped", "acme", node=node, http={"mapping": {"path": "nothing"}}
            )
        for token in customer, reader, cluster.token("manage * *"):
            assert "hush" not in str(cluster.call(token, "ListDestinations", node))
        assert "mine" not in str(cluster.tenant(reader, "mapped", "acme", node))
    audited = [
        line
        for line in cluster.processes.nodes["n1"].text().splitlines()
        if "http.mapping.body: set" in line
    ]
    assert audited and "hush" not in str(audited)


async def test_payloads_need_an_admin_scope_for_their_tenant(cluster):
    """A scope to read everything does not widen the list of dead letters of one tenant's admin."""
    async with Client(
        cluster.processes.addresses, token=cluster.token("produce dead", "lease dead")
    ) as client:
        async with client.producer() as producer:
            for tenant in "acme", "rival":
                await producer.send("dead", b"x", tenant=tenant)
        async with client.consumer("dead") as consumer:
            for _ in range(2):
                await (await anext(aiter(consumer))).reject("no")
    for scopes, seen in (
        (("admin dead",), {"acme", "rival"}),
        (("admin dead ac*", "read *"), {"acme"}),
    ):
        async with Client(cluster.processes.addresses, token=cluster.token(*scopes)) as client:
            assert {one.tenant async for one in client.admin.list_dead_letters("dead")} == seen


async def test_a_customers_url_stays_marked_through_export_and_apply(cluster, tmp_path, capsys):
    """The dispatcher then refuses its private address, although the destination allows those."""

    def spillway(*words):
        assert (
            main.main([*words, "--address", cluster.processes.addresses[0], "--token", ADMIN_TOKEN])
            == 0
        )
        return capsys.readouterr().out

    receiver = Receiver()
    await receiver.server.start_server()
    url = str(receiver.server.make_url("/"))
    for name in "hooks-old", "hooks":
        cluster.call(
            ADMIN_TOKEN,
            "CreateDestination",
            destination={"name": name, "http": {"url": url, "allow_private_addresses": True}},
        )
    cluster.patch(cluster.token("manage hooks-old acme"), "hooks-old", "acme", http={"url": OWN})
    exported = json.loads(await asyncio.to_thread(spillway, "tenant", "export", "hooks-old"))
    exported["http"]["url"] = url  # as if the customer's name led there
    (tmp_path / "tenants.jsonl").write_text(
        json.dumps(exported) + "\n" + json.dumps({"name": "trusted", "http": {"url": url}})
    )
    await asyncio.to_thread(
        spillway, "tenant", "apply", "hooks", "-f", str(tmp_path / "tenants.jsonl")
    )

    async with Client(
        cluster.processes.addresses,
        token=cluster.token("admin hooks", "lease hooks", "produce hooks"),
    ) as client:
        dispatcher = Dispatcher(ClientBroker(client), ["hooks"])
        running = asyncio.create_task(dispatcher.run())
        try:
            async with client.producer() as producer, asyncio.timeout(SECONDS_MAX):
                attempts = {}
                for tenant in "acme", "trusted":
                    await producer.send("hooks", b"x", tenant=tenant)
                    attempts[tenant] = (
                        await until(lambda tenant=tenant: client.admin.attempts("hooks", tenant))
                    )[0]
        finally:
            dispatcher.stop()
            await running
            await receiver.server.close()
    assert (
        attempts["trusted"].status
        and not attempts["acme"].status
        and "loopback" in attempts["acme"].answer
    )


def test_commands_work_with_both_scopes(cluster, command_line, monkeypatch):
    monkeypatch.setenv("SPILLWAY_ADDRESS", cluster.processes.addresses[1])

    def run(token, command, code=0):
        ended, out, err = command_line(*command.split(), "--token", token)
        assert ended == code and "hush" not in out + err, (command, out, err)
        return out

    customer = run(
        ADMIN_TOKEN, "token create shell --manage events --manage tool-* --tenant shell"
    ).strip()
    reader = run(ADMIN_TOKEN, "token create looks --read *").strip()
    for name, command in (
        ("shell", "tenant apply tool-a shell"),
        ("shell#2", "subscribe events shell tool-a#2"),
    ):
        out = run(customer, f"{command} --url {OWN}")
        assert cluster.tenant(ADMIN_TOKEN, "tool-a", name).http.signing_secrets[0] in out
    for command in (
        f"tenant apply tool-a shell --url {OWN}",
        "tenant apply tool-a shell --disable",
        "secret rotate tool-a shell",
        "subscribe events shell tool-a",
        "subscribe events shell tool-b",
        "unsubscribe events shell tool-b",
    ):
        run(reader, command, 5)
        run(customer, command)
    assert (
        "no admin scope for everything"
        in command_line("erase", "shell", "--whole-tenant", "--dry-run", "--token", customer)[2]
    )
    assert OWN in run(customer, "tenant show tool-a shell") and "tool-a" in run(
        customer, "tenant show events shell"
    )
    for command in (
        "destination list",
        "destination show tool-b --secrets",
        "tenant list tool-a",
        "tenant export tool-a",
        "route list",
        "top --once",
        "explain tool-a shell",
    ):
        assert run(reader, command)


def test_a_flood_of_changes_is_bounded_and_so_is_its_audit(cluster):
    """Calls that are refused or given up before their turn are only counted."""
    token, stub = cluster.token("manage tool-a flood"), AdminServiceStub(cluster.channels[0])
    costly = pb.PatchTenantsRequest(
        destination="tool-a", tenants=[{"name": "flood", "filter": f'key != "{"x" * 4000}"'}]
    )
    calls = [
        stub.PatchTenants.future(costly, metadata=bearer(token), timeout=60) for _ in range(100)
    ]
    block_until(lambda: sum(call.done() for call in calls) >= 60)
    cluster.patch(cluster.token("manage tool-a calm"), "tool-a", "calm", disabled=True)
    for call in calls:
        call.cancel()
    assert {call.code().name for call in calls} >= {"OK", "RESOURCE_EXHAUSTED"}
    cluster.call(ADMIN_TOKEN, "RevokeToken", token_id=token.split("_")[1])
    lines = [
        line
        for line in cluster.processes.nodes["n1"].text().splitlines()
        if f'"who": "token {token.split("_")[1]}"' in line
    ]
    assert 2 <= len(lines) < 15, lines


async def test_a_test_event_shows_the_answer_of_the_receiver(cluster, capsys):
    async def spillway(*words, token=ADMIN_TOKEN):
        code = await asyncio.to_thread(
            main.main, [*words, "--address", cluster.processes.addresses[1], "--token", token]
        )
        return code, "".join(capsys.readouterr())

    async def answer(body, headers):
        return (
            web.Response(status=422, text="no such user")
            if body == "bad"
            else web.Response(text="thanks")
        )

    receiver = Receiver()
    receiver.answer = answer
    await receiver.server.start_server()
    cluster.call(
        ADMIN_TOKEN,
        "CreateDestination",
        destination={
            "name": "tried",
            "policy": {"tenant_endpoints_max": 2},
            "http": {"url": str(receiver.server.make_url("/")), "allow_private_addresses": True},
        },
    )
    customer = cluster.token("resend tried acme")
    code, said = await spillway("destination", "test", "tried", "idle", "--wait", "1ms")
    assert code == 1 and "still queued" in said and "spillway dispatch" in said
    with refused("may not produce", check=lambda said: golden(said, hide=customer.split("_")[1])):
        cluster.call(customer, "SendTestEvent", destination="tried", tenant="acme", text="forged")
    with refused("additional endpoint", grpc.StatusCode.INVALID_ARGUMENT, golden):
        cluster.call(customer, "SendTestEvent", destination="tried", tenant="acme#2")
    with refused("name one of its targets", grpc.StatusCode.NOT_FOUND):
        cluster.call(ADMIN_TOKEN, "SendTestEvent", destination="events", tenant="acme")

    async with Client(
        cluster.processes.addresses, token=cluster.token("admin tried", "lease tried")
    ) as client:
        dispatcher = Dispatcher(ClientBroker(client), ["tried"])
        running = asyncio.create_task(dispatcher.run())
        try:
            code, said = await spillway(
                "destination", "test", "tried", "acme", "--wait", "60s", token=customer
            )
            assert code == 0 and said.startswith("delivered: HTTP 200") and "thanks" in said
            code, said = await spillway(
                "destination",
                "test",
                "tried",
                "acme",
                "--wait",
                "60s",
                "--event",
                "bad",
                token=cluster.token("resend tried acme", "produce tried acme"),
            )
            assert code == 1 and said.startswith("failed: HTTP 422") and "no such user" in said
            cluster.call(
                ADMIN_TOKEN,
                "UpdateTenants",
                destination="tried",
                tenants=[{"name": "choosy", "filter": 'key == "none"'}],
            )
            code, said = await spillway("destination", "test", "tried", "choosy", "--wait", "60s")
            assert code == 1 and "was not delivered" in said
        finally:
            dispatcher.stop()
            await running
            await receiver.server.close()
    body, headers = next(one for one in receiver.requests if one[1]["Spillway-Tenant"] == "acme")
    assert (
        json.loads(body)["messageId"] == headers["Spillway-Message-Id"]
        and headers["Spillway-Test"] == "true"
    )


@pytest.mark.parametrize("node", [0, 1])
def test_a_link_works_at_once_everywhere_until_it_is_revoked(cluster, command_line, node):
    def run(*words, token=ADMIN_TOKEN):
        code, out, err = command_line(
            *words, "--address", cluster.processes.addresses[node], "--token", token
        )
        assert code == 0, err
        return json.loads(out)

    name = f"linked-{node}"
    made = run("token", "link", name, "-o", "json", token=cluster.token("manage * *", "resend * *"))
    start, _, token = made["url"].partition("&token=")
    assert start == f"http://127.0.0.1:8070/portal#tenant={name}" and not made["warnings"]
    cluster.patch(
        token,
        "events",
        name,
        node=1 - node,
        subscriptions={"tool-a": {"http": {"url": OWN}}, "tool-b": {}},
    )
    sent = cluster.call(token, "SendTestEvent", destination="tool-a", tenant=name).key
    for at in 0, 1:  # the other node must know what the link covers
        found, page = [], None
        while page != "":
            answer = cluster.call(
                token, "SearchMessages", at, message_id=sent, tenant=name, key=sent, page_token=page
            )
            found, page = [*found, *answer.messages], answer.next_page_token
        assert {(one.destination, one.sentence, one.explanation.why) for one in found} == {
            ("tool-a", "", "")
        }
        described = cluster.call(token, "DescribeTenant", at, tenant=name).destinations
        assert [(one.destination, one.subscribed) for one in described] == [
            ("tool-a", True),
            ("tool-b", True),
        ]
        with refused("share its URL"):
            cluster.patch(token, "tool-b", name, node=at, http={"url": OWN})
        with refused("share its URL"):
            cluster.patch(
                token, "events", name, node=at, subscriptions={"tool-b#2": {"http": {"url": OWN}}}
            )
        with refused("no resend or admin scope"):
            cluster.call(
                token, "CreatePortalLink", at, tenant=name, destinations=["tool-a"], read_only=True
            )
    cluster.call(ADMIN_TOKEN, "RevokeToken", node, token_id=made["token_id"])
    with refused("was revoked", grpc.StatusCode.UNAUTHENTICATED):
        cluster.call(token, "GetCaller", node)

    maker = cluster.token("manage * *", "resend * *")
    token = run("token", "link", name, "-o", "json", token=maker)["url"].partition("&token=")[2]
    assert cluster.call(token, "GetCaller", node).link_tenant == name
    cluster.call(ADMIN_TOKEN, "RevokeToken", node, token_id=maker.split("_")[1])
    with refused("was revoked", grpc.StatusCode.UNAUTHENTICATED):
        cluster.call(token, "GetCaller", node)

    token = run("token", "link", name, "-o", "json")["url"].partition("&token=")[2]
    cluster.call(ADMIN_TOKEN, "Erase", node, tenant=name, whole_tenant=True)
    with refused("was revoked", grpc.StatusCode.UNAUTHENTICATED):
        cluster.call(token, "GetCaller", node)
