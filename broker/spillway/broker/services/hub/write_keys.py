"""Serves AdminService's calls with which customers and operators manage a tenant's write keys.

The node that a client calls checks the permission (`Principal.may_issue_keys`), and the meta
group's leader makes the change. Tokens from CreateToken are out of reach here, so a customer cannot
revoke one that the operator uses.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import replace
from spillway.broker.core import directory
from spillway.broker.core.access import (
    ADMIN,
    ANY,
    ISSUE,
    MANAGE,
    PRODUCE,
    READ,
    Scope,
    WriteKey,
    WriteKeyV2,
)
from spillway.broker.core.bounds import COUNT_MAX
from spillway.broker.errors import AlreadyExists, NotFound, PermissionDenied, RequestError
from spillway.broker.runtime.process.meta_group import secret_taken
from spillway.broker.services.auth.access import require_somewhere, restricted
from spillway.broker.services.auth.audit import note
from spillway.broker.services.auth.customer_limits import manages_as_customer
from spillway.broker.services.hub.portal_links import DESTINATIONS_MAX, MAY_ISSUE_KEYS
from spillway.broker.services.rpc.fields import check_destination, check_name, count, duration_ms
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import (
    ID_BYTES,
    OWN_TOKEN,
    PREFIX,
    current,
    digest_of,
    make_token,
)
from spillway.contract.limits import NOTIFICATIONS, WRITE_KEY_NAME
from spillway.v1 import source_pb2 as pb

# A day is enough to deploy a new key to servers. Apps take weeks to be updated.
GRACE_MS = 86_400_000
GRACE_DAYS_MAX = 30
GRACE_MS_MAX = GRACE_DAYS_MAX * 86_400_000
# The leader does not know the caller, so a forwarding node names its token in the metadata, and
# says whether it is a customer's.
ISSUER, BY_CUSTOMER = "spillway-key-issuer", "spillway-key-by-customer"
# Segment's keys have 32 letters and digits, and its oldest have 10. A ':' would not pass Basic
# authentication, a '/' would not fit in the URL of a library's settings, and dots mark a JWT.
_FOREIGN_KEY = re.compile(r"[A-Za-z0-9_-]{10,255}")


class _Issuer(NamedTuple):
    """Tells the meta group's leader who asks for a change."""

    token_id: str  # of a stored token or link; otherwise empty
    is_customer: bool

    @classmethod
    def calling(cls) -> _Issuer:
        """Returns the client that makes this call."""
        caller = current()
        # Only stored tokens and links have a credential without a prefix such as "file:".
        return cls(
            "" if ":" in caller.credential else caller.credential,
            caller.permissions is not None and manages_as_customer(caller.permissions),
        )

    @classmethod
    def forwarded(cls, local: LocalShards) -> _Issuer:
        """Returns the client for which another process makes this call."""
        return cls(local.metadata.get(ISSUER, ""), bool(local.metadata.get(BY_CUSTOMER)))

    @property
    def metadata(self) -> tuple[tuple[str, str], ...]:
        """What `forwarded` reads."""
        return (ISSUER, self.token_id), (BY_CUSTOMER, "yes" if self.is_customer else "")


class WriteKeyHandlers:
    """Lists, creates, imports, changes, rotates and revokes write keys."""

    def __init__(self, meta_leader: MetaLeader, now_ms: Callable[[], int]) -> None:
        self._meta_leader = meta_leader
        self._meta = meta_leader.meta
        self._now_ms = now_ms

    async def ListWriteKeys(
        self, request: pb.ListWriteKeysRequest, context: Any
    ) -> pb.ListWriteKeysResponse:
        """See admin_service.proto."""
        caller, tenant = current(), request.tenant
        permissions = caller.permissions
        _check_tenant(tenant, READ)
        keys = [
            key
            for key in await self._keys_of(tenant)
            if permissions is None or permissions.allows(READ, key.source, tenant)
        ]
        sources = {key.source for key in keys if caller.may_issue_keys(key.source, tenant)}
        if _may_issue_anywhere():
            routes = caller.link.key_sources if caller.link else self._meta.directory.entry_routes()
            allowed = (source for source in routes if caller.may_issue_keys(source, tenant))
            sources.update(islice(allowed, DESTINATIONS_MAX))
        return pb.ListWriteKeysResponse(
            keys=keys, sources=sorted(sources), enforced=permissions is not None
        )

    async def _keys_of(self, tenant: str) -> list[pb.WriteKey]:
        return await valid_keys_of(self._meta_leader, tenant, self._now_ms())

    async def CreateWriteKey(
        self, request: pb.CreateWriteKeyRequest, context: Any
    ) -> pb.CreateWriteKeyResponse:
        """See admin_service.proto."""
        _check_may_issue(request.source, request.tenant)
        return await self._create(request, _Issuer.calling(), context)

    async def CreateWriteKeyHere(
        self, request: pb.CreateWriteKeyRequest, local: LocalShards
    ) -> pb.CreateWriteKeyResponse:
        """Stores the key, as the meta group's leader."""
        return await self._create(request, _Issuer.forwarded(local), local.context)

    async def _create(
        self, request: pb.CreateWriteKeyRequest, issuer: _Issuer, context: Any
    ) -> pb.CreateWriteKeyResponse:
        _check_new_key(request)
        check_name("request_id", request.request_id, empty=True)
        grace_ms = _checked_grace_ms(request)
        await self._meta_leader.destination_or_route("source", request.source)
        response = await self._meta_leader.forward(
            request, pb.CreateWriteKeyResponse, metadata=issuer.metadata
        )
        if response is None:
            response = await self._store(request, grace_ms, issuer)
            self._meta_leader.report_applied(context)
        note(token_id=response.key.token_id)
        return response

    async def _store(
        self, request: pb.CreateWriteKeyRequest, grace_ms: int, issuer: _Issuer
    ) -> pb.CreateWriteKeyResponse:
        """Stores a new key, or returns the one that the same request has stored earlier."""
        now_ms = self._now_ms()
        key, secret = _new_key(request, now_ms, _repeatable_id(request))
        try:
            stored = await self._meta.change_write_keys(
                request.tenant,
                now_ms,
                key,
                request.replaces,
                now_ms + grace_ms,
                issuer.token_id,
                by_customer=issuer.is_customer,
            )
        # A repeated request finds its id taken, or the key that it replaces gone. The directory
        # decides that in the order of the log, so concurrent calls make only one key, too.
        except (AlreadyExists, NotFound) as error:
            earlier = self._meta.directory.tokens.get(key.token_id)
            if isinstance(earlier, WriteKey) and earlier.scopes == key.scopes:
                return pb.CreateWriteKeyResponse(key=_key_proto(earlier))
            if isinstance(error, AlreadyExists):  # Its text may name another tenant.
                raise RequestError("request_id", "cannot be used; choose another") from None
            raise
        assert stored is not None, "no other key has a secret that was just drawn"
        return pb.CreateWriteKeyResponse(key=_key_proto(stored), secret=secret)

    async def ImportWriteKey(
        self, request: pb.ImportWriteKeyRequest, context: Any
    ) -> pb.ImportWriteKeyResponse:
        """See admin_service.proto."""
        _check_new_key(request)
        key = _imported_key(request, self._now_ms())
        await self._meta_leader.destination_or_route("source", request.source)
        response = await self._meta_leader.forward(request, pb.ImportWriteKeyResponse)
        if response is None:
            response = await self._import(key, request)
            self._meta_leader.report_applied(context)
        note(token_id=response.key.token_id, created=response.created)
        return response

    async def _import(
        self, key: WriteKeyV2, request: pb.ImportWriteKeyRequest
    ) -> pb.ImportWriteKeyResponse:
        """Stores a key unless it exists, as the meta group's leader."""
        # The directory decides again when it applies the change. If a concurrent call has stored
        # the same key by then, the next round finds it.
        while True:
            outcome, holder = self._meta.directory.key_conflict(key, key.created_ms)
            if outcome == directory.TAKEN:
                raise secret_taken(holder)
            if outcome == directory.EXISTS and isinstance(holder, WriteKey):
                return pb.ImportWriteKeyResponse(key=_key_proto(holder))
            has_ended = holder is not None or self._meta.directory.ended_keys.has(key)
            if has_ended and not request.revive:
                raise RequestError(
                    "revive",
                    "is needed, because this key was revoked or has expired, and everybody who has "
                    "it could send again; create a new key, or set revive (--revive)",
                )
            if request.validate_only:
                return pb.ImportWriteKeyResponse(created=True)
            if stored := await self._meta.change_write_keys(key.tenant, key.created_ms, key, "", 0):
                return pb.ImportWriteKeyResponse(key=_key_proto(stored), created=True)

    async def UpdateWriteKey(
        self, request: pb.UpdateWriteKeyRequest, context: Any
    ) -> pb.UpdateWriteKeyResponse:
        """See admin_service.proto."""
        await self._check_may_change(request.tenant, request.token_id)
        return await self._update(request, _Issuer.calling(), context)

    async def UpdateWriteKeyHere(
        self, request: pb.UpdateWriteKeyRequest, local: LocalShards
    ) -> pb.UpdateWriteKeyResponse:
        """Changes the key, as the meta group's leader."""
        return await self._update(request, _Issuer.forwarded(local), local.context)

    async def _update(
        self, request: pb.UpdateWriteKeyRequest, issuer: _Issuer, context: Any
    ) -> pb.UpdateWriteKeyResponse:
        check_name("tenant", request.tenant)
        check_name("token_id", request.token_id)
        _check_settings(request.name, request.messages_per_second)
        response = await self._meta_leader.forward(
            request, pb.UpdateWriteKeyResponse, metadata=issuer.metadata
        )
        if response is None:
            key = await self._meta.update_write_key(
                request.tenant,
                self._now_ms(),
                request.token_id,
                request.name if request.HasField("name") else None,
                request.messages_per_second if request.HasField("messages_per_second") else None,
                by_customer=issuer.is_customer,
            )
            self._meta_leader.report_applied(context)
            response = pb.UpdateWriteKeyResponse(key=_key_proto(key))
        return response

    async def RevokeWriteKey(
        self, request: pb.RevokeWriteKeyRequest, context: Any
    ) -> pb.RevokeWriteKeyResponse:
        """See admin_service.proto."""
        await self._check_may_change(request.tenant, request.token_id)
        return await self._revoke(request, _Issuer.calling(), context)

    async def RevokeWriteKeyHere(
        self, request: pb.RevokeWriteKeyRequest, local: LocalShards
    ) -> pb.RevokeWriteKeyResponse:
        """Removes the key, as the meta group's leader."""
        check_name("tenant", request.tenant)
        check_name("token_id", request.token_id)
        return await self._revoke(request, _Issuer.forwarded(local), local.context)

    async def _revoke(
        self, request: pb.RevokeWriteKeyRequest, issuer: _Issuer, context: Any
    ) -> pb.RevokeWriteKeyResponse:
        kind = pb.RevokeWriteKeyResponse
        if await self._meta_leader.forward(request, kind, metadata=issuer.metadata) is None:
            now_ms = self._now_ms()
            await self._meta.change_write_keys(
                request.tenant,
                now_ms,
                None,
                request.token_id,
                now_ms,
                by_customer=issuer.is_customer,
            )
            self._meta_leader.report_applied(context)
        return pb.RevokeWriteKeyResponse()

    async def _check_may_change(self, tenant: str, token_id: str) -> None:
        _check_tenant(tenant, MANAGE)
        if not _may_issue_anywhere():
            raise _not_an_issuer()
        check_name("tenant", tenant)
        check_name("token_id", token_id)
        sources = {key.token_id: key.source for key in await self._keys_of(tenant)}
        if token_id not in sources:
            raise NotFound("token_id", "is no valid write key of this tenant; list its keys again")
        _check_may_issue(sources[token_id], tenant)


async def valid_keys_of(meta_leader: MetaLeader, tenant: str, now_ms: int) -> list[pb.WriteKey]:
    """Asks the meta group's leader, as this process may not have heard of a change yet."""
    request = pb.ListWriteKeysRequest(tenant=tenant)
    response = await meta_leader.forward(request, pb.ListWriteKeysResponse)
    if response is not None:
        return list(response.keys)
    keys = meta_leader.meta.directory.write_keys_of(tenant)
    return [_key_proto(key) for key in keys if not key.has_expired(now_ms)]


def _check_tenant(tenant: str, action: int) -> None:
    check_name("tenant", tenant, empty=True)
    require_somewhere(action, tenant)


def _check_may_issue(source: str, tenant: str) -> None:
    if not current().may_issue_keys(source, tenant):
        raise _not_an_issuer()


def _may_issue_anywhere() -> bool:
    """Returns False for a caller that may issue no key, whatever its source."""
    link, permissions = current().link, restricted(ADMIN)
    if link is not None:
        return bool(link.key_sources)
    return permissions is None or permissions.allows_anywhere(ISSUE)


def _not_an_issuer() -> PermissionDenied:
    caller = current()
    needed = "a link that was made with write_keys" if caller.link else MAY_ISSUE_KEYS
    return PermissionDenied(f"{caller.name} may not change these write keys; use {needed}")


def _check_new_key(request: pb.CreateWriteKeyRequest | pb.ImportWriteKeyRequest) -> None:
    check_name("tenant", request.tenant)
    check_destination("source", request.source)
    if ANY in request.tenant:
        raise RequestError("tenant", "has a '*', which a write key would treat as a wildcard")
    if request.source == NOTIFICATIONS:
        raise RequestError("source", "is for Spillway's own notifications; name a route")
    _check_settings(request.name, request.messages_per_second)


def _check_settings(name: str, per_second: int) -> None:
    check_name("name", name, empty=True)
    count("messages_per_second", per_second, COUNT_MAX)


def _repeatable_id(request: pb.CreateWriteKeyRequest) -> str:
    """Returns a key id that is the same for each repeat of a request; "" without a request id. So a
    repeat is recognized for as long as the key exists, and nothing else has to be stored."""
    if not request.request_id:
        return ""
    encoded = request.SerializeToString(deterministic=True)
    return hashlib.blake2b(encoded, digest_size=ID_BYTES).hexdigest()


def _new_key(
    request: pb.CreateWriteKeyRequest | pb.ImportWriteKeyRequest, now_ms: int, token_id: str = ""
) -> tuple[WriteKeyV2, str]:
    """Returns the key that a request asks for, with a random secret, and that secret."""
    token_id, secret, digest = make_token(token_id)
    key = WriteKeyV2(
        token_id,
        0,
        WRITE_KEY_NAME,
        digest,
        (Scope(PRODUCE, request.source, request.tenant),),
        now_ms,
        messages_per_second=request.messages_per_second,
        label=request.name,
    )
    return key, secret


def _imported_key(request: pb.ImportWriteKeyRequest, now_ms: int) -> WriteKeyV2:
    """Returns a key with the request's secret. Raises RequestError, which does not repeat that."""
    key, _ = _new_key(request, now_ms)
    if own := OWN_TOKEN.fullmatch(request.secret):
        return replace(key, token_id=own[1], digest=digest_of(own[2]))
    if request.secret.startswith(PREFIX):
        raise RequestError(
            "secret", f"begins with {PREFIX}, but is no whole write key of Spillway; copy it again"
        )
    if not _FOREIGN_KEY.fullmatch(request.secret):
        raise RequestError(
            "secret", "is no write key; it must have 10 to 255 letters, digits, '_' or '-'"
        )
    return replace(key, digest=digest_of(request.secret), foreign=True)


def _checked_grace_ms(request: pb.CreateWriteKeyRequest) -> int:
    """Checks the fields for a rotation, and returns its grace period. Raises RequestError."""
    check_name("replaces", request.replaces, empty=True)
    if request.replaces and (request.name or request.messages_per_second):
        raise RequestError(
            "replaces",
            "keeps the old key's name and rate limit; change them afterwards, with UpdateWriteKey",
        )
    if not request.HasField("grace"):
        return GRACE_MS
    if not request.replaces:
        raise RequestError("grace", "is for the old key; name that in `replaces`")
    if request.grace.seconds * 1000 > GRACE_MS_MAX:
        raise RequestError("grace", f"must be at most {GRACE_DAYS_MAX} days")
    return duration_ms("grace", request.grace, 0, GRACE_MS_MAX)


def _key_proto(stored: WriteKey) -> pb.WriteKey:
    key = stored.current()
    proto = pb.WriteKey(
        token_id=key.token_id,
        source=key.source,
        name=key.label,
        messages_per_second=key.messages_per_second,
        operator_limit=key.operator_limit,
        foreign=key.foreign,
    )
    proto.create_time.FromMilliseconds(key.created_ms)
    if key.expires_ms:
        proto.expire_time.FromMilliseconds(key.expires_ms)
    return proto
