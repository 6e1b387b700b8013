"""Tests what `spillway web` does about a node that hangs or is cut off, with two stand-ins for
nodes."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, nullcontext, suppress
from types import SimpleNamespace

import grpc
import pytest
from aiohttp.test_utils import make_mocked_request
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from spillway.client.net import versions
from spillway.client.net.connection import Channels
from spillway.v1.message_pb2 import ERROR_CODE_UNAVAILABLE
from spillway.v1.simple_service_pb2 import SendRequest, SendResponse
from spillway.web import nodes
from spillway.web.api import coalescing
from spillway.web.api.admin import Administration
from spillway.web.api.leaders import Leaders
from spillway.web.errors import Refusal
from spillway.web.guards.tokens import Tokens

from tests.waiting import until
from tests.web.server import SECONDS_MAX

REQUEST = SendRequest(records=[{"destination": "d", "message": {"payload": bytes(1000)}}])


class Node(grpc.GenericRpcHandler):
    """Answers as a node does. The one that gets the first call has a fault from then on."""

    def __init__(self, fault, faulty):
        self.fault, self.faulty, self.mended = fault, faulty, asyncio.Event()

    def service(self, details):
        async def answer(request, context):
            if details.method.endswith("/GetCaller"):
                await context.abort(grpc.StatusCode.UNIMPLEMENTED, "")
            if details.method == versions.PROBE:
                is_old = self.fault == "is too old"
                code = grpc.StatusCode.UNIMPLEMENTED if is_old else grpc.StatusCode.INVALID_ARGUMENT
                await context.abort(code, "")
            probe = details.method.endswith("/Check")
            if not probe and not self.faulty:
                self.faulty.append(self)
            fault = self.fault if self in self.faulty else ""
            if fault == "hangs" or (fault == "slow" and not probe):
                await self.mended.wait()
            if probe:
                unready = (
                    fault == "is demoted"
                    and HealthCheckRequest.FromString(request).service == "readiness"
                )
                return HealthCheckResponse(
                    status="NOT_SERVING" if unready else "SERVING"
                ).SerializeToString()
            if fault == "fails calls":
                await context.abort(grpc.StatusCode.UNAVAILABLE, "no leader")
            return SendResponse(
                receipts=[{}],
                errors=[{"code": ERROR_CODE_UNAVAILABLE}] * (fault == "fails records"),
            ).SerializeToString()

        return grpc.unary_unary_rpc_method_handler(answer)


@asynccontextmanager
async def two_nodes(fault):
    faulty, servers, channels = [], [grpc.aio.server(), grpc.aio.server()], Channels()
    stand_ins = [Node(fault, faulty) for _ in servers]
    made = nodes.Nodes(
        [f"127.0.0.1:{one.add_insecure_port('127.0.0.1:0')}" for one in servers],
        channels,
        needs_tokens=False,
    )
    for server, node in zip(servers, stand_ins, strict=True):
        server.add_generic_rpc_handlers([node])
        await server.start()
    watching = asyncio.create_task(made.watch())
    try:
        async with asyncio.timeout(SECONDS_MAX):
            yield made, stand_ins
    finally:
        watching.cancel()
        await asyncio.wait([watching])
        await channels.close()
        for server in servers:
            await server.stop(None)


@pytest.fixture
def hurried(monkeypatch):
    monkeypatch.setattr(nodes, "PROBE_SECONDS", 0.2)
    monkeypatch.setattr(nodes, "SILENT_SECONDS", 0.2)
    monkeypatch.setattr(nodes, "NO_NODE_WAIT_SECONDS", SECONDS_MAX)


@pytest.mark.parametrize("streams", [False, True])
async def test_a_call_at_a_node_that_hangs_fails_once_another_node_answers(hurried, streams):
    async with two_nodes("hangs") as (made, _):
        with pytest.raises(Refusal, match="may have taken effect") as refused:
            await (
                anext(made.stream("Any/Call", b"", ""))
                if streams
                else made.call("Any/Call", b"", "", seconds=3600)
            )
        assert refused.value.code == "UNAVAILABLE"


@pytest.mark.parametrize("fault", ["fails calls", "fails records"])
async def test_a_node_that_answers_but_reaches_no_leader_is_left(hurried, fault):
    async with two_nodes(fault) as (made, _):
        calls = coalescing.RequestCoalescer(made, Leaders(made, Tokens(made)))
        while (
            isinstance(
                result := (await asyncio.gather(calls.send(REQUEST, ""), return_exceptions=True))[
                    0
                ],
                Refusal,
            )
            or result.errors
        ):
            await asyncio.sleep(0.02)


async def test_a_demoted_node_is_left(hurried):
    async with two_nodes("is demoted") as (made, _):
        await made.call("Any/Call", b"", "")
        first = made.node
        await until(lambda: made.node.address != first.address)


async def test_a_demoted_node_at_the_only_address_gets_a_new_connection_and_stays_in_use(
    hurried, monkeypatch
):
    monkeypatch.setattr(nodes, "RECONNECT_SECONDS_MIN", 0.2)
    async with two_nodes("is demoted") as (made, _):
        del made._addresses[1:]
        await made.call("Any/Call", b"", "")
        first = made.node
        await until(lambda: made.node.channel is not first.channel)
        assert await made.call("Any/Call", b"", "")


async def test_the_calls_of_callers_that_hung_up_take_bounded_memory(monkeypatch):
    monkeypatch.setattr(coalescing, "HELD_BYTES_MAX", 10_000)
    async with two_nodes("slow") as (made, stand_ins):
        calls = coalescing.RequestCoalescer(made, Leaders(made, Tokens(made)))
        first = calls.send(REQUEST, "")
        with pytest.raises(Refusal, match="in flight"):
            for _ in range(20):
                calls.send(REQUEST, "").cancel()
        for node in stand_ins:
            node.mended.set()
        await first
        assert not (await calls.send(REQUEST, "")).errors


@pytest.mark.parametrize("fails", [False, True])
async def test_a_cancellation_that_grpc_swallows_still_ends_the_task(fails):
    """gRPC does that if a call ends at the same moment. The task that watches the nodes would run
    on, and the program with it."""
    began = asyncio.Event()

    async def probe(request, timeout):
        began.set()
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        if fails:
            raise grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
            )
        return b""

    channels = SimpleNamespace(get=lambda *_: SimpleNamespace(unary_unary=lambda _: probe))
    watching = asyncio.create_task(nodes.Nodes(["n1"], channels, needs_tokens=False).watch())
    await began.wait()
    watching.cancel()
    await asyncio.wait([watching], timeout=SECONDS_MAX)
    assert watching.cancelled()


@pytest.mark.parametrize(
    ("name", "body"),
    [
        ("PurgeDeadLetters", b'{"reason": ""}'),
        ("RedriveDeadLetters", b'{"reason": "HTTP 400"}'),
        ("DeadLetterStuckQueues", b'{"held_only": true}'),
    ],
)
async def test_a_selector_is_not_passed_to_nodes_that_would_ignore_it(name, body):
    async def call(path, *_):
        assert path == "AdminService/GetCaller"
        return b""  # An older node tells no feature level.

    request = make_mocked_request("POST", "/", match_info={"method": name})
    with pytest.raises(Refusal, match="upgrade every node"):
        await Administration(SimpleNamespace(call=call)).call(request, body, nullcontext())


async def test_a_node_that_is_too_old_gets_no_calls(monkeypatch):
    monkeypatch.setattr(nodes, "NO_NODE_WAIT_SECONDS", 0.01)
    async with two_nodes("is too old") as (made, _):
        await until(lambda: "too old" in made.trouble, "the nodes are found to be too old")
        with pytest.raises(Refusal, match=r"upgrade every node to 0\.8\.0"):
            await made.call("AdminService/DeleteTenants", b"", "")
