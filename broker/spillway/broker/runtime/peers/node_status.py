"""Reports the status of this node, and asks the others for theirs.

Operators see it as the cluster's status (`services.admin.cluster`).
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from typing import NamedTuple

import grpc
from spillway.broker.checklist import violations
from spillway.broker.config import NodeConfig
from spillway.broker.core import features
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.disk import Disk
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.requests.load import Load
from spillway.cluster.raft.host import RaftHost
from spillway.contract.http.sealed import key_id_of
from spillway.contract.version import VERSION
from spillway.v1.cluster_service_pb2 import (
    GetNodeStatusRequest,
    GetNodeStatusResponse,
    GroupStatus,
    NodeChecklist,
)

log = logging.getLogger(__name__)

CALL_SECONDS = 2.0  # a node that does not respond in that time counts as unreachable


class NodeStatus(NamedTuple):
    """Builds the status of this process (`own`), of this node (`whole`), or of any node (`of`)."""

    config: NodeConfig
    levels: features.Range
    meta: MetaRuntime
    host: RaftHost
    disk: Disk
    load: Load
    links: Links
    members: Members
    unreachable: Callable[[], list[str]] = list

    def own(self) -> GetNodeStatusResponse:
        """Returns what this process says of itself in ClusterService.GetNodeStatus."""
        config, disk = self.config, self.disk
        status = GetNodeStatusResponse(
            node=config.node_id,
            version=VERSION,
            feature_min=self.levels.low,
            feature_max=self.levels.high,
            feature_level=self.meta.directory.level,
            disk_id=disk.id,
            disk_free_bytes=disk.free_bytes,
            disk_free_bytes_min=config.disk_free_bytes_min,
            streams=self.load.streams,
            streams_max=config.streams_max,
            seal_key_id=key_id_of(config.seal_public_key),
        )
        status.nodes_unreachable.extend(self.unreachable())
        for group, raft in sorted(self.host.status().items()):
            # These are not only for display. Without a leader's members and indexes,
            # `membership.placement` ends no leftover replica, and `membership.joining` never
            # finishes removing a node.
            status.groups.add(
                group=group,
                role=raft.role.value,
                leader=raft.leader or "",
                term=raft.term,
                commit_index=raft.commit_index,
                applied_index=raft.applied_index,
                durable_index=raft.durable_index,
                log_first_index=raft.log_first_index,
                log_last_index=raft.log_last_index,
                voters=raft.configuration.voters,
                learners=raft.configuration.learners,
                configuration_index=raft.configuration_index,
            )

        # Group 0 is the meta group, which does not count as a shard.
        shards = [group for group in status.groups if group.group]
        own = self.members.process_id
        status.processes.add(
            id=own,
            address=self._address(own),
            reachable=True,
            pid=os.getpid(),
            replicas=len(shards),
            leads=sum(group.role == "leader" for group in shards),
            streams=status.streams,
        )
        return status

    async def whole(self, checklist: bool = False) -> GetNodeStatusResponse:
        """Returns what all processes of this node say of themselves."""
        status = self.own()
        siblings = self.members.siblings
        if checklist:
            status.checklist.CopyFrom(
                NodeChecklist(violations=await asyncio.to_thread(violations, self.config))
            )
        if not siblings:
            return status

        responses = await asyncio.gather(
            *(self._ask(sibling, process_only=True) for sibling in siblings)
        )
        for sibling, response in zip(siblings, responses, strict=True):
            if response is None:
                status.processes.add(id=sibling, address=self._address(sibling))
            else:
                # `membership` asks whole nodes, and cannot finish removing a node unless it finds
                # the leader of every shard in their statuses.
                status.groups.extend(response.groups)
                status.processes.extend(response.processes)
                # `streams_max` applies to each process, so the fullest one is reported.
                status.streams = max(status.streams, response.streams)
        status.groups.sort(key=lambda group: group.group)
        # Sorting by length first puts process 10 after process 9.
        status.processes.sort(key=lambda process: (len(process.id), process.id))
        return status

    def _address(self, process: str) -> str:
        return self.members.processes.get(process, self.members.own).client_address

    async def of(self, node_id: str, checklist: bool = False) -> GetNodeStatusResponse | None:
        """Returns what any node says of itself; None if it does not respond."""
        if node_id == self.config.node_id:
            return await self.whole(checklist)
        return await self._ask(node_id, process_only=False, checklist=checklist)

    async def _ask(
        self, node_id: str, process_only: bool, checklist: bool = False
    ) -> GetNodeStatusResponse | None:
        # A node must respond in time even if one of its processes does not.
        seconds = CALL_SECONDS / 2 if process_only else CALL_SECONDS
        try:
            # A node that Raft hears from is up: its link may just be waiting before it connects
            # again.
            response: GetNodeStatusResponse = await self.links.to(node_id).cluster.GetNodeStatus(
                GetNodeStatusRequest(process_only=process_only, checklist=checklist),
                timeout=seconds,
                wait_for_ready=self.links.in_touch(node_id),
            )
        except (grpc.aio.AioRpcError, Unavailable) as error:
            log.debug("node %s did not report its status: %s", node_id, error)
            return None
        return response


def has_reliable_members(group: GroupStatus) -> bool:
    """Returns whether a status names the group's members reliably: it comes from the leader, and
    the configuration is committed."""
    return group.role == "leader" and group.configuration_index <= group.commit_index
