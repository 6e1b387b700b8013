"""Holds what the programs that run for ever, `spillway dispatch` and `spillway web`, need to start."""
from __future__ import annotations

import asyncio
import logging
from contextlib import AsyncExitStack

from spillway.contract.telemetry.scrape import PageServer

log = logging.getLogger("spillway")


def host_and_port(text: str) -> tuple[str, int]:
    """Takes host:port apart. Raises OSError, as for an address that cannot be listened at, if the text is something else."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise OSError(f"{text!r} is not host:port")
    return host.strip("[]"), int(port)


async def serve_pages(stack: AsyncExitStack, what: str, address: str, server: PageServer, path: str) -> None:
    """Serves pages until the stack is left. Raises OSError if it cannot listen at the address."""
    host, port = host_and_port(address)
    port = await server.start(host, port)
    stack.push_async_callback(server.stop)
    log.info("%s on http://%s:%d%s", what, f"[{host}]" if ":" in host else host, port, path)


def event_loop() -> asyncio.AbstractEventLoop:
    """Makes an event loop: uvloop's if that is installed, because it halves the cost of leases over gRPC."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop
