"""Defines `Producer`, which sends records to the leader of each shard, in order and exactly once.

A record is encoded when it is accepted, takes room in a bounded buffer, and joins the *track* of
its shard: the list of that shard's unacknowledged records. A track numbers its records, so that
nodes can drop repeats, and decides what to send again; see `sequencing`. One stream to each node
takes batches from the tracks of the shards that it leads. The response resolves the futures of the
callers.

Unless `linger` is set, a record goes out at once if no other, or only one, is in flight on its
stream. After that, records collect until a response comes or they make a request that is worth it.

After a failure a track is *blocked*, and sends nothing. Once none of its batches is in flight, it
is *stuck*, and the producer resumes it: after a backoff, or at once if waiting would not help or
the shard has a new leader.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING

from spillway.client.errors import (
    BufferFull,
    Closed,
    DestinationNotFound,
    InternalError,
    InvalidArgument,
    OutcomeUnknown,
    PartialFailure,
    PermissionDenied,
    ResourceExhausted,
    SendTimeout,
    SpillwayError,
    Unavailable,
    check_seconds,
    from_item_error,
    wrong_type,
)
from spillway.client.lanes import record_type
from spillway.client.model import BulkRecord, EventRecord, Receipt, Record
from spillway.client.net import frames
from spillway.client.net.connection import Channels
from spillway.client.net.retry import Backoff, Verdict, verdict_of
from spillway.client.net.streams import Request, RequestStream, check_answer
from spillway.client.net.topology import Router, Topology
from spillway.client.producer.sequencing import Entry, Refusal, Track
from spillway.contract.ids import SUFFIX_BYTES, unique_id
from spillway.contract.item_errors import behind
from spillway.contract.limits import (
    FRAME_BYTES_SOFT_MAX,
    PRODUCER_ID_BYTES_MAX,
    RECORDS_PER_REQUEST_MAX,
)
from spillway.v1 import queue_service_pb2 as pb

if TYPE_CHECKING:
    from spillway.client.spans import Tracing

log = logging.getLogger("spillway.client")

METHOD = "/spillway.v1.QueueService/Produce"
IN_FLIGHT_BYTES_MAX = 64 << 20
CLOSE_SECONDS = 30.0
# A stream sends at most this much before its first response. By default, nginx cuts a stream after
# 1 MiB, so a producer that began each stream with more would never get anything confirmed.
OPENING_BYTES_MAX = 256 << 10
# A second request may travel while the first commits, once it has as many records as that, or this
# many. Senders that wait for each response then form two groups instead of three, and share syncs.
SECOND_REQUEST_RECORDS = 16
REQUESTS_MAX = 8  # in flight on a stream, if they are large
LARGE_BYTES = 128 << 10  # from this size on, the fixed cost of a request no longer matters
ENTRY_BYTES = 160  # memory that a waiting record takes beside its bytes
NAMES_MAX = 65_536  # queue names whose encoding is cached
RETRY_SECONDS_BASE = 0.02
RETRY_SECONDS_CAP = 2.0
_IMMEDIATE_RETRIES_MAX = 3  # in a row; then a track backs off even if waiting should not help
# If a record of `send_many` fails with one of these, its caller may send it again. So the later
# records of its queue are held back and fail too, or they would overtake it.
HOLDING = (ResourceExhausted, OutcomeUnknown, InternalError, PermissionDenied, DestinationNotFound)


class _SingleSink:
    """Reports the outcome of a single send."""

    __slots__ = ("future",)

    def __init__(self, future: asyncio.Future[Receipt]) -> None:
        self.future = future

    def stored(self, position: int, receipt: Receipt) -> None:
        if not self.future.done():
            self.future.set_result(receipt)

    def failed(self, position: int, error: SpillwayError) -> None:
        if not self.future.done():
            self.future.set_exception(error)


class _BatchSink:
    """Collects the outcomes of a batch behind one future."""

    __slots__ = ("_first_failures", "_records", "errors", "future", "receipts", "remaining")

    def __init__(self, records: list[Record], future: asyncio.Future[None]) -> None:
        self._records = records
        # For each queue, the position of the first record that failed with an error in HOLDING.
        self._first_failures: dict[tuple[str, str, str, bool], int] = {}
        self.receipts: list[Receipt | None] = [None] * len(records)
        self.errors: dict[int, SpillwayError] = {}
        self.remaining = len(records)
        self.future = future

    def stored(self, position: int, receipt: Receipt) -> None:
        self.receipts[position] = receipt
        self.remaining -= 1
        if not self.remaining and not self.future.done():
            self.future.set_result(None)

    def failed(self, position: int, error: SpillwayError) -> None:
        self.errors[position] = error
        if isinstance(error, HOLDING):
            queue = self._queue(position)
            self._first_failures[queue] = min(position, self._first_failures.get(queue, position))
        self.remaining -= 1
        if not self.remaining and not self.future.done():
            self.future.set_result(None)

    def overtaking_error(self, position: int) -> SpillwayError | None:
        """Returns the error for a record that would overtake a failed one of its queue, or None if
        the record may be sent. The error has the type of that earlier failure."""
        if (
            self._first_failures
            and (first := self._first_failures.get(self._queue(position), position)) < position
        ):
            earlier = self.errors[first]
            return type(earlier)(behind(str(earlier)))
        return None

    def _queue(self, position: int) -> tuple[str, str, str, bool]:
        record = self._records[position]
        destination, _, tenant, key, *_ = record
        return destination, tenant, key, isinstance(record, BulkRecord)


def _overtaking_error(entry: Entry) -> SpillwayError | None:
    return (
        entry.sink.overtaking_error(entry.position) if isinstance(entry.sink, _BatchSink) else None
    )


class _Request(Request):
    """An encoded request of a Produce stream, with the records that await its response."""

    __slots__ = ("parts", "records")

    def __init__(self, frame: bytes, parts: list[tuple[_Track, list[Entry]]], records: int) -> None:
        super().__init__(frame)
        self.parts = parts
        self.records = records


class _Track(Track):
    """Adds to a track which stream carries it, and when it resumes."""

    __slots__ = ("backoff", "queued", "stream", "timer")

    def __init__(self, shard: int, producer_id: str, new_id: Callable[[], str]) -> None:
        super().__init__(shard, producer_id, new_id, _overtaking_error)
        self.stream: _Stream | None = None  # carries its batches in flight, and the next ones
        self.queued = False  # whether it is in its stream's `ready`
        self.timer: asyncio.TimerHandle | None = None  # resumes it after a failure
        self.backoff = Backoff(RETRY_SECONDS_BASE, RETRY_SECONDS_CAP)


class _Stream(RequestStream[_Request]):
    """Sends batches to one node over a Produce stream."""

    def __init__(self, address: str, producer: Producer) -> None:
        self.producer = producer
        self.ready: deque[_Track] = deque()
        # These two serve `linger`: since when the tracks in `ready` wait, and when a timer will
        # wake the stream.
        self.first_at: float | None = None
        self.alarm = 0.0
        super().__init__(
            address,
            producer._router.health,
            producer._channels,
            "produce",
            METHOD,
            pb.ProduceResponse.FromString,
        )

    def offer(self, track: _Track) -> None:
        """Queues a track that has something to send."""
        track.queued = True
        self.ready.append(track)
        if self.first_at is None:
            self.first_at = self._loop.time()
        self.wake()

    def fill(self) -> _Request | None:
        ready = self.ready
        if not ready:
            return None
        if self.in_flight and not self._is_worth_another_request():
            return None
        if (
            self.producer.linger
            and not self.producer._flushes_running
            and not self.producer._room_waiters
        ):
            assert self.first_at is not None
            due = self.first_at + self.producer.linger
            if due > self._loop.time() and self._pending_bytes() < FRAME_BYTES_SOFT_MAX:
                if due != self.alarm:
                    self.alarm = due
                    self._loop.call_at(due, self.wake)
                return None
        return self._build()

    def has_waiting(self) -> bool:
        return bool(self.ready)

    def _is_worth_another_request(self) -> bool:
        in_flight = len(self.in_flight)
        if in_flight == 1:
            records = min(self.in_flight.oldest.records, SECOND_REQUEST_RECORDS)
            if sum([len(track.pending) or 1 for track in self.ready]) >= records:
                return True
        return in_flight < REQUESTS_MAX and self._pending_bytes() >= LARGE_BYTES

    def _pending_bytes(self) -> int:
        return sum([track.pending_bytes for track in self.ready])

    def _build(self) -> _Request | None:
        ready = self.ready
        # A request has one producer id. A track gets an id of its own when a failure leaves its
        # numbering in doubt, and tracks with another id wait for the next request.
        producer_id = ready[0].producer_id
        for track in ready:
            if track.sendable:
                producer_id = track.producer_id
                break
        head = frames.produce_head(producer_id)
        pieces = [head]
        parts: list[tuple[_Track, list[Entry]]] = []
        records = RECORDS_PER_REQUEST_MAX
        room = FRAME_BYTES_SOFT_MAX - len(head)
        may_exceed = True  # whether the first record may be larger than the room
        if not self.got_response:
            room = OPENING_BYTES_MAX - len(head) - sum(len(sent.frame) for sent in self.in_flight)
            may_exceed = not self.in_flight
        number = frames.number

        for _ in range(len(ready)):
            track = ready.popleft()
            if track.producer_id == producer_id and track.sendable:
                entries, size = track.take(
                    records, room - frames.NUMBER_BYTES, oversize=may_exceed and not parts
                )
                if entries:
                    parts.append((track, entries))
                    for entry in entries:
                        pieces.append(entry.body)
                        pieces.append(number(entry.number))
                    room -= size + frames.NUMBER_BYTES * len(entries)
                    records -= len(entries)

            if track.sendable:
                ready.append(track)
            else:
                track.queued = False
            if room <= frames.NUMBER_BYTES or not records:
                break

        self.first_at = self._loop.time() if ready else None
        if not parts:
            return None
        return _Request(b"".join(pieces), parts, RECORDS_PER_REQUEST_MAX - records)

    def check(self, batch: _Request, response: pb.ProduceResponse) -> None:
        check_answer(batch.records, len(response.sequences), response.errors)
        if response.duplicates and max(response.duplicates) >= len(response.sequences):
            raise InternalError(
                f"the broker reported record {max(response.duplicates)} as a duplicate, but the "
                f"request had only {len(response.sequences)} records"
            )

    def answered(self, batch: _Request, response: pb.ProduceResponse) -> None:
        self.producer._answered(self, batch, response)

    def broken(self, batches: list[_Request], error: SpillwayError, final: bool) -> None:
        self.producer._broken(self, batches, error, final)

    def moved(self, batch: _Request) -> str:
        return self.producer._router.moved([track.shard for track, _ in batch.parts], self.address)


class Producer:
    """Sends records. Get one from `Client.producer` and use it as `async with`.

    Stores the records of a queue in the order of the calls, each exactly once. That holds across
    retries and changes of leader, for as long as the producer lives.
    """

    def __init__(
        self,
        router: Router,
        channels: Channels,
        *,
        linger: float = 0.0,
        in_flight_bytes_max: int = IN_FLIGHT_BYTES_MAX,
        producer_id: str | None = None,
        payload_bytes_max: int,
        close_timeout: float = CLOSE_SECONDS,
        tracing: Callable[[], Tracing | None] = lambda: None,
    ) -> None:
        check_options(linger, in_flight_bytes_max, producer_id, close_timeout)
        self.linger = linger
        self.payload_bytes_max = payload_bytes_max
        self._id_prefix = producer_id
        self.producer_id = self._fresh_id()

        self._router = router
        self._channels = channels
        self._loop = asyncio.get_running_loop()
        self._tracks: dict[int, _Track] = {}
        self._streams: dict[str, _Stream] = {}
        # The shard and the encoded name of recent queues. The garbage collector ignores plain
        # tuples of such values, so a producer for many keys does not slow it down.
        self._queue_names: dict[tuple[str, str, str], tuple[int, bytes]] = {}

        self._room = in_flight_bytes_max  # the free bytes of the buffer
        self._room_max = in_flight_bytes_max
        # A send may have to wait for room, and for the first topology. Each wait has a lock, which
        # serves sends in the order of their calls, and a count, so that no new send overtakes them.
        self._room_lock = asyncio.Lock()
        self._room_waiters = 0
        self._room_freed: asyncio.Future[None] | None = None  # wakes the holder of that lock
        self._topology_lock = asyncio.Lock()
        self._topology_waiters = 0

        # For each waiting flush: how many records each track must have resolved, and its future.
        self._flushes: list[tuple[dict[_Track, int], asyncio.Future[None]]] = []
        self._flushes_running = 0  # flushes under way; nothing lingers during one
        self._closed = False  # whether new records are refused
        # Done once `close` no longer waits for outcomes.
        self._close_wait_over: asyncio.Future[None] = self._loop.create_future()
        self._warned: set[type[SpillwayError]] = set()
        self._close_timeout = close_timeout
        self._tracing = tracing
        router.watch.listen(self._topology_changed)

    def __repr__(self) -> str:
        waiting = (
            sum(track.accepted - track.resolved for track in self._tracks.values())
            + self._room_waiters
            + self._topology_waiters
        )
        return (
            f"<Producer {self.producer_id}: {waiting} records unacknowledged, "
            f"{self._room_max - self._room} bytes>"
        )

    async def __aenter__(self) -> Producer:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close(flush=not isinstance(error, asyncio.CancelledError))

    @property
    def closed(self) -> bool:
        """Whether the producer rejects new records."""
        return self._closed

    # Sending

    async def send(
        self,
        destination: str,
        payload: bytes,
        *,
        tenant: str = "",
        key: str = "",
        headers: Mapping[str, str] | None = None,
        id: str = "",
        delay: float | None = None,
        deliver_at: datetime | None = None,
        ttl: float | None = None,
        dedup_id: str = "",
        lane: str = "live",
        timeout: float | None = None,
    ) -> Receipt:
        """Stores one message. Returns once a majority of its shard's replicas has it on disk.

        `Record` and `BulkRecord` explain the options. `timeout` is in seconds and covers the whole
        send; without one, it waits for as long as the cluster cannot be reached. Also waits while
        `in_flight_bytes_max` is reached.

        Raises InvalidArgument, DestinationNotFound, ResourceExhausted (as OverBudget) or
        PermissionDenied if the message is rejected; then it is not stored. Also raises SendTimeout
        (see its `outcome_unknown`), OutcomeUnknown and Closed. Cancelling drops a record that was
        not sent yet; one that was sent may be stored.
        """
        if timeout is not None:
            check_seconds("timeout", timeout)
        record = record_type(lane)(
            destination, payload, tenant, key, headers, id, delay, deliver_at, ttl, dedup_id
        )
        if (tracing := self._tracing()) is None:
            return await self._send(record, timeout)
        with tracing.sending(record) as sending:
            receipt = await self._send(sending.record, timeout)
            sending.stored(receipt)
            return receipt

    async def _send(self, record: Record, timeout: float | None) -> Receipt:
        deadline = None if timeout is None else self._loop.time() + timeout
        if self._closed or self._topology_waiters or not self._tracks:
            await self._ready(deadline)
        track, body = self._encode(record)
        future: asyncio.Future[Receipt] = self._loop.create_future()
        sink = _SingleSink(future)

        if self._take_room(len(body) + ENTRY_BYTES):
            entry = self._accept(track, body, sink, position=0)
        else:
            try:
                async with asyncio.timeout_at(deadline), self._turn_for_room():
                    await self._room_for(len(body) + ENTRY_BYTES)
                    entry = self._accept(track, body, sink, position=0)
            except TimeoutError:
                raise SendTimeout("the buffer stayed full", outcome_unknown=False) from None

        # A timer costs a third of `asyncio.timeout`.
        timer = None
        if deadline is not None:
            timer = self._loop.call_at(deadline, self._time_out, track, entry, sink)
        try:
            return await future
        except asyncio.CancelledError:
            self._forget(track, entry)
            raise
        finally:
            if timer is not None:
                timer.cancel()

    def _time_out(self, track: _Track, entry: Entry, sink: _SingleSink) -> None:
        if not sink.future.done() and not self._forget(
            track, entry, self._timed_out(never_sent=True)
        ):
            sink.failed(0, self._timed_out(never_sent=False))

    def send_nowait(
        self,
        destination: str,
        payload: bytes,
        *,
        tenant: str = "",
        key: str = "",
        headers: Mapping[str, str] | None = None,
        id: str = "",
        delay: float | None = None,
        deliver_at: datetime | None = None,
        ttl: float | None = None,
        dedup_id: str = "",
        lane: str = "live",
    ) -> asyncio.Future[Receipt]:
        """Works like `send`, but returns a future of the receipt at once. Raises BufferFull instead
        of waiting. Raises Unavailable until the first topology has arrived (see
        `Client.wait_ready`) and the sends that waited for it have gone on."""
        if self._closed:
            raise Closed("the producer is closed")
        record = record_type(lane)(
            destination, payload, tenant, key, headers, id, delay, deliver_at, ttl, dedup_id
        )
        if (tracing := self._tracing()) is None:
            return self._send_nowait(record)

        # The span outlasts this call, so it is ended by hand instead of by a `with` block.
        sending = tracing.sending(record)
        try:
            future = self._send_nowait(sending.record)
        except BaseException as error:
            sending.__exit__(type(error), error, error.__traceback__)
            raise
        if sending.span is not None:
            future.add_done_callback(sending.concluded)
        return future

    def _send_nowait(self, record: Record) -> asyncio.Future[Receipt]:
        if not self._router.watch.current.shard_count:
            raise Unavailable("the topology is not known yet; await Client.wait_ready() first")
        if self._topology_waiters:
            raise Unavailable("earlier sends are still queued; retry shortly")
        track, body = self._encode(record)
        if not self._take_room(len(body) + ENTRY_BYTES):
            raise BufferFull(
                f"{self._room_max - self._room} bytes are unacknowledged; the limit is "
                f"{self._room_max}"
            )
        future: asyncio.Future[Receipt] = self._loop.create_future()
        self._accept(track, body, _SingleSink(future), position=0)
        return future

    async def send_many(
        self, records: Iterable[Record], *, timeout: float | None = None
    ) -> list[Receipt]:
        """Stores many messages and returns their receipts in order. This is cheaper than calling
        `send` for each. Waits while `in_flight_bytes_max` is reached.

        All records are validated first. If one is invalid, InvalidArgument names
        `records[i].field`, and nothing is stored. If records fail later, PartialFailure is raised
        once every outcome is known. When a record fails for any reason other than being invalid,
        the later records of its queue fail too, so resending the failed records preserves their
        order.
        """
        if (tracing := self._tracing()) is None:
            return await self._send_many(records, timeout)
        begin = time.time_ns()
        traced = [tracing.creating(record) for record in records]
        created = [context for _, context in traced if context is not None]
        failed: BaseException | None = None
        try:
            return await self._send_many([record for record, _ in traced], timeout)
        except BaseException as error:
            failed = error
            raise
        finally:
            if created:
                tracing.sent_many(begin, created, len(traced), failed)

    async def _send_many(self, records: Iterable[Record], timeout: float | None) -> list[Receipt]:
        deadline = None if timeout is None else self._loop.time() + timeout
        await self._ready(deadline)

        records = list(records)
        encoded = encode_each(records, self._encode)
        if not encoded:
            return []

        many = _BatchSink(records, self._loop.create_future())
        entries: list[Entry] = []
        try:
            async with asyncio.timeout_at(deadline):
                try:
                    await self._accept_many(encoded, many, entries)
                except Closed as closed:
                    if not entries:
                        raise
                    # The ones before were accepted and report their own outcomes.
                    for i in range(len(entries), len(encoded)):
                        many.failed(i, closed)
                await many.future
        except TimeoutError:
            forgotten = self._forget_many(encoded, entries)
            for i in range(len(encoded)):
                if i >= len(entries) or i in forgotten:
                    many.errors[i] = self._timed_out(never_sent=True)
                elif many.receipts[i] is None and i not in many.errors:
                    many.errors[i] = self._timed_out(never_sent=False)
        except asyncio.CancelledError:
            self._forget_many(encoded, entries)
            raise

        if many.errors:
            raise PartialFailure(list(many.receipts), dict(sorted(many.errors.items())))
        return many.receipts  # type: ignore[return-value] # none is None

    async def flush(self) -> None:
        """Waits until every earlier send has succeeded or failed. This includes sends that are
        waiting for a node or for buffer space, and sends in tasks that have not started yet. Errors
        are raised by the individual sends, not by `flush`."""
        self._flushes_running += 1
        try:
            await asyncio.sleep(0)  # lets tasks that were just created begin their sends
            for stream in self._streams.values():
                stream.wake()
            if self._topology_waiters:
                async with self._topology_lock:  # lets every send that waits there go first
                    pass
            if self._room_waiters:
                async with self._room_lock:
                    pass
            targets = {track: track.accepted for track in self._tracks.values() if not track.idle}
            if targets:
                future: asyncio.Future[None] = self._loop.create_future()
                self._flushes.append((targets, future))
                await future
        finally:
            self._flushes_running -= 1

    async def close(self, *, flush: bool = True) -> None:
        """Waits for the outcomes of earlier sends, at most `close_timeout` seconds, then ends the
        streams. Records that have no outcome by then fail: with OutcomeUnknown if they were sent,
        else with Closed. With `flush=False`, it does not wait."""
        if flush and not self._closed:
            await asyncio.sleep(0)  # lets tasks that were just created begin their sends
        if self._closed:
            return
        self._closed = True
        try:
            if flush:
                async with asyncio.timeout(self._close_timeout):
                    await self.flush()
        except TimeoutError:
            log.warning("%r closed with records unacknowledged", self)
        finally:
            self._close_wait_over.set_result(None)
            self._wake_room_waiter()  # a send that still waits for room raises Closed
            self._router.watch.forget(self._topology_changed)
            for track in self._tracks.values():
                if track.timer is not None:
                    track.timer.cancel()

            streams = list(self._streams.values())
            try:
                await asyncio.gather(*(stream.close() for stream in streams))
            finally:  # also if it is cancelled, or sends would wait for ever
                for stream in streams:
                    for batch in stream.in_flight:
                        for track, entries in batch.parts:
                            track.broken(entries)
                for track in self._tracks.values():
                    track.fail_all(_closed_error)

    # Accepting records

    def _fresh_id(self) -> str:
        """Returns a producer id that is never used again, because the numbers of its records start
        at 1."""
        return unique_id(self._id_prefix or "")

    async def _ready(self, deadline: float | None) -> None:
        """Waits until a topology is known, and lets callers go on in the order of their calls.
        Raises Closed or SendTimeout."""
        if self._closed:
            raise Closed("the producer is closed")
        if self._topology_waiters or not self._router.watch.current.shard_count:
            self._topology_waiters += 1
            try:
                async with asyncio.timeout_at(deadline), self._topology_lock:
                    await self._topology_known()
            except TimeoutError:
                reason = self._router.watch.reason
                raise SendTimeout(
                    "no node could be reached in time" + (f" ({reason})" if reason else ""),
                    outcome_unknown=False,
                ) from None
            finally:
                self._topology_waiters -= 1
            if self._close_wait_over.done():
                raise Closed("the producer was closed before any node could be reached")

    async def _topology_known(self) -> None:
        """Waits until a topology is known or the producer is closed."""
        known = asyncio.ensure_future(self._router.watch.known())
        try:
            await asyncio.wait((known, self._close_wait_over), return_when=asyncio.FIRST_COMPLETED)
            if known.done():
                known.result()  # raises if nodes refuse this client
        finally:
            known.cancel()

    def _encode(self, record: Record) -> tuple[_Track, bytes]:
        destination, payload, tenant, key, headers, id, delay, deliver_at, ttl, dedup_id = record
        options = b""
        if delay is not None or deliver_at is not None or ttl is not None or dedup_id:
            options = frames.record_options(delay, deliver_at, ttl, dedup_id)
        if isinstance(record, BulkRecord):
            options += frames.IN_BULK_LANE
        elif isinstance(record, EventRecord):
            options += frames.IS_EVENT
        try:
            known = self._queue_names.get((destination, tenant, key))
        except TypeError:  # not a name, but something unhashable
            known = None
        shard, name = known or self._cache_queue_name(destination, tenant, key)
        body = frames.record(name, payload, headers, id, options, self.payload_bytes_max)
        return self._tracks[shard], body

    def _cache_queue_name(self, destination: str, tenant: str, key: str) -> tuple[int, bytes]:
        shard_count = self._router.watch.current.shard_count
        shard, name = frames.queue_name(destination, tenant, key, shard_count)
        if shard not in self._tracks:
            self._tracks[shard] = _Track(shard, self.producer_id, self._fresh_id)
        if len(self._queue_names) >= NAMES_MAX:
            self._queue_names.clear()
        found = self._queue_names[destination, tenant, key] = (shard, name)
        return found

    def _accept(
        self, track: _Track, body: bytes, sink: _SingleSink | _BatchSink, position: int
    ) -> Entry:
        entry = Entry(body, sink, position)
        track.add(entry)
        if not track.queued:
            self._offer(track)
        elif self.linger and track.stream is not None:
            track.stream.wake()  # its request may be full now
        return entry

    async def _accept_many(
        self, encoded: list[tuple[_Track, bytes]], many: _BatchSink, entries: list[Entry]
    ) -> None:
        """Accepts records as room becomes free, without another send's records in between."""
        accept = self._accept
        for track, body in encoded:
            if not self._take_room(len(body) + ENTRY_BYTES):
                break
            entries.append(accept(track, body, many, len(entries)))
        if len(entries) < len(encoded):
            async with self._turn_for_room():
                for track, body in encoded[len(entries) :]:
                    await self._room_for(len(body) + ENTRY_BYTES)
                    entries.append(accept(track, body, many, len(entries)))
                    if (error := many.overtaking_error(len(entries) - 1)) is not None:
                        self._forget(track, entries[-1], error)

    def _forget_many(self, encoded: list[tuple[_Track, bytes]], entries: list[Entry]) -> set[int]:
        """Drops the records that were never sent and returns their positions."""
        return {
            entry.position
            for (track, _), entry in zip(encoded, entries, strict=False)
            if self._forget(track, entry)
        }

    def _forget(self, track: _Track, entry: Entry, error: SpillwayError | None = None) -> bool:
        """Drops a record if it was never sent; returns whether it was dropped."""
        size = len(entry.body) + ENTRY_BYTES
        dropped = track.drop(
            entry, error or Closed("the caller is no longer waiting for the record")
        )
        if dropped:
            self._room += size
            self._wake_room_waiter()
            self._check_flushes()
        return dropped

    @staticmethod
    def _timed_out(never_sent: bool) -> SendTimeout:
        if never_sent:
            return SendTimeout(
                "the record was not sent in time, and was dropped", outcome_unknown=False
            )
        return SendTimeout(
            "the record was sent but not acknowledged in time; it may still be stored",
            outcome_unknown=True,
        )

    def _take_room(self, size: int) -> bool:
        """Takes `size` bytes of the buffer if they are free and no send waits in line. A record
        larger than the buffer goes alone."""
        if self._room_waiters or not self._fits(size):
            return False
        self._room -= size
        return True

    def _fits(self, size: int) -> bool:
        return size <= self._room or self._room >= self._room_max

    @asynccontextmanager
    async def _turn_for_room(self) -> AsyncIterator[None]:
        """Waits in line for room. Inside the block it is this send's turn."""
        self._room_waiters += 1
        if self.linger:  # only what is sent makes room
            for stream in self._streams.values():
                stream.wake()
        try:
            async with self._room_lock:
                yield
        finally:
            self._room_waiters -= 1

    async def _room_for(self, size: int) -> None:
        """Waits until `size` bytes are free, and takes them. Call it inside `_turn_for_room`.
        Raises Closed."""
        while not self._close_wait_over.done() and not self._fits(size):
            self._room_freed = self._loop.create_future()
            try:
                await self._room_freed
            finally:
                self._room_freed = None
        if self._close_wait_over.done():
            raise Closed("the producer was closed before there was room for the record")
        self._room -= size

    def _wake_room_waiter(self) -> None:
        """Wakes the first send in line, which checks whether there is enough room now."""
        if self._room_freed is not None and not self._room_freed.done():
            self._room_freed.set_result(None)

    # Routing tracks to streams

    def _offer(self, track: _Track) -> None:
        """Queues a track that has something to send at its leader's stream. If batches of the track
        are still in flight on another stream, it waits for their answers, so that records keep
        their order."""
        if track.queued or not track.sendable:
            return
        stream = track.stream
        if stream is None or not track.in_flight:
            stream = track.stream = self._stream(self._router.route(track.shard))
        elif stream.address != self._router.route(track.shard):
            return
        stream.offer(track)

    def _stream(self, address: str) -> _Stream:
        stream = self._streams.get(address)
        if stream is None:
            stream = self._streams[address] = _Stream(address, self)
        return stream

    def _topology_changed(self, old: Topology, new: Topology) -> None:
        if old.shard_count and old.shard_count != new.shard_count:
            log.error(
                "the number of shards changed from %d to %d: this is another cluster",
                old.shard_count,
                new.shard_count,
            )
        for track in self._tracks.values():
            if (
                track.queued
                and track.stream is not None
                and track.stream.address != self._router.route(track.shard)
            ):
                track.stream.ready.remove(track)
                track.queued = False
            if track.timer is not None and old.leader_of(track.shard) != new.leader_of(track.shard):
                track.timer.cancel()
                self._resume(track)  # the new leader is known, so there is no need to wait longer
            else:
                self._offer(track)

    # Handling responses and failures

    def _answered(self, stream: _Stream, batch: _Request, response: pb.ProduceResponse) -> None:
        sequences = list(response.sequences)
        # A negative sequence tells the track that the record's dedup id was known already.
        for i in response.duplicates:
            sequences[i] = -sequences[i]

        refusals: dict[int, Refusal] = {}
        if errors := response.errors:
            refusals = {
                item.index: Refusal(verdict_of(item.code, item.field), from_item_error(item))
                for item in errors
            }
            self._warn(next(iter(refusals.values())).error)
            if any(refusal.verdict is Verdict.UNKNOWN for refusal in refusals.values()):
                # This node responds, but another may know of a new leader.
                self._router.watch.suspect(stream.address, alive=True)

        start = 0
        for track, entries in batch.parts:
            end = start + len(entries)
            with _FreeingRoom(self, track):
                if refusals and (
                    refused := {i - start: refusals[i] for i in range(start, end) if i in refusals}
                ):
                    track.mixed(entries, sequences[start:end], refused)
                else:
                    track.stored(entries, sequences[start:end])
            if not refusals:  # only a request without any refusal counts as a recovery
                track.backoff.reset()
            start = end
            if track.blocked:
                self._blocked(track)
            elif not track.queued:
                self._offer(track)

        if self._room_freed is not None:
            self._wake_room_waiter()
        if self._flushes:
            self._check_flushes()

    def _broken(
        self, stream: _Stream, batches: list[_Request], error: SpillwayError, final: bool
    ) -> None:
        if batches or stream.ready:
            self._warn(error)
        self._router.watch.suspect(stream.address)
        stranded = list(stream.ready)
        stream.ready.clear()
        stream.first_at = None

        touched: dict[_Track, None] = {}
        for batch in batches:
            for track, entries in batch.parts:
                with _FreeingRoom(self, track):
                    if final:
                        # No node would take these records, so they fail.
                        track.abort(entries, error, maybe_read=stream.got_response)
                    else:
                        track.broken(entries)  # they will be sent again
                touched[track] = None
        for track in stranded:
            track.queued = False
            touched[track] = None

        for track in touched:
            if track.blocked:
                self._blocked(track)
            else:
                self._offer(track)
        self._wake_room_waiter()
        self._check_flushes()

    def _blocked(self, track: _Track) -> None:
        """Resumes a failed track once all its batches are answered; pauses first if waiting may
        help."""
        if not track.stuck or track.timer is not None:
            return
        if track.impatient and track.backoff.failures < _IMMEDIATE_RETRIES_MAX:
            track.backoff.next()  # only counts the failure
            self._resume(track)
        else:
            track.timer = self._loop.call_later(track.backoff.next(), self._resume, track)

    def _resume(self, track: _Track) -> None:
        track.timer = None
        with _FreeingRoom(self, track):
            track.resume()
        if track.blocked:
            self._blocked(track)
        else:
            self._offer(track)
        self._wake_room_waiter()
        self._check_flushes()

    def _check_flushes(self) -> None:
        if not self._flushes:
            return
        waiting = []
        for targets, future in self._flushes:
            if all(track.resolved >= target for track, target in targets.items()):
                if not future.done():
                    future.set_result(None)
            else:
                waiting.append((targets, future))
        self._flushes = waiting

    def _warn(self, error: SpillwayError) -> None:
        # A single warning would not do. gRPC may first report a refused stream as a broken one, and
        # the real reason would then never be logged. So each type of error gets one.
        if type(error) not in self._warned:
            self._warned.add(type(error))
            log.warning(
                "a produce request failed (%s); retryable records are resent, other sends raise. "
                "Further failures of this kind are logged at DEBUG.",
                error,
            )
        else:
            log.debug("a produce request failed: %s", error)


class _FreeingRoom:
    """Frees the buffer of the records that a track resolves inside the block."""

    __slots__ = ("bytes", "count", "producer", "track")

    def __init__(self, producer: Producer, track: _Track) -> None:
        self.producer = producer
        self.track = track

    def __enter__(self) -> None:
        self.bytes = self.track.resolved_bytes
        self.count = self.track.resolved

    def __exit__(self, *_: object) -> None:
        track = self.track
        self.producer._room += (
            track.resolved_bytes - self.bytes + ENTRY_BYTES * (track.resolved - self.count)
        )


def check_options(
    linger: float, in_flight_bytes_max: int, producer_id: str | None, close_timeout: float | None
) -> None:
    """Raises InvalidArgument for options that no producer can have."""
    check_seconds("linger", linger)
    if close_timeout is not None:
        check_seconds("close_timeout", close_timeout)
    if not isinstance(in_flight_bytes_max, int | float):
        raise wrong_type("in_flight_bytes_max", in_flight_bytes_max, "int")
    prefix_bytes_max = PRODUCER_ID_BYTES_MAX - SUFFIX_BYTES
    if (
        producer_id is not None
        and not 0 < len(frames.name_bytes("producer_id", producer_id)) <= prefix_bytes_max
    ):
        raise InvalidArgument("producer_id", f"it must have 1 to {prefix_bytes_max} bytes")


def encode_each[T](records: list[Record], encode: Callable[[Record], T]) -> list[T]:
    """Encodes records. Raises InvalidArgument that names the first invalid one by its position."""
    encoded: list[T] = []
    try:
        for record in records:
            encoded.append(encode(record))
    except InvalidArgument as error:
        _, _, description = str(error).partition(": ")
        raise InvalidArgument(f"records[{len(encoded)}].{error.field}", description) from None
    except TypeError, ValueError:
        # The loop has stopped at `record`, which could not be unpacked or encoded.
        if isinstance(record, Record):
            raise  # a bug
        raise wrong_type(f"records[{len(encoded)}]", record, "a Record") from None
    return encoded


def _closed_error(sent: bool) -> SpillwayError:
    if sent:
        return OutcomeUnknown("the producer was closed before the record was acknowledged")
    return Closed("the producer was closed before the record was sent")


__all__: Sequence[str] = [
    "CLOSE_SECONDS",
    "IN_FLIGHT_BYTES_MAX",
    "Producer",
    "check_options",
    "encode_each",
]
