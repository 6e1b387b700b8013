"""Serves AdminService. Each call is handled by a part that has one job."""
from __future__ import annotations

from typing import Any

from spillway.broker.services.rpc.status import answering
from spillway.v1 import admin_service_pb2, admin_service_pb2_grpc


class AdminService:
    """Hands each call to the part that has a method of its name."""

    def __init__(self, *parts: object) -> None:
        for call in admin_service_pb2.DESCRIPTOR.services_by_name["AdminService"].methods:
            (handler,) = (getattr(part, call.name) for part in parts if hasattr(part, call.name))
            setattr(self, call.name, answering(handler))

    def add_to(self, server: Any) -> None:
        """Registers the calls with a gRPC server."""
        admin_service_pb2_grpc.add_AdminServiceServicer_to_server(self, server)  # type: ignore[arg-type]
