"""Works out what applies to a tenant: its own settings over those that it inherits, with their secrets and values as they are now."""
from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from spillway.client.endpoints import Batch, Endpoint
from spillway.client.model import HttpTarget
from spillway.contract.http.customers import URL
from spillway.contract.http.fields import CREDENTIALS, PRIVATE_ADDRESSES, with_texts
from spillway.contract.http.headers import token_header
from spillway.contract.http.sealed import Owner
from spillway.contract.http.secrets import SEALED_PREFIX
from spillway.dispatcher.http.customer_rules import added_headers, added_login, lent_to, permitted
from spillway.dispatcher.http.keyring import Keyring
from spillway.dispatcher.http.logins.token_url import token_server
from spillway.dispatcher.http.resolved_target import ResolvedTarget
from spillway.dispatcher.http.secrets import PEM_MARK, opened, resolved, values_of
from spillway.dispatcher.http.signing import signing_secrets, still_signing
from spillway.dispatcher.http1.url import credentials
from spillway.dispatcher.mapping.steps import merged
from spillway.dispatcher.ports import Target

SECRETS_SECONDS = 2.0  # for which a secret is used before it is read again
OVERLAP_SECONDS = 60.0  # between looks at the time of day while a signing secret is about to end, as that clock may jump


class Resolved(NamedTuple):
    """Holds what applies to a tenant for some time."""

    target: ResolvedTarget
    values: dict[str, str]  # for expressions and the wrapper
    token_server: ResolvedTarget | None  # if it authenticates with OAuth 2
    seconds: float


class TenantTarget:
    """Has the settings of a tenant and its destination as they are stored."""

    __slots__ = ("_destination", "_keyring", "_sealed", "_secrets_dir", "lent", "own", "sealed_for")

    def __init__(self, destination: Target, sealed: bool, own: Endpoint, sealed_for: str | None, keyring: Keyring,
                 secrets_dir: Path | None) -> None:
        """`sealed` says whether the destination has sealed secrets. `sealed_for` is the tenant, if `own` has some."""
        self.own = permitted(own, destination.http)
        self.lent = lent_to(self.own, destination.http)  # the destination's target, as far as it applies
        self.sealed_for = sealed_for
        self._destination = destination
        self._sealed = sealed
        self._keyring = keyring
        self._secrets_dir = secrets_dir

    def resolve(self, now: float) -> Resolved:
        """Reads and opens the secrets. `now` is in seconds since 1970. Raises ValueError."""
        stored = self.lent
        _check_references(self._destination.http, self.own)
        lent = Endpoint(stored.url, stored.headers, stored.signing_secrets, stored.oauth2, stored.tls, stored.secrets,
                        signing_secret_ends=stored.signing_secret_ends, values=stored.values)
        try:
            return self._resolve(lent, now)
        except ValueError:  # perhaps only for a login that this tenant does not use
            if (needed := _not_replaced(lent, self.own, stored.batch)) == lent:
                raise
        return self._resolve(needed, now)

    def _resolve(self, lent: Endpoint, now: float) -> Resolved:
        stored, name = self.lent, self._destination.destination
        values, own_values = values_of(lent, self._secrets_dir), values_of(self.own, self._secrets_dir)
        (inherited, inherited_end), (own, own_end) = still_signing(lent, now), still_signing(self.own, now)
        inherited, own = resolved(inherited, values), resolved(own, own_values)
        if self._sealed:  # after the references: what was sealed is taken literally
            inherited, stored = opened(inherited, self._keyring, Owner(name)), replace(stored, batch=self.batch())
        if self.sealed_for is not None:
            own = opened(own, self._keyring, Owner(name, self.sealed_for))

        withheld = CREDENTIALS in stored.withhold_from_tenants
        lent_values = [] if withheld and own.url else [*values.items(), *inherited.values.items()]  # blotting would confirm guesses
        owned_values = [*own_values.items(), *own.values.items()]
        referred = tuple(one for _, one in lent_values + owned_values if PEM_MARK not in one)
        http = _merged(stored, inherited, replace(own, aws=self.own.aws))
        target = ResolvedTarget(name, http, http.url != (self.own.url or stored.url), referred, added_headers(self.own),
                                added_login(self.own))

        seconds = SECRETS_SECONDS if self.own.secrets or stored.secrets else math.inf
        if (end := min(inherited_end, own_end)) < math.inf:
            seconds = min(seconds, end - now, OVERLAP_SECONDS)
        return Resolved(target, dict(owned_values if withheld and self.own.mapping else lent_values + owned_values),
                        token_server(stored, target, inherited, own, self.own.set_by_customer), seconds)

    def batch(self) -> Batch | None:
        """Returns the settings for batches, with the wrapper in clear. Raises ValueError."""
        batch = self.lent.batch
        if batch is None or not batch.wrapper.startswith(SEALED_PREFIX):
            return batch
        return self._keyring.opened(batch, Owner(self._destination.destination), "http.batch.")


def _check_references(target: HttpTarget, own: Endpoint) -> None:
    """Raises ValueError if a tenant would send a secret to a URL of its own that the destination withholds."""
    if URL in own.set_by_customer or (CREDENTIALS in target.withhold_from_tenants and (own.url or own.oauth2)):
        for reference in own.secrets.values():
            if reference in target.secrets.values():
                raise ValueError(f"{reference} is a secret of the destination, which withholds credentials; give the tenant its own")


def _merged(target: HttpTarget, inherited: Endpoint, own: Endpoint) -> HttpTarget:
    """Returns the target for a tenant. Its login replaces the destination's, whatever kind each is."""
    if own.url and CREDENTIALS in target.withhold_from_tenants:
        inherited = Endpoint(signing_secrets=inherited.signing_secrets)  # a signature gives no secret away
        target = replace(target, aws=None)
    if own.url and PRIVATE_ADDRESSES in target.withhold_from_tenants:
        target = replace(target, allow_private_addresses=False)
    logs_in, headers = _logs_in(own, inherited), _inherited_headers(inherited, own) | dict(own.headers)
    return replace(target, url=own.url or inherited.url, headers=headers, tls=own.tls or inherited.tls,
                   signing_secrets=signing_secrets(inherited, own), oauth2=own.oauth2 if logs_in else inherited.oauth2,
                   aws=own.aws if logs_in else target.aws, mapping=merged(target.mapping, own.mapping))


def _logs_in(own: Endpoint, inherited: Endpoint) -> bool:
    logins = "authorization", token_header(inherited.oauth2).lower()
    return (bool(own.oauth2 or own.aws) or any(name.lower() in logins for name in own.headers)
            or ("@" in own.url and credentials(own.url) is not None))


def _inherited_headers(inherited: Endpoint, own: Endpoint) -> dict[str, str]:
    replaced = {name.lower() for name in own.headers}
    if _logs_in(own, inherited):
        replaced |= {"authorization", token_header(own.oauth2).lower()}
    return {name: value for name, value in inherited.headers.items() if name.lower() not in replaced}


def _not_replaced(lent: Endpoint, own: Endpoint, batch: Batch | None) -> Endpoint:
    """Returns what a tenant inherits, without the credentials that it replaces and the secrets that only those refer to."""
    kept = replace(lent, headers=_inherited_headers(lent, own), oauth2=None if _logs_in(own, lent) else lent.oauth2,
                   tls=None if own.tls else lent.tls, values={name: one for name, one in lent.values.items() if name not in own.values})
    spare = (_referred(lent, batch) | set(own.values) | set(own.secrets)) - _referred(kept, batch)
    return replace(kept, secrets={name: one for name, one in lent.secrets.items() if name not in spare})


def _referred(endpoint: Endpoint, batch: Batch | None) -> set[str]:
    """Returns the names of the secrets that some text refers to."""
    texts = [endpoint.url, *endpoint.headers.values(), *endpoint.signing_secrets, *endpoint.values.values(), batch.wrapper if batch else ""]

    def note(text: str) -> str:
        texts.append(text)
        return text

    if endpoint.oauth2 is not None:
        with_texts(endpoint.oauth2, note)
    if endpoint.tls is not None:
        texts += [endpoint.tls.certificate, endpoint.tls.key, endpoint.tls.ca]
    return {name for name in endpoint.secrets if any(f"${{{name}}}" in text for text in texts)}
