"""Serves AdminService's calls about gates: operators pause, resume, park and unpark deliveries, and see what is closed.

The meta group remembers what operators close, and its leader changes that. Gates that failures (THROTTLED, DOWN) have closed belong to the
leaders of shards, and each leader opens its own.
"""
from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.directory import HOLDS_MAX
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.replica.gates import Gates
from spillway.broker.services.rpc.failures import failure_proto
from spillway.broker.services.rpc.fields import check_reason, duration_ms
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import no_token, page_size, take_page, token, token_bytes
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, SHARDS_METADATA, ShardLeaders, metadata_of
from spillway.broker.services.rpc.subjects import gate_of
from spillway.broker.services.rpc.visible_tenants import seen_in
from spillway.v1 import admin_service_pb2 as pb

PARK_MS_MAX = 7 * 86_400_000
EXPIRED_PER_CALL_MAX = 256
Key = tuple[bool, str, int]  # of a gate: whether it is a tenant's, which tenant, cause. Gates are listed in this order.


class OperatedGates:
    """Handles the calls about gates."""

    def __init__(self, leader: MetaLeader, shards: ShardLeaders, gates: Gates, now_ms: Callable[[], int]) -> None:
        self._leader = leader
        self._meta = leader.meta
        self._shards = shards
        self._gates = gates
        self._now_ms = now_ms

    async def PauseDelivery(self, request: pb.PauseDeliveryRequest, context: Any) -> pb.PauseDeliveryResponse:
        """See admin_service.proto."""
        check_reason("reason", request.reason)
        await self._hold("PauseDelivery", request, context, pause=request.reason, paused=True)
        return pb.PauseDeliveryResponse()

    async def ResumeDelivery(self, request: pb.ResumeDeliveryRequest, context: Any) -> pb.ResumeDeliveryResponse:
        """See admin_service.proto."""
        await self._hold("ResumeDelivery", request, context, pause="")
        return pb.ResumeDeliveryResponse()

    async def ParkDelivery(self, request: pb.ParkDeliveryRequest, context: Any) -> pb.ParkDeliveryResponse:
        """See admin_service.proto."""
        check_reason("reason", request.reason)
        wait = duration_ms("duration", request.duration if request.HasField("duration") else Duration(), 1, PARK_MS_MAX)
        await self._hold("ParkDelivery", request, context, park_until=self._now_ms() + wait, park_why=request.reason)
        return pb.ParkDeliveryResponse()

    async def UnparkDelivery(self, request: pb.UnparkDeliveryRequest, context: Any) -> pb.UnparkDeliveryResponse:
        """See admin_service.proto. If another node calls and names shards, this node opens its gates; it must lead these shards. If another
        node names none, the meta group's leader ends the operator's parking."""
        if self._shards.peer and SHARDS_METADATA in dict(context.invocation_metadata()):
            self._shards.own_part(await self._shards.plan(context))
            self._gates.open(gate_of(request))
        else:
            await self._hold("UnparkDelivery", request, context, park_until=0)
            if not self._shards.peer:
                await self._shards.insist(lambda: self._open_all(request))
        return pb.UnparkDeliveryResponse()

    async def _open_all(self, request: pb.UnparkDeliveryRequest) -> None:
        """Opens the gates of all leaders that can be reached. Then raises an error if some could not be."""
        self._gates.open(gate_of(request))
        missing = self._shards.leaderless()
        results = await asyncio.gather(*(
            self._shards.at(node, "UnparkDelivery", request, timeout=CALL_SECONDS, metadata=metadata_of(shards))
            for node, shards in self._shards.led_elsewhere().items()), return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException):
                raise result
        if missing:
            raise Unavailable(f"shards {missing} have no leader; the gates that they closed stay closed")

    async def _hold(self, method: str, request: Any, context: Any, **change: Any) -> None:
        """Checks the names, then makes a change (see MetaRuntime.hold) or has the meta group's leader make it. Raises RequestError,
        NotFound, Unavailable, or what the leader answers."""
        await self._leader.check_subject(request.destination, request.tenant if request.HasField("tenant") else None)
        if (stub := await self._leader.stub()) is not None:
            await self._leader.make(getattr(stub, method)(request, timeout=CALL_SECONDS))
            return
        meta, now = self._meta, self._now_ms()
        if len(meta.directory.holds) >= HOLDS_MAX:  # nothing else removes parkings that have ended
            expired = [subject for subject, hold in meta.directory.holds.items() if hold.paused is None and hold.parked_until <= now]
            await asyncio.gather(*(meta.hold(subject, park_until=0) for subject in expired[:EXPIRED_PER_CALL_MAX]))
        await meta.hold(gate_of(request), **change)
        self._leader.made(context)

    async def ListGates(self, request: pb.ListGatesRequest, context: Any) -> pb.ListGatesResponse:
        """See admin_service.proto. Other nodes get only the gates that this node keeps."""
        await self._leader.check_subject(request.destination)
        size = page_size(request.page_size)
        after = _key_of_token(request.page_token)
        seen = seen_in(request.destination, context, self._shards.peer)
        found: dict[Key, pb.Gate] = {}
        ends: list[Key] = []
        for gate in self._closed_by_failures(request.destination):
            _merge(found, gate)
        if not self._shards.peer:
            for gate in self._operators_gates(request.destination):
                _merge(found, gate)
            pages: list[pb.ListGatesResponse] = await asyncio.gather(*(
                self._shards.at(node, "ListGates", request, timeout=CALL_SECONDS, metadata=seen.metadata)
                for node in self._shards.others()))
            for page in pages:
                for gate in page.gates:
                    _merge(found, gate)
                if page.next_page_token:  # that node has more behind these, so this page must not go further
                    ends.append(_key(page.gates[-1]))
        keys = sorted(key for key, gate in found.items() if (after is None or key > after) and all(key <= end for end in ends)
                      and (not gate.HasField("tenant") or gate.tenant in seen))
        gates, more = take_page(keys, size, found.__getitem__)
        if ends and not gates:  # only an older node, which does not know `seen`, sends a page of others' gates
            request.page_token = _token_of(found[min(ends)])
            return await self.ListGates(request, context)
        return pb.ListGatesResponse(gates=gates, next_page_token=_token_of(gates[-1]) if more or ends else "")

    def _closed_by_failures(self, destination: str) -> list[pb.Gate]:
        """Returns the gates that THROTTLED or DOWN closed and that this node keeps."""
        name = destination.encode()
        found = []
        for subject in self._gates.failing():
            if subject == name or subject.startswith(name + b"\0"):
                until, step = self._gates.failed[subject]
                gate = pb.Gate(cause=pb.GATE_CAUSE_FAILURES, step=step)
                if (failure := self._shards.shards.last_failure(subject)) is not None:
                    gate.last_failure.CopyFrom(failure_proto(failure))
                if subject != name:
                    gate.tenant = subject[len(name) + 1:].decode()
                gate.until_time.FromMilliseconds(until)
                found.append(gate)
        return found

    def _operators_gates(self, destination: str) -> list[pb.Gate]:
        """Returns what operators have paused or parked in a destination. What is both paused and parked has two gates."""
        name = destination.encode()
        now = self._now_ms()
        found = []
        for subject, hold in self._meta.directory.holds.items():
            if subject != name and not subject.startswith(name + b"\0"):
                continue
            tenant = None if subject == name else subject[len(name) + 1:].decode()
            if hold.paused is not None:
                found.append(pb.Gate(tenant=tenant, cause=pb.GATE_CAUSE_PAUSED, reason=hold.paused))
            if hold.parked_until > now:
                gate = pb.Gate(tenant=tenant, cause=pb.GATE_CAUSE_PARKED, reason=hold.parked_why)
                gate.until_time.FromMilliseconds(hold.parked_until)
                found.append(gate)
        return found


def _key(gate: pb.Gate) -> Key:
    return gate.HasField("tenant"), gate.tenant, gate.cause


def _merge(found: dict[Key, pb.Gate], gate: pb.Gate) -> None:
    """Adds a gate. If several nodes keep the same one, the latest time of opening counts."""
    known = found.setdefault(_key(gate), gate)
    step = max(known.step, gate.step)
    if gate.until_time.ToMilliseconds() > known.until_time.ToMilliseconds():
        known.until_time.CopyFrom(gate.until_time)
    known.step = step


def _token_of(gate: pb.Gate) -> str:
    is_tenant, tenant, cause = _key(gate)
    return token(bytes((is_tenant, cause)) + tenant.encode())


def _key_of_token(text: str) -> Key | None:
    raw = token_bytes(text)
    if not raw:
        return None
    try:
        if len(raw) < 2 or raw[0] > 1:
            raise no_token()
        return bool(raw[0]), raw[2:].decode(), raw[1]
    except UnicodeDecodeError:
        raise no_token() from None
