"""Serves what a dispatcher is doing as JSON: `GET /status` over HTTP, on loopback, so only for users of this machine."""
from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from aiohttp import web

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
