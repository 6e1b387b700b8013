"""Records what producers send, in place of sending it.

Applications make their producers on import, before any test begins. So this module does not offer
another producer. It replaces the last step of all real ones, after their tracing, and keeps their
checks.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from unittest.mock import patch

from spillway.client.client import Client
from spillway.client.errors import Closed, PartialFailure, SpillwayError
from spillway.client.model import Receipt, Record
from spillway.client.net import frames
from spillway.client.net.topology import Topology, TopologyWatch
from spillway.client.producer.producer import Producer, encode_each
from spillway.client.sync.client import CONNECTED

_TOPOLOGY = Topology("recording", 1, {"n1": "recording"}, ("n1",), (1,), (("n1",),))


class Sent(list[Record]):
    """Is the list of the records that were sent, in the order of the calls."""

    # While this is set, sends fail with it and nothing is recorded, as in an outage.
    error: SpillwayError | None = None


@contextmanager
def recording() -> Iterator[Sent]:
    """Records the sends of all producers in this process, blocking or not, and whenever they were
    made. Records are checked as usual, but reach no node. Consumers and administrative calls still
    need one."""
    recorder = _Recorder()
    with ExitStack() as stack:
        stack.enter_context(_not_connecting())
        for name, method in (
            ("_send", recorder.send),
            ("_send_nowait", recorder.send_nowait),
            ("_send_many", recorder.send_many),
        ):
            # A `partial` in a class gets the producer as its next argument, as a function does.
            stack.enter_context(patch.object(Producer, name, partial(method)))
        yield recorder.sent


def validated(record: Record, payload_bytes_max: int) -> Record:
    """Returns a copy of a record, so that the sender's later changes do not affect what was
    recorded. Raises InvalidArgument if a producer would refuse the record."""
    destination, payload, tenant, key, headers, id, delay, deliver_at, ttl, dedup_id = record
    options = frames.record_options(delay, deliver_at, ttl, dedup_id)
    _, name = frames.queue_name(destination, tenant, key, shard_count=1)
    frames.record(name, payload, headers, id, options, payload_bytes_max)
    if not isinstance(record, Record):  # A producer also takes a tuple with all fields.
        record = Record(*record)
    return record._replace(payload=bytes(payload), headers=headers and dict(headers))


class _Recorder:
    """Has the methods that replace those of `Producer`."""

    def __init__(self) -> None:
        self.sent = Sent()
        self._sequences = itertools.count(1)

    async def send(self, producer: Producer, record: Record, timeout: float | None) -> Receipt:
        return await self.send_nowait(producer, record)

    def send_nowait(self, producer: Producer, record: Record) -> asyncio.Future[Receipt]:
        _check_open(producer)
        record = validated(record, producer.payload_bytes_max)
        future: asyncio.Future[Receipt] = asyncio.get_running_loop().create_future()
        if self.sent.error is None:
            future.set_result(self._store(record))
        else:
            future.set_exception(self.sent.error)
        return future

    async def send_many(
        self, producer: Producer, records: Iterable[Record], timeout: float | None
    ) -> list[Receipt]:
        _check_open(producer)
        valid = encode_each(list(records), lambda one: validated(one, producer.payload_bytes_max))
        if valid and self.sent.error is not None:
            errors = dict.fromkeys(range(len(valid)), self.sent.error)
            raise PartialFailure([None] * len(valid), errors)
        return [self._store(record) for record in valid]

    def _store(self, record: Record) -> Receipt:
        self.sent.append(record)
        return Receipt(1, next(self._sequences))


def _check_open(producer: Producer) -> None:
    if producer.closed:
        raise Closed("the producer is closed")


@contextmanager
def _not_connecting() -> Iterator[None]:
    """Keeps the clients that open inside the block from looking for a node until it ends."""
    connected_before = set(CONNECTED)
    waiting: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
    watch = TopologyWatch._run

    async def watch_later(self: TopologyWatch) -> None:
        ended = asyncio.Event()
        waiting[ended] = asyncio.get_running_loop()
        await ended.wait()
        await watch(self)

    async def wait_ready(self: Client, timeout: float | None = None) -> Topology:
        return _TOPOLOGY

    try:
        with (
            patch.object(TopologyWatch, "_run", watch_later),
            patch.object(Client, "wait_ready", wait_ready),
        ):
            yield
    finally:
        # Those of the application's modules would otherwise go on to look for a node for ever.
        for client in CONNECTED - connected_before:
            client.disconnect()
        for ended, loop in list(waiting.items()):
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(ended.set)
