"""Defines `Cluster`, the client's API for the health of nodes, for draining, demoting and removing
them, and for backups. Its methods call ClusterService at any node."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from pathlib import Path

from spillway.client.admin.backup import BackupWriter, ChunkReader
from spillway.client.admin.backup_room import Room, room_in
from spillway.client.admin.calls import TIMEOUT_SECONDS, Calls
from spillway.client.admin.convert import from_pb, member
from spillway.client.errors import NodeNotFound, Unavailable
from spillway.client.model import BackupProgress, ClusterStatus, NodeReport, NodeState
from spillway.client.net.connection import Channels
from spillway.client.net.retry import Backoff
from spillway.client.net.topology import Router
from spillway.system.backup import Manifest
from spillway.v1 import cluster_service_pb2 as pb
from spillway.v1 import cluster_service_pb2_grpc as rpc
from spillway.v1.admin_service_pb2_grpc import AdminServiceStub

# How often a backup asks for each Raft group. The pauses in between grow, and together they outlast
# an election or a node's restart.
BACKUP_ATTEMPTS = 8
# A replica that lags by at most this many log entries counts as up to date. It is not 0, because
# nodes respond at different moments, and a busy shard writes hundreds of entries a second.
LAG_IN_STEP = 1000


class Cluster(Calls):
    """Manages nodes and takes backups. Get it from `Client.cluster`.

    A `timeout` is in seconds and includes retries. Methods raise Unavailable when it expires, and
    each lists its other errors.
    """

    def __init__(self, router: Router, channels: Channels) -> None:
        super().__init__(router, channels, rpc.ClusterServiceStub)
        self._admin = Calls(router, channels, AdminServiceStub)

    async def status(self, *, timeout: float = TIMEOUT_SECONDS) -> ClusterStatus:
        """Returns the state of nodes and Raft groups, with any problems and suggested fixes. Nodes
        have two seconds to respond."""
        response = await self._call(pb.GetClusterStatusRequest(), timeout)
        return status_from_pb(response)

    async def checklist(
        self, *, timeout: float = TIMEOUT_SECONDS
    ) -> dict[str, dict[str, str] | None]:
        """Returns for each node the items of the production checklist that it violates, each with a
        sentence. A node has None if it does not respond, or if the token may not read all
        destinations."""
        response = await self._call(pb.GetClusterStatusRequest(checklist=True), timeout)
        return {
            node.node.id: dict(node.checklist.violations) if node.HasField("checklist") else None
            for node in response.nodes
        }

    async def feature_level(self, *, timeout: float = TIMEOUT_SECONDS) -> int:
        """Returns the cluster's feature level, as one node knows it. Unlike `status`, it does not
        wait for other nodes."""
        response = await self._call(pb.GetNodeStatusRequest(), timeout)
        return int(response.feature_level)

    async def _require_version(self, address: str, seconds: float) -> None:
        """Accepts any node, because operators need these calls to upgrade old ones."""

    async def drain(self, node_id: str, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Moves every replica and leadership of a node to others. Returns when that is decided;
        `status` shows when it is done. Raises NodeNotFound, and InvalidArgument if too few nodes
        are left."""
        await self._call_about(NodeNotFound, pb.DrainNodeRequest(node_id=node_id), timeout)

    async def undrain(self, node_id: str, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Undoes `drain`. Raises NodeNotFound, and InvalidArgument if the node is being removed."""
        await self._call_about(NodeNotFound, pb.UndrainNodeRequest(node_id=node_id), timeout)

    async def remove(self, node_id: str, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Drains a node as `drain` does, then removes it from the cluster. Works for a dead node,
        too. Cannot be undone."""
        await self._call_about(NodeNotFound, pb.RemoveNodeRequest(node_id=node_id), timeout)

    async def demote(self, node_id: str, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Moves every leadership of a node to others until `promote`; its replicas stay. Returns
        when that is decided. Raises NodeNotFound, and InvalidArgument if too few nodes would be
        left to lead."""
        await self._call_about(NodeNotFound, pb.DemoteNodeRequest(node_id=node_id), timeout)

    async def promote(self, node_id: str, *, timeout: float = TIMEOUT_SECONDS) -> None:
        """Lets a node lead again, whether `demote` or the cluster itself has demoted it. Raises
        NodeNotFound."""
        await self._call_about(NodeNotFound, pb.PromoteNodeRequest(node_id=node_id), timeout)

    async def back_up(
        self,
        directory: str | Path,
        *,
        on_progress: Callable[[BackupProgress], None] = lambda progress: None,
    ) -> Manifest:
        """Writes a backup into a new or empty directory while the cluster keeps serving. It has
        everything that was acknowledged before the call. If a group's leader goes away, that group
        is begun again, up to BACKUP_ATTEMPTS times in total. `directory` may be a URL as a string:
        `s3://bucket/prefix`, `gs://…` or `az://…`. That needs the extra `archive`.

        Raises InvalidArgument if the directory is not empty, and Unavailable if a group's leader
        cannot be reached. Raises BackupError if the backup cannot be written, if the directory's
        volume is not mounted, or if the backup would take the space that a node on the same disk
        needs. A failed backup leaves no files in a directory. What it leaves in a bucket may be
        removed.
        """
        async with BackupWriter(directory, on_progress, self._room_in) as writer:
            while (group := writer.next_group()) is not None:
                await self._back_up_group(writer.reader(group))
            return await writer.finish()

    async def _room_in(self, directory: Path) -> Room:
        return await room_in(directory, await self.status(), self._admin)

    async def _back_up_group(self, reader: ChunkReader) -> None:
        backoff = Backoff(0.1, 4.0)
        last = Unavailable("")
        older: set[str] = set()
        for turn in range(BACKUP_ATTEMPTS):
            try:
                await self._attempt(turn, older, lambda stub, _: reader.read(stub), math.inf)
            except Unavailable as error:
                last = error
                await asyncio.sleep(backoff.next())
            else:
                return
        raise last


def groups_at_risk_without(found: ClusterStatus, node_id: str) -> tuple[int, ...]:
    """Returns the numbers of the groups that would have no majority of up-to-date voters if a node
    stopped now; 0 is the meta group. Includes groups without a leader, which nobody can judge.
    Leaves out groups in which the node has no vote, and those of one or two voters, which can never
    do without one."""
    return tuple(
        g.group
        for g in found.groups
        if node_id in g.voters
        and len(g.voters) > 2
        and (
            not g.leader
            or sum(
                r.node in g.voters
                and r.node != node_id
                and r.role != "recovering"
                and r.lag <= LAG_IN_STEP
                for r in g.replicas
            )
            <= len(g.voters) // 2
        )
    )


def status_from_pb(response: pb.GetClusterStatusResponse) -> ClusterStatus:
    """Returns the status as the client's own values."""
    nodes = tuple(
        from_pb(
            NodeReport,
            node,
            id=node.node.id,
            address=node.node.address,
            zone=node.node.zone,
            host=node.node.host,
            state=member(NodeState, node.node.state),
            demoted=node.node.demoted,
        )
        for node in response.nodes
    )
    return from_pb(ClusterStatus, response, nodes=nodes)
