"""Checks against real nodes that exports can be applied, that dry runs refuse what real ones do,
that the largest messages pass, and that commands end cleanly."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import grpc
import pytest
from spillway.client import Destination, HttpTarget, Record, Route, RouteTarget, sync
from spillway.contract.limits import PAYLOAD_BYTES_CEILING
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub

from testkit.ports import free_ports
from tests.golden import golden
from tests.integration.cluster_process import ClusterProcesses

# One process runs all tests that share the nodes.
pytestmark = pytest.mark.xdist_group("files-and-signals")

Run = Callable[..., tuple[int, str, str]]
PROGRAM = [sys.executable, "-m", "spillway.cli.main"]
LARGEST = PAYLOAD_BYTES_CEILING - 100


@pytest.fixture(scope="module")
def nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    """Starts two nodes, so that one does not lead the meta group. Each test uses names of its
    own."""
    processes = ClusterProcesses(
        tmp_path_factory.mktemp("nodes"), 2, ["--shards", "1", "--payload-bytes-max", str(LARGEST)]
    )
    try:
        processes.start()
        yield list(processes.addresses)
    finally:
        processes.end()


@pytest.fixture
def run(nodes: list[str], command_line: Run, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Runs one command. Returns the exit code, standard output and standard error."""
    monkeypatch.setenv("SPILLWAY_ADDRESS", nodes[0])
    return command_line


@pytest.mark.parametrize("form", ["toml", "json"])
@pytest.mark.parametrize("order", [("destination", "route"), ("route", "destination")])
def test_an_export_is_applied_in_any_order(
    run: Run, nodes: list[str], tmp_path: Path, form: str, order: tuple[str, str]
) -> None:
    """Routes lead to routes that come later by name, and the last one is short enough for TOML's
    inline tables."""
    file, routes = (
        tmp_path / "all",
        (Route("x-2", (RouteTarget("x-crm"),)), Route("x-1", (RouteTarget("x-2"),))),
    )
    with sync.Client(nodes[0]) as client:

        def remove() -> None:
            for route in reversed(routes):
                client.admin.delete_route(route.source)
            for name in ("x-crm", "x-plain"):
                client.admin.delete_destination(name)

        client.admin.update_destinations(
            [Destination("x-crm", http=HttpTarget("https://a.example")), Destination("x-plain")],
            create=True,
        )
        for route in routes:
            client.admin.create_route(route)
        file.write_text(exported := run("export", "x-*", "-o", form)[1])
        remove()
        for kind in order:
            assert run(kind, "apply", "-f", str(file), "--dry-run")[0] == 0
        assert run("export", "x-*")[1] == ""
        for kind in order:
            assert run(kind, "apply", "-f", str(file))[0] == 0
        assert run("export", "x-*", "-o", form)[1] == exported
        remove()


def test_exports_of_many_and_of_none_are_applied(
    run: Run, nodes: list[str], tmp_path: Path
) -> None:
    """More destinations than one request reads, no routes, and no tenants. An empty name is applied
    with a warning."""
    with sync.Client(nodes[0]) as client:
        client.admin.update_destinations(
            [Destination(f"many-{number}") for number in range(101)], create=True
        )
    (tmp_path / "all").write_text(run("export", "many-*")[1])
    assert run("destination", "apply", "-f", str(tmp_path / "all"))[1].count("unchanged") == 101
    assert run("route", "apply", "-f", str(tmp_path / "all"))[0] == 0
    for text, says in (
        (run("tenant", "export", "many-0")[1], "contains no tenants"),
        ('{"name": "", "weight": 2}', "with an empty name"),
    ):
        code, _, err = run("tenant", "apply", "many-0", "-f", "-", stdin=text)
        assert code == 0 and says in err


@pytest.mark.parametrize(
    ("kind", "text", "says"),
    [
        (
            "route",
            'source = "dry-b"\ntargets = ["nowhere"]',
            "route[1].targets[0].destination: 'nowhere' is neither",
        ),
        (
            "route",
            'source = "dry-b"\ntargets = [{destination = "dry", filter = "1 +"}]',
            "route[1].targets[0].filter",
        ),
        ("route", 'source = "dry-b"\ntargets = ["dry-b"]', "a cycle"),
        ("route", 'source = "dry"\ntargets = ["dry-other"]', "is a destination"),
        ("destination", 'name = "dry-c"\nattempts_max = 3', "destination[0].nack_policy"),
        ("destination", 'name = "dry-route"', "source of a route"),
    ],
)
def test_a_dry_run_refuses_what_the_real_one_does(
    run: Run, nodes: list[str], tmp_path: Path, kind: str, text: str, says: str
) -> None:
    """In the same words, at each node. A file with a wrong route changes no other route."""
    with sync.Client(nodes[0]) as client:
        client.admin.update_destinations(
            [Destination("dry"), Destination("dry-other")], create=True
        )
        client.admin.update_route(Route("dry-route", (RouteTarget("dry"),)), create=True)
    good = '[[route]]\nsource = "dry-a"\ntargets = ["dry-other"]\n' if kind == "route" else ""
    (tmp_path / "f").write_text(f"{good}[[{kind}]]\n{text}")
    real = run(kind, "apply", "-f", str(tmp_path / "f"))
    assert real[0] != 0 and says in golden(real[2]) and run("route", "show", "dry-a")[0] == 3
    for node in nodes:
        assert run(kind, "apply", "-f", str(tmp_path / "f"), "--dry-run", "-a", node) == real


def test_a_dry_run_of_options_is_checked(run: Run) -> None:
    """It has the warnings of the real one, too."""
    assert run("destination", "apply", "options", "--attempts-max", "3", "--dry-run")[0] == 2
    code, out, err = run(
        "destination", "apply", "options", "--url", "http://127.0.0.1:1/", "--dry-run"
    )
    assert code == 0 and "--allow-private" in err and run("destination", "show", "options")[0] == 3
    assert out.startswith("options: would be created\n") and "http.url: none -> " in out
    assert run("destination", "apply", "options")[1] == "options: created\n"


def test_apply_prints_only_what_changed(run: Run) -> None:
    """It prints no other setting, and no secret. `show` has the settings."""
    apply = ("destination", "apply", "terse")
    secret = "--with", "http.headers.X-Key=s3cret-value"
    code, out, err = run(*apply, "--url", "https://a.example/", *secret)
    assert code == 0 and out.startswith("terse: created\n") and "X-Key" in out
    assert "s3cret" not in out + err and "lease_seconds" not in out + err
    assert run(*apply, "--ttl", "1h")[:2] == (0, "terse: changed\n  ttl: none -> 1h\n")
    assert run(*apply, "--ttl", "1h")[:2] == (0, "terse: unchanged\n")
    assert json.loads(run(*apply, "-o", "json")[1])["policy"]["ttl"] == 3600
    assert "lease_seconds" in run("destination", "show", "terse")[1]


def test_a_timed_pause_ends_early_only_on_request(run: Run) -> None:
    """A plain `resume` leaves it, as it always has, but says so."""
    assert run("destination", "apply", "timed")[0] == 0
    for group in ((), ("tenant",)):
        paused = run(*group, "pause", "timed", "acme", "--for", "1h")
        assert paused[:2] == (0, "paused 'timed', tenant 'acme' for 3600 s\n")
        code, _, err = run(*group, "resume", "timed", "acme")
        assert code == 0 and "stays paused until" in err and "--early" in err
        assert run("resume", "timed")[2] == "", "the destination itself has no timed pause"
        assert '"parked"' in run("breakers", "timed", "-o", "json")[1]
        for table in (run("breakers", "timed"), run("tenant", "show", "timed", "acme")):
            assert "paused" in table[1] and "park" not in table[1] and "gate" not in table[1]
        assert run(*group, "resume", "timed", "acme", "--early")[::2] == (0, "")
        assert json.loads(run("breakers", "timed", "-o", "json")[1]) == []


def test_the_command_line_sends_what_the_node_takes(run: Run) -> None:
    """A line that is too large for the node is named, and nothing behind it is stored."""
    code, _, err = run("produce", "large", stdin=f"{'x' * LARGEST}\n{'y' * (LARGEST + 1)}\nz\n")
    assert code == 1 and "line 2: payload" in err and "tail -n +2" in err
    assert run("consume", "large", "--count", "1")[1] == "x" * LARGEST + "\n"
    assert '"messages": 0' in run("destination", "stats", "large", "-o", "json")[1]


def test_the_rest_of_a_table_needs_its_header(run: Run) -> None:
    """After `tail`, the first remaining row would be taken for the header."""
    code, _, err = run("produce", "table", "--csv", stdin=f"a\nx\n{'y' * (LARGEST + 1)}\n")
    assert code == 1 and "on line 2" in err and "keep the header" in err and "tail" not in err


def test_a_generated_client_lists_the_largest_dead_letters(nodes: list[str]) -> None:
    """No page is larger than the 4 MiB that gRPC takes by default."""
    with sync.Client(nodes[0], payload_bytes_max=LARGEST) as client, client.producer() as producer:
        producer.send_many(
            [
                Record("dead", b"x" * (LARGEST - 500)),
                Record("dead", b"x" * LARGEST, headers={"h": "y" * 20_000}),
            ]
        )
        with client.consumer("dead", run_messages_max=1) as consumer:
            for _ in range(2):
                consumer.next_message(60).reject("too large")
    with grpc.insecure_channel(nodes[0], options=[("grpc.enable_http_proxy", 0)]) as channel:
        first = AdminServiceStub(channel).ListDeadLetters(
            pb.ListDeadLettersRequest(destination="dead")
        )
        second = AdminServiceStub(channel).ListDeadLetters(
            pb.ListDeadLettersRequest(destination="dead", page_token=first.next_page_token)
        )
    assert len(first.dead_letters) == len(second.dead_letters) == 1


def test_sigterm_lets_commands_finish_what_is_under_way(run: Run) -> None:
    """`produce` says what is stored, `consume` acknowledges what it has printed, and a question is
    given up."""

    def terminated(*arguments: str, stdin: bytes = b"", asks: bool = False) -> str:
        with subprocess.Popen(
            [*PROGRAM, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        ) as process:
            process.stdin.write(stdin)
            process.stdin.flush()
            assert (process.stderr if asks else process.stdout).read1()
            process.terminate()
            assert process.wait(60) == -signal.SIGTERM
            return process.stderr.read().decode()

    assert (
        terminated("produce", "ended", "-o", "jsonl", stdin=b"one\n")
        == "spillway: interrupted; 1 message stored\n"
    )
    assert terminated("consume", "ended") == ""
    assert '"acked_total": 1' in run("destination", "stats", "ended", "-o", "json")[1]
    assert "Traceback" not in terminated("destination", "delete", "ended", asks=True)


@pytest.mark.parametrize(
    "arguments",
    [
        ("dev", "--help"),
        pytest.param(("--version",), marks=pytest.mark.long),
        pytest.param(("config",), marks=pytest.mark.long),
        ("destination", "list", "-o", "json"),
    ],
)
@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_closed_pipe_ends_a_command_silently(
    run: Run, arguments: tuple[str, ...], unbuffered: str
) -> None:
    """As when `head` has read enough."""
    reads, writes = os.pipe()
    os.close(reads)
    done = subprocess.run(
        [*PROGRAM, *arguments],
        stdout=writes,
        stderr=subprocess.PIPE,
        env=os.environ | {"PYTHONUNBUFFERED": unbuffered},
        timeout=60,
        check=False,
    )
    os.close(writes)
    assert (done.returncode, done.stderr) == (1, b"")


def test_dev_ends_if_its_file_is_refused(tmp_path: Path) -> None:
    """It says why, and exits as for a wrong setting."""
    port, peer_port = free_ports(2)
    done = subprocess.run(
        [
            *PROGRAM,
            "dev",
            "--listen",
            f"127.0.0.1:{port}",
            "--peer-listen",
            f"127.0.0.1:{peer_port}",
            "--no-web",
            "--apply",
            str(tmp_path / "missing.toml"),
        ],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == 2 and "missing.toml: No such file" in done.stderr
