"""Workload y: measures how much a customer's token that makes calls without a break slows down the others."""
from __future__ import annotations

import asyncio
import secrets
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    Endpoint,
    HttpTarget,
    Record,
    Route,
    RouteTarget,
    Subscription,
    Tenant,
    TokenScope,
)
from spillway.contract.http.seal_keys import new_key

from bench.harness.children import Children, Worker, poll
from bench.harness.counters import FINISH, GO, READY_BURST, READY_CONSUMER, READY_PRODUCER, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.stats import summary
from bench.harness.usage import cpu_seconds
from bench.roles.customer import (
    BACKLOGGED,
    ERASURES,
    KINDS,
    LINKS,
    PAST,
    PAST_MESSAGES,
    REFUSALS,
    SEALED,
    SIGNED,
    SOURCE,
    STUCK,
    TENANT,
    TOOLS,
    USERS,
    users,
)
from bench.roles.neighbour import DESTINATION, QUIET
from bench.workloads.neighbour import HANDLER_SECONDS, HANDLERS, PAYLOAD_BYTES, SETTLE_SECONDS, TENANTS

ALONE, BESIDE = "alone", "beside"
REST_SECONDS = 1.0  # after a turn with calls, so that their last work does not count as alone
PER_SECOND = 1.0  # of each quiet tenant; few, as the rounds of a busy node would hide a stall


def measure(directory: Path, seconds: float, turns: int) -> list[dict[str, Any]]:
    """Measures the quiet tenants of one node alone and beside each kind of calls. The two take turns, as machines drift."""
    directory.mkdir(parents=True, exist_ok=True)
    (file := directory / "admin.token").write_text(admin := secrets.token_hex(32))
    counters, spans = Counters(), defaultdict(list)
    with Children() as children:
        flags = ["--auth", "tokens", "--admin-token-file", str(file), "--seal-public-key", new_key()[1].text]
        nodes = Nodes(directory, 1, children, flags, token=admin)
        token, *customers = asyncio.run(_prepare(nodes.addresses, admin))
        consumer = Worker("handle", directory, counters, addresses=nodes.addresses, handlers=HANDLERS, handler_seconds=HANDLER_SECONDS,
                          token=token)
        quiet = Worker("quiet", directory, counters, addresses=nodes.addresses, tenants=TENANTS, per_second=PER_SECOND,
                       payload_bytes=PAYLOAD_BYTES, destination=SOURCE, token=token)
        customer = Worker("change", directory, counters, address=nodes.addresses[0], tokens=customers)
        for worker, ready in ((consumer, READY_CONSUMER), (customer, READY_BURST), (quiet, READY_PRODUCER)):
            children.start(worker)
            poll(lambda ready=ready: counters[ready], 60, "the workers", children)

        time.sleep(SETTLE_SECONDS)
        for number, kind in enumerate(KINDS, 1):
            for _ in range(turns):
                for phase, name in (0, ALONE), (number, BESIDE):
                    counters[GO], begin, used = phase, time.monotonic(), cpu_seconds(nodes.pids["n1"])
                    time.sleep(seconds)
                    spans[kind, name].append((begin, time.monotonic(), cpu_seconds(nodes.pids["n1"]) - used))
                counters[GO] = 0
                time.sleep(REST_SECONDS)

        counters[STOP] = 1
        calls = customer.result(60)
        quiet.result(60)
        time.sleep(1.0)
        counters[FINISH] = 1
        begun = consumer.result(60)["begun"]

    if odd := {kind: ended for kind, ended in calls.items() if ended.keys() - {"OK", REFUSALS.get(kind)}}:
        raise RuntimeError(f"calls failed, so their cost was not measured: {odd}")
    return [{"changes": kind, "calls": calls[kind], **{name: _during(spans[kind, name], begun) for name in (ALONE, BESIDE)}}
            for kind in KINDS]


def _during(spans: list[tuple[float, float, float]], begun: list[tuple[float, float]]) -> dict[str, Any]:
    """Sums up some turns, each with its begin, end and CPU time."""
    seconds = sum(end - begin for begin, end, _ in spans)
    return {"waits": summary([took for begin, end, _ in spans for at, took in begun if begin <= at < end]),
            "per_second": round(sum(begin <= at + took < end for begin, end, _ in spans for at, took in begun) / seconds),
            "cores": round(sum(cpu for *_, cpu in spans) / seconds, 2)}


async def _prepare(addresses: list[str], admin: str) -> list[str]:
    """Creates the route, the subscriptions and the customer's backlog. Returns the quiet tenants' token, and one for each kind of calls."""
    async with Client(addresses, token=admin) as client:
        await client.admin.create_destination(Destination(DESTINATION))
        await client.admin.create_destination(Destination(PAST, DeliveryPolicy(keep_delivered=3600)))
        for name in TOOLS:
            await client.admin.create_destination(Destination(name, http=HttpTarget(url_per_tenant=True)))
        await client.admin.create_route(Route(SOURCE, tuple(RouteTarget(name, by_subscription=True) for name in (DESTINATION, *TOOLS))))
        await client.admin.update_tenants(SOURCE, [
            Tenant(f"{QUIET}-{i}", subscriptions={DESTINATION: Subscription()}) for i in range(TENANTS)])
        for name in SIGNED, SEALED:
            await client.admin.patch_tenants(name, [Tenant(TENANT, Endpoint("https://noisy.example/"))], as_customer=True)
        scopes = [[TokenScope("produce"), TokenScope("lease")],
                  *([TokenScope("admin")] if kind in (ERASURES, LINKS) else
                    [TokenScope("manage", "*", TENANT), TokenScope("resend", "*", TENANT)] for kind in KINDS)]
        tokens = [(await client.admin.create_token("", one))[1] for one in scopes]
    async with Client(addresses, token=tokens[0]) as client, client.producer() as producer:
        await producer.send_many([Record(BACKLOGGED, bytes(100), TENANT, key) for key in users(0, USERS)], timeout=120)
        await producer.send_many([Record(PAST, bytes(1000), TENANT, key) for key in users(0, 2 * PAST_MESSAGES + STUCK)], timeout=120)
        async with client.consumer(PAST) as consumer, asyncio.timeout(120):
            messages = aiter(consumer)
            for _ in range(PAST_MESSAGES):
                (await anext(messages)).ack()
                (await anext(messages)).reject("no")
            for _ in range(STUCK):  # last, as failures slow a tenant down
                (await anext(messages)).retry(delay=3600)
    return tokens
