"""Provides Spillway's client for asyncio. `spillway.client.sync` has the same without asyncio.

    async with Client("127.0.0.1:7070") as client:
        async with client.producer() as producer:
            await producer.send("billing", b"payload", tenant="acme", key="order-1")
        async with client.consumer("billing") as consumer:
            async for message in consumer:
                async with message:
                    print(message.payload)

Parts are imported when they are first used, because the command line must not load gRPC to print its help.
"""
from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from spillway.client.moved import FormerPaths

if TYPE_CHECKING:
    from spillway.client.admin.admin import Admin
    from spillway.client.admin.backup import verify_backup
    from spillway.client.admin.cluster import Cluster
    from spillway.client.client import Client
    from spillway.client.consumer.consumer import Consumer, ConsumerState
    from spillway.client.endpoints import Batch, Certificates, Endpoint, OAuth2
    from spillway.client.errors import (
        AlreadyExists,
        BackupError,
        BufferFull,
        Closed,
        Conflict,
        DestinationNotFound,
        Forked,
        InternalError,
        InvalidArgument,
        NodeNotFound,
        NotFound,
        OutcomeUnknown,
        OverBudget,
        PartialFailure,
        PermissionDenied,
        ResourceExhausted,
        RouteNotFound,
        SendTimeout,
        SpillwayError,
        StaleLease,
        Unavailable,
    )
    from spillway.client.leases import LeasedMessage, LeasedRun, Settlement
    from spillway.client.model import (
        Attempt,
        BackupProgress,
        BulkRecord,
        ClusterStatus,
        DeadLetter,
        Destination,
        DestinationOrder,
        DestinationReport,
        DestinationsReport,
        DestinationStats,
        Explanation,
        Failure,
        FailureKind,
        FoundMessage,
        Gap,
        Gate,
        GateCause,
        GivenUp,
        GroupReport,
        HttpTarget,
        MessageFate,
        NodeReport,
        NodeState,
        Peek,
        PeekedMessage,
        Problem,
        ProcessReport,
        Purged,
        Receipt,
        Record,
        RedriveProgress,
        Replayed,
        ReplicaReport,
        Retried,
        Route,
        RouteTarget,
        StallCause,
        StuckQueue,
        Tenant,
        TenantChange,
        TenantStats,
        Token,
        TokenScope,
        TopTenants,
        WaitingQueue,
        WayOut,
        WayOutKind,
    )
    from spillway.client.net.topology import Topology
    from spillway.client.outcomes import Down, Outcome, Reject, Release, Retry, Throttled
    from spillway.client.policy import AdaptiveLimit, DeliveryPolicy, Limit, NackPolicy, Retention, TenantPolicy
    from spillway.client.producer.producer import Producer
    from spillway.contract.backup import GroupFile, Manifest

# Modules of the names above, for `__getattr__`. A test compares the two lists.
_HOMES = {
    "spillway.client.admin.admin": "Admin",
    "spillway.client.admin.backup": "verify_backup",
    "spillway.client.client": "Client",
    "spillway.client.admin.cluster": "Cluster",
    "spillway.client.consumer.consumer": "Consumer ConsumerState",
    "spillway.client.endpoints": "Batch Certificates Endpoint OAuth2",
    "spillway.client.errors": (
        "AlreadyExists BackupError BufferFull Closed Conflict DestinationNotFound Forked InternalError InvalidArgument "
        "NodeNotFound NotFound OutcomeUnknown OverBudget PartialFailure PermissionDenied ResourceExhausted RouteNotFound SendTimeout "
        "SpillwayError StaleLease Unavailable"),
    "spillway.client.leases": "LeasedMessage LeasedRun Settlement",
    "spillway.client.model": (
        "BackupProgress ClusterStatus DeadLetter Destination DestinationOrder DestinationReport DestinationStats DestinationsReport "
        "Explanation Failure FailureKind FoundMessage Gap Gate GateCause GivenUp GroupReport HttpTarget MessageFate NodeReport NodeState "
        "Peek PeekedMessage Problem ProcessReport Purged Receipt Record RedriveProgress ReplicaReport Retried Route RouteTarget "
        "Attempt BulkRecord Replayed "
        "StallCause StuckQueue Tenant TenantChange TenantStats Token TokenScope TopTenants WaitingQueue WayOut WayOutKind"),
    "spillway.client.outcomes": "Down Outcome Reject Release Retry Throttled",
    "spillway.client.policy": "AdaptiveLimit DeliveryPolicy Limit NackPolicy Retention TenantPolicy",
    "spillway.client.producer.producer": "Producer",
    "spillway.client.net.topology": "Topology",
    "spillway.contract.backup": "GroupFile Manifest",
}
sys.meta_path.insert(0, FormerPaths())
_HOME_OF = {name: module for module, names in _HOMES.items() for name in names.split()}


def __getattr__(name: str) -> Any:
    if name not in _HOME_OF:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = globals()[name] = getattr(import_module(_HOME_OF[name]), name)
    return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


__all__ = [
    "AdaptiveLimit",
    "Admin",
    "AlreadyExists",
    "Attempt",
    "BackupError",
    "BackupProgress",
    "Batch",
    "BufferFull",
    "BulkRecord",
    "Certificates",
    "Client",
    "Closed",
    "Cluster",
    "ClusterStatus",
    "Conflict",
    "Consumer",
    "ConsumerState",
    "DeadLetter",
    "DeliveryPolicy",
    "Destination",
    "DestinationNotFound",
    "DestinationOrder",
    "DestinationReport",
    "DestinationStats",
    "DestinationsReport",
    "Down",
    "Endpoint",
    "Explanation",
    "Failure",
    "FailureKind",
    "Forked",
    "FoundMessage",
    "Gap",
    "Gate",
    "GateCause",
    "GivenUp",
    "GroupFile",
    "GroupReport",
    "HttpTarget",
    "InternalError",
    "InvalidArgument",
    "LeasedMessage",
    "LeasedRun",
    "Limit",
    "Manifest",
    "MessageFate",
    "NackPolicy",
    "NodeNotFound",
    "NodeReport",
    "NodeState",
    "NotFound",
    "OAuth2",
    "Outcome",
    "OutcomeUnknown",
    "OverBudget",
    "PartialFailure",
    "Peek",
    "PeekedMessage",
    "PermissionDenied",
    "Problem",
    "ProcessReport",
    "Producer",
    "Purged",
    "Receipt",
    "Record",
    "RedriveProgress",
    "Reject",
    "Release",
    "Replayed",
    "ReplicaReport",
    "ResourceExhausted",
    "Retention",
    "Retried",
    "Retry",
    "Route",
    "RouteNotFound",
    "RouteTarget",
    "SendTimeout",
    "Settlement",
    "SpillwayError",
    "StaleLease",
    "StallCause",
    "StuckQueue",
    "Tenant",
    "TenantChange",
    "TenantPolicy",
    "TenantStats",
    "Throttled",
    "Token",
    "TokenScope",
    "TopTenants",
    "Topology",
    "Unavailable",
    "WaitingQueue",
    "WayOut",
    "WayOutKind",
    "verify_backup",
]
