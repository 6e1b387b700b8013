"""Empties the outbox of a shard: copies what was produced to routes' sources to the shards of the
targets.

One chunk of the outbox's first messages is under way at a time. Its copies for one shard travel in
record batches called pieces. Each start of a copier, and each retry, begins a higher epoch. Within
an epoch each piece for a shard names the number of the copy before it, and the shard accepts only
what follows. So a piece that comes twice, or was sent by an earlier leader, is neither stored twice
nor hides one that was lost.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable

from spillway.broker.core.entry import Option
from spillway.broker.core.message import Message, count_before
from spillway.broker.core.outbox import PASSED_ORDINAL, copier_of, copy_number, decode_outbox_record
from spillway.broker.core.queue_names import (
    OUTBOX,
    Subject,
    as_unnumbered,
    is_passed_on,
    place_of_copy,
    subject_at_target,
    tenant_in,
)
from spillway.broker.core.redaction import redacted_text
from spillway.broker.core.shard import Shard
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.maintenance import PendingMaintenance
from spillway.broker.runtime.requests.calls import Call, RecordBatch, Reroutes
from spillway.primitives.backoff import Backoff

log = logging.getLogger(__name__)

# A chunk ends after this many bytes of copies, which bounds the memory and the work of one step.
CHUNK_BYTES = 512 << 10
# This limit applies instead to a chunk's first message if others wait behind it. If it is large,
# they would otherwise wait for one commit for each of its copies.
AWAITED_BYTES = 8 << 20
CHUNK_COPIES = 4096
CHUNK_MESSAGES = 1024
# A piece ends at this size, like a producer's record batch.
PIECE_BYTES = 16 << 10
COPY_BYTES = 48  # what a copy takes beside its body and name, roughly
# The backoff after a chunk has failed, as it does while a target's shard has no leader.
RETRY_SECONDS = 0.02
RETRY_SECONDS_MAX = 1.0
# An epoch has the term in its high bits and counts retries in the low ones, so a new leader's is
# higher.
EPOCH_SHIFT = 20
ABOVE_ALL_SEQUENCES = 1 << 64


class Copier:
    """Runs the task that empties one leader's outbox, and responds to producers when their copies
    are stored."""

    def __init__(
        self,
        number: int,
        term: int,
        state: Shard,
        maintenance: PendingMaintenance,
        context: Context,
        reroute: Reroutes,
        wake: Callable[[], None],
    ) -> None:
        """`maintenance` removes what is copied from the outbox, and `wake` asks the leader for an
        entry."""
        self._number = number
        self._state = state
        self._maintenance = maintenance
        self._context = context
        self._reroute = reroute
        self._wake = wake
        self._epoch = term << EPOCH_SHIFT
        # For each target shard, the number of the last copy that it got in this epoch.
        self._chain: dict[int, int] = {}
        # Every message up to this sequence has all its copies.
        self._copied_sequence = 0
        # A chunk may end within a message. This many copies of the next message are made already.
        self._next_target = 0
        # The sequence up to which a removal is proposed, or 0. There is only one at a time.
        self._trimming = 0
        # The batches whose producers wait, each with the sequence up to which the outbox must be
        # copied first.
        self._waiting: deque[tuple[int, RecordBatch]] = deque()
        self._woken = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Goes on where the last leader stopped, as this node leads the shard now."""
        if self._state.open(OUTBOX) is not None:
            self.wake()

    def stop(self) -> None:
        """Stops, as this node no longer leads the shard. The new leader gets the batches that wait
        if it can recognise a repetition; the others fail."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        waiting, self._waiting = self._waiting, deque()
        for _, batch in waiting:
            if batch.producer:
                self._reroute.pass_on(self._number, batch)
            else:
                batch.fail(f"shard {self._number}: the leader changed; the outcome is unknown")

    def wait(self, sequence: int, batch: RecordBatch) -> None:
        """Responds to the batch's call once everything up to a sequence is copied."""
        self._waiting.append((sequence, batch))
        self.wake()

    def wake(self) -> None:
        """Starts to copy if nothing does, as the outbox has something."""
        self._woken.set()
        if self._task is None or self._task.done():
            self._task = self._context.start(self._run())

    async def drain(self, end: int, check: Callable[[], None]) -> None:
        """Waits until the outbox has no message below a sequence. `check` may raise to give up.

        Erasures and moves call this, because they do not search the outbox and would miss its
        messages.
        """
        while True:
            outbox = self._state.open(OUTBOX)
            if outbox is None or self._state.head_sequence(outbox) >= end:
                return
            await asyncio.sleep(RETRY_SECONDS)
            check()

    def trimmed(self) -> None:
        """Notes that the proposed removal is applied, and proposes the next one."""
        self._trimming = 0
        self._trim()

    async def _run(self) -> None:
        backoff = Backoff(RETRY_SECONDS, RETRY_SECONDS_MAX)
        while True:
            chunk = self._chunk()
            if not chunk:
                self._respond_up_to(ABOVE_ALL_SEQUENCES)
                return
            began = self._context.clock.monotonic()
            if await self._copy(chunk):
                backoff.reset()
                self._trim()
                self._respond_up_to(self._copied_sequence)
                if self._next_target and len(chunk) == 1:
                    await self._rest(
                        self._context.admission.rest_within_record(
                            self._context.clock.monotonic() - began
                        )
                    )
            else:
                # Some pieces may be stored and others not. In a new epoch, each shard skips the
                # copies that it has.
                self._epoch += 1
                self._chain.clear()
                await asyncio.sleep(backoff.next())

    async def _rest(self, seconds: float) -> None:
        """Spreads the copies of a large message over time, as long as no other message waits behind
        it."""
        if seconds > 0 and self.backlog() == 1:
            self._woken.clear()
            timer = asyncio.get_running_loop().call_later(seconds, self._woken.set)
            await self._woken.wait()
            timer.cancel()

    def _chunk(self) -> list[Message]:
        """Returns the next messages of the outbox."""
        state = self._state
        queue = state.open(OUTBOX)
        if queue is None:
            return []
        state.ensure(queue, CHUNK_MESSAGES, CHUNK_BYTES)
        # Copied messages stay in the outbox until their removal is applied.
        start = count_before(queue.front, self._copied_sequence + 1)
        if start == len(queue.front):
            state.ensure(queue, start + CHUNK_MESSAGES, CHUNK_BYTES)
        return queue.front[start : start + CHUNK_MESSAGES]

    async def _copy(self, messages: list[Message]) -> bool:
        """Copies some of the messages; returns False if not all of these copies are certain to be
        stored."""
        context = self._context
        call = Call(0, 0, asyncio.get_running_loop(), lambda call: None)
        pieces: dict[int, RecordBatch] = {}
        finished_pieces: list[tuple[int, RecordBatch]] = []
        # Progress is kept in local variables, and counts only if every piece is stored.
        chain = dict(self._chain)
        producer = copier_of(self._number)
        copied_sequence, next_target = self._copied_sequence, self._next_target
        size = copies = 0
        shard_count = context.config.shards

        for message in messages:
            record = decode_outbox_record(message.body)
            targets = record.targets
            size_max = AWAITED_BYTES if not copies and len(messages) > 1 else CHUNK_BYTES
            while next_target < len(targets) and copies < CHUNK_COPIES and size < size_max:
                target = targets[next_target]
                destination, name = place_of_copy(target, record.tenant_and_key)
                shard = context.colocation.shard_of(name, shard_count)
                # The target's shard gives each message with such a name a queue of its own.
                if not context.policy(destination).ordered:
                    name = as_unnumbered(name)

                piece = pieces.get(shard)
                if piece is None or piece.size > PIECE_BYTES:
                    if piece is not None:
                        finished_pieces.append((shard, piece))
                    piece = pieces[shard] = RecordBatch(call, producer, chain.get(shard, 0))
                    # The target's shard refuses pieces of an older epoch than it has seen; see
                    # `core.shard.routed.copiers`.
                    piece.epoch = self._epoch
                    piece.copies = []
                assert piece.copies is not None
                if record.deliver or record.expire:
                    piece.options = piece.options or {}
                    piece.options[len(piece.names)] = Option(record.deliver, record.expire, b"", 0)

                number = chain[shard] = copy_number(
                    message.sequence,
                    PASSED_ORDINAL if is_passed_on(target) else next_target,
                )
                # The target's shard skips the numbers that it has, so a retry stores no copy twice.
                piece.copies.append(number)
                piece.names.append(name)
                piece.bodies.append(record.body)
                # Results and errors are reported by position. A piece without positions would fail
                # without an error, and its copies would be lost.
                piece.positions.append(copies)
                piece.size += len(record.body) + len(name) + COPY_BYTES
                size += len(record.body)
                next_target += 1
                copies += 1
            if next_target < len(targets):
                break
            copied_sequence, next_target = message.sequence, 0

        finished_pieces += pieces.items()
        # Leaders and `Reroute` write each copy's sequence into this list, although nothing reads
        # it.
        call.results = [0] * copies
        # Each piece calls `part_done` when it is stored or has failed. The call must not end
        # earlier, or messages could leave the outbox without their copies.
        call.waiting += len(finished_pieces)
        for shard, piece in finished_pieces:
            self._reroute.copy(self._number, shard, piece)
        # A new `Call` also waits for its maker, and this ends that part.
        call.part_done()
        await call.done

        if call.errors:
            _, _, _, description = call.errors[0]
            log.info(
                "shard %d: retrying the copies of a route: %s",
                self._number,
                redacted_text(description),
            )
            return False
        self._chain = chain
        self._copied_sequence, self._next_target = copied_sequence, next_target
        return True

    def _trim(self) -> None:
        """Proposes to remove what is copied."""
        state = self._state
        queue = state.open(OUTBOX)
        if self._trimming or queue is None:
            return
        state.ensure(queue, 1)  # a checkpoint may have left nothing of it in memory
        if queue.front[0].sequence > self._copied_sequence:
            return
        count = count_before(queue.front, self._copied_sequence + 1)
        overflows: dict[Subject, int] = {}
        for i, message in enumerate(queue.front[:count]):
            if len(overflows) >= CHUNK_COPIES:  # bounds the entry
                count = i
                break
            record = decode_outbox_record(message.body)
            for target in record.overflowed:
                subject = subject_at_target(target, tenant_in(record.tenant_and_key))
                overflows[subject] = overflows.get(subject, 0) + 1
        self._trimming = queue.front[count - 1].sequence
        # The entry also counts the `overflows`, so each is counted once, however often the copying
        # was retried.
        self._maintenance.copied(count, self._trimming, list(overflows.items()))
        self._wake()

    def _respond_up_to(self, sequence: int) -> None:
        waiting = self._waiting
        while waiting and waiting[0][0] <= sequence:
            waiting.popleft()[1].call.part_done()

    def backlog(self) -> int:
        """Returns how many messages of the outbox are not copied yet, as far as they are in
        memory."""
        queue = self._state.queues.get(OUTBOX)
        return (
            0
            if queue is None
            else queue.count - count_before(queue.front, self._copied_sequence + 1)
        )
