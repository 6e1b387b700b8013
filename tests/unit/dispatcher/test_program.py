"""`spillway dispatch` reads its options, and destinations through the client library."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from spillway.client import Destination, HttpTarget
from spillway.client.programs.connecting import from_arguments
from spillway.client.programs.contexts import Contexts, default_path
from spillway.client.programs.exit_codes import EXIT_USAGE
from spillway.dispatcher import main
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.ports import Target
from spillway.dispatcher.program import parser

from tests.golden import golden

SECRET = "whsec_" + "QUFB" * 8


class FakeAdmin:
    """Shows destinations as a broker does: without secrets in lists."""

    def __init__(self) -> None:
        self.stored = {
            "consumed": Destination("consumed", etag="1"),
            "plain": Destination("plain", http=HttpTarget("http://a/"), etag="2"),
            "full": Destination(
                "full",
                http=HttpTarget("https://b/", 1.5, 3, {"X-B": "2", "X-A": "1"}, (SECRET,), True, 2),
                etag="3",
            ),
        }

    async def list_destinations(self) -> AsyncIterator[Destination]:
        for found in list(self.stored.values()):
            yield (
                found
                if found.http is None
                else replace(found, http=replace(found.http, signing_secrets=()))
            )

    async def get_destinations(
        self, names: Sequence[str], revision_min: int, timeout: float
    ) -> dict[str, Destination]:
        return {name: self.stored[name] for name in names if name in self.stored}


class FakeConsumer:
    def __init__(self, log: list[object]) -> None:
        self.log = log

    async def __aenter__(self) -> FakeConsumer:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.log.append("closed")

    def runs(self) -> str:
        return "runs"


class FakeClient:
    def __init__(self) -> None:
        self.admin = FakeAdmin()
        self.log: list[object] = []

    def consumer(self, destinations: list[str], **options: Any) -> FakeConsumer:
        self.log.append((destinations, options))
        return FakeConsumer(self.log)


def connected() -> tuple[FakeAdmin, ClientBroker]:
    client = FakeClient()
    return client.admin, ClientBroker(client)  # type: ignore[arg-type]


async def test_target() -> None:
    """A destination is read with its secrets, which lists leave out. What its target does not say
    has the documented defaults."""
    _, broker = connected()
    assert await broker.target("plain") == ("2", Target("plain", HttpTarget("http://a/")))
    plain = Target("plain", HttpTarget("http://a/"))
    assert (plain.timeout, plain.concurrency_max) == (10.0, 16)
    assert await broker.target("full") == (
        "3",
        Target(
            "full", HttpTarget("https://b/", 1.5, 3, {"X-A": "1", "X-B": "2"}, (SECRET,), True, 2)
        ),
    )
    assert await broker.target("consumed") == ("1", None)
    assert await broker.target("gone") == ("", None)


async def test_destinations() -> None:
    """Destinations with a URL are listed, with their etags."""
    _, broker = connected()
    assert await broker.destinations() == {"plain": "2", "full": "3"}


def test_nothing_secret_in_repr() -> None:
    """The `repr` of a target shows no secret, because errors and logs may have it."""
    http = HttpTarget("https://user:password@b/", headers={"X": "token"}, signing_secrets=(SECRET,))
    target = Target("d", http)
    assert not [word for word in ("password", "token", SECRET) if word in repr(target)]
    assert not [word for word in ("token", SECRET) if word in repr(http)]


async def test_consume() -> None:
    """A fallback consumer has credit for as many messages as there are slots, and is closed
    afterwards."""
    client = FakeClient()
    broker = ClientBroker(client, "d1")  # type: ignore[arg-type]
    async with broker.consume("crm", 10, 40.0) as runs:
        assert runs == "runs"
    assert client.log == [
        (
            ["crm"],
            {
                "name": "d1",
                "credit_messages": 10,
                "credit_bytes": 4 << 20,
                "run_messages_max": 1,
                "lease_seconds": 40.0,
                "endpoints": True,
                "isolates": False,
            },
        ),
        "closed",
    ]


def test_flags(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Without options, the dispatcher uses a node on this machine. The address may also come from a
    variable, or a context."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("SPILLWAY_ADDRESS", raising=False)
    options = parser().parse_args([])
    assert (from_arguments(options).address, options.destination, options.grace_seconds) == (
        ("127.0.0.1:7070",),
        [],
        15.0,
    )
    monkeypatch.setenv("SPILLWAY_ADDRESS", "a:1,b:2")
    options = parser().parse_args(["--destination", "crm.*", "--destination", "x"])
    assert (from_arguments(options).address, options.destination) == (
        ("a:1", "b:2"),
        ["crm.*", "x"],
    )
    assert from_arguments(
        parser().parse_args(["--address", "c:3,d:4", "--address", "e:5"])
    ).address == ("c:3", "d:4", "e:5")
    assert main(["--context", "nowhere"]) == EXIT_USAGE
    Contexts(default_path(os.environ)).add("prod", {"address": ["p:1"]})
    assert from_arguments(parser().parse_args(["--context", "prod"])).address == ("p:1",)


def test_useless_connection(caplog: pytest.LogCaptureFixture) -> None:
    """Options that do not go together end the program with EXIT_USAGE and the reason."""
    assert main(["--address", "node", "--tls-cert", "a.pem"]) == EXIT_USAGE
    assert "tls_key" in caplog.text


def test_status_port_taken(caplog: pytest.LogCaptureFixture) -> None:
    """If the status cannot be served, the program ends before it delivers anything."""
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        assert main(["--address", f"127.0.0.1:{port}", "--status-port", str(port)]) == EXIT_USAGE
    golden(caplog.text, f"cannot serve .* port {port}", hide=str(port))
