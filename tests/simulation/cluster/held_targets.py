"""Checks that a leader knows the targets of all messages that it holds, also of those that an
earlier leader stored.

A leader releases a tenant's held messages when one of the targets that it knows wants more. So a
target that it does not know would wait for the others, which may be dead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from spillway.broker.core.queue_names import decode_target
from spillway.contract.hashing import BULK

from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

EVERY_SECONDS = 0.1


def watch(world: World) -> None:
    """Checks now, and from now on every so often."""
    for node in world.nodes.values():
        for number, runtime in node.node.shards.items() if node.started else ():
            observer = world.observers[number]
            has_looked = (
                runtime.leading
                and runtime.leader._may_propose
                and runtime.number not in runtime._process.unscheduled
            )
            if (
                has_looked
                and runtime.applied == observer.last
                and (unknown := _unknown(node.node.expansion_job, observer.naive.held))
            ):
                world.failed(
                    Violation(
                        "held",
                        f"{node.name} leads shard {number}, and does not know that it holds "
                        f"copies for {unknown}",
                    )
                )
    world.later(EVERY_SECONDS, lambda: watch(world))


def _unknown(expansion_job, held) -> set[bytes]:
    unknown = set()
    for holding, _, queue, _ in held:
        line = expansion_job._lines.get((holding[: holding.rfind(b"\0")], holding.endswith(BULK)))
        if line is None or queue.partition(b"\0")[0].decode() not in {
            decode_target(target)[0] for target in line.targets
        }:
            unknown.add(queue)
    return unknown
