"""Says which origin a credential belongs to. Pure.

An origin is a URL's scheme, host and port (RFC 6454). A credential is sent only to the origin for
which it was given, unless a change says that the receiver has moved, or the operator grants it.
"""

from __future__ import annotations

from contextlib import suppress
from urllib.parse import urlsplit

from spillway.contract.http.authentication import borrows_client, logins_of
from spillway.contract.http.customers import URL
from spillway.contract.http.fields import CREDENTIALS, FIELDS, given
from spillway.contract.http.settings_types import EndpointLike, HttpSettings, TargetLike
from spillway.v1.http_pb2 import Endpoint

SIGNING_FIELDS = ("signing_secrets", "signing_secret_ends")
# The fields of a target or endpoint that belong to an origin.
CREDENTIAL_FIELDS = (
    *(field.name for field in FIELDS["HttpTarget"] if field.inherited_by == CREDENTIALS),
    *SIGNING_FIELDS,
)
_DEFAULT_PORTS = {"http": 80, "https": 443, "postgresql": 5432}


def origin_of(url: str) -> str:
    """Returns a URL's origin in one spelling, such as "https://example.com". Returns "" for an
    empty or malformed URL."""
    with suppress(ValueError):
        parts = urlsplit(url)
        scheme = "postgresql" if parts.scheme == "postgres" else parts.scheme
        port = "" if parts.port in (None, _DEFAULT_PORTS.get(scheme)) else f":{parts.port}"
        if host := parts.hostname:
            return f"{scheme}://{f'[{host}]' if ':' in host else host}{port}"
    return ""


def token_origin(http: HttpSettings) -> str:
    """Returns the origin from which a target or endpoint fetches its tokens, or ""."""
    return next((origin_of(login.server_url) for login in logins_of(http)), "")


def has_credentials(http: HttpSettings) -> bool:
    """Returns whether a target or endpoint has anything that belongs to an origin."""
    return not given(http).keys().isdisjoint(CREDENTIAL_FIELDS)


def shares_origin(endpoint: EndpointLike) -> bool:
    """Returns whether a tenant's credentials go to its destination's URL or token URL."""
    return not endpoint.url or borrows_client(endpoint)


def is_left_behind(target: TargetLike, endpoint: EndpointLike) -> bool:
    """Returns whether a tenant's credentials were given for an origin that its destination has
    left since."""
    return (
        (endpoint.credentials_generation or 0) != (target.credentials_generation or 0)
        and shares_origin(endpoint)
        and has_credentials(endpoint)
    )


def stored_endpoint(endpoint: Endpoint) -> bytes:
    """Returns an endpoint as it is stored and leased.

    That form marks the lack of a grant. So what 0.8.0 stored keeps inheriting the destination's
    credentials, whichever versions the node and the dispatcher have during an upgrade.
    """
    stored = Endpoint()
    stored.CopyFrom(endpoint)
    stored.needs_grant = _has_operators_server(endpoint) and not endpoint.inherits_credentials
    return stored.SerializeToString(deterministic=True)


def read_endpoint(stored: bytes) -> Endpoint:
    """Returns a stored or leased endpoint, with its grant. It is the inverse of
    `stored_endpoint`."""
    endpoint = Endpoint.FromString(stored)
    if not endpoint.needs_grant and _has_operators_server(endpoint):
        endpoint.inherits_credentials = True
    endpoint.needs_grant = False
    return endpoint


def _has_operators_server(endpoint: Endpoint) -> bool:
    """Returns whether an operator has given a tenant its own URL or token URL."""
    servers = {login.name: login.server_url for login in logins_of(endpoint)} | {URL: endpoint.url}
    return any(url and part not in endpoint.set_by_customer for part, url in servers.items())
