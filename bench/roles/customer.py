"""Makes calls about one tenant, as fast as the node lets it."""
from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from typing import Any

import grpc
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import erasure_pb2
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub
from spillway.v1.counts_pb2 import ListDeliveryCountsRequest
from spillway.v1.history_pb2 import ReplayMessagesRequest
from spillway.v1.portal_pb2 import CreatePortalLinkRequest, SendTestEventRequest
from spillway.v1.signing_pb2 import RotateSigningSecretRequest

from bench.harness.counters import GO, READY_BURST, STOP, Counters

SOURCE, TENANT = "events", "noisy"
TOOLS = tuple(f"tool-{i}" for i in range(100))
SIGNED, SEALED, BACKLOGGED = TOOLS[20:23]  # the tenant has its own URL in the first two
USERS, USERS_AT_ONCE = 20_000, 10  # each has a message in the backlog; one call erases some
TOO_MANY, FORBIDDEN, ERASURES = "too many switches", "forbidden calls", "erasures"
PAST, PAST_MESSAGES, STUCK = "past", 4000, 100  # there the tenant has as many kept messages as dead letters, and stuck queues
RESENDS = ("retries", "redrives", "replays", "dry runs", "test events")
LINKS = "links"
KINDS = ("switches", "filters", "URLs", "sealed secrets", "rotations", TOO_MANY, FORBIDDEN, "reads", "counts", "states of erasures",
         ERASURES, *RESENDS, LINKS)
REFUSALS = {TOO_MANY: "RESOURCE_EXHAUSTED", FORBIDDEN: "PERMISSION_DENIED"}
LINKS_PER_SECOND = 100  # page views at a company's backend, whose token has no rate
CALLERS = 32  # as many changes as may wait; for too many, twice that


def users(first: int, count: int) -> list[str]:
    """Returns the keys of some of the tenant's users."""
    return [f"user-{i}" for i in range(first, first + count)]


def call_of(kind: str, number: int) -> tuple[str, Any]:
    """Returns the method and request of a call. A change differs from all before it, so that no cache helps."""
    match kind:
        case "filters":  # the longest that is allowed, with as many tokens as its cost permits
            return _patch({TOOLS[number % 4]: {"filter": f'key in ["{number}"' + ',"ab"' * 790 + "]"}})
        case "URLs":
            urls = {name: {"http": {"url": f"https://noisy.example/{number}/{'x' * 2000}"}} for name in TOOLS[:15]}
            return _patch(urls | {name: {} for name in TOOLS[15:]})
        case "sealed secrets":
            return _patch({SEALED: {"http": {"headers": {f"X-Key-{i}": f"{number}-{i}" for i in range(32)}}}})
        case "rotations":
            return "RotateSigningSecret", RotateSigningSecretRequest(destination=SIGNED, tenant=TENANT, overlap={})
        case "forbidden calls":
            return (("GetTenant", pb.GetTenantRequest(destination=SOURCE, tenant=f"other-{number}")),
                    ("Erase", erasure_pb2.EraseRequest(tenant=TENANT, whole_tenant=True)))[number % 2]
        case "reads":
            return (("GetTenant", pb.GetTenantRequest(destination=SOURCE, tenant=TENANT)),
                    ("GetTenant", pb.GetTenantRequest(destination=SEALED, tenant=TENANT)),
                    ("ListDestinations", pb.ListDestinationsRequest(page_size=1000)), ("ListRoutes", pb.ListRoutesRequest()))[number % 4]
        case "counts":
            return "ListDeliveryCounts", ListDeliveryCountsRequest(destination=TOOLS[number % len(TOOLS)], tenant=TENANT)
        case "states of erasures":
            return "GetErasures", erasure_pb2.GetErasuresRequest(tenant=TENANT, keys=users(number, 100))
        case "erasures":
            return "Erase", erasure_pb2.EraseRequest(tenant=TENANT, keys=users(number * USERS_AT_ONCE, USERS_AT_ONCE), suppress=True)
        case "retries":
            return "RetryStuckQueues", pb.RetryStuckQueuesRequest(destination=PAST, tenant=TENANT)
        case "redrives":
            return "RedriveDeadLetters", pb.RedriveDeadLettersRequest(destination=PAST, tenant=TENANT, messages_per_second=100_000)
        case "replays" | "dry runs":
            return "ReplayMessages", ReplayMessagesRequest(destination=PAST, tenant=TENANT, validate_only=kind == "dry runs")
        case "test events":
            return "SendTestEvent", SendTestEventRequest(destination=PAST, tenant=TENANT)
        case "links":
            return "CreatePortalLink", CreatePortalLinkRequest(tenant=TENANT)
    return _patch({TOOLS[-1]: {"disabled": bool(number % 2)}})


def _patch(subscriptions: dict[str, Any]) -> tuple[str, Any]:
    return "PatchTenants", pb.PatchTenantsRequest(destination=SOURCE, tenants=[{"name": TENANT, "subscriptions": subscriptions}])


async def change(counters: Counters, address: str, tokens: list[str]) -> dict[str, Any]:
    """Makes the kind of calls that `GO` names, from 1, until `STOP`. Each kind has a token, so that it inherits no debt. Returns how the
    calls of each kind ended."""
    ended: dict[str, Counter[str]] = {kind: Counter() for kind in KINDS}
    numbers = {kind: itertools.count() for kind in KINDS}

    async def keep_calling(kind: str, token: str) -> None:
        metadata = (("authorization", f"Bearer {token}"),)
        while True:
            method, request = call_of(kind, next(numbers[kind]))
            try:
                call = getattr(stub, method)(request, metadata=metadata)
                answer = [one async for one in call] if kind == "redrives" else await call
                await asyncio.sleep(CALLERS / LINKS_PER_SECOND if kind == LINKS else 0)
                while kind == ERASURES and any(one.state == erasure_pb2.ERASURE_STATE_ERASING for one in answer.erasures):
                    await asyncio.sleep(1.0)
                    answer = await stub.GetErasures(erasure_pb2.GetErasuresRequest(tenant=TENANT, keys=request.keys), metadata=metadata)
                ended[kind]["OK"] += 1
            except grpc.aio.AioRpcError as error:
                ended[kind][error.code().name] += 1

    async with grpc.aio.insecure_channel(address) as channel:
        stub = AdminServiceStub(channel)
        counters[READY_BURST] = 1
        while not counters[STOP]:
            phase, calls = counters[GO], []
            if phase:
                kind = KINDS[phase - 1]
                calls = [asyncio.ensure_future(keep_calling(kind, tokens[phase - 1])) for _ in range(CALLERS * (1 + (kind == TOO_MANY)))]
            while counters[GO] == phase and not counters[STOP]:
                await asyncio.sleep(0.02)
            for call in calls:
                call.cancel()
    return ended
