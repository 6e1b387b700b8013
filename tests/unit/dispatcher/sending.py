"""Makes senders with connections of their own, for tests, and a fake name server."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace

from spillway.client import HttpTarget
from spillway.dispatcher.http.resolved_target import ResolvedTarget
from spillway.dispatcher.http.result import Result
from spillway.dispatcher.http.sender import Sender
from spillway.dispatcher.http1.connection import Connection
from spillway.dispatcher.http1.dial import AddressCheck
from spillway.dispatcher.http1.pool import Connections
from spillway.dispatcher.http1.resolver import Address, LookUp, Resolver, look_up, numeric

MESSAGE = {"Spillway-Message-Id": "1-7", "Content-Type": "application/json", "X-Mine": "1"}


class Names:
    """A fake name server. Each look-up gets the next answer, and the last one is repeated for
    ever."""

    def __init__(self, *answers: Sequence[str]) -> None:
        self.answers = list(answers)
        self.lookups = 0

    def __call__(self, host: str, port: int) -> list[Address]:
        self.lookups += 1
        addresses = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
        return [found for address in addresses for found in numeric(address, port)]


class FakeTransport(asyncio.Transport):
    """Notes what is written, and sends nothing."""

    def __init__(self) -> None:
        super().__init__()
        self.written: list[bytes] = []
        self.closed = False
        self.reading = True

    def write(self, data: bytes) -> None:  # type: ignore[override]
        self.written.append(data)

    def is_closing(self) -> bool:
        return self.closed

    def abort(self) -> None:
        self.closed = True

    def get_write_buffer_size(self) -> int:
        return 0

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


def arrive(connection: Connection, data: bytes) -> None:
    """Gives a connection one read, as the event loop does."""
    connection.get_buffer(-1)[: len(data)] = data
    connection.buffer_updated(len(data))


def public(url: str, **more: object) -> ResolvedTarget:
    """Returns a target that only public addresses are allowed for."""
    return ResolvedTarget("d", replace(HttpTarget(url, 5.0, 4), **more))  # type: ignore[arg-type]


def local(url: str, **more: object) -> ResolvedTarget:
    """Returns a target that may be on this machine."""
    return public(url, allow_private_addresses=True, **more)


@contextmanager
def connecting(
    names: LookUp = look_up,
    limit: int = 100,
    clock: Callable[[], float] = time.monotonic,
    load: float = 1.0,
) -> Iterator[Connections]:
    """Makes connections for any number of senders, in a process that has this load."""
    with ThreadPoolExecutor(4) as threads:
        yield Connections(limit, Resolver(threads, names, clock), clock, load=lambda: load)


@contextmanager
def sending(
    target: ResolvedTarget,
    names: LookUp = look_up,
    check: AddressCheck | None = None,
    wall: Callable[[], float] = time.time,
) -> Iterator[Sender]:
    """Makes one sender."""
    with (
        connecting(names) as connections,
        closing(Sender(target, connections, "spillway/test", check, wall)) as sender,
    ):
        yield sender


async def post(
    target: ResolvedTarget,
    names: LookUp = look_up,
    check: AddressCheck | None = None,
    payload: bytes = b"payload",
    headers: dict[str, str] | None = None,
) -> Result:
    """Sends one message, and returns what comes of it."""
    with sending(target, names, check) as sender:
        return await sender.post(payload, MESSAGE if headers is None else headers)
