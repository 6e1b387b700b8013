"""Serves SimpleService, on top of the parts that serve the streams of QueueService."""
from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from typing import Any

import grpc
from spillway.broker.core.access import LEASE, PRODUCE
from spillway.broker.errors import RequestError, TooMuch, Unavailable
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.base.load import Load
from spillway.broker.runtime.peers.leaders import Leaders
from spillway.broker.services.auth.access import denied, restricted
from spillway.broker.services.auth.audit import Audit
from spillway.broker.services.auth.origins import session_from
from spillway.broker.services.auth.quotas import Quota, current_quota
from spillway.broker.services.rpc.fields import check_name, count, duration_ms
from spillway.broker.services.rpc.principal import current
from spillway.broker.services.rpc.redaction import tell
from spillway.broker.services.rpc.status import error_of_item, guard
from spillway.broker.services.traffic.acks import Acks
from spillway.broker.services.traffic.receive import Receivers, Unsettled
from spillway.broker.services.traffic.received import response_of
from spillway.broker.services.traffic.send import Sending, Sent
from spillway.contract import limits
from spillway.contract.item_errors import deciding
from spillway.contract.text import cut
from spillway.v1 import queue_service_pb2 as streams
from spillway.v1 import simple_service_pb2 as pb
from spillway.v1.message_pb2 import ERROR_CODE_INVALID_ARGUMENT, ERROR_CODE_PERMISSION_DENIED, ItemError

WAIT_MS_MIN = 500
WAITING_BYTES_MAX = 32 << 20  # of the Send calls of one token that wait for its limits: eight of the largest
WORKER_LEASE_MS = 300_000  # a call cannot show that its caller still works, so the lease is long instead of being extended
_HANDLE = re.compile(r"([0-9a-f]{1,8})-([0-9a-f]{1,16})-([0-9a-f]{1,16})")  # shard, fencing token, sequence


class SimpleService:
    """Handles the calls of clients."""

    def __init__(self, context: Context, leaders: Leaders, sending: Sending, receivers: Receivers, acks: Acks, load: Load,
                 audit: Audit) -> None:
        self._context = context
        self._leaders = leaders
        self._sending = sending
        self._receivers = receivers
        self._acks = acks
        self._load = load
        self._audit = audit
        self._unsettled = Unsettled()
        self._waiting: Counter[str] = Counter()  # bytes of the Send calls that wait for their limits, by token or connection
        guard(self, "Send", "Receive", "Settle")

    def handler(self) -> grpc.GenericRpcHandler:
        """Returns the service for `server.add_generic_rpc_handlers`. Messages stay the bytes that they are, in Send and in Receive."""
        unary: Any = grpc.unary_unary_rpc_method_handler
        return grpc.method_handlers_generic_handler("spillway.v1.SimpleService", {
            "Send": unary(self.Send, Sent.parse, pb.SendResponse.SerializeToString),
            "Receive": unary(self.Receive, pb.ReceiveRequest.FromString),
            "Settle": unary(self.Settle, pb.SettleRequest.FromString, pb.SettleResponse.SerializeToString)})

    async def Send(self, request: Sent, context: Any) -> pb.SendResponse:
        """See simple_service.proto."""
        records = _some("records", request.records, limits.RECORDS_PER_REQUEST_MAX)
        if (quota := current_quota()) is not None:
            await self._wait_for(quota, current().key or context.peer(), len(records), request.size)
        if self._load.ingress_bytes > 2 * self._context.config.ingress_bytes_max:  # streams stop at half of this, so they leave room
            raise TooMuch("this node is overloaded (ingress_bytes_max); nothing was stored, so retry")
        response = await self._sending.send(request, restricted(PRODUCE))
        if (meters := self._context.instruments.meters) is not None:
            for error in response.errors:
                meters.refused[error.code] = meters.refused.get(error.code, 0) + 1
        self._report("Send", response.errors, len(records), request.list_errors, context)
        return response

    async def _wait_for(self, quota: Quota, caller: str, records: int, size: int) -> None:
        """Waits until the caller's limits allow a call. A stream is not read meanwhile, but a call is in memory. Raises TooMuch."""
        if self._waiting[caller] + size > WAITING_BYTES_MAX:
            raise TooMuch("too many Send calls wait for the limits of this token or connection; nothing was stored, so retry")
        self._waiting[caller] += size
        try:
            await quota.wait_for_records(records)
            await quota.wait_for_bytes(size)
        finally:
            self._waiting[caller] -= size
            if not self._waiting[caller]:
                del self._waiting[caller]
        quota.hold(size)

    async def Receive(self, request: pb.ReceiveRequest, context: Any) -> bytes:
        """See simple_service.proto."""
        most = count("messages_max", request.messages_max or 1, limits.RUN_MESSAGES_MAX)
        wait_ms = duration_ms("wait", request.wait, 0, limits.RECEIVE_WAIT_MS_MAX) if request.HasField("wait") else limits.RECEIVE_WAIT_MS
        subscribe = self._subscription(request)
        session = subscribe.session
        if unsettled := self._unsettled.of(session):  # this counts an attempt, so a message that crashes its worker backs off
            await self._settle(pb.SettleRequest(handles=unsettled, outcome=streams.OUTCOME_RETRY,
                                                reason="its worker asked for more without settling it"))
        received = await self._receivers.of(subscribe).take(most, max(wait_ms, WAIT_MS_MIN) / 1000)
        for one in received if session else ():
            self._unsettled.add(session, one.fields.handle)
        if not received and self._leaders.cut_off():
            raise Unavailable("this node reaches no leader, so it cannot tell whether messages wait; retry, or try another node")
        return response_of(received)

    def _subscription(self, request: pb.ReceiveRequest) -> streams.Subscribe:
        """Raises RequestError, PermissionDenied."""
        check_name("destination", request.destination)
        check_name("worker", request.worker, empty=True)
        if (grants := restricted(LEASE)) is not None and not grants.allows(LEASE, request.destination):
            raise denied(current(), "lease", request.destination)
        subscribe = streams.Subscribe(destinations=[request.destination], consumer=request.worker, run_messages_max=1)
        if request.worker:  # the full stop keeps a name that looks random from being used for all callers and destinations
            subscribe.session = session_from(request.worker + ".", current(), [request.destination])
        if request.HasField("lease_duration"):
            lease_ms = duration_ms("lease_duration", request.lease_duration, limits.LEASE_MS_MIN, limits.LEASE_MS_MAX)
            subscribe.lease_duration.FromMilliseconds(lease_ms)
        elif request.worker:
            subscribe.lease_duration.FromMilliseconds(max(WORKER_LEASE_MS, self._context.policy(request.destination.encode()).lease_ms))
        return subscribe

    async def Settle(self, request: pb.SettleRequest, context: Any) -> pb.SettleResponse:
        """See simple_service.proto."""
        _some("handles", request.handles, limits.SETTLEMENTS_PER_REQUEST_MAX)
        if request.outcome not in streams.Outcome.values():
            raise RequestError("outcome", f"{request.outcome} is not an outcome")
        duration_ms("delay", request.delay, 0, limits.DELAY_MS_MAX)
        response = pb.SettleResponse(errors=await self._settle(request))
        self._report("Settle", response.errors, len(request.handles), request.list_errors, context)
        return response

    async def _settle(self, request: pb.SettleRequest) -> list[ItemError]:
        settlements, positions, errors = [], [], []
        delay, reason = request.delay if request.HasField("delay") else None, cut(request.reason, limits.REASON_BYTES_MAX)
        for i, handle in enumerate(request.handles):
            if (found := _HANDLE.fullmatch(handle)) is None:
                errors.append((i, int(ERROR_CODE_INVALID_ARGUMENT), "is not the handle of a received message"))
                continue
            positions.append(i)
            settlements.append(streams.Settlement(shard=int(found[1], 16), fencing_token=int(found[2], 16), sequence=int(found[3], 16),
                                                  outcome=request.outcome or streams.OUTCOME_ACK, delay=delay, reason=reason))
            if request.outcome != streams.OUTCOME_EXTEND:
                self._unsettled.remove(handle)
        if positions:
            call = self._acks.settle_parsed(settlements, restricted(LEASE))
            await call.done
            errors += [(positions[position], code, why) for position, code, _, why in call.errors]
        return [ItemError(index=i, code=code, field=f"handles[{i}]", description=why)  # type: ignore[arg-type]
                for i, code, why in sorted(errors)]

    def _report(self, method: str, errors: Sequence[ItemError], items: int, listed: bool, context: Any) -> None:
        """Words the errors for the caller. Raises one of them unless it wants them `listed`."""
        for error in errors:
            error.description = tell(error.description)
        if errors and not listed:
            raise error_of_item(deciding(errors, items))
        for why, times in Counter(one.description for one in errors if one.code == ERROR_CODE_PERMISSION_DENIED).items():
            self._audit.refused(current().name, context, f"SimpleService/{method}", "", "PERMISSION_DENIED", why, times)


def _some(field: str, items: Sequence[Any], most: int) -> Sequence[Any]:
    if not 0 < len(items) <= most:
        raise RequestError(field, f"has {len(items)} entries; it must have 1 to {most}")
    return items
