"""Tests the kit with which users test their handlers and views without a server."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from spillway.client import (
    BulkRecord,
    Client,
    Closed,
    Down,
    InvalidArgument,
    PartialFailure,
    Record,
    Reject,
    Release,
    Retry,
    SendTimeout,
    SpillwayError,
    Throttled,
    sync,
)
from spillway.client.net.security import Security
from spillway.client.testing import (
    Handled,
    make_message,
    nodes,
    recording,
    run_handler,
    run_handler_async,
)

from tests.unit.client.serving import serving
from tests.unit.client.test_client import threaded


def raises(error):
    def handle(message):
        raise error

    return handle


def as_async(handler):
    async def handle(message):
        handler(message)

    return handle


@pytest.mark.parametrize("form", [lambda handler: handler, as_async], ids=["plain", "async"])
@pytest.mark.parametrize(
    ("handler", "expected"),
    [
        (lambda message: None, Handled("ack")),
        (lambda message: message.extend(60), Handled("ack")),
        (lambda message: message.retry(2, "later"), Handled("retry", 2, "later")),
        (raises(Retry(delay=5, reason="busy")), Handled("retry", 5, "busy")),
        (raises(Retry(delay=1e9)), Handled("retry", 7 * 86_400)),
        (raises(Throttled(delay=3)), Handled("throttled", 3)),
        (raises(Down()), Handled("down")),
        (raises(Reject(ValueError("bad"))), Handled("reject", None, "ValueError: bad")),
        (raises(Release()), Handled("release")),
        (raises(KeyError("a")), Handled("retry", None, "KeyError: 'a'")),
        (lambda message: sys.exit(2), Handled("retry", None, "SystemExit: 2")),
    ],
)
def test_a_handler_has_the_outcome_that_a_node_would_get(form, handler, expected):
    assert run_handler(form(handler), make_message()) == expected


@pytest.mark.parametrize("form", [lambda handler: handler, as_async], ids=["plain", "async"])
async def test_the_error_is_kept_but_a_failure_of_the_test_passes(form):
    error = KeyError()
    assert (await run_handler_async(form(raises(error)), Record("d", b""))).error is error
    with pytest.raises(pytest.fail.Exception):
        await run_handler_async(form(lambda message: pytest.fail("no")), make_message())


def test_each_kind_of_handler_gets_its_kind_of_message():
    def plain(message):
        with message:
            raise Reject(f"{message.lane} {message.tenant} {message.attempt} {message.headers}")

    async def awaiting(message):
        await message.reject(message.payload.decode())

    message = make_message(BulkRecord("d", b"x", "acme", headers={"a": "b"}), attempt=3)
    assert run_handler(plain, message).reason == "bulk acme 3 {'a': 'b'}"
    assert run_handler(awaiting, make_message(b"hello")) == Handled("reject", None, "hello")


def test_mistakes_of_a_test_are_named():
    used = make_message()
    run_handler(print, used)
    for field, mistake in (
        ("payload", lambda: make_message("text")),
        ("attempt", lambda: make_message(attempt=0)),
        ("message", lambda: run_handler(print, b"x")),
        ("message", lambda: run_handler(print, used)),
        ("handler", lambda: run_handler(None, make_message())),
        ("handler", lambda: run_handler(lambda one: as_async(print)(one), make_message())),
    ):
        with pytest.raises(InvalidArgument) as error:
            mistake()
        assert error.value.field == field


@pytest.fixture
def no_channels(monkeypatch):
    """Fails the test if a client opens a channel."""
    opened = []
    monkeypatch.setattr(Security, "channel", lambda *arguments: opened.append(arguments))
    yield
    assert not opened


def test_a_producer_from_before_the_test_is_recorded(no_channels):
    with sync.Client("127.0.0.1:1") as client:
        producer, headers = client.producer(), {"a": "b"}
        for _ in range(2):
            with recording() as sent:
                assert client.wait_ready().ready
                producer.send("d", b"1", tenant="acme", headers=headers, delay=5)
                producer.submit("d", b"2", lane="bulk").result()
                producer.send_many([Record("d", b"3")])
                producer.flush()
            assert sent == [
                Record("d", b"1", "acme", headers={"a": "b"}, delay=5),
                Record("d", b"2"),
                Record("d", b"3"),
            ]
            assert sent[0].headers is not headers and isinstance(sent[1], BulkRecord)


async def test_recorded_sends_fail_as_real_ones_do(no_channels):
    with recording() as sent:
        async with Client("127.0.0.1:1", payload_bytes_max=3) as client:
            producer = client.producer()
            await producer.send_nowait("d", b"ok")
            with pytest.raises(InvalidArgument, match=r"^payload"):
                await producer.send("d", b"long")
            with pytest.raises(InvalidArgument, match=r"^records\[1\].delay"):
                await producer.send_many([Record("d", b""), Record("d", b"", delay=1e9)])
            sent.error = SendTimeout("an outage", outcome_unknown=False)
            with pytest.raises(SendTimeout):
                await producer.send("d", b"")
            with pytest.raises(PartialFailure):
                await producer.send_many([Record("d", b"")])
        with pytest.raises(Closed):
            await producer.send("d", b"")
    assert sent == [Record("d", b"ok")]


def test_a_blocking_producer_reaches_its_node_before_and_after_a_recording():
    with threaded() as cluster, sync.Client(cluster.addresses) as client:
        producer = client.producer()
        for _ in range(2):
            with recording():
                producer.send("d", b"recorded")
            producer.send("d", b"stored")
        assert cluster.stored("d") == [b"stored"] * 2


async def test_a_client_that_opens_during_a_recording_connects_after_it():
    async with serving() as (cluster, _):
        with recording():
            client = await Client(cluster.addresses).__aenter__()
            await client.producer().send("d", b"recorded")
            await client.producer().flush()
        try:
            await client.producer().send("d", b"stored")
        finally:
            await client.close()
        assert cluster.stored("d") == [b"stored"]


def test_a_client_from_before_follows_each_test_to_its_node(monkeypatch):
    """docs/build/testing.md runs the fixture with a real node."""
    monkeypatch.setenv("SPILLWAY_ADDRESS", "127.0.0.1:1")
    monkeypatch.setenv("SPILLWAY_TOKEN", "of-production")
    with sync.Client() as client:
        producer = client.producer(send_timeout=None)
        for payload in (b"first", b"second"):
            with threaded() as cluster:
                monkeypatch.setattr(nodes, "_start", lambda stack: cluster.addresses[0])
                with nodes.running_node():
                    producer.send("d", payload)
                    assert not client._client._security.token()
                assert cluster.stored("d") == [payload]
    assert os.environ["SPILLWAY_TOKEN"] == "of-production"


def test_a_node_needs_its_extra(monkeypatch):
    monkeypatch.setattr(nodes, "find_spec", lambda name: None)
    with pytest.raises(SpillwayError, match=r"\[broker\]"), nodes.running_node():
        pass


def test_the_plugin_loads_nothing_of_the_client():
    code = (
        "import sys, spillway.client.testing.plugin\n"
        "print(sorted(name for name in sys.modules if name.startswith(('grpc', 'spillway.'))))"
    )
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True).stdout
    assert loaded.strip() == str(
        ["spillway.client", "spillway.client.testing", "spillway.client.testing.plugin"]
    )
