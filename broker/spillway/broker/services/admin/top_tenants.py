"""Serves AdminService.ListTopTenants: finds the tenants of a destination that have the most messages."""
from __future__ import annotations

import heapq
from typing import Any

import grpc
from spillway.broker.core.bounds import check_subject
from spillway.broker.errors import RequestError, Unavailable
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import CALL_SECONDS, ShardLeaders
from spillway.broker.services.rpc.visible_tenants import Seen, seen_in
from spillway.v1 import admin_service_pb2 as pb

TOP_DEFAULT, TOP_MAX = 10, 1000
PAGE = 512  # tenants that are read at a time


class TopTenants:
    """Handles the call."""

    def __init__(self, leader: MetaLeader, shards: ShardLeaders) -> None:
        self._leader = leader
        self._shards = shards

    async def ListTopTenants(self, request: pb.ListTopTenantsRequest, context: Any) -> pb.ListTopTenantsResponse:
        """See admin_service.proto."""
        only = request.tenant if request.HasField("tenant") else None
        await self._leader.check_subject(request.destination, only)
        if request.limit > TOP_MAX:
            raise RequestError("limit", f"is {request.limit}; at most {TOP_MAX}")

        seen = seen_in(request.destination, context, self._shards.peer)
        sums: dict[str, list[int]] = {}
        uncounted = set(range(1, self._shards.count + 1))
        for shard in self._shards.shards.led():
            if (top := await self._top(shard, request.destination, only, seen)) is None:
                continue
            uncounted.discard(shard.number)
            for messages, size, subject in top:
                one = sums.setdefault(subject.split(b"\0")[1].decode(), [0, 0])
                one[0] += messages
                one[1] += size
        if not self._shards.peer:
            uncounted -= await self._add_others(request.destination, only, seen, sums)
        response = pb.ListTopTenantsResponse(shards_missing=sorted(uncounted))

        best = sorted(sums.items(), key=lambda item: (-item[1][0], item[0]))[:request.limit or TOP_DEFAULT]
        response.tenants.extend(pb.TenantStats(tenant=name, messages=n, message_bytes=size) for name, (n, size) in best)
        return response

    async def _top(self, shard: ShardRuntime, destination: str, only: str | None, seen: Seen) -> list[tuple[int, int, bytes]] | None:
        """Returns (messages, their bytes, subject) for the tenants with the most messages in a shard, or for the one named `only`. Returns
        None if this node no longer leads the shard."""
        top: list[tuple[int, int, bytes]] = []  # a heap, with more than was asked for: a tenant that is large in all may be first in none
        after = b""
        while True:
            async with self._shards.page():
                if not shard.leading:
                    return None
                if only is not None:
                    messages, size = shard.state.tenant(subject := f"{destination}\0{only}".encode())
                    return [(messages, size, subject)] if messages and only in seen else []
                page, after = shard.state.tenants_after(destination.encode(), after, PAGE)
                for one in page if seen.all else [one for one in page if seen.has(one[2])]:
                    (heapq.heappush if len(top) < TOP_MAX else heapq.heappushpop)(top, one)
            if not after:
                for _, _, subject in top:
                    check_subject(subject)
                return top

    async def _add_others(self, destination: str, only: str | None, seen: Seen, sums: dict[str, list[int]]) -> set[int]:
        """Adds what the other leaders have. Returns the shards that they have counted."""
        wide = pb.ListTopTenantsRequest(destination=destination, limit=TOP_MAX, tenant=only)
        counted: set[int] = set()
        for node, shards in sorted(self._shards.led_elsewhere().items()):
            try:
                part = await self._shards.at(node, "ListTopTenants", wide, timeout=CALL_SECONDS, metadata=seen.metadata)
            except (Unavailable, grpc.aio.AioRpcError):
                continue
            counted |= set(shards) - set(part.shards_missing)  # it names all that it does not lead; before 0.5.0, none
            for tenant in part.tenants:  # a node of an older version lists all tenants
                if (only is not None and tenant.tenant != only) or tenant.tenant not in seen:
                    continue
                one = sums.setdefault(tenant.tenant, [0, 0])
                one[0] += tenant.messages
                one[1] += tenant.message_bytes
        return counted
