"""Decides who may call on the peers' port: nodes, each under its own name. This needs TLS between
nodes. Without it, anyone who reaches the port may call.

TLS only proves that the authority has signed a caller's certificate. This interceptor also compares
its names with the members, so that a removed node is refused, and no node speaks for another.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import grpc
from spillway.broker.runtime.peers.members import Members
from spillway.broker.services.auth.refusal_log import Refusals
from spillway.broker.services.peer.member import PASSED_ON
from spillway.broker.services.rpc.intercept import intercept
from spillway.cluster.transport.tls import certified_names
from spillway.contract.processes import node_of
from spillway.peer.v1 import member_service_pb2, share_service_pb2

log = logging.getLogger(__name__)

# Only the processes of this node may call this service.
SIBLINGS = "/spillway.peer.v1.ProcessService/"
# Raft's service is not checked here. It compares the names itself, when a connection says hello.
EXCHANGES = "/spillway.peer.v1.PeerService/"
# A refusal has the number of shards in this trailer. A new node needs that number before it can
# join, and until then it may not ask for the topology.
SHARD_COUNT = "spillway-shard-count"


class PeerNames(grpc.aio.ServerInterceptor):
    """Refuses callers whose certificate names no node of the cluster, or not the node that the
    request names."""

    def __init__(self, members: Members, shard_count: int) -> None:
        self._members = members
        self._trailers = ((SHARD_COUNT, str(shard_count)),)
        self._refusals = Refusals(log, "peer_listen")

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> Any:
        """See grpc.aio.ServerInterceptor."""
        handler = await continuation(handler_call_details)
        method = handler_call_details.method
        if handler is None or method.startswith(EXCHANGES):
            return handler

        @asynccontextmanager
        async def guard(request: Any, context: Any) -> AsyncIterator[Any]:
            if why := self._stranger(method, request, context):
                self._refusals.note(f"{context.peer()}: {method}: {why}", f"{method}: {why}")
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, why, self._trailers)
            yield context

        return intercept(handler, guard)

    def _stranger(self, method: str, request: Any, context: Any) -> str:
        """Returns why the caller may not make this request; "" if it may."""
        names = certified_names(context)
        certified = ", ".join(map(repr, names)) or "nobody"
        # A node that joins is no member yet, so it only has to be who it says. A member may also
        # forward its request to the meta group's leader.
        if isinstance(request, member_service_pb2.JoinRequest) and not self._passed_on(
            names, context
        ):
            joining_id = request.member.node_id
            return (
                ""
                if joining_id in names
                else (
                    f"the certificate names {certified}, but the node that wants to join is "
                    f"{joining_id[:80]!r}"
                )
            )
        if method.startswith(SIBLINGS) and self._members.own.node_id not in names:
            return (
                f"the certificate names {certified}, but only this node's own processes may make "
                "this call"
            )
        # While this node is joining, it does not know the members, and would refuse them all.
        if self._members.complete and self._members.keys().isdisjoint(names):
            return f"the certificate names {certified}, which is not a node of the cluster"
        # `runtime.limits.report_tree` files a report under the id in the request. So without this
        # check, one node could replace another's share of the cluster's totals.
        if (
            isinstance(request, share_service_pb2.PoolRequest)
            and node_of(request.process_id) not in names
        ):
            return (
                f"the certificate names {certified}, but the request says that it comes from "
                f"{request.process_id[:80]!r}"
            )
        return ""

    def _passed_on(self, names: tuple[str, ...], context: Any) -> bool:
        """Returns whether a node of the cluster passes on the request of another one."""
        return any(
            key == PASSED_ON for key, _ in context.invocation_metadata() or ()
        ) and not self._members.keys().isdisjoint(names)
