"""Sends a destination's requests as the right tenant: with its URL, its secrets as they are now, and its token."""
from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import urlsplit

from spillway.client.admin.convert import endpoint_from_pb
from spillway.client.endpoints import Endpoint
from spillway.contract.http.withholding import CREDENTIALS, PRIVATE_ADDRESSES
from spillway.dispatcher.http.oauth import LoginFailed, Tokens
from spillway.dispatcher.http.result import Answer, Failure
from spillway.dispatcher.http.secrets import PEM_MARK, resolved, values_of
from spillway.dispatcher.http.statuses import Action
from spillway.dispatcher.http1.url import credentials
from spillway.dispatcher.outside import Outside, Sends
from spillway.dispatcher.source import Target
from spillway.v1 import http_pb2

SECRETS_SECONDS = 2.0  # for which a secret is used before it is read again
CALLERS_MAX = 16_384  # of tenants, in all destinations; the one that was unused longest is forgotten first
_UNAUTHORIZED, _FORBIDDEN = 401, 403
_NOTHING_OWN = Endpoint()


@dataclass(frozen=True, slots=True)
class Shared:
    """Holds what the callers of all destinations share."""

    outside: Outside
    secrets_dir: Path | None = None
    tokens: Tokens = field(default_factory=Tokens)
    recent: OrderedDict[tuple[Callers, str, bytes], Caller] = field(default_factory=OrderedDict)


class Callers:
    """Has the callers of one version of a destination."""

    def __init__(self, target: Target, shared: Shared) -> None:
        """Raises ValueError if the target can never be used."""
        self.target = target
        self.shared = shared
        self.inherited = Endpoint(target.url, dict(target.headers), target.signing_secrets, target.oauth2, target.tls, target.secrets)
        self.senders = shared.outside.network.senders()
        self._common = Caller(self, _NOTHING_OWN)
        if not target.secrets and not target.url_per_tenant:
            self._common.prepare()

    def of(self, tenant: str, endpoint: bytes) -> Caller:
        """Returns the caller for a tenant, by the endpoint that came with its lease."""
        if not endpoint:
            return self._common
        recent, key = self.shared.recent, (self, tenant, endpoint)
        caller = recent[key] = recent.get(key) or Caller(self, endpoint_from_pb(http_pb2.Endpoint.FromString(endpoint)))
        recent.move_to_end(key)
        if len(recent) > CALLERS_MAX:
            recent.popitem(last=False)
        return caller

    def close(self) -> None:
        """Closes idle connections now, and the others when their requests are done."""
        self.senders.close()


class Caller:
    """Sends the requests of one tenant, or of all that have no endpoint of their own."""

    __slots__ = ("__weakref__", "_fresh_until", "_sender", "_token_server", "callers", "own", "target")

    def __init__(self, callers: Callers, own: Endpoint) -> None:
        self.callers = callers
        self.own = own
        self.target = callers.target  # with the tenant's fields and all secrets, after `prepare`
        self._sender: Sends | None = None
        self._token_server: Target | None = None  # after `prepare`, if it logs in with OAuth 2
        self._fresh_until = -math.inf

    def prepare(self) -> Sends:
        """Returns the sender, which is a new one if a secret has changed. Raises ValueError."""
        callers, shared = self.callers, self.callers.shared
        if self._sender is None or shared.outside.monotonic() >= self._fresh_until:
            _check_references(callers.target, self.own)
            values, own_values = values_of(callers.inherited, shared.secrets_dir), values_of(self.own, shared.secrets_dir)
            inherited, own = resolved(callers.inherited, values), resolved(self.own, own_values)
            target = _merged(callers.target, inherited, own)
            if referred := tuple(one for one in (*values.values(), *own_values.values()) if PEM_MARK not in one):
                target = replace(target, referred=referred)
            if target.url != (self.own.url or callers.target.url):
                target = replace(target, url_has_secret=True)
            if self._sender is None or target != self.target:
                self._sender, self.target = callers.senders.of(target), target
            self._token_server = _token_server(callers.target, target, inherited, own)
            self._fresh_until = shared.outside.monotonic() + SECRETS_SECONDS if self.own.secrets or callers.inherited.secrets else math.inf
        return self._sender

    async def post(self, payload: bytes, headers: Mapping[str, str]) -> Answer:
        """Sends a request; see Sends.post."""
        try:
            sender = self.prepare()
            return await (sender.post(payload, headers) if self.target.oauth2 is None else self._post_with_token(sender, payload, headers))
        except (ValueError, LoginFailed) as error:
            return Answer(0, failure=Failure.LOGIN, detail=str(error))

    async def _post_with_token(self, sender: Sends, payload: bytes, headers: Mapping[str, str]) -> Answer:
        """Sends a request. If the receiver refuses a token that was not fetched just now, sends it once more with a new one."""
        target, server, shared = self.target, self._token_server, self.callers.shared
        login, token = target.oauth2, shared.tokens.of(target)
        assert login is not None and server is not None
        others = {name: value for name, value in headers.items() if name.lower() != "authorization"}

        @contextmanager
        def to_server() -> Iterator[Sends]:
            with closing(shared.outside.network.senders()) as senders:
                yield senders.of(server)

        before = token.value
        value = await token.get(login, to_server)
        answer = await sender.post(payload, {**others, "Authorization": f"Bearer {value}"})
        if answer.status not in (_UNAUTHORIZED, _FORBIDDEN) or value != before:
            return answer
        if answer.status == _UNAUTHORIZED:
            token.refused(value)
            return await sender.post(payload, {**others, "Authorization": f"Bearer {await token.get(login, to_server)}"})

        if (target.rules.get(_FORBIDDEN) or target.rules.get(_FORBIDDEN // 100)) is Action.ACK or (
                other := await token.instead_of(value, login, to_server)) == value:
            return answer
        answer = await sender.post(payload, {**others, "Authorization": f"Bearer {other}"})
        if 200 <= answer.status <= 299:
            token.renewal_helped()
        return answer

    @property
    def has_endpoint(self) -> bool:
        """Whether the tenant has a URL or certificates of its own, so that its failures say nothing about the destination."""
        return bool(self.own.url or self.own.tls)

    def cannot_log_in(self, answer: Answer) -> bool:
        """Returns whether a request was not sent because of the tenant's own login or secrets."""
        return answer.failure is Failure.LOGIN and bool(self.own.oauth2 or self.own.secrets)


def _check_references(target: Target, own: Endpoint) -> None:
    """Raises ValueError if a tenant would send a secret to a URL of its own that the destination withholds."""
    if CREDENTIALS in target.withheld and (own.url or own.oauth2):
        for reference in own.secrets.values():
            if reference in target.secrets.values():
                raise ValueError(f"{reference} is a secret of the destination, which withholds credentials; give the tenant its own")


def _merged(target: Target, inherited: Endpoint, own: Endpoint) -> Target:
    """Returns the target for a tenant. Its login replaces the destination's, whatever kind each is."""
    if own.url and CREDENTIALS in target.withheld:
        inherited = Endpoint(signing_secrets=inherited.signing_secrets)  # a signature gives no secret away
    if own.url and PRIVATE_ADDRESSES in target.withheld:
        target = replace(target, allow_private_addresses=False)
    replaced = {name.lower() for name in own.headers}
    logs_in = own.oauth2 is not None or "authorization" in replaced or ("@" in own.url and credentials(own.url) is not None)
    if logs_in:
        replaced.add("authorization")
    headers = {name: value for name, value in inherited.headers.items() if name.lower() not in replaced} | dict(own.headers)
    return replace(target, url=own.url or inherited.url, headers=tuple(headers.items()), tls=own.tls or inherited.tls,
                   signing_secrets=own.signing_secrets or inherited.signing_secrets, oauth2=own.oauth2 if logs_in else inherited.oauth2)


def _token_server(destination: Target, target: Target, inherited: Endpoint, own: Endpoint) -> Target | None:
    """Returns how to reach the token URL of a tenant's `target`. A tenant's certificates do not apply to the destination's login, nor a
    CA to other hosts."""
    login = target.oauth2
    if login is None:
        return None
    url, tls, private = inherited.url, inherited.tls, destination.allow_private_addresses
    if own.oauth2:
        url, tls = target.url, own.tls if CREDENTIALS in target.withheld else target.tls
        private = private and PRIVATE_ADDRESSES not in target.withheld
    if tls is not None and urlsplit(url).hostname != urlsplit(login.token_url).hostname:
        tls = replace(tls, ca="")
    return Target(target.destination, login.token_url, target.timeout, 1, tls=tls, allow_private_addresses=private,
                  referred=(*target.referred, login.client_secret, *login.parameters.values()))
