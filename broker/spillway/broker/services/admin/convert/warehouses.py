"""Checks the settings of warehouses, and their tenants' connections; see `contract.warehouses`."""

from __future__ import annotations

from spillway.broker.errors import RequestError
from spillway.broker.services.rpc.fields import check_destination
from spillway.contract.filters import FilterError, compile_filter
from spillway.contract.http.customers import URL, is_rule_part, value_part
from spillway.contract.http.fields import HIDDEN, given
from spillway.contract.http.sealed import is_sealed
from spillway.contract.http.secrets import used_in
from spillway.contract.limits import NOTIFICATIONS
from spillway.contract.warehouses import (
    EVENT_TABLES_DEFAULT,
    FILE_MODE,
    file_mode,
    location_of,
    since_ms,
)
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

_FEED = ("warehouse_routes", "warehouse_filter")


def check_feed(field: str, http: HttpTarget) -> None:
    """Checks the settings that only an operator can give a warehouse. Raises RequestError.

    The routes need not exist yet, because a file's destinations are applied before its routes.
    """
    for name in _FEED:
        if getattr(http, name) and not http.warehouse:
            raise RequestError(
                f"{field}.{name}",
                "applies only to a warehouse; make this destination a target of the route instead, "
                "with the filter there",
            )
    if http.warehouse_tables_max and not http.warehouse:
        raise RequestError(
            f"{field}.warehouse_tables_max", "applies only to a warehouse; remove it"
        )
    for i, source in enumerate(http.warehouse_routes):
        check_destination(f"{field}.warehouse_routes[{i}]", source)
        if source == NOTIFICATIONS:
            raise RequestError(
                f"{field}.warehouse_routes[{i}]",
                "has notifications, which may name other customers and are never loaded; remove it",
            )
    if http.warehouse_filter:
        try:
            compile_filter(http.warehouse_filter).check()
        except FilterError as error:
            raise RequestError(f"{field}.warehouse_filter", str(error)) from None


def lowered_tables(field: str, old: HttpTarget, new: HttpTarget) -> list[str]:
    """Returns a warning if a change lowers a warehouse's limit on tables, also by removing it."""
    before, after = (one.warehouse_tables_max or EVENT_TABLES_DEFAULT for one in (old, new))
    if not (old.warehouse and new.warehouse and after < before):
        return []
    return [
        f"{field}.warehouse_tables_max: is lowered from {before:,} to {after:,}; existing tables "
        "stay and are still loaded, but further event names may get no table"
    ]


def check_connection(field: str, kind: str, http: Endpoint | HttpTarget) -> None:
    """Checks the URL and values of a warehouse or of its tenant. Raises RequestError.

    A sealed part of the URL passes as an ordinary path. The loader checks what it contains.
    """
    if http.url.endswith(f"/{HIDDEN}"):
        raise RequestError(f"{field}.url", "has a hidden path; enter the whole URL")
    if http.url:
        by_customer = isinstance(http, Endpoint) and URL in http.set_by_customer
        try:
            location_of(kind, http.url, by_customer)
        except ValueError as error:
            raise RequestError(f"{field}.url", str(error)) from None
        if isinstance(http, Endpoint) and not by_customer:
            _check_not_steered(field, http)

    parsers = {"since": since_ms} | ({FILE_MODE: file_mode} if kind == "parquet" else {})
    for name, parse in parsers.items():
        text = http.values.get(name, "")
        if not (is_sealed(text) or used_in(text)):
            try:
                parse(text)
            except ValueError as error:
                raise RequestError(f"{field}.values.{name}", str(error)) from None

    # A mapping may be meant to remove personal data, so it must not be ignored in silence.
    for name in ("mapping", "batch", "signature"):
        if name in given(http):
            raise RequestError(
                f"{field}.{name}", "applies to HTTP requests, and not to a warehouse; remove it"
            )


def _check_not_steered(field: str, http: Endpoint) -> None:
    """Refuses a customer's settings beside an operator's URL.

    With a schema or an endpoint of its choice, the customer could use the operator's credentials
    on another tenant's tables, or at its own server.
    """
    theirs = {part for part in http.set_by_customer if not is_rule_part(part)}
    if parts := theirs - {value_part("since")}:
        raise RequestError(
            f"{field}.{min(parts)}",
            "cannot be set by a customer while an operator has chosen the warehouse's URL; remove "
            "it, or have an operator set it and remove it from set_by_customer",
        )
