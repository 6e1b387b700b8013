"""Warns of what a tenant's own URL does not get: the destination's credentials, or those that the
tenant had at another origin.

The warnings go into the responses to changes of tenants. Nothing is refused here.
`contract.http.inheritance` decides what is inherited.

`values` are named texts that mappings can read, and so can a batch's wrapper, which is the JSON
template around its events. `secrets` maps names to references, such as a file's path, and never has
a secret itself.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from spillway.contract.http.addresses import special_host
from spillway.contract.http.authentication import logins_of
from spillway.contract.http.customers import TLS, URL
from spillway.contract.http.fields import (
    AUTHENTICATION,
    CREDENTIALS,
    FIELDS,
    built_like,
    given,
)
from spillway.contract.http.guard import GUARDS
from spillway.contract.http.inheritance import Effective, at_token_url, effective
from spillway.contract.http.origins import origin_of
from spillway.contract.http.sealed import is_sealed
from spillway.contract.http.secrets import wrapper_names
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint

# A warning names at most this many headers, and as many values.
NAMED_MAX = 3
# These fields have their own wording or handling. Any other credential is warned of by the name of
# its field, so a new one cannot be forgotten.
_WORDED = {URL, "headers", "values", "secrets", TLS, *AUTHENTICATION}


def withheld_credentials(http: HttpTarget, own: Endpoint) -> list[str]:
    """Names the destination's credentials that a tenant's own URL or token URL would get only with
    a grant."""
    granted = built_like(own, given(own) | {"inherits_credentials": True})
    actual, possible = effective(http, own), effective(http, granted)
    names = [name for name in _credentials(possible) if name not in _credentials(actual)]
    if possible.inheritable.batch.wrapper != actual.inheritable.batch.wrapper:
        names.append("the wrapper of batches")
    if not own.url and any(login.server_url for login in logins_of(own)):
        actual, possible = at_token_url(actual), at_token_url(possible)
        names += _certificate(possible) if not _certificate(actual) else []
    return names


def tenant_warnings(http: HttpTarget, own: Endpoint) -> list[str]:
    """Returns the warnings for a tenant whose URL, if it has one, an operator chose."""
    if not (withheld := withheld_credentials(http, own)):
        return []
    return [
        f"http: the destination's credentials ({', '.join(withheld)}) are not sent to the tenant's "
        "own server; if it needs them and you trust it, set http.inherits_credentials"
    ]


def left_behind(http: HttpTarget, old: Endpoint, new: Endpoint, host: str) -> list[str]:
    """Returns a warning if a change has removed credentials along with their origin. `host` is
    the part of a value that now chooses another server, if there is one."""
    before, after = (origin_of(endpoint.url or http.url) for endpoint in (old, new))
    kept = _own_credentials(new)
    lost = [name for name in _own_credentials(old) if name not in kept]
    if lost and host:
        return [
            f"http.{host}: the credentials for the old host ({', '.join(lost)}) are removed; enter "
            "those for the new one. They follow only a change that has move_credentials "
            "(--move-credentials)"
        ]
    if not lost or not after or before in ("", after):
        return []
    return [
        f"http.url: the credentials for {before} ({', '.join(lost)}) are removed, because the URL "
        "has another origin; enter those for the new URL. They follow only a change of the URL "
        "that has move_credentials (--move-credentials)"
    ]


def _own_credentials(own: Endpoint) -> list[str]:
    return [
        *(f"header {name}" for name in sorted(own.headers)),
        *(f"value {name}" for name in sorted({*own.values, *own.secrets})),
        *(credentials.name for credentials in logins_of(own)),
        *[TLS] * own.HasField("tls"),
    ]


def customer_url_warnings(http: HttpTarget, own: Endpoint) -> list[str]:
    """Returns the warnings for a tenant whose URL a customer chose."""
    warnings = []
    # The host is not public, such as a loopback address, and a customer's URL may never lead there.
    # Removing "url" from `set_by_customer` would make the URL the operator's.
    if kind := special_host(urlsplit(own.url).hostname or ""):
        warnings.append(
            f"http.url: nothing will be delivered: it is {kind}, and a customer's URL must be "
            "public; to allow it, remove the URL's entry from set_by_customer"
        )
    if http.signing_secrets and not own.signing_secrets:
        warnings.append(
            "http.signing_secrets: requests to a customer's URL are signed only with the tenant's "
            "own secrets; create a signing secret"
        )
    return warnings


def _credentials(found: Effective[HttpTarget, Endpoint]) -> list[str]:
    """Names what a tenant's URL gets. Any header or value may be a secret."""
    inherited, own = found.inherited, found.endpoint
    # A mapping may read any secret, and nodes cannot see which ones a sealed wrapper reads.
    may_read_any = found.target.HasField("mapping") or is_sealed(inherited.batch.wrapper)
    referred = inherited.secrets.keys() if may_read_any else wrapper_names(inherited.batch.wrapper)
    # The URL may get all inherited values, and the secrets that may be read, unless the tenant has
    # its own under the same name. GUARDS are no secrets, but entries that stop older programs.
    values = {*inherited.values, *inherited.secrets.keys() & referred} - {
        *GUARDS,
        *own.values,
        *own.secrets,
    }
    others = {
        field.name for field in FIELDS["HttpTarget"] if field.inherited_by == CREDENTIALS
    }.intersection(given(inherited)) - _WORDED
    return [
        *(f"header {name}" for name in sorted(inherited.headers)[:NAMED_MAX]),
        *(f"value {name}" for name in sorted(values)[:NAMED_MAX]),
        # `sends` says in words what such credentials add to a request.
        *(credentials.kind.sends for credentials in logins_of(inherited)),
        *_certificate(found),
        *sorted(others),
    ]


def _certificate(found: Effective[HttpTarget, Endpoint]) -> list[str]:
    return ["client certificate"] if found.inherited.tls.certificate else []
