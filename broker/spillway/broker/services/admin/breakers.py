"""Serves AdminService's calls about circuit breakers and operator stops: operators pause, resume,
park and unpark deliveries, and see what is stopped.

The meta group remembers what operators stop, and its leader changes that. Breakers that failures
(THROTTLED, DOWN) have tripped belong to the leaders of shards, and each leader resets its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.directory import OPERATOR_STOPS_MAX
from spillway.broker.core.queue_names import (
    Subject,
    decode_subject,
    encode_destination,
    join_subject,
    prefix_of,
)
from spillway.broker.core.rows import prefix_end
from spillway.broker.errors import RequestError, Unavailable
from spillway.broker.runtime.peers.all_leaders import RequiredShards, insist
from spillway.broker.runtime.replica.breakers import Breakers
from spillway.broker.services.rpc.failures import failure_proto
from spillway.broker.services.rpc.fields import check_reason, duration_ms
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import Pager, no_token, page_size, place_token, token_place
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.subjects import requested_subject
from spillway.broker.services.rpc.visible_tenants import VisibleTenants, visible_tenants_in
from spillway.contract.restore_pause import restore_pause_of
from spillway.primitives.chunks import chunks
from spillway.v1 import admin_service_pb2 as pb

# A park lasts a week at most. A pause has no end.
PARK_MS_MAX = 7 * 86_400_000
# One call removes at most this many expired parks, as each takes a command in the meta group.
EXPIRED_PER_CALL_MAX = 256
# A page token has whether the last breaker is a tenant's, and its cause. The tenant's name follows.
LAYOUT = ">BB"
# Breakers are listed in the order of this key: whether the breaker is a tenant's, the tenant, and
# the cause.
Key = tuple[int, bytes, int]


class BreakerHandlers:
    """Sets and removes operator stops, and lists them together with the breakers that failures have
    tripped."""

    def __init__(
        self,
        meta_leader: MetaLeader,
        shards: ShardLeaders,
        breakers: Breakers,
        now_ms: Callable[[], int],
    ) -> None:
        self._meta_leader = meta_leader
        self._meta = meta_leader.meta
        self._shards = shards
        self._breakers = breakers
        self._now_ms = now_ms

    async def PauseDelivery(
        self, request: pb.PauseDeliveryRequest, context: Any
    ) -> pb.PauseDeliveryResponse:
        """See admin_service.proto."""
        check_reason("reason", request.reason)
        # With this reason, the admin of one destination could lock out all stored tokens.
        if restore_pause_of(request.reason):
            raise RequestError("reason", "is the one that marks a restore's pause; give another")
        await self._change_stop(request, context, pause=request.reason, paused=True)
        return pb.PauseDeliveryResponse()

    async def ResumeDelivery(
        self, request: pb.ResumeDeliveryRequest, context: Any
    ) -> pb.ResumeDeliveryResponse:
        """See admin_service.proto."""
        # Giving `pause` without `paused=True` ends the pause.
        await self._change_stop(request, context, pause="")
        return pb.ResumeDeliveryResponse()

    async def ParkDelivery(
        self, request: pb.ParkDeliveryRequest, context: Any
    ) -> pb.ParkDeliveryResponse:
        """See admin_service.proto."""
        check_reason("reason", request.reason)
        wait = duration_ms(
            "duration",
            request.duration if request.HasField("duration") else Duration(),
            1,
            PARK_MS_MAX,
        )
        await self._change_stop(
            request, context, park_until=self._now_ms() + wait, park_why=request.reason
        )
        return pb.ParkDeliveryResponse()

    async def UnparkDelivery(
        self, request: pb.UnparkDeliveryRequest, context: Any
    ) -> pb.UnparkDeliveryResponse:
        """See admin_service.proto. Resets the breakers of all leaders that can be reached, even if
        it then fails."""

        async def reset_all() -> None:
            _, missing = await self._shards.ask_all(
                self.UnparkDeliveryHere, request, RequiredShards.PART
            )
            if missing:
                raise Unavailable(
                    f"shards {missing} have no leader that responds, so their circuit breakers "
                    "still stop deliveries; retry"
                )

        await self._change_stop(request, context, park_until=0)
        await insist(reset_all)
        return pb.UnparkDeliveryResponse()

    async def UnparkDeliveryHere(
        self, request: pb.UnparkDeliveryRequest, local: LocalShards
    ) -> pb.UnparkDeliveryResponse:
        """Resets the breakers of this node. A call that names no shards is for the meta group's
        leader, and ends the operator's parking."""
        if local.named is None:
            await self._change_stop(request, local.context, park_until=0)
        else:
            # This raises if a named shard has a new leader, so that the caller asks again.
            # Otherwise that leader's breaker would stay tripped.
            local.whole()
            # This resets only a breaker that failures have tripped, and records that in the shards'
            # logs for later leaders. A pause stays.
            self._breakers.reset(requested_subject(request))
        return pb.UnparkDeliveryResponse()

    async def _change_stop(self, request: Any, context: Any, **change: Any) -> None:
        """Checks the names, then makes a change (see `MetaRuntime.set_operator_stop`) or has the
        meta group's leader make it. Raises RequestError, NotFound, Unavailable, or what the leader
        responds."""
        await self._meta_leader.check_subject(
            request.destination, request.tenant if request.HasField("tenant") else None
        )
        # A response means that the leader is another process, and has made the change.
        if await self._meta_leader.forward(request, object) is not None:
            return
        meta = self._meta
        now = self._now_ms()
        # Nothing else removes parks that have ended. Without this they would fill the directory,
        # and new stops would be refused.
        if len(meta.directory.operator_stops) >= OPERATOR_STOPS_MAX:
            expired = [
                subject
                for subject, stop in meta.directory.operator_stops.items()
                if stop.paused is None and stop.parked_until <= now
            ]
            await asyncio.gather(
                *(
                    meta.set_operator_stop(subject, park_until=0)
                    for subject in expired[:EXPIRED_PER_CALL_MAX]
                )
            )
        await meta.set_operator_stop(requested_subject(request), **change)
        # The forwarding node then waits until it has the change. Otherwise it could still grant
        # leases after confirming a pause.
        self._meta_leader.report_applied(context)

    async def ListGates(self, request: pb.ListGatesRequest, context: Any) -> pb.ListGatesResponse:
        """See admin_service.proto. Fails if a leader does not respond, as the response cannot say
        that its breakers are missing."""
        await self._meta_leader.check_subject(request.destination)
        response = pb.ListGatesResponse()
        pager = _pager(request, visible_tenants_in(request.destination))
        missing = await self._shards.list_all(
            self.ListGatesHere,
            request,
            response,
            pager,
            further=lambda asked: self._first_breakers(
                asked, pager, list(self._meta.directory.operator_stops), self._stopped_by_operators
            ),
        )
        # A shard without any leader does not fail the call. Only a leader that is silent does.
        if any(map(self._shards.leaders.of, missing)):
            raise Unavailable("another node does not respond; retry")
        return response

    async def ListGatesHere(
        self, request: pb.ListGatesRequest, local: LocalShards
    ) -> pb.ListGatesResponse:
        """Lists the breakers that this node keeps."""
        response = pb.ListGatesResponse()
        pager = _pager(request, local.seen)
        breakers = await self._first_breakers(
            request, pager, list(self._breakers.failed), self._tripped_by_failures
        )
        await pager.fill(self._shards.spare_time, response, breakers)
        return response

    async def _first_breakers(
        self,
        request: pb.ListGatesRequest,
        pager: Pager,
        subjects: list[Subject],
        breakers_of: Callable[[Subject], list[pb.Gate]],
    ) -> list[pb.Gate]:
        """Returns the breakers that belong on a page, and one more if there are others. It
        describes only these."""
        name = encode_destination(request.destination)
        after = _key_of_token(request.page_token)
        after_is_tenant, after_tenant, _ = after
        # The page token's own subject is included, as it may have another breaker with a later
        # cause.
        start = join_subject(name, after_tenant) if after_is_tenant else name
        end = prefix_end(prefix_of(name))
        heap: list[Subject] = []
        async for chunk in self._shards.sliced(chunks(subjects)):
            for subject in chunk:
                if start <= subject < end and (subject == name or pager.seen.has(subject)):
                    heappush(heap, subject)

        found: list[pb.Gate] = []
        async for _ in self._shards.sliced(range(len(heap))):
            found += [breaker for breaker in breakers_of(heappop(heap)) if _key(breaker) > after]
            if len(found) > pager.size:
                break
        return found

    def _tripped_by_failures(self, subject: Subject) -> list[pb.Gate]:
        """Returns the breaker of a subject if THROTTLED or DOWN tripped it, and this node keeps
        it."""
        if not self._breakers.is_failing(subject):
            return []
        # `step` counts how often in a row failures have tripped the breaker.
        until, step = self._breakers.failed[subject]
        breaker = pb.Gate(tenant=_tenant_of(subject), cause=pb.GATE_CAUSE_FAILURES, step=step)
        if (failure := self._shards.shards.last_failure(subject)) is not None:
            breaker.last_failure.CopyFrom(failure_proto(failure))
        breaker.until_time.FromMilliseconds(until)
        return [breaker]

    def _stopped_by_operators(self, subject: Subject) -> list[pb.Gate]:
        """Lists the stops that operators have set for a subject. What is both paused and parked has
        two."""
        stop = self._meta.directory.operator_stops.get(subject)
        found = []
        if stop is not None and stop.paused is not None:
            found.append(
                pb.Gate(tenant=_tenant_of(subject), cause=pb.GATE_CAUSE_PAUSED, reason=stop.paused)
            )
        if stop is not None and stop.parked_until > self._now_ms():
            found.append(
                pb.Gate(
                    tenant=_tenant_of(subject), cause=pb.GATE_CAUSE_PARKED, reason=stop.parked_why
                )
            )
            found[-1].until_time.FromMilliseconds(stop.parked_until)
        return found


def _tenant_of(subject: Subject) -> str | None:
    _, tenant = decode_subject(subject)
    return tenant


def _pager(request: pb.ListGatesRequest, seen: VisibleTenants) -> Pager:
    return Pager(
        "gates",
        page_size(request.page_size),
        _key,
        lambda key: place_token(LAYOUT, key[0], key[2], name=key[1]),
        seen,
        _combine,
    )


def _key(breaker: pb.Gate) -> Key:
    return breaker.HasField("tenant"), breaker.tenant.encode(), breaker.cause


def _combine(known: pb.Gate, breaker: pb.Gate) -> None:
    """If several nodes keep the same breaker, the latest `until_time` counts.

    `Pager.fill` keeps `known` and drops `breaker`, so the result must be written into `known`.
    """
    known.step = max(known.step, breaker.step)
    if breaker.until_time.ToMilliseconds() > known.until_time.ToMilliseconds():
        known.until_time.CopyFrom(breaker.until_time)


def _key_of_token(text: str) -> Key:
    """Returns the key after which a page begins. Raises RequestError if no breaker can have it."""
    is_tenant, cause, tenant = token_place(LAYOUT, text)
    if is_tenant > 1 or tenant.decode(errors="ignore").encode() != tenant:
        raise no_token()
    return is_tenant, tenant, cause
