"""Tells warehouses from other destinations; see `contract.warehouses`.

A warehouse's messages are no events. They ask the loader for a sync, and it reads the events from
the archive. So nodes keep dispatchers, routes and tenants' filters away from these messages.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from spillway.broker.core import policy
from spillway.broker.core.directory import Destination
from spillway.contract.warehouse_needs import Need, with_warehouse_needs
from spillway.v1.admin_service_pb2 import HttpTarget

# The first byte of the field's tag. It is not ASCII, so few other targets contain it. Looking for
# it keeps thousands of webhook destinations from being parsed, and from crowding the cache.
_TAG_BYTE = HttpTarget(warehouse="any").SerializeToString()[0]


def warehouse_of(destination: Destination | None) -> str:
    """Returns a warehouse's kind, such as "postgres", or "" for any other destination."""
    http = None if destination is None else destination.http
    if http is None or not (http.url_per_tenant and _TAG_BYTE in http.delivery):
        return ""
    return _kind_in(http.delivery)


@lru_cache(maxsize=256)
def _kind_in(delivery: bytes) -> str:
    return HttpTarget.FromString(delivery).warehouse


def needs_of(destination: Destination) -> Mapping[str, policy.Need | Need]:
    """Returns what each tenant supplies to a destination, which may be a warehouse."""
    return with_warehouse_needs(warehouse_of(destination), destination.policy.needs)
