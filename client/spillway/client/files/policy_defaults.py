"""Fills in a destination's defaults as the broker does, to compare a destination from a file with a stored one."""
from __future__ import annotations

from dataclasses import fields, replace
from typing import Any

from spillway.client.model import Destination, HttpTarget
from spillway.client.policy import CLASSES, DeliveryPolicy, NackPolicy
from spillway.contract.limits import BATCH_BYTES, BATCH_MESSAGES, CONCURRENCY
from spillway.contract.policy import FIELDS, NACK_POLICY, TENANTS

FILLED_MAX = 1000  # policies that are remembered; in a large file, many destinations have the same one
DEFAULT_HTTP = HttpTarget("", 10.0, CONCURRENCY)
_FILLED: dict[str, DeliveryPolicy] = {}


def filled(destination: Destination) -> Destination:
    """Returns a destination as the broker stores it: with defaults for what is None, and without limits that limit nothing."""
    key = repr(destination.policy)
    policy = _FILLED.get(key)
    if policy is None:
        if len(_FILLED) >= FILLED_MAX:
            _FILLED.clear()
        policy = _FILLED[key] = _filled_policy("DeliveryPolicy", destination.policy)
    http = destination.http
    return replace(destination, policy=policy, http=None if http is None else _filled_http(http))


def _filled_policy(kind: str, given: Any) -> Any:
    """Fills in a policy, or a part of one. 0 means None, as in the protocol, unless the field's range includes it."""
    found: dict[str, Any] = {}
    for field in FIELDS[kind]:
        value = getattr(given, field.name)
        if field.kind == TENANTS:
            value = {tenant: _filled_policy("TenantPolicy", own) for tenant, own in sorted(value.items())}
        elif field.kind in FIELDS:
            empty = CLASSES[field.kind]()
            if value is not None or field.default is not None:
                value = _filled_policy(field.kind, value or empty)
            if kind == "DeliveryPolicy" and value == empty:
                value = None
        elif value is None or (value == 0 and value is not False and field.least != 0):
            value = NackPolicy[field.default.upper()] if field.kind == NACK_POLICY else field.default
            if isinstance(field.least, str):
                value = max(value, found[field.least])
        found[field.name] = value
    return CLASSES[kind](**found)


def _filled_http(given: HttpTarget) -> HttpTarget:
    changes = {field.name: getattr(DEFAULT_HTTP, field.name) for field in fields(given)
               if (value := getattr(given, field.name)) is None or (value == 0 and value is not False)}
    if (batch := given.batch) is not None:
        changes["batch"] = replace(batch, messages_max=batch.messages_max or BATCH_MESSAGES, bytes_max=batch.bytes_max or BATCH_BYTES,
                                   wait=batch.wait or 0.0)
    return replace(given, **changes, headers=dict(sorted(given.headers.items())), statuses=dict(sorted(given.statuses.items())))


DEFAULT_POLICY: DeliveryPolicy = _filled_policy("DeliveryPolicy", DeliveryPolicy())
