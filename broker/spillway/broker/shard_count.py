"""Finds the number of shards for a node whose settings name none."""
from __future__ import annotations

import asyncio
from contextlib import suppress

import grpc
from spillway.broker import datadir
from spillway.broker.config import NodeConfig, members_of
from spillway.broker.cores import processes_of
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.links import channel_at
from spillway.broker.security import peers_tls
from spillway.cluster.transport.tls import TlsFiles
from spillway.contract.limits import SHARDS_MAX
from spillway.v1.cluster_service_pb2 import GetTopologyRequest
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub

ASK_SECONDS = 2.0
ASKED_MAX = 7


async def shard_count(config: NodeConfig) -> int:
    """Returns the number that the data directory has, else that of the node's cluster, else the default for a new one. Raises
    ConfigError."""
    if stored := datadir.shards_in(config):
        return stored

    addresses = config.join or [peer.peer_address for peer in members_of(config).values() if peer.node_id != config.node_id]
    tls = peers_tls(config)
    told = await asyncio.gather(*(_ask(address, config.cluster, tls) for address in addresses[:ASKED_MAX]))
    return next(filter(None, told), min(SHARDS_MAX, config.shards * processes_of(config)))


async def _ask(address: str, cluster: str, tls: TlsFiles | None) -> int:
    """Returns the number of shards that a node of the cluster names, or 0."""
    with suppress(Unavailable, grpc.aio.AioRpcError):
        async with await channel_at(address, tls) as channel:
            topology = (await ClusterServiceStub(channel).GetTopology(GetTopologyRequest(), timeout=ASK_SECONDS)).topology
        if topology.cluster == cluster and topology.shard_count <= SHARDS_MAX:
            return int(topology.shard_count)
    return 0
