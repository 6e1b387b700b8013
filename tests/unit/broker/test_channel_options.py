"""Tests the options with which programs open gRPC connections."""

from __future__ import annotations

import grpc
import pytest
from spillway.broker import app
from spillway.broker.runtime.peers import links
from spillway.client.net import connection
from spillway.cluster.raft import wire
from spillway.cluster.transport import grpc as transport


@pytest.mark.parametrize(
    "options", [app.CLIENT_OPTIONS, app.PEER_OPTIONS, links.CHANNEL_OPTIONS, connection._OPTIONS]
)
def test_the_keepalive_timeout_also_limits_the_wait_for_a_ping(options):
    """gRPC has a second setting for that, whose default is a minute."""
    assert dict(options)["grpc.http2.ping_timeout_ms"] == dict(options)["grpc.keepalive_timeout_ms"]


async def test_the_peers_port_takes_the_largest_raft_frame():
    """A node that catches up gets larger frames than a client may send."""

    async def echo(request, context):
        return request

    server = grpc.aio.server(options=app.PEER_OPTIONS)
    methods = {"Echo": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Peer", methods)])
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    await server.start()
    try:
        async with grpc.aio.insecure_channel(address, transport.OPTIONS) as channel:
            echoed = await channel.unary_unary("/Peer/Echo")(bytes(wire.FRAME_BYTES_MAX + 1))
        assert len(echoed) == wire.FRAME_BYTES_MAX + 1
    finally:
        await server.stop(None)
