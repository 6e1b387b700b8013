"""Serves AdminService.GetHistory: counts, latencies and backlogs over the last hour or day.

A process counts what happens while it leads, and that is not replicated. Any process may have led
any shard during the last day, so this asks all of them and adds up. A step is the interval of time
that one point of the response covers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from typing import Any

import grpc
from spillway.broker.core.access import ANY, READ, Permissions
from spillway.broker.core.diagnosis import history_rows
from spillway.broker.core.diagnosis.history import EVERYTHING, MINUTE_MS
from spillway.broker.core.policy import endpoints_of
from spillway.broker.core.queue_names import DestinationName, encode_destination, join_subject
from spillway.broker.errors import RequestError, Unavailable
from spillway.broker.runtime.jobs.history import HistoryUpkeep
from spillway.broker.runtime.peers.links import Links
from spillway.broker.runtime.peers.members import Members
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.shards import Shards
from spillway.broker.services.auth.access import restricted
from spillway.broker.services.rpc.fields import check_name, check_size
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.readable_destinations import first_readable
from spillway.contract.processes import node_of
from spillway.v1 import counts_pb2 as pb

# A request may name this many destinations.
DESTINATIONS_MAX = 100
# No ready sum exists for a token that covers only some destinations. At most this many are added up
# for it.
COVERED_MAX = 1000
CALL_SECONDS = 2.0
# A destination must not inherit the history of a deleted one with its name. A process without
# shards does not know of deletions, so this metadata of a call between nodes has the time of the
# last one.
DELETED = "spillway-deleted-ms"
# The response's fields have 32 bits.
LATENCY_MS_MAX = (1 << 32) - 1


class _Sum:
    """Adds up the numbers of each step. `history_rows` says what each index in those numbers
    means."""

    def __init__(self, step_ms: int, span: range) -> None:
        self.step_ms = step_ms
        self.steps = {step: [0] * history_rows.PLACES for step in span}
        self.span = span
        # The counts are complete only from this time on.
        self.since_ms = 0

    def add(self, part: pb.GetHistoryResponse) -> None:
        """Adds the response of another process, whose clock may be in another step."""
        self.since_ms = max(self.since_ms, part.complete_since_time.ToMilliseconds())
        for point in part.points:
            step = point.start_time.seconds * 1000 // self.step_ms
            if step >= self.span.start:
                # The order is that of the indexes in `history_rows`.
                numbers = [
                    point.delivered,
                    point.delivered * point.latency_mean_ms,
                    point.latency_max_ms,
                    point.accepted,
                    point.failed,
                    point.dead_lettered,
                ]
                if step in self.span and point.HasField("waiting"):
                    # The 1 is at SAMPLED, and distinguishes an empty backlog from an unknown one.
                    numbers += (point.waiting, 1)
                history_rows.add_to(self.steps[min(step, self.span[-1])], numbers)

    def fill(self, response: pb.GetHistoryResponse) -> None:
        """Writes the sum into a response."""
        response.step_seconds = self.step_ms // 1000
        total = [0] * history_rows.PLACES
        for step, numbers in self.steps.items():
            self._point(response.points.add(), step, numbers)
            history_rows.add_to(total, numbers)
        self._point(
            response.total,
            self.span.start,
            # Backlogs do not add up over time, so the total has that of the last step.
            total[: history_rows.WAITING] + self.steps[self.span[-1]][history_rows.WAITING :],
        )
        # The console shows this time, so that steps whose counts are lost do not pass for a time
        # without traffic.
        if self.since_ms > self.span.start * self.step_ms:
            response.complete_since_time.FromMilliseconds(self.since_ms)

    def _point(self, point: pb.HistoryPoint, step: int, numbers: history_rows.Numbers) -> None:
        point.start_time.seconds = step * self.step_ms // 1000
        point.accepted = numbers[history_rows.ACCEPTED]
        point.failed = numbers[history_rows.FAILED]
        point.dead_lettered = numbers[history_rows.DEAD_LETTERED]
        if delivered := numbers[history_rows.DELIVERED]:
            point.delivered = delivered
            point.latency_mean_ms = min(
                (numbers[history_rows.LATENCY_SUM] + delivered // 2) // delivered, LATENCY_MS_MAX
            )
            point.latency_max_ms = min(numbers[history_rows.LATENCY_MAX], LATENCY_MS_MAX)
        if numbers[history_rows.SAMPLED]:
            point.waiting = numbers[history_rows.WAITING]


class Histories:
    """Adds up the histories of all processes, and reads that of this one."""

    def __init__(
        self,
        context: Context,
        meta_leader: MetaLeader,
        shards: Shards,
        upkeep: HistoryUpkeep,
        members: Members,
        links: Links,
    ) -> None:
        self._context = context
        self._meta_leader = meta_leader
        self._shards = shards
        self._history = shards.history
        self._upkeep = upkeep
        self._members = members
        self._links = links

    async def GetHistory(
        self, request: pb.GetHistoryRequest, context: Any
    ) -> pb.GetHistoryResponse:
        """See admin_service.proto."""
        response = pb.GetHistoryResponse()
        tenant = request.tenant if request.HasField("tenant") else None
        names = await self._names(request, response)
        others = (
            [process for process in self._members.processes if process != self._members.process_id]
            if names != []
            else []
        )
        asked = pb.GetHistoryRequest(
            destinations=names, tenant=tenant, day=request.day, exact_tenant=request.exact_tenant
        )
        sliced = self._context.spare_time.sliced
        deleted_ms = (
            max(
                [self._deleted_ms(encode_destination(name)) async for name in sliced(names or ())],
                default=0,
            )
            if others
            else 0
        )
        calls = asyncio.gather(*(self._ask(process, asked, deleted_ms) for process in others))
        try:
            total = await self._own(names, request, 0)
            parts = await calls
        finally:
            calls.cancel()

        async for part in sliced(filter(None, parts)):
            total.add(part)
        response.nodes_missing.extend(
            sorted(
                {
                    node_of(process)
                    for process, part in zip(others, parts, strict=True)
                    if part is None
                }
            )
        )
        total.fill(response)
        return response

    async def GetHistoryHere(
        self, request: pb.GetHistoryRequest, local: LocalShards
    ) -> pb.GetHistoryResponse:
        """Returns what this process has counted."""
        response = pb.GetHistoryResponse()
        reported = str(local.metadata.get(DELETED, ""))
        deleted_ms = int(reported) if reported.isdecimal() else 0
        total = await self._own(list(request.destinations) or None, request, deleted_ms)
        total.fill(response)
        return response

    async def _names(
        self, request: pb.GetHistoryRequest, response: pb.GetHistoryResponse
    ) -> list[str] | None:
        """Returns the destinations that a client asks for; None for all. Raises RequestError, or as
        `MetaLeader.known`."""
        if request.HasField("tenant"):
            check_name("tenant", request.tenant, empty=True)
            if not request.destinations:
                raise RequestError("destinations", "is required when a tenant is given")
        check_size("destinations", len(request.destinations), DESTINATIONS_MAX, "names")
        for i, name in enumerate(request.destinations):
            # This raises NotFound. A misspelt name would otherwise get a history of zeros.
            await self._meta_leader.known(f"destinations[{i}]", name)
        # `auth.access` has checked the caller's scopes for named destinations. If none are named,
        # it leaves the choice to the code below.
        if request.destinations:
            return sorted(set(request.destinations))

        if (permissions := restricted(READ)) is None:
            return None
        # A destination's history covers all its tenants, so scopes for single tenants do not count.
        for_all_tenants = Permissions(
            [scope for scope in permissions.scopes if scope.tenants == ANY]
        )
        names = await first_readable(
            self._context.spare_time,
            self._meta_leader.meta.directory,
            for_all_tenants,
            COVERED_MAX + 1,
        )
        response.truncated = len(names) > COVERED_MAX
        return names[:COVERED_MAX]

    async def _ask(
        self, process: str, request: pb.GetHistoryRequest, deleted_ms: int
    ) -> pb.GetHistoryResponse | None:
        """Returns the history of another process, or None if it does not respond."""
        try:
            # A node that Raft hears from is up: its link may just be waiting before it connects
            # again.
            part: pb.GetHistoryResponse = await self._links.to(process).admin.GetHistory(
                request,
                timeout=CALL_SECONDS,
                metadata=((DELETED, str(deleted_ms)),),
                wait_for_ready=self._links.in_touch(process),
            )
        except grpc.aio.AioRpcError, Unavailable:
            return None
        return part

    def _deleted_ms(self, name: DestinationName) -> int:
        """Returns when a destination of this name was last deleted, as far as the replicas here
        know; or 0."""
        return max(
            [
                deletion.at_ms
                for shard in self._shards.values()
                if (deletion := shard.state.erasures.deleted_destinations.get(name))
            ],
            default=0,
        )

    async def _own(
        self, names: list[str] | None, request: pb.GetHistoryRequest, deleted_ms: int
    ) -> _Sum:
        """Returns what this process has counted. `names` replaces the request's destinations."""
        tenant, day = request.tenant if request.HasField("tenant") else None, request.day
        history = self._history
        now = self._context.now_ms()
        spare_time = self._context.spare_time
        table = (
            history.everything
            if names is None
            else history.destinations
            if tenant is None
            else history.tenants
        )
        rows = table.day if day else table.hour
        total = _Sum(rows.step_ms, rows.span(now))
        total.since_ms = min(now, max(history.since_ms, rows.lost_ms))

        # The steps whose backlog is the present one: the last, and also the one before it until
        # `HistoryUpkeep` has stored that step's backlog.
        present = []
        if tenant is None:
            present = [total.span[-1]]
            if (
                self._upkeep.minute + 1 == now // MINUTE_MS
                and self._upkeep.minute * MINUTE_MS // rows.step_ms == total.span[-2]
            ):
                present.append(total.span[-2])
            # The history of all destinations together shows in which steps backlogs were sampled.
            # In those, a missing number means an empty backlog, and not an unknown one.
            sampled: dict[int, history_rows.Numbers] = {
                step: [] for step in total.span if (step + 1) * rows.step_ms > rows.lost_ms
            }
            # `read` adds its numbers to the lists in its last argument.
            history.read(EVERYTHING, 0, day, sampled)
            for step in [
                *present,
                *(step for step, numbers in sampled.items() if len(numbers) > history_rows.SAMPLED),
            ]:
                total.steps[step][history_rows.SAMPLED] = 1

        steps = self._read(names, request, deleted_ms, total, present)
        # `begin` runs the steps for a moment, so a small request does not wait for admission.
        done = spare_time.begin(steps)
        while not done:
            async with spare_time.page():
                done = spare_time.begin(steps)
        return total

    def _read(
        self,
        names: list[str] | None,
        request: pb.GetHistoryRequest,
        reported_deleted_ms: int,
        total: _Sum,
        present: list[int],
    ) -> Iterator[None]:
        """Adds each destination's history to `total`, and its present backlog to the steps in
        `present`."""
        tenant, day = request.tenant if request.HasField("tenant") else None, request.day
        for name in [EVERYTHING] if names is None else map(encode_destination, names):
            # `History.read` adds nothing if its numbers began before this time, as they are then
            # those of a deleted destination.
            deleted_ms = self._deleted_ms(name) if self._shards else reported_deleted_ms
            if tenant is None:
                self._history.read(name, deleted_ms, day, total.steps)
                waiting = self._shards.waiting(name)
                for step in present:
                    total.steps[step][history_rows.WAITING] += waiting
            else:
                others = endpoints_of(self._context.policy(name), tenant)
                for endpoint in (tenant,) if request.exact_tenant else (tenant, *others):
                    self._history.read(
                        join_subject(name, endpoint.encode()), deleted_ms, day, total.steps
                    )
            yield
