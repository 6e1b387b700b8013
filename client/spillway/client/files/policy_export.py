"""Converts destinations, routes and tenants into the tables of a policy file, for exports.

It writes only the fields that differ from their defaults. `policy_file` does the reverse.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from spillway.client.files.field_keys import with_units
from spillway.client.files.policy_defaults import DEFAULT_HTTP, DEFAULT_POLICY, filled
from spillway.client.files.policy_file import OUTPUT_ONLY
from spillway.client.model import Destination, Route, RouteTarget, Tenant


def as_tables(
    destinations: Iterable[Destination], routes: Iterable[Route]
) -> dict[str, list[dict[str, Any]]]:
    """Returns what a file must say so that `apply` creates the same destinations and routes.
    Defaults are left out."""
    found = {
        "destination": [with_units(destination_table(destination)) for destination in destinations],
        "route": [with_units(_route(route)) for route in routes],
    }
    return {kind: tables for kind, tables in found.items() if tables}


def destination_table(one: Destination) -> dict[str, Any]:
    """Returns the table of one destination."""
    one = filled(one)
    table = {"name": one.name, **_table(one.policy, DEFAULT_POLICY)}
    if one.http is not None:
        table["http"] = _table(one.http, DEFAULT_HTTP)
    return table


def tenant_table(one: Tenant) -> dict[str, Any]:
    """Returns what a file must say so that `tenant apply` stores the same settings."""
    table = {"name": one.name, **_table(one, Tenant(one.name))}
    table.update(table.pop("policy", {}))
    return table


def _route(route: Route) -> dict[str, Any]:
    window = {} if route.dedup_window is None else {"dedup_window": route.dedup_window}
    return {
        "source": route.source,
        **window,
        "targets": [_target(target) for target in route.targets],
    }


def _target(target: RouteTarget) -> dict[str, Any]:
    if not target.by_subscription:
        return _table(target, RouteTarget(""))
    return {**_table(target, RouteTarget("", by_subscription=True)), "by_subscription": True}


def _table(value: Any, default: Any) -> dict[str, Any]:
    """Returns the fields of a dataclass that differ from those of `default`. Fields that only the
    broker sets are left out."""
    return {
        field.name: _plain(own)
        for field in fields(value)
        if field.name not in OUTPUT_ONLY
        and (own := getattr(value, field.name)) is not None
        and own != getattr(default, field.name)
    }


def _plain(value: Any) -> Any:
    if is_dataclass(value) and not isinstance(value, type):
        return _table(value, type(value)())
    if isinstance(value, enum.Enum):
        return value.name.lower()
    if isinstance(value, Mapping):
        return {name: _plain(item) for name, item in value.items()}
    return [_plain(item) for item in value] if isinstance(value, tuple) else value
