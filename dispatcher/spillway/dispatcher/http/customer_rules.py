"""Keeps what a customer chose for its endpoint apart from the operator's credentials. Pure. docs/operate/security.md has the rules."""
from __future__ import annotations

from dataclasses import replace

from spillway.client.endpoints import Endpoint, HttpTarget
from spillway.contract.http.customers import AWS, OAUTH2, TLS, URL, alike, header_part, overriding, value_part
from spillway.contract.http.fields import CREDENTIALS
from spillway.contract.http.headers import token_header
from spillway.contract.http.secrets import has_values


def lent_to(own: Endpoint, target: HttpTarget) -> HttpTarget:
    """Returns the destination's target as a tenant inherits it. A customer's URL gets nothing that may be secret.

    That includes the signature, with which it could pass its own events off as the operator's. Nor may the sender know the secrets: it
    blots them out of responses, so the customer's server could find them by guessing."""
    if URL not in own.set_by_customer:
        return target
    batch = target.batch
    if batch is not None and has_values(batch.wrapper):
        batch = replace(batch, wrapper="")
    return replace(target, url="", headers={}, signing_secrets=(), oauth2=None, aws=None, tls=None, secrets={}, values={},
                   batch=batch, allow_private_addresses=False)


def permitted(own: Endpoint, target: HttpTarget) -> Endpoint:
    """Returns an endpoint without the parts that a customer may not put in the place of the operator's. Nodes refuse those, but the
    destination may have changed since."""
    if not own.set_by_customer or URL in own.set_by_customer:
        return own
    left_out = overriding(own, Endpoint(mapping=target.mapping) if own.url and CREDENTIALS in target.withhold_from_tenants else target)
    return replace(own, headers={name: value for name, value in own.headers.items() if header_part(name) not in left_out},
                   values={name: value for name, value in own.values.items() if value_part(name) not in left_out},
                   oauth2=None if OAUTH2 in left_out else own.oauth2, aws=None if AWS in left_out else own.aws,
                   tls=None if TLS in left_out else own.tls)


def added_headers(own: Endpoint) -> frozenset[str]:
    """Returns the names, in lower case, of the headers that a customer adds at a URL of the operator's. They yield to those of a mapping,
    which `permitted` cannot know."""
    theirs = own.set_by_customer
    return frozenset(name.lower() for name in own.headers if URL not in theirs and header_part(name) in theirs)


def added_login(own: Endpoint) -> str:
    """Returns the header of the login that a customer adds at a URL of the operator's, as `alike` reads it, or "". A request for which a
    mapping gives that header goes without the login."""
    theirs = own.set_by_customer
    added = URL not in theirs and ((own.oauth2 is not None and OAUTH2 in theirs) or (own.aws is not None and AWS in theirs))
    return alike(token_header(own.oauth2)) if added else ""


def trusted_at_aws(own: Endpoint, target: HttpTarget) -> bool:
    """Returns whether a tenant's requests may be signed with the dispatcher's own AWS credentials, or with a role that does not require
    the tenant's external id. `own` is `permitted`."""
    theirs = own.set_by_customer
    return not (URL in theirs or (own.aws and AWS in theirs) or (own.url and CREDENTIALS in target.withhold_from_tenants))
