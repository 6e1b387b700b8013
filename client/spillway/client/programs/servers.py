"""Serves the liveness and readiness probes of long-running programs such as `spillway dispatch`.

It also starts their other small HTTP servers, such as that for metrics.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import AsyncExitStack

from spillway.client.errors import InvalidArgument
from spillway.system.telemetry.scrape import Answer, Fields, PageServer

log = logging.getLogger("spillway")

LIVE, READY = "/livez", "/readyz"


class Probes(PageServer):
    """Answers LIVE while the event loop turns, and READY while `unready` returns no reason."""

    def __init__(self, unready: Callable[[], str]) -> None:
        super().__init__({LIVE: self._live, READY: self._ready})
        self._unready = unready

    async def _live(self, fields: Fields) -> Answer:
        return Answer(b"alive\n")

    async def _ready(self, fields: Fields) -> Answer:
        why = self._unready()
        return (
            Answer(f"not ready: {why}\n".encode(), "503 Service Unavailable")
            if why
            else Answer(b"ready\n")
        )


def host_and_port(text: str) -> tuple[str, int]:
    """Takes host:port apart. Raises OSError, as for an address that cannot be listened at, if the
    text is something else."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not (port.isascii() and port.isdigit()) or int(port) > 65535:
        raise OSError(f"{text!r} is not host:port")
    return host.strip("[]"), int(port)


async def serve_pages(
    stack: AsyncExitStack, what: str, address: str, server: PageServer, path: str
) -> None:
    """Serves pages until the stack is left. Raises OSError if it cannot listen at the address."""
    host, port = host_and_port(address)
    port = await server.start(host, port)
    stack.push_async_callback(server.stop)
    log.info("%s on http://%s:%d%s", what, f"[{host}]" if ":" in host else host, port, path)


async def serve_probes(
    stack: AsyncExitStack, option: str, address: str, unready: Callable[[], str]
) -> None:
    """Serves the health checks until the stack is left, unless the address is empty. Raises
    InvalidArgument, which names the `option`."""
    try:
        if address:
            await serve_pages(stack, "probes", address, Probes(unready), READY)
    except OSError as error:
        raise cannot_listen(option, error) from None


def cannot_listen(option: str, error: OSError) -> InvalidArgument:
    """Returns the error for an option whose address cannot be used."""
    return InvalidArgument(option, f"cannot listen on this address: {error.strerror or error}")
