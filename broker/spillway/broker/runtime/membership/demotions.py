"""Demotes sick nodes, and makes a demoted node hand its leaderships over.

A node with a slow disk, CPU or network still sends heartbeats, so Raft alone would let it go on
leading. Such a node is called sick. `peer_health` gathers its peers' reports of that, the
complaints, and `core.sickness.verdicts` judges them.

A demotion is stored in the directory. So one leader decides for the whole cluster, and the
decision outlasts restarts. It is only a preference: a demoted node still votes and campaigns, and
leads for as long as no other node can.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter

from spillway.broker.core.directory.items import Demotion
from spillway.broker.core.sickness.verdicts import Judge, by_operator, refusal
from spillway.broker.errors import NotFound, RequestError, Unavailable
from spillway.broker.runtime.membership.peer_health import PeerWatch
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.cluster.raft.host import RaftHost

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5
# With fewer replicas a demotion is useless: every commit waits for the sick node, whoever leads.
REPLICAS_MIN = 3
TRANSFER_SECONDS = 3.0  # a sick leader needs longer than usual to finish its entries and hand over
# For this long after a restart, an earlier demotion does not make the node unready.
RESTART_MS = 15 * 60_000


class Demotions:
    """Obeys the demotions in the directory. On the meta group's leader, it also decides on them."""

    def __init__(
        self, context: Context, meta: MetaRuntime, host: RaftHost, watch: PeerWatch
    ) -> None:
        self._context = context
        self._meta = meta
        self._host = host
        self._watch = watch
        self._judge: Judge | None = None
        # Demotions change one at a time, because whether a node may be demoted depends on which
        # others are.
        self._changing = asyncio.Lock()
        self._started_ms = context.now_ms()

    @property
    def own(self) -> Demotion | None:
        """This node's demotion, if it is demoted."""
        return self._meta.directory.demoted.get(self._host.node_id)

    def fails_readiness(self) -> bool:
        """Returns whether a demotion makes this node unready. For a while after a restart, a
        demotion from before that restart does not: Kubernetes would halt a rolling update at this
        pod."""
        own = self.own
        return own is not None and (
            own.changed_ms >= self._started_ms
            or self._context.now_ms() - self._started_ms >= RESTART_MS
        )

    async def run(self) -> None:
        """Checks the peers' health and acts on demotions, until it is cancelled."""
        context, meta = self._context, self._meta
        while True:
            await context.idle_timer.pause(POLL_SECONDS)
            # The Raft host has no access to the directory, so it gets a copy of the names. It only
            # avoids them when it chooses a successor, and hands nothing over because of them.
            self._host.demoted = set(meta.directory.demoted)
            # With fewer nodes, no shard has enough replicas for a demotion to help.
            if len(meta.directory.members) >= REPLICAS_MIN:
                # `PeerWatch` has no loop of its own. Without this call, the process would send
                # neither vitals nor complaints, on which all automatic demotions depend.
                self._watch.check(context.clock.monotonic())
            if not meta.leading:
                # Complaints go to another node now. What the judge remembers would be stale in a
                # later term.
                self._judge = None
            elif not self._changing.locked():
                await self._decide()
            if self.own is not None:
                self._hand_over()

    def _hand_over(self) -> None:
        """Spreads this process's leaderships evenly over the healthy followers.

        A group is `serving` if its replica here leads. A node is `present` if it is connected and
        willing to lead.
        """
        host = self._host
        transfers: Counter[str] = Counter()
        for number in [number for number, group in host.groups.items() if group.serving]:
            candidates = [
                node_id
                for node_id in host.voters_of(number)
                if node_id in host.present and node_id not in host.demoted
            ]
            for node_id in sorted(candidates, key=transfers.__getitem__):
                if host.transfer(number, node_id, TRANSFER_SECONDS):
                    transfers[node_id] += 1
                    break

    # The meta group's leader

    def _nodes_up(self) -> set[str]:
        return {self._host.node_id, *self._host.present}

    async def _decide(self) -> None:
        """Stores the next demotion or promotion, if one is due."""
        context = self._context
        self._judge = self._judge or Judge(self._meta.directory)
        automatic = context.config.auto_demote and context.config.replicas >= REPLICAS_MIN
        async with self._changing:
            change = self._judge.next_change(
                self._watch.complaints() if automatic else [],
                self._nodes_up(),
                context.clock.monotonic(),
                context.now_ms(),
            )
            if change is not None:
                try:
                    await self._store(change)
                except (Unavailable, NotFound) as error:
                    log.debug("cannot demote or promote node %s: %s", change.node_id, error)

    async def order(self, node_id: str, demote: bool) -> None:
        """Demotes or promotes a node for an operator. Raises NotFound, RequestError or
        Unavailable."""
        directory = self._meta.directory
        async with self._changing:
            # An earlier change that timed out may still commit, and the checks below must see it.
            await self._meta.barrier()
            if not directory.members:
                raise Unavailable("the cluster is still forming; try again")
            if node_id not in directory.members:
                raise NotFound(
                    "node_id",
                    f"there is no node {node_id!r}; the nodes are "
                    f"{', '.join(sorted(directory.members))}",
                )
            known = directory.demoted.get(node_id)
            if demote and known is None and (why := refusal(node_id, directory, self._nodes_up())):
                raise RequestError(
                    "node_id",
                    f"node {node_id!r} cannot be demoted: {why}; first start, promote or add "
                    "another node",
                )
            if demote or known is not None:
                await self._store(by_operator(node_id, demote, known, self._context.now_ms()))

    async def _store(self, change: Demotion) -> None:
        """Commits and logs a change. A promotion is a `Demotion` with the cause NONE and an empty
        `why`."""
        await self._meta.put_demotion(change)
        if change.why:
            log.warning("node %s is demoted: %s", change.node_id, change.why)
        else:
            log.info("node %s may lead again", change.node_id)
