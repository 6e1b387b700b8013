"""Refuses nodes that are too old for this client, because they would ignore options in silence.

A node gives its version in the topology, and joins no cluster with a node that is too old. So one
such response settles the question for the client's life. The oldest supported release does not give
its version yet. It is recognized by PROBE, a call that it was the first to know. Any token can tell
an unknown call from a refused one, whereas the status of a node needs the scope to read.
"""

from __future__ import annotations

import grpc
from spillway.client.errors import NodeTooOld
from spillway.client.net.connection import Channels
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1 import cluster_service_pb2_grpc as rpc

PROBE = "/spillway.v1.AdminService/ListSources"  # An empty request reads and changes nothing.
# The statuses of a call that may not have reached a node, and so says nothing about it.
UNANSWERED = frozenset({"UNAVAILABLE", "DEADLINE_EXCEEDED", "CANCELLED"})
TOO_OLD = "the node is too old for this client; first upgrade every node to 0.8.0 or later"


class VersionCheck:
    """Asks each node at most once whether it is new enough."""

    def __init__(self, channels: Channels) -> None:
        self._channels = channels
        self._passed: set[str] = set()  # addresses
        self._all_pass = False

    def heard(self, topology: pb.Topology) -> None:
        """Notes the version in a topology."""
        self._all_pass |= bool(topology.version)

    async def require(self, address: str, seconds: float) -> None:
        """Raises NodeTooOld, or gRPC's error if the node does not respond within `seconds`."""
        if self._all_pass or address in self._passed:
            return
        channel = self._channels.get(address, "control")
        try:
            # This comes first, because a refused PROBE would show in the node's audit log.
            stub = rpc.ClusterServiceStub(channel)
            self.heard((await stub.GetTopology(pb.GetTopologyRequest(), timeout=seconds)).topology)
        except grpc.aio.AioRpcError as error:
            if error.code().name in UNANSWERED:
                raise
            if error.code().name == "UNAUTHENTICATED":
                return  # The caller's own call will be refused, too.
        if self._all_pass:
            return

        probe: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(PROBE)
        try:
            await probe(b"", timeout=seconds)
        except grpc.aio.AioRpcError as error:
            if error.code().name in UNANSWERED:
                raise
            if error.code().name == "UNIMPLEMENTED":
                raise NodeTooOld(f"{address}: {TOO_OLD}") from None
        self._passed.add(address)
