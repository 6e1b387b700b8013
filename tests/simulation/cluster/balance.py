"""Checks that no event disappears without a trace. For each tenant at each destination,

    accepted + redriven = waiting + delivered + dead-lettered + dropped

The left side is counted from the records in the shards' logs, of which `World.acknowledged` knows
that they include all that senders were told. The right side is what ListDeliveryCounts tells an
operator. What it calls delivered must have reached a consumer or a receiver.

A warehouse has no copies, so its world compares its counts with the archive instead.

Events that violate a tracking plan wait or are dead-lettered. ListStuckQueues must show all that
wait in held queues, and ListViolations every violation whose report was committed.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from typing import TYPE_CHECKING

from spillway.broker.core import drops
from spillway.broker.core.entry import CopyPlan, Enqueue, Entry, HeadsEntry
from spillway.broker.core.erasure import DROPPED
from spillway.broker.core.queue_names import INTERNAL_DESTINATION
from spillway.v1.admin_service_pb2 import ListStuckQueuesRequest
from spillway.v1.counts_pb2 import DeliveryCount, ListDeliveryCountsRequest
from spillway.v1.violations_pb2 import ListViolationsRequest

from tests.properties.naive_shard import Outcome, fans_of, subject_of_target
from tests.simulation.cluster.clients import Operator
from tests.simulation.cluster.violation import Violation

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World

Subject = bytes  # destination NUL tenant


class Ledger:
    """Notes what one shard has taken in."""

    def __init__(self) -> None:
        # To a destination or to the source of a route.
        self.records: list[tuple[Subject, CopyPlan | None]] = []
        self.redriven: Counter[Subject] = Counter()
        self.violations: Counter[tuple[Subject, str]] = Counter()  # by subject and action

    def follow(self, entry: Entry, out: Outcome) -> None:
        """Notes a committed entry."""
        for number, batch in enumerate(entry.enqueues):
            # The record of a copy was noted in the shard that it comes from.
            if batch.copies is None:
                self._note(
                    batch, fans_of(entry, number), out.enqueued[number], out.sequences[number], out
                )
        if isinstance(entry, HeadsEntry) and entry.notes is not None:
            for report in entry.notes.violations:
                for kind, count in report.counts:
                    self.violations[report.subject, kind.action] += count
        self.redriven.update(
            key[1:-9] for key, done in zip(entry.redrives, out.redriven, strict=True) if done
        )

    def _note(
        self,
        batch: Enqueue,
        copy_plans: list[CopyPlan | None],
        repeated: int,
        sequences: list[int],
        out: Outcome,
    ) -> None:
        for position, name in enumerate(batch.queues):
            if position >= repeated >= 0 and sequences[position] not in out.duplicates:
                self.records.append((_subject_of(name.removeprefix(DROPPED)), copy_plans[position]))


class Auditor(Operator):
    """Reads the counts once the world is at rest, and compares them."""

    def __init__(self, world: World, name: str = "auditor") -> None:
        super().__init__(world, name, random.Random(f"auditor {world.seed}"))

    async def run(self) -> None:
        """Checks the balance. A record that was stored late may come while it reads; then it reads
        again."""
        world = self.world
        while True:
            before = self._state()
            violations = self._violations()
            counts = {
                subject: one
                for name in sorted({subject.partition(b"\0")[0] for subject in before[0]})
                for subject, one in (await self._counts_of(name.decode())).items()
            }
            shown = await self._violations_shown({subject for subject, _ in violations})
            if shown is not None and (self._state(), self._violations()) == (before, violations):
                break
            await asyncio.sleep(1.0)

        if shown != violations:
            raise Violation("balance", f"violations are shown as {shown}, and are {violations}")
        if violations:
            world.counts["violations balanced"] += violations.total()
        taken_in, waiting, _ = before
        received = world.received()
        reached = Counter(
            _subject_of(observer.bodies[sequence][0])
            for observer in world.observers.values()
            for sequence in observer.acked_by
            if (observer.shard, sequence) in received
        )
        for subject in sorted({*taken_in, *counts}):
            destination, tenant = subject.decode().split("\0")
            if destination in world.warehouses:
                world.balance_warehouse(tenant, counts.get(subject, DeliveryCount()))
                continue
            self._compare(
                subject,
                taken_in[subject],
                waiting[subject],
                counts.get(subject, DeliveryCount()),
                reached[subject],
            )
        world.counts["balances checked"] += len(taken_in)
        self.finished = True

    def _state(self) -> tuple[Counter[Subject], Counter[Subject], int]:
        """Returns what was accepted or redriven, what waits, and a number that changes with every
        other outcome."""
        taken_in: Counter[Subject] = Counter()
        waiting: Counter[Subject] = Counter()
        for observer in self.world.observers.values():
            for subject, copy_plan in observer.ledger.records:
                taken_in.update(self._meant_for(subject, copy_plan))
            taken_in += observer.ledger.redriven
            waiting.update(
                _subject_of(name)
                for name, queue in observer.naive.queues.items()
                for _ in queue.left
            )
            waiting.update(_subject_of(name) for _, _, name, _ in observer.naive.held)
        return (
            taken_in,
            waiting,
            sum(len(observer.history) for observer in self.world.observers.values()),
        )

    def _violations(self) -> Counter[tuple[Subject, str]]:
        """Returns the violations by subject and action, and the messages of held queues."""
        found: Counter[tuple[Subject, str]] = Counter()
        for observer in self.world.observers.values():
            found += observer.ledger.violations
            for name, queue in observer.naive.queues.items():
                if queue.quarantine is not None:
                    found[_subject_of(name), "waiting"] += len(queue.left)
        return found

    async def _violations_shown(
        self, subjects: set[Subject]
    ) -> Counter[tuple[Subject, str]] | None:
        """Returns the same as an operator sees it, or None if shards did not respond."""
        shown: Counter[tuple[Subject, str]] = Counter()
        for subject in sorted(subjects):
            destination, tenant = subject.decode().split("\0")
            listed = await self._call("ListViolations", ListViolationsRequest(tenant=tenant))
            request = ListStuckQueuesRequest(destination=destination, tenant=tenant, page_size=1000)
            stuck = await self._call("ListStuckQueues", request)
            if listed.shards_missing or stuck.shards_missing:
                return None
            shown[subject, "waiting"] = sum(queue.messages for queue in stuck.queues if queue.held)
            for violation in listed.violations:
                for part in violation.destinations:
                    if part.destination == destination:
                        shown[subject, violation.action] += part.count
        return shown

    def _meant_for(self, subject: Subject, copy_plan: CopyPlan | None) -> list[Subject]:
        """Returns where a record must have an outcome. The leader's word is taken only where the
        world cannot know: for a tenant that changes its subscriptions, which `Switcher.check`
        covers, and for an erased record, whose source the log does not name."""
        destination, _, tenant = subject.partition(b"\0")
        routes = {
            route.source: [target.destination for target in route.targets]
            for route in self.world.routes
        } | self.world.targets
        targets = routes.get(destination.decode())
        if copy_plan is not None and (
            destination == INTERNAL_DESTINATION or (targets and self.world.options.subscriptions)
        ):
            targets = [
                *copy_plan.here,
                *copy_plan.away,
                *(one.target for one in copy_plan.left_out),
            ]
        return (
            [subject]
            if targets is None
            else [subject_of_target(target, tenant) for target in targets]
        )

    async def _counts_of(self, destination: str) -> dict[Subject, DeliveryCount]:
        request, found = (
            ListDeliveryCountsRequest(
                destination=destination, total=True, page_size=self.rnd.choice((2, 1000))
            ),
            {},
        )
        while True:
            page = await self._call("ListDeliveryCounts", request)
            if page is None:
                raise Violation("balance", f"the counts of {destination!r} cannot be read")
            found |= {f"{destination}\0{one.tenant}".encode(): one for one in page.counts}
            if not page.next_page_token:
                return found
            request.page_token = page.next_page_token

    def _compare(
        self, subject: Subject, taken_in: int, waiting: int, counts: DeliveryCount, reached: int
    ) -> None:
        dropped = {drops.NAMES[one.reason]: one.count for one in counts.dropped}
        if taken_in != waiting + counts.delivered + counts.dead_lettered + sum(dropped.values()):
            raise Violation(
                "balance",
                f"{subject!r} has accepted or redriven {taken_in} events, but {waiting} wait, "
                f"{counts.delivered} are delivered, {counts.dead_lettered} are dead-lettered, and "
                f"these are dropped: {dropped}",
            )
        if counts.delivered != reached:
            raise Violation(
                "balance",
                f"{subject!r} counts {counts.delivered} events as delivered, and {reached} of "
                "them have arrived",
            )
        self.world.counts.update(
            {f"dropped by {reason}": count for reason, count in dropped.items()}
        )


def _subject_of(queue: bytes) -> Subject:
    return b"\0".join(queue.split(b"\0")[:2])
