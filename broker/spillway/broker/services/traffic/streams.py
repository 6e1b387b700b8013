"""Serves the Produce, Lease and Ack streams of QueueService. gRPC passes bytes, so requests are
parsed and responses are built here.

Each stream has one task that reads and one that writes. A reader stops while its stream or the node
has too much under way, and gRPC's flow control passes that on to the client.

The same code serves ForwardService, over which a peer forwards the requests of all its clients.
There, several requests or responses travel in one parcel, and responses may overtake each other, so
that one client's slow shard does not delay the others.
"""

from __future__ import annotations

import asyncio
import struct
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from spillway.broker.core.access import LEASE, PRODUCE
from spillway.broker.errors import PermissionDenied, RequestError, TooMuch
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.requests.calls import Call
from spillway.broker.runtime.requests.load import Load
from spillway.broker.services.auth.access import restricted
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.origins import Origins
from spillway.broker.services.auth.quotas import current_quota
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.redaction import redact
from spillway.broker.services.rpc.status import abort
from spillway.broker.services.traffic.acks import Acks
from spillway.broker.services.traffic.consumers import ConsumerRegistry, Registration
from spillway.broker.services.traffic.heartbeats import Heartbeats
from spillway.broker.services.traffic.lease_acks import LeaseAcks
from spillway.broker.services.traffic.produce import Intake, in_doubt_if_repeated
from spillway.contract.limits import (
    FRAME_BYTES_SOFT_MAX,
)
from spillway.peer.v1.forward_service_pb2 import Parcel
from spillway.peer.v1.queue_view_pb2 import ProduceRequestView
from spillway.primitives.varint import varint
from spillway.v1.message_pb2 import (
    ERROR_CODE_PERMISSION_DENIED,
    ItemError,
)
from spillway.v1.queue_service_pb2 import (
    AckResponse,
    LeaseRequest,
    LeaseResponse,
    ProduceResponse,
)

# A client's stream is not read while this many bytes or requests wait for their responses.
STREAM_BYTES_MAX = 1 << 20
STREAM_CALLS_MAX = 64
# With room for only one large request of records, the node would be idle during each of its syncs.
PRODUCE_BYTES_MAX = 3 << 20
# A stream of ForwardService has higher limits, because it carries the requests of many clients.
PARCEL_CALLS_MAX = 1024
# Has room for several of the largest records, so that other tenants' records do not wait for their
# commits.
PARCEL_BYTES_MAX = 16 << 20
# The shortest time between two parcels of a stream that have the revisions of settings.
NEWS_SECONDS = 0.5
_TAKES_ACKS = LeaseResponse(takes_acks=True).SerializeToString()


class StreamCount:
    """Limits the open streams of clients, or of other nodes. A shared consumer for Receive calls
    counts as one.

    `load` gets the count, for the node's status and metrics. It is None for the streams of peers.
    """

    def __init__(self, streams_max: int, load: Load | None) -> None:
        self._streams_max = streams_max
        self._load = load
        self._open = 0

    def add(self) -> None:
        """Counts a stream that begins. Raises TooMuch."""
        if self._open >= self._streams_max:
            raise TooMuch(
                f"this node has {self._open} open streams, its limit (streams_max); close unused "
                "clients, or try another node"
            )
        self._change(1)

    def remove(self) -> None:
        """Notes that a stream has ended."""
        self._change(-1)

    def _change(self, by: int) -> None:
        self._open += by
        if self._load is not None:
            self._load.streams = self._open


class QueueService:
    """The gRPC handlers of the three streams. One instance serves clients, and another serves
    peers."""

    def __init__(
        self,
        intake: Intake,
        acks: Acks,
        registry: ConsumerRegistry,
        streams_open: StreamCount,
        context: Context,
        load: Load,
        audit: Audit,
        commit_pause: Callable[[], float],
        settings_revisions: Callable[[], dict[int, int]],
    ) -> None:
        """For the last two, see `Granter.commit_pause` and `TenantCache.revisions_to_tell`."""
        self._commit_pause = commit_pause
        self._settings_revisions = settings_revisions
        self._intake = intake
        self._settle = acks.settle
        self.registry = registry
        self.streams_open = streams_open
        self._context = context
        self._load = load
        self._audit = audit
        self.peer = intake.peer
        self._loop = asyncio.get_running_loop()

    def handler(self) -> grpc.GenericRpcHandler:
        """Returns the service as gRPC's generic handler. Requests and responses are
        bytes."""
        methods: dict[str, Any] = {
            name: grpc.stream_stream_rpc_method_handler(method)
            for name, method in (
                ("Produce", self.produce),
                ("Lease", self.lease),
                ("Ack", self.ack),
            )
        }
        return grpc.method_handlers_generic_handler("spillway.v1.QueueService", methods)

    def forward_handler(self) -> grpc.GenericRpcHandler:
        """Returns ForwardService, which is for other nodes only."""
        methods: dict[str, Any] = {
            name: grpc.stream_stream_rpc_method_handler(partial(method, parcels=True))
            for name, method in (("Produce", self.produce), ("Ack", self.ack))
        }
        return grpc.method_handlers_generic_handler("spillway.peer.v1.ForwardService", methods)

    def drain(self) -> None:
        """Asks consumers to go to other nodes, as this one is stopping."""
        self.registry.drain()

    async def _count_stream(self, context: Any) -> None:
        """Counts a new stream, or aborts it if there are too many. Whoever serves it must remove it
        from the count."""
        try:
            self.streams_open.add()
        except TooMuch as error:
            await abort(context, error)

    # Produce

    async def produce(
        self, requests: AsyncIterator[bytes], context: Any, parcels: bool = False
    ) -> None:
        """Serves a Produce stream. `parcels` says that it is one of ForwardService."""
        await self._count_stream(context)
        stream = next(self._context.stream_numbers)
        config = self._context.config
        permissions = restricted(PRODUCE)
        origins = None if self.peer else Origins(current(), config.shards)
        respond = (
            self._produced
            if permissions is None
            else partial(self._audited, self._produced, context, "Produce")
        )
        await self._pump(
            requests,
            context,
            lambda data: self._intake.ingest(stream, data, permissions, origins),
            respond,
            lambda: self._load.ingress_bytes > config.ingress_bytes_max,
            parcels,
            produces=True,
        )

    async def ack(
        self, requests: AsyncIterator[bytes], context: Any, parcels: bool = False
    ) -> None:
        """Serves an Ack stream. It is read even when the process is full of records, as settlements
        free room."""
        await self._count_stream(context)
        settle, respond = self._settling(context, "Ack")
        await self._pump(requests, context, settle, respond, lambda: False, parcels)

    def _settling(
        self, context: Any, method: str
    ) -> tuple[Callable[[bytes], Call], Callable[[Call], bytes]]:
        """Returns what takes in the caller's AckRequests, and what encodes their responses."""
        permissions = restricted(LEASE)
        respond = (
            _ack_response
            if permissions is None
            else partial(self._audited, _ack_response, context, method)
        )
        return partial(self._settle, permissions=permissions), respond

    def _audited(
        self, respond: Callable[[Call], bytes], context: Any, method: str, call: Call
    ) -> bytes:
        """Returns the response to a call. Writes to the audit log which records or settlements were
        refused for lack of a scope."""
        for why, times in Counter(
            why for _, code, _, why in call.errors if code == ERROR_CODE_PERMISSION_DENIED
        ).items():
            self._audit.refused(
                current().name,
                context,
                "QueueService/" + method,
                "",
                "PERMISSION_DENIED",
                why,
                times,
            )
        return respond(call)

    def _produced(self, call: Call) -> bytes:
        """Returns the response to a Produce request, and counts its refused records."""
        if call.repeated and not self.peer:
            # `Reroute` has sent some records twice. The client would take a refusal for lack of
            # room as proof that nothing was stored.
            call.errors = [in_doubt_if_repeated(error, repeated=True) for error in call.errors]
        meters = self._context.instruments.meters
        # The node that passed a request on counts its errors. This feeds the metric
        # spillway_produce_refused_total.
        if call.errors and meters is not None and not self.peer:
            for _, code, _, _ in call.errors:
                meters.refused[code] = meters.refused.get(code, 0) + 1
        return _produce_response(call)

    async def _pump(
        self,
        requests: AsyncIterator[bytes],
        context: Any,
        start: Any,
        respond: Callable[[Call], bytes],
        full: Callable[[], bool],
        parcels: bool,
        produces: bool = False,
    ) -> None:
        """Reads a stream's requests ahead of their responses, and writes those, until the stream
        ends.

        `start` turns a request into a call, or into a coroutine that returns one. `respond` encodes
        the response to a finished call. `full` says whether the process has too much under way.
        """
        calls: deque[Call] = deque()
        state = _StreamState()
        quota = current_quota() if produces else None
        calls_max, bytes_max = (
            (PARCEL_CALLS_MAX, PARCEL_BYTES_MAX)
            if parcels
            else (STREAM_CALLS_MAX, PRODUCE_BYTES_MAX if produces else STREAM_BYTES_MAX)
        )

        async def read() -> None:
            try:
                async for data in _unpacked(requests) if parcels else requests:
                    # A stream with nothing under way may always start one request. Only its own
                    # responses wake it, so it would otherwise wait for ever.
                    while len(calls) >= calls_max or (
                        calls and (state.size + len(data) > bytes_max or full())
                    ):
                        state.has_room.clear()
                        await state.has_room.wait()
                    # These are the limits of the token and the connection, which their other
                    # streams share; see `auth.quotas`. They only delay, and are apart from
                    # admission.
                    if quota is not None:
                        if quota.rated:
                            await quota.wait_for_records(_count_records(data))
                        await quota.wait_for_bytes(len(data))
                        quota.add_bytes(len(data))
                    call = start(data)
                    # The next request is not read meanwhile, or it could overtake this one.
                    if not isinstance(call, Call):
                        call = await call
                    state.size += call.size
                    calls.append(call)
                    if parcels:
                        call.done.add_done_callback(state.wake)
                    else:
                        state.has_work.set()
                        if len(calls) == len(call.results) == 1:
                            # A lone send is stored first. Starting the next read would delay it.
                            await asyncio.sleep(0)
            except RequestError as error:
                # The writer first responds to the earlier requests, and then aborts the stream with
                # this.
                state.error = error
            finally:
                state.ended = True
                state.has_work.set()

        def pop_response(skipped: int) -> bytes:
            """Removes the finished call that has `skipped` calls before it, and returns its
            response."""
            call = calls[skipped]
            del calls[skipped]
            state.size -= call.size
            if quota is not None:
                # Otherwise the bytes would count until the stream ends, and at the limit all
                # producers of the token or connection would stall.
                quota.add_bytes(-call.size)
            state.has_room.set()
            return respond(call)

        reader = self._loop.create_task(read())
        try:
            while True:
                if parcels and (parcel := _parcel_of_done(calls, pop_response)):
                    await context.write(parcel + self._settings_news(state))
                elif calls and not parcels:
                    await calls[0].done
                    await context.write(pop_response(0))
                elif state.ended and not calls:
                    break
                else:
                    state.has_work.clear()
                    await state.has_work.wait()
                    if parcels and len(calls) > 1 and (pause := self._commit_pause()):
                        await asyncio.sleep(pause)
            if state.error is not None:
                # The error's traceback refers to `state`. Left there, it would form a cycle that
                # keeps the stream's memory until a garbage collection.
                error, state.error = state.error, None
                await abort(context, error)
            # This raises any unexpected error of the reader.
            await reader
        finally:
            self.streams_open.remove()
            reader.cancel()

    def _settings_news(self, state: _StreamState) -> bytes:
        """Returns what ends a parcel of responses: now and then, the revisions of the tenants'
        settings here. They spare the peer a call."""
        now = self._loop.time()
        if now < state.news_due_at:
            return b""
        state.news_due_at = now + NEWS_SECONDS
        return Parcel(settings_revisions=self._settings_revisions()).SerializeToString()

    # Lease

    async def lease(self, requests: AsyncIterator[bytes], context: Any) -> None:
        """Serves a Lease stream: subscribes the consumer, then sends what the scheduler grants,
        within its credit."""
        await self._count_stream(context)
        try:
            if (first := await anext(requests, None)) is not None:
                await self._serve(
                    self.registry.open(_parse_lease(first, "subscribe").subscribe),
                    requests,
                    context,
                )
        except (RequestError, PermissionDenied) as error:
            await abort(context, error)
        finally:
            self.streams_open.remove()

    async def _serve(
        self, registration: Registration, requests: AsyncIterator[bytes], context: Any
    ) -> None:
        """Writes frames (encoded LeaseResponses), or a heartbeat now and then, until the consumer's
        buffer is closed."""
        buffer = registration.buffer
        heartbeats = Heartbeats(registration.subscribe.on_demand)
        # If the stream breaks, the leases of the frames left here are released, and need not
        # expire.
        unsent: deque[bytes] = deque()
        acks = LeaseAcks(*self._settling(context, "Lease"), buffer.wake)
        reader = self._loop.create_task(self._read_credit(registration, requests, acks))
        # A node of 0.8.0 would pass this on to its client, and then refuse that client's
        # settlements. Nodes never settle over a Lease stream, so they need not be told.
        greeting = b"" if self.peer else _TAKES_ACKS

        try:
            while True:
                await buffer.wait(heartbeats.seconds)
                if registration.subscribe.on_demand and (pause := self._commit_pause()):
                    await asyncio.sleep(pause)
                if buffer.is_exhausted:
                    break

                frames = buffer.take_frames(acks.take_results)
                rest = self.registry.rest_field(registration) + greeting
                greeting = b""
                unsent.extend(heartbeats.complete(frames, self.registry.demand_streams, rest))
                while unsent:
                    await context.write(unsent.popleft())
                # In a large cluster, this lets a dispatcher's leases share frames, which saves it
                # CPU time.
                if pause := self.registry.pause_after(registration, frames):
                    await asyncio.sleep(pause)

            # If a bad request has ended the stream, this raises its error for the client.
            if reader.done():
                reader.result()
                while results := await acks.next_results():
                    await context.write(results)
        finally:
            reader.cancel()
            # Leases that were sent stay valid, unless the consumer has asked for `release_after`.
            self.registry.close(registration, unsent)

    async def _read_credit(
        self, registration: Registration, requests: AsyncIterator[bytes], acks: LeaseAcks
    ) -> None:
        kind = "demand" if registration.subscribe.on_demand else "credit"
        try:
            async for data in requests:
                request = _parse_lease(data, kind)
                if request.HasField("ack"):
                    await acks.add(request.ack.SerializeToString())
                if request.HasField("demand"):
                    self.registry.ask(registration, request.demand)
                elif request.HasField("credit"):
                    credit = request.credit
                    self.registry.limit_runs(registration, credit.run_messages_max)
                    self.registry.credit(registration, credit.messages, credit.bytes)
        finally:
            # This ends the writer's loop in `_serve`.
            registration.buffer.close()


class _StreamState:
    """What the reading and the writing task of a stream share."""

    __slots__ = ("ended", "error", "has_room", "has_work", "news_due_at", "size")

    def __init__(self) -> None:
        # The bytes of the requests that have no response yet.
        self.size = 0
        self.ended = False
        self.news_due_at = 0.0
        self.error: RequestError | None = None
        # Wakes the writer when a call was added or is done, or when the reader has ended.
        self.has_work = asyncio.Event()
        # Wakes the reader when a response has made room.
        self.has_room = asyncio.Event()

    def wake(self, _: object) -> None:
        self.has_work.set()


def _parcel_of_done(calls: deque[Call], pop_response: Callable[[int], bytes]) -> bytes:
    """Returns a parcel with the responses of finished calls, or empty bytes if there are none.

    For each response, `skipped` says how many earlier requests still have none. The peer finds the
    request by that.
    """
    responses: list[bytes] = []
    skipped: list[int] = []
    size = 0
    for place in [place for place, call in enumerate(calls) if call.done.done()]:
        # Each response so far has removed a call, which has moved this one forward.
        skipped.append(place - len(responses))
        responses.append(pop_response(skipped[-1]))
        size += len(responses[-1])
        if size >= FRAME_BYTES_SOFT_MAX:
            break
    return Parcel(items=responses, skipped=skipped).SerializeToString()


async def _unpacked(parcels: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    async for parcel in parcels:
        try:
            requests = Parcel.FromString(parcel).items
        except DecodeError:
            raise RequestError(
                "request", f"does not parse as {Parcel.DESCRIPTOR.full_name}"
            ) from None
        for request in requests:
            yield request


def _count_records(data: bytes) -> int:
    try:
        return len(ProduceRequestView.FromString(data).records)
    except DecodeError:
        return 0  # the request will be refused


def _parse_lease(data: bytes, kind: str) -> LeaseRequest:
    try:
        request = LeaseRequest.FromString(data)
    except DecodeError:
        raise RequestError(
            "request", f"does not parse as {LeaseRequest.DESCRIPTOR.full_name}"
        ) from None
    if request.HasField("ack"):
        if kind == "subscribe":
            raise RequestError("ack", "is only for the later requests of a Lease stream")
        if request.WhichOneof("request") is None:
            return request
    if request.WhichOneof("request") != kind:
        raise RequestError(
            kind,
            "must be the first request of a Lease stream"
            if kind == "subscribe"
            else "must be in every request after the first of this Lease stream",
        )
    return request


def _errors(call: Call) -> list[ItemError]:
    """Returns a call's errors, without what the client may not see. A peer gets them whole, and
    redacts them for its own client."""
    return [
        ItemError(index=i, code=code, field=field, description=text if call.peer else redact(text))  # type: ignore[arg-type]
        for i, code, field, text in sorted(call.errors)
    ]


def _produce_response(call: Call) -> bytes:
    if call.errors or call.duplicates:
        return ProduceResponse(
            sequences=call.results, errors=_errors(call), duplicates=call.duplicates
        ).SerializeToString()
    # This is the packed field `sequences = 1`, in a fifth of the time that protobuf takes.
    count = len(call.results)
    return b"\x0a" + varint(8 * count) + struct.pack(f"<{count}Q", *call.results)


def _ack_response(call: Call) -> bytes:
    return AckResponse(
        results=call.results,  # type: ignore[arg-type]
        errors=_errors(call) if call.errors else (),
    ).SerializeToString()
