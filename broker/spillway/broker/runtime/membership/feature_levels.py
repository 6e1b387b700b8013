"""Keeps the cluster at the highest feature level at which all of its nodes can work.

During a rolling upgrade, an old node would stop at an entry in a format that it cannot read. So new
formats are used only from a level on (`core.features`). Each node names its range of levels in the
first message (the hello) of its Raft connections, and `balance` has the meta group's leader raise
the level when all ranges allow it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from spillway.broker.core import directory as d
from spillway.broker.core import features
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.cluster.errors import StoreRefused
from spillway.cluster.raft.host import RaftHost

log = logging.getLogger(__name__)


class Levels:
    """Knows at which levels this node can work, and at which the others say that they can."""

    def __init__(
        self, own: features.Range, meta: MetaRuntime, host: RaftHost, members: Members
    ) -> None:
        self.own = own
        self._meta = meta
        self._host = host
        self._members = members
        self.keep: Callable[[int], None] = lambda level: None
        """Stores the cluster's level in the place that a starting node reads first: an older
        version must refuse the data."""

    def check(self, level: int) -> None:
        """Follows the cluster to a level. Raises StoreRefused if this node does not know it."""
        # `app` calls this at the start, and the meta group at each change of level. The error stops
        # a node that is too old before it meets formats that it cannot read.
        if why := features.refusal(level, self.own):
            raise StoreRefused(why)
        self.keep(level)

    def _of_nodes(self) -> dict[str, features.Range | None]:
        """Returns the levels at which the nodes say that they can work; None for a node without a
        connection. Leaves out nodes that are being removed."""
        members = self._meta.directory.members
        ranges: dict[str, features.Range | None] = {}
        # The directory of a new cluster has no members yet. Then the configured ones count.
        for node_id in [
            member.node_id for member in members.values() if member.leaving != d.GONE
        ] or self._members:
            hello = self._host.hello_of(node_id)
            ranges[node_id] = (
                None if hello is None else features.Range(hello.feature_min, hello.feature_max)
            )
        ranges[self._members.own.node_id] = self.own
        return ranges

    async def raise_level(self) -> None:
        """Raises the cluster's level as far as it can. Works on the meta group's leader.

        What a node said over an earlier connection does not count. It may run another version now,
        and would be lost with an entry that it cannot read.
        """
        present_level = self._meta.directory.level
        level = features.next_level(present_level, self._of_nodes().values())
        if level != present_level:
            log.info("raising the feature level to %d", level)
            await self._meta.raise_level(level)

    def rising(self) -> bool:
        """Returns whether the cluster's level is about to be raised, as far as this node can
        tell."""
        # While this is true, `freshness` keeps a starting process from serving clients, for a few
        # seconds at most.
        level = self._meta.directory.level
        return not self._meta.feature(self.own.high) and all(
            levels is None or levels.high > level for levels in self._of_nodes().values()
        )
