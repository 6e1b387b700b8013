"""A minimal HTTP server for Prometheus' scrapes (`GET /metrics`) and Kubernetes' health probes.

`PageServer` maps paths to functions. It reads only the head of a request, sends one response for
each connection, and serves a few connections at a time. `ScrapeServer` adds the page of metrics,
which it can filter by the caller's credentials.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import NamedTuple

from spillway.primitives.bounded_map import BoundedMap
from spillway.primitives.cancelling import cancel_all
from spillway.system.listening import bound_host
from spillway.system.telemetry.metrics import OPEN_METRICS, TEXT, Family, render

# The logger keeps its released name, because log filters refer to it.
log = logging.getLogger("spillway.contract.telemetry.scrape")

PATH = "/metrics"
# The most requests that are served at a time.
CONNECTIONS_MAX = 16
# The most connections that have sent no request yet. Beyond that the oldest is closed, so that idle
# connections cannot keep a probe out.
SILENT_MAX = 32
HEAD_BYTES_MAX = 8 << 10
HEAD_SECONDS = 5.0
RESPONSE_SECONDS = 30.0  # for the client to read the response
Collect = Callable[[], Awaitable[list[Family]]]
Seen = Callable[["Fields"], Awaitable[Callable[[Family], Family] | None]]


class Answer(NamedTuple):
    """The HTTP response of a page."""

    body: bytes
    status: str = "200 OK"
    kind: str = "text/plain; charset=utf-8"


Fields = Mapping[str, str]  # the headers of a request, by their names in lower case
Page = Callable[[Fields], Awaitable[Answer]]


class PageServer:
    """Serves a few pages, each by its path."""

    def __init__(self, pages: dict[str, Page]) -> None:
        self._pages = pages
        self._serving: set[asyncio.Task[None]] = set()
        self._awaiting_request: BoundedMap[asyncio.StreamWriter, None] = BoundedMap(
            SILENT_MAX, evicted=lambda oldest, _: oldest.close()
        )
        self._responding = 0
        self._server: asyncio.Server | None = None

    async def start(self, host: str, port: int) -> int:
        """Starts listening, and returns the port. If `port` is 0, that is a free one. Raises
        OSError."""
        self._server = await asyncio.start_server(
            self._accept, bound_host(host, port), port, limit=HEAD_BYTES_MAX
        )
        return int(self._server.sockets[0].getsockname()[1])

    async def stop(self) -> None:
        """Stops listening, and closes all connections."""
        if self._server is not None:
            self._server.close()
        await cancel_all(self._serving)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._awaiting_request[writer] = None
        task = asyncio.get_running_loop().create_task(self._serve(reader, writer))
        self._serving.add(task)
        task.add_done_callback(self._serving.discard)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            try:
                async with asyncio.timeout(HEAD_SECONDS):
                    head = await reader.readuntil(b"\r\n\r\n")
            except TimeoutError, asyncio.IncompleteReadError, asyncio.LimitOverrunError:
                await self._respond(
                    writer,
                    Answer(
                        b"the head of a request did not come, or is too long\n", "400 Bad Request"
                    ),
                )
                return
            finally:
                self._awaiting_request.pop(writer, None)
            if self._responding >= CONNECTIONS_MAX:
                await self._respond(
                    writer, Answer(b"too many requests at a time\n", "503 Service Unavailable")
                )
                return
            self._responding += 1
            try:
                await self._handle(head, writer)
            finally:
                self._responding -= 1
        except OSError, TimeoutError:
            pass  # the client hung up, or does not read
        except Exception:
            log.exception("a request failed")
        finally:
            writer.close()

    async def _handle(self, head: bytes, writer: asyncio.StreamWriter) -> None:
        request, *lines = head.decode("latin-1").split("\r\n")
        method, _, rest = request.partition(" ")
        page = self._pages.get(rest.partition(" ")[0].partition("?")[0])
        if page is None:
            await self._respond(
                writer,
                Answer(
                    f"not found; this port serves only {' and '.join(self._pages)}\n".encode(),
                    "404 Not Found",
                ),
            )
        elif method != "GET":
            await self._respond(
                writer, Answer(b"GET only\n", "405 Method Not Allowed"), "Allow: GET\r\n"
            )
        else:
            parts = [line.partition(":") for line in lines]
            await self._respond(
                writer, await page({name.lower(): value.strip() for name, _, value in parts})
            )

    @staticmethod
    async def _respond(writer: asyncio.StreamWriter, response: Answer, more: str = "") -> None:
        if writer.is_closing():
            return
        head = (
            f"HTTP/1.1 {response.status}\r\nContent-Type: {response.kind}\r\nContent-Length: "
            f"{len(response.body)}\r\nCache-Control: no-store\r\n{more}Connection: close\r\n\r\n"
        )
        writer.write(head.encode() + response.body)
        async with asyncio.timeout(RESPONSE_SECONDS):
            await writer.drain()


class ScrapeServer(PageServer):
    """Serves metrics, which it collects anew for each request, one request at a time."""

    def __init__(
        self,
        collect: Collect,
        seen: Seen | None = None,
        more: Callable[[Fields], Awaitable[list[Mapping[str, str]]]] | None = None,
    ) -> None:
        """`seen` gets the headers of a request. It returns what reduces each family to the part
        that the client may see, or None if the client may see everything. It raises PermissionError
        if the client may see nothing. `more`: see `render`."""
        super().__init__({PATH: self._metrics})
        self._collect = collect
        self._seen = seen
        self._more = more
        self._lock = asyncio.Lock()
        self.scrapes = 0

    async def _metrics(self, fields: Fields) -> Answer:
        open_metrics = "application/openmetrics-text" in fields.get("accept", "")
        try:
            seen = None if self._seen is None else await self._seen(fields)
        except PermissionError as error:
            return Answer(f"{error}\n".encode(), "401 Unauthorized")
        async with self._lock:
            more = [] if self._more is None else await self._more(fields)
            families = await self._collect()
            body = render(families if seen is None else map(seen, families), open_metrics, more)
            self.scrapes += 1
        return Answer(body, kind=OPEN_METRICS if open_metrics else TEXT)
