"""Finds the number of shards for a node whose settings name none.

All nodes of a cluster must have the same number, but the default depends on a node's processes. So
before it opens its stores, a new node asks the others.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import grpc
import msgspec
from spillway.broker import data_layout, datadir
from spillway.broker.config import NodeConfig, members_of
from spillway.broker.core import features
from spillway.broker.cpu_count import processes_of
from spillway.broker.errors import DataDirError, Unavailable
from spillway.broker.runtime.peers.links import channel_at
from spillway.broker.security import peers_tls
from spillway.broker.services.peer.auth import SHARD_COUNT
from spillway.cluster.transport.tls import TlsFiles
from spillway.contract.limits import SHARDS_MAX
from spillway.v1.cluster_service_pb2 import GetTopologyRequest
from spillway.v1.cluster_service_pb2_grpc import ClusterServiceStub

log = logging.getLogger(__name__)

# The timeout for asking a node, and the pause before asking again.
ASK_SECONDS, AGAIN_SECONDS = 2.0, 0.5
# Only the first so many addresses are asked.
ASKED_MAX = 7


async def with_shards(config: NodeConfig, named: bool) -> NodeConfig:
    """Completes the settings. Unless they have `named` a number, takes that of the data directory,
    else that of the node's cluster, else the default for each process. Raises ConfigError,
    DataDirError or StoreRefused."""
    stored = datadir.shards_in(config)
    if stored and not _is_unused(msgspec.structs.replace(config, shards=stored)):
        return config if named else msgspec.structs.replace(config, shards=stored)

    reported = config.shards if named else await _of_cluster(config)
    # Unless it is `named`, `config.shards` is the default for one process.
    shards = reported or min(SHARDS_MAX, config.shards * processes_of(config))
    # Otherwise `datadir.claim` would refuse the directory for the number of its earlier attempt.
    if stored and stored != shards:
        try:
            datadir.note(Path(config.data_dir), shards=shards)
        except OSError as error:
            raise DataDirError(
                f"data_dir {config.data_dir} cannot be written: {error.strerror}"
            ) from None
    return msgspec.structs.replace(config, shards=shards)


def _is_unused(config: NodeConfig) -> bool:
    """Returns whether a data directory has never been in a cluster, so that its number of shards
    may still change. That is so after a cluster has refused to let the node join."""
    path = datadir.claim(config)
    return (
        datadir.format_of(path) == features.LEVEL_MIN
        and (path / "log").exists()
        and not data_layout.has_taken_part(config)
    )


async def _of_cluster(config: NodeConfig) -> int:
    """Returns the number that other nodes name, or 0. A node of several processes that joins waits
    for it, as it would guess wrong."""
    addresses = config.join or [
        peer.peer_address for peer in members_of(config).values() if peer.node_id != config.node_id
    ]
    tls = peers_tls(config)
    while True:
        reported = max(
            await asyncio.gather(
                *(_ask(address, config, tls) for address in addresses[:ASKED_MAX])
            ),
            default=0,
        )
        if reported or not config.join or processes_of(config) == 1:
            return reported
        await asyncio.sleep(AGAIN_SECONDS)


async def _ask(address: str, config: NodeConfig, tls: TlsFiles | None) -> int:
    """Returns the number that a node names; 0 if it does not respond, and the default if it is in
    another cluster or refuses the call without a number."""
    try:
        async with await channel_at(address, tls) as channel:
            topology = (
                await ClusterServiceStub(channel).GetTopology(
                    GetTopologyRequest(), timeout=ASK_SECONDS
                )
            ).topology
        return (
            min(int(topology.shard_count), SHARDS_MAX)
            if topology.cluster == config.cluster
            else config.shards
        )
    except grpc.aio.AioRpcError as error:
        if error.code() not in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED):
            named = dict(iter(error.trailing_metadata() or ())).get(SHARD_COUNT)
            return min(int(named), SHARDS_MAX) if named else config.shards
        log.info("asked %s for the number of shards: %s", address, error.details())
    except Unavailable as error:
        log.info("asked %s for the number of shards: %s", address, error)
    return 0
