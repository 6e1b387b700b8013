"""Keeps programs of 0.4 from misusing a target or endpoint that they would understand only in part. Pure.

Such a one has the entry GUARD in `secrets`, which 0.4 knows and carries along. The entry refers to an environment variable whose name
says what is new.

- A dispatcher of 0.4 misses that variable, so it sends nothing, and gives the name as its reason.
- A node of 0.4 refuses the request, because GUARD is no valid name.
- A client of 0.4 writes back the entry without the fields that it has dropped. So nodes notice the loss, and refuse the change.

Everything newer drops the entry when it reads.
"""
from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from spillway.contract.http.fields import FIELDS, PATHS, levels
from spillway.contract.http.sealed import has_sealed
from spillway.contract.http.secrets import wrapper_names

GUARD, LEVEL = "(needs 0.5.0)", 5
# What needs the guard, beside fields. Older clients lose none of these; for the last, see `customers`.
SEALED_SECRETS, WRAPPER_VALUES, CUSTOMER_PARTS = "sealed_secrets", "names_in_the_wrapper", "parts_of_a_customer"
_PREFIX, _AND = "env:SPILLWAY_SECRET_UPGRADE_THE_DISPATCHER_FOR_", "_AND_"
# Fields from that level on without which a dispatcher still sends what the receiver expects. The last is CUSTOMER_PARTS.
_UNGUARDED = frozenset(("withhold_from_tenants", "compression", "signing_secret_ends", "batch.stores_rest", "set_by_customer"))
_FIELDS = sorted({*(field.name for field in FIELDS["HttpTarget"]), *(path.removeprefix("http.") for path in PATHS)})


def guarded_fields(http: Any) -> list[str]:
    """Returns the fields that are set in a target or endpoint of the protocol, and that a dispatcher must not ignore."""
    return [name for name, level in levels(http).items()
            if level >= LEVEL and name not in _UNGUARDED and not name.startswith("mapping.")]  # "mapping" stands for its fields


def needs(http: Any) -> list[str]:
    """Returns all that a dispatcher of 0.4 would get wrong in a target or endpoint of the protocol."""
    found = guarded_fields(http)
    if has_sealed(http.SerializeToString()):
        found.append(SEALED_SECRETS)
    if hasattr(http, "batch") and any(name in http.secrets for name in wrapper_names(http.batch.wrapper)):
        found.append(WRAPPER_VALUES)
    if getattr(http, "set_by_customer", None):
        found.append(CUSTOMER_PARTS)
    return found


def add_guard(http: Any, names: Iterable[str]) -> None:
    """Gives a target or endpoint of the protocol the entry for these needs, if there are any and it has no entry yet."""
    if (names := list(names)) and GUARD not in http.secrets:
        http.secrets[GUARD] = guard_reference(names)


def guard_reference(names: Iterable[str]) -> str:
    """Returns the value of the entry."""
    return _PREFIX + _AND.join(map(_word, names))


def says(http: Any, name: str) -> bool:
    """Returns whether the entry of a target or endpoint of the protocol names a need."""
    return _word(name) in http.secrets.get(GUARD, "").removeprefix(_PREFIX).split(_AND)


def dropped_fields(http: Any) -> list[str]:
    """Returns the fields that the entry names, and that are not set."""
    if GUARD not in http.secrets:
        return []
    present = guarded_fields(http)
    return [name for name in _FIELDS if says(http, name) and name not in present]


def _word(name: str) -> str:
    return name.upper().replace(".", "_")
