"""Closes connections on which the head of a request does not arrive. aiohttp would wait as long as it keeps an idle one."""
from __future__ import annotations

import asyncio
import math
import time

from aiohttp import web
from aiohttp.typedefs import Handler

HEAD_SECONDS = 10.0  # from the first byte of a head to its last
FIRST_BYTE_SECONDS = 60.0  # proxies and browsers connect before they have a request
KEEPALIVE_SECONDS = 620.0  # longer than load balancers keep a connection
LOOK_SECONDS = 1.0  # one look at all connections is cheaper than a timer for each request


class Connection(web.RequestHandler):
    """Knows by when the next head must be whole."""

    def __init__(self, server: web.Server) -> None:
        super().__init__(server, loop=asyncio.get_running_loop(), keepalive_timeout=KEEPALIVE_SECONDS, auto_decompress=False,
                         access_log=None)  # type: ignore[arg-type]  # aiohttp documents None
        self.head_due = time.monotonic() + FIRST_BYTE_SECONDS
        self.serving = False

    def data_received(self, data: bytes) -> None:
        """See asyncio.Protocol."""
        if data and not self.serving:
            self.head_due = min(self.head_due, time.monotonic() + HEAD_SECONDS)
        super().data_received(data)


@web.middleware
async def note_head(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Tells a connection that its head has arrived."""
    connection = request.protocol
    assert isinstance(connection, Connection)
    connection.head_due, connection.serving = math.inf, True
    try:
        return await handler(request)
    finally:
        if request.content.is_eof():
            connection.serving = False
        else:  # the rest of a refused body is no head
            request.content.on_eof(lambda: setattr(connection, "serving", False))


async def close_late(server: web.Server) -> None:
    """Closes the connections whose head is overdue, for ever."""
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        now = time.monotonic()
        for connection in server.connections:
            if isinstance(connection, Connection) and connection.head_due < now:
                connection.force_close()
