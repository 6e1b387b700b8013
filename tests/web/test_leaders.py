"""Tests where `spillway web` makes its Send calls, with stand-ins for two nodes. It is given the
address of the first."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from functools import partial

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckResponse
from spillway.client.net.connection import Channels
from spillway.contract.hashing import queue_key, shard_of
from spillway.v1.cluster_service_pb2 import GetTopologyResponse
from spillway.v1.simple_service_pb2 import SendRequest, SendResponse
from spillway.v1.token_pb2 import GetCallerResponse
from spillway.web import nodes
from spillway.web.api import coalescing, leaders
from spillway.web.api.coalescing import RequestCoalescer
from spillway.web.api.intake_shifts import Shift
from spillway.web.errors import Refusal
from spillway.web.guards.tokens import Tokens

from tests.web.server import SECONDS_MAX

# By shard; node n leads shard n.
KEYS = {shard_of(queue_key("d", "", key), 2): key for key in "abcdefgh"}
RATES = {"Bearer free": 0}
RATES |= {"Bearer limited-1": 10, "Bearer limited-2": 10}
# What nodes call the limited tokens. Each name is hashed to the shard in its token.
NAMES = {f"Bearer limited-{shard_of(name.encode(), 2)}": name for name in "abcdefgh"}


class Node(grpc.GenericRpcHandler):
    """Puts its number into the receipts."""

    def __init__(self, number, addresses):
        self.number, self.addresses = number, addresses
        self.cluster_id, self.asks_for_tokens, self.hangs, self.looks = "ours", True, False, 0
        self.server = grpc.aio.server()
        self.server.add_generic_rpc_handlers([self])
        addresses.append(f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}")

    def service(self, details):
        async def answer(request, context):
            name, token = (
                details.method.rpartition("/")[2],
                dict(details.invocation_metadata).get("authorization"),
            )
            if self.hangs:
                await asyncio.Event().wait()
            if name == "Check":
                return HealthCheckResponse(status="SERVING").SerializeToString()
            if self.asks_for_tokens and token not in RATES:
                await context.abort(grpc.StatusCode.UNAUTHENTICATED, "")
            if name == "GetCaller":
                return GetCallerResponse(
                    name=NAMES.get(token), messages_per_second=RATES[token]
                ).SerializeToString()
            if name == "Send":
                return SendResponse(
                    receipts=[{"shard": self.number}] * len(SendRequest.FromString(request).records)
                ).SerializeToString()
            self.looks += 1
            return GetTopologyResponse(
                topology={
                    "cluster_id": self.cluster_id,
                    "shard_count": 2,
                    "shards": [{"shard": n, "leader": f"n{n}"} for n in (1, 2)],
                    "nodes": [
                        {"id": f"n{n}", "address": one} for n, one in enumerate(self.addresses, 1)
                    ],
                }
            ).SerializeToString()

        return grpc.unary_unary_rpc_method_handler(answer)


@asynccontextmanager
async def cluster(monkeypatch):
    """Gives a function that sends records for some shards and returns which node took them, and the
    nodes."""
    monkeypatch.setattr(leaders, "POLL_SECONDS", 0.2)
    monkeypatch.setattr(nodes, "SILENT_SECONDS", 0.2)
    addresses, channels = [], Channels()
    both = [Node(number, addresses) for number in (1, 2)]
    for node in both:
        await node.server.start()
    made = nodes.Nodes(addresses[:1], channels, needs_tokens=True)
    tokens = Tokens(made)
    following = leaders.Leaders(made, tokens)
    joining = RequestCoalescer(made, following, tokens.has_rate_limit)

    async def send(*shards, token="free", payload=b""):
        message = {"payload": payload}
        result = await joining.send(
            SendRequest(
                records=[
                    {"destination": "d", "key": KEYS[shard], "message": message} for shard in shards
                ]
            ),
            token,
        )
        await asyncio.sleep(0.01)
        return result.receipts[0].shard

    watching = asyncio.create_task(made.watch())
    try:
        async with asyncio.timeout(SECONDS_MAX):
            yield send, *both
    finally:
        await following.close()
        watching.cancel()
        await asyncio.wait([watching])
        await channels.close()
        for node in both:
            await node.server.stop(None)


async def until_taken_by(number, send, *shards):
    while await send(*shards) != number:
        pass


async def test_a_call_goes_to_the_leader_of_most_of_its_records(monkeypatch):
    async with cluster(monkeypatch) as (send, _, _):
        await until_taken_by(2, send, 1, 2, 2)
        assert await send(2, 1, 1) == 1


@pytest.mark.parametrize("number", [1, 2])
async def test_a_token_with_a_rate_goes_to_the_process_that_its_name_selects(monkeypatch, number):
    """So all servers choose the same one, whichever node they use."""
    async with cluster(monkeypatch) as (send, _, _):
        token = f"limited-{number}"
        await until_taken_by(2, send, 2)
        while await send(3 - number, token=token) != number:
            pass
        large = b"x" * 2 * coalescing.LARGE_BYTES
        for shard, payload in (1, b""), (2, b""), (1, large), (2, large):
            assert await send(shard, token=token, payload=payload) == number
        assert [await send(1), await send(2)] == [1, 2], "other tokens still go to the leaders"


@pytest.mark.parametrize("why", ["another cluster", "no authentication", "unreachable"])
async def test_calls_stay_at_the_node_in_use(monkeypatch, why):
    async with cluster(monkeypatch) as (send, first, second):
        second.cluster_id, second.asks_for_tokens = (
            "theirs" if why == "another cluster" else "ours",
            why != "no authentication",
        )
        if why == "unreachable":
            await second.server.stop(None)
        while first.looks < 6:
            assert await send(2) == 1


async def test_a_leader_that_hangs_fails_its_calls_and_is_left_until_it_answers(monkeypatch):
    async with cluster(monkeypatch) as (send, _, second):
        await until_taken_by(2, send, 2)
        second.hangs = True
        with pytest.raises(Refusal, match="it hangs"):
            await until_taken_by(0, send, 2)
        assert await send(2) == 1
        second.hangs = False
        await until_taken_by(2, send, 2)


@pytest.mark.parametrize("position", [0, 1])
async def test_a_scattered_call_goes_to_the_process_on_shift(monkeypatch, position):
    monkeypatch.setattr(coalescing, "SHIFTS_CALL_SECONDS", 0.0)
    monkeypatch.setattr(leaders, "next_shift", lambda *_: Shift(0.001, position))
    async with cluster(monkeypatch) as (send, first, _):
        on_shift = 1 + first.addresses.index(sorted(first.addresses)[position])
        other = 3 - on_shift
        await until_taken_by(2, send, 2)
        assert await send(other, other, on_shift) == on_shift
        # A token's rate is enforced by one process, whoever is on shift.
        await until_taken_by(other, partial(send, token=f"limited-{other}"), 1, 2)
