"""Decides where the staged records of a shard go: into its own queues, a holding queue, or the
outbox.

`PendingRecords` asks for this only when it stages them, with no entry in flight, because it depends
on which holding queues exist. While one does, all later messages for its queues join it, however
they come, or they would overtake the held ones. The plans go into the entry, so every replica makes
the same copies.

In a plan, `here` has the targets whose queues are in this shard, and `away` those that the outbox
serves. `holding` is the source of the route whose holding queue takes the message, or empty if the
copies are made at once.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from msgspec.structs import replace
from spillway.broker.core import drops
from spillway.broker.core.admission import prices
from spillway.broker.core.entry import CopyPlan, Enqueue, Notes, Option
from spillway.broker.core.outbox import PASSED_ORDINAL, trace_of
from spillway.broker.core.queue_names import (
    QueueName,
    Subject,
    as_unordered,
    destination_of,
    destination_of_target,
    holding_of,
    holding_of_record,
    is_bulk,
    names_of_copies,
    passed_on_target,
    split_queue,
    split_subject,
    target_of_queue,
    tenant_and_key_of,
    tenant_subject_of,
)
from spillway.broker.core.shard import Shard
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.requests.calls import Expansions, RecordBatch, Targets

# For this long, the receipt of a record that was passed on to another shard leads to its message.
TRACE_MS: Final = 86_400_000
# What a held record of a burst counts for when rounds are timed. Without it, a process that stores
# much and delivers little would take itself for idle, and spend its time on small entries.
HELD_OPERATIONS: Final = 4
_NO_OPTION: Final = Option(0, 0, b"", 0)


class CopyPlanner:
    """Makes the copy plans for one leader's entries. `CopyWriter` carries them out in each
    replica."""

    def __init__(
        self,
        number: int,
        state: Shard,
        context: Context,
        blocks: Callable[[QueueName], bool],
        expansions: Expansions,
    ) -> None:
        """`blocks` returns whether an erasure drops the new messages of a queue."""
        self._number = number
        self._state = state
        self._context = context
        self._colocation = context.colocation
        self._shard_count = context.config.shards
        self._blocks = blocks
        self._expansions = expansions
        # Caches the results of `_make_plans` during one `decide`, as most records of a tenant share
        # them.
        self._copy_plans: dict[tuple[Subject, bool, Targets], tuple[CopyPlan, CopyPlan]] = {}
        # The holding queues that earlier records of this entry may create. The state lacks them
        # yet.
        self._new_holdings: set[QueueName] = set()
        # Whether there is any holding queue. Usually there is none, which saves a read for each
        # record.
        self._any_held = False

    def waits(self, batch: RecordBatch) -> bool:
        """Returns whether a batch has a new message for a destination that is being moved.

        The leader sets its stream aside until the move ends. Otherwise the message would be stored
        in a shard that its queue is leaving.
        """
        moving = self._colocation.closed
        return batch.copies is None and (
            any(destination_of(name) in moving for name in batch.names)
            or any(
                destination_of_target(target) in moving
                for copied, _ in set((batch.route_targets or {}).values())
                for target in copied
            )
        )

    def is_misrouted(self, batch: RecordBatch) -> bool:
        """Returns whether a batch has copies that belong elsewhere, as far as this process knows.
        Their sender may know of a later move.

        `PendingRecords.stage` refuses it, and the sender's `Copier` tries again. `Granter` would
        not find a queue that lies in the wrong shard.
        """
        return batch.copies is not None and any(
            self._colocation.shard_of(name, self._shard_count) != self._number
            for name in batch.names
        )

    def decide(self, batches: list[RecordBatch]) -> int:
        """Sets the `copy_plans` of an entry's batches, and returns how many operations they count
        for in `Rounds`.

        Each copy of a high-priority record is one operation, even if it is made later. A
        best-effort record that is held counts as HELD_OPERATIONS.
        """
        self._any_held = any(counters.messages for counters in self._state.holdings)
        copies = size = held_operations = 0
        for batch in batches:
            batch.copy_plans = None
            if not batch.route_targets and not self._colocation.by_destination:
                continue
            for i, name in enumerate(batch.names):
                targets = batch.route_targets.get(i) if batch.route_targets else None
                best_effort = batch.held is not None and i in batch.held
                copy_plan = (
                    self._plan_direct(name)
                    if targets is None
                    else self._plan_routed(name, targets, best_effort)
                )
                if copy_plan is None:
                    continue
                if batch.copy_plans is None:
                    batch.copy_plans = [None] * len(batch.names)
                batch.copy_plans[i] = copy_plan
                if not copy_plan.holding:
                    copies += len(copy_plan.here)
                    size += len(copy_plan.here) * len(batch.bodies[i])
                elif not best_effort:
                    held_operations += len(copy_plan.here)
                elif self._context.admission.limited:  # otherwise it waits for no round
                    held_operations += HELD_OPERATIONS
        self._copy_plans.clear()
        self._new_holdings.clear()
        # Admission has charged these records in advance for the delivery of their copies. That
        # payment now goes into the funds that leases draw on. Without it, these leases would use up
        # what backlogs wait for.
        if copies:
            self._context.admission.funds.balance += prices.of_leases(copies, size)
        return copies + held_operations

    def _plan_direct(self, name: QueueName) -> CopyPlan | None:
        """Plans a record that is sent straight to a destination. None stores it in the queue that
        it names."""
        if destination_of(name) not in self._colocation.by_destination:
            return None
        destination, tenant, _ = split_queue(name)
        if self._colocation.shard_of(name, self._shard_count) != self._number:
            # Colocation has put this queue into another shard, and the outbox takes the record
            # there.
            target = passed_on_target(destination)
            return CopyPlan(here=(), away=(target,), skipped=(), holding=b"", routed=False)
        source = self._colocation.source_of(destination, tenant)
        if source and self._is_behind_held(source, name):
            # In its own queue, the record would overtake the held messages of its key.
            target = target_of_queue(name)
            return CopyPlan(here=(target,), away=(), skipped=(), holding=source, routed=False)
        return None

    def _plan_routed(self, name: QueueName, targets: Targets, held: bool) -> CopyPlan:
        """Plans a record to a route. `held` says that admission has let it in only for a holding
        queue."""
        subject = tenant_subject_of(name)
        bulk = is_bulk(name)
        copy_plans = self._copy_plans.get((subject, bulk, targets))
        if copy_plans is None:
            copy_plans = self._copy_plans[subject, bulk, targets] = self._make_plans(
                subject, bulk, targets
            )
        copy_plan, held_plan = copy_plans
        if copy_plan.here and (
            held or copy_plan is held_plan or self._is_behind_held(held_plan.holding, name)
        ):
            copy_plan = held_plan
            self._any_held = True
            self._new_holdings.add(holding_of_record(name))
        # An additional endpoint, like `acme#2`, may be erased without its tenant. The record is not
        # blocked then, so only that copy is left out.
        if self._state.erasures.marked and any("#" in target for target in copy_plan.here):
            copies = names_of_copies(copy_plan.here, tenant_and_key_of(name))
            unblocked = tuple(
                [target for i, target in enumerate(copy_plan.here) if not self._blocks(copies[i])]
            )
            erased = tuple(
                [
                    drops.LeftOut(target, drops.ERASURE, "")
                    for target in copy_plan.here
                    if target not in unblocked
                ]
            )
            return replace(
                copy_plan,
                here=unblocked,
                holding=copy_plan.holding if unblocked else b"",
                left_out=copy_plan.left_out + erased,
            )
        return copy_plan

    def _make_plans(
        self, subject: Subject, bulk: bool, targets: Targets
    ) -> tuple[CopyPlan, CopyPlan]:
        """Returns the usual plan for a tenant's messages to some targets, and the plan for one that
        must be held."""
        source, tenant = split_subject(subject)
        here, away = [], []
        for target in targets.copied:
            if self._colocation.lies_with(source, tenant, target):
                # Replicas read no policies, so the target's name must say if each copy gets a queue
                # of its own.
                here.append(
                    target
                    if self._context.policy(destination_of_target(target)).ordered
                    else as_unordered(target)
                )
            else:
                away.append(target)
        left_out = targets.left_out
        skipped, opted_out = (
            (drops.not_copyable(left_out), drops.refused_by_event(left_out))
            if left_out
            else ((), ())
        )
        held_plan = CopyPlan(
            here=tuple(here),
            away=tuple(away),
            skipped=skipped,
            holding=source,
            routed=True,
            opted_out=opted_out,
            left_out=left_out,
        )
        # If all targets are stopped or have a backlog, the copies would only wait. It is cheaper to
        # store the message once.
        if len(here) > 1 and self._expansions.is_behind(tenant, bulk, here):
            return held_plan, held_plan
        return replace(held_plan, holding=b""), held_plan

    def _is_behind_held(self, source: bytes, name: QueueName) -> bool:
        """Returns whether a route has earlier messages of the same tenant and key in a holding
        queue."""
        return self._any_held and (
            (holding := holding_of(source, name)) in self._new_holdings
            or self._state.open(holding) is not None
        )

    def add_to(
        self, notes: Notes | None, enqueues: list[Enqueue], batches: list[RecordBatch]
    ) -> Notes | None:
        """Returns the notes of an entry, with the copy plans of its batches."""
        plan_indexes: dict[CopyPlan, int] = {}
        for i, batch in enumerate(batches):
            if batch.copies is not None and self._colocation.by_destination:
                self._trace_passed_on(enqueues[i], batch.copies)
            if batch.copy_plans is None:
                continue
            notes = notes or Notes([], [], [])
            # An entry has each distinct plan once. Records refer to it by its index, and -1 means
            # no plan.
            notes.copy_plan_indexes[i] = [
                -1 if copy_plan is None else plan_indexes.setdefault(copy_plan, len(plan_indexes))
                for copy_plan in batch.copy_plans
            ]
        if notes is not None:
            notes.copy_plans = list(plan_indexes)
        return notes

    def _trace_passed_on(self, enqueue: Enqueue, copies: list[int]) -> None:
        """Gives each record that another shard has passed on a dedup id, by which it can be found
        from its receipt."""
        options = dict(enqueue.options or {})
        until = self._context.now_ms() + TRACE_MS
        for i, number in enumerate(copies):
            # The low bits of a copy's number say which target it is for. All ones mark a record
            # that was only passed on.
            if number & PASSED_ORDINAL == PASSED_ORDINAL:
                option = options.get(i, _NO_OPTION)
                options[i] = Option(
                    option.deliver_ms, option.expire_ms, trace_of(enqueue.producer, number), until
                )
        enqueue.options = options or None
