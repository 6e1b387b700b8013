"""Answers over plain HTTP whether a dispatcher is alive and ready, for kubelet and other supervisors.

    GET /livez   200 while the event loop turns, even if the cluster or receivers fail: a restart would help neither.
    GET /readyz  200 while a node gives it leases and it is not stopping; else 503 and the reason.

A second server has `GET /status`: what the dispatcher is doing, as JSON. It listens on loopback, so only for users of this machine.
"""
from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Protocol

from aiohttp import web
from spillway.client.programs.servers import LIVE as LIVE  # programs of 0.4 import both from here
from spillway.client.programs.servers import READY as READY
from spillway.client.programs.servers import Probes


class Subject(Protocol):
    """What probes ask about: the `Dispatcher`."""

    @property
    def reachable(self) -> bool:
        """Whether a node can be reached that gives leases."""

    @property
    def stopping(self) -> bool:
        """Whether it was told to stop."""


class ProbeServer(Probes):
    """Answers the probes of one dispatcher."""

    def __init__(self, subject: Subject) -> None:
        super().__init__(lambda: "it stops" if subject.stopping else "" if subject.reachable else "no node gives it leases")


HOST = "127.0.0.1"
SHUTDOWN_SECONDS = 0.5  # for a client that does not read its response; aiohttp would wait for minutes
HOSTS = frozenset((HOST, "localhost", "[::1]"))  # that requests may name; another one comes from a web page's trick


@asynccontextmanager
async def status_server(status: Callable[[], dict[str, object]], port: int) -> AsyncIterator[int]:
    """Serves what `status` returns, and gives the port.

    Args:
        status: called for each request; returns what JSON can hold.
        port: to listen on; 0 takes a free one.

    Raises:
        OSError: the port is taken.
    """

    async def answer(request: web.Request) -> web.Response:
        if request.url.raw_host not in HOSTS:
            raise web.HTTPForbidden
        return web.json_response(status(), headers={"Cache-Control": "no-store"})

    application = web.Application()
    application.router.add_get("/status", answer)
    runner = web.AppRunner(application, access_log=None, handle_signals=False, shutdown_timeout=SHUTDOWN_SECONDS)
    await runner.setup()
    try:
        await web.TCPSite(runner, HOST, port).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()
