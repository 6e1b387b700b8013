"""Runs an operator who moves the targets of the route back and forth, and checks queues across all
shards."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING

from spillway.broker.core import rows
from spillway.broker.core.queue_names import OUTBOX
from spillway.broker.runtime.replica.shard import Replica
from spillway.v1 import admin_service_pb2 as pb

from tests.properties.naive_shard import Outcome
from tests.simulation.cluster.clients import Operator
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.observer import Observer
    from tests.simulation.cluster.world import World


class Mover(Operator):
    """A queue has messages in one shard at a time, and its sequences and tokens only grow."""

    RATE = 1.0

    def __init__(self, world: World, name: str) -> None:
        super().__init__(world, name, random.Random(f"moves {world.seed}"))
        self.finished = not world.options.moves
        self._last: dict[bytes, tuple[int, Observer]] = {}  # by queue: its last sequence, and where
        self._tokens: dict[bytes, int] = {}

    async def run(self) -> None:
        """Moves until the faults are over."""
        names, undo = self.world.targets["all"], True
        while not self.world.calm:
            await asyncio.sleep(self.rnd.expovariate(self.RATE))
            await self._call(
                "ColocateRoute",
                pb.ColocateRouteRequest(
                    source="all",
                    destinations=self.rnd.sample(names, self.rnd.randint(0, len(names))),
                    undo=undo,
                ),
            )
            undo = not undo
        self.finished = True

    def follow(self, observer: Observer, out: Outcome) -> None:
        """Checks what a committed entry has done."""
        if self.world.options.moves:
            self._check_copies_go_on()
        if held := len(
            {message.sequence for _, message in out.stored}
            - {message.sequence for _, message in out.entered}
        ):
            self.world.counts["copies held"] += held
        for name, message in out.entered:
            last, there = self._last.get(name, (0, observer))
            if name == OUTBOX:
                continue
            if message.sequence <= last:
                raise Violation("I2", f"{name!r} gets the sequence {message.sequence} after {last}")
            if there is not observer:
                self.world.counts["queues moved"] += 1
                if there.naive.queues[name].left or any(
                    letter[0] == name for letter in there.naive.dead.values()
                ):
                    raise Violation(
                        "I2", f"{name!r} is in the shards {there.shard} and {observer.shard}"
                    )
            self._last[name] = message.sequence, observer
        for lease in [queue.lease for queue in out.granted if queue is not None]:
            if lease.token <= self._tokens.get(lease.queue, 0):
                raise Violation(
                    "I3",
                    f"{lease.queue!r} gets the token {lease.token} after "
                    f"{self._tokens[lease.queue]}",
                )
            self._tokens[lease.queue] = lease.token

    def _check_copies_go_on(self) -> None:
        """A move waits for the copies from outboxes, so they must never wait for the move."""
        for node in self.world.nodes.values():
            for leader in node.node.shards.led() if node.started else ():
                for line in leader.inbox._stopped.values():
                    if any(batch.copies is not None for batch in line.batches):
                        raise Violation(
                            "progress", f"copies for shard {leader.number} wait for a move"
                        )

    def check_final(self, replica: Replica) -> None:
        """Checks that a replica without messages keeps no shared body."""
        if replica.state.placed:
            made, keys = replica.state.checkpoint(), [rows.BODY, rows.BODY_USERS]
            replica.rows.commit(
                replica.applied, replica.applied_term, made.puts, made.deletes, made.ranges
            )
            if replica.rows.having(keys):
                raise Violation("I7", f"shard {replica.number} keeps a body that no message uses")
