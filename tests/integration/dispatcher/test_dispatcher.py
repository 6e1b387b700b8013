"""Tests the dispatcher with a real node, the real client, and real HTTP servers."""

from __future__ import annotations

import asyncio
import os
import signal
from base64 import b64encode
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web
from spillway.client import Client, DeliveryPolicy, Destination, HttpTarget, Record
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher
from standardwebhooks import Webhook

from testkit import signals
from testkit.children import Children
from testkit.cluster import spillway
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import SECONDS_MAX, Receiver

POLICY = DeliveryPolicy(backoff_base=0.01, backoff_cap=0.1)


@pytest.fixture
async def children(tmp_path: Path) -> AsyncIterator[Children]:
    async with Children(tmp_path) as children:
        yield children


@pytest.fixture
async def client(cluster: Callable[..., ClusterProcesses]) -> AsyncIterator[Client]:
    async with Client(cluster(1, ["--shards", "2"]).addresses) as client:
        await client.wait_ready(SECONDS_MAX)
        yield client


@asynccontextmanager
async def dispatching(client: Client) -> AsyncIterator[None]:
    dispatcher = Dispatcher(ClientBroker(client), watch_seconds=0.1)
    task = asyncio.create_task(dispatcher.run())
    try:
        yield
    finally:
        dispatcher.stop()
        async with asyncio.timeout(SECONDS_MAX):
            await task


def local(url: str) -> HttpTarget:
    return HttpTarget(url, allow_private_addresses=True)


async def produce(client: Client, destination: str, tenant: str, *payloads: str) -> None:
    async with client.producer() as producer:
        await producer.send_many(
            [Record(destination, p.encode(), tenant=tenant, key="k") for p in payloads]
        )


async def settled(client: Client, destination: str, left: int = 0) -> None:
    """Waits until `left` messages are left. Acknowledgements arrive after the deliveries."""
    async with asyncio.timeout(SECONDS_MAX):
        while (await client.admin.destination_stats(destination)).messages != left:
            pass


def numbers(count: int) -> list[str]:
    return [str(i) for i in range(count)]


async def test_delivers_in_order(client: Client, receiver: Receiver) -> None:
    """A running dispatcher notices that a destination gets a URL, also if its messages came first.
    All messages arrive once and in order."""
    for tenant in ("a", "b"):
        await produce(client, "crm", tenant, *numbers(100))
    async with dispatching(client):
        await client.admin.update_destination(
            Destination("crm", POLICY, local(str(receiver.server.make_url("/"))))
        )
        await settled(client, "crm")
    assert receiver.bodies("a") == receiver.bodies("b") == numbers(100)


async def test_outcomes(client: Client, receiver: Receiver) -> None:
    """A refused message becomes a dead letter with its reason, and the next message tells of the
    gap. A failing message is retried before those behind it. While one tenant is throttled, the
    others go on."""
    throttled = True

    async def answer(body: str, headers: dict[str, str]) -> web.Response | None:
        tenant, attempt = headers["Spillway-Tenant"], int(headers["Spillway-Attempt"])
        if tenant == "refused" and body == "1":
            return web.Response(status=422)
        if tenant == "failing" and body == "1" and attempt < 3:
            return web.Response(status=500)
        if tenant == "throttled" and throttled:
            return web.Response(status=429, headers={"Retry-After": "1"})
        return None

    receiver.answer = answer
    await client.admin.create_destination(
        Destination("crm", POLICY, local(str(receiver.server.make_url("/"))))
    )
    for tenant in ("refused", "failing", "throttled"):
        await produce(client, "crm", tenant, *numbers(3))
    async with dispatching(client):
        await settled(client, "crm", left=3)
        assert (await client.admin.destination_stats("crm")).parked_tenants == 1
        throttled = False
        await settled(client, "crm")
    assert receiver.bodies("refused") == ["0", "1", "2"]
    dead = [letter async for letter in client.admin.list_dead_letters("crm")]
    assert [(letter.tenant, letter.payload, letter.reason) for letter in dead] == [
        ("refused", b"1", "HTTP 422")
    ]
    gaps = [
        headers.get("Spillway-Gap")
        for _, headers in receiver.requests
        if headers["Spillway-Tenant"] == "refused"
    ]
    assert gaps == [None, None, f"count=1, first={dead[0].sequence}, last={dead[0].sequence}"]
    assert receiver.bodies("failing") == ["0", "1", "1", "1", "2"]
    assert receiver.bodies("throttled")[-3:] == numbers(3)
    attempts = {
        headers["Spillway-Attempt"]
        for _, headers in receiver.requests
        if headers["Spillway-Tenant"] == "throttled"
    }
    assert attempts == {"1"}, "being throttled is no attempt"


async def test_down_then_up(client: Client, receiver: Receiver) -> None:
    """A destination that refuses connections is parked with all its messages, and goes on once its
    URL answers."""
    await client.admin.create_destination(Destination("crm", POLICY, local("http://127.0.0.1:9/")))
    await produce(client, "crm", "a", *numbers(20))
    async with dispatching(client):
        async with asyncio.timeout(SECONDS_MAX):
            while (await client.admin.destination_stats("crm")).parked_until_time is None:
                pass
        stats = await client.admin.destination_stats("crm")
        assert (stats.messages, stats.retried_total, stats.dead_letters) == (20, 0, 0)
        await client.admin.update_destination(
            Destination("crm", POLICY, local(str(receiver.server.make_url("/"))))
        )
        await settled(client, "crm")
    assert receiver.bodies("a") == numbers(20)
    assert {headers["Spillway-Attempt"] for _, headers in receiver.requests} == {"1"}


async def test_refused_then_allowed_and_signed(client: Client, receiver: Receiver) -> None:
    """A private address parks the destination until it is allowed. A running dispatcher then
    notices the new settings: all messages arrive unchanged, signed with the destination's secrets
    and with its own headers, and no attempt was counted."""
    secret = "whsec_" + b64encode(b"s" * 32).decode()
    url = str(receiver.server.make_url("/"))
    await client.admin.create_destination(Destination("crm", POLICY, HttpTarget(url)))
    await produce(client, "crm", "a", *numbers(20))
    async with dispatching(client):
        async with asyncio.timeout(SECONDS_MAX):
            while (await client.admin.destination_stats("crm")).parked_until_time is None:
                pass
        stats = await client.admin.destination_stats("crm")
        assert (stats.messages, stats.retried_total, stats.dead_letters) == (
            20,
            0,
            0,
        ) and not receiver.requests
        await client.admin.update_destination(
            Destination(
                "crm",
                POLICY,
                HttpTarget(
                    url,
                    allow_private_addresses=True,
                    signing_secrets=(secret,),
                    headers={"X-Own": "1"},
                ),
            )
        )
        await settled(client, "crm")
    assert receiver.bodies("a") == numbers(20)
    for body, headers in receiver.requests:
        Webhook(secret).verify(body, headers)
        assert (headers["Spillway-Attempt"], headers["X-Own"]) == ("1", "1")
    listed = [destination async for destination in client.admin.list_destinations()]
    assert [d.http and d.http.signing_secrets for d in listed] == [()], "lists leave secrets out"


async def test_program_stops_gracefully(
    client: Client, receiver: Receiver, children: Children
) -> None:
    """After SIGTERM `spillway dispatch` finishes and acknowledges the request under way. It gives
    the other messages back without counting an attempt, and exits with 0."""
    answer_now = asyncio.Event()

    async def answer(body: str, headers: dict[str, str]) -> web.Response | None:
        await answer_now.wait()
        return None

    receiver.answer = answer
    await client.admin.create_destination(
        Destination("crm", POLICY, local(str(receiver.server.make_url("/"))))
    )
    await produce(client, "crm", "a", *numbers(5))
    address = next(iter(client.topology.nodes.values()))
    program = await children.start("dispatcher", *spillway("dispatch"), "--address", address)
    await receiver.until(lambda: len(receiver.requests) == 1)
    os.kill(program.process.pid, signal.SIGTERM)
    answer_now.set()
    async with asyncio.timeout(SECONDS_MAX):
        assert await program.process.wait() == 0
    arrived = len(receiver.requests)
    await settled(client, "crm", left=5 - arrived)
    async with dispatching(client):
        await settled(client, "crm")
    assert receiver.bodies("a") == numbers(5)
    assert {headers["Spillway-Attempt"] for _, headers in receiver.requests} == {"1"}


async def test_a_killed_program_holds_up_nothing(
    client: Client, receiver: Receiver, children: Children
) -> None:
    """The messages of a killed dispatcher go to another one long before their leases would end, so
    no lease expires."""
    died = False

    async def answer(body: str, headers: dict[str, str]) -> web.Response | None:
        if not died:
            await asyncio.Event().wait()  # until the connection is gone
        return None

    receiver.answer = answer
    await client.admin.create_destination(
        Destination("crm", POLICY, local(str(receiver.server.make_url("/"))))
    )
    for tenant in ("a", "b"):
        await produce(client, "crm", tenant, *numbers(5))
    program = await children.start(
        "dispatcher", *spillway("dispatch"), "--address", next(iter(client.topology.nodes.values()))
    )
    await receiver.until(lambda: len(receiver.requests) == 2)
    async with dispatching(client):
        signals.kill(program.process.pid)
        died = True
        await settled(client, "crm")
    assert receiver.bodies("a") == receiver.bodies("b") == ["0", *numbers(5)]
    assert (await client.admin.destination_stats("crm")).expired_total == 0
