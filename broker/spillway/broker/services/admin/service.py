"""Assembles AdminService from the handlers in this folder, because gRPC wants one object with all
methods.

`serving` builds one service for the clients' port, and one for the port that other nodes call.
"""

from __future__ import annotations

import sys
from typing import Any

from spillway.broker.services.rpc.shard_leaders import HERE, ShardLeaders
from spillway.broker.services.rpc.status import with_statuses
from spillway.v1 import admin_service_pb2, admin_service_pb2_grpc

# Web servers and dispatchers need these calls to take in and deliver events, so they must not wait
# behind a flood of other administrative calls.
DELIVERY_CALLS = (
    "GetCaller",
    "GetDestination",
    "GetRoute",
    "GetTenant",
    "ListDestinations",
    "RecordAttempts",
    "RecordSync",
    "RecordTables",
    "SwapLoginState",
)


class AdminService:
    """Hands each call to the handler that has a method of its name. A call from another node goes
    to the method whose name ends with `Here`, if there is one."""

    def __init__(self, shards: ShardLeaders, *handlers: object) -> None:
        for call in admin_service_pb2.DESCRIPTOR.services_by_name["AdminService"].methods:
            name = sys.intern(call.name)  # Python caches the look-ups of such a name
            # The unpacking fails at start-up if a call has no handler, or more than one.
            (handler,) = [handler for handler in handlers if hasattr(handler, name)]
            here = getattr(handler, name + HERE, None) if shards.peer else None
            setattr(
                self,
                name,
                # Handlers raise the broker's own errors. Without this wrapper, callers would get
                # UNKNOWN, and could not tell what is worth a retry.
                with_statuses(getattr(handler, name) if here is None else shards.for_peers(here)),
            )

    def add_to(self, server: Any) -> None:
        """Registers the calls with a gRPC server."""
        admin_service_pb2_grpc.add_AdminServiceServicer_to_server(self, server)  # type: ignore[arg-type]
