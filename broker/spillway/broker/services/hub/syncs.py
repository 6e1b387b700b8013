"""Serves AdminService's calls that record and list the syncs of warehouses.

The home shard of a tenant's warehouse stores its last sync; see `core.shard.hub.syncs`.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from spillway.broker.core import drops
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.entry import PutSync
from spillway.broker.core.queue_names import destination_of, encode_subject, tenant_of
from spillway.broker.core.shard.hub.syncs import LOADED
from spillway.broker.errors import RequestError
from spillway.broker.runtime.hub.warehouses import warehouse_of
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.services.rpc.fields import check_name, check_size
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.contract.endpoints import owner_of
from spillway.contract.hashing import shard_of_tenant
from spillway.contract.warehouses import REPORT_BYTES_MAX, TOTAL_MAX
from spillway.v1 import syncs_pb2 as pb


class SyncHandlers:
    """Takes loaders' reports to the tenants' home shards, and reads them from there."""

    def __init__(self, meta_leader: MetaLeader, shards: ShardLeaders) -> None:
        self._meta_leader = meta_leader
        self._meta = meta_leader.meta
        self._shards = shards

    async def RecordSync(
        self, request: pb.RecordSyncRequest, context: Any
    ) -> pb.RecordSyncResponse:
        """See admin_service.proto."""
        check_name("tenant", request.tenant, empty=True)
        check_size("report", request.report.ByteSize(), REPORT_BYTES_MAX, "bytes")
        if (
            max(request.report.loaded_until_unix_ms, request.report.loaded_from_unix_ms)
            > TIME_MS_MAX
        ):
            raise RequestError("report", "has a time after the year 9999")
        sync = PutSync(
            encode_subject(request.destination, request.tenant),
            request.fencing_token,
            request.totals_id,
            _stored_totals(request.totals),
            request.report.SerializeToString(),
        )
        if not warehouse_of(await self._meta_leader.known("destination", request.destination)):
            raise RequestError("destination", "is no warehouse, so it has no syncs")

        number = shard_of_tenant(sync.subject, self._shards.count)
        response = await self._shards.forward(number, request, pb.RecordSyncResponse)
        if response is not None:
            return response
        shard = self._shards.led_here(number)
        is_news = (
            sync.report or shard.state.syncs.totals(sync.subject, sync.totals_id) != sync.totals
        )
        # The name of an erased tenant must not reach the log again.
        if is_news and shard.side_rows.settings_of(sync.subject):
            applied = shard.side_rows.put_sync(sync)
            self._shards.wake(number)
            await applied
        stored = shard.state.syncs.totals(sync.subject, sync.totals_id)
        return pb.RecordSyncResponse(totals_behind=stored not in (None, sync.totals))

    async def ListLastSyncs(
        self, request: pb.ListLastSyncsRequest, context: Any
    ) -> pb.ListLastSyncsResponse:
        """See admin_service.proto."""
        check_name("tenant", request.tenant, empty=True)
        return pb.ListLastSyncsResponse(syncs=await self.last_syncs(request.tenant))

    async def last_syncs(self, tenant: str) -> list[pb.LastSync]:
        """Returns the last syncs of a tenant and its additional endpoints. Raises Unavailable."""
        parts, _ = await self._shards.ask_all(
            self.ListLastSyncsHere, pb.ListLastSyncsRequest(tenant=tenant), RequiredShards.ALL
        )
        return sorted(
            (
                sync
                for part in parts
                for sync in part.syncs
                # At some destinations, `acme#2` is a tenant of its own.
                if (destination := self._meta.get(sync.destination)) is not None
                and tenant in (sync.tenant, owner_of(destination.policy, sync.tenant))
            ),
            key=lambda sync: (sync.destination, sync.tenant),
        )

    async def ListLastSyncsHere(
        self, request: pb.ListLastSyncsRequest, local: LocalShards
    ) -> pb.ListLastSyncsResponse:
        """Returns the syncs in the shards of this process."""
        response = pb.ListLastSyncsResponse()

        def steps() -> Iterator[None]:
            for leader in local.whole():
                leader.require_leading()
                for subject, row in leader.state.syncs.of_tenant(request.tenant.encode()):
                    response.syncs.add(
                        destination=destination_of(subject).decode(),
                        tenant=tenant_of(subject).decode(),
                        report=pb.SyncReport.FromString(row.report),
                    )
                yield

        await self._shards.scan(steps())
        return response


def _stored_totals(counts: pb.SyncCounts) -> list[int]:
    """Returns totals as `PutSync` has them. Duplicates are left out, as they are where a queue
    removes them. Raises RequestError."""
    totals = [0] * (max(drops.NAMES) + 1)
    totals[LOADED], totals[drops.REJECTED] = counts.loaded, counts.rejected
    for dropped in counts.dropped:
        if dropped.reason not in drops.NAMES:
            raise RequestError("totals.dropped", f"has the unknown reason {dropped.reason}")
        totals[dropped.reason] += dropped.count
    if max(totals) > TOTAL_MAX:
        raise RequestError("totals", f"has a number above {TOTAL_MAX}")
    return totals
