"""Tells warehouses from other destinations; see `contract.warehouses`.

A warehouse's messages are no events. They ask the loader for a sync, and it reads the events from
the archive. So nodes keep dispatchers, routes and tenants' filters away from these messages.
"""

from __future__ import annotations

from spillway.broker.core.directory import Destination
from spillway.v1.admin_service_pb2 import HttpTarget


def warehouse_of(destination: Destination | None) -> str:
    """Returns a warehouse's kind, such as "postgres", or "" for any other destination."""
    http = None if destination is None else destination.http
    if http is None or not (http.url_per_tenant and http.delivery):
        return ""
    return HttpTarget.FromString(http.delivery).warehouse
