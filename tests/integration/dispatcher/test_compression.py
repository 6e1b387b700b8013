"""Tests `http.compression` with a real node, the dispatcher, and a receiver whose framework
decompresses bodies."""

from __future__ import annotations

import asyncio
import gzip
import hmac
import json
import threading
import zlib
from base64 import b64encode

import pytest
from spillway.client import Batch, Client, Destination, HttpTarget, InvalidArgument, Record
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher
from spillway.dispatcher.http.sender import GZIP_INLINE_BYTES_MAX

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import SECONDS_MAX

# One process runs all tests that share the node.
pytestmark = pytest.mark.xdist_group("compression")

KEY = b"k" * 24
SMALL, LARGE = json.dumps(["small"] * 100), json.dumps(["large"] * GZIP_INLINE_BYTES_MAX)


def one_node(directory, *flags):
    made = ClusterProcesses(directory, 1, ["--shards", "1", *flags])
    try:
        made.start()
        made.wait_ready()
        yield made.addresses[0]
    finally:
        made.end()


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    yield from one_node(tmp_path_factory.mktemp("compression"))


@pytest.fixture
async def send(node, receiver):
    """Provides a function that creates a destination with gzip, and sends it records. A dispatcher
    delivers them."""

    async def create_and_send(name, records, **fields):
        await client.admin.create_destination(
            Destination(
                name,
                http=HttpTarget(
                    str(receiver.server.make_url("/")),
                    SECONDS_MAX,
                    signing_secrets=(f"whsec_{b64encode(KEY).decode()}",),
                    allow_private_addresses=True,
                    compression="gzip",
                    **fields,
                ),
            )
        )
        async with client.producer() as producer:
            await producer.send_many(
                [Record(name, payload, name, "k", headers) for payload, headers in records]
            )

    async with Client(node) as client:
        dispatcher = Dispatcher(ClientBroker(client), ["http-*"])
        running = asyncio.create_task(dispatcher.run())
        yield create_and_send
        dispatcher.stop()
        await running


def is_signed(body: bytes, headers) -> bool:
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    return (
        headers["webhook-signature"]
        == "v1," + b64encode(hmac.digest(KEY, signed, "sha256")).decode()
    )


@pytest.mark.parametrize("batch", [None, Batch()], ids=["single", "batched"])
async def test_bodies_are_compressed_and_signed_uncompressed(send, receiver, batch):
    name = f"http-batched-{bool(batch)}"
    await send(name, [(SMALL.encode(), None), (LARGE.encode(), None)], batch=batch)

    def events():
        return [
            one
            for body in receiver.bodies(name)
            for one in (json.loads(body) if batch else [json.loads(body)])
        ]

    await receiver.until(lambda: len(events()) == 2)
    assert events() == [json.loads(SMALL), json.loads(LARGE)]
    for body, headers in receiver.requests:
        assert (headers["Content-Encoding"], headers["Content-Type"]) == (
            "gzip",
            "application/json",
        )
        assert int(headers["Content-Length"]) < len(body) / 10 and is_signed(body.encode(), headers)


async def test_an_encoded_message_is_sent_and_signed_as_it_is(send, receiver):
    packed = gzip.compress(SMALL.encode())
    await send("http-encoded", [(packed, {"content-encoding": "gzip"})])
    await receiver.until(lambda: receiver.bodies("http-encoded"))
    ((body, headers),) = receiver.requests
    assert (
        body == SMALL
        and int(headers["Content-Length"]) == len(packed)
        and is_signed(packed, headers)
    )


async def test_a_neighbour_is_served_while_a_large_body_is_compressed(send, receiver, monkeypatch):
    began, go_on, compress = threading.Event(), threading.Event(), zlib.compress

    def held_up(payload, *arguments, **options):
        if payload == LARGE.encode():
            began.set()
            go_on.wait(SECONDS_MAX)
        return compress(payload, *arguments, **options)

    monkeypatch.setattr(zlib, "compress", held_up)
    try:
        await send("http-large", [(LARGE.encode(), None)])
        assert await asyncio.to_thread(began.wait, SECONDS_MAX)
        await send("http-neighbour", [(SMALL.encode(), None)])
        await receiver.until(lambda: receiver.bodies("http-neighbour"))
        assert not receiver.bodies("http-large")
    finally:
        go_on.set()
    await receiver.until(lambda: receiver.bodies("http-large") == [LARGE])


def test_flags_and_files_set_it(node, command_line, tmp_path):
    def run(*words):
        return command_line(*words, "--address", node)

    assert (
        run(
            "destination",
            "apply",
            "flags",
            "--url",
            "https://receiver.example/",
            "--compression",
            "GZIP",
        )[0]
        == 0
    )
    (file := tmp_path / "policy.toml").write_text(run("export", "flags")[1])
    assert 'compression = "gzip"' in file.read_text()
    assert (
        "http.compression: gzip -> none"
        in run("destination", "apply", "flags", "--compression", "")[1]
    )
    assert "http.compression: none -> gzip" in run("destination", "apply", "-f", str(file))[1]


async def test_other_codings_are_refused(node):
    async with Client(node) as client:
        with pytest.raises(InvalidArgument, match=r"http\.compression: 'br' is not 'gzip'"):
            await client.admin.create_destination(
                Destination("br", http=HttpTarget("https://receiver.example/", compression="br"))
            )
