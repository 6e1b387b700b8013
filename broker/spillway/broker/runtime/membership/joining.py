"""Lets nodes join and leave the cluster, and keeps their records in the directory current.

A node introduces itself with the Join call (`services.peer.member`), also when its address or
version has changed. An operator drains or removes it (`services.admin.cluster`). The meta group's
leader decides, and each refusal says what to do instead.

A node's incarnation identifies its data directory. It distinguishes a node that comes back from
another one with the same id.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterable

import grpc
import msgspec
from spillway.broker.config import is_nowhere
from spillway.broker.core import directory as d
from spillway.broker.core import features
from spillway.broker.errors import NotFound, RequestError, Unavailable
from spillway.broker.runtime.membership.feature_levels import Levels
from spillway.broker.runtime.membership.placement import Placement
from spillway.broker.runtime.membership.presence import Presence
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.peers.node_status import CALL_SECONDS, NodeStatus, has_reliable_members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.cluster.raft.host import RaftHost
from spillway.contract.processes import node_of
from spillway.peer.v1.member_service_pb2 import ClusterMember, JoinRequest, JoinResponse
from spillway.system.backup import META_GROUP

log = logging.getLogger(__name__)

# How many addresses a node that has lost the cluster tries at once.
CALLS_AROUND_MAX = 3
# The timeout is short, because the rest of `Balance.ask` waits for these calls.
CALL_AROUND_SECONDS = 1.0
FORMING = "the cluster is still forming; try again"


class JoinCoordinator:
    """Introduces this node to the cluster. On the meta group's leader, it also adds and removes
    nodes."""

    def __init__(
        self,
        context: Context,
        meta: MetaRuntime,
        host: RaftHost,
        members: Members,
        presence: Presence,
        levels: Levels,
        placement: Placement,
        leaders: Leaders,
        links: Links,
        status: NodeStatus,
    ) -> None:
        self._context = context
        self._meta = meta
        self._host = host
        self._members = members
        self._presence = presence
        self._levels = levels
        self._placement = placement
        self._leaders = leaders
        self._links = links
        self._status = status
        self._called_around = 0  # how many addresses `_call_around` has asked so far
        # Whether the transport has addresses that other nodes reported, not those of the directory.
        self._uses_reported_addresses = False
        # Members change one at a time, because the checks and the placement for a change must see
        # the previous one.
        self._changing = asyncio.Lock()

    # This node

    def introduction(self) -> ClusterMember:
        """Returns what this node says of itself."""
        own, config, levels = self._members.own, self._context.config, self._levels.own
        return ClusterMember(
            node_id=own.node_id,
            peer_address=own.peer_address,
            client_address=own.client_address,
            zone=config.zone,
            host=config.host,
            incarnation=self._host.hello().incarnation,
            feature_min=levels.low,
            feature_max=levels.high,
        )

    async def introduce(self) -> None:
        """Reports to the meta group what is new about this node. If the group's leader cannot be
        reached, this node or the others may have moved, or this node was removed. Then it asks any
        node that responds."""
        config = self._context.config
        known = self._meta.directory.members.get(config.node_id)
        if known is None:
            return
        introduction = self.introduction()
        request = JoinRequest(
            cluster=config.cluster,
            member=introduction,
            inside=True,
            shard_count=config.shards,
            replica_count=config.replicas,
            cluster_id=self._members.cluster_id,
        )
        leader, _ = self._host.leader_of(META_GROUP)
        if leader is None or not self._presence.in_touch(leader):
            await self._call_around(request)
            return
        # The leader is reachable again, so the directory's addresses replace the reported ones.
        if self._uses_reported_addresses:
            self._uses_reported_addresses = False
            self._members.connect(self._members.others())
        if introduction_of(known) != introduction:
            leader = self._leaders.of_meta()
            if leader == config.node_id:
                await self.join(request)
            else:
                await self._links.to(leader).member.Join(request, timeout=CALL_SECONDS)

    async def _call_around(self, request: JoinRequest) -> None:
        """Asks at a few of the addresses where nodes of the cluster may be, and at the next ones
        each time."""
        members, own = self._members, self._context.config.node_id
        addresses = list(
            dict.fromkeys(
                (
                    *self._context.config.join,
                    *members.others().values(),
                    *(
                        member.peer_address
                        for member in self._meta.directory.members.values()
                        if member.node_id != own
                    ),
                )
            )
        )
        chosen = [
            addresses[(self._called_around + offset) % len(addresses)]
            for offset in range(min(len(addresses), CALLS_AROUND_MAX))
        ]
        self._called_around += len(chosen)
        calls = (self._links.join_at(address, request, CALL_AROUND_SECONDS) for address in chosen)
        responses = await asyncio.gather(*calls, return_exceptions=True)
        for address, response in zip(chosen, responses, strict=True):
            # With TLS, a dead address fails in the handshake. The other responses still count.
            if isinstance(response, Unavailable):
                log.debug("cannot reach the meta group's leader; asked %s: %s", address, response)
                continue
            if isinstance(response, JoinResponse):
                # A reported address replaces neither one that works, nor one from the operator's
                # settings that is still in use.
                reported = {
                    member.node_id: member.peer_address
                    for member in response.members
                    if not self._presence.in_touch(member.node_id)
                    and (
                        member.node_id not in members.named
                        or members.get(member.node_id) != members.named[member.node_id]
                    )
                }
                self._uses_reported_addresses = True
                # Only Raft's transport gets these addresses. That suffices to reach the meta
                # group's leader, and so to get a current directory.
                members.connect({**members.others(), **reported})
                return
            if not isinstance(response, grpc.aio.AioRpcError):
                raise response
            if response.code() is grpc.StatusCode.NOT_FOUND:
                log.info("asked %s: %s", address, response.details())
                # NOT_FOUND comes from `check_newcomer`, and means that the cluster has removed this
                # node. This call ends the process.
                members.removed()
                return
            log.log(
                logging.WARNING
                if response.code() is grpc.StatusCode.INVALID_ARGUMENT
                else logging.DEBUG,
                "cannot reach the meta group's leader; asked %s: %s",
                address,
                response.details(),
            )

    def knows(self, request: JoinRequest) -> bool:
        """Returns whether a node that asks to join is in the cluster already, and nothing about it
        has changed. Any node can respond to this, as the meta group may have no leader until that
        node is back."""
        config = self._context.config
        known = self._meta.directory.members.get(request.member.node_id)
        return (
            known is not None
            and known.leaving != d.GONE
            and introduction_of(known) == request.member
            and request.cluster_id in ("", self._members.cluster_id)
            and (request.cluster, request.shard_count, request.replica_count)
            == (config.cluster, config.shards, config.replicas)
        )

    # The meta group's leader

    async def join(self, request: JoinRequest) -> None:
        """Adds a node to the cluster, or notes what is new about one. Works on the meta group's
        leader. Raises RequestError, which says what to do, or Unavailable."""
        async with self._changing:
            await self._join(request)

    async def _join(self, request: JoinRequest) -> None:
        config, new = self._context.config, request.member
        directory = self._meta.directory
        if not directory.members:
            raise Unavailable(FORMING)
        cluster_id = self._members.cluster_id
        if request.cluster != config.cluster:
            raise RequestError(
                "cluster",
                f"this is cluster {config.cluster!r}, not {request.cluster!r}; check the cluster "
                "and join settings",
            )
        if request.cluster_id not in ("", cluster_id):
            raise RequestError(
                "cluster_id",
                f"is {request.cluster_id}, and this is another cluster {config.cluster!r}, "
                f"{cluster_id}",
            )
        if request.inside and new.node_id not in directory.members:
            # A node ends when it learns that it was removed, so a deposed leader must not say so.
            await self._meta.barrier()

        known = directory.members.get(new.node_id)
        for setting, theirs, ours in (
            ("shards", request.shard_count, config.shards),
            ("replicas", request.replica_count, config.replicas),
        ):
            if theirs != ours:
                raise RequestError(
                    setting,
                    f"is {theirs}, but {ours} in this cluster, and cannot change; start the node "
                    f"with --{setting} {ours}",
                )
        if why := features.peer_refusal(
            directory.level, features.Range(new.feature_min, new.feature_max)
        ):
            raise RequestError("feature_max", why)
        hello = (
            self._host.hello()
            if new.node_id == config.node_id
            else self._host.hello_of(new.node_id)
        )
        check_newcomer(
            new, request.formed, request.inside, known, None if hello is None else hello.incarnation
        )
        if not request.inside:
            check_addresses(new, directory.members.values())

        if known is None or introduction_of(known) != new:
            leaving = d.STAYS if known is None else known.leaving
            await self._put(
                d.Member(
                    new.node_id,
                    0,
                    new.peer_address,
                    new.client_address,
                    new.zone,
                    new.host,
                    new.incarnation,
                    leaving,
                    new.feature_min,
                    new.feature_max,
                ),
                known,
            )

    async def leave(self, node_id: str, leaving: int) -> None:
        """Says what is to become of a node: it STAYS, it DRAINS (gives up its shards), or it is
        GONE (is removed). Works on the meta group's leader. Raises NotFound, RequestError or
        Unavailable."""
        async with self._changing:
            await self._leave(node_id, leaving)

    async def _leave(self, node_id: str, leaving: int) -> None:
        members = self._meta.directory.members
        if not members:
            raise Unavailable(FORMING)
        # This leader may not have applied yet what the one before it changed.
        await self._meta.barrier()
        members = self._meta.directory.members
        known = members.get(node_id)
        if known is None:
            raise NotFound(
                "node_id",
                f"there is no node {node_id!r}; the nodes are {', '.join(sorted(members))}",
            )
        if leaving == known.leaving:
            return
        if known.leaving == d.GONE:
            raise RequestError(
                "node_id",
                f"node {node_id!r} is being removed, and that cannot be undone; let it join again "
                "afterwards",
            )
        if leaving != d.STAYS and known.leaving == d.STAYS:
            reachable = {
                member.node_id
                for member in self._presence.there(members, self._context.clock.monotonic())
            }
            check_departure(
                node_id,
                [member.node_id for member in members.values() if member.leaving == d.STAYS],
                reachable,
                self._context.config.replicas,
            )
        await self._put(msgspec.structs.replace(known, leaving=leaving), known)

    async def _put(self, member: d.Member, known: d.Member | None) -> None:
        """Stores a node, and where shards belong with it."""
        members = {**self._meta.directory.members, member.node_id: member}
        changed = self._placement.elsewhere(members, self._context.clock.monotonic())
        await self._meta.put_member(
            member,
            create=known is None,
            replace=known is not None,
            etag=0 if known is None else known.revision,
            assignments=changed,
        )

    async def let_go(self) -> None:
        """Finds nodes that are being removed and no longer have a shard. Forgets those that have
        also left the meta group."""
        members = self._meta.directory.members
        going = {member.node_id for member in members.values() if member.leaving == d.GONE}
        freed = self._placement.freed
        # The set is changed in place.
        freed &= going
        meta = self._host.status_of(META_GROUP)
        # A change of the group's members that is not committed may still be undone.
        if meta is not None and meta.configuration_index <= meta.commit_index:
            for node_id in sorted(
                freed - {*meta.configuration.voters, *meta.configuration.learners}
            ):
                await self._meta.drop_member(node_id)
        # The placement only says where shards belong. Whether they have arrived is known to their
        # leaders.
        if going - freed and not any(
            node_id in assignment
            for assignment in self._placement.assignments().values()
            for node_id in going - freed
        ):
            freed |= going - await self._members_of_shards()

    async def _members_of_shards(self) -> set[str]:
        """Returns the nodes that are members of any shard's group, as the groups' leaders say.
        Raises Unavailable if one is unknown."""
        found: set[str] = set()
        unknown = set(range(1, self._context.config.shards + 1))
        leaders = sorted(
            {
                node_of(leader)
                for shard in unknown
                if (leader := self._leaders.of(shard)) is not None
            }
        )
        for status in await asyncio.gather(*map(self._status.of, leaders)):
            for group in status.groups if status is not None else ():
                if group.group in unknown and has_reliable_members(group):
                    unknown.discard(group.group)
                    found.update(group.voters, group.learners)
        if unknown:
            raise Unavailable(f"shard {min(unknown)} has no leader, or its members are changing")
        return found


def introduction_of(member: d.Member) -> ClusterMember:
    """Returns what a node said of itself."""
    return ClusterMember(
        node_id=member.node_id,
        peer_address=member.peer_address,
        client_address=member.client_address,
        zone=member.zone,
        host=member.host,
        incarnation=member.incarnation,
        feature_min=member.feature_min,
        feature_max=member.feature_max,
    )


def check_newcomer(
    new: ClusterMember, formed: bool, inside: bool, known: d.Member | None, running: str | None
) -> None:
    """Checks whether a node may be in this cluster. Raises RequestError with what to do, or
    NotFound if the node believes that it is in.

    Args:
        new: what the node says of itself.
        formed: whether its data directory has been part of some cluster.
        inside: whether it runs as a member already, and only reports what has changed.
        known: the node that the cluster has under this id.
        running: the incarnation of the node that runs under this id, as far as it is known.
    """
    if known is None:
        if formed or inside:
            refusal = NotFound if inside else RequestError
            raise refusal(
                "node_id",
                f"node {new.node_id!r} has the data of a cluster, but is not a node of this one: "
                "it belongs to another cluster, or was removed. Start it with an empty data_dir",
            )
        return
    if running is not None and running != new.incarnation:
        raise RequestError(
            "node_id", f"a node {new.node_id!r} is already running; choose another node_id"
        )
    # A running member may still report changes: until it is gone, the others need to know where it
    # is.
    if known.leaving == d.GONE and not inside:
        raise RequestError(
            "node_id",
            f"node {new.node_id!r} is being removed; wait until it is gone, and start with an "
            "empty data_dir",
        )
    if formed and known.incarnation not in ("", new.incarnation):
        raise RequestError(
            "node_id",
            f"node {new.node_id!r} of this cluster has other data; start it with its own "
            "data_dir, or an empty one",
        )


def check_addresses(new: ClusterMember, members: Iterable[d.Member]) -> None:
    """Checks whether a node that joins and those that are there can reach each other. Raises
    RequestError if it names an address of another node. Raises Unavailable if another node has
    named none at which it can be reached, as that may still come."""
    for member in members:
        if member.node_id == new.node_id:
            continue
        for name in ("peer_address", "client_address"):
            address = getattr(member, name)
            if is_nowhere(address):
                raise Unavailable(
                    f"node {member.node_id!r} advertises {address}, which other nodes cannot "
                    "reach; restart it with --advertise peerhost:port/clienthost:port"
                )
            if address == getattr(new, name):
                raise RequestError(
                    name,
                    f"is {address}, which node {member.node_id!r} already uses: choose another "
                    "address, or remove that node first if it is permanently gone",
                )


def check_departure(
    node_id: str, staying: list[str], there: Collection[str], replicas: int
) -> None:
    """Checks whether one of the nodes that stay may leave. `there`: those that respond, or did
    until lately. Raises RequestError with what to do."""
    if len(staying) <= 1:
        raise RequestError(
            "node_id",
            f"node {node_id!r} is the last one, and has the only replicas; let another node join "
            "first",
        )
    remaining = sorted(other for other in staying if other != node_id)
    need = min(replicas, len(staying))
    if len(remaining) < need:
        raise RequestError(
            "node_id",
            f"without node {node_id!r} there are {len(remaining)} nodes, and shards have {need} "
            "replicas; let another node join first",
        )
    silent = [other for other in remaining if other not in there]
    # The replicas of the leaving node would wait for ever to move to nodes that are down.
    if len(remaining) - len(silent) < need:
        raise RequestError(
            "node_id",
            f"without node {node_id!r} there are {len(remaining) - len(silent)} reachable nodes, "
            f"and shards have {need} replicas; start {', '.join(silent)}, or let another node "
            "join first",
        )
