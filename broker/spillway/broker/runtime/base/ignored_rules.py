"""Recognizes stored settings that drop or hash fields, so that `replica.grants` can keep their
leases from consumers that would ignore them."""

from __future__ import annotations

from functools import lru_cache

from spillway.broker.core.directory import Destination
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

RULES_IGNORED = (
    "fields must be dropped or hashed, which this consumer cannot do; deliver with a dispatcher of "
    "0.7.0 or newer"
)


def hides_fields(destination: Destination | None, endpoint: bytes) -> bool:
    """Returns whether a destination or a tenant's serialized endpoint has field rules."""
    if destination is None or destination.http is None:
        return False
    own = Endpoint.FromString(endpoint)
    return bool(own.drop_fields or own.hash_fields) or _has_rules(destination.http.delivery)


@lru_cache(maxsize=256)
def _has_rules(delivery: bytes) -> bool:
    target = HttpTarget.FromString(delivery)
    return bool(target.drop_fields or target.hash_fields)
