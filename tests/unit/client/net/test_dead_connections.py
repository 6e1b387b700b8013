"""Connections that went dead without a word, as behind a firewall that forgets idle ones: new ones
take their place."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from spillway.client import Client, Destination
from spillway.client.consumer import lease_streams
from spillway.client.net import streams

from tests.unit.client.fake_broker import FakeCluster


class Front:
    """Passes bytes on. `freeze` ends that for all connections that there are, which stay open."""

    def __init__(self, target: str) -> None:
        self._host, _, self._port = target.partition(":")
        self._frozen: set[asyncio.StreamWriter] = set()
        self._open: set[asyncio.StreamWriter] = set()
        self.address = ""

    def freeze(self) -> None:
        self._frozen |= self._open

    async def accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection(self._host, int(self._port))
        self._open |= {writer, back}
        try:
            await asyncio.gather(self._pass(reader, back), self._pass(there, writer))
        except OSError, asyncio.CancelledError:
            pass  # the test is over
        finally:
            writer.close()
            back.close()

    async def _pass(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            if writer not in self._frozen:
                writer.write(data)


@asynccontextmanager
async def behind_a_firewall() -> AsyncIterator[tuple[FakeCluster, Client, Front]]:
    """Runs a node behind a Front, and a client that knows it."""
    async with asyncio.timeout(20):
        cluster = await FakeCluster().start()
        (node,) = cluster.nodes.values()
        front = Front(node.address)
        server = await asyncio.start_server(front.accept, "127.0.0.1")
        node.port = server.sockets[0].getsockname()[1]  # what it tells from now on
        front.address = node.address
        try:
            async with Client(front.address) as client:
                await client.wait_ready(5)
                yield cluster, client, front
        finally:
            server.close()
            await cluster.stop()


async def send(front: Front, payload: bytes) -> None:
    """Sends as another program, over connections of its own."""
    async with Client(front.address) as client, client.producer() as producer:
        await producer.send("d", payload)


@pytest.mark.slow
async def test_an_idle_consumer_gets_what_comes_later(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle consumer notices a dead connection by its missing heartbeats, and gets later messages
    over a new one. No attempt is counted."""
    monkeypatch.setattr(lease_streams, "SILENCE_SECONDS_MAX", 0.5)
    monkeypatch.setattr(lease_streams, "WATCH_SECONDS", 0.05)
    async with behind_a_firewall() as (_, client, front), client.consumer("d") as consumer:
        await send(front, b"first")
        first = await consumer.next_message(5)
        assert first is not None
        await first.ack()
        front.freeze()
        await send(front, b"second")
        second = await consumer.next_message(10)
        assert second is not None and (second.payload, second.attempt) == (b"second", 1)


@pytest.mark.slow
async def test_an_idle_producer_and_operator_go_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests that were sent over a dead connection are sent again over a new one."""
    for name in ("SILENCE_SECONDS_MAX", "QUESTION_SECONDS_MAX", "WATCH_SECONDS"):
        monkeypatch.setattr(streams, name, 0.1)
    async with behind_a_firewall() as (cluster, client, front), client.producer() as producer:
        await producer.send("d", b"first")
        await client.admin.create_destination(Destination("e"))
        front.freeze()
        await producer.send("d", b"second", timeout=10)
        assert cluster.stored("d") == [b"first", b"second"]
        await client.admin.get_destination("e", timeout=10)
