"""Names are looked up so that a slow or failing name server does not make endpoints look dead."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest
from spillway.dispatcher.http1 import resolver
from spillway.dispatcher.http1.read_shares import Receiver
from spillway.dispatcher.http1.resolver import (
    FRESH_SECONDS,
    REMEMBERED_SECONDS_MAX,
    Address,
    Resolver,
    numeric,
)
from spillway.dispatcher.http1.timeouts import Ticks

from tests.waiting import until

WAIT_SECONDS_MAX = 20.0
RECEIVER = Receiver("d", "http://host.example/")


class NameServer:
    """Answers with `address` or `error`, once `open` is set."""

    def __init__(self) -> None:
        self.address = "192.0.2.1"
        self.error: Exception | None = None
        self.open = threading.Event()
        self.open.set()
        self.asked = 0

    def __call__(self, host: str, port: int) -> list[Address]:
        self.asked += 1
        assert self.open.wait(WAIT_SECONDS_MAX)
        if self.error is not None:
            raise self.error
        return list(numeric(self.address, port))


class World:
    """A resolver with a clock that tests set."""

    def __init__(self, threads: ThreadPoolExecutor) -> None:
        self.now = 1000.0
        self.server = NameServer()
        self._resolver = Resolver(threads, self.server, lambda: self.now)
        self._ticks = Ticks()

    async def where(self) -> str:
        return (await self._resolver.resolve("host.example", 80, self._ticks, RECEIVER))[0].host


@pytest.fixture
def world() -> Iterator[World]:
    with ThreadPoolExecutor(2) as threads:
        world = World(threads)
        yield world
        world.server.open.set()


async def test_remembered(world: World) -> None:
    """An address is looked up again after some seconds, once for everybody who waits."""
    assert await asyncio.gather(*(world.where() for _ in range(5))) == ["192.0.2.1"] * 5
    world.server.address = "192.0.2.2"
    assert await world.where() == "192.0.2.1" and world.server.asked == 1
    world.now += FRESH_SECONDS + 1
    assert await asyncio.gather(*(world.where() for _ in range(5))) == ["192.0.2.2"] * 5
    assert world.server.asked == 2


async def test_slow(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """While a new look-up is slow, the last address is used. The look-up goes on, and its result is
    used when it is there."""
    monkeypatch.setattr(resolver, "PATIENCE_SECONDS", 0.01)
    await world.where()
    world.now += FRESH_SECONDS + 1
    world.server.open.clear()
    world.server.address = "192.0.2.2"
    assert [await world.where() for _ in range(3)] == ["192.0.2.1"] * 3
    world.now += FRESH_SECONDS + 1
    assert await world.where() == "192.0.2.1" and world.server.asked == 2, (
        "nobody asks twice at a time"
    )
    world.server.open.set()

    async def renewed():
        return await world.where() == "192.0.2.2"

    await until(renewed)


@pytest.mark.parametrize(
    "error", [socket.gaierror(socket.EAI_AGAIN, "try again"), OSError("no name server")]
)
async def test_failing(world: World, error: Exception) -> None:
    """While look-ups fail, the last address is used for an hour. After that, there is an error."""
    await world.where()
    world.server.error = error
    for _ in range(3):
        world.now += FRESH_SECONDS + 1
        assert await world.where() == "192.0.2.1"
    world.now += REMEMBERED_SECONDS_MAX
    with pytest.raises(type(error)):
        await world.where()
    world.server.error = None
    assert await world.where() == "192.0.2.1"


async def test_silent(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first look-up of a name has a time limit. If it ends later, its result is used by the
    next request."""
    monkeypatch.setattr(resolver, "LOOKUP_SECONDS_MAX", 0.01)
    world.server.open.clear()
    with pytest.raises(socket.gaierror, match="does not respond"):
        await world.where()
    monkeypatch.undo()
    world.server.open.set()
    assert await world.where() == "192.0.2.1" and world.server.asked == 1


async def test_gone(world: World) -> None:
    """The address of a name that no longer exists is not used, because it may belong to somebody
    else by now."""
    await world.where()
    world.server.error = socket.gaierror(socket.EAI_NONAME, "unknown")
    world.now += FRESH_SECONDS + 1
    with pytest.raises(socket.gaierror):
        await world.where()


async def test_all_addresses_are_used() -> None:
    """Connections are spread over all addresses of a name."""
    with ThreadPoolExecutor(1) as threads:
        names = Resolver(
            threads, lambda host, port: [*numeric("192.0.2.1", port), *numeric("192.0.2.2", port)]
        )
        first = {
            (await names.resolve("host.example", 80, Ticks(), RECEIVER))[0].host for _ in range(4)
        }
    assert first == {"192.0.2.1", "192.0.2.2"}


@pytest.mark.parametrize("hanging", ["one receiver", "one destination", "slow before"])
async def test_hanging_names_leave_threads(hanging: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """More names hang than there are threads, and another receiver's name is looked up all the
    same."""
    monkeypatch.setattr(resolver, "DESTINATION_THREADS_MAX", 4)
    monkeypatch.setattr(resolver, "SLOW_THREADS_MAX", 2)
    server, ticks, now = NameServer(), Ticks(), 0.0
    server.error = socket.gaierror(socket.EAI_AGAIN, "try again")

    def look_up(host: str, port: int) -> list[Address]:
        nonlocal now
        if host == "host.example":
            return list(numeric("192.0.2.1", port))
        now += 5.0
        return server(host, port)

    def ask() -> asyncio.Future[list[object]]:
        receivers = [
            Receiver(
                "e" if hanging == "one destination" else "d",
                "" if hanging == "one receiver" else str(i),
            )
            for i in range(20)
        ]
        return asyncio.gather(
            *(names.resolve(f"n{i}.example", 80, ticks, one) for i, one in enumerate(receivers)),
            return_exceptions=True,
        )

    with ThreadPoolExecutor(5) as threads:
        names = Resolver(threads, look_up, lambda: now)
        if hanging == "slow before":
            await ask()
        server.open.clear()
        asked = ask()
        await asyncio.sleep(0)
        try:
            assert await names.resolve("host.example", 80, ticks, RECEIVER)
        finally:
            server.open.set()
        assert await asked == [server.error] * 20


async def test_a_look_up_that_is_done_before_anybody_waits_for_it(world, monkeypatch) -> None:
    """Python 3.14 returns a finished future if the thread was quick."""
    loop = asyncio.get_running_loop()

    def run_at_once(executor, function, *arguments):
        done = loop.create_future()
        done.set_result(function(*arguments))
        return done

    monkeypatch.setattr(loop, "run_in_executor", run_at_once)
    assert await world.where() == "192.0.2.1"
