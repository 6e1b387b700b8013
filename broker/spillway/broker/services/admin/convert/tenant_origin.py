"""Keeps a tenant's credentials with the origin for which they were given.

When a change gives a tenant's requests another origin, only the credentials that it supplies go
along, unless it says that the receiver has moved. The new origin gets its own signing secret.
Credentials that are given before there is any URL belong to the first one.

`old` is the stored endpoint, `supplied` has only what the request sets, and `new` is the result of
the change, which these functions alter in place.
"""

from __future__ import annotations

from collections.abc import Collection

from spillway.contract.http.authentication import logins_of
from spillway.contract.http.customers import TLS, URL, header_part, value_part
from spillway.contract.http.fields import AUTHENTICATION, KEY, given, hidden
from spillway.contract.http.origins import (
    CREDENTIAL_FIELDS,
    SIGNING_FIELDS,
    has_credentials,
    is_left_behind,
    origin_of,
    shares_origin,
    token_origin,
)
from spillway.contract.http.secrets import used_in
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.http_pb2 import Endpoint


def restore_hidden_secrets(old: Endpoint, new: Endpoint, supplied: Endpoint) -> None:
    """Takes placeholders for the stored signing secrets. A caller who may not read secrets gets
    those, and supplies nothing by writing them back."""
    if old.signing_secrets and list(new.signing_secrets) == hidden(KEY, old.signing_secrets):
        new.signing_secrets[:] = old.signing_secrets
        _copy(supplied, Endpoint(), SIGNING_FIELDS)


def forget_written_back(target: HttpTarget, old: Endpoint, supplied: Endpoint) -> None:
    """Removes from what an operator supplies the stored credentials that it merely writes back, as
    an export does. That concerns those of the customer, and all that the destination has left
    behind."""
    theirs, is_all = set(old.set_by_customer), is_left_behind(target, old)
    for table, part_of in (
        ("headers", header_part),
        ("values", value_part),
        ("secrets", "secrets.{}".format),
    ):
        entries = getattr(supplied, table)
        for name, text in getattr(old, table).items():
            if entries.get(name) == text and (is_all or part_of(name) in theirs):
                del entries[name]
    owners = {name: name for name in (*AUTHENTICATION, TLS)} | dict.fromkeys(SIGNING_FIELDS, URL)
    stored, sent = given(old), given(supplied)
    for name, part in owners.items():
        if name in sent and sent[name] == stored.get(name) and (is_all or part in theirs):
            supplied.ClearField(name)  # type: ignore[arg-type]


def follow_origin(
    target: HttpTarget,
    old: Endpoint,
    new: Endpoint,
    supplied: Endpoint,
    public_values: Collection[str],
    *,
    move: bool,
    has_other_host: bool,
) -> bool:
    """Removes the credentials that must not follow the change. `public_values` are no credentials.
    `has_other_host` says that one of them now chooses another server.
    Returns whether the tenant's requests now go to another receiver."""
    before, after = (origin_of(endpoint.url or target.url) for endpoint in (old, new))
    # If the destination has left the credentials behind, the tenant's events wait. A change of
    # something else, such as a limit, must not release them without a key.
    was_left_behind = is_left_behind(target, old)
    is_renewed = was_left_behind and (move or has_credentials(supplied) or new.url != old.url)
    # A bucket's URL does not name its server.
    servers = {origin_of(endpoint.values.get("endpoint", "")) for endpoint in (old, new)}
    has_other_server = has_other_host or (bool(target.warehouse and before) and len(servers) > 1)
    is_other = not move and (is_renewed or has_other_server or before not in ("", after))

    if is_other:
        public = {name: value for name, value in new.values.items() if name in public_values}
        _copy(new, supplied, CREDENTIAL_FIELDS)
        new.values.update(public)
    elif not move and token_origin(old) not in ("", token_origin(new)):
        _leave_token_secrets(new, supplied)
    if old.url and not new.url and not supplied.signing_secrets:
        # The receiver at the shared URL expects the destination's signature.
        _copy(new, Endpoint(), SIGNING_FIELDS)
    if new.inherits_credentials and (before != after or has_other_host) and not move:
        new.inherits_credentials = supplied.inherits_credentials

    generation = 0
    if shares_origin(new) and has_credentials(new):
        waits = was_left_behind and not is_renewed
        generation = (old if waits else target).credentials_generation
    if new.credentials_generation != generation:  # An assignment would create an empty endpoint.
        new.credentials_generation = generation
    return is_other


def _leave_token_secrets(new: Endpoint, supplied: Endpoint) -> None:
    """Removes what is sent to a token URL, after that has got another origin."""
    if any(login.server_url for login in logins_of(new)):
        secrets = ("client_secret", "refresh_token", "private_key", "code_grant", "parameters")
        for name in secrets:
            if not getattr(supplied.oauth2, name):
                new.oauth2.ClearField(name)  # type: ignore[arg-type]


def keep_signing_secrets(old: Endpoint, new: Endpoint) -> None:
    """Restores the signing secrets after a change at the same origin that merely leaves them out.
    Nodes create them, so its author need not know of them."""
    is_resolvable = all(
        name in new.secrets for secret in old.signing_secrets for name in used_in(secret)
    )
    returns_to_shared_url = old.url and not new.url
    if old.signing_secrets and is_resolvable and not (new.signing_secrets or returns_to_shared_url):
        new.signing_secrets.extend(old.signing_secrets)


def needs_first_secret(target: HttpTarget, old: Endpoint, new: Endpoint) -> bool:
    """Returns whether a tenant has a new receiver, and no secret to sign for it.
    `new.set_by_customer` must be up to date."""
    if not new.url or new.signing_secrets:
        return False
    origin = origin_of(new.url)
    if URL in new.set_by_customer:
        return URL not in old.set_by_customer or origin != origin_of(old.url)
    # At the destination's origin, an operator's URL is signed with the destination's secrets.
    return origin not in (origin_of(old.url), origin_of(target.url))


def _copy(new: Endpoint, source: Endpoint, names: Collection[str]) -> None:
    """Makes some fields of `new` equal to those of `source`."""
    for name in given(new).keys() & names:
        new.ClearField(name)  # type: ignore[arg-type]
    if fields := {name: value for name, value in given(source).items() if name in names}:
        new.MergeFrom(Endpoint(**fields))
