"""Serves MemberService: lets nodes join the cluster. On the peers' port only.

A new node knows only the address of some member. That member forwards the request to the meta
group's leader, where `runtime.membership.joining` decides. The response lists all members.
"""

from __future__ import annotations

from typing import Any

from spillway.broker.config import is_nowhere, split_address
from spillway.broker.errors import ConfigError, RequestError
from spillway.broker.runtime.membership.joining import JoinCoordinator, introduction_of
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.services.rpc.fields import check_size
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS
from spillway.broker.services.rpc.status import guard
from spillway.cluster.raft.configuration import NODE_ID_LENGTH_MAX
from spillway.peer.v1 import member_service_pb2 as pb
from spillway.peer.v1 import member_service_pb2_grpc

NAME_LENGTH_MAX = 63
# Metadata of a call that another node passed on, so that nobody passes it on again.
PASSED_ON = "spillway-passed-on"


class MemberService(member_service_pb2_grpc.MemberServiceServicer):
    """Validates a Join request, and brings it to the node that can decide on it."""

    def __init__(
        self,
        meta: MetaRuntime,
        members: Members,
        joining: JoinCoordinator,
        leaders: Leaders,
        links: Links,
    ) -> None:
        self._meta = meta
        self._cluster = members
        self._joining = joining
        self._leaders = leaders
        self._links = links
        # This turns the handler's errors into gRPC statuses, from which the joining node learns why
        # it is refused. It checks no permissions.
        guard(self, "Join")

    async def Join(self, request: pb.JoinRequest, context: Any) -> pb.JoinResponse:
        """Adds a node to the cluster, or updates what the directory has about it."""
        _check(request)
        # A member that comes back unchanged needs no leader. There may be none until it is back.
        if self._joining.knows(request):
            return self._members()
        leader = await self._leaders.find_meta()
        passed_on = any(key == PASSED_ON for key, _ in context.invocation_metadata() or ())
        if leader != self._leaders.own and not passed_on:
            # `peer.auth` at the leader needs PASSED_ON, too. With TLS it would otherwise refuse the
            # call, because this node's certificate does not name the node that joins.
            response: pb.JoinResponse = await self._links.to(leader).member.Join(
                request, timeout=CALL_SECONDS, metadata=((PASSED_ON, self._leaders.own),)
            )
            return response
        await self._joining.join(request)
        return self._members()

    def _members(self) -> pb.JoinResponse:
        """Returns what a new node needs before it has the directory. In `app`, it gives the
        members' addresses to Raft's transport, and stores the id, by which it recognises peers of
        another cluster with the same name."""
        return pb.JoinResponse(
            members=map(introduction_of, self._meta.directory.members.values()),
            cluster_id=self._cluster.cluster_id,
        )


def _check(request: pb.JoinRequest) -> None:
    """Raises RequestError unless the node's names and addresses are fit to be stored in the
    directory."""
    member = request.member
    if not 0 < len(member.node_id) <= NAME_LENGTH_MAX <= NODE_ID_LENGTH_MAX or not all(
        character.isalnum() or character in "-_." for character in member.node_id
    ):
        raise RequestError(
            "node_id",
            f"is {member.node_id[:80]!r}; use 1 to {NAME_LENGTH_MAX} letters, digits, '-', '_' or "
            "'.'",
        )
    for name in ("peer_address", "client_address"):
        address = getattr(member, name)
        try:
            split_address(name, address)
        except ConfigError as error:
            raise RequestError(name, str(error)) from None
        if is_nowhere(address):
            raise RequestError(
                name,
                f"is {address}, which other nodes cannot reach; start it with "
                "--advertise peerhost:port/clienthost:port",
            )
    for name in ("zone", "host", "incarnation"):
        check_size(name, len(getattr(member, name)), NAME_LENGTH_MAX, "characters")
