"""Lists the dotted keys of all settings of destinations and tenants, such as "http.batch.wait", and
formats a setting's value as a person would type it, such as "5m".

The keys come from the tables that declare the fields. `make generate` uses this module before it
has generated a new field in the client's classes, so it must not import those.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from spillway.client.admin.convert import FIELDS
from spillway.contract import policy as kinds
from spillway.contract.policy import Field

_SECONDS = (("d", 86_400), ("h", 3600), ("m", 60), ("s", 1))
_BYTES = (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10))


def _keys_and_fields(fields: Iterable[Field], prefix: str = "") -> Iterator[tuple[str, Field]]:
    for field in fields:
        yield prefix + field.name, field
        yield from _keys_and_fields(FIELDS.get(field.kind, ()), f"{prefix}{field.name}.")


# The field of each key. A *part* is a field that has fields of its own, and comes before them.
DESTINATION_KEYS = dict(_keys_and_fields([*FIELDS["DeliveryPolicy"], Field("http", "HttpTarget")]))
TENANT_KEYS = dict(
    _keys_and_fields(
        [
            *FIELDS["TenantPolicy"],
            Field("http", "Endpoint"),
            Field("filter", kinds.TEXT),
            Field("disabled", kinds.SWITCH),
            Field("consent_categories", kinds.TEXTS),
        ]
    )
)
# The fields that are durations, by their own names, which no other kind of field has.
_DURATIONS = {
    field.name: field for field in DESTINATION_KEYS.values() if field.kind == kinds.SECONDS
}


def with_units(table: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a table of settings with its durations as one would type them, and not in seconds."""
    found = dict(table)
    for name, value in table.items():
        if isinstance(value, Mapping):
            found[name] = with_units(value)
        elif name in _DURATIONS and type(value) in (int, float):
            found[name] = text_of(_DURATIONS[name], value)
    return found


def text_of(field: Field, value: Any) -> str:
    """Returns a value as one would type it. Not for parts and tables."""
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, list | tuple):
        return ("\n" if field.line_bytes_max else ", ").join(value)
    if field.kind in (kinds.SECONDS, kinds.BYTES):
        for unit, size in _SECONDS if field.kind == kinds.SECONDS else _BYTES:
            if value >= size and value % size == 0:
                return f"{int(value // size)}{unit}"
    if field.kind == kinds.SECONDS:
        return f"{_decimal(value * 1000)}ms" if 0 < value < 1 else f"{_decimal(value)}s"
    return _decimal(value) if isinstance(value, float) else str(value)


def _decimal(number: float) -> str:
    return f"{number:.9f}".rstrip("0").rstrip(".")
