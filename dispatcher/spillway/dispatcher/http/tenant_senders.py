"""Sends a destination's requests as the right tenant: with its URL, its secrets as they are now, and its token."""
from __future__ import annotations

import math
from collections.abc import Awaitable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

from spillway.client.admin.convert import endpoint_from_pb
from spillway.client.endpoints import Batch, Endpoint
from spillway.client.model import HttpTarget
from spillway.contract.http.customers import URL
from spillway.contract.http.fields import CREDENTIALS, PRIVATE_ADDRESSES
from spillway.contract.http.sealed import Owner, has_sealed, secrets_of
from spillway.contract.http.secrets import SEALED, SEALED_PREFIX, wrapper_names
from spillway.dispatcher.http.customer_rules import added_headers, lent_to, permitted, trusted_at_aws
from spillway.dispatcher.http.keyring import Keyring
from spillway.dispatcher.http.logins.aws import AwsSigner, signer_of
from spillway.dispatcher.http.logins.aws_keys import NONE, Aws, Identities
from spillway.dispatcher.http.logins.aws_sts import RealAws
from spillway.dispatcher.http.logins.bearer import Post, post_with_token
from spillway.dispatcher.http.logins.refresh_token import Swap, no_cluster
from spillway.dispatcher.http.logins.token_url import LoginFailed, TokenUrl, token_server
from spillway.dispatcher.http.logins.tokens import Tokens
from spillway.dispatcher.http.network import Network, Sends, memory_limit
from spillway.dispatcher.http.recent import Recent
from spillway.dispatcher.http.resolved_target import ResolvedTarget
from spillway.dispatcher.http.result import Failure, Result
from spillway.dispatcher.http.secrets import PEM_MARK, opened, resolved, values_of
from spillway.dispatcher.http.signing import signing_secrets, still_signing
from spillway.dispatcher.http.statuses import rules_of
from spillway.dispatcher.http1.url import credentials
from spillway.dispatcher.mapping.body_memory import BodyMemory
from spillway.dispatcher.mapping.request_line import RequestLine
from spillway.dispatcher.mapping.runner import Runner
from spillway.dispatcher.mapping.steps import merged, steps_of
from spillway.dispatcher.ports import Clocks, Target
from spillway.v1 import http_pb2

SECRETS_SECONDS = 2.0  # for which a secret is used before it is read again
OVERLAP_SECONDS = 60.0  # between looks at the time of day while a signing secret is about to end, as that clock may jump
SENDERS_MAX = 16_384  # of tenants, in all destinations
_NOTHING_OWN = Endpoint()


class Shared:
    """Holds what the senders of all destinations share."""

    def __init__(self, network: Network, clocks: Clocks, secrets_dir: Path | None = None, seal_keys: Path | None = None,
                 aws_access: str = NONE, aws: Aws | None = None, swap: Swap = no_cluster) -> None:
        self.network = network
        self.clocks = clocks
        self.secrets_dir = secrets_dir
        self.keyring = Keyring(seal_keys, clocks.monotonic)
        self.tokens = Tokens(clocks, swap)
        self.aws = Identities(aws or RealAws(network), aws_access, clocks.monotonic)
        self.runner = Runner(clocks, memory_limit())
        self.bodies = BodyMemory()
        self.recent: Recent[TenantSender] = Recent(SENDERS_MAX)


class TenantSenders:
    """Has the senders of one version of a destination."""

    def __init__(self, target: Target, shared: Shared) -> None:
        """Raises ValueError if the target can never be used."""
        http = target.http
        self.target = target
        self.rules = rules_of(http.statuses)
        self.shared = shared
        self.sealed = any(SEALED.search(text) for _, text in secrets_of(http))
        self.senders = shared.network.senders()
        self._common = TenantSender(self, _NOTHING_OWN)
        if not http.secrets and not http.url_per_tenant and not self.sealed:  # a missing secret parks, so that `explain` says why
            self._common.prepare()

    def of(self, tenant: str, endpoint: bytes) -> TenantSender:
        """Returns the sender for a tenant, by the endpoint that came with its lease."""
        if not endpoint:
            return self._common
        recent, key = self.shared.recent, (self, tenant, endpoint)
        sender = recent.get(key)
        if sender is None:
            own = endpoint_from_pb(http_pb2.Endpoint.FromString(endpoint))
            sender = TenantSender(self, own, tenant if has_sealed(endpoint) else None, tenant)
            recent.add(Owner(self.target.destination, tenant), key, sender)
        return sender

    def close(self) -> None:
        """Closes idle connections now, and the others when their requests are done."""
        self.senders.close()


class TenantSender:
    """Sends the requests of one tenant, or of all that have no endpoint of their own."""

    __slots__ = ("_aws_signer", "_fresh_until", "_lacks_value", "_sealed_for", "_sender", "_tenant", "_token_server", "group", "lent",
                 "own", "own_endpoint", "own_mapping", "refused_some", "signs_for_aws", "steps", "target", "values")

    def __init__(self, group: TenantSenders, own: Endpoint, sealed_for: str | None = None, tenant: str | None = None) -> None:
        """`sealed_for` is the tenant, if `own` has sealed secrets."""
        self.group = group
        self._sealed_for = sealed_for
        self._tenant = tenant
        self.own = own = permitted(own, group.target.http)
        self.lent = lent_to(own, group.target.http)  # the destination's target, as far as it applies
        self.own_endpoint = bool(own.url or own.tls)  # so its failures say nothing about the destination
        self.signs_for_aws = own.aws is not None or self.lent.aws is not None
        self.refused_some = False  # its receiver has refused single messages of a batch, whatever the target says
        self.target = group.target  # with the tenant's fields and all secrets, after `prepare`
        mapping = merged(self.lent.mapping, own.mapping)
        self.steps = None if mapping is None else steps_of(mapping, self.lent.batch)
        self.own_mapping = bool(own.mapping or own.values or own.secrets or sealed_for is not None)  # see Delivery
        self.values: dict[str, str] = {}  # for expressions and the wrapper, after `prepare`
        self._sender: Sends | None = None
        self._token_server: ResolvedTarget | None = None  # after `prepare`, if it authenticates with OAuth 2
        self._aws_signer: AwsSigner | None = None  # after `prepare`
        self._fresh_until = -math.inf
        self._lacks_value = False  # for the wrapper; other tenants may have it

    def prepare(self) -> Sends:
        """Returns what sends, which is new if a secret has changed. Raises ValueError."""
        group, shared = self.group, self.group.shared
        if self._sender is None or shared.clocks.monotonic() >= self._fresh_until:
            stored, now, name = self.lent, shared.clocks.wall(), group.target.destination
            _check_references(group.target.http, self.own)
            lent = Endpoint(stored.url, stored.headers, stored.signing_secrets, stored.oauth2, stored.tls, stored.secrets,
                            signing_secret_ends=stored.signing_secret_ends, values=stored.values)
            values, own_values = values_of(lent, shared.secrets_dir), values_of(self.own, shared.secrets_dir)
            (inherited, inherited_end), (own, own_end) = still_signing(lent, now), still_signing(self.own, now)
            inherited, own = resolved(inherited, values), resolved(own, own_values)
            if group.sealed:  # after the references: what was sealed is taken literally
                inherited, stored = opened(inherited, shared.keyring, Owner(name)), replace(stored, batch=self._opened_batch())
            if self._sealed_for is not None:
                own = opened(own, shared.keyring, Owner(name, self._sealed_for))

            http = _merged(stored, inherited, replace(own, aws=self.own.aws))
            withheld = CREDENTIALS in stored.withhold_from_tenants
            lent_values = [] if withheld and own.url else [*values.items(), *inherited.values.items()]  # blotting would confirm guesses
            owned_values = [*own_values.items(), *own.values.items()]
            self.values = dict(owned_values if withheld and self.own.mapping else lent_values + owned_values)
            referred = tuple(one for _, one in lent_values + owned_values if PEM_MARK not in one)
            target = ResolvedTarget(name, http, http.url != (self.own.url or stored.url), referred, added_headers(self.own))
            if self._sender is None or target != self.target:
                signer = None if http.aws is None else signer_of(http.aws, http.url, shared.aws, trusted_at_aws(self.own, stored))
                target = target if signer is None else replace(target, aws_signer=signer)
                self._sender, self.target, self._aws_signer = group.senders.of(target), target, signer
            self._token_server = token_server(stored, target, inherited, own, self.own.set_by_customer)

            seconds = SECRETS_SECONDS if self.own.secrets or stored.secrets else math.inf
            if (end := min(inherited_end, own_end)) < math.inf:
                seconds = min(seconds, end - now, OVERLAP_SECONDS)
            self._fresh_until = shared.clocks.monotonic() + seconds
        return self._sender

    def batch(self) -> Batch | None:
        """Returns the settings for its batches, with the wrapper in clear. Loads `values` if the wrapper uses any. Raises ValueError."""
        batch = self._opened_batch()
        if batch is not None and (names := wrapper_names(batch.wrapper)):
            self.prepare()
            http = self.group.target.http
            for name in names:  # without a mapping or values, `${name}` may be literal text
                if name not in self.values and (http.mapping or http.values):
                    self._lacks_value = True
                    raise ValueError(f"batch.wrapper uses ${{{name}}}, and there is no such value; set http.values.{name}")
        return batch

    def _opened_batch(self) -> Batch | None:
        batch, group = self.lent.batch, self.group
        if batch is None or not batch.wrapper.startswith(SEALED_PREFIX):
            return batch
        return group.shared.keyring.opened(batch, Owner(group.target.destination), "http.batch.")

    def post(self, payload: bytes, headers: Mapping[str, str], line: RequestLine | None = None) -> Awaitable[Result]:
        """Sends a request; see Sends.post. Without secrets and logins nothing can fail here, which saves a coroutine."""
        if self._sender is not None and self._fresh_until == math.inf and self._token_server is None and self._aws_signer is None:
            return self._sender.post(payload, headers, line)
        return self._prepare_and_post(payload, headers, line)

    async def _prepare_and_post(self, payload: bytes, headers: Mapping[str, str], line: RequestLine | None) -> Result:
        try:
            sender = self.prepare()
            if self._aws_signer is not None:
                return await self._aws_signer.post(partial(sender.post, payload, headers, line), payload)
            if self.target.http.oauth2 is None:
                return await sender.post(payload, headers, line)
            return await self._post_with_token(lambda sent: sender.post(payload, sent, line), headers)
        except (ValueError, LoginFailed) as error:
            return Result(0, failure=Failure.LOGIN, detail=str(error))

    def _post_with_token(self, post: Post, headers: Mapping[str, str]) -> Awaitable[Result]:
        server, shared, login = self._token_server, self.group.shared, self.target.http.oauth2
        assert login is not None and server is not None
        token = shared.tokens.of(self.target, server, self._tenant, self.own)
        return post_with_token(post, headers, token, TokenUrl(login, server, shared.network), self.group.rules)

    def cannot_log_in(self, result: Result) -> bool:
        """Returns whether a request was not sent because of the tenant's own login or secrets."""
        own = self.own
        return result.failure is Failure.LOGIN and bool(
            own.oauth2 or own.aws or own.secrets or self._lacks_value or self._sealed_for is not None)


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
    replaced = {name.lower() for name in own.headers}
    logs_in = bool(own.oauth2 or own.aws) or "authorization" in replaced or ("@" in own.url and credentials(own.url) is not None)
    if logs_in:
        replaced.add("authorization")
    headers = {name: value for name, value in inherited.headers.items() if name.lower() not in replaced} | dict(own.headers)
    return replace(target, url=own.url or inherited.url, headers=headers, tls=own.tls or inherited.tls,
                   signing_secrets=signing_secrets(inherited, own), oauth2=own.oauth2 if logs_in else inherited.oauth2,
                   aws=own.aws if logs_in else target.aws, mapping=merged(target.mapping, own.mapping))
