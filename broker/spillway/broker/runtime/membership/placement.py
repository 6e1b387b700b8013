"""Brings the replicas and leaders of shards to the nodes where they belong.

The meta group stores where that is, as a list of nodes for each shard: its assignment. The meta
group's leader decides that with `cluster.placement`, whenever nodes come, leave, or stay away for
too long.

Each shard's leader brings its own group there, one step after the other (`cluster.steps`). There is
no plan that could be lost, so the next leader just goes on.

Each node makes the replicas that belong on it. It ends those that are no longer in a group,
according to the groups' leaders.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from functools import partial

from spillway.broker.core import directory as d
from spillway.broker.runtime.membership.presence import Presence
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.peers.node_status import NodeStatus, has_reliable_members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.shards import Shards
from spillway.cluster.errors import ChangeRefused
from spillway.cluster.placement import Site, place
from spillway.cluster.raft.configuration import ChangeKind, Configuration
from spillway.cluster.raft.host import RaftHost
from spillway.cluster.steps import HandOver, next_step
from spillway.system.backup import META_GROUP

log = logging.getLogger(__name__)

# The pause between changes of leader, because each makes a shard wait for a moment.
HAND_OVER_SECONDS = 0.5
# A process may run one hand-over and one new replica at a time for every 16 of its shards.
SHARDS_PER_STEP = 16
# If nodes times shards exceed this, the placement is computed in a thread, so that the leader keeps
# sending heartbeats.
PAIRS_AT_ONCE = 16_384
# Bounds the new replicas that the led groups fill at a time, for every SHARDS_PER_STEP shards,
# because each may need a snapshot of a whole shard.
MOVES_MAX = 1


class Placement:
    """Adds, ends and hands over this process's replicas. On the meta group's leader, it also
    decides where all shards belong."""

    def __init__(
        self,
        context: Context,
        founded: dict[int, list[str]],
        meta: MetaRuntime,
        host: RaftHost,
        members: Members,
        presence: Presence,
        shards: Shards,
        status: NodeStatus,
        add_replica: Callable[[int, list[str]], object],
    ) -> None:
        """`founded`: the nodes of each shard when the cluster was founded, which count until the
        directory has a placement. `add_replica`: makes a replica here."""
        self._context = context
        self._founded = founded
        self._meta = meta
        self._host = host
        self._members = members
        self._presence = presence
        self._shards = shards
        self._status = status
        self._add_replica = add_replica
        # Caches the result of `assignments`, with the revision of the members that it is from.
        self._assignments: tuple[int, dict[int, list[str]]] = (-1, {})
        self._handed_at = -1e9
        # The sites and the number of processes of the last computed placement, and its result.
        self._last: object = None
        self.admitting = False
        """Whether the last step added a node to the meta group. Nodes enter it one at a time, and
        many more may wait, so `Balance` then takes its steps faster."""
        # The inputs with which `settle` last found nothing to move, so that it need not compute
        # that again.
        self._placed: object = None
        self.freed: set[str] = set()
        """Nodes that are being removed and are no longer in any shard's group.
        `JoinCoordinator.let_go` finds them, and they may then leave the meta group, too."""

    def assignments(self) -> dict[int, list[str]]:
        """Returns where shards belong: shard -> node ids, the preferred leader first. Do not change
        it."""
        assignments = self._meta.directory.assignments
        if not assignments:
            return self._founded
        if self._assignments[0] != (revision := self._meta.directory.nodes_revision):
            self._assignments = (
                revision,
                {shard: list(assignment.nodes) for shard, assignment in assignments.items()},
            )
        return self._assignments[1]

    # This node's part

    def make_replicas(self) -> None:
        """Makes the replicas that belong here. A shard must wait while `RaftHost.ended` lists it,
        because the state of its former replica may still be on the disk."""
        own, process = self._context.config.node_id, self._members.process
        for shard, nodes in self.assignments().items():
            if (
                own in nodes
                and shard not in self._shards
                and process.has(shard)
                and shard not in self._host.ended()
            ):
                log.info("shard %d: adding a replica on this node", shard)
                # The replica starts without members, and waits for the group's leader to add it.
                self._add_replica(shard, [])

    def lead_groups(self, now: float) -> None:
        """Takes one step for each group that this node leads."""
        host, own = self._host, self._context.config.node_id
        wanted = self.assignments()
        self.admitting = False
        led = [shard.number for shard in self._shards.led()]
        if self._meta.leading:
            led.append(META_GROUP)
        statuses = {
            number: status for number in led if (status := host.status_of(number)) is not None
        }
        # A learner that does not respond copies nothing now, and may never do so. Other new
        # replicas do not wait for it.
        filling_replicas = sum(
            any(map(self._presence.in_touch, status.configuration.learners))
            for number, status in statuses.items()
            if number != META_GROUP
        )

        scale = max(1, len(self._shards) // SHARDS_PER_STEP)
        hand_overs_left = scale if now - self._handed_at >= HAND_OVER_SECONDS else 0
        for number, status in statuses.items():
            # Raft allows one change of members at a time, and the last one is not committed yet.
            if status.configuration_index > status.commit_index:
                continue
            nodes = (
                self._wanted_in_meta(status.configuration, now)
                if number == META_GROUP
                else wanted.get(number, [])
            )
            if not nodes:
                continue
            in_touch = (
                partial(self._in_touch_for_meta, status.configuration)
                if number == META_GROUP
                else self._presence.in_touch
            )
            step = next_step(status.configuration, nodes, own, in_touch)
            if step is None:
                continue
            if isinstance(step, HandOver):
                # A demoted node takes over only from a leader that has to leave the group.
                healthy = [to for to in step.to if to not in self._meta.directory.demoted]
                successors = healthy if healthy or own in nodes else step.to
                if hand_overs_left and any(host.transfer(number, to) for to in successors):
                    hand_overs_left -= 1
                    self._handed_at = now
                continue
            if step.kind is ChangeKind.ADD_LEARNER and number != META_GROUP:
                if filling_replicas >= MOVES_MAX * scale:
                    continue
                filling_replicas += 1
            self.admitting = step.kind is ChangeKind.ADD_LEARNER and number == META_GROUP
            what = f"group {number}: {step.kind.value} {step.node_id}"

            def done(outcome: int | ChangeRefused, what: str = what) -> None:
                if isinstance(outcome, ChangeRefused):
                    log.debug("%s: %s", what, outcome)
                else:
                    log.info("%s", what)

            host.propose_change(number, step, done)

    def _in_touch_for_meta(self, configuration: Configuration, node_id: str) -> bool:
        """Is like `Presence.in_touch`, but a node outside the meta group only has to be connected.

        A node that hears from no leader of the meta group asks its peers to hand it no shards (see
        `freshness`), and then does not count as in touch. A new node hears from that leader only
        once it is in the group, so it would never be added.
        """
        return self._presence.in_touch(node_id) or (
            node_id not in configuration and node_id in self._host.connected
        )

    def _wanted_in_meta(self, group: Configuration, now: float) -> list[str]:
        """Returns who belongs in the meta group, in order of preference: the number of voters is
        limited, so in a large cluster only the first ones vote.

        This node leads, and comes first. Then come the present voters, so that they stay voters,
        the learners, and the other nodes. Nodes that leave come after all of these, and those that
        have been away for long come last.
        """
        members = self._meta.directory.members
        # `leaving` is STAYS, DRAINS (the node gives up its shards) or GONE (it is being removed). A
        # GONE node that is not in the group was taken out already, maybe by another leader. It must
        # not come back.
        staying = [
            node_id
            for node_id in members
            if members[node_id].leaving != d.GONE
            or (node_id in group and node_id not in self.freed)
        ]
        rank = {
            node_id: 2
            if self._presence.away(node_id, now)
            else int(members[node_id].leaving != d.STAYS)
            for node_id in staying
        }
        own = self._context.config.node_id
        return sorted(
            staying,
            key=lambda node_id: (
                node_id != own,
                rank[node_id],
                node_id not in group.voters,
                node_id not in group.learners,
                node_id,
            ),
        )

    async def end_replicas(self) -> None:
        """Ends replicas that have left their group without learning of it, or that never became
        members.

        That a replica belongs elsewhere is not enough, because its group may still need its vote.
        The group's leader must confirm that it is no member.
        """
        own = self._context.config.node_id
        wanted = self.assignments()
        doubtful = [
            number
            for number, shard in self._shards.items()
            if own not in wanted.get(number, ()) and not shard.leading
        ]
        by_leader: dict[str, list[int]] = {}
        for number in doubtful:
            leader, _ = self._host.leader_of(number)
            if leader is not None and leader != own and leader in self._members:
                by_leader.setdefault(leader, []).append(number)
        leaders = sorted(by_leader)
        for leader, status in zip(
            leaders, await asyncio.gather(*map(self._status.of, leaders)), strict=True
        ):
            for group in status.groups if status is not None else ():
                if (
                    group.group in by_leader[leader]
                    and has_reliable_members(group)
                    and own not in group.voters
                    and own not in group.learners
                ):
                    # By the two indexes, the Raft host recognises an outdated status, and keeps a
                    # replica that has become a member again. Otherwise it ends the replica in its
                    # next turn.
                    self._host.drop_group(
                        group.group, group.configuration_index, group.commit_index
                    )

    # The meta group's leader

    def elsewhere(self, members: Mapping[str, d.Member], now: float) -> dict[int, list[str]]:
        """Computes the placement for these members. Returns the new node ids of each shard whose
        placement would change."""
        return self._placing(members, now)()

    def _placing(
        self, members: Mapping[str, d.Member], now: float
    ) -> Callable[[], dict[int, list[str]]]:
        """Returns the slow part of `elsewhere`, which may run in a thread."""
        config = self._context.config
        # These are the nodes that are not leaving, and have not been disconnected for long.
        staying = self._presence.there(members, now)
        # With too few nodes up, those that are away keep their replicas. Otherwise shards would get
        # fewer.
        if len(staying) < config.replicas:
            staying = [member for member in members.values() if member.leaving == d.STAYS]
        # A site is a node with its zone and its machine.
        sites = [Site(member.node_id, member.zone, member.host) for member in staying]
        processes = self._processes()
        assignments = self.assignments()

        def find() -> dict[int, list[str]]:
            # Most changes of a member, such as a new version, do not affect the placement.
            if not sites or (sites, processes, assignments) == self._last:
                return {}
            placed = place(
                sites, config.shards, min(config.replicas, len(sites)), assignments, processes
            )
            self._last = sites, processes, placed
            return {
                shard: nodes for shard, nodes in placed.items() if assignments.get(shard) != nodes
            }

        return find

    def _processes(self) -> int:
        """Returns how many processes the largest node has. A node that joins seems to have one
        until it reports its number. Taking the largest keeps that from changing the placement."""
        return max(
            (count for node_id, count in self._members.counts.items() if node_id in self._members),
            default=1,
        )

    async def settle(self, now: float) -> None:
        """Stores in the meta group who the nodes are, once, and then where shards belong whenever
        that changes."""
        meta = self._meta
        directory = meta.directory
        if not directory.members:
            founders = [
                d.Member(peer.node_id, 0, peer.peer_address, peer.client_address)
                for peer in self._members.values()
            ]
            # Until the founders are stored, `joining` and `demotions` refuse every change, because
            # the cluster is still forming.
            await meta.place_shards(self._founded, first=founders, cluster_id=self._identity())
            return
        if not directory.cluster_id:  # it was founded by a version that made none
            await meta.place_shards({}, cluster_id=self._identity())

        revision = directory.nodes_revision
        inputs = (
            revision,
            self._processes(),
            frozenset(member.node_id for member in self._presence.there(directory.members, now)),
        )
        if inputs == self._placed:
            return
        members = dict(directory.members)
        if len(members) * self._context.config.shards <= PAIRS_AT_ONCE:
            changed = self.elsewhere(members, now)
        else:
            changed = await asyncio.get_running_loop().run_in_executor(
                None, self._placing(members, now)
            )
            # The members have changed while the thread ran, so its result is out of date.
            if directory.nodes_revision != revision:
                return
        if changed:
            log.info("%d shards get a new placement", len(changed))
            await meta.place_shards(changed)
        else:
            self._placed = inputs

    def _identity(self) -> str:
        """Returns the identity that the cluster gets for ever. It is a new one, unless this node
        has one from founding the cluster alone or from a restore."""
        # A random float has 53 bits, and the product keeps them all.
        return self._members.cluster_id or f"{int(self._context.random() * (1 << 53)):016x}"
