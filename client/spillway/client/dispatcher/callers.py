"""Sends a destination's requests as the right tenant: with its URL, its secrets as they are now, and its token."""
from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from urllib.parse import urlsplit

from spillway.client.admin_wire import endpoint_from_pb
from spillway.client.dispatcher.answer import Answer, Failure
from spillway.client.dispatcher.endpoint import credentials
from spillway.client.dispatcher.oauth import LoginFailed, Tokens
from spillway.client.dispatcher.outside import Outside, Sends
from spillway.client.dispatcher.secrets import resolved
from spillway.client.dispatcher.source import Target
from spillway.client.endpoints import Certificates, Endpoint, OAuth2
from spillway.v1 import http_pb2

SECRETS_SECONDS = 2.0  # for which a secret is used before it is read again
CALLERS_MAX = 16_384  # of tenants, in all destinations; the one that was unused longest is forgotten first
_UNAUTHORIZED = 401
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

    __slots__ = ("__weakref__", "_fresh_until", "_sender", "callers", "own", "target")

    def __init__(self, callers: Callers, own: Endpoint) -> None:
        self.callers = callers
        self.own = own
        self.target = callers.target  # with the tenant's fields and all secrets, after `prepare`
        self._sender: Sends | None = None
        self._fresh_until = -math.inf

    def prepare(self) -> Sends:
        """Returns the sender, which is a new one if a secret has changed. Raises ValueError."""
        callers, shared = self.callers, self.callers.shared
        if self._sender is None or shared.outside.monotonic() >= self._fresh_until:
            target = _merged(callers.target, resolved(callers.inherited, shared.secrets_dir), resolved(self.own, shared.secrets_dir))
            if target.url != (self.own.url or callers.target.url):
                target = replace(target, url_has_secret=True)
            if self._sender is None or target != self.target:
                self._sender, self.target = callers.senders.of(target), target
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
        target, shared = self.target, self.callers.shared
        login, token = target.oauth2, shared.tokens.of(target)
        assert login is not None
        others = {name: value for name, value in headers.items() if name.lower() != "authorization"}

        @contextmanager
        def to_server() -> Iterator[Sends]:
            with closing(shared.outside.network.senders()) as senders:
                yield senders.of(Target(target.destination, login.token_url, target.timeout, 1, tls=self._token_tls(login),
                                        allow_private_addresses=target.allow_private_addresses))

        before = token.value
        value = await token.get(login, to_server)
        answer = await sender.post(payload, {**others, "Authorization": f"Bearer {value}"})
        if answer.status != _UNAUTHORIZED or value != before:
            return answer
        token.refused(value)
        return await sender.post(payload, {**others, "Authorization": f"Bearer {await token.get(login, to_server)}"})

    def _token_tls(self, login: OAuth2) -> Certificates | None:
        """Returns the certificates for a token URL. A tenant's do not apply to the destination's login, nor an authority to other hosts."""
        owner = self.target if self.own.oauth2 else resolved(self.callers.inherited, self.callers.shared.secrets_dir)
        same_host = urlsplit(owner.url).hostname == urlsplit(login.token_url).hostname
        return owner.tls if owner.tls is None or same_host else replace(owner.tls, ca="")

    @property
    def has_endpoint(self) -> bool:
        """Whether the tenant has a URL or certificates of its own, so that its failures say nothing about the destination."""
        return bool(self.own.url or self.own.tls)

    def cannot_log_in(self, answer: Answer) -> bool:
        """Returns whether a request was not sent because of the tenant's own login or secrets."""
        return answer.failure is Failure.LOGIN and bool(self.own.oauth2 or self.own.secrets)


def _merged(target: Target, inherited: Endpoint, own: Endpoint) -> Target:
    """Returns the target for a tenant. Its login replaces the destination's, whatever kind each is."""
    replaced = {name.lower() for name in own.headers}
    logs_in = own.oauth2 is not None or "authorization" in replaced or ("@" in own.url and credentials(own.url) is not None)
    if logs_in:
        replaced.add("authorization")
    headers = {name: value for name, value in inherited.headers.items() if name.lower() not in replaced} | dict(own.headers)
    return replace(target, url=own.url or inherited.url, headers=tuple(headers.items()), tls=own.tls or inherited.tls,
                   signing_secrets=own.signing_secrets or inherited.signing_secrets, oauth2=own.oauth2 if logs_in else inherited.oauth2)
