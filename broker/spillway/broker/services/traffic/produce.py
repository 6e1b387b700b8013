"""Takes in ProduceRequests: checks records, applies options, budgets and routes, and hands batches to shards or other nodes.

Most records have short names and a payload, nothing else, and go to a known destination without special rules. A request of only
such records takes a short way (`plain`).
"""
from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

from google.protobuf.message import DecodeError
from spillway.broker.core.access import PRODUCE, Grants
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.entry import Option
from spillway.broker.core.features import LANES, PRODUCERS
from spillway.broker.core.outbox import OUTBOX, Choice, CopyTo, Promise, encode_promise
from spillway.broker.core.policy import UNBOUNDED, Policy
from spillway.broker.core.redaction import named
from spillway.broker.core.tenant_settings import BUDGETS
from spillway.broker.errors import RequestError, Unavailable
from spillway.broker.runtime.base.calls import Call, RecordBatch, joined
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.base.disk import Disk
from spillway.broker.runtime.base.lease_frames import LENGTHS
from spillway.broker.runtime.base.load import Load
from spillway.broker.runtime.base.spare_time import SpareTime
from spillway.broker.runtime.limits.budgets import Budgets
from spillway.broker.runtime.limits.disk_share import Crowding
from spillway.broker.runtime.peers.reroute import NOT_LEADER, Reroute
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.services.auth.origins import IDENTITY_BYTES_MAX, Origins
from spillway.broker.services.rpc.fields import check_destination, check_name, duration_ms
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.traffic import fast_parse
from spillway.broker.services.traffic.budget_check import Charges, Refused
from spillway.broker.services.traffic.fanout import Fanout, dedup_ms_of, filtered_sources
from spillway.contract.hashing import BULK, PART, queue_key, shard_of
from spillway.contract.ids import is_unique
from spillway.contract.limits import (
    DELAY_MS_MAX,
    HEADERS_BYTES_MAX,
    HTTP_HEADERS_BYTES_MAX,
    NAME_BYTES_MAX,
    PRODUCER_ID_BYTES_MAX,
    RECORDS_PER_REQUEST_MAX,
    TTL_MS_MAX,
)
from spillway.contract.telemetry.context import sampled
from spillway.contract.varint import varint
from spillway.peer.v1.queue_view_pb2 import ProduceRecordView, ProduceRequestView
from spillway.v1.message_pb2 import (
    ERROR_CODE_DESTINATION_NOT_FOUND,
    ERROR_CODE_INVALID_ARGUMENT,
    ERROR_CODE_PERMISSION_DENIED,
    ERROR_CODE_RESOURCE_EXHAUSTED,
    ERROR_CODE_UNAVAILABLE,
    Message,
)
from spillway.v1.queue_service_pb2 import LANE_BULK, LANE_LIVE, LeaseResponse, ProduceRequest

BATCH_BYTES_MAX = 16 << 10  # of one batch for a shard: entries are filled batch by batch, and streams take turns
MESSAGE_EXTRA_BYTES_MAX = 4 * HEADERS_BYTES_MAX  # of a message besides its payload: id and headers with their framing
SHALLOW_BYTES = 180  # too few bytes for the 100 levels at which parsers give up: each level takes two
CREATIONS_MAX = 64  # destinations that one request creates at the same time
DIGEST_BYTES = 16  # of a dedup id
_Error = tuple[int, int, str, str]


class _Rule:
    """Says what to check for records of a destination with special rules, or of a route's source."""

    __slots__ = ("bytes_max", "fanout", "policy")

    def __init__(self, policy: Policy, fanout: Fanout | None = None) -> None:
        self.policy = policy
        self.bytes_max = policy.message_bytes_max or 1 << 62
        self.fanout = fanout


class _Targets(NamedTuple):
    """Says where one message goes."""

    copied: list[str]  # by a route
    failed: list[str]  # their filters failed on it
    limited: list[tuple[CopyTo, Policy]]  # those that may have no room


_PLAIN = _Rule(Policy())
_UNKNOWN = _Rule(Policy())


def _is_plain(policy: Policy) -> bool:
    return (policy.ordered and not policy.message_bytes_max and policy.retention == UNBOUNDED
            and policy.tenant_retention == UNBOUNDED and not any(t.retention for t in policy.tenants.values()))


class Intake:
    """Takes in Produce requests, from clients or from other nodes."""

    def __init__(self, context: Context, shards: Shards, reroute: Reroute, leader: MetaLeader, budgets: Budgets, crowding: Crowding,
                 disk: Disk, load: Load, spare_time: SpareTime) -> None:
        self._context = context
        self._shards = shards
        self._reroute = reroute
        self._leader = leader
        self._meta = leader.meta
        self.peer = leader.peer
        self._budgets = budgets
        self._crowding = crowding
        self._disk = disk
        self._load = load
        self._spare_time = spare_time
        self._loop = asyncio.get_running_loop()
        self._known: dict[str, _Rule] = {}  # by name, for destinations and routes' sources that exist
        self._plain: set[bytes] = set()  # those of them without special rules
        self._targets: dict[str, tuple[Policy, bool]] = {}  # of routes, each with whether it takes all
        self._known_revision = (-1, 0)
        self._filtered: set[str] = set()  # sources whose messages go through filters
        self._routes_revision = -1

    def ingest(self, stream: int, data: bytes, grants: Grants | None = None, origins: Origins | None = None,
               choices: dict[int, Choice] | None = None) -> Any:
        """Takes in one ProduceRequest of a stream. Returns a Call, or an awaitable of one if a destination has to be created or filters
        take long.

        `grants` say where the caller may produce; None allows everything. `origins` names the producers of this stream. `choices` has what
        filters have decided, by record. Raises RequestError if the whole request is bad.
        """
        self._follow_meta()
        return self._ingest_plain(stream, data, grants) or self._ingest_any(stream, data, grants, origins, choices)

    def _follow_meta(self) -> None:
        """Forgets what is known of destinations if they have changed."""
        revision = (self._meta.revision, self._crowding.changes)
        if self._known_revision != revision:
            self._known.clear()
            self._plain.clear()
            self._targets.clear()
            self._known_revision = revision
            directory = self._meta.directory
            if self._routes_revision != directory.routes_revision:
                self._routes_revision = directory.routes_revision
                self._filtered = filtered_sources(directory)

    def _call(self, count: int, size: int) -> Call:
        call = Call(count, size, self._loop, self._load.call_done, self.peer)
        self._load.ingress_bytes += size
        if self._context.instruments.tracing is not None:
            call.traced_ns = time.time_ns()
        return call

    def _ingest_plain(self, stream: int, data: bytes, grants: Grants | None) -> Call | None:
        """Takes in a request of which every record is stored as it is. Returns None, and has done nothing, for any other."""
        producer = fast_parse.producer_of(data)
        if producer is None or self._disk.full or (producer and not _needs_no_origin(producer)):
            return None
        config = self._context.config
        records = fast_parse.read(data, producer, self._plain, config.payload_bytes_max)
        if records is None or (records.bulk and not self._has_lanes()):
            return None
        if not all(self._is_valid(records, i) for i in records.unchecked):
            return None
        if grants is not None:
            for subject in {name.rpartition(b"\0")[0] for name in records.names}:
                if not grants.allows(PRODUCE, *subject.decode().split("\0")):
                    return None

        call = self._call(len(records.names), len(data))
        if self._context.instruments.tracing is not None:
            call.traced = {i: found for i in records.unchecked if (found := sampled(records.bodies[i])) is not None} or None
        self._submit(stream, call, records.batches(call, config.shards, BATCH_BYTES_MAX))
        return call

    def _is_valid(self, records: fast_parse.Plain, i: int) -> bool:
        """Returns whether the message of a record parses, and any destination takes it."""
        body = records.bodies[i]
        try:
            message = Message.FromString(body)
        except DecodeError:
            return False
        return _check_message(message, i, self._context.config.payload_bytes_max, body) is None and (
            len(body) <= HTTP_HEADERS_BYTES_MAX or _headers_bytes(message) <= HTTP_HEADERS_BYTES_MAX)

    def _ingest_any(self, stream: int, data: bytes, grants: Grants | None, origins: Origins | None,
                    choices: dict[int, Choice] | None) -> Any:
        try:
            request = ProduceRequest.FromString(data)  # checks the messages inside; its objects are not used
            view = ProduceRequestView.FromString(data)
        except DecodeError:
            raise RequestError("request", f"does not parse as {ProduceRequest.DESCRIPTOR.full_name}") from None

        records = view.records
        count = len(records)
        if not 0 < count <= RECORDS_PER_REQUEST_MAX:
            raise RequestError("records", f"has {count} records; it must have 1 to {RECORDS_PER_REQUEST_MAX}")

        if choices is None and self._filtered and any(record.destination in self._filtered for record in records):
            choices = self._choices_of(view) if self.peer else {}
            filters = self._ask_filters(request, view, grants, choices)
            if not self._spare_time.begin(filters):
                return self._ask_then_ingest(filters, stream, data, grants, origins, choices)

        producer = view.producer_id
        if not producer:
            origins = None
        else:
            if view.copy_epoch and self.peer:
                return self._ingest_copies(stream, view, len(data))
            _check_producer(producer, self.peer)
            if is_unique(producer) or not self._meta.feature(PRODUCERS):
                origins = None
            if origins is not None:
                origins.read(producer, records)

        call = self._call(count, len(data))
        context = self._context
        tracing = context.instruments.tracing

        if self._disk.full:
            for i in range(count):
                call.fail(i, ERROR_CODE_RESOURCE_EXHAUSTED, "",
                          "the disk of this node is nearly full (disk_free_bytes_min); nothing was stored")
            call.release()
            return call

        known = self._known
        shard_count = context.config.shards
        batches: dict[int, RecordBatch] = {}
        closed: list[tuple[int, RecordBatch]] = []
        unknown: set[str] = set()
        charges: Charges | None = None
        payload_max = context.config.payload_bytes_max
        plain_max = min(payload_max, len(LENGTHS) + 2)

        for i, record in enumerate(records):
            destination, tenant, key = record.destination, record.tenant, record.key
            body = record.message
            if grants is not None and not grants.allows(PRODUCE, destination, tenant):
                call.fail(i, ERROR_CODE_PERMISSION_DENIED, f"records[{i}].destination",
                          f"no produce scope for destination {destination[:300]!r}, tenant {tenant[:300]!r}")
                continue

            rule = known.get(destination)
            # The common case costs one check: known destination, short printable names.
            if rule is None or not (tenant + key).isprintable() or len(tenant) > 63 or len(key) > 63:
                try:
                    _check_names(destination, tenant, key, i)
                except RequestError as error:
                    call.fail(i, ERROR_CODE_INVALID_ARGUMENT, error.field, error.description)
                    continue
                if rule is None:
                    rule = self._rule(destination)
                    if rule is _UNKNOWN:
                        unknown.add(destination)
                        rule = _PLAIN
                    else:
                        known[destination] = rule
                        if rule is _PLAIN:
                            self._plain.add(destination.encode())

            size = len(body)
            # A message that is only a payload begins with the payload's tag and length. Look inside any other, and inside big ones.
            if size and (size > plain_max or body[0] != 0x1A
                         or not body.startswith(LENGTHS[size - 2 if size < 130 else size - 3], 1)):
                problem = _check_message(request.records[i].message, i, payload_max, body)
                if problem is None and size > HTTP_HEADERS_BYTES_MAX:
                    problem = self._check_http(request.records[i].message, i, destination)
                if problem is not None:
                    call.fail(*problem)
                    continue
                if tracing is not None and (traceparent := sampled(body)) is not None:
                    call.traced = call.traced or {}
                    call.traced[i] = traceparent

            option: Option | None = None
            if self.peer:
                if record.deliver_unix_ms or record.expire_unix_ms or record.dedup_digest:
                    option = Option(record.deliver_unix_ms, record.expire_unix_ms, record.dedup_digest, record.dedup_until_unix_ms)
                    if max(option.deliver_ms, option.expire_ms, option.remember_ms) > TIME_MS_MAX or len(option.digest) > DIGEST_BYTES:
                        call.fail(i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}]", "has an invalid time or digest")
                        continue
            elif record.HasField("delay") or record.HasField("ttl") or record.HasField("deliver_at") or record.dedup_id:
                try:
                    policy = rule.policy if rule is not _PLAIN else context.policy(destination.encode())
                    option = _option(record, i, context.now_ms(), policy.dedup_ms)
                except RequestError as error:
                    call.fail(i, ERROR_CODE_INVALID_ARGUMENT, error.field, error.description)
                    continue

            name = queue_key(destination, tenant, key)
            shard = shard_of(name, shard_count)
            if record.lane:
                if record.lane not in (LANE_LIVE, LANE_BULK):
                    call.fail(i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}].lane", f"{record.lane} is not a lane; use LIVE or BULK")
                    continue
                if record.lane == LANE_BULK and self._has_lanes():
                    name += BULK
            promised = None
            if rule is not _PLAIN:
                if size > rule.bytes_max:
                    call.fail(i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}].message",
                              f"has {size} bytes; {destination!r} takes at most {rule.bytes_max} (message_bytes_max)")
                    continue
                runtime = self._shards.get(shard)
                if runtime is not None and runtime.leading:  # otherwise the shard's leader does this
                    charges = charges or Charges(self._budgets, call, context.now_ms())
                    found = (_Targets([], [], [(CopyTo(destination, False), rule.policy)]) if rule.fanout is None else
                             self._targets_of(rule.fanout, request.records[i].message, i, record, choices.get(i) if choices else None))
                    if not isinstance(found, _Targets):
                        call.fail(*found)
                        continue
                    skipped: Refused | list[str] = []
                    if found.limited or name in charges.held:
                        digest = option.digest if option is not None else b""
                        if not charges.repeats(runtime.state, origins.name(producer, shard, record) if origins else producer,
                                                 record.producer_sequence, digest):
                            skipped = charges.admit(i, name, size, digest, found.limited)
                    if isinstance(skipped, Refused):
                        route = "" if rule.fanout is None else f"route {destination!r}: "
                        call.fail(i, skipped.code, f"records[{i}].{skipped.field}", route + skipped.why)
                        continue
                    if rule.fanout is None:
                        if not rule.policy.ordered:
                            name += PART
                    else:
                        promised = (name, body)
                        name, body = OUTBOX, _promise(found, skipped, name, body, option)
                        if option is not None:
                            option = Option(0, 0, option.digest, option.remember_ms)

            batch = batches.get(shard)
            if batch is None or batch.size > BATCH_BYTES_MAX or (
                    producer and record.producer_sequence != batch.first + len(batch.names)):
                first = record.producer_sequence if producer else 0
                if producer and not first:  # the shard would take it for a duplicate
                    call.fail(i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}].producer_sequence",
                              "is 0; with a producer id it counts from 1, per shard")
                    continue
                if batch is not None:
                    closed.append((shard, batch))
                batch = batches[shard] = RecordBatch(call, origins.name(producer, shard, record) if origins else producer, first)

            if choices and i in choices and promised is None:
                if batch.choices is None:
                    batch.choices = {}
                batch.choices[len(batch.names)] = choices[i]
            if option is not None:
                if batch.options is None:
                    batch.options = {}
                batch.options[len(batch.names)] = option
            if promised is not None:
                if batch.promised is None:
                    batch.promised = {}
                batch.promised[len(batch.names)] = promised

            batch.add(i, name, body)

        closed += batches.items()
        if unknown:
            return self._create_then_submit(stream, call, closed, unknown, data, grants, origins)
        self._submit(stream, call, closed)
        return call

    def _ask_filters(self, request: ProduceRequest, view: ProduceRequestView, grants: Grants | None,
                     choices: dict[int, Choice]) -> Iterator[None]:
        """Runs the filters of routes, which decide who gets copies. Yields after each filter. The node that the client is connected to does
        this, also for shards that others lead, so only that client waits for slow filters."""
        for i, record in enumerate(view.records):
            destination, tenant, key = record.destination, record.tenant, record.key
            if destination not in self._filtered or i in choices or not (grants is None or grants.allows(PRODUCE, destination, tenant)):
                continue
            rule = self._known.get(destination) or self._rule(destination)
            if rule.fanout is not None:
                self._known[destination] = rule
                choices[i] = yield from rule.fanout.choose(request.records[i].message, tenant, key)

    @staticmethod
    def _choices_of(view: ProduceRequestView) -> dict[int, Choice]:
        """Returns what the filters of the node that passed this request on have decided, by record."""
        told: list[Choice] = [([*(CopyTo(name, False) for name in one.targets), *(CopyTo(name, True) for name in one.skipping)],
                               list(one.failed)) for one in view.choices]
        return {i: told[record.choice - 1] for i, record in enumerate(view.records) if 0 < record.choice <= len(told)}

    async def _ask_then_ingest(self, filters: Iterator[None], stream: int, data: bytes, grants: Grants | None, origins: Origins | None,
                               choices: dict[int, Choice]) -> Call:
        await self._spare_time.finish(filters)
        call = self.ingest(stream, data, grants, origins, choices)
        return call if isinstance(call, Call) else await call

    def _rule(self, name: str) -> _Rule:
        meta = self._meta
        known = meta.get(name)
        if known is not None:
            return _PLAIN if self._takes_all(name.encode(), known.policy) else _Rule(known.policy)
        if name in meta.directory.routes:
            return _Rule(Policy(dedup_ms=dedup_ms_of(meta.directory, name)), Fanout(meta.directory, name))
        return _UNKNOWN

    def _takes_all(self, name: bytes, policy: Policy) -> bool:
        """Returns whether a destination stores every record as it is."""
        return _is_plain(policy) and name not in self._crowding.sizes and not self._meta.tenancy(name).traits & BUDGETS

    def _has_lanes(self) -> bool:
        """Returns whether the bulk lane may be used. A node that passes such records on has checked that."""
        return self.peer or self._meta.feature(LANES)

    # Budgets and routes

    def _check_http(self, message: Message, i: int, destination: str) -> _Error | None:
        """Returns what is wrong with a large message if its destination is an HTTP endpoint; None if all is well."""
        size = _headers_bytes(message)
        if size <= HTTP_HEADERS_BYTES_MAX or (known := self._meta.get(destination)) is None or known.http is None:
            return None
        return (i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}].message.headers",
                f"have {size} bytes; {named(destination)} is an HTTP endpoint, and web servers take {HTTP_HEADERS_BYTES_MAX}: "
                "send the rest in the payload")

    def _targets_of(self, fanout: Fanout, message: Message, i: int, record: ProduceRecordView, choice: Choice | None) -> _Targets | _Error:
        """Returns who gets a copy of a message to a route's source, or the error that refuses the message."""
        if fanout.broken:
            return i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}].destination", fanout.broken

        chosen, failed = choice or fanout.targets(message, record.tenant, record.key)
        found, size = _Targets([copy.destination for copy in chosen], failed, []), len(record.message)
        for copy in chosen:
            known = self._targets.get(copy.destination)
            if known is None:
                policy = self._context.policy(copy.destination.encode())
                known = self._targets[copy.destination] = policy, self._takes_all(copy.destination.encode(), policy)
            policy, takes_all = known
            if size > HTTP_HEADERS_BYTES_MAX and (problem := self._check_http(message, i, copy.destination)) is not None:
                return problem
            if policy.message_bytes_max and size > policy.message_bytes_max:
                return (i, ERROR_CODE_INVALID_ARGUMENT, f"records[{i}].message",
                        f"has {size} bytes; {named(copy.destination)}, a target of the route {record.destination!r}, takes at most "
                        f"{policy.message_bytes_max} (message_bytes_max)")
            if not takes_all:
                found.limited.append((copy, policy))
        return found

    def _ingest_copies(self, stream: int, view: ProduceRequestView, size: int) -> Call:
        """Takes in the copies that another node makes of a route's messages. That node has checked them and decided where they go. Raises
        RequestError for what no copier sends."""
        shard = self._shard_of_copies(view)
        call = self._call(len(view.records), size)
        batch = RecordBatch(call, view.producer_id, view.copy_previous)
        batch.epoch = view.copy_epoch
        batch.copies = []
        if self._context.instruments.tracing is not None:
            call.traced = {i: found for i, record in enumerate(view.records) if (found := sampled(record.message)) is not None}

        for i, record in enumerate(view.records):
            name = queue_key(record.destination, record.tenant, record.key) + (BULK if record.lane == LANE_BULK else b"")
            if not self._context.policy(record.destination.encode()).ordered:
                name += PART
            if record.deliver_unix_ms or record.expire_unix_ms:
                batch.options = batch.options or {}
                batch.options[i] = Option(record.deliver_unix_ms, record.expire_unix_ms, b"", 0)
            batch.copies.append(record.copy_sequence)
            batch.add(i, name, record.message)

        self._submit(stream, call, [(shard, batch)])
        return call

    def _shard_of_copies(self, view: ProduceRequestView) -> int:
        if len(view.producer_id) > PRODUCER_ID_BYTES_MAX:
            raise RequestError("producer_id", f"has {len(view.producer_id)} bytes; at most {PRODUCER_ID_BYTES_MAX}")
        shards = set()
        last = 0
        for i, record in enumerate(view.records):
            names = record.destination + record.tenant + record.key
            if not record.destination or not names.isprintable() or len(names) > 63:
                _check_names(record.destination, record.tenant, record.key, i)
            if record.deliver_unix_ms > TIME_MS_MAX or record.expire_unix_ms > TIME_MS_MAX:
                raise RequestError(f"records[{i}]", "has a time that is out of range")
            if record.copy_sequence <= last:
                raise RequestError(f"records[{i}].copy_sequence", f"is {record.copy_sequence}; it must be greater than {last}")
            last = record.copy_sequence
            shards.add(shard_of(queue_key(record.destination, record.tenant, record.key), self._context.config.shards))
        if len(shards) > 1:
            raise RequestError("records", f"are copies for the shards {sorted(shards)}; they must be for one")
        return shards.pop()

    # Destinations that do not exist

    async def _create_then_submit(self, stream: int, call: Call, batches: list[tuple[int, RecordBatch]], unknown: set[str],
                                  data: bytes, grants: Grants | None, origins: Origins | None) -> Call:
        try:
            refused = await self._create(unknown)
        except BaseException:  # the client hung up: end the call, or its bytes would never be free again
            call.release()
            raise
        if not unknown.isdisjoint(self._meta.directory.routes):  # some are sources of new routes: start again
            call.release()
            again = self.ingest(stream, data, grants, origins)
            return again if isinstance(again, Call) else await again
        if refused:
            batches = [(shard, left) for shard, batch in batches for left in _without(batch, refused)]
        self._submit(stream, call, batches)
        return call

    async def _create(self, unknown: set[str]) -> dict[bytes, tuple[int, str]]:
        """Creates destinations, several at a time. Returns the errors of those that could not be created: name -> (code, description)."""
        refused: dict[bytes, tuple[int, str]] = {}
        names = iter(sorted(unknown))
        down = ""  # why the meta group does not answer: the other names need not wait for it again

        async def some() -> None:
            nonlocal down
            for name in names:
                if not self._context.config.auto_create:
                    refused[name.encode()] = (
                        ERROR_CODE_DESTINATION_NOT_FOUND,
                        f"destination {name!r} does not exist; create it first, or switch auto_create on")
                    continue
                code, why = ERROR_CODE_UNAVAILABLE, down
                if not down:
                    try:
                        await self._leader.ensure_destination(name)
                        continue
                    except RequestError as error:  # there are too many destinations
                        code, why = ERROR_CODE_RESOURCE_EXHAUSTED, str(error)
                    except Unavailable as error:
                        why = down = str(error)
                refused[name.encode()] = (code, f"cannot create destination {name!r}: {why}")

        await asyncio.gather(*(some() for _ in range(min(len(unknown), CREATIONS_MAX))))
        return refused

    def _submit(self, stream: int, call: Call, batches: list[tuple[int, RecordBatch]]) -> None:
        elsewhere: dict[int, list[RecordBatch]] = {}
        for shard, batch in batches:
            if not batch.names:
                continue
            runtime = self._shards.get(shard)
            if runtime is not None and runtime.leading and not self._shards.stopping:
                call.waiting += 1
                runtime.enqueue(stream, batch)
                self._context.wake(shard)
            elif self.peer:
                for position in batch.positions:
                    call.fail(position, ERROR_CODE_UNAVAILABLE, NOT_LEADER, f"this node does not lead shard {shard}")
            else:
                elsewhere.setdefault(shard, []).append(batch)
        for shard, pieces in elsewhere.items():
            for batch in joined(pieces):
                call.waiting += 1
                self._reroute.produce(shard, batch)
        call.release()


def _promise(targets: _Targets, skipped: list[str], queue: bytes, body: bytes, option: Option | None) -> bytes:
    """Returns what the outbox keeps for a message to a route's source."""
    copied = [name for name in targets.copied if name not in skipped] if skipped else targets.copied
    deliver, expire = (option.deliver_ms, option.expire_ms) if option is not None else (0, 0)
    return encode_promise(Promise(copied, targets.failed + skipped, queue[queue.index(b"\0") + 1:], body, deliver, expire))


def _without(batch: RecordBatch, refused: dict[bytes, tuple[int, str]]) -> list[RecordBatch]:
    """Returns what is left of a batch without the records of refused destinations, and reports the error of each of these. If a producer
    has records behind a refused one, the shard refuses them as out of sequence."""
    kept = []
    left = RecordBatch(batch.call, batch.producer, batch.first)
    for k, (name, body, position) in enumerate(zip(batch.names, batch.bodies, batch.positions, strict=True)):
        why = refused.get(name[:name.index(b"\0")])
        if why is not None:
            batch.call.fail(position, why[0], f"records[{position}].destination", why[1])
            if batch.producer:
                if left.names:
                    kept.append(left)
                left = RecordBatch(batch.call, batch.producer, batch.first + k + 1)
            continue

        if batch.options and k in batch.options:
            left.options = left.options or {}
            left.options[len(left.names)] = batch.options[k]
        if batch.choices and k in batch.choices:
            left.choices = left.choices or {}
            left.choices[len(left.names)] = batch.choices[k]
        if batch.promised and k in batch.promised:
            left.promised = left.promised or {}
            left.promised[len(left.names)] = batch.promised[k]
        left.add(position, name, body)
    if left.names:
        kept.append(left)
    return kept


def _option(record: ProduceRecordView, i: int, now: int, dedup_ms: int) -> Option:
    """Returns a record's delivery time, time to live and dedup id. Raises RequestError."""
    deliver = expire = until = 0
    digest = b""
    if record.HasField("delay"):
        deliver = now + duration_ms(f"records[{i}].delay", record.delay, 0, DELAY_MS_MAX)
    if record.HasField("deliver_at"):
        if deliver:
            raise RequestError(f"records[{i}].deliver_at", "cannot be combined with delay")
        deliver = record.deliver_at.seconds * 1000 + -(-record.deliver_at.nanos // 1_000_000)
        if deliver > now + DELAY_MS_MAX:
            raise RequestError(f"records[{i}].deliver_at", f"is more than {DELAY_MS_MAX // 86_400_000} days ahead")
        if deliver <= now:
            deliver = 0
    if record.HasField("ttl"):
        expire = now + duration_ms(f"records[{i}].ttl", record.ttl, 1, TTL_MS_MAX)
    if record.dedup_id:
        check_name(f"records[{i}].dedup_id", record.dedup_id)
        name = f"{record.destination}\0{record.tenant}\0{record.key}\0{record.dedup_id}".encode()
        digest = hashlib.blake2b(name, digest_size=DIGEST_BYTES).digest()
        until = now + dedup_ms
    return Option(deliver, expire, digest, until)


@lru_cache(maxsize=1024)
def _needs_no_origin(producer: str) -> bool:
    """Returns whether an ASCII id is valid, and cannot be another producer's."""
    return producer.isprintable() and len(producer) <= PRODUCER_ID_BYTES_MAX and is_unique(producer)


def _check_producer(name: str, peer: bool) -> None:
    own, _, origin = name.partition("\0") if peer else (name, "", "")
    check_name("producer_id", own)
    if len(own) > PRODUCER_ID_BYTES_MAX or len(name) > IDENTITY_BYTES_MAX or (origin and origin.count("\0") != 2):
        raise RequestError("producer_id", f"has {len(own)} bytes; at most {PRODUCER_ID_BYTES_MAX}")


def _check_names(destination: str, tenant: str, key: str, i: int) -> None:
    check_destination(f"records[{i}].destination", destination)
    check_name(f"records[{i}].tenant", tenant, empty=True)
    check_name(f"records[{i}].key", key, empty=True)


def _headers_bytes(message: Message) -> int:
    return sum(len(k.encode()) + len(v.encode()) for k, v in message.headers.items())


def _check_message(message: Message, i: int, payload_max: int, body: bytes) -> _Error | None:
    """Returns what is wrong with a message, or None. `body` has all its fields, also those that this version does not know."""
    stored = len(body)
    field = f"records[{i}].message"
    if len(message.payload) > payload_max:
        return (i, ERROR_CODE_INVALID_ARGUMENT, field + ".payload",
                f"has {len(message.payload)} bytes; at most {payload_max} (payload_bytes_max)")
    size = len(message.id.encode())
    if size > NAME_BYTES_MAX:
        return (i, ERROR_CODE_INVALID_ARGUMENT, field + ".id", f"has {size} bytes; at most {NAME_BYTES_MAX}")
    if not message.id.isprintable():
        try:
            check_name(field + ".id", message.id, empty=True)
        except RequestError as error:
            return (i, ERROR_CODE_INVALID_ARGUMENT, error.field, error.description)
    if stored > HEADERS_BYTES_MAX:
        size = _headers_bytes(message)
        if size > HEADERS_BYTES_MAX:
            return (i, ERROR_CODE_INVALID_ARGUMENT, field + ".headers", f"have {size} bytes; at most {HEADERS_BYTES_MAX}")
    if stored > len(message.payload) + MESSAGE_EXTRA_BYTES_MAX:
        return (i, ERROR_CODE_INVALID_ARGUMENT, field,
                f"has {stored} bytes for a payload of {len(message.payload)}: it has repeated or unknown fields")
    if stored > len(message.payload) + SHALLOW_BYTES and not _parses_in_a_lease(body):
        return i, ERROR_CODE_INVALID_ARGUMENT, field, "has unknown fields that are nested too deeply for consumers: leave them out"
    return None


def _parses_in_a_lease(body: bytes) -> bool:
    """Returns whether consumers can read a message. It lies deeper in their frames than in a request, and parsers limit the depth."""
    head = b""
    for tag in b"\x22", b"\x3a", b"\x0a":  # message of a LeasedMessage, messages of a LeasedRun, runs
        head = tag + varint(len(head) + len(body)) + head
    try:
        LeaseResponse.FromString(head + body)
    except DecodeError:
        return False
    return True

