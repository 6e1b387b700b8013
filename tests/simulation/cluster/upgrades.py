"""Holds a cluster at the feature level of the last release, and upgrades it while it works."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from spillway.broker.core import features
from spillway.broker.core.shard import Shard

from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.node import SimNode
    from tests.simulation.cluster.world import World

RESTART_SECONDS = 0.1  # between the restarts of two processes


class Upgrade:
    """Says with which `feature_level_max` nodes start, and restarts them when that changes."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.level_max = features.BASELINE if world.options.upgrade_at else 0

    def plan(self) -> None:
        """Sets the time of the upgrade, if the run has one."""
        options = self.world.options
        if 0 < options.upgrade_at < 1:
            self.world.later(options.upgrade_at * options.seconds, self._begin)

    def _begin(self) -> None:
        self.level_max = 0
        self.world.counts["upgrades"] += 1
        for position, node in enumerate(self.world.nodes.values()):
            self.world.later(position * RESTART_SECONDS, partial(self._restart, node, node.life))

    def _restart(self, node: SimNode, life: int) -> None:
        if node.alive and node.life == life and not self.world.calm:
            node.stop()
            node.recover()

    def check(self, state: Shard) -> None:
        """Checks that nothing of the new level is written before the upgrade."""
        if self.level_max and any(counters.evicted for counters in state.counters.values()):
            raise Violation("upgrade", f"dead letters are evicted at level {self.level_max}")
