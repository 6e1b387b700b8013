"""Serves ClusterService: reports who leads what and how the nodes are doing, drains, demotes and
removes nodes, and reads backups.

Clients watch the topology to find the leader of each shard. The other calls are for operators. Any
node takes them, and forwards changes to the meta group's leader.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

from spillway.broker.core import directory as d
from spillway.broker.core.access import READ
from spillway.broker.errors import RequestError, Unavailable
from spillway.broker.runtime.jobs.backup import Backups
from spillway.broker.runtime.membership.demotions import Demotions
from spillway.broker.runtime.membership.joining import JoinCoordinator
from spillway.broker.runtime.membership.placement import Placement
from spillway.broker.runtime.peers.all_leaders import insist
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.peers.node_status import NodeStatus
from spillway.broker.runtime.process.topology import Topology
from spillway.broker.services.auth.access import restricted
from spillway.broker.services.diagnosis.cluster_status import cluster_status
from spillway.broker.services.rpc.fields import check_name
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.status import guard
from spillway.contract.version import VERSION
from spillway.system.backup import META_GROUP
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1 import cluster_service_pb2_grpc

# Changes within this time go out together, so that many elections cause few responses.
WATCH_PERIOD_SECONDS = 0.05
# A change of a node is repeated for this long. An attempt without a quorum takes longer, so its
# error reaches the client without a second wait.
HANDOVER_SECONDS = 4.0
type _NodeResponse = (
    pb.DrainNodeResponse
    | pb.UndrainNodeResponse
    | pb.RemoveNodeResponse
    | pb.DemoteNodeResponse
    | pb.PromoteNodeResponse
)
_STATES = {
    d.STAYS: pb.NODE_STATE_ACTIVE,
    d.DRAINS: pb.NODE_STATE_DRAINING,
    d.GONE: pb.NODE_STATE_REMOVING,
}


class TopologyView:
    """Builds the topology as this node sees it, once for all callers."""

    def __init__(
        self,
        members: Members,
        topology: Topology,
        placement: Placement,
        leaders: Leaders,
        status: NodeStatus,
    ) -> None:
        self._members = members
        self.changes = topology
        self._placement = placement
        self._leaders = leaders
        self._config, self._meta = status.config, status.meta
        self._topology = pb.Topology()
        # The revisions of the leaders and of the members from which `_topology` was built.
        self._built_revisions: tuple[int, int] | None = None

    def nodes(self) -> list[pb.Node]:
        """Returns the nodes of the cluster."""
        stored_members, demoted = self._meta.directory.members, self._meta.directory.demoted
        nodes = []
        for member in self._members.values():
            stored = stored_members.get(member.node_id)
            nodes.append(
                pb.Node(
                    id=member.node_id,
                    address=member.client_address,
                    zone=stored.zone if stored else "",
                    host=stored.host if stored else "",
                    state=_STATES[stored.leaving if stored else d.STAYS],
                    demoted=demoted[member.node_id].why if member.node_id in demoted else "",
                )
            )
        return nodes

    def topology(self) -> pb.Topology:
        """Returns the topology, which must not be changed. It is the same object as long as nothing
        in it changes."""
        revisions = self.changes.revision, self._meta.directory.nodes_revision
        if self._built_revisions != revisions:
            self._built_revisions = revisions
            # WatchTopology compares by identity, so an equal topology must not replace the object.
            if (topology := self._build_topology()) != self._topology:
                self._topology = topology
        return self._topology

    def _build_topology(self) -> pb.Topology:
        members, config = self._members, self._config
        identity = self._meta.directory.identity
        topology = pb.Topology(
            cluster=config.cluster,
            cluster_id=members.cluster_id,
            # Clients ignore a topology with another cluster's id. By the former ids, running
            # clients accept a cluster that was restored from a backup.
            former_ids=identity.former if identity else (),
            # Without it, clients make a further call to find out whether the node is too old.
            version=VERSION,
        )
        # Until all members are known, the topology has only the cluster's identity.
        if not members.complete:
            return topology

        # Clients size their table of leaders by this. With 0 they ignore all shards below, and find
        # no leader.
        topology.shard_count = config.shards
        nodes = {node.id: node for node in self.nodes()}
        # A shard is led by a process with its own address, so the topology lists each process as a
        # node.
        for name, process in members.processes.items():
            node = nodes[process.node_id]
            # Clients look up a leader's address here, and cannot reach one that is not listed.
            topology.nodes.add(
                id=name,
                address=process.client_address,
                zone=node.zone,
                host=node.host,
                state=node.state,
                demoted=node.demoted,
            )

        for shard, replicas in sorted(self._placement.assignments().items()):
            topology.shards.add(
                shard=shard,
                leader=self._leaders.of(shard) or "",
                # Clients keep the leader of the highest term, so a node that lags cannot send them
                # back to an earlier one.
                term=self._leaders.seen(shard)[1],
                replicas=[members.process_of(node_id, shard) for node_id in replicas],
            )
        return topology


class ClusterService(cluster_service_pb2_grpc.ClusterServiceServicer):
    """Reports the cluster's state, and changes its members. One instance serves clients. Another
    one serves other nodes and forwards nothing, so no call can go in circles."""

    def __init__(
        self,
        meta_leader: MetaLeader,
        view: TopologyView,
        placement: Placement,
        joining: JoinCoordinator,
        status: NodeStatus,
        leaders: Leaders,
        links: Links,
        backups: Backups,
        demotions: Demotions,
    ) -> None:
        self._meta_leader = meta_leader
        self._view = view
        self._placement = placement
        self._joining = joining
        self._status = status
        self._leaders = leaders
        self._links = links
        self._backups = backups
        self._demotions = demotions
        # This turns the errors that these methods raise into gRPC statuses.
        guard(self, "DrainNode", "UndrainNode", "RemoveNode", "DemoteNode", "PromoteNode", "Backup")

    async def GetTopology(
        self, request: pb.GetTopologyRequest, context: Any
    ) -> pb.GetTopologyResponse:
        """See cluster_service.proto."""
        return pb.GetTopologyResponse(topology=self._view.topology())

    async def WatchTopology(
        self, request: pb.WatchTopologyRequest, context: Any
    ) -> AsyncIterator[pb.WatchTopologyResponse]:
        """See cluster_service.proto."""
        last_sent: pb.Topology | None = None
        changes = self._view.changes
        revision = changes.revision
        while True:
            topology = self._view.topology()
            if topology is not last_sent:
                last_sent = topology
                yield pb.WatchTopologyResponse(topology=topology)
            revision = await changes.wait(revision)
            await asyncio.sleep(WATCH_PERIOD_SECONDS)

    async def GetNodeStatus(
        self, request: pb.GetNodeStatusRequest, context: Any
    ) -> pb.GetNodeStatusResponse:
        """See cluster_service.proto."""
        return (
            self._status.own()
            if request.process_only
            else await self._status.whole(_gets_checklist(request))
        )

    async def GetClusterStatus(
        self, request: pb.GetClusterStatusRequest, context: Any
    ) -> pb.GetClusterStatusResponse:
        """See cluster_service.proto."""
        nodes = self._view.nodes()
        responses = await asyncio.gather(
            *(self._status.of(node.id, _gets_checklist(request)) for node in nodes)
        )
        found = {
            node.id: response
            for node, response in zip(nodes, responses, strict=True)
            if response is not None
        }
        return cluster_status(
            self._status.config.cluster, nodes, self._placement.assignments(), found
        )

    async def DrainNode(self, request: pb.DrainNodeRequest, context: Any) -> pb.DrainNodeResponse:
        """See cluster_service.proto."""
        return await self._leave(request, pb.DrainNodeResponse(), d.DRAINS, context)

    async def UndrainNode(
        self, request: pb.UndrainNodeRequest, context: Any
    ) -> pb.UndrainNodeResponse:
        """See cluster_service.proto."""
        return await self._leave(request, pb.UndrainNodeResponse(), d.STAYS, context)

    async def RemoveNode(
        self, request: pb.RemoveNodeRequest, context: Any
    ) -> pb.RemoveNodeResponse:
        """See cluster_service.proto."""
        return await self._leave(request, pb.RemoveNodeResponse(), d.GONE, context)

    async def _leave[Response: _NodeResponse](
        self, request: Any, response: Response, leaving: int, context: Any
    ) -> Response:
        """Has the meta group's leader set whether a node stays, drains or is gone."""
        check_name("node_id", request.node_id)
        change = partial(self._joining.leave, request.node_id, leaving)
        return await self._change_node(request, response, context, change)

    async def DemoteNode(
        self, request: pb.DemoteNodeRequest, context: Any
    ) -> pb.DemoteNodeResponse:
        """See cluster_service.proto."""
        return await self._set_demoted(request, pb.DemoteNodeResponse(), context, demoted=True)

    async def PromoteNode(
        self, request: pb.PromoteNodeRequest, context: Any
    ) -> pb.PromoteNodeResponse:
        """See cluster_service.proto."""
        return await self._set_demoted(request, pb.PromoteNodeResponse(), context, demoted=False)

    async def _set_demoted[Response: _NodeResponse](
        self, request: Any, response: Response, context: Any, *, demoted: bool
    ) -> Response:
        check_name("node_id", request.node_id)
        change = partial(self._demotions.order, request.node_id, demoted)
        return await self._change_node(request, response, context, change)

    async def _change_node[Response: _NodeResponse](
        self, request: Any, response: Response, context: Any, change: Callable[[], Awaitable[None]]
    ) -> Response:
        """Calls `change` if this process leads the meta group, and otherwise forwards the request.

        Changing a node can move that leadership, just as the operator makes the next call. These
        changes are idempotent, so the node that the client has called repeats them.
        """

        async def attempt() -> None:
            if await self._meta_leader.forward(request, type(response), service="cluster") is None:
                await change()
                # The forwarding node then waits until it has the change, or its next status could
                # show the old state.
                self._meta_leader.report_applied(context)

        await (attempt() if self._meta_leader.peer else insist(attempt, HANDOVER_SECONDS))
        return response

    async def Backup(
        self, request: pb.BackupRequest, context: Any
    ) -> AsyncIterator[pb.BackupResponse]:
        """See cluster_service.proto."""
        group, shards = request.group, self._status.config.shards
        if group > shards:
            raise RequestError("group", f"there is no shard {group}; there are {shards}")
        leader = await (
            self._leaders.find_meta() if group == META_GROUP else self._leaders.find(group)
        )
        if leader == self._leaders.own:
            async for part in self._backups.read(group):
                yield part
        elif self._meta_leader.peer:
            raise Unavailable(f"this node does not lead group {group}", leader)
        else:
            call: Any = self._links.to(leader).cluster.Backup(request)
            try:
                async for part in call:
                    yield part
            finally:
                # If the client has left, the leader must stop reading the backup, too.
                call.cancel()


def _gets_checklist(request: pb.GetNodeStatusRequest | pb.GetClusterStatusRequest) -> bool:
    """Returns whether the response includes the production checklist. Customers' tokens may read
    the status, too, and must not learn how the nodes are protected."""
    return request.checklist and restricted(READ) is None
