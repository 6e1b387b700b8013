"""Finds queues, and the first message of each, without loading them: for the leader's scheduler, metrics and people."""
from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from spillway.broker.core import rows
from spillway.broker.core.bounds import check_queue
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.broker.core.shard.queues import Queues
from spillway.broker.core.view import View


class Heads:
    """Reads queues as they are now, be they in memory or in the store."""

    def __init__(self, queues: Queues) -> None:
        self._queues = queues

    def load(self, view: View) -> None:
        """Reads these rows from now on."""
        self._view = view

    # Queues

    def ready_queues(self, failed: Callable[[bytes], None] = lambda name: None) -> Iterator[tuple[bytes, int]]:
        """Yields (name, not before) of every queue that has messages and no lease: what a new leader schedules. `failed` is told the
        names of those whose head has failed, leased or not.

        Entries may be applied between two steps: they report queues that become ready meanwhile."""
        queues = self._queues.memory
        in_memory = [(q.key, q.not_before) for q in queues.values() if not q.token and not q.granting]
        for name in [q.key for q in queues.values() if q.attempts]:
            failed(name)
        told = set(queues)
        yield from in_memory

        for key, value in self._view.scan(rows.QUEUE, rows.prefix_end(rows.QUEUE)):
            name = key[1:]
            if name in told or name in self._queues.vanished:
                continue
            queue = queues.get(name)  # loaded meanwhile: an enqueue to a waiting queue reports nothing
            if queue is None:
                row = rows.decode_queue(value)
                check_queue(name)
                if row.attempts:
                    failed(name)
                if not row.token:
                    yield name, row.not_before
            elif not queue.token and not queue.granting:
                yield name, queue.not_before

    def queue_names(self, prefix: bytes, start: bytes, limit: int) -> list[bytes]:
        """Returns up to `limit` names of queues that begin with `prefix`, from `start` on, sorted."""
        begin = max(prefix, start)
        end = rows.prefix_end(prefix)
        stored = (key[1:] for key, _ in self._view.scan(rows.QUEUE + begin, rows.QUEUE + end))
        names = set(islice((name for name in stored if name not in self._queues.vanished), limit))
        names.update(name for name in self._queues.memory if begin <= name < end)
        return sorted(names)[:limit]

    # First messages

    def oldest(self, destination: bytes) -> tuple[bytes, int] | None:
        """Returns (queue, enqueue time in ms) of a destination's oldest message, or None. Reads a row of every queue of the
        destination: not for hot paths."""
        queues = self._queues.memory
        prefix = destination + b"\0"
        oldest, oldest_ms = b"", 0
        for name, queue in queues.items():
            if name.startswith(prefix):
                since = self._since(queue)
                if not oldest or since < oldest_ms:
                    oldest, oldest_ms = name, since
        for key, value in self._view.scan(rows.QUEUE + prefix, rows.prefix_end(rows.QUEUE + prefix)):
            name = key[1:]
            if name not in queues and name not in self._queues.vanished:
                since = self._stored_since(name, value)
                if not oldest or since < oldest_ms:
                    oldest, oldest_ms = name, since
        return (oldest, oldest_ms) if oldest else None

    def head_ms(self, name: bytes) -> int:
        """Returns the enqueue time of a queue's first message in ms; 0 if it is empty."""
        queue = self._queues.memory.get(name)
        if queue is not None:
            return self._since(queue)
        value = self._row(name)
        return 0 if value is None else self._stored_since(name, value)

    def waiting_head_ms(self, name: bytes, now: int) -> int:
        """Returns the enqueue time of a queue's first message in ms if it may be leased now. Returns 0 if the queue is empty or leased, or
        the message has to wait."""
        queue = self._queues.memory.get(name)
        if queue is None:
            value = self._row(name)
            if value is None:
                return 0
            row = rows.decode_queue(value)
            token, not_before, floor = row.token, row.not_before, row.floor
        else:
            token, not_before, floor = queue.token, queue.not_before, queue.floor
        if token or not_before > now:
            return 0
        head = queue.front[0] if queue is not None and queue.front else self._stored_head(name, floor)
        return head.enqueue_ms if head.deliver_ms <= now else 0

    def head_sequence(self, queue: Queue) -> int:
        """Returns the sequence of a queue's first message."""
        return queue.front[0].sequence if queue.front else self._stored_head(queue.key, queue.floor).sequence

    def holds_since(self, name: bytes, head_ms: int) -> bool:
        """Returns whether the queue's first message still is from that time."""
        queue = self._queues.open(name)
        return queue is not None and self._since(queue) == head_ms

    def _since(self, queue: Queue) -> int:
        return queue.front[0].enqueue_ms if queue.front else queue.head_ms or self._stored_head(queue.key, queue.floor).enqueue_ms

    def _row(self, name: bytes) -> bytes | None:
        return None if name in self._queues.vanished else self._view.get(rows.QUEUE + name)

    def _stored_since(self, name: bytes, value: bytes) -> int:
        """Returns the enqueue time of the first message of a queue that is not in memory, from its row if that has it."""
        row = rows.decode_queue(value)
        return row.head_ms or self._stored_head(name, row.floor).enqueue_ms

    def _stored_head(self, name: bytes, floor: int) -> Message:
        for key, value in self._view.scan(rows.message_key(name, floor), rows.message_end(name), 1):
            return rows.decode_message(key, value)
        raise CorruptEntry(f"queue {name!r} has no message row from {floor} on")
