"""Finds queues, and the first message of each, without loading them: for the leader's scheduler,
metrics and people.

A loaded queue stays in memory until the next checkpoint, so listing a large backlog through
`Queues.open` would fill the memory. These reads merge the rows with what has changed since.
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

from spillway.broker.core import rows
from spillway.broker.core.bounds import check_queue
from spillway.broker.core.diagnosis.last_failures import Failures
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import DestinationName, QueueName, end_of, prefix_of
from spillway.broker.core.row_values import Quarantine
from spillway.broker.core.shard.queues import Queues
from spillway.broker.core.view import View


class QueueSummary(NamedTuple):
    """Says what a queue contains."""

    name: QueueName
    messages: int
    size: int
    head_ms: int  # when its first message was accepted


class OldestMessage(NamedTuple):
    """Says where a destination's oldest message waits, and since when."""

    queue: QueueName
    enqueue_ms: int


class Heads:
    """Reads queues as they are now, be they in memory or in the store."""

    def __init__(self, queues: Queues, failures: Failures) -> None:
        self._queues = queues
        self._failures = failures

    def load(self, view: View) -> None:
        """Reads these rows from now on."""
        self._view = view

    # Queues

    def ready_queues(
        self, failed: Callable[[QueueName, Quarantine | None], None] = lambda *_: None
    ) -> Iterator[tuple[QueueName, int]]:
        """Yields (name, not before) of every queue that has messages and no lease: what a new
        leader schedules. `failed` is called with the names of those whose head has failed or is
        quarantined, leased or not.

        Entries may be applied between two steps: they report queues that become ready meanwhile.

        A queue that is left out here is not delivered in this term. `failed` only fills the
        leader's lists of stuck queues. Stored failures are recalled before it is called.
        """
        queues = self._queues.memory
        in_memory = [
            (loaded.key, loaded.not_before)
            for loaded in queues.values()
            if not loaded.token and not loaded.granting
        ]
        for loaded in list(queues.values()):
            self._recall_failure(loaded)
            if loaded.attempts or loaded.quarantine:
                failed(loaded.key, loaded.quarantine)
        reported = set(queues)
        yield from in_memory

        for key, value in self._view.scan(rows.QUEUE, rows.prefix_end(rows.QUEUE)):
            name = QueueName(key[1:])
            if name in reported or name in self._queues.vanished:
                continue
            # The queue may have been loaded since this began. It must still be yielded, because an
            # append to an existing queue does not report it as ready.
            queue = queues.get(name)
            if queue is None:
                row = rows.decode_queue_row(value)
                check_queue(name)
                if isinstance(row, rows.FailedRow):
                    # The scan's row may be older than an erasure, so the queue is read again.
                    self._recall_failure(self._queues.peek(name))
                if isinstance(row, rows.QuarantinedRow) and row.quarantine is not None:
                    failed(name, row.quarantine)
                elif row.attempts:
                    failed(name, None)
                if not row.token:
                    yield name, row.not_before
                continue
            self._recall_failure(queue)
            if queue.attempts or queue.quarantine:
                failed(name, queue.quarantine)
            if not queue.token and not queue.granting:
                yield name, queue.not_before

    def _recall_failure(self, queue: Queue | None) -> None:
        if queue is not None and queue.failure is not None:
            self._failures.recall(queue.key, queue.failure)

    def queue_names(self, prefix: bytes, start: bytes, limit: int) -> list[QueueName]:
        """Returns up to `limit` names of queues that begin with `prefix`, from `start` on,
        sorted."""
        return [
            name for name, _ in self._first_rows(max(prefix, start), rows.prefix_end(prefix), limit)
        ]

    def queue_summaries(self, start: bytes, end: bytes, limit: int) -> list[QueueSummary]:
        """Describes the first `limit` queues whose names are in [start, end), sorted by name."""
        found = []
        for name, value in self._first_rows(start, end, limit):
            row = None if name in self._queues.memory else rows.decode_queue_row(value)
            # Rows of early versions lack these two.
            if row is not None and row.size is not None and row.head_ms:
                found.append(QueueSummary(name, row.count, row.size, row.head_ms))
            elif (queue := self._queues.peek(name)) is not None:
                found.append(QueueSummary(name, queue.count, queue.size, self._since(queue)))
        return found

    def _first_rows(self, start: bytes, end: bytes, limit: int) -> list[tuple[QueueName, bytes]]:
        """Returns the names of queues, each with its row. The row of a queue that is in memory is
        empty or out of date."""
        memory = self._queues.memory
        vanished = self._queues.vanished
        new = self._queues.new_names()
        stored = (
            (QueueName(key[1:]), value)
            for key, value in self._view.scan(rows.QUEUE + start, rows.QUEUE + end)
            if key[1:] not in vanished
        )
        unsaved = (
            (name, b"")
            for name in new[bisect_left(new, start) : bisect_left(new, end)]
            if name in memory
        )
        return sorted([*islice(stored, limit), *islice(unsaved, limit)])[:limit]

    # First messages

    def oldest(self, destination: DestinationName) -> OldestMessage | None:
        """Returns a destination's oldest message, or None. Reads a
        row of every queue of the destination: not for hot paths."""
        queues = self.queue_summaries(prefix_of(destination), end_of(destination), sys.maxsize)
        oldest = min(queues, key=lambda summary: summary.head_ms, default=None)
        return None if oldest is None else OldestMessage(oldest.name, oldest.head_ms)

    def head_ms(self, name: QueueName) -> int:
        """Returns the enqueue time of a queue's first message in ms; 0 if it is empty."""
        queue = self._queues.memory.get(name)
        if queue is not None:
            return self._since(queue)
        value = self._row(name)
        return 0 if value is None else self._stored_since(name, value)

    def waiting_head_ms(self, name: QueueName, now: int) -> int:
        """Returns the enqueue time of a queue's first message in ms if it may be leased now.
        Returns 0 if the queue is empty or leased, or the message has to wait."""
        queue = self._queues.memory.get(name)
        if queue is None:
            value = self._row(name)
            if value is None:
                return 0
            row = rows.decode_queue_row(value)
            token, not_before, floor = row.token, row.not_before, row.floor
        else:
            token, not_before, floor = queue.token, queue.not_before, queue.floor
        if token or not_before > now:
            return 0
        head = (
            queue.front[0] if queue is not None and queue.front else self._stored_head(name, floor)
        )
        return head.enqueue_ms if head.deliver_ms <= now else 0

    def head_sequence(self, queue: Queue) -> int:
        """Returns the sequence of a queue's first message."""
        return (
            queue.front[0].sequence
            if queue.front
            else self._stored_head(queue.key, queue.floor).sequence
        )

    def has_head_from(self, name: QueueName, head_ms: int) -> bool:
        """Returns whether the queue's first message still is from that time.

        While it is, `MessageAges` reuses its last result, and does not scan all queues again.
        """
        queue = self._queues.peek(name)
        return queue is not None and self._since(queue) == head_ms

    def _since(self, queue: Queue) -> int:
        return (
            queue.front[0].enqueue_ms
            if queue.front
            else queue.head_ms or self._stored_head(queue.key, queue.floor).enqueue_ms
        )

    def _row(self, name: QueueName) -> bytes | None:
        return None if name in self._queues.vanished else self._view.get(rows.QUEUE + name)

    def _stored_since(self, name: QueueName, value: bytes) -> int:
        """Returns the enqueue time of the first message of a queue that is not in memory, from its
        row if that has it."""
        row = rows.decode_queue_row(value)
        return row.head_ms or self._stored_head(name, row.floor).enqueue_ms

    def _stored_head(self, name: QueueName, floor: int) -> Message:
        for key, value in self._view.scan(rows.message_key(name, floor), rows.message_end(name), 1):
            return rows.decode_message(key, value)
        raise CorruptEntry(f"queue {name!r} has no message row from {floor} on")
