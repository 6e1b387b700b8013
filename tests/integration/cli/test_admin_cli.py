"""Tests the command line and the client's admin calls against real nodes."""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    GateCause,
    HttpTarget,
    InvalidArgument,
    Limit,
    NackPolicy,
    Record,
    Retention,
    Route,
    RouteTarget,
    StallCause,
    TenantPolicy,
    sync,
)
from spillway.client.files.policy_defaults import filled

from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses

Make = Callable[..., ClusterProcesses]
Run = Callable[..., tuple[int, str, str]]
PAGE = (Path(__file__).resolve().parents[3] / "docs" / "reference/policies.md").read_text()
EXAMPLE = re.findall(r"^```toml\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)[0].replace(
    "[destination.limit]",
    "[destination.tenants.acme]\nlimit = { leases_max = 16 }\n\n[destination.limit]",
)


@pytest.fixture
def node(cluster: Make) -> str:
    """Starts one node. Returns its address."""
    return cluster().addresses[0]


@pytest.fixture
def run(node: str, command_line: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs one command. Returns the exit code, standard output and standard error; `stdin` is what
    it reads."""
    monkeypatch.setenv("SPILLWAY_ADDRESS", node)
    return command_line


def done(result: tuple[int, str, str]) -> Any:
    """Returns what a command printed as JSON. The command must have succeeded."""
    code, out, err = result
    assert code == 0, err
    return json.loads(out)


async def rejected(client: Client, destination: str, count: int) -> None:
    """Takes `count` messages and dead-letters them."""
    async with client.consumer(destination, run_messages_max=1) as consumer:
        for _ in range(count):
            message = await consumer.next_message(10)
            assert message is not None
            await message.reject("broken")


def reject(address: str, destination: str, count: int) -> None:
    """Does what `rejected` does, for callers without a client."""

    async def work() -> None:
        async with Client(address) as client:
            await rejected(client, destination, count)

    asyncio.run(work())


def test_the_example_of_the_page_is_applied(run: Run, tmp_path: Path) -> None:
    """`apply` accepts every key of the example in the documentation. Applied again, the file
    changes nothing, and after an edit only the changed key is reported."""
    file = tmp_path / "policy.toml"
    file.write_text(EXAMPLE)
    planned = done(run("destination", "apply", "-f", str(file), "--dry-run", "-o", "json"))
    assert [(one["destination"], one["result"]) for one in planned] == [
        ("billing", "created"),
        ("metrics", "created"),
    ]
    assert done(run("destination", "list", "-o", "json")) == []
    applied = done(run("destination", "apply", "-f", str(file), "-o", "json"))
    assert [one | {"dry_run": True} for one in applied] == planned
    assert run("destination", "apply", "-f", str(file))[:2] == (
        0,
        "billing: unchanged\nmetrics: unchanged\n",
    )
    assert run("route", "apply", "-f", str(file))[0] == 0
    assert run("route", "apply", "-f", str(file))[:2] == (0, "events: unchanged\n")
    file.write_text(EXAMPLE.replace("burst = 100", "burst = 50"))
    told = run("route", "apply", "-f", str(file))[1]
    assert "not applied: billing;" in told
    changed = done(run("destination", "apply", "-f", str(file), "-o", "json"))
    assert [one["changes"] for one in changed] == [
        [{"field": "limit.burst", "old": "100", "new": "50"}],
        [],
    ]
    for form in ("toml", "json"):
        code, exported, err = run("export", "-o", form)
        assert code == 0 and golden(err, "store it securely")
        file.write_text(exported)
        for kind in ("destination", "route"):
            assert {
                one["result"] for one in done(run(kind, "apply", "-f", str(file), "-o", "json"))
            } == {"unchanged"}
    shown = done(run("destination", "show", "billing", "-o", "json"))
    assert shown["policy"]["tenants"]["acme"]["limit"][
        "leases_max"
    ] == 16 and "Bearer" not in json.dumps(shown)


def test_the_broker_fills_in_the_defaults_that_the_command_compares_with(node: str) -> None:
    """The broker fills in the same defaults that `apply` compares with, and returns what it was
    given. Otherwise `apply` would report changes where there are none."""
    own = Destination(
        "full",
        DeliveryPolicy(
            run_messages_max=3,
            lease_seconds=1.5,
            backoff_base=70.0,
            nack_policy=NackPolicy.BLOCK_UNTIL,
            attempts_max=4,
            age_max=60.0,
            ordered=False,
            dead_letters_kept=False,
            ttl=3600.0,
            limit=Limit(2.5, 3),
            tenant_limit=Limit(leases_max=1),
            retention=Retention(1 << 40),
            backoff_jitter=0.0,
            tenants={
                "acme": TenantPolicy(limit=Limit(), retention=Retention(age_max=5.0)),
                "": TenantPolicy(2.0),
            },
        ),
        HttpTarget("https://x/", headers={"A": "b"}, allow_private_addresses=True),
    )
    with sync.Client(node) as client:
        for wanted in (
            Destination("bare"),
            own,
            Destination("target", http=HttpTarget("http://x/")),
        ):
            stored = client.admin.update_destination(wanted, create=True)
            assert stored.etag and stored == client.admin.get_destination(wanted.name)
            assert filled(stored) == filled(
                Destination(wanted.name, wanted.policy, wanted.http, stored.etag)
            )
            assert filled(stored) == stored


def test_refusals_name_file_and_key(run: Run, tmp_path: Path) -> None:
    """A refused file is reported with its name and the key that is wrong, also where only the
    broker knows the valid range."""
    file = tmp_path / "policy.toml"
    for text, where in (
        ("lease_seconds = '13h'", "lease_seconds"),
        ("limit.burst = 5", "limit.burst"),
        ("backoff_cap = '1000d'", "backoff_cap"),
        ("tenants.acme.weight = 1000", 'tenants["acme"].weight'),
        ("http = {url = 'ftp://x'}", "http.url"),
        ("attempts_max = 3", "nack_policy"),
    ):
        file.write_text(f"[[destination]]\nname = 'd'\n{text}\n")
        code, _, err = run("destination", "apply", "-f", str(file))
        assert (
            code == 2
            and err.startswith(f"spillway: {file}: destination[0].{where}: ")
            and err.count("\n") == 1
        ), err
    for target in ("{destination = 'nowhere'}", "{destination = 's'}"):
        file.write_text(f"source = 's'\ntargets = [{target}]\n")
        code, _, err = run("route", "apply", "-f", str(file))
        assert code == 2 and err.startswith(f"spillway: {file}: targets"), err
    assert (
        run("route", "show", "s")[0]
        == run("destination", "show", "d")[0]
        == run("breakers", "d")[0]
        == 3
    )
    code, _, err = run("destination", "apply", "d", "--lease-seconds", "13h")
    assert code == 2 and "destination.policy.lease_seconds" in err


def test_a_destination_of_a_typing_error_is_removed(run: Run) -> None:
    """A destination that was created by a typing error can be deleted once it is empty. Monitoring
    no longer mentions it, and the name can be used again."""
    assert run("produce", "bililng", "oops")[0] == 0
    code, _, err = run("destination", "delete", "bililng", "--yes")
    assert code == 2 and golden(err, "has 1 messages.*")
    assert run("purge", "bililng", "--whole-destination", "--yes")[0] == 0
    assert run("destination", "delete", "bililng", stdin="n\n")[0] == 1
    assert run("destination", "rm", "bililng", "--yes")[:2] == (0, "deleted 'bililng'\n")
    assert (
        "bililng"
        not in run("destination", "list")[1]
        + run("check", "-o", "json")[1]
        + run("top", "--interval", "200ms")[1]
    )
    assert run("destination", "delete", "bililng", "--yes")[0] == 3
    assert (
        run("produce", "bililng", "again")[0] == 0
        and run("consume", "bililng", "-n", "1", "--idle", "10s")[1] == "again\n"
    )


def test_deliveries_are_paused_and_parked(run: Run, node: str) -> None:
    """`breakers` and `explain` report a pause and a timed pause. Messages can still be produced
    meanwhile, and are delivered as soon as the pauses end."""
    assert run("produce", "d", "--tenant", "acme", "--key", "k", stdin="one\n")[0] == 0
    assert run("pause", "d", "--reason", "maintenance")[0] == 0
    assert run("pause", "d", "acme", "--for", "1h")[0] == 0
    with sync.Client(node) as client:
        gates = client.admin.list_gates("d")
        assert [(g.tenant, g.cause, g.reason) for g in gates] == [
            (None, GateCause.PAUSED, "maintenance"),
            ("acme", GateCause.PARKED, ""),
        ]
        assert gates[1].until_time is not None
        told = client.admin.explain("d", "acme", "k")
        assert told.cause in (StallCause.PAUSED, StallCause.PARKED) and told.messages == 1
    assert run("consume", "d", "--idle", "0.5s")[1] == ""
    assert "maintenance" in run("breakers", "d")[1] and "paused" in run("explain", "d")[1]
    assert run("resume", "d")[0] == 0
    assert run("consume", "d", "--idle", "0.5s")[1] == ""
    assert run("resume", "d", "acme", "--early")[0] == 0
    assert run("consume", "d", "-n", "1", "--idle", "10s")[1] == "one\n"
    assert done(run("breakers", "d", "-o", "json")) == []
    assert done(run("explain", "d", "-o", "json"))["cause"] == "empty"


def test_messages_are_looked_at_and_purged(run: Run) -> None:
    """`peek`, `queues` and `top` show messages, and `purge` removes them: of a queue, a tenant or a
    destination."""
    for tenant, count in (("acme", 3), ("beta", 1), ("", 2)):
        assert run("produce", "d", "--tenant", tenant, "--key", "k", stdin="x\n" * count)[0] == 0
    assert (
        run(
            "produce", "d", "--tenant", "acme", "--key", "once", "--dedup-id", "7", stdin="y\n" * 3
        )[0]
        == 0
    )
    peeked = done(run("peek", "d", "acme", "k", "-n", "2", "-o", "json"))
    assert (len(peeked["messages"]), peeked["total"], peeked["messages"][0]["payload"]) == (
        2,
        3,
        "x",
    )
    for options in ((), ("-n", "0")):
        queues = done(run("queues", "d", *options, "-o", "json"))
        assert {(one["tenant"], one["key"]): one["messages"] for one in queues} == {
            ("acme", "k"): 3,
            ("acme", "once"): 1,
            ("beta", "k"): 1,
            ("", "k"): 2,
        }
    heads = done(run("peek", "d", "acme", "-o", "json"))["queues"]
    assert [(one["key"], one["messages"], one["first"]["payload"]) for one in heads] == [
        ("k", 3, "x"),
        ("once", 1, "y"),
    ]
    assert [
        (t["tenant"], t["messages"])
        for t in done(run("top", "d", "-n", "2", "-o", "json"))["tenants"]
    ] == [("acme", 4), ("", 2)]
    assert run("purge", "d", "acme", "--whole-tenant", stdin="n\n")[0] == 1
    assert done(run("purge", "d", "acme", "k", "-y", "-o", "json")) == {
        "messages": 3,
        "queues": 1,
        "dry_run": False,
    }
    assert done(run("purge", "d", "", "--dry-run", "-o", "json")) == {
        "messages": 2,
        "queues": 1,
        "dry_run": True,
    }
    assert done(run("purge", "d", "--whole-destination", "-y", "-o", "json")) == {
        "messages": 4,
        "queues": 3,
        "dry_run": False,
    }
    stats = done(run("destination", "stats", "d", "-o", "json"))
    assert (stats["messages"], stats["purged_total"], stats["deduplicated_total"]) == (0, 7, 2)


def test_a_message_is_found_by_its_id(run: Run, node: str) -> None:
    """`find --id` shows each copy, and says so if there is none."""
    assert run("destination", "apply", "one")[0] == run("destination", "apply", "two")[0] == 0
    assert run("route", "create", "both", "one", "two")[0] == 0
    with sync.Client(node) as client, client.producer() as producer:
        producer.send_many(
            [
                Record(to, b"x", tenant, "k", id="evt-17")
                for to, tenant in (("one", "acme"), ("two", "acme"), ("two", "beta"))
            ]
        )

    def copies(*arguments: str) -> list[str]:
        found = done(run("find", *arguments, "--id", "evt-17", "-o", "json"))
        return [f"{one['destination']}/{one['tenant']} {one['fate']}" for one in found["copies"]]

    assert (
        copies() == copies("both") == ["one/acme waiting", "two/acme waiting", "two/beta waiting"]
    )
    assert copies("*", "acme") == copies("both", "acme", "k", "--first") == copies()[:2]
    code, out, _ = run("find", "one", "--id", "evt-17")
    assert (
        code == 0
        and out.startswith("'one', tenant 'acme', key 'k'\n  Message ")
        and golden(out, r" is waiting in .*?\. ")
    )
    code, out, err = run("find", "--id", "evt-1")
    assert (code, out) == (3, "") and "no message has the id 'evt-1'" in err
    for wrong in (
        (),
        ("one", "--id", "a", "--receipt", "1/2"),
        ("--receipt", "1/2"),
        ("one", "--receipt", "1/2", "--first"),
        ("--id", ""),
    ):
        assert run("find", *wrong)[0] == 2, wrong

    with sync.Client(node) as client:
        searched: list[int] = []
        found = client.admin.search_messages(
            "evt-17", payloads=True, first=True, progress=searched.append
        )
    assert {copy.payload for copy in found.copies} == {b"x"} and searched[-1] == found.searched > 0


def test_a_destination_that_did_not_get_an_event_is_listed_and_counted(run: Run, node: str) -> None:
    for name in ("crm", "chat"):
        assert (
            run("destination", "apply", name)[0]
            == run("route", "add", "track", name, "--by-subscription")[0]
            == 0
        )
    assert (
        run("subscribe", "track", "acme", "crm")[0]
        == run("subscribe", "track", "acme", "chat", "--event", "Paid")[0]
        == 0
    )
    with sync.Client(node) as client, client.producer() as producer:
        producer.send("track", b'{"event": "Viewed"}', tenant="acme", key="k", id="evt-1")
        copies, _, _ = client.admin.search_messages("evt-1")
    assert [one.destination for one in copies] == ["crm"]

    code, out, _ = run("find", "--id", "evt-1")
    assert code == 0 and re.search(r"'chat', tenant 'acme', key 'k'\n  .*'Viewed'", out)
    assert [
        (one["destination"], one["reason"])
        for one in done(run("find", "--id", "evt-1", "-o", "json"))["missed"]
    ] == [("chat", "not_chosen")]
    assert "not chosen: 1" in run("counts", "chat", "acme")[1]
    assert done(run("counts", "chat", "-o", "json"))[0]["dropped"] == [
        {"reason": "not_chosen", "count": 1}
    ]


def test_the_log_of_deliveries_is_listed(run: Run, node: str) -> None:
    """`deliveries` filters the log, and `find` tells from it of a message that is gone."""
    assert (
        run("destination", "apply", "crm", "--delivery-log", "on")[0]
        == run("destination", "apply", "plain")[0]
        == 0
    )
    with (
        sync.Client(node) as client,
        client.producer() as producer,
        client.consumer("crm") as consumer,
    ):
        for number, (tenant, key, name) in enumerate(
            (("acme", "ada", "Paid"), ("acme", "bob", "Left"), ("beta", "ada", "Paid"))
        ):
            producer.send(
                "crm",
                json.dumps({"event": name}).encode(),
                tenant=tenant,
                key=key,
                id=f"evt-{number}",
            )
            message = consumer.next_message(60)
            assert message is not None
            message.reject("no address") if key == "bob" else message.ack()
    with sync.Client(node) as client:
        (one,) = client.admin.list_deliveries(message_id="evt-0")
    assert (
        one.destination,
        one.tenant,
        one.key,
        one.event_name,
        one.outcome.name,
        one.attempts,
    ) == ("crm", "acme", "ada", "Paid", "DELIVERED", 1)

    def ids(*arguments: str) -> list[str]:
        return sorted(
            one["message_id"] for one in done(run("deliveries", *arguments, "-o", "json"))
        )

    assert (
        ids("crm", "acme")
        == ids("*", "acme", "--since", "1h", "--limit", "2")
        == ["evt-0", "evt-1"]
    )
    assert (
        ids("crm", "acme", "ada")
        == ids("crm", "acme", "--event", "Paid")
        == ids("--id", "evt-0")
        == ["evt-0"]
    )
    assert ids("crm", "acme", "--outcome", "failed", "--outcome", "dead_letter") == ["evt-1"]
    assert ids("crm", "acme", "--until", "1h") == ids("crm", "") == []
    code, out, err = run("deliveries", "--id", "evt-1")
    assert (code, err) == (0, "") and re.search(
        r"crm +acme +bob +evt-1 +Left +dead_letter +1 +no address", out
    )
    code, out, err = run("deliveries", "crm", "acme", "--limit", "1")
    assert (code, out.count("evt-")) == (0, 1) and "more than 1" in err
    code, out, err = run("deliveries", "plain", "acme", "-o", "json")
    assert (code, json.loads(out)) == (0, []) and "destination apply plain --delivery-log on" in err
    assert run("deliveries", "none", "acme")[0] == 3
    for wrong in (
        (),
        ("crm",),
        ("--id", ""),
        ("crm", "acme", "--outcome", "lost"),
        ("crm", "acme", "--since", "1h", "--until", "2h"),
    ):
        assert run("deliveries", *wrong)[0] == 2, wrong

    (copy,) = done(run("find", "--id", "evt-0", "-o", "json"))["copies"]
    assert (copy["fate"], copy["delivery"]["event_name"]) == (
        "delivered",
        "Paid",
    ) and "was delivered at " in copy["sentence"]


def test_what_became_of_a_message(run: Run, node: str) -> None:
    """`find` says what became of a message from the receipt that `produce` prints: from waiting in
    its queue to its end, also if a route copied it."""

    def produced(*options: str, to: str = "d") -> str:
        return run("produce", to, "x", "--tenant", "acme", "--key", "k", *options, "-o", "json")[1]

    def fate(receipt: str, *scope: str) -> tuple[str, str]:
        found = done(run("find", *(scope or ("d",)), "--receipt", receipt, "-o", "json"))
        return found["fate"], found["sentence"]

    first, second = produced(), produced("--dedup-id", "7")
    assert fate(first)[0] == "waiting" and fate(second, "d", "acme", "k")[0] == "waiting"
    code, out, _ = run("find", "d", "acme", "--receipt", second)
    assert code == 0 and golden(out, " is waiting in .* behind 1 .*?; 2 ")
    golden(out, r"\n  do:  start.*")
    golden(fate(produced("--dedup-id", "7"))[1], r"^This message was not stored.*?\.")

    with (
        sync.Client(node) as client,
        client.consumer("d", name="worker-7", run_messages_max=1) as consumer,
    ):
        message = consumer.next_message(10)
        assert message is not None
        assert (
            fate(first)[0] == "leased"
            and ": 'worker-7' has leased it until "
            in fate(f"{message.shard}/{message.sequence}")[1]
        )
        message.ack()
        message = consumer.next_message(10)
        assert message is not None
        message.reject("broken")
    assert fate(second)[0] == "dead_letter" and "(broken)" in fate(second, "d", "acme", "k")[1]
    assert fate(first)[0] == "gone"
    assert run("dead-letter", "redrive", "d", "acme", "k")[0] == 0 and fate(second)[0] == "waiting"
    assert (
        run("purge", "d", "--whole-destination", "-y")[0] == 0
        and "1 purged by an operator" in fate(second)[1]
    )

    assert fate("1/0")[0] == fate("1/1")[0] == "repetition"
    assert fate("9999/5")[0] == fate("1/999999999999999999")[0] == "never_stored"
    assert run("find", "none", "--receipt", first)[0] == 3

    assert run("route", "create", "events", "d")[0] == 0
    copied = produced(to="events")
    assert fate(copied, "events")[0] in ("copying", "copied") and fate(
        copied, "events", "acme", "k"
    )[1].count("route 'events'")


def test_dead_letters_are_redriven_and_purged(run: Run, node: str) -> None:
    """Dead letters are put back or removed, for one tenant or for all. Those that are put back are
    delivered in order."""
    for tenant in ("acme", "beta"):
        assert run("produce", "d", "--tenant", tenant, "--key", "k", stdin="1\n2\n3\n")[0] == 0
    assert run("dead-letter", "redrive", "d", "--whole-destination")[0] == 3
    reject(node, "d", 6)
    assert len(done(run("dead-letter", "list", "d", "acme", "-o", "json"))) == 3
    code, out, _ = run("dead-letter", "redrive", "d", "acme", "k", "--dry-run")
    assert code == 0 and "would be redriven: 3" in golden(out)
    code, out, _ = run("dead-letter", "redrive", "d", "acme", "--whole-tenant", "--rate", "1000")
    assert code == 0 and "redriven: 3" in golden(out)
    assert run("consume", "d", "-n", "3", "--idle", "10s")[1] == "1\n2\n3\n"
    assert run("dead-letter", "purge", "d", "--whole-destination", "-y")[:2] == (
        0,
        "removed: 3 dead letters of 'd'\n",
    )


def test_a_route_is_made_used_and_deleted(run: Run) -> None:
    """Each target of a route gets its copies, and filters choose which. A deleted route copies
    nothing."""
    for name in ("a", "b"):
        assert run("destination", "apply", name)[0] == 0
    assert run("route", "create", "events", "a")[0] == 0
    with_filter = Route(
        "events", (RouteTarget("a"), RouteTarget("b", 'headers["kind"] == "order"'))
    )
    with sync.Client(_address()) as client:
        old = client.admin.get_route("events")
        stored = client.admin.update_route(Route("events", with_filter.targets, old.etag))
        assert stored.targets == with_filter.targets and stored.etag != old.etag
        with pytest.raises(InvalidArgument):
            client.admin.create_route(Route("other", (RouteTarget("a", "headers["),)))
        with client.producer() as producer:
            producer.send_many(
                [
                    Record("events", b"%d" % n, "t", "k", {"kind": "order" if n % 2 else "page"})
                    for n in range(4)
                ]
            )
    assert [
        one["source"] for one in done(run("route", "colocate", "events", "--dry-run", "-o", "json"))
    ] == ["events"] * 2
    assert run("route", "colocate", "events", "a", "--undo")[0] == 1, "its tenant has a backlog"
    assert (
        run("route", "colocate", "events")[0] == 0
        and run("route", "colocate", "events", "c")[0] == 2
    )
    assert run("consume", "a", "-n", "4", "--idle", "10s")[1] == "0\n1\n2\n3\n"
    assert run("consume", "b", "-n", "2", "--idle", "10s")[1] == "1\n3\n"
    assert (
        run("route", "delete", "events")[0] == 0 and done(run("route", "list", "-o", "json")) == []
    )


def _address() -> str:
    import os

    return os.environ["SPILLWAY_ADDRESS"]


def test_a_redrive_outlives_its_node(cluster: Make) -> None:
    """If the node that redrives dead letters dies, the client continues at another node, and counts
    each dead letter once."""
    processes = cluster(nodes=3)
    keys = 40

    async def work() -> None:
        async with Client(processes.addresses) as client:
            async with client.producer() as producer:
                await producer.send_many(
                    Record("d", b"%d" % n, "t", f"k{k}") for k in range(keys) for n in range(5)
                )
            await rejected(client, "d", keys * 5)
            last = None
            async for step in client.admin.redrive_dead_letters("d", messages_per_second=100):
                if last is None:
                    next(iter(processes.nodes.values())).kill()
                last = step
            assert last is not None and last.done
            stats = await client.admin.destination_stats("d")
            while stats.shards_missing:
                stats = await client.admin.destination_stats("d")
            assert (stats.dead_letters, stats.messages) == (0, keys * 5)
            # What was put back while no node could report it is not counted.
            assert abs(last.redriven - keys * 5) <= 100

    asyncio.run(asyncio.wait_for(work(), 100))


def test_users_and_tenants_are_erased(run: Run, node: str) -> None:
    """Nothing goes without a confirmation, and an empty key does not stand for the whole tenant."""

    def send() -> None:
        with sync.Client(node) as client, client.producer() as producer:
            producer.send_many([Record("crm", b"x", "acme", key) for key in ("ada", "ada", "bob")])

    def waiting() -> int:
        return sum(
            one["messages"]
            for one in done(run("erase", "acme", "--whole-tenant", "--dry-run", "-o", "json"))
        )

    send()
    golden(
        run("erase", "acme", "ada", "--dry-run")[1], r"would be erased: key 'ada'.*?\(2 messages, "
    )
    code, _, err = run("erase", "acme", "--whole-tenant", stdin="n\n")
    assert code == 1 and golden(err, r"erase the whole .*?\(3 messages, ")
    assert run("erase", "acme", "", "--yes")[0] == 2 and waiting() == 3

    assert (
        "future messages will be dropped"
        in run("erase", "acme", "ada", "eve", "--suppress", "--yes")[1]
    )
    send()
    found = done(run("erasure", "acme", "ada", "bob", "-o", "json"))
    assert [(one["state"], one["suppressed"], one["messages"]) for one in found] == [
        ("erased", True, 2),
        ("none", False, 0),
    ]
    assert waiting() == 2 and "erased" in run("erasure", "acme", "eve")[1]

    assert run("unsuppress", "acme", "ada")[0] == 0
    send()
    assert (
        done(run("erase", "acme", "--whole-tenant", "--yes", "-o", "json"))[0]["messages"] == 5
        and waiting() == 0
    )


def test_no_list_of_users_widens_to_the_tenant(run: Run, node: str, tmp_path) -> None:
    """Ids are found as they were sent, and those that match nothing are named."""
    long = "u" * 300
    keys = [
        "--yes",
        "ada",
        "bob",
        "stays",
        hashlib.sha256(long.encode()).hexdigest(),
        b"cr\r".hex(),
    ]
    with sync.Client(node) as client, client.producer() as producer:
        producer.send_many([Record("crm", b"x", "lists", key) for key in keys])

    def waiting() -> int:
        return done(run("erase", "lists", "--whole-tenant", "--dry-run", "-o", "json"))[0][
            "messages"
        ]

    (empty := tmp_path / "empty").write_text("\ufeff\r\n")
    for name in ("erase", "unsuppress"):
        assert (
            done(
                run(
                    name,
                    "lists",
                    "--file",
                    str(empty),
                    "-o",
                    "json",
                    *["--yes", "--suppress"] * (name == "erase"),
                )
            )
            == []
        )
    for wrong in (
        ["--yes"],
        ["-y"],
        ["--key="],
        ["--file="],
        ["--key=ada", "--whole-tenant"],
        ["--linked"],
        ["--column=id"],
        ["ada\r"],
    ):
        assert run("erase", "lists", *wrong, "--yes")[0] == 2, wrong
    assert waiting() == 6

    (users := tmp_path / "users").write_bytes(f"ada\r\nbob\r\n{long}\r\ntypo\r\n".encode("utf-16"))
    code, out, err = run(
        "erase", "lists", "--key=--yes", "--key=cr\r", "--file", str(users), "--yes"
    )
    assert code == 0 and golden(out, r"erased 6 keys.*?\(5 messages") and waiting() == 1
    assert "warning: 1 key" in golden(err)

    code, _, err = run("erase", "lists", "--yes")
    assert code == 2 and "--whole-tenant" in err and waiting() == 1


def test_linked_ids_are_named_and_erased_on_request(run: Run, node: str) -> None:
    with sync.Client(node) as client, client.producer() as producer:
        producer.send_many(
            [
                Record("crm", json.dumps(event).encode(), "links", key)
                for key, event in (
                    ("ada", {"type": "alias", "userId": "ada", "previousId": "old"}),
                    ("old", {"type": "identify", "anonymousId": "phone"}),
                    ("phone", {"type": "page"}),
                    ("bob", {"type": "identify", "anonymousId": "laptop"}),
                    ("laptop", {"type": "page"}),
                    ("mallory", {"type": "alias", "userId": "mallory", "previousId": "eve"}),
                    ("eve", {"type": "track", "userId": "eve"}),
                    *[
                        ("robot", {"type": "identify", "anonymousId": f"device-{n}"})
                        for n in range(101)
                    ],
                )
            ]
        )

    code, out, said = run("erase", "links", "--key=mallory", "--linked", "--yes", "-o", "json")
    assert (
        not code
        and [one["key"] for one in json.loads(out)] == ["mallory"]
        and golden(said, "skipping 'eve'")
    )
    code, _, said = run("erase", "links", "--key=robot", "--linked", "--yes")
    assert code and "more than 100 ids" in said

    assert "link 'ada' to 'old'" in run("erase", "links", "--key=ada", "--dry-run")[2]
    found = done(
        run("erase", "links", "--key=ada", "--linked", "--suppress", "--yes", "-o", "json")
    )
    assert [(one["key"], one["messages"], one["suppressed"]) for one in found] == [
        (key, 1, True) for key in ("ada", "old", "phone")
    ]
    assert "link 'bob' to 'laptop'" in run("erase", "links", "--key=bob", "--yes")[2]
    assert (
        done(run("erase", "links", "--whole-tenant", "--yes", "-o", "json"))[0]["messages"]
        == 1 + 1 + 101
    )
