"""Fills in a destination's default settings as a node does when it stores one.

A file leaves defaults out, and a stored destination has them. So both must pass through here before
they can be compared. The defaults come from the tables that declare the fields.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from spillway.client.model import Destination, HttpTarget
from spillway.client.policy import CLASSES, DeliveryPolicy, NackPolicy
from spillway.contract.http.fields import FIELDS as HTTP_FIELDS
from spillway.contract.policy import CHOICES, COUNT, ENTRIES, FIELDS, NACK_POLICY, STATUSES, TABLE
from spillway.primitives.bounded_map import BoundedMap

# How many filled policies are cached. In a large file, many destinations have the same one.
FILLED_MAX = 1000
_DEDUP_WINDOW = next(field for field in FIELDS["DeliveryPolicy"] if field.name == "dedup_window")
_FILLED: BoundedMap[str, DeliveryPolicy] = BoundedMap(FILLED_MAX)


def filled(destination: Destination, stored: Destination | None = None) -> Destination:
    """Returns a destination as the broker stores it: with defaults for what is None, and without
    limits that limit nothing. `stored` is the version that it replaces."""
    key = repr(destination.policy)
    policy = _FILLED.get(key)
    if policy is None:
        policy = _FILLED[key] = _filled_policy("DeliveryPolicy", destination.policy)
    if stored is not None and not destination.policy.dedup_window:
        policy = replace(policy, dedup_window=_DEDUP_WINDOW.if_omitted(stored.policy.dedup_window))
    http = destination.http
    if http is not None:
        http = _filled_http("HttpTarget", http, stored and stored.http)
    return replace(destination, policy=policy, http=http)


def _filled_policy(kind: str, given: Any) -> Any:
    """Fills in a policy, or a part of one. 0 means None, as in the protocol, unless the field's
    range includes it."""
    found: dict[str, Any] = {}
    for field in FIELDS[kind]:
        value: Any = getattr(given, field.name)
        if field.kind in ENTRIES:
            value = {
                key: _filled_policy(ENTRIES[field.kind], own) for key, own in sorted(value.items())
            }
        elif field.kind in FIELDS:
            empty = CLASSES[field.kind]()
            if value is not None or field.default is not None:
                value = _filled_policy(field.kind, value or empty)
            if kind == "DeliveryPolicy" and value == empty:
                value = None
        elif value is None or (value == 0 and value is not False and field.least != 0):
            value = (
                NackPolicy[field.default.upper()] if field.kind == NACK_POLICY else field.default
            )
            if isinstance(field.least, str):  # it names the field whose value is the minimum
                value = max(value, found[field.least])
        found[field.name] = value
    return CLASSES[kind](**found)


def _filled_http(kind: str, given: Any, stored: Any = None) -> Any:
    """Fills in an HTTP target, or a part of one, and sorts what has no order."""
    found: dict[str, Any] = {}
    for field in HTTP_FIELDS[kind]:
        value = getattr(given, field.name)
        if field.kind in HTTP_FIELDS:
            before = getattr(stored, field.name, None)
            found[field.name] = value and _filled_http(field.kind, value, before)
        elif field.default_needs and not getattr(given, field.default_needs):
            found[field.name] = value or None
        elif field.kept is not None:
            is_given = value is False or value
            before = getattr(stored, field.name, None)
            found[field.name] = value if is_given else field.if_omitted(before)
        elif field.kind in (TABLE, STATUSES):
            found[field.name] = dict(sorted(value.items()))
        elif field.kind == CHOICES:
            found[field.name] = tuple(sorted(set(value)))
        elif field.default is not None or field.kind == COUNT:
            found[field.name] = value or field.default
    return replace(given, **found)


DEFAULT_POLICY: DeliveryPolicy = _filled_policy("DeliveryPolicy", DeliveryPolicy())
DEFAULT_HTTP: HttpTarget = _filled_http("HttpTarget", HttpTarget())
