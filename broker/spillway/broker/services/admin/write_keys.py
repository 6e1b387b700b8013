"""Serves AdminService's calls with which customers and operators manage a tenant's write keys.

The node that a client calls checks the permission (`Principal.may_issue_keys`), and the meta
group's leader makes the change. Tokens from CreateToken are out of reach here, so a customer cannot
revoke one that the operator uses.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from spillway.broker.core import features
from spillway.broker.core.access import (
    ADMIN,
    ANY,
    EVENTS,
    ISSUE,
    MANAGE,
    PRODUCE,
    READ,
    Scope,
    WriteKey,
)
from spillway.broker.errors import NotFound, PermissionDenied, RequestError
from spillway.broker.services.admin.portal_links import DESTINATIONS_MAX, MAY_ISSUE_KEYS
from spillway.broker.services.auth.access import denied, restricted
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.fields import check_destination, check_name, duration_ms
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.principal import current, make_token
from spillway.v1 import source_pb2 as pb

# A day is enough to deploy a new key to servers. Apps take weeks to be updated.
GRACE_MS = 86_400_000
GRACE_DAYS_MAX = 30
GRACE_MS_MAX = GRACE_DAYS_MAX * 86_400_000
# The leader does not know the caller, so a forwarding node names its token in the metadata.
ISSUER = "spillway-key-issuer"


class WriteKeyHandlers:
    """Lists, creates, rotates and revokes write keys."""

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
        # Only stored tokens and links have a credential without a prefix such as "file:".
        credential = current().credential
        return await self._create(request, "" if ":" in credential else credential, context)

    async def CreateWriteKeyHere(
        self, request: pb.CreateWriteKeyRequest, local: LocalShards
    ) -> pb.CreateWriteKeyResponse:
        """Stores the key, as the meta group's leader."""
        return await self._create(request, local.metadata.get(ISSUER, ""), local.context)

    async def _create(
        self, request: pb.CreateWriteKeyRequest, issuer_id: str, context: Any
    ) -> pb.CreateWriteKeyResponse:
        grace_ms = _checked_grace_ms(request)
        self._meta.require(features.WRITE_KEYS)
        await self._meta_leader.destination_or_route("source", request.source)
        response = await self._meta_leader.forward(
            request, pb.CreateWriteKeyResponse, metadata=((ISSUER, issuer_id),)
        )
        if response is None:
            token_id, secret, digest = make_token()
            now_ms = self._now_ms()
            scope = Scope(PRODUCE, request.source, request.tenant)
            key = WriteKey(token_id, 0, "write key", digest, (scope,), now_ms)
            await self._meta.change_write_keys(
                request.tenant, now_ms, key, request.replaces, now_ms + grace_ms, issuer_id
            )
            self._meta_leader.report_applied(context)
            response = pb.CreateWriteKeyResponse(key=_key_proto(key), secret=secret)
        note(token_id=response.key.token_id)
        return response

    async def RevokeWriteKey(
        self, request: pb.RevokeWriteKeyRequest, context: Any
    ) -> pb.RevokeWriteKeyResponse:
        """See admin_service.proto."""
        _check_tenant(request.tenant, MANAGE)
        if not _may_issue_anywhere():
            raise _not_an_issuer()
        check_name("tenant", request.tenant)
        check_name("token_id", request.token_id)
        sources = {key.token_id: key.source for key in await self._keys_of(request.tenant)}
        if request.token_id not in sources:
            raise NotFound("token_id", "is no valid write key of this tenant; list its keys again")
        _check_may_issue(sources[request.token_id], request.tenant)
        if await self._meta_leader.forward(request, pb.RevokeWriteKeyResponse) is None:
            now_ms = self._now_ms()
            await self._meta.change_write_keys(
                request.tenant, now_ms, None, request.token_id, now_ms
            )
            self._meta_leader.report_applied(context)
        return pb.RevokeWriteKeyResponse()


async def valid_keys_of(meta_leader: MetaLeader, tenant: str, now_ms: int) -> list[pb.WriteKey]:
    """Asks the meta group's leader, as this process may not have heard of a change yet."""
    # There are no write keys below this level, and an older leader does not know the call.
    if not meta_leader.meta.feature(features.WRITE_KEYS):
        return []
    request = pb.ListWriteKeysRequest(tenant=tenant)
    response = await meta_leader.forward(request, pb.ListWriteKeysResponse)
    if response is not None:
        return list(response.keys)
    keys = meta_leader.meta.directory.write_keys_of(tenant)
    return [_key_proto(key) for key in keys if not key.has_expired(now_ms)]


def _check_tenant(tenant: str, action: int) -> None:
    check_name("tenant", tenant, empty=True)
    caller = current()
    if caller.permissions is not None and not caller.permissions.somewhere(action, tenant):
        raise denied(caller, "read or admin" if action == READ else "manage", ANY, tenant)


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


def _checked_grace_ms(request: pb.CreateWriteKeyRequest) -> int:
    """Checks the whole request, and returns its grace period. Raises RequestError."""
    check_name("tenant", request.tenant)
    check_destination("source", request.source)
    check_name("replaces", request.replaces, empty=True)
    if ANY in request.tenant:
        raise RequestError("tenant", "has a '*', which a write key would treat as a wildcard")
    if request.source == EVENTS:
        raise RequestError("source", "is for Spillway's own notifications; name a route")
    if not request.HasField("grace"):
        return GRACE_MS
    if not request.replaces:
        raise RequestError("grace", "is for the old key; name that in `replaces`")
    if request.grace.seconds * 1000 > GRACE_MS_MAX:
        raise RequestError("grace", f"must be at most {GRACE_DAYS_MAX} days")
    return duration_ms("grace", request.grace, 0, GRACE_MS_MAX)


def _key_proto(key: WriteKey) -> pb.WriteKey:
    proto = pb.WriteKey(token_id=key.token_id, source=key.source)
    proto.create_time.FromMilliseconds(key.created_ms)
    if key.expires_ms:
        proto.expire_time.FromMilliseconds(key.expires_ms)
    return proto
