"""Tests tenants' own endpoints, batches, attempts and replays with three real nodes, the dispatcher
and the command line."""

from __future__ import annotations

import asyncio
import json
import random
from collections import defaultdict

import pytest
from aiohttp import web
from spillway.cli import main
from spillway.client import (
    Batch,
    Client,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    Record,
    ResourceExhausted,
    Retention,
    Tenant,
)
from spillway.contract.limits import TENANTS_PER_REQUEST_MAX
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher

from testkit.ports import free_ports
from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.doc_page import ROOT
from tests.integration.doc_page import blocks as blocks_of
from tests.integration.http_receiver import SECONDS_MAX
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("tenants")  # one process runs all tests that share the cluster

POLICY = DeliveryPolicy(backoff_base=0.01, backoff_cap=0.05, keep_delivered=3600)


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    made = ClusterProcesses(tmp_path_factory.mktemp("tenants"), 3, ["--shards", "3"])
    try:
        made.start()
        made.wait_ready(preferred=True)
        yield made
    finally:
        made.end()


@pytest.fixture
async def client(nodes):
    """Provides a client beside a dispatcher."""
    async with Client(nodes.addresses) as made:
        dispatcher = Dispatcher(ClientBroker(made), ["http-*"])
        running = asyncio.create_task(dispatcher.run())
        yield made
        dispatcher.stop()
        await running


@pytest.fixture
def spillway(nodes, capsys):
    def run(*words, code=0):
        assert main.main([*" ".join(words).split(), "--address", nodes.addresses[1]]) == code, (
            capsys.readouterr()
        )
        return "".join(capsys.readouterr())

    return run


async def send(client, records):
    async with client.producer() as producer:
        await producer.send_many(records)


@pytest.mark.parametrize("processed", ["all or nothing", "each by itself"])
async def test_batches_with_random_answers_lose_double_and_reorder_nothing(
    client, receiver, processed
):
    chance, applied, partial = random.Random(1), defaultdict(list), processed == "each by itself"
    name = f"http-batches-{partial}"

    async def answer(body, headers):
        events = json.loads(body)
        statuses = [
            422 if number % 97 == 0 else 500 if partial and chance.random() < 0.1 else 200
            for number in events
        ]
        if chance.random() < 0.05 or (422 in statuses and not partial):
            return web.Response(status=422 if 422 in statuses else 500)
        for number, status in zip(events, statuses, strict=True):
            if status == 200:
                applied[headers["Spillway-Tenant"], number % 100].append(number)
        return web.json_response(statuses, status=207) if partial else None

    async def drained():
        return not (await client.admin.destination_stats(name)).messages

    receiver.answer = answer
    await client.admin.create_destination(
        Destination(
            name,
            POLICY,
            HttpTarget(
                receiver.url,
                allow_private_addresses=True,
                batch=Batch(20, wait=0.02, partial=partial),
            ),
        )
    )
    await send(client, [Record(name, b"%d" % n, f"t{n % 2}", f"k{n % 100}") for n in range(600)])
    await until(drained)
    assert applied == {
        (f"t{key % 2}", key): [n for n in range(key, 600, 100) if n % 97] for key in range(100)
    }
    assert sorted([int(one.payload) async for one in client.admin.list_dead_letters(name)]) == list(
        range(0, 600, 97)
    )
    assert 1 < max(len(json.loads(body)) for body, _ in receiver.requests) <= 20


@pytest.mark.parametrize(
    "per_request", [10, pytest.param(TENANTS_PER_REQUEST_MAX, marks=pytest.mark.long)]
)
def test_a_file_is_applied_whole_or_not_at_all(spillway, tmp_path, monkeypatch, per_request):
    """The file takes two requests, and so do the export and the deletion."""
    for module in "spillway.cli.commands.tenant_files", "spillway.client.admin.tenants":
        monkeypatch.setattr(f"{module}.TENANTS_PER_REQUEST_MAX", per_request)
    count = per_request * 6 // 5
    file = tmp_path / "tenants"
    spillway("destination apply files --url-per-tenant")
    lines = [
        json.dumps({"name": f"t{i}", "http": {"url": f"https://t{i}.example/"}})
        for i in range(count)
    ]
    for bad, field in (
        ('"http": {"url": "nowhere"}', "http.url"),
        ('"weight": -1', "weight"),
        ('"urls": 1', "urls"),
    ):
        file.write_text("\n".join([*lines, f'{{"name": "last", {bad}}}']))
        assert f"line {count + 1}: {field}" in spillway(f"tenant apply files -f {file}", code=2)
    file.write_text("\n".join(lines))
    assert f"{count} would be created" in spillway(f"tenant apply files -f {file} --dry-run")
    assert f"{count} created" in spillway(f"tenant apply files -f {file}")

    file.write_text(
        '[[tenant]]\nname = "t7"\nweight = 2\nlimit = {}\nretention.bytes_max = "1 MiB"\nhttp.url '
        '= "https://new.example/"\nhttp.oauth2 = {token_url = "https://new.example/token", '
        'client_id = "me", client_secret = "hush"}\n'
    )
    assert "1 changed" in spillway(f"tenant apply files -f {file}")
    spillway("tenant", "apply", "files t7 --disable")
    assert "new.example" in (shown := spillway("tenant show files t7")) and "hush" not in shown
    for form in ("jsonl", "json"):
        file.write_text(spillway("tenant", "export", "files -o", form))
        assert f"{count} unchanged" in spillway(f"tenant apply files -f {file}")
    assert json.loads(spillway("tenant", "delete", "files --all --yes -o json"))["tenants"] == count


def test_the_list_has_tenants_with_settings_and_says_which_are_stopped(spillway, tmp_path):
    spillway("destination apply listed --url-per-tenant")
    (tmp_path / "tenants").write_text(
        "\n".join(
            json.dumps({"name": name, "http": {"url": "https://me:hush@x.example/"}, **more})
            for name, more in (("a", {"weight": 2.5}), ("b", {}), ("off", {"disabled": True}))
        )
    )
    spillway(f"tenant apply listed -f {tmp_path / 'tenants'}")
    spillway("produce listed x --tenant new")
    rows = [" ".join(line.split()) for line in spillway("tenant list listed").splitlines()]
    assert {"new 1 3 B no URL", "a 0 0 B 2.5", "b 0 0 B", "off 0 0 B disabled"} <= set(rows)
    assert "hush" not in spillway("tenant list listed -o json")

    for _ in range(2):  # the limit must not leave out the settings of the busiest tenant
        spillway("produce listed x --tenant off")
    assert (
        "disabled" in (cut := spillway("tenant list listed -n 1"))
        and "no URL" not in cut
        and "more than 1" in cut
    )


def test_an_empty_id_does_not_replay_everything(spillway):
    """A script gives one if its variable is not set."""
    spillway("destination apply kept --keep-delivered 1h")
    assert "--id" in spillway("replay kept --id= --yes", code=2)


async def test_a_customer_breaks_its_endpoint_mends_it_and_asks_for_a_replay(
    nodes, client, receiver, spillway
):
    """Its queues are on all nodes, and its settings in one shard. All of it outlives a node."""
    admin, name, keys = client.admin, "http-own", [f"k{i}" for i in range(12)]

    async def answer(body, headers):
        return web.Response(text="thanks")

    def tenant(who, url):
        return Tenant(who, Endpoint(url, {"X-Who": who}))

    receiver.answer = answer
    await admin.create_destination(
        Destination(name, POLICY, HttpTarget(url_per_tenant=True, allow_private_addresses=True))
    )
    await admin.update_tenants(
        name,
        [tenant("good", receiver.url), tenant("broken", f"http://127.0.0.1:{free_ports(1)[0]}/")],
    )
    await send(
        client,
        [Record(name, f"{key} {n}".encode(), "broken", key) for key in keys for n in range(3)],
    )
    failed = (await until(lambda: admin.attempts(name, "broken")))[0]
    assert (failed.status, failed.outcome) == (
        None,
        "down",
    ) and "connection refused" in failed.answer
    assert {gate.tenant async for gate in admin.list_gates(name)} == {"broken"}

    await send(client, [Record(name, b"{}", "good", id="evt-1")])
    (passed,) = await until(lambda: admin.attempts(name, "good"))
    assert (passed.status, passed.outcome, passed.answer, passed.message_id) == (
        200,
        "ack",
        "thanks",
        "evt-1",
    )

    async def all_kept():
        return await admin.replay(name, "broken", dry_run=True) == 36

    await admin.update_tenants(name, [tenant("broken", receiver.url)])
    await until(all_kept)
    assert "thanks" in await asyncio.to_thread(spillway, *["attempts", name, "good"])
    # Its attempts are the newest, and may fill the table.
    assert "broken" in await asyncio.to_thread(spillway, *["attempts", name])
    said = await asyncio.to_thread(spillway, *["replay", name, "--id evt-1 --since 1h --dry-run"])
    golden(said, "1 message would be.* to 20")
    killed = nodes.leader(passed.shard)
    killed.kill()
    replayed = await admin.replay(name, "broken")
    assert replayed == 36 and replayed.oldest_time is not None and replayed.evicted_time is None
    await receiver.until(lambda: len(receiver.bodies("broken")) == 72)
    assert all(
        [body[-1] for body in receiver.bodies("broken") if body[:-2] == key] == list("012012")
        for key in keys
    )
    assert all(headers["X-Who"] == headers["Spillway-Tenant"] for _, headers in receiver.requests)
    assert receiver.requests[-1][1]["Spillway-Replay"] == "true"
    killed.start()


@pytest.mark.parametrize("page", ["tenants", "batches", "secrets"])
def test_the_files_of_the_manual_are_accepted(spillway, tmp_path, page):
    blocks = [
        block.text
        for block in blocks_of(ROOT / f"docs/deliver/{page}.md")
        if block.language == "toml"
    ]
    (tmp_path / "page.toml").write_text("\n".join(blocks))
    spillway("destination apply hooks --url-per-tenant")
    line = (
        f"{'tenant apply hooks' if page == 'tenants' else 'destination apply'} -f "
        f"{tmp_path / 'page.toml'}"
    )
    assert "created" in spillway(line)
    assert "unchanged" in spillway(line)


def test_the_lane_of_a_line_wins_over_the_option(spillway, tmp_path):
    (tmp_path / "events").write_text('{"payload": "old"}\n{"payload": "new", "lane": "live"}\n')
    spillway(f"produce lanes --json --lane bulk -f {tmp_path / 'events'}")
    got = [
        json.loads(line)
        for line in spillway("consume lanes --count 2 -o jsonl").splitlines()
        if line.startswith("{")
    ]
    assert {one["payload"]: one.get("lane") for one in got} == {"old": "bulk", "new": None}


async def test_a_full_tenant_stops_no_replay_of_others_on_any_node(nodes):
    async with Client(nodes.addresses) as client, client.producer() as producer:
        admin = client.admin
        await admin.create_destination(Destination("full", DeliveryPolicy(keep_delivered=3600)))
        await producer.send_many(
            [
                Record("full", bytes(size), tenant, str(key))
                for tenant, size in (("a", 2000), ("b", 1))
                for key in range(30)
            ]
        )
        async with asyncio.timeout(SECONDS_MAX), client.consumer("full") as consumer:
            count = 0
            async for run in consumer:
                await run.ack()
                if (count := count + 1) == 60:
                    break
        await admin.update_destination(
            Destination(
                "full",
                DeliveryPolicy(keep_delivered=3600, tenant_retention=Retention(bytes_max=1500)),
            )
        )

        async def all_back():
            return await admin.replay("full", dry_run=True) == 60

        await until(all_back)
        with pytest.raises(ResourceExhausted, match="incomplete: tenant 'a'"):
            await admin.replay("full")
        assert (
            len(
                [
                    queue
                    async for queue in admin.list_queues("full", "b", longest_waiting_first=True)
                ]
            )
            == 30
        )
