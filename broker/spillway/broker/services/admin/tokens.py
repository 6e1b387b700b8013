"""Serves AdminService's calls that create, list and revoke tokens, also those of portal links. The
meta group's leader changes them, and every node knows all of them.

Only a digest of a token's secret is stored, so the response to its creation is the only place where
the secret appears. `forward` passes a call to the leader, and returns None if this node leads.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from typing import Any
from urllib.parse import quote, unquote

from msgspec.structs import asdict
from spillway.broker.core.access import (
    ANY,
    LEASE,
    OFFERED,
    SCOPES_MAX,
    Link,
    LinkV2,
    LinkV3,
    Scope,
    Token,
    WriteKey,
    described,
)
from spillway.broker.core.bounds import COUNT_MAX, NUMBER_MAX, TIME_MS_MAX
from spillway.broker.errors import RequestError
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.services.admin.portal_links import (
    NO_TOKENS,
    checked_ttl_ms,
    key_sources_of,
    sources_max_of,
    url_of,
    warnings_of,
)
from spillway.broker.services.auth.audit import note
from spillway.broker.services.rpc.fields import check_name, check_some, count, duration_ms
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.meta_leader import MetaLeader
from spillway.broker.services.rpc.pages import page_size, take_page, token, token_name
from spillway.broker.services.rpc.principal import current, make_token, stored_token_in
from spillway.v1 import token_pb2 as pb
from spillway.v1.portal_pb2 import CreatePortalLinkRequest, CreatePortalLinkResponse

# A token that expires lasts between a second and ten years.
TTL_MS_MIN, TTL_MS_MAX = 1000, 3650 * 86_400_000
# The highest limits that a stored token can have.
LIMITS_MAX = {
    "streams_max": COUNT_MAX,
    "messages_per_second": COUNT_MAX,
    "bytes_in_flight_max": NUMBER_MAX,
}
# The leader does not know who asked for a link, so the forwarding node identifies the caller's
# token or signing key under this key of the metadata. The link ends when that does.
MAKER = "spillway-link-maker"
# For the same reason, it sends the sources of the link's write keys, URL-encoded between spaces.
KEY_SOURCES = "spillway-link-sources"


class TokenHandlers:
    """Issues, lists and revokes tokens and portal links, and reports to a caller what its own token
    allows."""

    def __init__(
        self, meta_leader: MetaLeader, now_ms: Callable[[], int], spare_time: SpareTime
    ) -> None:
        self._spare_time = spare_time
        self._meta_leader = meta_leader
        self._meta = meta_leader.meta
        self._now_ms = now_ms

    async def CreateToken(
        self, request: pb.CreateTokenRequest, context: Any
    ) -> pb.CreateTokenResponse:
        """See admin_service.proto."""
        token_id, secret, digest = make_token()
        wanted = parse_token(request, token_id, digest, self._now_ms())
        note(scopes=[described(scope) for scope in wanted.scopes])
        leader_response = await self._meta_leader.forward(request, pb.CreateTokenResponse)
        if leader_response is not None:
            # The leader has drawn its own id and secret, and notes nothing in the audit log for a
            # forwarded call.
            note(token_id=leader_response.token.token_id)
            return leader_response
        stored = await self._meta.put_token(wanted)
        note(token_id=token_id)
        # The forwarding node then waits until it has the token, so that it knows it at the client's
        # next call.
        self._meta_leader.report_applied(context)
        return pb.CreateTokenResponse(token=token_proto(stored), secret=secret)

    async def CreatePortalLink(
        self, request: CreatePortalLinkRequest, context: Any
    ) -> CreatePortalLinkResponse:
        """See admin_service.proto."""
        checked_ttl_ms(request, self._now_ms())
        # This node does not require tokens, so the link gets none.
        if current().permissions is None:
            return CreatePortalLinkResponse(
                url=url_of(request, ""),
                warnings=[NO_TOKENS, *warnings_of(request, self._meta.directory)],
            )
        sources = key_sources_of(request, self._meta.directory)
        return await self._create_link(request, current().credential, sources, context)

    async def CreatePortalLinkHere(
        self, request: CreatePortalLinkRequest, local: LocalShards
    ) -> CreatePortalLinkResponse:
        """Stores the link, as the meta group's leader."""
        sources = [unquote(name) for name in local.metadata.get(KEY_SOURCES, "").split()]
        for source in sources:
            check_name(KEY_SOURCES, source)
        return await self._create_link(
            request, local.metadata.get(MAKER, ""), sources, local.context
        )

    async def _create_link(
        self, request: CreatePortalLinkRequest, maker: str, sources: list[str], context: Any
    ) -> CreatePortalLinkResponse:
        """Creates a portal link, or has the meta group's leader do so."""
        now = self._now_ms()
        ttl_ms = checked_ttl_ms(request, now)
        token_id, secret, digest = make_token()
        link = Link(
            token_id,
            digest,
            request.tenant,
            tuple(dict.fromkeys(request.destinations)),
            request.read_only,
            now + ttl_ms,
            maker,
        )
        if sources:
            link = LinkV2(**asdict(link), sources=tuple(sources))
            note(write_keys_for=sources)
        if request.sources:
            link = LinkV3(**asdict(link), sources_max=sources_max_of(request))
            note(sources_max=link.sources_max)
        note(scopes=[described(scope) for scope in link.scopes])
        # A link must not outlast the caller's token. Another node does not know when that ends, so
        # a forwarded request carries the time that was worked out here. (`MetaLeader.link` is the
        # connection to that node.)
        if await self._meta_leader.link() is not None:
            request.ttl.FromMilliseconds(ttl_ms)
        response = await self._meta_leader.forward(
            request,
            CreatePortalLinkResponse,
            metadata=((MAKER, maker), (KEY_SOURCES, " ".join(map(quote, sources)))),
        )
        if response is None:
            await self._meta.put_link(link)
            # The forwarding node then waits until it has the link, so that it knows it when the
            # page opens.
            self._meta_leader.report_applied(context)
            response = CreatePortalLinkResponse(
                url=url_of(request, secret),
                token_id=token_id,
                warnings=warnings_of(request, self._meta.directory),
            )
            response.expire_time.FromMilliseconds(link.expires_ms)
        note(token_id=response.token_id)
        return response

    async def ListTokens(
        self, request: pb.ListTokensRequest, context: Any
    ) -> pb.ListTokensResponse:
        """See admin_service.proto. The meta group's leader responds, as this node may not have
        heard of a token yet."""
        size = page_size(request.page_size)
        after = token_name(request.page_token)
        # As after a change, this node catches up first, so that it accepts the tokens that it has
        # listed.
        leader_response = await self._meta_leader.forward(request, pb.ListTokensResponse)
        if leader_response is not None:
            return leader_response
        self._meta_leader.report_applied(context)
        directory = self._meta.directory
        start = bisect_right(directory.token_ids, after)
        stored = [
            directory.tokens[token_id] for token_id in directory.token_ids[start : start + size + 1]
        ]
        page, more = await take_page(self._spare_time, stored, size, token_proto)
        return pb.ListTokensResponse(
            tokens=page, next_page_token=token(page[-1].token_id.encode()) if more else ""
        )

    async def RevokeToken(
        self, request: pb.RevokeTokenRequest, context: Any
    ) -> pb.RevokeTokenResponse:
        """See admin_service.proto."""
        check_name("token_id", request.token_id)
        await self._meta_leader.revoke(request.token_id)
        # The forwarding node then waits until it has the change. Otherwise it could accept the
        # token after confirming its end.
        self._meta_leader.report_applied(context)
        return pb.RevokeTokenResponse()

    async def GetCaller(self, request: pb.GetCallerRequest, context: Any) -> pb.GetCallerResponse:
        """See admin_service.proto.

        The web server depends on this (`web.guards.tokens`). From the scopes, enforced or not, it
        learns for which destination and tenant a token's events are. It also learns here whether
        the token has a rate limit, and chooses the process that enforces it by the caller's name.
        """
        caller = current()
        permissions, link = caller.permissions, caller.link
        response = pb.GetCallerResponse(
            name=caller.name,
            scopes=map(_scope_proto, permissions.scopes if permissions else ()),
            messages_per_second=caller.limits.messages_per_second,
            link_tenant=link.tenant if link else "",
            link_customer=link.customer if isinstance(link, LinkV3) else "",
            write_key_tenant=caller.write_key_tenant,
            offered_only=permissions is not None and permissions.offer is not None,
            feature_level=self._meta.directory.level,
        )
        if (
            permissions is None
            and (sent := stored_token_in(context.invocation_metadata(), self._meta.directory))
            is not None
        ):
            # Tokens are not required here, but the caller has sent one. Show what it would allow.
            response.unenforced_scopes.extend(map(_scope_proto, sent.scopes))
            if isinstance(sent, WriteKey) and not sent.has_expired(self._now_ms()):
                response.write_key_tenant = sent.tenant
        if caller.expires:
            response.expire_time.FromMilliseconds(round(min(caller.expires * 1000, TIME_MS_MAX)))
        return response


def parse_token(request: pb.CreateTokenRequest, token_id: str, digest: bytes, now: int) -> Token:
    """Returns the token that a request asks for. Raises RequestError."""
    check_name("name", request.name, empty=True)
    check_some("scopes", len(request.scopes), SCOPES_MAX)

    scopes = []
    for i, scope in enumerate(request.scopes):
        if not pb.TOKEN_ACTION_PRODUCE <= scope.action <= pb.TOKEN_ACTION_ISSUE:
            raise RequestError(
                f"scopes[{i}].action",
                f"{scope.action} is not one of PRODUCE, LEASE, ADMIN, READ, MANAGE, RESEND, ISSUE",
            )
        check_name(f"scopes[{i}].destinations", scope.destinations, empty=True)
        check_name(f"scopes[{i}].tenants", scope.tenants, empty=True)
        # Stored actions count from 0, in the order of the protocol's enum.
        action = scope.action - pb.TOKEN_ACTION_PRODUCE
        tenants = scope.tenants if scope.HasField("tenants") else ANY
        if action == LEASE and tenants != ANY:
            raise RequestError(
                f"scopes[{i}].tenants",
                "is set in a lease scope: a consumer gets messages of all tenants of a "
                "destination; leave it unset",
            )
        scopes.append(Scope(action, scope.destinations or ANY, tenants))

    expires = (
        now + duration_ms("ttl", request.ttl, TTL_MS_MIN, TTL_MS_MAX)
        if request.HasField("ttl")
        else 0
    )
    limits = request.limits
    # `Token` checks its bounds only when it is decoded. A higher limit would be committed, and be a
    # corrupt entry for every replica of the meta group.
    for field, most in LIMITS_MAX.items():
        count(f"limits.{field}", getattr(limits, field), most)
    return Token(
        token_id,
        0,
        request.name,
        digest,
        tuple(scopes),
        now,
        expires,
        limits.streams_max,
        limits.messages_per_second,
        limits.bytes_in_flight_max,
    )


def token_proto(stored: Token) -> pb.Token:
    """Returns a token as clients see it."""
    message = pb.Token(
        token_id=stored.token_id,
        name=stored.name,
        limits=pb.TokenLimits(
            streams_max=stored.streams_max,
            messages_per_second=stored.messages_per_second,
            bytes_in_flight_max=stored.bytes_in_flight_max,
        ),
    )
    message.scopes.extend(map(_scope_proto, stored.scopes))
    message.create_time.FromMilliseconds(stored.created_ms)
    if stored.expires_ms:
        message.expire_time.FromMilliseconds(stored.expires_ms)
    return message


def _scope_proto(scope: Scope) -> pb.TokenScope:
    action = pb.TokenAction.ValueType(scope.action + pb.TOKEN_ACTION_PRODUCE)
    return pb.TokenScope(
        action=action,
        destinations=ANY if scope.destinations == OFFERED else scope.destinations,
        tenants=scope.tenants,
    )
