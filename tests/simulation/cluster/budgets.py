"""Gives the destination FULL a budget that a few messages fill, and checks what routes have skipped
against the logs."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Container
from typing import TYPE_CHECKING

from spillway.broker.core.entry import decode_entry
from spillway.broker.core.outbox import OutboxRecord, decode_outbox_record
from spillway.broker.core.queue_names import OUTBOX
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.message_pb2 import Message

from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

FULL = "a"


def draw(rnd: random.Random, policy: admin.DeliveryPolicy) -> None:
    """Adds a budget to a policy. Each message fits into it."""
    budget = rnd.choice((policy.retention, policy.tenant_retention))
    budget.bytes_max = rnd.choice((500, 2000))
    if rnd.random() < 0.3:
        budget.age_max.FromSeconds(1)


def skipped(world: World, stored: Container[tuple[bytes, bytes]]) -> set[tuple[bytes, bytes]]:
    """Returns (destination, payload) of the skipped copies. Each must be counted once, and have a
    notice waiting on every replica."""
    found = set()
    for number, observer in world.observers.items():
        _check_evictions(world, observer.evicted)
        missed: Counter[bytes] = Counter()
        routed = [
            OutboxRecord([], list(copy_plan.skipped), name.partition(b"\0")[2], body)
            for name, body, copy_plan in observer.routed.values()
        ]
        for promise in routed + [
            decode_outbox_record(body)
            for queue, body in observer.bodies.values()
            if queue == OUTBOX
        ]:
            for target in promise.overflowed:
                copy = target.encode(), Message.FromString(promise.body).payload
                if not world.options.budgets or target != FULL or copy in stored:
                    raise Violation(
                        "budget", f"{copy} counts as skipped, though it is stored or has no budget"
                    )
                found.add(copy)
                missed[copy[0] + b"\0" + promise.tenant_and_key.partition(b"\0")[0]] += 1
        if not world.options.budgets:
            continue

        counted = Counter(
            target.encode() + b"\0" + one.tenant_and_key.partition(b"\0")[0]
            for one in routed
            for target in one.overflowed
        )
        for _, command in observer.log.values():
            counted.update(dict(decode_entry(command).overflows))
        if counted != +missed:
            raise Violation(
                "budget",
                f"shard {number} has skipped {missed}, and counted {counted}",
            )
        world.counts["copies skipped"] += missed.total()
        for node in () if world.options.erasures else world.nodes.values():
            runtime = node.node.shards.get(number)
            if (
                runtime is not None
                and runtime.applied >= observer.last
                and (owed := dict(runtime.state.skips.after(b"", 1000))).keys() != counted.keys()
            ):
                raise Violation(
                    "budget",
                    f"shard {number} on {node.name} has skipped {counted}, and owes notices to "
                    f"{owed}",
                )
    return found


def _check_evictions(world: World, evicted: Counter[bytes]) -> None:
    """Checks that a shard has evicted only dead letters of FULL, and only if a route skips it."""
    skips = world.options.subscriptions or any(
        target.over_budget == admin.OVER_BUDGET_SKIP
        for route in world.routes
        for target in route.targets
    )
    allowed = evicted[FULL.encode()] if world.options.budgets and skips else 0
    if evicted.total() != allowed:
        raise Violation("budget", f"dead letters without their own quota were evicted: {evicted}")
    world.counts["dead letters evicted"] += allowed
