"""Serves AdminService.ListDeliveries: pages through the delivery log, the newest record first.

Each shard's log consists of many sorted lists, with the successes or the failures of one subject.
Each leader merges the lists of its shards for a short time, and its page token says how far it has
come. The node that the client has asked checks the caller's scopes, and merges the leaders' pages.
"""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import Any, NamedTuple

import grpc
from spillway.broker.core import rows
from spillway.broker.core.access import ANY, READ
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.queue_names import (
    Subject,
    count_parts,
    destination_of,
    encode_queue,
    encode_subject,
    just_after,
    tenant_of,
)
from spillway.broker.core.shard.deliveries import records
from spillway.broker.core.shard.deliveries.index import id_hash
from spillway.broker.core.shard.deliveries.reading import PlaceRange, Reader, Row
from spillway.broker.errors import RequestError
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.auth.access import denied
from spillway.broker.services.diagnosis.search_log import delivery_proto, is_past, names_in
from spillway.broker.services.rpc.fields import check_destination, check_name, check_size, time_ms
from spillway.broker.services.rpc.hidden_users import HiddenUsers
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import Pager, page_size, place_token, token_place
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.readable_destinations import destinations_of
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.contract.endpoints import ENDPOINT_SUFFIXES, owner_of
from spillway.contract.event_names import shown_name
from spillway.contract.uids import UID, uid
from spillway.v1 import deliveries_pb2 as pb

DESTINATIONS_MAX = 1000
# After this time a leader returns what it has, even if its page is not full.
PAGE_SECONDS = 0.1
# But it first reads this many rows. Each page has to open all lists again, and a busy process would
# otherwise do little else.
ROWS_MIN = 2000
# A leader sorts at most this many tenants (owners) that have a message with the requested id, which
# takes about PAGE_SECONDS.
OWNERS_MAX = 50_000
_TOO_COMMON = "is required, because too many tenants have a message with this id"
# A page token has the time, the sequence and the shard, and then the subject.
_LAYOUT = ">QQI"
# A row's key has six bytes for the time.
_LAST_MS = (1 << 48) - 1
# This follows the subject in the position of a success. No name contains it.
_SUCCESS = b"\0"


class Position(NamedTuple):
    """Sorts the records of the list. All fields are negated, so that the newest comes first."""

    minus_time_ms: int
    minus_sequence: int
    minus_shard: int
    minus_subject: tuple[int, ...]


def _position(time_ms: int, sequence: int, shard: int, marked_subject: bytes) -> Position:
    # The final 1 is above every negated byte, so a subject sorts before its own prefixes.
    return Position(-time_ms, -sequence, -shard, (*[-byte for byte in marked_subject], 1))


def _position_of(delivery: pb.Delivery) -> Position:
    """Returns a record's sort key. A copy may have a failure and a success in the same millisecond.
    The success is the newer one, so _SUCCESS puts it first. Leaders do not tell the two apart: they
    return both on one page, and their page tokens come after both."""
    subject = encode_subject(delivery.destination, delivery.tenant)
    return _position(
        delivery.time.ToMilliseconds(),
        delivery.sequence,
        delivery.shard,
        subject + _SUCCESS * (delivery.outcome < records.FAILED),
    )


def _failure_beside(position: Position) -> Position:
    """Returns the position of the failure that has the same copy and time as a record."""
    subject = _subject_in(position)
    return _position(
        -position.minus_time_ms,
        -position.minus_sequence,
        -position.minus_shard,
        # _SUCCESS is a separator, so a subject that ends with it has three parts.
        subject[: -len(_SUCCESS)] if count_parts(subject) == 3 else subject,
    )


def _subject_in(position: Position) -> bytes:
    return bytes([-byte for byte in position.minus_subject[:-1]])


def _token_of(position: Position) -> str:
    return place_token(_LAYOUT, *[-number for number in position[:3]], name=_subject_in(position))


def _position_in(token: str) -> Position:
    return _position(*token_place(_LAYOUT, token))


class Deliveries:
    """Serves `ListDeliveries` to clients, and `ListDeliveriesHere` to the node that a client has
    asked."""

    def __init__(
        self,
        context: Context,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        hidden_users: HiddenUsers,
    ) -> None:
        self._context = context
        self._meta_leader = meta_leader
        self._shards = shards
        self._hidden_users = hidden_users

    async def ListDeliveries(
        self, request: pb.ListDeliveriesRequest, context: Any
    ) -> pb.ListDeliveriesResponse:
        """See admin_service.proto."""
        _check(request)
        names = await self._readable(request)
        meta = self._meta_leader.meta
        sliced = self._shards.sliced
        named = names if names and request.destinations else []
        response = pb.ListDeliveriesResponse(
            destinations_without_log=[
                name
                async for name in sliced(named)
                if (destination := meta.get(name)) is not None and not destination.policy.logs
            ]
        )
        # The caller may read nothing. Leaders would take an empty list for all destinations.
        if names == []:
            return response

        asked = deepcopy(request)
        # Leaders check no permissions, and `auth.rules` lets in any token that may read something.
        # So this list is all that keeps other customers' records off the page.
        asked.destinations[:] = [
            part
            async for name in sliced(names or ())
            for part in self._readable_parts(name, request.tenant)
        ]
        parts, missing = await self._shards.ask_each(partial(self._ask, asked), RequiredShards.PART)
        await _merge(self._shards.spare_time, request, parts, response)
        response.shards_missing.extend(missing)
        # A caller who names the user knows the id already, and may need the message ids to resend.
        if not request.HasField("key"):
            await self._hidden_users.hide_in(
                [(one.destination, one) for one in response.deliveries]
            )
        return response

    async def _ask(
        self, request: pb.ListDeliveriesRequest, leader_id: str, shards: list[int]
    ) -> pb.ListDeliveriesResponse:
        """Returns a leader's page. If that leader demands that the request name a tenant, the
        client must learn that, and not that shards are missing."""
        try:
            return await self._shards.ask(leader_id, shards, self.ListDeliveriesHere, request)
        except grpc.aio.AioRpcError as error:
            # This node has checked all fields, so the leader can only have met too many tenants.
            if error.code() is grpc.StatusCode.INVALID_ARGUMENT and not request.HasField("tenant"):
                raise RequestError("tenant", _TOO_COMMON) from None
            raise

    async def _readable(self, request: pb.ListDeliveriesRequest) -> list[str] | None:
        """Returns the destinations that a request asks for and its caller may read; None for all.
        Raises PermissionDenied or NotFound."""
        caller, directory = current(), self._meta_leader.meta.directory
        permissions = caller.permissions
        tenant = request.tenant if request.HasField("tenant") else ANY
        if not request.destinations and (permissions is None or permissions.everything[READ]):
            return None
        found: dict[str, None] = {}
        async for name in self._shards.sliced(request.destinations or [""]):
            names = await destinations_of(self._shards.spare_time, directory, name, permissions)
            names = [
                destination
                async for destination in self._shards.sliced(names)
                if permissions is None or permissions.allows(READ, destination, tenant)
            ]
            if (
                permissions is not None
                and not names
                and not (
                    permissions.allows(READ, name, tenant)
                    if name
                    else permissions.somewhere(READ, tenant)
                )
            ):
                raise denied(caller, "read or admin", name or ANY, tenant)
            # This is called only to raise NotFound. It comes after the check of scopes, so that a
            # caller cannot find out which other names exist.
            if name:
                await self._meta_leader.destination_or_route("destinations", name)
            found.update(dict.fromkeys(names))
        return list(found)

    def _readable_parts(self, name: str, tenant: str) -> list[str]:
        """Returns how to name a destination to the leaders, which do not know the caller's scopes.

        That is its name, unless a scope covers a tenant but not all its additional endpoints. Then
        it is the subject of each readable one.
        """
        permissions = current().permissions
        destination = self._meta_leader.meta.get(name)
        if (
            permissions is None
            or destination is None
            or not destination.policy.tenant_endpoints_max
            or permissions.allows(READ, name)
        ):
            return [name]
        tenants = [tenant + suffix for suffix in ("", *ENDPOINT_SUFFIXES)]
        readable = [
            encode_subject(name, endpoint).decode()
            for endpoint in tenants
            if permissions.allows(READ, name, endpoint)
        ]
        return [name] if len(readable) == len(tenants) else readable

    async def ListDeliveriesHere(
        self, request: pb.ListDeliveriesRequest, local: LocalShards
    ) -> pb.ListDeliveriesResponse:
        """Returns a page of some shards. The request names destinations, or tenants of them, and
        the caller may read those."""
        page = _Page(self._context, self._meta_leader, request)
        steps = page.steps(local.part)
        while not await self._shards.scan_for(steps, PAGE_SECONDS):
            page.late = True
        return page.response


async def _merge(
    spare_time: SpareTime,
    request: pb.ListDeliveriesRequest,
    parts: list[pb.ListDeliveriesResponse],
    response: pb.ListDeliveriesResponse,
) -> None:
    """Makes one page of those of the leaders."""
    after = _position_in(request.page_token)
    # The last page ended between a success and its failure, and their leader returns both again.
    if after != _failure_beside(after):
        async for part in spare_time.sliced(parts):
            for i in [
                i
                for i, delivery in enumerate(part.deliveries)
                if delivery.sequence == -after.minus_sequence and _position_of(delivery) == after
            ][::-1]:
                del part.deliveries[i]

    pager = Pager(
        "deliveries", page_size(request.page_size), _position_of, _token_of, key_in=_position_in
    )
    # `fill` writes the page and its token into the response. It returns a token only if the page is
    # empty although leaders have more to read. Without that one, the client would take the list for
    # finished.
    response.next_page_token = (
        await pager.fill(spare_time, response, (), parts) or response.next_page_token
    )


def _check(request: pb.ListDeliveriesRequest) -> None:
    """Raises RequestError for a malformed request.

    `event_names` relies on these checks, too, as ListEventNames has none of its own.
    """
    for field in ("tenant", "message_id", "key"):
        check_name(field, getattr(request, field), empty=True)
    if not request.HasField("tenant") and not request.message_id:
        raise RequestError("tenant", "is required unless message_id is set")
    check_size("destinations", len(request.destinations), DESTINATIONS_MAX, "names")
    for i, name in enumerate(request.destinations):
        check_destination(f"destinations[{i}]", name)
    for i, outcome in enumerate(request.outcomes):
        if not records.DELIVERED <= outcome <= records.QUARANTINED:
            raise RequestError(f"outcomes[{i}]", f"{outcome} is not a valid outcome")
    start, end = _span(request)
    if end <= start and request.HasField("end_time"):
        raise RequestError("end_time", "must be after the start")
    # These two are called only for their errors. `_ask` would take another process's refusal for
    # too many tenants, or `ask_each` for missing shards.
    page_size(request.page_size)
    _position_in(request.page_token)


def _span(request: pb.ListDeliveriesRequest) -> tuple[int, int]:
    """Returns the start and the end of the requested time, in milliseconds that fit into a row's
    key."""
    start, end = (
        max(0, min(TIME_MS_MAX, _LAST_MS, time_ms(time)))
        for time in (request.start_time, request.end_time)
    )
    return start, end if request.HasField("end_time") else _LAST_MS


class _Page:
    """Makes one leader's page."""

    def __init__(
        self, context: Context, meta_leader: MetaLeader, request: pb.ListDeliveriesRequest
    ) -> None:
        self.response = pb.ListDeliveriesResponse()
        self.late = False
        """`ListDeliveriesHere` sets this once PAGE_SECONDS have passed, and `steps` then ends
        soon."""
        self._context = context
        self._meta = meta_leader.meta
        self._owners = 0
        self._request = request
        self._destinations = set(request.destinations)
        self._lists = {
            records.FAILURES if outcome >= records.FAILED else records.SUCCESSES
            for outcome in request.outcomes
        }
        self._key = request.key if request.HasField("key") else None
        self._name = (
            shown_name(request.event_name).encode() if request.HasField("event_name") else None
        )
        self._after = _position_in(request.page_token) if request.page_token else None
        start, end = _span(request)
        # A place is the time and sequence with which a record's key ends.
        self._between = PlaceRange(records.place_of(start, 0), records.place_of(end, 0))
        if self._after is not None and -self._after.minus_time_ms < end:
            self._between = PlaceRange(
                self._between.start,
                just_after(
                    records.place_of(-self._after.minus_time_ms, -self._after.minus_sequence)
                ),
            )

    def steps(self, led: list[Leader]) -> Iterator[None]:
        """Fills the response, a little with each step."""
        heap: list[tuple[Position, int, Row, Leader, Iterator[Row | None]]] = []
        tie_breakers = count()

        def advance(leader: Leader, source: Iterator[Row | None]) -> Iterator[None]:
            """Puts the next row of a list on the heap. A list yields None where other work may
            run."""
            # `()` marks the end of the list, as None only asks for a pause.
            while leader.leading and (row := next(source, ())) is None:
                yield
            if not leader.leading:  # its rows may be replaced at any moment
                self.response.shards_missing[:] = sorted(
                    {*self.response.shards_missing, leader.number}
                )
            elif row:
                key = row[0]
                position = _position(
                    records.time_of(key),
                    rows.sequence_of(key),
                    leader.number,
                    records.subject_of(key[: -records.PLACE_BYTES]),
                )
                heappush(heap, (position, next(tie_breakers), row, leader, source))

        for leader in led:
            for source in self._sources(leader):
                yield from advance(leader, source)
                yield
                if not leader.leading:
                    break

        size, rows_read = page_size(self._request.page_size), 0
        while heap:
            position, _, row, leader, source = heappop(heap)
            if self._after is None or position > self._after:
                self._add(leader, *row)
                rows_read += 1
            yield from advance(leader, source)
            if (
                heap
                # The next page begins after this position, so all records that have it must be on
                # this one.
                and heap[0][0] != position
                and (len(self.response.deliveries) >= size or (self.late and rows_read >= ROWS_MIN))
            ):
                self.response.next_page_token = _token_of(position)
                return
            yield

    def _sources(self, leader: Leader) -> Iterator[Iterator[Row | None]]:
        """Yields the sorted lists of a shard that may have wanted records."""
        request, state = self._request, leader.state
        reader = Reader(state.log, self._is_wanted, self._count_owners)
        tenant = request.tenant.encode() if request.HasField("tenant") else None
        if not request.message_id:
            yield from reader.of_tenant(tenant or b"", self._between)
            return
        yield from reader.of_id(id_hash(request.message_id.encode(), 0), tenant, self._between)
        # A message without an id of its own is listed under its uid, and indexed by its sequence.
        if (uid_match := UID.fullmatch(request.message_id)) and int(uid_match[1]) == leader.number:
            yield from reader.of_id(id_hash(b"", int(uid_match[2])), tenant, self._between)

    def _count_owners(self, more: int) -> None:
        """Is called by `Reader` while it sorts the tenants that have an id. The error ends that
        sorting, which must be complete before the first record comes."""
        self._owners += more
        if self._owners > OWNERS_MAX:
            raise RequestError("tenant", _TOO_COMMON)

    def _is_wanted(self, subject: Subject, kind: bytes) -> bool:
        """Returns whether a subject's list of successes or of failures has to be read."""
        destination, tenant = destination_of(subject).decode(), tenant_of(subject).decode()
        known, request = self._meta.get(destination), self._request
        if known is None or (self._lists and kind not in self._lists):
            return False
        if self._destinations and self._destinations.isdisjoint((destination, subject.decode())):
            return False
        if not request.HasField("tenant") or request.tenant == tenant:
            return True
        return not request.exact_tenant and request.tenant == owner_of(known.policy, tenant)

    def _add(self, leader: Leader, key: bytes, value: bytes) -> None:
        """Adds a record to the page, unless it is filtered out, too old or being erased."""
        record, request = records.decode_record(value), self._request
        if (request.outcomes and record.outcome not in request.outcomes) or self._name not in (
            None,
            record.name,
        ):
            return
        # The rows of expired records stay until their period ends, and an erasure takes time to
        # remove a user's. `is_past` and `blocks` hide them meanwhile.
        names = names_in(key, record)
        if (
            self._key not in (None, names[2])
            or is_past(key, leader.state, self._context.policy, self._context.now_ms())
            or leader.erasures.blocks(encode_queue(*names))
        ):
            return
        delivery = delivery_proto(leader.number, leader.state, key, record)
        if request.message_id in ("", delivery.message_id) or (
            not record.message_id
            and request.message_id == uid(delivery.shard, delivery.sequence, "")
        ):
            self.response.deliveries.append(delivery)
