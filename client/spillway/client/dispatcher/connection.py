"""Sends requests over one connection to a receiver, one at a time, and reads their answers."""
from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum
from typing import cast

from spillway.client.dispatcher.endpoint import Origin
from spillway.client.dispatcher.response import Response
from spillway.client.dispatcher.ticks import Ticks

JOINED_BYTES_MAX = 64 << 10  # up to this size, copying a payload behind its headers costs less than a second write
TOGETHER_MAX = 8  # requests; with more, the receiver would wait while they are made


class End(Enum):
    """Tells why nothing more of an answer is waited for."""

    COMPLETE = "complete"  # or as much of it as is of interest
    CLOSED = "closed"
    LATE = "late"


class Outbox:
    """Sends the requests of all connections several at a time.

    The first one wakes the receiver, and those behind it find it awake, which saves both sides time. A request waits at most until the
    event loop has done what is due.
    """

    def __init__(self) -> None:
        self._waiting: list[tuple[Connection, Response, bytes]] = []

    def put(self, connection: Connection, response: Response, request: bytes) -> None:
        """Sends a request soon."""
        waiting = self._waiting
        waiting.append((connection, response, request))
        if len(waiting) == 1:
            asyncio.get_running_loop().call_soon(self.send)
        elif len(waiting) >= TOGETHER_MAX:
            self.send()

    def send(self) -> None:
        """Sends the requests that wait."""
        waiting, self._waiting = self._waiting, []
        for connection, response, request in waiting:
            connection.send(response, request)


class Connection(asyncio.Protocol):
    """A connection that is open, or about to be. It is the protocol of its transport."""

    __slots__ = ("_answered", "_lost", "_outbox", "_response", "_transport", "error", "made_at", "origin", "usable_until")

    def __init__(self, origin: Origin, made_at: float, outbox: Outbox, lost: Callable[[Connection], None]) -> None:
        """
        Args:
            origin: where it leads to.
            made_at: when it was made, by the clock of `Connections`.
            outbox: sends its requests.
            lost: called when it is closed, by whichever side.
        """
        self.origin = origin
        self.made_at = made_at
        self.usable_until = 0.0  # while it is idle, by the clock of `Connections`; 0: it was never used
        self.error: Exception | None = None  # why it was lost, if there was an error
        self._outbox = outbox
        self._lost = lost
        self._transport: asyncio.Transport | None = None
        self._response: Response | None = None  # takes the answer; None until the request is sent
        self._answered: asyncio.Future[End] | None = None

    @property
    def usable(self) -> bool:
        """Whether a request can be sent, as far as is known on this side."""
        return self._transport is not None and not self._transport.is_closing()

    async def exchange(self, head: bytes, payload: bytes, response: Response, ticks: Ticks, until: int) -> End:
        """Sends a request and fills `response`, until the tick `until`. Closes the connection afterwards if it is not fit for another
        request."""
        transport = self._transport
        assert transport is not None and self._answered is None, "one request at a time"
        answered = self._answered = asyncio.get_running_loop().create_future()

        if len(payload) > JOINED_BYTES_MAX:
            self.send(response, head)
            transport.write(payload)
        elif self.usable_until:
            self._outbox.put(self, response, head + payload)
        else:  # over a new connection at once: a server of another protocol may speak first, and is recognised by what it says
            self.send(response, head + payload)

        ticks.watch(until, self)
        end = None
        try:
            end = await answered
        finally:
            ticks.forget(until, self)
            self._answered = self._response = None
            # If the answer came before the whole request was sent, the rest must not be taken for the next request.
            if end is not End.COMPLETE or not response.reusable or transport.get_write_buffer_size():
                self.close()
        return end

    def send(self, response: Response, request: bytes) -> None:
        """Sends a request, and takes what comes from now on for its answer. Does nothing if the connection is closed by now. Only
        `exchange` and the outbox call it."""
        if self._answered is not None and self._transport is not None and not self._transport.is_closing():
            self._response = response
            self._transport.write(request)

    def close(self) -> None:
        """Closes it at once."""
        if self._transport is not None:
            self._transport.abort()  # `close` would wait until everything is sent

    def expire(self) -> None:
        """Waits no longer for the answer, because its time is up."""
        self._end(End.LATE)

    def _end(self, end: End) -> None:
        if self._answered is not None and not self._answered.done():
            self._answered.set_result(end)

    # Called by the event loop

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keeps the transport."""
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """Takes a part of the answer. What comes without a request, or after its answer, closes the connection."""
        if self._response is None:
            self.close()
        elif self._response.feed(data):
            self._response = None
            self._end(End.COMPLETE)

    def connection_lost(self, exc: Exception | None) -> None:
        """Notes that the connection is closed."""
        self._transport = None
        self.error = exc
        self._end(End.CLOSED)
        self._lost(self)
