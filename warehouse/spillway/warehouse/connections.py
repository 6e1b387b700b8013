"""Makes the connection to a tenant's warehouse from its settings and those of its destination.

The rules of HTTP targets decide what a tenant inherits. So a URL that a customer has set gets
neither the destination's credentials nor its right to private addresses.
"""

from __future__ import annotations

import re
from pathlib import Path

from spillway.client import Destination, Endpoint, HttpTarget, TrackingPlan
from spillway.contract.field_rules import tenant_secret
from spillway.contract.http.customers import URL, value_part
from spillway.contract.http.guard import GUARDS
from spillway.contract.http.inheritance import Effective, effective
from spillway.contract.http.sealed import Owner
from spillway.contract.warehouses import KINDS, location_of
from spillway.system.keyring import Keyring
from spillway.warehouse.cleaning import Cleaning
from spillway.warehouse.layout import schema_name
from spillway.warehouse.workers import LoaderError
from spillway.warehouse.writers.interface import Connection, WarehouseError

# Any other value could send the operator's credentials elsewhere, or name another tenant's tables.
CUSTOMER_VALUES = ("since",)
_SCHEMA = re.compile(r"\w{1,63}", re.ASCII)


def connection_of(
    destination: Destination, tenant: str, endpoint: Endpoint, keyring: Keyring, directory: Path
) -> Connection:
    """Raises WarehouseError for wrong settings, and LoaderError if a secret cannot be opened."""
    found = _opened(destination, tenant, endpoint, keyring)
    target, by_customer = found.target, URL in endpoint.set_by_customer
    if target.secrets.keys() - {*GUARDS}:
        raise LoaderError(
            "a loader cannot read http.secrets; put them in http.values, and seal them"
        )
    for name in () if by_customer else found.own.values:
        if name not in CUSTOMER_VALUES and value_part(name) in endpoint.set_by_customer:
            raise WarehouseError(
                f"an operator has set the URL, so only they can set {name}; remove it"
            )
    try:
        location = location_of(target.warehouse, target.url, by_customer)
    except ValueError as error:
        raise WarehouseError(f"url: {error}") from None
    schema = target.values.get("schema") or schema_name(tenant)
    if not _SCHEMA.fullmatch(schema):
        raise WarehouseError(
            "the setting schema must have up to 63 letters, digits and underscores"
        )
    path = location.path
    if location.scheme == "dir":
        path = str(directory.absolute() / location.host / path)
    return Connection(
        target.warehouse,
        location.scheme,
        location.host,
        location.port,
        path,
        schema,
        dict(target.values),
        target.allow_private_addresses,
        target.tls.ca if target.tls else "",
    )


def cleaning_of(
    destination: Destination,
    tenant: str,
    endpoint: Endpoint,
    keyring: Keyring,
    plan: TrackingPlan | None,
) -> Cleaning:
    """Returns a tenant's plan and field rules. Raises LoaderError."""
    target = _opened(destination, tenant, endpoint, keyring).target
    if (target.drop_fields or target.hash_fields) and not target.hash_key:
        raise LoaderError("http.hash_key is missing; apply the field rules again")
    return Cleaning(
        plan.document if plan else "",
        tuple(target.drop_fields),
        tuple(target.hash_fields),
        tenant_secret(target.hash_key, tenant) if target.hash_key else b"",
    )


def _opened(
    destination: Destination, tenant: str, endpoint: Endpoint, keyring: Keyring
) -> Effective[HttpTarget, Endpoint]:
    if destination.http is None or destination.http.warehouse not in KINDS:
        raise LoaderError(f"{destination.name!r} is no kind of warehouse that this version knows")
    try:
        return effective(
            keyring.opened(destination.http, Owner(destination.name)),
            keyring.opened(endpoint, Owner(destination.name, tenant)),
        )
    except ValueError as error:
        raise LoaderError(str(error).replace("dispatcher", "loader")) from None
