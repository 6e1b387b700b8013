"""Tests that `explain` and `check` name whatever stops deliveries, with the command that helps.
Each cause is tried on real nodes."""

from __future__ import annotations

import asyncio
import re
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from spillway.client import Client, DeliveryPolicy, Destination, HttpTarget, Limit, Record, sync
from spillway.contract.hashing import queue_key, shard_of
from spillway.v1.history_pb2 import RecordAttemptsRequest

from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses
from tests.waiting import block_until

Make = Callable[..., ClusterProcesses]
Run = Callable[..., tuple[int, str, str]]
SECONDS_MAX = 30.0


class Operator:
    """Types commands, and sends and takes messages."""

    def __init__(self, node: str, run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("SPILLWAY_ADDRESS", node)
        self.run = run
        self.node = node

    def reads(self, says: str, *command: str, code: int = 0) -> None:
        """Repeats a command until it prints this, as nodes need a moment to learn of each other's
        changes.

        The groups of the pattern go to the golden file."""
        said = block_until(
            lambda: (
                (found := self.run(*command))[0] == code and re.search(says, found[1], re.DOTALL)
            ),
            lambda: f"{says}, but {self.run(*command)}",
        )
        for sentence in said.groups():
            golden(sentence)

    def send(
        self,
        destination: str,
        *keys: str,
        policy: DeliveryPolicy | None = None,
        http: HttpTarget | None = None,
        delay: float | None = None,
    ) -> None:
        """Sends two messages for each key."""
        with sync.Client(self.node) as client:
            client.admin.update_destination(
                Destination(destination, policy or DeliveryPolicy(), http), create=True
            )
            with client.producer() as producer:
                producer.send_many(
                    [
                        Record(destination, b"x", "acme", key, delay=delay)
                        for key in keys
                        for _ in range(2)
                    ]
                )

    def settle(self, destination: str, outcome: Callable[[sync.LeasedMessage], None]) -> None:
        """Takes one message, and settles it by calling `outcome`."""
        with (
            sync.Client(self.node) as client,
            client.consumer(destination, run_messages_max=1, credit_messages=1) as consumer,
        ):
            message = consumer.next_message(SECONDS_MAX)
            assert message is not None
            outcome(message)


def test_every_cause_is_told_with_what_helps(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`explain` gives every cause with a remedy, for a destination, a tenant or a queue. `check`,
    `stuck`, `top` and `breakers` report it, too."""
    you = Operator(cluster().addresses[0], command_line, monkeypatch)
    you.send("d")
    code, out, _ = you.run("stuck", "d")
    assert code == 0 and "no queue" in golden(out)
    you.reads("(there are no messages.*? queued)", "explain", "d")
    you.reads("the queue is empty; nothing is queued", "explain", "d", "acme", "k")
    you.send("d", "k")
    you.reads(
        "(no consumer .*?; 2 messages are queued).*(do:  start .*? --url URL)", "explain", "d"
    )
    you.send("hook", "k", http=HttpTarget("https://127.0.0.1:9/"))
    you.reads("(no dispatcher .*? destination).*(do:  start .*? dispatch)", "explain", "hook")
    you.reads("hook +(2 messages .*? spillway dispatch)", "check", code=1)
    you.send("later", "k", delay=3600)
    you.reads("the first message .* (is delayed until)", "explain", "later", "acme", "k")

    you.settle("d", lambda message: message.retry(3600, "HTTP 500; oops"))
    you.reads(
        r"(failed 1 time \(HTTP 500; oops\) .*? at) .*; 2 messages are queued.*(do:  retry .*? "
        r"dead-letter add d acme k)",
        "explain",
        "d",
        "acme",
        "k",
    )
    you.reads(r"(all queues .*? \(HTTP 500; oops\)).*spillway stuck d", "explain", "d")
    you.reads("acme +k +2 +1 time .*failed .* ago: HTTP 500; oops", "stuck", "d")
    you.reads("last failure +d .*|HTTP 500; oops", "top", "--filter", "d", "--interval", "200ms")
    code, out, _ = you.run("retry", "d", "acme", "k")
    assert code == 0 and "retrying now: 1 queue" in golden(out)

    you.settle("d", lambda message: message.throttled(3600, "HTTP 429"))
    you.reads(
        r"(the tenant was throttled 1 time .*? \(HTTP 429\).*? until) .*spillway retry d acme",
        "explain",
        "d",
        "acme",
    )
    assert you.run("retry", "d", "acme")[0] == 0
    you.settle("d", lambda message: message.down(3600, "HTTP 503"))
    you.reads(
        r"(the destination was down 1 time .*? \(HTTP 503\).*? until) .*spillway retry d\n",
        "explain",
        "d",
    )
    you.reads(
        r"d +(the circuit breaker \D+).*, (with 2 .*?: down) .* ago: HTTP 503",
        "check",
        "--filter",
        "d",
        code=1,
    )
    you.reads("circuit breaker open .*down .* ago: HTTP 503", "breakers", "d")
    assert "reset 1 circuit breaker" in you.run("retry", "d")[1]
    code, out, _ = you.run("dead-letter", "add", "d", "acme", "k", "--reason", "poison")
    assert code == 0 and "dead-lettered: 1 message" in golden(out)
    you.reads("poison: HTTP 503", "dead-letter", "list", "d")

    assert you.run("pause", "d", "--for", "1h", "--reason", "their; maintenance")[0] == 0
    you.reads(
        r"(paused by \D+).* \(their; maintenance\); 1 message is queued.*spillway resume d --early",
        "explain",
        "d",
    )
    assert you.run("pause", "d", "--reason", "a; b")[0] == 0
    you.reads(r"(paused by .*? \(a; b\); 1 message is queued).*spillway resume d", "explain", "d")


def test_what_consumers_and_limits_hold_up_is_told(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`explain` says so when a consumer holds a message or asks for no more, and when a limit of
    leases or of the rate is used up."""
    you = Operator(cluster().addresses[0], command_line, monkeypatch)
    for name, policy in (
        ("d", DeliveryPolicy()),
        ("few", DeliveryPolicy(limit=Limit(leases_max=1))),
        ("slow", DeliveryPolicy(limit=Limit(messages_per_second=0.01, burst=1))),
    ):
        you.send(name, "a", "b", policy=policy)
        with (
            sync.Client(you.node) as client,
            client.consumer(
                name, name="work; er", run_messages_max=1, credit_messages=1 if name == "d" else 10
            ) as consumer,
        ):
            message = consumer.next_message(SECONDS_MAX)
            assert message is not None
            other = "b" if message.key == "a" else "a"
            if name == "d":
                you.reads(
                    "(the first message .*? 'work; er' until) .*; 2 messages are queued",
                    "explain",
                    name,
                    "acme",
                    message.key,
                )
                you.reads(
                    "(its 1 consumer .*? left).*(do:  start .*?consumers)",
                    "explain",
                    name,
                    "acme",
                    other,
                )
            elif name == "few":
                you.reads(
                    r"(the destination .*? \(1 lease\)).*(do:  check .*? show few)",
                    "explain",
                    name,
                    "acme",
                    other,
                )
            else:
                you.reads("(has reached its rate limit until)", "explain", name, "acme", other)


def test_a_full_disk_is_critical_and_stands_wherever_operators_look(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A node with a full disk refuses every message. `check` calls that critical, and `cluster
    status` and `explain` report it, too."""
    wanted = shutil.disk_usage(tmp_path).free * 2
    you = Operator(
        cluster(flags=["--disk-free-bytes-min", str(wanted)]).addresses[0],
        command_line,
        monkeypatch,
    )
    says = "(the disk .*? full): .*, so (the node refuses .*? messages)"
    assert you.run("destination", "apply", "d")[0] == 0
    you.reads(f"critical.*{says}; free some space", "check", code=2)
    you.reads(f"wrong: {says}.*do:  free some space", "cluster", "status", code=4)
    you.reads(f"also: {says}.*do:  free some space", "explain", "d")


def test_streams_that_run_out_are_critical(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When no more streams can be opened, `check` calls that critical: the next producer or
    consumer is refused. Operators' commands still work."""
    you = Operator(cluster(flags=["--streams-max", "1"]).addresses[0], command_line, monkeypatch)
    assert you.run("destination", "apply", "d")[0] == 0
    with sync.Client(you.node) as client, client.consumer("d"):
        says = "(node n1 has reached its limit of 1 open .*? consumers)"
        you.reads(f"{says}; (close .*? needed)", "check", code=2)
        you.reads(f"also: {says}", "explain", "d")


def test_shards_without_a_majority_are_told(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`explain` says that a shard has no leader because a majority of its replicas is down, and
    that its messages are safe."""
    processes = cluster(3)
    you = Operator(processes.addresses[0], command_line, monkeypatch)
    you.send("d", "k")
    for name in ("n2", "n3"):
        processes.nodes[name].kill()
    you.reads("(has no leader .*? are lost).*(do:  see .*? start)", "explain", "d", "acme", "k")
    you.reads("critical.*has no leader.*erasures were not read", "check", code=2)


def test_a_new_leader_knows_what_failed(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After the leader of a shard dies, the next one still knows which queues are stuck, since
    when, and why."""
    processes = cluster(3)
    you = Operator(processes.addresses[0], command_line, monkeypatch)
    you.send("d", "k")
    you.settle("d", lambda message: message.retry(3600, "HTTP 500"))
    shard = shard_of(queue_key("d", "acme", "k"), len(processes.topology().shards))
    leader = processes.leader(shard)
    before = you.run("stuck", "d", "-o", "json", "-a", leader.address)[1]
    assert "HTTP 500" in before
    others = [node for node in processes.nodes.values() if node is not leader]
    monkeypatch.setenv("SPILLWAY_ADDRESS", others[0].address)
    leader.kill()
    you.reads(re.escape(before.strip()), "stuck", "d", "-o", "json")
    you.reads(r"failed 1 time \(HTTP 500\)", "explain", "d", "acme", "k")


def test_held_events_and_their_violations_are_shown(
    cluster: Make, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`violations`, `stuck`, `explain` and `deliveries` say what a tracking plan holds, and why."""
    you = Operator(cluster().addresses[0], command_line, monkeypatch)
    you.reads("(tenant .* violations)", "violations", "acme")
    you.send("d", "k", http=HttpTarget("https://127.0.0.1:9/"))

    async def hold() -> None:
        violation = {
            "event": "Paid",
            "field": "price",
            "rule": "type",
            "action": "hold",
            "count": 3,
            "expected_type": "number",
            "actual_type": "string",
        }
        report = {"destination": "d", "tenant": "acme", "violations": [violation]}
        async with Client(you.node) as client, client.consumer("d") as consumer:
            run = await consumer.next_run(SECONDS_MAX)
            await run.hold("violates the tracking plan: price (type)")
            await client.admin.record(RecordAttemptsRequest(tenants=[report]), SECONDS_MAX)

    asyncio.run(hold())
    you.reads(
        r"Paid +price +type: expected number but got string +hold +3 .* d \(3\)",
        "violations",
        "acme",
    )
    you.reads('"count": 3', "violations", "acme", "-o", "json")
    you.reads("acme +k +2 +held .*price", "stuck", "d")
    you.reads("held since .*price", "explain", "d", "acme", "k")
    you.reads("held .*price", "deliveries", "d", "acme", "--outcome", "held")
