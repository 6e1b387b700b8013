"""Connections are used again when that is safe, and all destinations share them, over real
sockets."""

from __future__ import annotations

import asyncio
import errno
import resource
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, closing, contextmanager
from pathlib import Path

import pytest
import trustme
from spillway.dispatcher.http.resolved_target import ResolvedTarget
from spillway.dispatcher.http.result import Failure
from spillway.dispatcher.http.sender import Sender
from spillway.dispatcher.http1 import dial as tls
from spillway.dispatcher.http1 import timeouts
from spillway.dispatcher.http1.connection import OUTBOX_REQUESTS_MAX, Connection, End, Outbox
from spillway.dispatcher.http1.pool import (
    AGE_SECONDS_MAX,
    IDLE_SECONDS,
    IDLE_SECONDS_MAX,
    Connections,
    Pool,
    idle_seconds,
    raise_file_limit,
)
from spillway.dispatcher.http1.read_shares import Share, Shares
from spillway.dispatcher.http1.response import Response
from spillway.dispatcher.http1.url import Origin

from tests.unit.dispatcher.sending import (
    MESSAGE,
    FakeTransport,
    arrive,
    connecting,
    local,
    post,
    public,
    sending,
)

ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n"
WAIT_SECONDS_MAX = 20.0  # for something that must happen; a test that waits longer fails


class Receiver:
    """Speaks HTTP by hand. `answer` gets the connection's number, the request's number on that
    connection, and where to write."""

    def __init__(
        self, answer: Callable[[int, int, asyncio.StreamWriter], Awaitable[None]] | None = None
    ) -> None:
        self.answer = answer
        self.port = 0
        self.requests: list[tuple[int, int]] = []  # connection, request on it
        self.connections = 0
        self.open = 0
        self.changed = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = self.connections
        self.connections += 1
        self.open += 1
        request = 0
        try:
            while not writer.is_closing():
                head = (await reader.readuntil(b"\r\n\r\n")).lower()
                await reader.readexactly(
                    int(head.partition(b"content-length: ")[2].split(b"\r\n")[0])
                )
                self.requests.append((connection, request))
                self.changed.set()
                if self.answer is None:
                    writer.write(ANSWER)
                else:
                    await self.answer(connection, request, writer)
                request += 1
        except ConnectionError, asyncio.IncompleteReadError:
            pass
        finally:
            self.open -= 1
            self.changed.set()
            writer.close()

    async def until(self, condition: Callable[[], bool]) -> None:
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            while not condition():
                self.changed.clear()
                await self.changed.wait()

    def url(self, scheme: str = "http") -> str:
        return f"{scheme}://127.0.0.1:{self.port}/"


@asynccontextmanager
async def receiving(
    answer: Callable[[int, int, asyncio.StreamWriter], Awaitable[None]] | None = None,
    context: ssl.SSLContext | None = None,
) -> AsyncIterator[Receiver]:
    receiver = Receiver(answer)
    server = await asyncio.start_server(receiver.serve, "127.0.0.1", 0, ssl=context)
    receiver.port = server.sockets[0].getsockname()[1]
    try:
        yield receiver
    finally:
        server.close()
        async with asyncio.timeout(WAIT_SECONDS_MAX):
            await receiver.until(lambda: not receiver.open)


# Used again


@pytest.mark.parametrize(
    "last_words",
    [b"", b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\n\r\n"],
    ids=["silent", "408"],
)
async def test_reused_connection_that_was_closed(last_words: bytes) -> None:
    """If a receiver closes a reused connection when a request arrives, it gets the request again at
    once, over a new connection."""

    async def answer(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
        writer.write(last_words if request else ANSWER)
        if request:
            writer.close()

    async with receiving(answer) as receiver:
        with sending(local(receiver.url())) as sender:
            assert [(await sender.post(b"x", MESSAGE)).status for _ in range(3)] == [200] * 3
        assert receiver.requests == [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0)]


async def test_new_connection_that_was_closed() -> None:
    """A request without an answer over a new connection is not repeated, because the receiver did
    look at it."""

    async def answer(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
        if connection or request:
            writer.close()
        else:
            writer.write(ANSWER)

    async with receiving(answer) as receiver:
        with sending(local(receiver.url())) as sender:
            answers = [await sender.post(b"x", MESSAGE) for _ in range(3)]
        assert [answer.status for answer in answers] == [200, 0, 0]
        assert answers[1].failure is answers[2].failure is Failure.BROKEN
        assert receiver.requests == [(0, 0), (0, 1), (1, 0), (2, 0)]


@pytest.mark.parametrize(
    "answer",
    [
        b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n",
        b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 1\r\nContent-Length: 0\r\n\r\nx",
        b"HTTP/1.1 200 OK\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nx\r\n",
        b"HTTP/1.1 204 No Content\r\n\r\nHTTP/1.1 500 Smuggled\r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nKeep-Alive: timeout=0\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nContent-Length: 9999999\r\n\r\n" + bytes(999999),
    ],
    ids=[
        "close",
        "1.0",
        "two lengths",
        "length and chunks",
        "bad chunk",
        "two answers",
        "no idle time",
        "long body",
    ],
)
async def test_not_used_again(answer: bytes) -> None:
    """If it is in doubt where an answer ends, the next request gets another connection."""

    async def write(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
        writer.write(answer)

    async with receiving(write) as receiver:
        with sending(local(receiver.url())) as sender:
            assert [(await sender.post(b"x", MESSAGE)).status // 100 for _ in range(3)] == [2] * 3
        assert receiver.requests == [(0, 0), (1, 0), (2, 0)]


async def test_idle_and_old_connections() -> None:
    """Idle connections end before receivers forget them. Busy ones end, too, so that a name's new
    address is used."""
    now = 1000.0
    async with receiving() as receiver:
        with (
            connecting(clock=lambda: now) as connections,
            closing(Sender(local(receiver.url()), connections, "test")) as sender,
        ):
            await sender.post(b"", MESSAGE)
            now += IDLE_SECONDS - 0.1
            await sender.post(b"", MESSAGE)
            assert receiver.connections == 1
            now += IDLE_SECONDS + 0.1
            await sender.post(b"", MESSAGE)
            assert receiver.connections == 2
            for _ in range(AGE_SECONDS_MAX + 1):
                now += 1.0
                await sender.post(b"", MESSAGE)
            assert receiver.connections == 3


async def test_idle_connections_are_closed() -> None:
    """Idle connections are closed even if nothing is sent."""

    async def answer(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nKeep-Alive: timeout=1\r\n\r\n")

    async with receiving(answer) as receiver:
        with sending(local(receiver.url())) as sender:
            await sender.post(b"", MESSAGE)
            assert receiver.open == 1
            await receiver.until(lambda: not receiver.open)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        (None, IDLE_SECONDS),
        (b"timeout=5", 4.0),
        (b"max=100, timeout = 10", 8.0),
        (b"timeout=0", 0.0),
        (b"timeout=600", IDLE_SECONDS_MAX),
        (b"timeout=" + b"9" * 400, IDLE_SECONDS_MAX),
        (b"timeout=-1", IDLE_SECONDS),
        (b"timeout=\xb2", IDLE_SECONDS),
        (b"", IDLE_SECONDS),
    ],
)
def test_keep_alive(header: bytes | None, seconds: float) -> None:
    """A connection is closed before the time at which its receiver says that it will close it."""
    assert idle_seconds(header) == seconds


async def test_answer_before_the_request_is_sent() -> None:
    """An answer counts even if it came before the whole request was sent, and the next request gets
    another connection."""

    async def early(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n")
        await writer.drain()
        await gone.wait()
        writer.close()

    gone = asyncio.Event()
    server = await asyncio.start_server(early, "127.0.0.1", 0)
    with sending(
        local(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", timeout=60.0)
    ) as sender:
        assert [(await sender.post(bytes(32 << 20), MESSAGE)).status for _ in range(2)] == [413] * 2
    gone.set()
    server.close()
    await server.wait_closed()


def _idle(outbox: Outbox) -> tuple[Connection, FakeTransport]:
    transport = FakeTransport()
    clock = timeouts.Ticks()
    connection = Connection(
        Origin(False, "a", 80),
        0.0,
        outbox,
        clock,
        Share(Shares(clock), ("d", "url")),
        lambda one: None,
    )
    connection.connection_made(transport)
    connection.usable_until = 1.0
    return connection, transport


async def test_requests_of_a_moment_are_sent_together() -> None:
    """Requests of the same moment are sent a few at a time, and all of them once the loop has done
    what is due."""
    outbox = Outbox()
    idle = [_idle(outbox) for _ in range(OUTBOX_REQUESTS_MAX + 1)]
    tasks = [
        asyncio.create_task(c.exchange(b"head", b"%d" % i, Response(), 100))
        for i, (c, _) in enumerate(idle)
    ]
    seen: list[int] = []
    while not seen or seen[-1] <= OUTBOX_REQUESTS_MAX:
        await asyncio.sleep(0)
        seen.append(sum(bool(transport.written) for _, transport in idle))
        assert len(seen) < 5
    assert [transport.written for _, transport in idle] == [
        [b"head%d" % i] for i in range(len(idle))
    ]
    for connection, _ in idle:
        arrive(connection, ANSWER)
    assert await asyncio.gather(*tasks) == [End.COMPLETE] * len(idle)


async def test_what_comes_before_the_request_is_sent_is_no_answer() -> None:
    """An answer that comes before the request is sent does not count, so that no message counts as
    delivered that never left."""
    connection, transport = _idle(Outbox())
    response = Response()
    exchange = asyncio.ensure_future(connection.exchange(b"head", b"", response, 100))
    # After the exchange has begun, and before the outbox sends.
    asyncio.get_running_loop().call_soon(arrive, connection, ANSWER)
    await asyncio.sleep(0)
    assert transport.closed
    connection.connection_lost(None)
    assert await exchange is End.CLOSED
    assert not response.begun and transport.written == []


async def test_tls(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A receiver needs a certificate for the host that the URL names."""
    authority = trustme.CA()
    trusted = tmp_path / "trusted.pem"
    authority.cert_pem.write_to_path(trusted)
    monkeypatch.setenv("SSL_CERT_FILE", str(trusted))
    tls.tls_context.cache_clear()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    try:
        async with receiving(context=context) as receiver:
            with sending(local(receiver.url("https"))) as sender:
                assert [(await sender.post(b"x" * 100_000, MESSAGE)).status for _ in range(2)] == [
                    200
                ] * 2
            assert receiver.requests == [(0, 0), (0, 1)]
            answer = await post(local(receiver.url("https").replace("127.0.0.1", "localhost")))
            assert answer.failure is Failure.CONNECT and answer.detail.startswith(
                "bad certificate: "
            )
    finally:
        tls.tls_context.cache_clear()


# Shared by all destinations


async def hang(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
    """Never answers."""


@contextmanager
def many(count: int, target: ResolvedTarget, connections: Connections) -> Iterator[list[Sender]]:
    """Makes a sender for each of `count` destinations."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(closing(Sender(target, connections, "test"))) for _ in range(count)
        ]


async def test_hanging_destinations_leave_room() -> None:
    """However many requests to hanging destinations there are, others get connections at once."""
    async with receiving() as healthy, receiving(hang) as hanging:
        with (
            connecting(limit=90) as connections,
            many(3, local(hanging.url(), concurrency_max=90, timeout=60.0), connections) as stuck,
        ):
            tasks = [
                asyncio.create_task(sender.post(b"", MESSAGE))
                for sender in stuck
                for _ in range(90)
            ]
            await hanging.until(lambda: len(hanging.requests) >= 71)
            for _ in range(5):
                with closing(Sender(local(healthy.url()), connections, "test")) as sender:
                    answers = await asyncio.gather(*(sender.post(b"", MESSAGE) for _ in range(10)))
                assert [answer.status for answer in answers] == [200] * 10
            assert len(hanging.requests) == 45 + 23 + 3, (
                "half, then all but the last quarter, then an eighth of what is left"
            )
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert repr(connections).startswith("<Connections: 0 in use")


async def test_who_waits_gets_a_connection() -> None:
    """With fewer connections than destinations, each destination has its turn."""
    async with receiving() as receiver:
        with (
            connecting(limit=2) as connections,
            many(20, local(receiver.url()), connections) as senders,
        ):
            answers = await asyncio.gather(
                *(sender.post(b"", MESSAGE) for sender in senders for _ in range(5))
            )
        assert [answer.status for answer in answers] == [200] * 100


@pytest.mark.interpreted
async def test_admitting_does_not_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """When a request ends, only a few pools are looked at, however many wait."""
    with connecting(limit=16_384) as connections:
        pools = [Pool(1) for _ in range(2000)]
        for pool in pools:
            await connections.enter(pool)
        waiting = [asyncio.create_task(connections.enter(pool)) for pool in pools]
        await asyncio.sleep(0)
        asked: list[Pool] = []
        may_enter = connections._may_enter
        monkeypatch.setattr(
            connections, "_may_enter", lambda pool: asked.append(pool) or may_enter(pool)
        )
        for pool in reversed(pools):
            connections.leave(pool)
        await asyncio.gather(*waiting)
        assert len(asked) <= 2 * len(pools)


async def test_unused_connections_make_room() -> None:
    """There are never more connections than allowed. The one unused longest is closed for a new
    one."""
    async with receiving() as receiver:
        with (
            connecting(limit=3) as connections,
            many(4, local(receiver.url()), connections) as senders,
        ):
            for at in (0, 1, 2, 0, 3, 0, 2, 1):
                assert (await senders[at].post(b"", MESSAGE)).status == 200
                await receiver.until(lambda: receiver.open <= 3)
            assert receiver.requests == [
                (0, 0),
                (1, 0),
                (2, 0),
                (0, 1),
                (3, 0),
                (0, 2),
                (2, 1),
                (4, 0),
            ]


async def test_connections_belong_to_their_destination() -> None:
    """A destination that may not use private addresses gets no connection from another one that
    may, even to the same address."""
    async with receiving() as receiver:
        with (
            connecting() as connections,
            closing(Sender(local(receiver.url()), connections, "test")) as allowed,
        ):
            other = Sender(public(receiver.url()), connections, "test")
            assert (await allowed.post(b"", MESSAGE)).status == 200
            assert (await other.post(b"", MESSAGE)).failure is Failure.FORBIDDEN
            assert (await allowed.post(b"", MESSAGE)).status == 200
        assert receiver.connections == 1


async def test_closed_sender_finishes() -> None:
    """A sender that is closed finishes its request, and keeps no connection."""
    release = asyncio.Event()

    async def answer(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
        await release.wait()
        writer.write(ANSWER)

    async with receiving(answer) as receiver:
        with sending(local(receiver.url())) as sender:
            posting = asyncio.create_task(sender.post(b"", MESSAGE))
            await receiver.until(lambda: bool(receiver.requests))
            sender.close()
            release.set()
            assert (await posting).status == 200
            await receiver.until(lambda: not receiver.open)


# Time


async def test_own_delay_is_no_timeout() -> None:
    """An answer that came in time counts, even if this process looks at it long after the
    timeout."""
    asked, busy, answered = threading.Event(), threading.Event(), threading.Event()

    def receive(server: socket.socket) -> None:
        connection, _ = server.accept()
        with connection:
            connection.recv(65536)
            asked.set()
            assert busy.wait(WAIT_SECONDS_MAX)
            connection.sendall(ANSWER)
            answered.set()

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor(1) as thread:
        received = thread.submit(receive, server)
        with sending(local(f"http://127.0.0.1:{server.getsockname()[1]}/", timeout=1.0)) as sender:
            posting = asyncio.create_task(sender.post(b"", MESSAGE))
            while not asked.is_set():
                await asyncio.sleep(0)
            busy.set()
            assert answered.wait(WAIT_SECONDS_MAX)
            time.sleep(2.0)
            assert (await posting).status == 200
        received.result()


async def test_own_delay_while_connecting() -> None:
    """A receiver does not count as down if this process was too busy to connect."""
    async with receiving() as receiver:
        assert (
            await post(
                local(receiver.url(), timeout=0.5), check=lambda address, port: time.sleep(1.0)
            )
        ).status == 200


class _Waiter:
    expired = False

    def expire(self) -> None:
        self.expired = True


@pytest.mark.parametrize(
    ("turns", "expires_at"),
    [([0.4] * 9, 6), ([1.5] * 9, 3), ([60.0] + [0.4] * 9, 7), ([60.0] * 9, 2)],
    ids=["slow", "very slow", "stopped", "stopped twice"],
)
async def test_limits_are_seconds(turns: list[float], expires_at: int) -> None:
    """However slow the event loop is, a limit ends one look at the sockets after its seconds. Only
    a single stall does not count."""
    now = 0.0
    clock, waiter = timeouts.Ticks(lambda: now), _Waiter()
    clock.watch(clock.after(2.0), waiter)
    expired = []
    for seconds in turns:
        now += seconds
        clock.tick()
        expired.append(waiter.expired)
    assert expired.index(True) == expires_at


async def test_the_lag_is_how_late_ticks_come() -> None:
    now = 0.0
    clock = timeouts.Ticks(lambda: now)
    clock.watch(clock.after(100.0), _Waiter())
    for late in (0.0, 0.08, 0.0):
        for _ in range(40):
            now += timeouts.TICK_SECONDS + late
            clock.tick()
        assert clock.lag == pytest.approx(late, abs=0.001)


async def test_timeout() -> None:
    """A silent receiver is waited for as long as the target says. If one has sent its status by
    then, that counts."""

    async def begin(connection: int, request: int, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nx")

    for answer, expected in ((hang, (0, Failure.TIMEOUT)), (begin, (200, None))):
        async with receiving(answer) as receiver:
            with sending(local(receiver.url(), timeout=0.2)) as sender:
                for _ in range(2):
                    got = await sender.post(b"", MESSAGE)
                    assert (got.status, got.failure) == expected
            assert receiver.requests == [(0, 0), (1, 0)]


async def test_own_lack() -> None:
    """A receiver does not count as down if this machine has no free file or port for a connection.
    It tries again soon."""
    failures = [
        OSError(number, "none left") for number in (errno.EMFILE, errno.ENFILE, errno.EADDRNOTAVAIL)
    ]

    def check(address: str, port: int) -> None:
        if failures:
            raise failures.pop()

    async with receiving() as receiver:
        assert (await post(local(receiver.url()), check=check)).status == 200


def test_limit_of_files() -> None:
    """The limit of open files is raised as far as it goes, and some files are left for other
    uses."""
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, before[1]), before[1]))
        allowed = raise_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (before[1], before[1])
        assert 0 < allowed < before[1] or before[1] == resource.RLIM_INFINITY
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
