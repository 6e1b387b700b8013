"""Serves the Produce, Lease and Ack streams of QueueService. gRPC passes bytes, so requests are parsed and answers are built here.

Each stream has one task that reads and one that writes. A reader stops while its stream or the node has too much under way, and gRPC's flow
control passes that on to the client.
"""
from __future__ import annotations

import asyncio
import itertools
import secrets
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from spillway.broker.core.access import ADMIN, LEASE, PRODUCE, Grants
from spillway.broker.core.directory import Destination
from spillway.broker.core.scheduler import Consumer
from spillway.broker.core.scheduler.flows import Subscription
from spillway.broker.core.tenant_settings import LOGINS
from spillway.broker.errors import PermissionDenied, RequestError, TooMuch
from spillway.broker.runtime.base.calls import Call
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.base.lease_buffers import LeaseBuffer, session_of
from spillway.broker.runtime.base.load import Load
from spillway.broker.runtime.leasing.granting import Granting
from spillway.broker.runtime.leasing.on_demand import DemandStream, OnDemand
from spillway.broker.runtime.peers.lease_proxy import LeaseProxy, Network
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.services.auth.access import denied, restricted
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.origins import Origins, session_from
from spillway.broker.services.auth.quotas import current_quota
from spillway.broker.services.rpc.fields import check_name, count, duration_ms
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.redaction import tell
from spillway.broker.services.rpc.status import abort
from spillway.broker.services.traffic.acks import Acks
from spillway.broker.services.traffic.produce import Intake
from spillway.contract.limits import (
    BATCH_BYTES_MAX,
    BATCH_MESSAGES_MAX,
    BATCH_WAIT_MS_MAX,
    BUNDLE_BATCHES_MAX,
    CREDIT_BYTES_MAX,
    CREDIT_MESSAGES_MAX,
    DEMAND_DESTINATIONS_MAX,
    FRAME_BYTES_SOFT_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    PRODUCER_ID_BYTES_MAX,
    RELEASE_AFTER_MS_MAX,
    RELEASE_AFTER_MS_MIN,
    RUN_MESSAGES_MAX,
    SUBSCRIBE_DESTINATIONS_MAX,
)
from spillway.peer.v1.forward_service_pb2 import Parcel
from spillway.peer.v1.queue_view_pb2 import ProduceRequestView
from spillway.v1.message_pb2 import (
    ERROR_CODE_PERMISSION_DENIED,
    ItemError,
)
from spillway.v1.queue_service_pb2 import (
    AckResponse,
    Demand,
    LeaseRequest,
    LeaseResponse,
    ProduceResponse,
)

STREAM_BYTES_MAX = 1 << 20  # of the requests of a stream that are not answered yet
STREAM_CALLS_MAX = 64  # requests of a stream that are not answered yet
PARCEL_CALLS_MAX = 1024  # of ForwardService, whose streams carry the requests of all clients of a node
RUNS_PER_TURN = 256  # leased runs that are given back before others get a turn
HEARTBEAT_SECONDS = 10.0
_HEARTBEAT = LeaseResponse().SerializeToString()
_DRAINING = LeaseResponse(draining=True).SerializeToString()
_ON_DEMAND = LeaseResponse(on_demand=True).SerializeToString()


class QueueService:
    """Handles the calls. One instance serves clients, another one serves other nodes."""

    def __init__(self, intake: Intake, context: Context, shards: Shards, granting: Granting, on_demand: OnDemand, network: Network,
                 load: Load, audit: Audit) -> None:
        self._context = context
        self._shards = shards
        self._granting = granting
        self._on_demand = on_demand
        self._network = network
        self._scheduler = network.scheduler
        self._load = load
        self.peer = intake.peer
        self._loop = asyncio.get_running_loop()
        self._audit = audit
        self._streams = itertools.count(1)
        self._intake = intake
        self._settle = Acks(context, shards, network.reroute, self.peer).settle
        self._open_streams = 0
        self._sinks: dict[LeaseBuffer, None] = {}  # ordered by stream, so that a simulation can be replayed

    def handler(self) -> grpc.GenericRpcHandler:
        """Returns the service for `server.add_generic_rpc_handlers`. Requests and responses are bytes."""
        methods: dict[str, Any] = {name: grpc.stream_stream_rpc_method_handler(method)
                   for name, method in (("Produce", self.produce), ("Lease", self.lease), ("Ack", self.ack))}
        return grpc.method_handlers_generic_handler("spillway.v1.QueueService", methods)

    def forward_handler(self) -> grpc.GenericRpcHandler:
        """Returns ForwardService, which is for other nodes only."""
        methods: dict[str, Any] = {name: grpc.stream_stream_rpc_method_handler(partial(method, parcels=True))
                                   for name, method in (("Produce", self.produce), ("Ack", self.ack))}
        return grpc.method_handlers_generic_handler("spillway.peer.v1.ForwardService", methods)

    def drain(self) -> None:
        """Tells consumers to go to other nodes, as this one is stopping."""
        for sink in self._sinks:
            sink.push_frame(_DRAINING)

    async def _admit(self, context: Any) -> None:
        if self._open_streams >= self._context.config.streams_max:
            await abort(context, TooMuch(f"this node has {self._open_streams} open streams, its limit (streams_max)"))
        self._count_streams(1)

    def _count_streams(self, change: int) -> None:
        self._open_streams += change
        if not self.peer:
            self._load.streams = self._open_streams

    # Produce

    async def produce(self, requests: AsyncIterator[bytes], context: Any, parcels: bool = False) -> None:
        """Serves a Produce stream. Reads requests ahead of their answers, and answers in order."""
        await self._admit(context)
        stream = next(self._streams)
        config = self._context.config
        grants = restricted(PRODUCE)
        origins = None if self.peer else Origins(current(), config.shards)

        def respond(call: Call) -> bytes:
            self._note_denied(call, context, "Produce")
            return self._produced(call)

        await self._pump(requests, context, lambda data: self._intake.ingest(stream, data, grants, origins),
                         self._produced if grants is None else respond, lambda: self._load.ingress_bytes > config.ingress_bytes_max,
                         parcels, produces=True)

    async def ack(self, requests: AsyncIterator[bytes], context: Any, parcels: bool = False) -> None:
        """Serves an Ack stream. Reads requests ahead of their answers, and answers in order."""
        await self._admit(context)
        grants = restricted(LEASE)

        def respond(call: Call) -> bytes:
            self._note_denied(call, context, "Ack")
            return _ack_response(call)

        await self._pump(requests, context, lambda data: self._settle(data, grants), _ack_response if grants is None else respond,
                         lambda: False, parcels)

    def _note_denied(self, call: Call, context: Any, method: str) -> None:
        """Writes to the audit log which records or settlements were refused for lack of a subject."""
        for why, times in Counter(why for _, code, _, why in call.errors if code == ERROR_CODE_PERMISSION_DENIED).items():
            self._audit.refused(current().name, context, "QueueService/" + method, "", "PERMISSION_DENIED", why, times)

    def _produced(self, call: Call) -> bytes:
        meters = self._context.instruments.meters
        if call.errors and meters is not None and not self.peer:  # the node that passed a request on counts its errors
            for error in call.errors:
                meters.refused[error[1]] = meters.refused.get(error[1], 0) + 1
        return _produce_response(call)

    async def _pump(self, requests: AsyncIterator[bytes], context: Any, start: Any, respond: Callable[[Call], bytes],
                    full: Callable[[], bool], parcels: bool, produces: bool = False) -> None:
        calls: deque[Call] = deque()
        state = _Pump()
        quota = current_quota() if produces else None
        calls_max = PARCEL_CALLS_MAX if parcels else STREAM_CALLS_MAX

        async def read() -> None:
            try:
                async for data in _unpacked(requests) if parcels else requests:
                    while len(calls) >= calls_max or (calls and (state.size + len(data) > STREAM_BYTES_MAX or full())):
                        state.taken.clear()
                        await state.taken.wait()
                    if quota is not None:
                        if quota.rated:
                            await quota.wait_for_records(_count_records(data))
                        await quota.wait_for_bytes(len(data))
                        quota.hold(len(data))
                    call = start(data)
                    if not isinstance(call, Call):
                        call = await call
                    state.size += call.size
                    calls.append(call)
                    state.some.set()
            except RequestError as error:
                state.error = error
            finally:
                state.ended = True
                state.some.set()

        def answer() -> bytes:
            call = calls.popleft()
            state.size -= call.size
            if quota is not None:
                quota.hold(-call.size)
            state.taken.set()
            return respond(call)

        reader = self._loop.create_task(read())
        try:
            while True:
                while calls:
                    if not calls[0].done.done():
                        await calls[0].done
                    answers = [answer()]
                    while parcels and calls and calls[0].done.done() and sum(map(len, answers)) < FRAME_BYTES_SOFT_MAX:
                        answers.append(answer())
                    await context.write(Parcel(items=answers).SerializeToString() if parcels else answers[0])
                if state.ended:
                    break
                state.some.clear()
                await state.some.wait()
            if state.error is not None:
                error, state.error = state.error, None  # its traceback refers to `state`, which would be a cycle
                await abort(context, error)
            await reader
        finally:
            self._count_streams(-1)
            reader.cancel()

    # Lease

    async def lease(self, requests: AsyncIterator[bytes], context: Any) -> None:
        """Serves a Lease stream: subscribes the consumer, then sends what the scheduler grants, within its credit."""
        await self._admit(context)
        sink: LeaseBuffer | None = None
        proxy: LeaseProxy | None = None
        reader: asyncio.Task[None] | None = None
        unsent: deque[bytes] = deque()
        try:
            try:
                first = await anext(requests)
            except StopAsyncIteration:
                return
            request = _parse_lease(first)
            if request.WhichOneof("request") != "subscribe":
                raise RequestError("subscribe", "must be the first request of a Lease stream")

            subscribe = request.subscribe
            patterns = _check_subscribe(subscribe)
            if (grants := restricted(LEASE)) is not None:
                for pattern in patterns:
                    if not grants.allows(LEASE, pattern) and not subscribe.on_demand:  # on demand it is told only of what it may lease
                        raise denied(current(), "lease", pattern)
            admin = restricted(ADMIN) if subscribe.endpoints else None
            if admin is not None and not subscribe.on_demand:
                for pattern in patterns:
                    if not admin.allows(ADMIN, pattern):
                        raise denied(current(), "admin", pattern)

            lease_ms = 0
            if subscribe.HasField("lease_duration"):
                lease_ms = duration_ms("subscribe.lease_duration", subscribe.lease_duration, LEASE_MS_MIN, LEASE_MS_MAX)
            release_after = 0
            if subscribe.HasField("release_after"):
                release_after = duration_ms("subscribe.release_after", subscribe.release_after, RELEASE_AFTER_MS_MIN, RELEASE_AFTER_MS_MAX)

            if not self.peer:
                subscribe.session = session_from(subscribe.session, current(), patterns)
            numbered = bool(subscribe.stream)
            if subscribe.session and not numbered:
                subscribe.stream = self._context.now_ms()
            session = session_of(subscribe.session, subscribe.stream) if subscribe.session else "~" + secrets.token_hex(8)

            consumer = Consumer(subscribe.consumer, subscribe.run_messages_max, lease_ms, session)
            sink = LeaseBuffer(consumer)
            sink.endpoints = subscribe.endpoints
            consumer.sink = sink
            self._sinks[sink] = None
            if not subscribe.local_only and not self.peer:
                proxy = LeaseProxy(self._network, subscribe, numbered, consumer, sink, self._credit)
            sink.on_close = partial(self._end, consumer, proxy)

            if subscribe.session:
                open_ = set(subscribe.streams_open)
                self._granting.lease_streams.begun(subscribe.session, subscribe.stream, open_, sink)
                if not subscribe.reopened:
                    held = {(h.shard, h.fencing_token) for h in subscribe.held}
                    self._granting.release_lost(subscribe.session, subscribe.stream, open_, held)

            if proxy is not None:
                proxy.start()
                if proxy.wants_hints:
                    self._granting.hints.add(consumer, proxy.dry_here, self._context.now_ms())
            elif subscribe.on_demand:
                sink.push_frame(_ON_DEMAND)
                self._on_demand.add(DemandStream(sink, subscribe.session, _wanted(patterns, subscribe.http_only, grants, admin)))
            else:
                self._scheduler.subscribe(consumer, patterns)
                self._credit(consumer, subscribe.credit.messages, subscribe.credit.bytes)
                if subscribe.hints:
                    self._granting.hints.add(consumer, partial(_hint, sink), self._context.now_ms())
            if self._shards.stopping:
                sink.push_frame(_DRAINING)

            reader = self._loop.create_task(self._read_credit(requests, consumer, sink, proxy, subscribe.on_demand))
            while True:
                unsent.extend(await sink.frames(HEARTBEAT_SECONDS) or (() if sink.closed else (_HEARTBEAT,)))
                if not unsent:
                    break
                while unsent:
                    await context.write(unsent.popleft())
            if reader.done():
                reader.result()
        except (RequestError, PermissionDenied) as error:
            await abort(context, error)
        finally:
            self._count_streams(-1)
            if reader is not None:
                reader.cancel()
            if sink is not None:
                sink.close()
                self._sinks.pop(sink, None)
                self._granting.lease_streams.ended(subscribe.session, subscribe.stream, sink)
                if subscribe.session and release_after:
                    self._granting.lease_streams.call_if_absent(subscribe.session, release_after / 1000, self._granting.release_all)
                unsent.extend(sink.rest())
                if unsent:
                    self._network.links.start(self._give_back(unsent))

    def _end(self, consumer: Consumer, proxy: LeaseProxy | None) -> None:
        """Ends a consumer's subscription, so that it gets no more leases."""
        if proxy is not None:
            proxy.stop()
        if isinstance(consumer.sink, LeaseBuffer):
            self._on_demand.remove(consumer.sink)
        self._granting.hints.remove(consumer)
        self._scheduler.unsubscribe(consumer)

    async def _give_back(self, unsent: deque[bytes]) -> None:
        """Gives back the leases that a consumer was not sent before it left. There may be many, so others get their turns meanwhile."""
        while unsent:
            runs = LeaseResponse.FromString(unsent.popleft()).runs
            for i in range(0, len(runs), RUNS_PER_TURN):
                self._network.reroute.give_back(runs[i:i + RUNS_PER_TURN])
                await asyncio.sleep(0)

    async def _read_credit(self, requests: AsyncIterator[bytes], consumer: Consumer, sink: LeaseBuffer, proxy: LeaseProxy | None,
                           on_demand: bool) -> None:
        try:
            async for data in requests:
                request = _parse_lease(data)
                wanted = "demand" if on_demand else "credit"
                if request.WhichOneof("request") != wanted:
                    raise RequestError(wanted, "must be in every request after the first of this Lease stream")
                consumer.silent_until = 0
                if on_demand:
                    _check_demand(request.demand)
                    self._on_demand.ask(sink, request.demand)
                elif proxy is not None:
                    proxy.credit(request.credit.messages, request.credit.bytes)
                else:
                    self._credit(consumer, request.credit.messages, request.credit.bytes)
        finally:
            sink.close()

    def _credit(self, consumer: Consumer, messages: int, size: int) -> None:
        self._scheduler.credit(consumer, min(messages, CREDIT_MESSAGES_MAX - consumer.messages),
                               min(size, CREDIT_BYTES_MAX - consumer.bytes))
        if messages > 0 and consumer.subscription is not None and consumer.subscription.heap:
            self._shards.take_turn()


def _hint(sink: LeaseBuffer, dry: bool) -> None:
    data = LeaseResponse(dry=dry).SerializeToString()
    sink.push([data], len(data))


class _Pump:
    """Holds what the reading and the writing task of a stream share."""

    __slots__ = ("ended", "error", "size", "some", "taken")

    def __init__(self) -> None:
        self.size = 0
        self.ended = False
        self.error: RequestError | None = None
        self.some = asyncio.Event()  # the reader has added a call, or has ended
        self.taken = asyncio.Event()  # the writer has taken one away


def _check_subscribe(subscribe: Any) -> list[str]:
    patterns = list(subscribe.destinations)
    patterns_max = DEMAND_DESTINATIONS_MAX if subscribe.on_demand else SUBSCRIBE_DESTINATIONS_MAX
    if not 0 < len(patterns) <= patterns_max:
        raise RequestError("subscribe.destinations", f"has {len(patterns)} entries; it must have 1 to {patterns_max}")
    for i, pattern in enumerate(patterns):
        check_name(f"subscribe.destinations[{i}]", pattern)
    check_name("subscribe.consumer", subscribe.consumer, empty=True)
    check_name("subscribe.session", subscribe.session, empty=True)
    if len(subscribe.session.encode()) > PRODUCER_ID_BYTES_MAX:
        raise RequestError("subscribe.session", f"has more than {PRODUCER_ID_BYTES_MAX} bytes")
    if subscribe.run_messages_max > RUN_MESSAGES_MAX:
        raise RequestError("subscribe.run_messages_max", f"is {subscribe.run_messages_max}; at most {RUN_MESSAGES_MAX}")
    if subscribe.credit.messages < 0 or subscribe.credit.bytes < 0:
        raise RequestError("subscribe.credit", "must not be negative")
    if subscribe.on_demand and not subscribe.local_only:
        raise RequestError("subscribe.local_only", "must be set with on_demand: subscribe at every node")
    return patterns


def _wanted(patterns: list[str], http_only: bool, grants: Grants | None, admin: Grants | None) -> Callable[[Destination], bool]:
    """Returns a function that says whether to tell a subscription on demand of a destination. `admin` limits whose endpoints it gets."""
    matches = Subscription(frozenset(patterns)).matches

    def wants(destination: Destination) -> bool:
        return ((destination.http is not None or not http_only) and matches(destination.name.encode())
                and (grants is None or grants.allows(LEASE, destination.name))
                and (admin is None or not destination.traits & LOGINS or admin.allows(ADMIN, destination.name)))

    return wants


async def _unpacked(parcels: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    async for parcel in parcels:
        try:
            requests = Parcel.FromString(parcel).items
        except DecodeError:
            raise RequestError("request", f"does not parse as {Parcel.DESCRIPTOR.full_name}") from None
        for request in requests:
            yield request


def _count_records(data: bytes) -> int:
    try:
        return len(ProduceRequestView.FromString(data).records)
    except DecodeError:
        return 0  # the request will be refused


def _check_demand(demand: Demand) -> None:
    if not 0 < len(demand.destinations) <= DEMAND_DESTINATIONS_MAX:
        raise RequestError("demand.destinations",
                           f"has {len(demand.destinations)} entries; it must have 1 to {DEMAND_DESTINATIONS_MAX}")
    for i, one in enumerate(demand.destinations):
        if one.run_messages_max > RUN_MESSAGES_MAX:
            raise RequestError(f"demand.destinations[{i}].run_messages_max", f"is {one.run_messages_max}; at most {RUN_MESSAGES_MAX}")
        if one.HasField("bundle"):
            for name, least, most in (("messages", 1, BATCH_MESSAGES_MAX), ("bytes", 1, BATCH_BYTES_MAX), ("wait_ms", 0, BATCH_WAIT_MS_MAX),
                                      ("batches", 1, BUNDLE_BATCHES_MAX)):
                count(f"demand.destinations[{i}].bundle.{name}", getattr(one.bundle, name), most, least)


def _parse_lease(data: bytes) -> LeaseRequest:
    try:
        return LeaseRequest.FromString(data)
    except DecodeError:
        raise RequestError("request", f"does not parse as {LeaseRequest.DESCRIPTOR.full_name}") from None


def _errors(call: Call) -> list[ItemError]:
    return [ItemError(index=i, code=code, field=field, description=text if call.peer else tell(text))  # type: ignore[arg-type]
            for i, code, field, text in sorted(call.errors)]


def _produce_response(call: Call) -> bytes:
    errors = _errors(call) if call.errors else ()
    return ProduceResponse(sequences=call.results, errors=errors, duplicates=call.duplicates).SerializeToString()


def _ack_response(call: Call) -> bytes:
    return AckResponse(results=call.results, errors=_errors(call) if call.errors else ()).SerializeToString()  # type: ignore[arg-type]


