"""Makes older programs fail safely on HTTP settings that use features which they do not know. These
settings are a destination's target, or a tenant's endpoint. Pure.

During an upgrade, an older dispatcher would silently ignore a new field, and might send an event
without its field rules, for example. So settings with such fields get a guard: an extra entry in
`secrets`, for each feature level that they need. It refers to an environment variable that does not
exist, and whose name lists the new features:

    "(needs 0.7.0)" = "env:SPILLWAY_SECRET_UPGRADE_THE_DISPATCHER_FOR_DROP_FIELDS"

All programs since 0.4 know `secrets`, and each reacts in a useful way:

- An older dispatcher cannot find the variable. It sends nothing, and gives that name as its reason.
- An older node refuses the request, because the entry's name is not valid.
- An older client writes the entry back without the fields that it has dropped. So nodes notice the
  loss, and refuse the change.

When a program reads settings, it removes the guards of the levels that it knows.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from spillway.contract.http.authentication import borrows_client
from spillway.contract.http.fields import FIELDS, PATHS, levels
from spillway.contract.http.sealed import has_sealed
from spillway.contract.http.secrets import PLAIN, wrapper_names

GUARD, LEVEL = "(needs 0.5.0)", 5  # the first entry, and its level
# By feature level.
_ENTRIES = {LEVEL: GUARD} | {level: f"(needs 0.{level}.0)" for level in (6, 7, 8, 9)}
GUARDS = tuple(_ENTRIES.values())
# The names of features that need a guard, and are not fields. Older clients preserve all of them;
# `customers` explains how they do for CUSTOMER_PARTS.
SEALED_SECRETS, WRAPPER_VALUES, CUSTOMER_PARTS = (
    "sealed_secrets",
    "names_in_the_wrapper",
    "parts_of_a_customer",
)
# Signing secrets of the form `plain:`. A sealed one needs no guard, because an older dispatcher
# refuses it once it has opened it.
PLAIN_SECRETS, PLAIN_LEVEL = "plain_signing_secrets", 6
# A tenant's OAuth grant that uses the destination's client.
BORROWED_CLIENT, BORROWED_LEVEL = "the_client_of_the_destination", 6
# Only leases have this one, as a plan is stored apart from the endpoint.
TRACKING_PLANS, PLANS_LEVEL = "tracking_plans", 7
# A tenant's URL that must not get credentials which its destination has.
ORIGINS, ORIGINS_LEVEL = "credentials_by_origin", 9
_PREFIX, _AND = "env:SPILLWAY_SECRET_UPGRADE_THE_DISPATCHER_FOR_", "_AND_"
# New fields that need no guard, because a dispatcher that ignores them still sends what the
# receiver expects. The last is guarded as CUSTOMER_PARTS instead.
_UNGUARDED = frozenset(
    (
        "withhold_from_tenants",
        "compression",
        "signing_secret_ends",
        "batch.stores_rest",
        "batch.auto_wait",
        "oauth2.grant_details",
        "hash_key",
        "description",
        "imported_from",
        "set_by_customer",
    )
)
_LEVELS = {field.name: field.level for field in FIELDS["HttpTarget"]} | {
    path.removeprefix("http."): field.level for path, field in PATHS.items()
}
_LEVELS_OF_NEEDS = _LEVELS | {
    PLAIN_SECRETS: PLAIN_LEVEL,
    BORROWED_CLIENT: BORROWED_LEVEL,
    TRACKING_PLANS: PLANS_LEVEL,
    ORIGINS: ORIGINS_LEVEL,
}


def guarded_fields(http: Any) -> list[str]:
    """Returns the fields that are set in a protobuf target or endpoint, and that a
    dispatcher must not ignore."""
    # "mapping" stands for its fields.
    return [
        name
        for name, level in levels(http).items()
        if level >= LEVEL and name not in _UNGUARDED and not name.startswith("mapping.")
    ]


def needs(http: Any) -> list[str]:
    """Returns the names of all fields and features of a protobuf target or endpoint that an older
    dispatcher would get wrong."""
    found = guarded_fields(http)
    if has_sealed(http.SerializeToString()):
        found.append(SEALED_SECRETS)
    if hasattr(http, "batch") and any(
        name in http.secrets for name in wrapper_names(http.batch.wrapper)
    ):
        found.append(WRAPPER_VALUES)
    if getattr(http, "set_by_customer", None):
        found.append(CUSTOMER_PARTS)
    if has_plain_secret(http):
        found.append(PLAIN_SECRETS)
    if borrows_client(http):
        found.append(BORROWED_CLIENT)
    return found


def has_plain_secret(http: Any) -> bool:
    """Returns whether a target or endpoint has a signing secret of the form that came with
    PLAIN_LEVEL, and is not sealed."""
    return any(secret.startswith(PLAIN) for secret in http.signing_secrets)


def add_guard(http: Any, names: Iterable[str]) -> None:
    """Gives a protobuf target or endpoint the guards for these fields and features, unless it has
    them."""
    names = list(names)
    for entry in GUARDS:
        of_level = [name for name in names if guard_of(name) == entry]
        if of_level and entry not in http.secrets:
            http.secrets[entry] = guard_reference(of_level)


def remove_guard(http: Any) -> None:
    """Removes the guards from a protobuf target or endpoint."""
    for entry in GUARDS:
        if entry in http.secrets:
            del http.secrets[entry]


def guard_of(name: str) -> str:
    """Returns the name of the guard that covers a field or feature."""
    return _ENTRIES[max(_LEVELS_OF_NEEDS.get(name, LEVEL), LEVEL)]


def guard_reference(names: Iterable[str]) -> str:
    """Returns the value of a guard that lists these fields and features."""
    return _PREFIX + _AND.join(map(_word, names))


def says(http: Any, name: str) -> bool:
    """Returns whether a guard of a protobuf target or endpoint lists a field or feature."""
    return _word(name) in http.secrets.get(guard_of(name), "").removeprefix(_PREFIX).split(_AND)


def dropped_fields(http: Any) -> list[str]:
    """Returns the fields that the guards list but that are not set, which means that an older
    client has dropped them."""
    if not any(entry in http.secrets for entry in GUARDS):
        return []
    present = guarded_fields(http)
    return [name for name in sorted(_LEVELS) if says(http, name) and name not in present]


def _word(name: str) -> str:
    return name.upper().replace(".", "_")
