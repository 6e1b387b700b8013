"""Runs the hub and the receivers that stories share, and names the part that each story owns."""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from threading import Event
from typing import Any, NamedTuple

from spillway.cli import main
from spillway.client.sync import Client

from tests.endpoints.changes import TENANT
from tests.endpoints.receivers import Receivers, receivers
from tests.hub import Hub, production_hub
from tests.waiting import SECONDS_MAX

SHELLS = 3


class PatientAdmin:
    """Gives each call of the Python client a timeout that a busy machine does not reach."""

    def __init__(self, client: Client) -> None:
        self._admin = client.admin

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return partial(getattr(self._admin, method), timeout=SECONDS_MAX)


class World(NamedTuple):
    hub: Hub
    admin: PatientAdmin
    receivers: Receivers
    # Commands need a main thread. These processes lend theirs, and import the program only once.
    shells: ProcessPoolExecutor
    stopping: Event  # ends all stories early

    def command(self, *words: str) -> tuple[int, str]:
        """Runs a command of the operator, and returns its exit code and all that it prints."""
        return self.shells.submit(_run_command, [*words, *self.hub.connection]).result()


def _run_command(words: list[str]) -> tuple[int, str]:
    out = io.TextIOWrapper(io.BytesIO(), write_through=True)
    with redirect_stdout(out), redirect_stderr(out):
        code = main.main(words)
    return code, out.buffer.getvalue().decode()


class Place(NamedTuple):
    """A story's own route and destination."""

    world: World
    route: str
    destination: str

    def target(self, endpoint: str) -> str:
        """Returns the name of an endpoint's subscription, such as "hooks#2"."""
        return self.destination + endpoint.removeprefix(TENANT)


@contextmanager
def running(directory: Path) -> Iterator[World]:
    with (
        receivers() as recorded,
        ProcessPoolExecutor(SHELLS, get_context("spawn")) as shells,
        production_hub(directory) as hub,
        Client(
            hub.node_address, tls_ca=str(hub.config / "ca.pem"), token=hub.token_of("operator")
        ) as client,
    ):
        # The dispatcher leaves a name that it cannot resolve to its proxy. With no attempts, it
        # asks no DNS server.
        proxy = {"SPILLWAY_EGRESS_PROXY": recorded.proxy_url, "RES_OPTIONS": "attempts:0"}
        hub.start("dispatcher", env=hub.environment | proxy)
        yield World(hub, PatientAdmin(client), recorded, shells, Event())
