"""Serves AdminService.ListTopTenants: finds the tenants of a destination that have the most
messages.

A tenant's queues lie in all shards. Each shard and each leader contributes its TOP_MAX largest
tenants, and the node that was asked adds them up. With more tenants than that, a sum may be too
low.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Any

from spillway.broker.core.bounds import check_subject
from spillway.broker.core.queue_names import Subject, encode_destination, encode_subject, tenant_of
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.replica.leader import Leader
from spillway.broker.services.rpc.fields import count
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import FirstKeys
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.subjects import subject_of_request
from spillway.broker.services.rpc.visible_tenants import VisibleTenants, visible_tenants_in
from spillway.v1 import admin_service_pb2 as pb

TOP_DEFAULT, TOP_MAX = 10, 1000
# This many tenants are read before other work may run.
PAGE = 256


class TopTenants:
    """Ranks the tenants that the caller may see by their backlog."""

    def __init__(self, meta_leader: MetaLeader, shards: ShardLeaders) -> None:
        self._meta_leader = meta_leader
        self._shards = shards

    async def ListTopTenants(
        self, request: pb.ListTopTenantsRequest, context: Any
    ) -> pb.ListTopTenantsResponse:
        """See admin_service.proto.

        A replay from an archive also calls this, to discount the backlogs of stopped tenants, which
        would otherwise hold up the replay of all others.
        """
        await self._meta_leader.check_subject(*subject_of_request(request))
        count("limit", request.limit, TOP_MAX)
        _, only_tenant, _ = subject_of_request(request)
        visible_tenants = visible_tenants_in(request.destination)
        # Leaders are asked for more than the client wants: a tenant that is large on every node may
        # be first on none.
        wide = pb.ListTopTenantsRequest(
            destination=request.destination, limit=TOP_MAX, tenant=only_tenant
        )
        parts, missing = await self._shards.ask_all(
            self.ListTopTenantsHere, wide, RequiredShards.PART, seen=visible_tenants
        )
        found = (
            (stats.tenant, stats.messages, stats.message_bytes)
            for part in parts
            for stats in part.tenants
            if only_tenant in (None, stats.tenant)
        )
        return pb.ListTopTenantsResponse(
            tenants=await self._largest(found, request.limit), shards_missing=missing
        )

    async def ListTopTenantsHere(
        self, request: pb.ListTopTenantsRequest, local: LocalShards
    ) -> pb.ListTopTenantsResponse:
        """Adds up the shards of this node."""
        destination, only_tenant, _ = subject_of_request(request)
        tops = [
            await self._top(shard, destination, only_tenant, local.seen) for shard in local.part
        ]
        found = (
            (_tenant_of(subject), messages, size) for top in tops for messages, size, subject in top
        )
        return pb.ListTopTenantsResponse(
            tenants=await self._largest(found, request.limit), shards_missing=local.missing()
        )

    async def _top(
        self, shard: Leader, destination: str, only_tenant: str | None, seen: VisibleTenants
    ) -> list[tuple[int, int, Subject]]:
        """Returns (messages, their bytes, subject) for the tenants with the most messages in a
        shard, or for the one named `only_tenant`. Returns an empty list if this node no longer
        leads the shard."""
        # This is a heap, so its smallest tenant gives way when it is full.
        top: list[tuple[int, int, Subject]] = []
        after = b""
        while True:
            async with self._shards.page():
                if not shard.leading:
                    return []
                if only_tenant is not None:
                    subject = encode_subject(destination, only_tenant)
                    messages, size = shard.state.tenant_backlog(subject)
                    return [(messages, size, subject)] if messages and only_tenant in seen else []
                page, after = shard.state.tenants_after(
                    encode_destination(destination), after, PAGE
                )
                for backlog in (
                    page if seen.all else [backlog for backlog in page if seen.has(backlog[2])]
                ):
                    (heapq.heappush if len(top) < TOP_MAX else heapq.heappushpop)(top, backlog)
            if not after:
                return top

    async def _largest(
        self, found: Iterable[tuple[str, int, int]], limit: int
    ) -> list[pb.TenantStats]:
        """Adds up (tenant, messages, their bytes), and returns the tenants with the most
        messages."""
        sums: dict[str, list[int]] = {}
        async for name, messages, size in self._shards.sliced(found):
            total = sums.setdefault(name, [0, 0])
            total[0] += messages
            total[1] += size
        best: FirstKeys[tuple[int, str, int]] = FirstKeys(limit or TOP_DEFAULT)
        async for name, (messages, size) in self._shards.sliced(sums.items()):
            best.add((-messages, name, size))
        return [
            pb.TenantStats(tenant=name, messages=-negated, message_bytes=size)
            for negated, name, size in best.sorted
        ]


def _tenant_of(subject: Subject) -> str:
    """Returns the tenant in a row's key. Raises CorruptEntry if the key is damaged."""
    check_subject(subject)
    return tenant_of(subject).decode()
