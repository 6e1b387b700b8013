"""Runs an HTTP server inside the test's process. It keeps what it gets, and answers as the test
says."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from aiohttp import web
from aiohttp.test_utils import TestServer

SECONDS_MAX = 60.0  # limit for everything that must happen; a test that reaches it fails


class Receiver:
    """An HTTP server. `answer` decides what it answers; by default, success."""

    def __init__(self, host: str = "127.0.0.1", port: int | None = None) -> None:
        self.requests: list[tuple[str, dict[str, str]]] = []
        self.answer: Callable[[str, dict[str, str]], Awaitable[web.Response | None]] | None = None
        self.came = asyncio.Event()
        application = web.Application()
        application.router.add_post("/", self._handle)
        self.server = TestServer(application, host=host, port=port)

    async def _handle(self, request: web.Request) -> web.Response:
        body, headers = (await request.read()).decode(), dict(request.headers)
        self.requests.append((body, headers))
        self.came.set()
        response = None if self.answer is None else await self.answer(body, headers)
        return web.Response(status=204) if response is None else response

    def bodies(self, tenant: str) -> list[str]:
        return [body for body, headers in self.requests if headers["Spillway-Tenant"] == tenant]

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(SECONDS_MAX):
            while not condition():
                self.came.clear()
                await self.came.wait()
