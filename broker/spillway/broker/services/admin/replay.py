"""Serves AdminService.ReplayMessages: appends copies of retained messages to the bulk lanes of
their queues.

A copy is a new message with a new sequence, so receivers that drop old sequences take it. Each has
a dedup id made of the request's id. So after a change of leader the work can simply begin again,
and so can a caller whose replay did not fit into a storage quota.

A full tenant is one whose storage quota has refused a copy.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Iterator
from copy import deepcopy
from typing import Any

from spillway.broker.core.admission import prices
from spillway.broker.core.entry import Option
from spillway.broker.core.policy import suffixes_of
from spillway.broker.core.queue_names import (
    QueueName,
    Subject,
    as_unnumbered,
    decode_queue,
    destination_of,
    encode_destination,
    encode_subject,
    in_bulk_lane,
    join_queue,
    join_subject,
    key_of,
    prefix_of,
    tenant_of,
    tenant_subject_of,
)
from spillway.broker.core.rows import DEAD, RETAINED, RetainedRow, numbered_key, sequence_of
from spillway.broker.core.shard.retained import REPLAYED
from spillway.broker.errors import RequestError, TooMuch, Unavailable
from spillway.broker.runtime.cpu.admission import IMPORTS
from spillway.broker.runtime.cpu.slices import OneSlice
from spillway.broker.runtime.limits.storage_quotas import StorageQuotas
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.disk import Disk
from spillway.broker.runtime.requests.calls import Call, RecordBatch
from spillway.broker.services.auth.audit import note
from spillway.broker.services.auth.quotas import current_quota
from spillway.broker.services.diagnosis.tenant_search import STEP_BYTES, count_rows
from spillway.broker.services.rpc.cached_sources import settings_of
from spillway.broker.services.rpc.fields import check_name, time_ms
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import LONG_CALL_SECONDS, ShardLeaders, copy_with
from spillway.broker.services.rpc.status import tolerating
from spillway.broker.services.rpc.subjects import requested_subject, subject_of_request
from spillway.broker.services.rpc.unhurried import UNHURRIED
from spillway.broker.services.traffic.consent import tool_for
from spillway.broker.services.traffic.record_checks import DIGEST_BYTES
from spillway.contract import opt_outs
from spillway.contract.endpoints import endpoint_suffix, owner_of
from spillway.contract.filters import passes
from spillway.contract.uids import uid
from spillway.contract.warehouses import NO_REPLAY
from spillway.v1 import history_pb2 as pb
from spillway.v1.message_pb2 import Message

# This many messages, or bytes, are read and queued at a time.
PAGE, PAGE_BYTES = 256, 64 << 10
# A customer's replay is refused if the tenant's backlog and dead letters in a shard exceed this;
# see `_check_pile`.
PILE_BYTES_MAX = 32 << 20
# A replay goes on to its next span of time without the tenants that had no room. Their names must
# fit into a request, so it stops if there are more than this.
FULL_TENANTS_MAX = 4096
# The dedup ids of copies last this long. It is the hour that `_how_to_go_on` names.
REMEMBER_MS = 3_600_000
# A copy's dedup id is made of the request's id and the original's uid. Its digest is stored, so
# this must not change.
_DEDUP_ID_FORMAT = "\0{}\0{}"
# A replay stops before the caller's deadline, so that its error can still say how to go on. The
# margin is this time or this part of the time left, whichever is less.
EARLY_SECONDS, EARLY_PART = 1.0, 0.1
# In a shard's inbox all replays count as one more stream, with this id, which alternates with those
# of producers.
STREAM = -1 << 32


# A retained message that matches a request: the key of its row, its uid, and the row.
_Chosen = tuple[bytes, str, RetainedRow]


class ReplayHandler:
    """Has each leader copy the retained messages that match a request, and adds up the results."""

    def __init__(
        self,
        context: Context,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        disk: Disk,
        storage_quotas: StorageQuotas,
        settings: TenantCache,
    ) -> None:
        self._context = context
        self._meta_leader = meta_leader
        self._shards = shards
        self._disk = disk
        self._storage_quotas = storage_quotas
        self._settings = settings

    async def ReplayMessages(
        self, request: pb.ReplayMessagesRequest, context: Any
    ) -> pb.ReplayMessagesResponse:
        """See admin_service.proto."""
        await self._check(request)
        # These two fields are for use between nodes, so what the client has set is overwritten.
        request.name_full_tenants = True  # Otherwise a leader of 0.8.0 raises its refusal.
        request.ClearField("full_tenants")
        request.request_id = request.request_id or str(self._context.random())
        # Without a fixed end, the replay would keep finding messages that were delivered while it
        # ran.
        if not request.HasField("end_time"):
            request.end_time.FromMilliseconds(self._context.now_ms() + 1)
        # Any message may turn out to lie in the wrong shard for the endpoint. A dry run finds that
        # before the first copy is made.
        if request.to_endpoint and not request.validate_only:
            await self.ReplayMessages(copy_with(request, validate_only=True), context)

        total = pb.ReplayMessagesResponse()
        seconds_left = None if request.validate_only else context.time_remaining()
        try:
            async with asyncio.timeout(
                # Without a deadline this is None, and there is no timeout.
                seconds_left and seconds_left - min(EARLY_SECONDS, EARLY_PART * seconds_left)
            ):
                for span in self._spans(request):
                    # A tenant that had no room in an earlier span is left out. Otherwise its later
                    # messages would overtake the missing ones.
                    span.full_tenants.extend(total.full_tenants)
                    await self._replay_span(span, total)
                    if len(total.full_tenants) > FULL_TENANTS_MAX:
                        break
        except TimeoutError:
            raise TooMuch(
                "the replay is incomplete: it takes longer than the call's deadline allows. The "
                f"messages replayed so far stay queued. Repeat the replay {_how_to_go_on(request)}"
            ) from None

        if total.refusal:
            raise _incomplete(request, total.refusal)
        note(messages=total.messages)
        # Without this echo, the client takes the nodes for older ones that ignore `to_endpoint`,
        # and raises an error.
        total.to_endpoint = request.to_endpoint
        return total

    async def ReplayMessagesHere(
        self, request: pb.ReplayMessagesRequest, local: LocalShards
    ) -> pb.ReplayMessagesResponse:
        """Replays the shards of this node."""
        _check_ids(request)
        # The client may just have raised a storage quota to make room for this replay.
        await self._meta_leader.catch_up(local.metadata.items())

        part = pb.ReplayMessagesResponse()
        for leader in local.whole():
            _add(part, await self._replay(leader.number, request))
        return part

    async def _replay_span(
        self, span: pb.ReplayMessagesRequest, total: pb.ReplayMessagesResponse
    ) -> None:
        """Replays one span of time in all shards, and adds the results to `total`."""
        refusals: list[Exception] = []

        async def ask(leader: str, shards: list[int]) -> pb.ReplayMessagesResponse:
            part = pb.ReplayMessagesResponse()
            for number in shards:
                # One shard's refusal must not stop the others, which have other tenants.
                with tolerating(TooMuch, refusals):
                    _add(part, await self._ask(leader, number, span))
            return part

        parts, _ = await self._shards.ask_each(ask, RequiredShards.INSIST)
        # These errors do not say whose messages are missing, so no later span may follow.
        if refusals:
            raise refusals[0]
        for part in parts:
            _add(total, part)

    def _spans(self, request: pb.ReplayMessagesRequest) -> list[pb.ReplayMessagesRequest]:
        """Cuts a request at the times when colocation moved the destination, as a key's messages
        before and after that are retained in different shards."""
        spans = [deepcopy(request)]
        for moved_ms in self._context.colocation.moves_of(encode_destination(request.destination)):
            if time_ms(spans[-1].start_time) < moved_ms < time_ms(request.end_time):
                spans.append(deepcopy(request))
                spans[-2].end_time.FromMilliseconds(moved_ms)
                spans[-1].start_time.FromMilliseconds(moved_ms)
        return spans

    async def _check(self, request: pb.ReplayMessagesRequest) -> None:
        await self._meta_leader.check_subject(*subject_of_request(request))
        _check_ids(request)
        if self._context.is_warehouse(request.destination):
            raise RequestError("destination", NO_REPLAY)
        if request.HasField("end_time") and time_ms(request.end_time) <= time_ms(
            request.start_time
        ):
            raise RequestError("end_time", "must be after the start")
        policy = self._context.policy(encode_destination(request.destination))
        if request.to_endpoint:
            if not request.HasField("tenant") or owner_of(policy, request.tenant) != request.tenant:
                raise RequestError(
                    "to_endpoint", "needs the tenant that owns the endpoint, without '#'"
                )
            if _suffix(request).decode() not in suffixes_of(policy):
                raise RequestError(
                    "to_endpoint",
                    f"is {request.to_endpoint}; additional endpoints have the numbers from 2 to "
                    f"tenant_endpoints_max, which is {policy.tenant_endpoints_max or 1}",
                )
            check_name("tenant", request.tenant + _suffix(request).decode())
        if not policy.keep_delivered_ms:
            raise RequestError(
                "destination",
                f"{request.destination!r} does not retain delivered messages; set keep_delivered "
                "(--keep-delivered) to retain them from now on",
            )

    async def _ask(
        self, leader: str, number: int, request: pb.ReplayMessagesRequest
    ) -> pb.ReplayMessagesResponse:
        """Replays one shard. Another node does not know the caller, so the messages are counted
        first, and charged here to the rate limit of the caller's token."""

        async def call(asked: pb.ReplayMessagesRequest) -> pb.ReplayMessagesResponse:
            return await self._shards.ask(
                leader,
                [number],
                self.ReplayMessagesHere,
                asked,
                LONG_CALL_SECONDS,
                metadata=self._meta_leader.applied_metadata(),
            )

        if (
            leader != self._shards.own
            and (quota := current_quota()) is not None
            and quota.rated
            and not request.validate_only
        ):
            dry_run = await call(copy_with(request, validate_only=True))
            for left in range(dry_run.messages, 0, -PAGE):
                await quota.wait_for_records(min(left, PAGE))
        return await call(request)

    async def _replay(
        self, number: int, request: pb.ReplayMessagesRequest
    ) -> pb.ReplayMessagesResponse:
        """Queues the chosen messages of a shard, each page after the one before is stored. The
        response names the tenants of which some did not fit. Raises Unavailable, TooMuch."""
        part = pb.ReplayMessagesResponse()
        after = b""
        left_out = {encode_subject(request.destination, tenant) for tenant in request.full_tenants}
        # UNHURRIED marks a customer's call. The size of its backlog and dead letters is checked
        # once, before the first copy.
        must_check_pile = UNHURRIED.get() and not request.validate_only
        filters = (
            await self._filters(request)
            if request.to_endpoint and not request.ignore_filter
            else []
        )
        # The route has checked consent only for the endpoint that got the original.
        tool = await self._tool_of_endpoint(request) if request.to_endpoint else None
        while True:
            async with self._shards.page():
                page = self._read_page(number, requested_subject(request), after)
                tags = self._shards.led_here(number).state.uid_tags
                chosen: list[_Chosen] = []
                for key, row in page:
                    sequence = sequence_of(key)
                    message_uid = uid(number, sequence, tags.of(sequence))
                    if _matches(request, message_uid, row) and not (
                        left_out and tenant_subject_of(row.queue) in left_out
                    ):
                        chosen.append((key, message_uid, row))
            if not page:
                break
            if tool is not None:
                await self._context.spare_time.finish(
                    _keep_wanted(filters, tool, chosen), request.tenant.encode()
                )
            # A copy is stored in the shard of its original. Only colocation puts the queues of an
            # additional endpoint there.
            if request.to_endpoint and any(
                self._shards.shard_of(_queue_of_copy(request, row)) != number
                for _, _, row in chosen
            ):
                raise RequestError(
                    "to_endpoint",
                    "works only for messages that were delivered while the destination was "
                    "colocated (spillway route colocate); choose a later start, or replay from an "
                    "archive (--from)",
                )
            if chosen and must_check_pile:
                await self._check_pile(
                    number, _subject_of_copy(request, requested_subject(request))
                )
                must_check_pile = False
            after = page[-1][0]
            found = pb.ReplayMessagesResponse(messages=len(chosen))
            found.oldest_time.FromMilliseconds(min(row.enqueue_ms for _, row in page))
            _add(part, found)
            full: dict[Subject, str] = {}
            if chosen and not request.validate_only:
                full = await self._queue_copies(number, request, chosen)
            if full:
                # The originals are retained under the tenant itself, and not under its endpoint.
                subjects = [
                    join_subject(
                        destination_of(subject), tenant_of(subject).removesuffix(_suffix(request))
                    )
                    for subject in full
                ]
                left_out.update(subjects)
                _add(
                    part,
                    pb.ReplayMessagesResponse(
                        full_tenants=[tenant_of(subject).decode() for subject in subjects],
                        refusal=next(iter(full.values())),
                    ),
                )
            # Rows are sorted by tenant, so the scan can jump over the rest of one that is left out,
            # to its highest possible sequence.
            if (last := tenant_subject_of(page[-1][1].queue)) in left_out:
                after = numbered_key(RETAINED, last, (1 << 64) - 1)

        evicted_ms = self._shards.led_here(number).state.retained.dropped_ms(
            requested_subject(request)
        )
        expired_ms = (
            self._context.now_ms()
            - self._context.policy(encode_destination(request.destination)).keep_delivered_ms
        )
        # Report an eviction only if it may have removed a message that matches the request. A
        # message that was accepted after the start was also delivered after it.
        if evicted_ms > max(0, expired_ms, time_ms(request.start_time) - 1):
            part.evicted_time.FromMilliseconds(evicted_ms)
        return part

    async def _filters(self, request: pb.ReplayMessagesRequest) -> list[str]:
        """Returns the filters of the additional endpoint's subscriptions; "" takes everything.
        Raises Unavailable."""
        subjects = {
            encode_subject(route.source, request.tenant)
            for route in self._meta_leader.meta.directory.routes.values()
            if any(
                offered.destination == request.destination and offered.by_subscription
                for offered in route.targets
            )
        }
        found = await settings_of(self._settings, subjects)
        target = request.destination + _suffix(request).decode()
        return [
            subscription.filter
            for subject in sorted(subjects)
            for subscription in found[subject].subscriptions
            if subscription.target == target
        ]

    async def _tool_of_endpoint(self, request: pb.ReplayMessagesRequest) -> opt_outs.Tool:
        """Returns the destination in Segment's terms, with the consent categories that apply to the
        additional endpoint. Raises Unavailable."""
        destination = self._meta_leader.meta.get(request.destination)
        if destination is None:
            raise Unavailable("the destination cannot be read now; retry")
        endpoint = request.tenant + _suffix(request).decode()
        return await tool_for(self._settings, destination, endpoint)

    async def _check_pile(self, number: int, subject: Subject) -> None:
        """Raises TooMuch if a tenant's pile, which is its backlog and dead letters in one shard,
        exceeds PILE_BYTES_MAX. A customer could otherwise take half of the disk with a loop of
        replays, as it can reject each copy."""
        _, size = self._shards.led_here(number).state.tenant_backlog(subject)
        after: bytes | None = b""
        while after is not None and size <= PILE_BYTES_MAX:
            async with self._shards.page():
                _, more, after = count_rows(
                    self._shards.led_here(number).state.dead_rows(DEAD + prefix_of(subject), after),
                    STEP_BYTES,
                )
            size += more
        if size > PILE_BYTES_MAX:
            raise TooMuch(
                "the replay is incomplete: too many of the tenant's messages are queued or are "
                "dead letters; try again once they are delivered, or ask an operator"
            )

    def _read_page(
        self, number: int, subject: Subject, after: bytes
    ) -> list[tuple[bytes, RetainedRow]]:
        page, size = [], 0
        for key, row in self._shards.led_here(number).state.retained.after(subject, after):
            page.append((key, row))
            size += len(row.body)
            if len(page) == PAGE or size >= PAGE_BYTES:
                break
        return page

    async def _queue_copies(
        self,
        number: int,
        request: pb.ReplayMessagesRequest,
        chosen: list[_Chosen],
    ) -> dict[Subject, str]:
        """Queues copies. Returns the subjects of the tenants for which some did not fit, each with
        the reason."""
        # Copies go straight into the leader's inbox, past the checks that `services.traffic` makes
        # for producers. So the disk, the token's rate and the storage quotas are checked in this
        # method.
        if self._disk.full:
            raise TooMuch(
                "the disk of a node is nearly full (disk_free_bytes_min); the replay has stopped"
            )
        now = self._context.now_ms()
        state = self._shards.led_here(number).state
        copies = []
        for key, message_uid, row in chosen:
            digest = hashlib.blake2b(
                _DEDUP_ID_FORMAT.format(request.request_id, message_uid).encode()
                + _suffix(request),
                digest_size=DIGEST_BYTES,
            ).digest()
            # What an earlier call has queued needs no room or rate.
            if not state.first_with(encode_destination(request.destination), digest, now):
                copies.append((key, message_uid, row, digest))
        if copies and (quota := current_quota()) is not None:
            await quota.wait_for_records(len(copies))

        destination = encode_destination(request.destination)
        policy = self._context.policy(destination)
        batch = RecordBatch(
            Call(len(chosen), 0, asyncio.get_running_loop(), lambda call: None), "", 0
        )
        batch.options = {}
        # With these the leader drops a copy whose original is erased before the copy is stored.
        # They also keep a leader that resigns from passing the batch on to the next.
        batch.originals = []
        full: dict[Subject, str] = {}
        for key, message_uid, row, digest in copies:
            queue = _queue_of_copy(request, row)
            # A later copy must not overtake the one that was refused.
            if (subject := tenant_subject_of(queue)) in full:
                continue
            # Appending to an encoded protobuf sets fields. The copy gets the header that marks a
            # replay, and the original's uid as its id if it had none. REPLAYED must come last: by
            # that ending `core.shard.retained` knows not to retain the copy, which would push
            # originals out.
            body = (
                row.body
                + (
                    b""
                    if Message.FromString(row.body).id
                    else Message(id=message_uid).SerializeToString()
                )
                + REPLAYED
            )
            # If the copy fits, this also charges it to the storage quotas, so that the next ones
            # find less room.
            if refusal := self._storage_quotas.refusal_of_replay(
                policy, destination, subject, len(body)
            ):
                full[subject] = refusal
                continue
            i = len(batch.names)
            # The shard stores this dedup id with the copy. Without it, a repeated call or a change
            # of leader would queue the copies again.
            batch.options[i] = Option(0, 0, digest, now + REMEMBER_MS)
            batch.originals.append(key)
            bulk_queue = in_bulk_lane(queue)
            batch.add(i, bulk_queue if policy.ordered else as_unnumbered(bulk_queue), body)

        if batch.names:
            # The tenant's account for imports pays, so that its live work does not wait behind
            # this.
            account = tenant_of(batch.names[0]) + IMPORTS
            price = prices.of_records(len(batch.names), batch.size, 1)
            async with OneSlice(self._context.admission, account, price):
                await self._store(number, batch)
        return full

    async def _store(self, number: int, batch: RecordBatch) -> None:
        self._shards.led_here(number).enqueue(STREAM, batch)
        # `enqueue` only puts the batch into the inbox. An idle shard proposes nothing unless it is
        # woken.
        self._shards.wake(number)
        await batch.call.done
        # `done` does not raise for records that failed. On Unavailable, `ask_each` repeats the
        # shard's replay, which would otherwise report copies that were never stored.
        if batch.call.errors:
            raise Unavailable(f"shard {number}: the leader changed; retry")


def _check_ids(request: pb.ReplayMessagesRequest) -> None:
    check_name("request_id", request.request_id, empty=True)
    check_name("message_id", request.message_id, empty=True)


def _suffix(request: pb.ReplayMessagesRequest) -> bytes:
    """Returns what follows the tenant's name in the queues of the copies."""
    return endpoint_suffix(request.to_endpoint).encode()


def _subject_of_copy(request: pb.ReplayMessagesRequest, subject: Subject) -> Subject:
    """Returns who gets the copies: the subject itself, or the tenant's additional endpoint."""
    if not request.to_endpoint:
        return subject
    return join_subject(destination_of(subject), tenant_of(subject) + _suffix(request))


def _queue_of_copy(request: pb.ReplayMessagesRequest, row: RetainedRow) -> QueueName:
    return join_queue(_subject_of_copy(request, tenant_subject_of(row.queue)), key_of(row.queue))


def _keep_wanted(filters: list[str], tool: opt_outs.Tool, chosen: list[_Chosen]) -> Iterator[None]:
    """Removes from `chosen` what refuses the tool, or passes none of the filters if there are any.
    Yields after each message."""
    for i in reversed(range(len(chosen))):
        _, _, row = chosen[i]
        _, tenant, key = decode_queue(row.queue)
        message = Message.FromString(row.body)
        payload = message.payload
        said = opt_outs.read(payload) if opt_outs.may_opt_out(payload) else None
        if (said is not None and said.refuses(tool)) or (
            filters and not passes(filters, message.headers, tenant, key, message.id, payload)
        ):
            del chosen[i]
        yield


def _incomplete(request: pb.ReplayMessagesRequest, refusal: str) -> TooMuch:
    return TooMuch(
        f"the replay is incomplete: {refusal}. The messages that fit stay queued. When they are "
        f"delivered, repeat the replay {_how_to_go_on(request)}"
    )


def _how_to_go_on(request: pb.ReplayMessagesRequest) -> str:
    return (
        f"within an hour of its start with request_id (--request-id) {request.request_id!r} to "
        "queue only the rest"
    )


def _add(total: pb.ReplayMessagesResponse, part: pb.ReplayMessagesResponse) -> None:
    total.messages += part.messages
    if part.refusal:
        total.refusal = total.refusal or part.refusal
        # One name more than the limit is kept, which shows that the limit is exceeded.
        total.full_tenants[:] = sorted({*total.full_tenants, *part.full_tenants})[
            : FULL_TENANTS_MAX + 1
        ]
    if part.HasField("oldest_time") and (
        not total.HasField("oldest_time") or time_ms(part.oldest_time) < time_ms(total.oldest_time)
    ):
        total.oldest_time.CopyFrom(part.oldest_time)
    if time_ms(part.evicted_time) > time_ms(total.evicted_time):
        total.evicted_time.CopyFrom(part.evicted_time)


def _matches(request: pb.ReplayMessagesRequest, message_uid: str, row: RetainedRow) -> bool:
    """Returns whether a retained message matches a request. `message_uid` is its uid, which a
    request may name without its last part, as SHARD-SEQUENCE."""
    return (
        time_ms(request.start_time) <= row.enqueue_ms < time_ms(request.end_time)
        and (not request.HasField("key") or key_of(row.queue) == request.key.encode())
        and (
            request.message_id in ("", message_uid, "-".join(message_uid.split("-")[:2]))
            or request.message_id == Message.FromString(row.body).id
        )
    )
