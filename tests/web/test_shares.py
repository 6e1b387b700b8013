"""Tests that no caller takes the memory or the time of `spillway web` from the others. No node is
needed."""

from __future__ import annotations

import asyncio
import gzip
import json
import random
import tracemalloc
import zlib
from contextlib import asynccontextmanager, suppress
from functools import partial
from unittest.mock import Mock

import pytest
from aiohttp import ClientSession, StreamReader, web
from aiohttp.test_utils import make_mocked_request
from spillway.v1.message_pb2 import ERROR_CODE_RESOURCE_EXHAUSTED
from spillway.v1.simple_service_pb2 import SendRequest, SendResponse
from spillway.web.api import coalescing
from spillway.web.application import application
from spillway.web.errors import Refusal
from spillway.web.guards import bodies, connections, parse_time, unverified
from spillway.web.guards.decompress import GZIP_MEMBERS_MAX, unpacked
from spillway.web.guards.parse_time import UNVERIFIED, ParseTime
from spillway.web.incoming import holding
from spillway.web.incoming.hook_file import Hook
from spillway.web.nodes import Node

from tests.web.test_incoming import BODY, SECRET, signed


class FakeNodes:
    """Takes every token but "" and "wrong". The Send calls of the token "limited" wait."""

    def __init__(self):
        self.node, self.trouble = Node("", None), ""
        self.waiting, self.go_on = asyncio.Event(), asyncio.Event()
        self.too_fast = 0  # so many Send calls are refused as admission does it

    async def call(self, method, request, token, seconds=0, at=None):
        if token in ("", "wrong"):
            raise Refusal("UNAUTHENTICATED", "the token is not valid")
        if method != "SimpleService/Send":
            return b""
        if token == "limited":
            self.waiting.set()
            await self.go_on.wait()
        response = SendResponse(receipts=[{} for _ in SendRequest.FromString(request).records])
        if self.too_fast:
            self.too_fast -= 1
            response.errors.add(code=ERROR_CODE_RESOURCE_EXHAUSTED, field="records[0]")
        return response.SerializeToString()


class Served:
    def __init__(self, nodes, port, session):
        self.nodes, self.port, self.session, self.writers = nodes, port, session, []

    async def post(self, path, body, token="good", headers=None):
        headers = ({"Authorization": f"Bearer {token}"} if token else {}) | (headers or {})
        async with self.session.post(
            f"http://127.0.0.1:{self.port}{path}", data=body, headers=headers
        ) as response:
            return response

    async def begin(self, start):
        """Sends the start of a request, and returns what the server says to it."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        self.writers.append(writer)
        writer.write(start)
        return reader


@asynccontextmanager
async def serving():
    hooks = {
        "signed": Hook(name="signed", destination="d", sender="github", secrets=[SECRET]),
        "keyed": Hook(name="keyed", destination="d", key_field="a.b"),
    }
    runner = web.AppRunner(
        application(nodes := FakeNodes(), hooks, lambda: "own", None), handler_cancellation=True
    )
    await runner.setup()
    listener = await asyncio.get_running_loop().create_server(
        connections.accepting(runner.server, None), "127.0.0.1", 0
    )
    closing = asyncio.create_task(connections.close_late(runner.server))
    async with ClientSession() as session, asyncio.timeout(60):
        served = Served(nodes, listener.sockets[0].getsockname()[1], session)
        try:
            yield served
        finally:
            for writer in served.writers:
                writer.close()
                with suppress(ConnectionError):
                    await writer.wait_closed()
            listener.close()
            closing.cancel()
            await runner.cleanup()


def upload(path, size, more=""):
    """Returns a request that lacks its last byte."""
    return (
        f"POST {path} HTTP/1.1\r\nHost: localhost\r\n{more}Content-Length: {size + 1}\r\n\r\n".encode()  # noqa: E501
        + bytes(size)
    )


async def test_a_customer_that_fills_its_share_of_the_memory_keeps_nobody_else_out(monkeypatch):
    def read(size, customer):
        content = StreamReader(Mock(), 1 << 20, loop=asyncio.get_running_loop())
        content.feed_data(bytes(size))
        content.feed_eof()
        return held.read(make_mocked_request("POST", "/", payload=content), customer)

    monkeypatch.setattr(bodies, "BODIES_BYTES_MAX", 800_000)
    held = bodies.Bodies(ParseTime())
    taken = [await read(100_000, ("token", tenant)) for tenant in "abcd"]
    for size, tenant in ((100, "a"), (50_000, "e")):
        with pytest.raises(Refusal, match="this token or tenant"):
            await read(size, ("token", tenant))
    assert await read(100, ("token", "e")) and await read(100_000, ("other", "a"))
    held.release(taken[0], ("token", "a"))
    assert await read(50_000, ("token", "a"))


async def test_calls_under_way_count_for_their_token_even_after_it_has_hung_up(monkeypatch):
    monkeypatch.setattr(coalescing, "HELD_BYTES_MAX", 800_000)
    async with serving() as served:
        send = partial(served.post, "/v1/send/d", bytes(60_000))
        first = asyncio.create_task(send("limited"))
        await served.nodes.waiting.wait()
        first.cancel()
        refused = await send("limited")
        assert (refused.status, refused.headers["Retry-After"], (await send()).status) == (
            429,
            "1",
            200,
        )
        served.nodes.go_on.set()
        assert (await send("limited")).status == 200


# parsed, this megabyte takes 40 of them.
NESTED = b"[" + (b"[" * 50 + b"]" * 50 + b",") * 9000 + b"[]]"
RECORD = b'{"records": [{"destination": "d", %b}]}'
SEGMENT = "/segment/d/t/v1/batch"


@pytest.mark.parametrize(
    ("path", "body", "status"),
    [
        ("/v1/receive", NESTED, 413),
        ("/v1/settle", b'{"handles": [%b""]}' % (b'"ab",' * 200_000), 413),
        ("/v1/admin/Explain", NESTED, 413),
        ("/v1/send", RECORD % b'"message": {}, "delay": %b' % NESTED, 400),
        ("/v1/send", RECORD % b'"message": {"json": %b}' % NESTED, 200),
        ("/v1/send", RECORD % b'"message": {"headers": {%b"":""}}' % (b'"":"",' * 500_000), 413),
        ("/v1/send", RECORD % b'"message": {}, "ttl": "%b"' % (b"1s" * 400_000), 400),
        (SEGMENT, b'{"batch": [{"userId": %b}]}' % NESTED, 200),
        (SEGMENT, b'{"batch": [%b{}]}' % (b"{}," * 500_000), 413),
        (SEGMENT, b'{"batch": [%b1]}' % (b"1," * 600_000), 413),
        (SEGMENT, b'{"batch": [{"a": [%bNaN]}]}' % (b'"ab",' * 300_000), 400),
        (SEGMENT, b'{"batch": [{"a": NaN, "b": %b}]}' % NESTED, 200),
        ("/hooks/keyed", b'{"a": {"b": %b}}' % NESTED, 200),
    ],
    ids=lambda value: str(value)[:30],
)
async def test_parsing_takes_little_more_memory_than_the_body(path, body, status):
    async with serving() as served:
        tracemalloc.start()
        try:
            assert (
                await served.post(
                    path, gzip.compress(body, 1), headers={"Content-Encoding": "gzip"}
                )
            ).status == status
            assert tracemalloc.get_traced_memory()[1] < 12 << 20
        finally:
            tracemalloc.stop()


def test_gzip_may_have_members_and_padding_but_not_without_end():
    noise = random.Random(1).randbytes(100_000)
    parts = [noise, b"", bytes(1 << 20), b"end"]
    assert unpacked(
        bytes(40_000).join(map(gzip.compress, parts)) + b"\0", "gzip", 2 << 20, 60
    ) == b"".join(parts)
    assert unpacked(zlib.compress(noise + bytes(1 << 20)), "deflate", 2 << 20, 60) == noise + bytes(
        1 << 20
    )
    assert (
        unpacked(gzip.compress(b"a") * GZIP_MEMBERS_MAX, "gzip", 1 << 20, 60)
        == b"a" * GZIP_MEMBERS_MAX
    )
    with pytest.raises(Refusal, match="gzip members"):
        unpacked(gzip.compress(b"") * (GZIP_MEMBERS_MAX + 1), "gzip", 1 << 20, 60)
    assert unpacked(gzip.compress(noise), "gzip", 1 << 20, -1) is None


def test_who_takes_more_than_its_part_of_the_time_waits_unless_it_is_alone():
    now = 100.0
    shared = ParseTime(lambda: now)
    shared.charge(("a", "import"), 10)
    shared.check(("a", "import"))
    shared.charge(("a", "quiet"), 0.001)
    shared.charge(("a", "import"), 1.25)
    shared.check(("a", "quiet"))
    with pytest.raises(Refusal) as refused:
        shared.check(("a", "import"))
    assert (refused.value.response().status, refused.value.response().headers["Retry-After"]) == (
        429,
        "3",
    )
    now += 3
    shared.check(("a", "import"))

    shared.charge(("b", ""), 0.001)
    for tenant in range(20):
        shared.charge(("a", str(tenant)), 0.1)
    shared.charge(UNVERIFIED, 10)
    assert [
        shared.owed(one) > 0 for one in (("a", "new"), UNVERIFIED, ("b", ""), ("", "/hooks/a"))
    ] == [True, True, False, False]


@pytest.mark.parametrize(
    ("path", "body"),
    [("/v1/settle", b'{"handles": ["a"]}'), (SEGMENT, b'{"batch": [{}]}'), ("/hooks/keyed", b"{}")],
)
async def test_the_time_for_parsing_is_charged_to_the_caller(monkeypatch, path, body):
    monkeypatch.setattr(holding, "HOLD_SECONDS", 0)  # no wait would pay off this debt
    monkeypatch.setattr(parse_time, "time", Mock(thread_time=iter(range(0, 10_000, 100)).__next__))
    async with serving() as served:
        assert [(await served.post(path, body, token)).status for token in "abbc"] == [
            200,
            200,
            429,
            200,
        ]


@pytest.mark.parametrize("path", ["/hooks/signed", SEGMENT])
async def test_stalled_uploads_of_strangers_make_room_for_honest_ones(monkeypatch, path):
    monkeypatch.setattr(bodies, "BODIES_BYTES_MAX", 8 * 40_000)
    monkeypatch.setattr(bodies, "STALL_SECONDS", 60)
    monkeypatch.setattr(unverified, "UNVERIFIED_BYTES_MAX", 100_000)
    async with serving() as served:
        stalled = [await served.begin(upload(path, 20_000)) for _ in range(6)]
        assert b" 429 " in await stalled[0].readline()
        body = BODY if "hooks" in path else json.dumps({"batch": [{}], "writeKey": "good"}).encode()
        assert (await served.post(path, body, "", signed("github"))).status == 200


@pytest.mark.parametrize("path", ["/hooks/signed", SEGMENT])
async def test_a_sender_whose_upload_stalls_gets_a_status_after_which_it_keeps_the_events(
    monkeypatch, path
):
    monkeypatch.setattr(bodies, "STALL_SECONDS", 0.05)
    async with serving() as served:
        head = await (await served.begin(upload(path, 10))).readuntil(b"\r\n\r\n")
        assert b" 503 " in head and b"Retry-After" not in head


@pytest.mark.parametrize("path", ["/hooks/signed", SEGMENT])
async def test_a_sender_hears_nothing_of_a_brief_refusal_by_admission(path):
    async with serving() as served:
        served.nodes.too_fast = 1
        body = BODY if "hooks" in path else json.dumps({"batch": [{"messageId": "m1"}]}).encode()
        assert (
            (await served.post(path, body, headers=signed("github"))).status,
            served.nodes.too_fast,
        ) == (200, 0)


async def test_a_stalled_upload_and_half_a_head_are_ended_but_not_an_idle_connection(monkeypatch):
    for module, name in (
        (bodies, "STALL_SECONDS"),
        (connections, "POLL_SECONDS"),
        (connections, "HEAD_SECONDS"),
    ):
        monkeypatch.setattr(module, name, 0.05)
    whole = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"
    async with serving() as served:
        assert (
            b" 408 "
            in await (
                await served.begin(upload("/v1/send", 10, "Authorization: Bearer good\r\n"))
            ).readline()
        )
        monkeypatch.setattr(connections, "HEAD_SECONDS", 60)
        idle = await served.begin(whole)
        await idle.readuntil(b"{}\n")
        monkeypatch.setattr(connections, "HEAD_SECONDS", 0.05)
        assert await (await served.begin(whole[:-2])).read() == b""
        assert not idle.at_eof()
        served.writers[1].write(whole[:-2])
        assert await idle.read() == b""
