"""Decides what a tenant's requests get from their destination: for dispatchers, previews, and the
checks and warnings of nodes. Pure.

The column `heirs` of the table of HTTP fields says who inherits each field. `withhold_from_tenants`
and `set_by_customer` only say which of these heirs a URL is. docs/reference/permissions.md has the
rules for users.

Targets and endpoints are both of Python, or both of the protocol.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from spillway.contract.http.authentication import AUTHORIZATION, GRANTS, borrows_client, logins_of
from spillway.contract.http.customers import (
    TLS,
    URL,
    header_part,
    operator_paths,
    overriding,
    value_part,
)
from spillway.contract.http.fields import (
    ALL,
    AUTHENTICATION,
    CREDENTIALS,
    FIELDS,
    OPERATORS,
    PRIVATE_ADDRESSES,
    RULE_LISTS,
    given,
    is_set,
)
from spillway.contract.http.rotation import INHERITED
from spillway.contract.http.secrets import has_values
from spillway.contract.limits import ENDPOINT_SUFFIXES
from spillway.contract.policy import TABLE

T = TypeVar("T")  # an HttpTarget
E = TypeVar("E")  # an Endpoint
_USER = re.compile(r"\w+://[^/?#:][^/?#]*@")


@dataclass(frozen=True, slots=True)
class Effective(Generic[T, E]):
    """Says what applies to a tenant. The parts stand beside their sum, as only its owner's
    `secrets` and seal resolve a text."""

    target: T  # what its requests are made of: `own` over `kept`
    lent: T  # the destination's target, as far as the tenant's URL may have it
    kept: T  # that, without the credentials which the tenant replaces
    own: E  # the tenant's endpoint, without the `refused` parts
    # See `overriding`. Nodes refuse these, but the destination may have changed since.
    refused: list[str]
    trusted: bool  # whoever chose its URL and its login may use the operator's credentials
    sees_values: bool  # its expressions may read the values in `lent`
    # References to the destination's secrets, by which it would send them to where they are
    # withheld.
    misused: list[str]


def effective(destination: T, tenant: E) -> Effective[T, E]:
    """Returns what applies to a tenant with this endpoint. Applied to its own `lent` and `own`, it
    gives the same target."""
    http: Any = destination
    own: Any = tenant
    by_customer = URL in own.set_by_customer
    admitted = heirs_of(http, by_customer)
    own_url = by_customer or bool(own.url)
    lent = _lent(http, admitted) if own_url else http
    refused = overriding(own, lent) if own.set_by_customer and not by_customer else []
    own = _without(own, refused) if refused else own
    kept = _not_replaced(lent, own)

    withheld, logins = CREDENTIALS not in admitted, logins_of(own)
    elsewhere = own_url or any(login.server_url for login in logins)
    return Effective(
        _merged(kept, own),
        lent,
        kept,
        own,
        refused,
        trusted=not (withheld and own_url)
        and not any(login.name in own.set_by_customer for login in logins),
        sees_values=not (withheld and is_set(own, "mapping")),
        misused=[
            secret
            for secret in own.secrets.values()
            if withheld and elsewhere and secret in http.secrets.values()
        ],
    )


def at_login_server(found: Effective[T, E]) -> Effective[T, E]:
    """Returns what applies at the server of a tenant's own login. That is a URL of the tenant, too;
    a customer's gets nothing of the operator's, not even certificates that were set for the
    tenant."""
    own: Any = found.own
    login = logins_of(own)[0]
    by_customer = login.name in own.set_by_customer
    tls = own.tls if is_set(own, TLS) and (TLS in own.set_by_customer or not by_customer) else None
    return effective(
        found.lent, type(own)(url=login.server_url, tls=tls, set_by_customer=(URL,) * by_customer)
    )


def owner_name(policy: Any, tenant: str) -> str:
    """Returns the tenant of an additional endpoint such as `acme#2`, or "" for any other name."""
    is_additional = policy.tenant_endpoints_max and tenant.endswith(ENDPOINT_SUFFIXES)
    return tenant.rpartition("#")[0] if is_additional else ""


def under_owner(endpoint: E, owner: E) -> E:
    """Returns an additional endpoint with the field rules that an operator has set for its tenant,
    and with that tenant's key. Otherwise a customer could escape them by adding an endpoint."""
    own: Any = endpoint
    tenant: Any = owner
    inherited: dict[str, Any] = {
        name: tuple(dict.fromkeys((*operator_paths(tenant, name), *getattr(own, name))))
        for name in RULE_LISTS
    }
    inherited["hash_key"] = own.hash_key or tenant.hash_key
    return type(endpoint)(**given(own) | inherited)


def heirs_of(destination: Any, by_customer: bool = False) -> set[str]:
    """Returns the values of the column `heirs` that include a tenant's URL."""
    return (
        {ALL}
        if by_customer
        else {ALL, OPERATORS}
        | {CREDENTIALS, PRIVATE_ADDRESSES}.difference(destination.withhold_from_tenants)
    )


def _lent(part: Any, admitted: set[str]) -> Any:
    """Returns a target or a part of one with only the fields of these heirs; itself if that is all,
    so that tenants share it. Not even the sender may know the rest: it blots secrets out of
    responses, so the tenant's server could find them by guessing."""
    fields, lent = given(part), {}
    for field in FIELDS[type(part).__name__]:
        if (value := fields.get(field.name)) is None:
            continue
        # A wrapper without values only gives the body its shape, so it is always inherited.
        if field.heirs in admitted or (field.name == "wrapper" and not has_values(value)):
            lent[field.name] = (
                _lent(value, admitted) if field.heirs == ALL and field.kind in FIELDS else value
            )
    return part if lent == fields else type(part)(**lent)


def _without(own: Any, parts: list[str]) -> Any:
    return type(own)(
        **{name: value for name, value in given(own).items() if name not in parts}
        | {
            "headers": {
                name: value for name, value in own.headers.items() if header_part(name) not in parts
            },
            "values": {
                name: value for name, value in own.values.items() if value_part(name) not in parts
            },
            "set_by_customer": tuple(part for part in own.set_by_customer if part not in parts),
        }
    )


def _not_replaced(lent: Any, own: Any) -> Any:
    """A tenant's authentication replaces the destination's, whatever kind each is: a login, a
    header, or a user in the URL. A mere grant keeps the destination's client, which `lent` has only
    if the tenant's URL may get its tokens."""
    headers, logins = (
        {name.lower() for name in own.headers},
        [] if borrows_client(own) else logins_of(own),
    )
    replaced = {TLS} if is_set(own, TLS) else set()
    if logins or _USER.match(own.url) or (headers and headers & _login_headers(lent)):
        headers |= _login_headers(own)
        replaced.update(AUTHENTICATION)
    if not (replaced or (headers and lent.headers) or (own.values and lent.values)):
        return lent
    return type(lent)(
        **{name: value for name, value in given(lent).items() if name not in replaced}
        | {
            "headers": {
                name: value for name, value in lent.headers.items() if name.lower() not in headers
            },
            "values": {
                name: value for name, value in lent.values.items() if name not in own.values
            },
        }
    )


def _login_headers(http: Any) -> set[str]:
    return {AUTHORIZATION.lower(), *(login.header.lower() for login in logins_of(http))}


def _merged(kept: Any, own: Any) -> Any:
    """Tables are merged by name, and mappings by expression. The field rules of both apply. In the
    overlap of a rotation, the signing secrets of both sign."""
    fields, owned = given(kept), given(own)
    for field in FIELDS["HttpTarget"]:
        if (value := owned.get(field.name)) is None:
            continue
        if (inherited := fields.get(field.name)) is not None:
            if field.kind == TABLE:
                value = {**inherited, **value}
            elif field.name in RULE_LISTS:
                value = tuple(dict.fromkeys((*inherited, *value)))
            elif field.name == "mapping":
                value = type(value)(**given(inherited) | given(value))
            elif field.name == "oauth2" and borrows_client(own):
                value = type(value)(
                    **given(inherited) | {name: getattr(value, name) for name in GRANTS}
                )
            elif field.name == "signing_secrets" and INHERITED in own.signing_secret_ends:
                value = (*value, *inherited)
        fields[field.name] = value
    return type(kept)(**fields)
