"""Tests every command of `spillway` against real nodes: what it prints, as text and as JSON, and
how it exits."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import urlopen

import pytest
from spillway.client import Client, DeliveryPolicy, Destination, Limit, TenantPolicy, sync

from testkit.ports import free_ports
from tests.golden import golden
from tests.integration import warm_commands
from tests.integration.broker.test_probes import check as health_of
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.terminal import Terminal
from tests.waiting import block_until

pytestmark = pytest.mark.xdist_group("cli")  # one process runs all tests that share the node

Run = Callable[..., tuple[int, str, str]]
PROGRAM = [sys.executable, "-m", "spillway.cli.main"]
SECONDS_MAX = 60.0


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Starts one node for all tests of this file, and returns its address. Each test uses
    destinations of its own."""
    processes = ClusterProcesses(tmp_path_factory.mktemp("node"), 1, ["--shards", "2"])
    try:
        processes.start()
        yield processes.addresses[0]
    finally:
        processes.end()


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


def lines(text: str) -> list[Any]:
    """Returns what a command printed as lines of JSON."""
    return [json.loads(line) for line in text.splitlines()]


def fill(node: str, destination: str, counts: dict[str, int]) -> None:
    """Sends each tenant's number of messages to a destination."""
    with sync.Client(node) as client, client.producer() as producer:
        for tenant, count in counts.items():
            for number in range(count):
                producer.send(destination, b"%d" % number, tenant=tenant, key="k")


# Messages


def test_messages_come_from_an_argument_a_file_and_standard_input(run: Run, tmp_path: Path) -> None:
    """Messages from an argument, a file and standard input are delivered in order and unchanged."""
    file = tmp_path / "events.jsonl"
    file.write_text('{"payload": "two", "headers": {"n": "2"}}\n{"payload_base64": "/w=="}\n')
    assert (
        run("produce", "p", "one", "--tenant", "t", "--key", "k", "--header", "n=1")[2]
        == "1 message stored\n"
    )
    assert (
        run("produce", "p", "--tenant", "t", "--key", "k", "-f", str(file), "--json")[2]
        == "2 messages stored\n"
    )
    stored = lines(
        run("produce", "p", "--tenant", "t", "--key", "k", "-o", "jsonl", stdin="three\nfour\n")[1]
    )
    assert [set(one) for one in stored] == [{"shard", "sequence", "duplicate"}] * 2 and stored[0][
        "sequence"
    ] < stored[1]["sequence"]
    assert (
        run("produce", "p", "--tenant", "t", "--key", "k", "--whole", stdin="five\nsix\n")[0] == 0
    )
    came = lines(run("consume", "p", "-n", "6", "--idle", "20s", "-o", "jsonl")[1])
    assert [one.get("payload", one.get("payload_base64")) for one in came] == [
        "one",
        "two",
        "/w==",
        "three",
        "four",
        "five\nsix\n",
    ]
    assert (
        came[0]["headers"] == {"n": "1"}
        and came[1]["headers"] == {"n": "2"}
        and came[0]["tenant"] == "t"
    )
    for arguments in (("x", "-f", str(file)), ("x", "--json"), ("x", "--whole")):
        assert run("produce", "p", *arguments)[0] == 2
    assert run("produce", "p", "-f", str(tmp_path / "none"))[0] == 2


def test_a_message_that_is_given_back_comes_again(run: Run) -> None:
    """A message that a consumer gives back is delivered again."""
    assert run("produce", "again", "x", "--key", "k")[0] == 0
    assert run("consume", "again", "-n", "1", "--no-ack", "--idle", "20s")[1] == "x\n"
    assert run("consume", "again", "-n", "1", "--idle", "20s")[1] == "x\n"
    assert run("consume", "again", "--idle", "200ms")[:2] == (0, "")


# Tenants


def test_tenants_are_listed_with_backlog_gate_and_limits(run: Run, node: str) -> None:
    """Tenants with the most messages come first. Tenants without messages are listed, too, if they
    have a gate or a policy."""
    fill(node, "d1", {"acme": 3, "beta": 1, "": 2})
    assert run("tenant", "pause", "d1", "beta", "--for", "1h", "--reason", "loud")[:2] == (
        0,
        "paused 'd1', tenant 'beta' for 3600 s\n",
    )
    assert run("tenant", "pause", "d1", "idle")[0] == 0
    limit = Limit(messages_per_second=5.5, leases_max=2)
    with sync.Client(node) as client:
        policy = DeliveryPolicy(tenants={"acme": TenantPolicy(limit=limit)})
        client.admin.update_destination(Destination("d1", policy))
    found = done(run("tenant", "list", "d1", "-o", "json"))
    assert found["shards_missing"] == []
    assert [(one["tenant"], one["messages"]) for one in found["tenants"]] == [
        ("acme", 3),
        ("", 2),
        ("beta", 1),
        ("idle", 0),
    ]
    sizes = [one["message_bytes"] for one in found["tenants"]]
    assert sizes[0] > sizes[1] > sizes[2] > sizes[3] == 0
    acme, _, beta, idle = found["tenants"]
    assert acme["gate"] is None and acme["policy"]["limit"]["leases_max"] == 2
    assert (beta["gate"]["cause"], beta["gate"]["reason"]) == ("parked", "loud") and idle["gate"][
        "cause"
    ] == "paused"
    code, out, _ = run("tenant", "ls", "d1")
    assert (
        code == 0
        and re.search(r"acme +3 .*5\.5 +2\b", out)
        and "paused until" in out
        and "paused" in out
    )
    assert [
        one["tenant"]
        for one in done(run("tenant", "list", "d1", "-n", "1", "-o", "json"))["tenants"]
    ] == ["acme", "beta", "idle"]
    assert run("tenant", "list", "nowhere")[0] == 3


def test_a_tenant_is_shown_with_the_reason_why_it_waits(run: Run, node: str) -> None:
    """`tenant show` says why a tenant's messages wait. `tenant resume` lets them go on."""
    fill(node, "d2", {"acme": 2})
    assert run("tenant", "pause", "d2", "acme", "--reason", "audit")[0] == 0
    found = done(run("tenant", "show", "d2", "acme", "-o", "json"))
    assert (found["messages"], found["cause"], found["gate"]["reason"], found["policy"]) == (
        2,
        "paused",
        "audit",
        None,
    )
    assert "audit" in found["explanation"] and "audit" in run("tenant", "show", "d2", "acme")[1]
    assert run("tenant", "resume", "d2", "acme")[:2] == (0, "resumed 'd2', tenant 'acme'\n")
    assert run("tenant", "pause", "d2", "acme", "--for", "10m")[0] == 0
    assert done(run("tenant", "resume", "d2", "acme", "--early", "-o", "json")) == {
        "destination": "d2",
        "tenant": "acme",
        "state": "resumed",
    }
    assert done(run("tenant", "show", "d2", "acme", "-o", "json"))["gate"] is None
    assert run("consume", "d2", "-n", "2", "--idle", "20s")[1] == "0\n1\n"


# Looking


def test_top_shows_destinations_worst_first(run: Run, node: str) -> None:
    """`top` sorts destinations by age, backlog or name, and can filter and limit them. Without a
    terminal it prints them once."""
    fill(node, "top.old", {"acme": 1})
    fill(node, "top.big", {"acme": 5, "beta": 2})
    assert run("destination", "apply", "top.empty")[0] == 0
    assert run("pause", "top.old", "--for", "1h")[0] == 0

    def names(*options: str) -> list[str]:
        found = done(run("top", "--filter", "top.*", "--interval", "200ms", "-o", "json", *options))
        assert found["total"] == 3 and found["shards_missing"] == []
        return [one["destination"] for one in found["destinations"]]

    assert names() == ["top.old", "top.big", "top.empty"]
    assert names("--sort", "backlog") == ["top.big", "top.old", "top.empty"]
    assert names("-s", "name", "-n", "2") == ["top.big", "top.empty"]
    big = done(run("top", "--filter", "top.big", "--once", "--interval", "200ms", "-o", "json"))[
        "destinations"
    ][0]
    assert big.pop("oldest_age") > 0 and big.pop("message_bytes") >= 7
    assert big == {
        "destination": "top.big",
        "state": "no consumer",
        "messages": 7,
        "in_per_second": 0.0,
        "out_per_second": 0.0,
        "leased": 0,
        "dead_letters": 0,
        "consumers": 0,
        "queues_stuck": 0,
        "last_failure": "",
    }
    code, out, err = run("top", "--filter", "top.*", "--interval", "200ms", "-n", "2")
    assert (
        code == 0
        and re.search(r"top\.old +stopped (1h|59m)", out)
        and "3 destinations: 8 messages" in out
    )
    assert "top.empty" not in out and "1 more" in err
    code, out, _ = run("top", "top.big")
    assert code == 0 and re.search(r"acme +5 +\d+ B +71%", out)
    assert run("top", "nowhere")[0] == 3


def test_top_tells_rates(run: Run, node: str) -> None:
    """`top` prints a line of JSON at each interval, with the rates since the last one."""
    with subprocess.Popen(
        [*PROGRAM, "top", "--filter", "rates", "--interval", "200ms", "-o", "jsonl", "-a", node],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        first = json.loads(process.stdout.readline())
        assert first["destinations"] == []
        fill(node, "rates", {"acme": 1})
        looks = []
        for line in process.stdout:
            looks += json.loads(line)["destinations"]
            if any(one["in_per_second"] for one in looks):
                break
            if looks:
                fill(node, "rates", {"acme": 5})
        process.send_signal(signal.SIGINT)
    assert looks[0]["in_per_second"] is None and looks[-1]["in_per_second"] > 0
    assert process.returncode == 130


def test_top_on_a_terminal_is_steered_by_keys(node: str) -> None:
    """On a terminal `top` redraws itself. Keys open a destination, go back, and quit."""
    fill(node, "live.a", {"acme": 4, "beta": 1})
    fill(node, "live.b", {"gamma": 1})
    with Terminal(
        [*PROGRAM, "top", "--filter", "live.*", "--interval", "300ms", "-a", node], {}
    ) as terminal:
        terminal.wait_for(r"2 destinations: 6 messages")
        terminal.wait_for(r"live\.a +no consumer")
        terminal.wait_for("sorted by age")
        terminal.press("s")
        terminal.wait_for("sorted by backlog")
        terminal.press("\r")
        terminal.wait_for("tenants of 'live.a'")
        terminal.wait_for(r"acme +4 .*80%")
        fill(node, "live.a", {"acme": 95})
        terminal.wait_for(r"acme +99 .*99%")
        terminal.press("\x1b[D")
        terminal.wait_for("live.b")
        terminal.press("\x1b[B")
        terminal.press("\r")
        terminal.wait_for("tenants of 'live.b'")
        terminal.wait_for("gamma")
        terminal.press("q")
        assert terminal.end() == 0
    # The screen that was there before comes back.
    assert "\x1b[?1049h" in terminal.raw and "\x1b[?1049l" in terminal.raw


def test_colours_are_left_out_if_asked(node: str) -> None:
    """NO_COLOR turns off colours."""
    for env, coloured in (({"NO_COLOR": ""}, True), ({"NO_COLOR": "1"}, False)):
        with Terminal(
            [*PROGRAM, "bench", "produce", "-n", "300", "-d", "colours", "--yes", "-a", node], env
        ) as terminal:
            assert terminal.end() == 0
        assert bool(re.search(r"\x1b\[[0-9;]*3[0-9]", terminal.raw)) == coloured, terminal.raw


def test_progress_is_drawn_on_a_terminal_only(node: str, tmp_path: Path) -> None:
    """Progress is drawn on standard error, and only on a terminal, so the output can still go into
    a file or a pipe."""
    file = tmp_path / "large"
    file.write_text(("x" * 99 + "\n") * 20_000)
    argv = [*PROGRAM, "produce", "large", "-f", str(file), "-o", "jsonl", "-a", node]
    with (tmp_path / "out").open("wb") as out, Terminal(argv, {}, out.fileno()) as terminal:
        terminal.wait_for("sending")
        assert terminal.end() == 0
    assert len(lines((tmp_path / "out").read_text())) == 20_000
    quiet = subprocess.run(
        [
            "env",
            "-u",
            "GRPC_VERBOSITY",
            *PROGRAM,
            "bench",
            "consume",
            "-d",
            "large",
            "--count",
            "20000",
            "--idle",
            "50s",
            "--yes",
            "-a",
            node,
        ],
        capture_output=True,
        text=True,
        check=True,
        timeout=SECONDS_MAX,
    )
    assert quiet.stderr == "" and quiet.stdout.startswith("consume: 20,000 messages")


def test_the_cluster_is_watched(run: Run, node: str) -> None:
    """`cluster status` can watch a cluster on a terminal or as lines of JSON, and can wait until
    nothing is wrong."""
    assert done(run("cluster", "status", "--until-healthy", "-o", "json"))["problems"] == []
    assert run("cluster", "status", "--watch", "--until-healthy")[0] == 2
    with subprocess.Popen(
        [
            *PROGRAM,
            "cluster",
            "status",
            "--watch",
            "--interval",
            "100ms",
            "-o",
            "jsonl",
            "-a",
            node,
        ],
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        assert process.stdout is not None
        looks = [json.loads(process.stdout.readline()) for _ in range(3)]
        process.send_signal(signal.SIGINT)
    assert process.returncode == 130 and {one["cluster"] for one in looks} == {"spillway"}
    assert looks[0]["time"] < looks[1]["time"] < looks[2]["time"]
    with Terminal(
        [*PROGRAM, "cluster", "status", "--watch", "--interval", "100ms", "-a", node], {}
    ) as terminal:
        terminal.wait_for("cluster 'spillway': 1 node, 2 shards")
        terminal.wait_for("cluster 'spillway': 1 node, 2 shards")
        terminal.press("q")
        assert terminal.end() == 0


def test_waiting_for_a_healthy_cluster_ends(run: Run) -> None:
    """Waiting for a healthy cluster ends when the time is up, with the exit code for a cluster that
    is not healthy."""
    (port,) = free_ports(1)
    code, _, err = run(
        "cluster", "status", "--until-healthy", "--timeout", "100ms", "-a", f"127.0.0.1:{port}"
    )
    assert code == 4 and "spillway: " in err


def test_waiting_for_a_healthy_cluster_includes_the_start_of_its_nodes(run, monkeypatch):
    refusals = iter([["connection refused"]] * 2)

    async def refusing_at_first(addresses):
        return next(refusals, None)

    monkeypatch.setattr("spillway.cli.frame.preflight._refusals", refusing_at_first)
    assert run("cluster", "status", "--until-healthy", "--interval", "10ms")[0] == 0
    assert not list(refusals)


def test_a_monitor_is_told_how_bad_it_is(run: Run, node: str) -> None:
    """`check` reports how bad things are by its exit code, and in the formats of monitoring
    systems."""
    fill(node, "check.a", {"acme": 3})
    assert run("destination", "apply", "check.b")[0] == 0
    mine = ("check", "--filter", "check.*")
    code, out, _ = run(*mine)
    assert (
        code == 0
        and out.startswith("ok: 2 destinations, 0 findings\n")
        and "[retention] check.a, check.b:" in out
    )
    code, out, _ = run(*mine, "--production", "--accept", "tls", "-o", "json")
    items = {one["item"] for one in json.loads(out)["checklist"]}
    assert code == 1 and {"tokens", "sealing", "nodes", "consumers"} <= items and "tls" not in items
    assert run(*mine, "--accept", "tsl")[0] == 2
    found = done(run(*mine, "-o", "json"))
    assert (found["status"], found["findings"], found["destinations"]["check.a"]["messages"]) == (
        "ok",
        [],
        3,
    )
    assert found["destinations"]["check.b"] == {"oldest_age": 0.0, "messages": 0, "dead_letters": 0}
    code, out, _ = run(
        *mine, "--backlog-warning", "3", "--backlog-critical", "4", "--format", "nagios"
    )
    assert code == 1 and re.fullmatch(
        r"SPILLWAY WARNING - check\.a: 3 messages are queued \| age_max=\d+s;;;0 "
        r"backlog_max=3;3;4;0 dead_max=0;;;0\n",
        out,
    ), out
    code, out, _ = run(*mine, "--age-critical", "1ms", "--backlog-warning", "1")
    assert (
        code == 2
        and out.startswith("critical: ")
        and "its oldest message is" in out
        and "3 messages are queued" in out
    )
    code, out, _ = run(*mine, "--dead-warning", "1", "--format", "prometheus")
    assert (
        code == 0
        and "spillway_check_status 0\n" in out
        and 'spillway_check_messages{destination="check.a"} 3\n' in out
    )
    assert 'spillway_check_dead_letters{destination="check.b"} 0\n' in out
    code, out, _ = run("check", "-a", f"127.0.0.1:{free_ports(1)[0]}", "--format", "nagios")
    assert code == 3 and out.startswith("SPILLWAY UNKNOWN - ")


# Benchmarks


def test_benchmarks_say_what_they_measured(run: Run) -> None:
    """Benchmarks count every message that was sent, and `bench consume` takes them all back."""
    made = done(
        run(
            "bench",
            "produce",
            "--count",
            "1000",
            "--size",
            "100",
            "--tenants",
            "3",
            "--keys",
            "2",
            "-o",
            "json",
        )
    )
    assert (made["result"]["messages"], made["result"]["bytes"], made["result"]["failed"]) == (
        1000,
        100_000,
        0,
    )
    assert (
        made["result"]["messages_per_second"] > 0 and made["result"]["stored_ms"]["count"] == 1000
    )
    assert (
        made["settings"]["tenants"] == 3
        and made["cluster"]["shards"] == 2
        and made["client"]["cores"] >= 1
    )
    assert done(run("tenant", "list", "bench", "-o", "json"))["tenants"][0]["messages"] == 334
    part = done(run("bench", "consume", "--count", "200", "--idle", "50s", "-o", "json"))
    assert 200 <= part["result"]["messages"] < 1000
    rest = done(
        run(
            "bench",
            "consume",
            "--count",
            str(1000 - part["result"]["messages"]),
            "--idle",
            "50s",
            "-o",
            "json",
        )
    )
    assert part["result"]["messages"] + rest["result"]["messages"] == 1000
    assert done(run("destination", "stats", "bench", "-o", "json"))["messages"] == 0
    code, out, err = run("bench", "produce", "-n", "300")
    assert (
        code == 0
        and out.startswith("produce: 300 messages, 300 KiB in ")
        and "remain in 'bench'" in err
    )
    found = done(run("bench", "latency", "--rate", "100", "--count", "50", "-o", "json"))["result"]
    assert (found["messages"], found["lost"]) == (50, 0)
    for name in ("stored_ms", "delivered_ms", "settled_ms"):
        assert (
            found[name]["count"] == 50
            and 0 < found[name]["p50"] <= found[name]["p99"] <= found[name]["max"]
        )
    assert found["delivered_ms"]["p50"] <= found["settled_ms"]["p50"]
    found = done(
        run(
            "bench",
            "fairness",
            "--tenants",
            "4",
            "--rate",
            "10",
            "--dump",
            "500",
            "--for",
            "1s",
            "-o",
            "json",
        )
    )["result"]
    assert (found["messages"], found["lost"], found["dump_messages"]) == (80, 0, 500)
    assert (
        found["alone_ms"]["count"] + found["beside_dump_ms"]["count"] == 80
        and found["p99_ratio"] > 0
    )
    assert done(run("destination", "stats", "bench", "-o", "json"))["messages"] == 0


def test_a_benchmark_ends_by_time_and_asks_about_what_is_not_its_own(run: Run, node: str) -> None:
    """A benchmark ends after the time that it was given. It does not take messages of an existing
    destination without a yes."""
    fill(node, "mine", {"acme": 3})
    code, _, err = run("bench", "consume", "-d", "mine", "--idle", "200ms", stdin="n\n")
    assert code == 1 and "destination 'mine' already exists" in err
    assert run("bench", "latency", "-d", "mine", stdin="")[0] == 1
    assert done(run("destination", "stats", "mine", "-o", "json"))["messages"] == 3
    assert run("bench", "consume", "-d", "mine", "--count", "3", "--idle", "50s", "--yes")[
        1
    ].startswith("consume: 3 messages")
    assert run("bench", "consume", "-d", "mine", "--idle", "200ms", "--yes")[1].startswith(
        "consume: 0 messages"
    )
    begun = time.monotonic()
    made = done(
        run("bench", "produce", "-n", "100000000", "--for", "1s", "-d", "new", "-o", "json")
    )["result"]
    assert 0 < made["messages"] < 100_000_000 and made["seconds"] >= 1
    assert time.monotonic() - begun < SECONDS_MAX
    assert run("bench", "produce", "--for", "2h")[0] == 2
    assert run("purge", "new", "--whole-destination", "--yes")[0] == 0


# Contexts and completion


def test_a_context_reaches_the_cluster(
    run: Run, node: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A context is chosen by an option, a variable or `context select`. An address that is given as
    a flag wins."""
    monkeypatch.delenv("SPILLWAY_ADDRESS")
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    assert run("context", "add", "alive", "-a", node)[0] == 0
    assert run("context", "add", "dead", "-a", dead, "--select")[0] == 0
    assert run("status", "--context", "alive")[0] == 0
    assert run("status", "-a", node)[0] == 0
    assert run("status")[0] == 4
    monkeypatch.setenv("SPILLWAY_CONTEXT", "alive")
    assert run("status")[0] == 0
    monkeypatch.delenv("SPILLWAY_CONTEXT")
    assert run("context", "select", "alive")[0] == 0 and run("status")[0] == 0
    assert run("context", "select", "-")[0] == 0 and run("status")[0] == 4
    assert run("status", "--context", "-")[0] == 0
    assert [one["context"] for one in done(run("context", "ls", "-o", "json"))] == ["alive", "dead"]
    assert done(run("context", "show", "-o", "json"))["address"] == [dead]
    assert run("context", "rm", "dead", "--yes")[0] == 0 and run("context", "show")[0] == 2


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_is_shown_and_installed(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, shell: str
) -> None:
    """`completion install` writes the script into the user's home. The script asks this program for
    completions."""
    monkeypatch.setenv("HOME", str(tmp_path))
    code, script, _ = run("completion", "show", shell)
    assert code == 0 and "_SPILLWAY_COMPLETE" in script
    installed = done(run("completion", "install", shell, "-o", "json"))
    assert installed["shell"] == shell and script.strip() in Path(installed["file"]).read_text()
    assert Path(installed["file"]).is_relative_to(tmp_path)
    monkeypatch.setenv("SHELL", f"/usr/bin/{shell}")
    assert run("completion", "show")[1] == script
    monkeypatch.setenv("SHELL", "/bin/other")
    code, _, err = run("completion", "show")
    assert code == 2 and "bash, zsh or fish" in err


def test_commands_and_options_are_completed(run: Run) -> None:
    """Bash completes commands, options, their values, and names of contexts."""
    assert run("context", "add", "prod", "-a", "x:1")[0] == 0

    def completed(words: str) -> list[str]:
        env = {
            **os.environ,
            "_SPILLWAY_COMPLETE": "complete_bash",
            "COMP_WORDS": words,
            "COMP_CWORD": str(words.count(" ")),
        }
        return subprocess.run(
            ["spillway"],
            env=warm_commands.first_in(env),
            capture_output=True,
            text=True,
            check=True,
            timeout=SECONDS_MAX,
        ).stdout.split()

    assert completed("spillway des") == ["destination"]
    assert completed("spillway ser") == ["serve"]
    assert completed("spillway dead-letter re") == ["reasons", "redrive"]
    assert completed("spillway top --sor") == ["--sort"]
    assert set(completed("spillway top --sort ")) >= {"age", "backlog", "rate", "name"}
    assert completed("spillway top --context p") == completed("spillway context show ") == ["prod"]


# Programs that go on


def started(*arguments: str, env: dict[str, str] | None = None) -> subprocess.Popen[str]:
    """Starts a command as a process of its own."""
    return subprocess.Popen(
        [*PROGRAM, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "PYTHONUNBUFFERED": "1", **(env or {})},
    )


def ended(process: subprocess.Popen[str], sig: int = signal.SIGTERM) -> tuple[int, str, str]:
    """Ends a process as planned. Returns its exit code and what it printed."""
    process.send_signal(sig)
    try:
        out, err = process.communicate(timeout=SECONDS_MAX)
    finally:
        process.kill()
    return process.returncode, out, err


async def _usable(address: str) -> None:
    async with Client(address) as client:
        await client.wait_ready(SECONDS_MAX)
        await client.admin.create_destination("d")


@pytest.mark.parametrize("command", ["serve", "dev"])
def test_a_node_serves_until_it_is_ended(command: str, tmp_path: Path) -> None:
    """`serve` and `dev` run until they are ended. `dev` then removes everything that it wrote,
    unless it was given a directory."""
    ports = [f"127.0.0.1:{port}" for port in free_ports(2)]
    flags = ["--listen", ports[0], "--peer-listen", ports[1]]
    (tmp_path / "tmp").mkdir()
    kept = (
        started("serve", *flags, "--data-dir", str(tmp_path / "data"))
        if command == "serve"
        else started(
            "dev", *flags, "--web-listen", "127.0.0.1:0", env={"TMPDIR": str(tmp_path / "tmp")}
        )
    )
    try:
        asyncio.run(asyncio.wait_for(_usable(ports[0]), SECONDS_MAX))
        temporary = list((tmp_path / "tmp").glob("spillway-dev-*"))
    finally:
        code, out, err = ended(kept)
    assert code == 0 and f"serves {ports[0]}" in out, err
    assert bool(temporary) == (command == "dev") and list((tmp_path / "tmp").iterdir()) == []
    assert (tmp_path / "data").exists() == (command == "serve")
    if command == "dev":
        kept = started("dev", *flags, "--no-web", "--data-dir", str(tmp_path / "mine"))
        try:
            asyncio.run(asyncio.wait_for(_usable(ports[0]), SECONDS_MAX))
        finally:
            assert ended(kept, signal.SIGINT)[0] == 0
        assert (tmp_path / "mine").exists()
        assert run_alone("dev", "--shards", "0")[0] == 2


def test_the_console_listens_when_dev_greets() -> None:
    """A script may send its first request as soon as it has read the first line."""
    node, peers, web = (f"127.0.0.1:{port}" for port in free_ports(3))
    kept = started(
        "dev", "--listen", node, "--peer-listen", peers, "--web-listen", web, "--no-dispatch"
    )
    try:
        assert kept.stdout is not None and node in kept.stdout.readline()
        with urlopen(f"http://{web}/v1/send/jobs", b"first", SECONDS_MAX) as response:
            assert response.status == 200
    finally:
        ended(kept)


def run_alone(*arguments: str) -> tuple[int, str, str]:
    """Runs a command in a process of its own. Returns the exit code, standard output and standard
    error."""
    process = subprocess.run(
        [*PROGRAM, *arguments], capture_output=True, text=True, timeout=SECONDS_MAX, check=False
    )
    return process.returncode, process.stdout, process.stderr


def test_settings_are_printed(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    """`config` prints the settings that `serve` would use, and refuses those that it would
    refuse."""
    monkeypatch.setenv("SPILLWAY_SHARDS", "7")
    assert done(run("config", "--node-id", "n9"))["shards"] == 7
    assert run("config", "--shards", "0")[0] == 2


def test_the_dispatcher_reaches_the_cluster_by_a_context(
    run: Run, node: str, tmp_path: Path
) -> None:
    """The dispatcher finds the cluster by a context, and serves its status until it is ended."""
    assert run("context", "add", "here", "-a", node)[0] == 0
    (port,) = free_ports(1)
    env = {"XDG_CONFIG_HOME": str(tmp_path / "config"), "SPILLWAY_ADDRESS": "127.0.0.1:1"}
    process = started(
        "dispatch",
        "--context",
        "here",
        "--destination",
        "none",
        "--status-port",
        str(port),
        env=env,
    )
    try:

        def listens():
            assert process.poll() is None
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        block_until(listens)
    finally:
        code, _, err = ended(process)
    assert code == 0, err


def test_a_backup_is_written_verified_and_restored(run: Run, node: str, tmp_path: Path) -> None:
    """The commands alone are enough to write a backup, verify it, and restore it."""
    fill(node, "kept", {"acme": 2})
    backup = str(tmp_path / "backup")
    found = done(run("backup", backup, "-o", "json"))
    assert (
        found["shards"] == 2
        and done(run("backup", "--verify", backup, "-o", "json"))["rows"] == found["rows"]
    )
    code, out, err = run(
        "restore", backup, "--data-dir", str(tmp_path / "data"), "--cluster", "other"
    )
    assert code == 0 and "restored: node n1 of cluster 'other'" in out, err
    assert "spillway cluster resume" in out
    assert run("restore", str(tmp_path / "nothing"), "--data-dir", str(tmp_path / "data2"))[0] == 2


# Exit codes


def test_exit_codes_are_as_the_page_says(run: Run, node: str, tmp_path: Path) -> None:
    """Exit codes are those of the documentation: 0 done, 1 failed, 2 wrong usage, 3 not found, 4
    not reachable, 130 interrupted. Results and diagnostics go to different streams."""
    code, out, err = run("status")
    assert code == 0 and out and not err
    assert run("destination", "apply", "codes")[0] == 0
    code, out, err = run("purge", "codes", "--whole-destination", stdin="")
    assert code == 0  # there is nothing to ask about
    fill(node, "codes", {"acme": 1})
    code, out, err = run("purge", "codes", "--whole-destination", stdin="n\n")
    assert code == 1 and not out and "not confirmed" in err
    for wrong in (
        ("nonsense",),
        ("status", "--what"),
        ("tenant",),
        ("pause", "codes", "--for", "soon"),
        ("peek", "codes", "t", "k", "-n", "0"),
        ("status", "--context", "none"),
    ):
        code, out, err = run(*wrong)
        assert code == 2 and (err or out), wrong
    for missing in (
        ("destination", "show", "none"),
        ("route", "show", "none"),
        ("explain", "none"),
        ("cluster", "undrain", "none"),
    ):
        code, out, err = run(*missing)
        assert code == 3 and not out and err.startswith("spillway: "), missing
    assert run("status", "-a", f"127.0.0.1:{free_ports(1)[0]}")[0] == 4
    process = started("consume", "codes", "-a", node)
    assert process.stdout is not None and process.stdout.readline() == "0\n"
    assert ended(process, signal.SIGINT)[0] == 130


# Nodes that go


def test_a_node_is_demoted_and_promoted(run: Run, tmp_path: Path) -> None:
    """It leads nothing, is named by `check`, and is not ready. After a restart it is ready, so that
    a rolling update goes on."""
    processes, (probes,) = ClusterProcesses(tmp_path, 3, ["--shards", "3"]), free_ports(1)
    node, at = processes.nodes["n2"], ("-a", processes.nodes["n1"].address)
    node.argv += ["--probe-listen", f"127.0.0.1:{probes}"]
    port = int(node.address.rpartition(":")[2])

    def leads() -> int:
        return next(
            one["leads"]
            for one in json.loads(run("cluster", "status", *at, "-o", "json")[1])["nodes"]
            if one["id"] == "n2"
        )

    try:
        processes.start()
        block_until(lambda: leads() and health_of(probes, "readiness") == "SERVING")
        assert done(run("cluster", "demote", "n2", *at, "-o", "json")) == {
            "node": "n2",
            "demoted": True,
        }
        block_until(
            lambda: (
                not leads()
                and health_of(probes, "readiness") == health_of(port, "readiness") == "NOT_SERVING"
            )
        )
        assert health_of(port, "") == "SERVING" and "n2 is demoted" in run("check", *at)[1]
        assert "not a majority" in run("cluster", "demote", "n3", *at)[2]

        node.kill()
        node.start()
        block_until(
            lambda: (
                (health_of(probes, "readiness"), health_of(port, "readiness"))
                == ("SERVING", "NOT_SERVING")
            )
        )
        assert run("cluster", "promote", "n2", *at)[0] == 0
        block_until(lambda: leads() and health_of(port, "readiness") == "SERVING")
    finally:
        processes.end()


def test_nodes_are_drained_taken_back_and_removed(run: Run, tmp_path: Path) -> None:
    """`cluster drain`, `undrain` and `remove` wait until they are done, and say so."""
    processes = ClusterProcesses(tmp_path, 3, ["--replicas", "1", "--shards", "3"])
    try:
        processes.start()
        at = ("-a", processes.nodes["n1"].address)
        assert done(run("cluster", "drain", "n2", *at, "--wait", "60s", "-o", "json")) == {
            "node": "n2",
            "replicas_left": 0,
        }
        code, out, err = run("cluster", "status", *at, "-o", "json")
        # 4: without n2 the cluster survives no failure, which is reported as a problem.
        assert code in (0, 4), err
        found = json.loads(out)
        assert [
            (one["id"], one["state"], one["replicas"])
            for one in found["nodes"]
            if one["id"] == "n2"
        ] == [("n2", "draining", 0)]
        assert json.loads(run("cluster", "stoppable", "n2", *at, "-o", "json")[1])["stoppable"]
        code, out, _ = run("cluster", "undrain", "n2", *at)
        assert code == 0 and "n2 will be assigned replicas again" in out
        processes.nodes["n3"].kill()
        code, out, _ = run("cluster", "stoppable", "n1", *at)
        assert code == 4 and "lose their majority" in golden(out)
        processes.nodes["n3"].start()
        assert run("cluster", "stoppable", "n1", *at, "--wait", "60s")[:2] == (
            0,
            "node n1 can be stopped\n",
        )
        assert run("cluster", "remove", "n3", *at, stdin="n\n")[0] == 1
        code, out, err = run("cluster", "remove", "n3", "--yes", *at)
        assert code == 0 and "n3 has left" in golden(out), err
        found = json.loads(run("cluster", "status", *at, "-o", "json")[1])
        assert [one["id"] for one in found["nodes"]] == ["n1", "n2"]
    finally:
        processes.end()
