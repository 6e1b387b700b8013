"""Decides who may call on the clients' port, and what they may do there, by the table in `rules`.

Only the destinations and tenants of records and leases are checked elsewhere, with the same
permissions (`Principal.permissions`): `services/traffic` does so where it parses requests.

Two guards, which are wrappers around each gRPC handler, do it. `AuthenticationGuard` comes first
and does not read the request. `AuthorizationGuard` sees the parsed request. Calls between nodes
need neither: the first node has checked the caller, and the peers' port takes nodes only.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import grpc
from google.protobuf.message import Message
from spillway.broker.core.access import ADMIN, ANY, MANAGE, PRODUCE, READ, RESEND, Permissions
from spillway.broker.errors import (
    PermissionDenied,
    RequestError,
    TooMuch,
    Unauthenticated,
    Unavailable,
)
from spillway.broker.services.auth.audit import Audit, asked, gather, target_of
from spillway.broker.services.auth.customer_limits import (
    CALLS,
    CHANGES,
    LINKS,
    RESENDING,
    RESENDS,
    SCANS,
    cost_of_call,
    cost_of_change,
    is_paced,
    manages_as_customer,
    resends_as_customer,
)
from spillway.broker.services.auth.hidden_baggage import hiding_baggage
from spillway.broker.services.auth.quotas import Quotas, enter_quota
from spillway.broker.services.auth.rules import SERVICES, Rule, rule_of
from spillway.broker.services.rpc.intercept import intercept
from spillway.broker.services.rpc.principal import Authenticator, Principal, current, enter
from spillway.broker.services.rpc.redaction import ClientContext
from spillway.broker.services.rpc.status import abort
from spillway.broker.services.rpc.unhurried import UNHURRIED
from spillway.broker.services.rpc.visible_tenants import for_own_tenants, names_tenant
from spillway.contract.limits import NAME_BYTES_MAX

HEALTH = "/grpc.health.v1.Health/"  # needs no token
UNVERIFIED: ContextVar[str] = ContextVar("spillway_unverified", default="")
"""Is usually empty. `freshness_check` sets it to a reason if this process's directory is so old
that the caller's token may have been revoked. Such a call gets no secrets, and a portal link gets
nothing."""
# What errors call the scopes that allow an action.
_NEEDED = {ADMIN: "admin", READ: "read or admin", MANAGE: "manage", RESEND: "resend or admin"}


def visible(destination: str, action: int = READ, tenant: str = ANY) -> bool:
    """Returns whether the caller may read a destination or a route's source, or do something else
    there. Without a `tenant`, it must be allowed for all tenants.

    Handlers filter what they find by this. `check` lets their calls in with any one scope, and the
    leaders that they ask check no scopes.
    """
    permissions = restricted(action)
    return permissions is None or permissions.allows(action, destination, tenant)


def require_somewhere(action: int, tenant: str) -> None:
    """Raises PermissionDenied unless the caller may do something with a tenant at some
    destination."""
    if (permissions := restricted(action)) and not permissions.somewhere(action, tenant):
        raise PermissionDenied(
            f"{current().name} has no {_NEEDED[action]} scope for tenant {tenant[:300]!r}"
        )


def restricted(action: int) -> Permissions | None:
    """Returns the permissions to check the caller's requests with; None if it may do this
    everywhere.

    So handlers take None for an unrestricted caller, and skip their own checks.
    """
    permissions = current().permissions
    return None if permissions is None or permissions.everything[action] else permissions


@dataclass(slots=True, eq=False)
class _Session:
    """A client's open stream, with the task that serves it."""

    principal: Principal
    task: asyncio.Task[Any]
    why: str = ""  # the reason for which it was ended
    timer: asyncio.TimerHandle | None = None

    def end(self, why: str) -> None:
        """Ends the stream of a caller who is no longer allowed in."""
        if not self.why:
            self.why = why
            self.task.cancel()


class Sessions:
    """Keeps the open streams of clients, and ends those whose token is no longer valid."""

    def __init__(self, authenticator: Authenticator, wall: Callable[[], float]) -> None:
        self._authenticator = authenticator
        # Returns the time in seconds since 1970.
        self._wall = wall
        self._open: set[_Session] = set()

    def open(self, principal: Principal) -> _Session:
        """Adds a stream, which the current task serves. It ends when the caller's token expires."""
        task = asyncio.current_task()
        assert task is not None
        session = _Session(principal, task)
        self._open.add(session)
        if principal.expires:
            self._end_at(session, principal.expires)
        return session

    def _end_at(self, session: _Session, expires: float) -> None:
        if session.timer is not None:
            session.timer.cancel()
        session.timer = asyncio.get_running_loop().call_later(
            max(0.0, expires - self._wall()), session.end, "the token has expired"
        )

    def close(self, session: _Session) -> None:
        """Removes a stream that has ended."""
        self._open.discard(session)
        if session.timer is not None:
            session.timer.cancel()

    def recheck(self) -> None:
        """Ends the streams whose tokens are no longer valid. Call it when tokens, or the keys that
        verify them, have changed.

        Call it for each change in the directory and in the files. A token is verified only when a
        call begins, so a stream would otherwise outlast the revocation of its token.
        """
        for session in list(self._open):
            if why := self._authenticator.refusal(session.principal):
                session.end(why)
            # A rotation gives a write key an expiry that it did not have when the stream began.
            elif session.principal.write_key_tenant and (
                expires := self._authenticator.stored_expiry(session.principal)
            ):
                self._end_at(session, expires)


class AuthenticationGuard:
    """Finds out who calls, refuses callers that it cannot identify, and limits how many streams
    each may open."""

    def __init__(
        self, authenticator: Authenticator, sessions: Sessions, quotas: Quotas, audit: Audit
    ) -> None:
        self._authenticator = authenticator
        self._sessions = sessions
        self._quotas = quotas
        # The calls in progress of identified callers, by connection. `rpc.idle_connections` spares
        # those connections.
        self.calling: Counter[str] = Counter()
        self._audit = audit

    def guarded(self, handler: Any, method: str) -> Any:
        """Returns the handler for all calls of a method."""
        if method.startswith(HEALTH):
            return handler
        is_lasting = (
            handler.request_streaming or handler.response_streaming or rule_of(method).lasts
        )

        @asynccontextmanager
        async def guard(request: Any, context: Any) -> AsyncIterator[Any]:
            try:
                principal = await self._authenticator.identify(context)
            except Unauthenticated as error:
                self._audit.refused("unknown", context, method, "", "UNAUTHENTICATED", str(error))
                await abort(context, error)
            except Unavailable as error:
                await abort(context, error)
            # All later checks get the caller from `current()`. Its default is `principal.TRUSTED`,
            # so without this line every client would be allowed everything.
            enter(principal)
            connection = context.peer()
            if not is_lasting:
                self.calling[connection] += 1
                try:
                    yield context
                finally:
                    self._ended(connection)
                return

            try:
                quota = self._quotas.open(connection, principal, method)
            except TooMuch as error:
                self._audit.refused(
                    principal.name, context, method, "", "RESOURCE_EXHAUSTED", str(error)
                )
                await abort(context, error)
            # Produce streams, Send and replays get this from `current_quota()`. If they find none,
            # they apply no limit of the token or connection on records or bytes.
            enter_quota(quota)

            session = self._sessions.open(principal)
            self.calling[connection] += 1
            try:
                yield context
            except asyncio.CancelledError:
                # If `_Session.end` has cancelled the task, the client gets a status that says why.
                # Any other cancellation must go on.
                if not session.why:
                    raise
                session.task.uncancel()
                self._audit.refused(
                    principal.name, context, method, "", "UNAUTHENTICATED", session.why
                )
                await abort(context, Unauthenticated(session.why))
            finally:
                self._ended(connection)
                self._sessions.close(session)
                # Nothing else frees the stream's place in its accounts. The caller would reach its
                # limit on streams with calls that have long ended.
                if quota is not None:
                    quota.end()

        return intercept(handler, guard)

    def _ended(self, connection: str) -> None:
        self.calling[connection] -= 1
        if not self.calling[connection]:
            del self.calling[connection]


class AuthorizationGuard:
    """Refuses what the caller's permissions do not allow, and keeps the audit log."""

    def __init__(self, quotas: Quotas, audit: Audit) -> None:
        self._quotas = quotas
        self._audit = audit

    def guarded(self, handler: Any, method: str) -> Any:
        """Returns the handler for all calls of a method."""
        if not method.startswith(SERVICES):
            return handler
        rule = rule_of(method)
        if rule.traffic and not handler.request_streaming:
            return self._single(handler, method)
        audited = not rule.reads and not rule.traffic
        # `check` lets a token for some tenants ask for such a list without naming a tenant. The
        # handlers leave other tenants out, and this wrapper removes any that an older leader has
        # sent.
        if rule.by_tenant:
            handler = for_own_tenants(handler, rule.action or ADMIN)
        if not rule.traffic:
            handler = hiding_baggage(handler, method)

        @asynccontextmanager
        async def guard(request: Any, context: Any) -> AsyncIterator[Any]:
            target = target_of(request) if audited or rule.secrets else ""
            # The handler adds to these facts what the audit log is to say about the call.
            facts = {} if rule.traffic else gather()
            result = "OK"
            begun = False
            try:
                async with AsyncExitStack() as slots:
                    try:
                        await self._admit(method, request, slots)
                    except (PermissionDenied, RequestError, TooMuch) as error:
                        await abort(context, error)
                    if UNVERIFIED.get() and current().link is not None:
                        await abort(context, Unavailable(UNVERIFIED.get()))
                    begun = True
                    # This context removes from errors the names that the caller's token does not
                    # cover, such as other customers' destinations; see `rpc.redaction`.
                    yield ClientContext(context)
                    # A handler that only reads notes facts just if it returns secrets or payloads.
                    # Those must not go to a token that may be revoked, so the finished response is
                    # dropped.
                    if UNVERIFIED.get() and facts and not audited:
                        facts.clear()
                        await abort(context, Unavailable(UNVERIFIED.get()))
            except asyncio.CancelledError:
                result = "CANCELLED"
                raise
            except BaseException:
                result = _code(context)
                raise
            finally:
                # A caller can cause any number of refusals. So they are counted, and do not get a
                # line each.
                if result == "PERMISSION_DENIED" or (audited and not begun):
                    self._audit.refused(
                        current().name, context, method, target, result, context.details() or ""
                    )
                elif audited:
                    self._audit.done(
                        current().name, context, method, target, result, asked(request) | facts
                    )
                elif facts:
                    self._audit.read(current().name, context, method, target, facts)

        return intercept(handler, guard)

    async def _admit(self, method: str, request: Any, slots: AsyncExitStack) -> None:
        """Checks the caller's permission, and waits until its limits allow the call.

        The places that the call takes under those limits are freed when `slots` closes. Raises
        PermissionDenied, RequestError, TooMuch.
        """
        rule = rule_of(method)
        caller = current()
        permissions = caller.permissions
        await self._wait_for_rate(rule, request)
        if rule.action == MANAGE and permissions is not None and manages_as_customer(permissions):
            # This comes before `check`, which takes time for each tenant in the request.
            # `cost_of_change` refuses a request with too many.
            await slots.enter_async_context(
                self._quotas.call_slot(caller, CHANGES, cost_of_change(request))
            )
        check(method, request, caller)
        # One token makes the links of all tenants. The limit is the tenant's, so that none can use
        # up the rate of the others.
        if method.endswith("/CreatePortalLink"):
            await slots.enter_async_context(
                self._quotas.call_slot(
                    Principal(f"tenant {request.tenant[:NAME_BYTES_MAX]!r}"), LINKS
                )
            )
        if rule.action == RESEND and permissions is not None and hasattr(request, "destination"):
            await self._admit_resend(method, request, permissions, slots)
        dry_run = not rule.reads and not rule.traffic and getattr(request, "validate_only", False)
        if (rule.scans or dry_run) and restricted(ADMIN) is not None:
            await slots.enter_async_context(self._quotas.call_slot(caller, SCANS))

    async def _admit_resend(
        self, method: str, request: Any, permissions: Permissions, slots: AsyncExitStack
    ) -> None:
        """Applies a customer's limits to a call that shows messages or has them sent.

        An admin of one tenant is limited only in SendTestEvent, which is newer than the other
        calls.
        """
        is_test_event = method.endswith("/SendTestEvent")
        if permissions.allows(RESEND, request.destination) or not (
            is_test_event or resends_as_customer(permissions, request)
        ):
            return
        # `ShardLeaders.page` reads this, here and at the leaders that the call reaches. It then
        # gives the call's scans only a small share of a busy process, so that they do not slow down
        # the deliveries of others.
        UNHURRIED.set(True)
        if not rule_of(method).scans:
            await slots.enter_async_context(self._quotas.call_slot(current(), CHANGES, RESENDING))
            if not is_test_event:
                await slots.enter_async_context(self._quotas.call_slot(current(), RESENDS))

    async def _wait_for_rate(self, rule: Rule, request: Any) -> None:
        """Waits until a customer's token may make one more call, even one that will be refused.
        Raises TooMuch."""
        caller = current()
        if caller.permissions is not None and is_paced(caller.permissions, rule):
            size = request.ByteSize() if isinstance(request, Message) else 0  # else a stream
            async with self._quotas.call_slot(
                caller, CALLS, cost_of_call(rule, request, size), size
            ):
                pass

    def _single(self, handler: Any, method: str) -> Any:
        """Returns a lighter guard for Send, Receive and Settle, which may be called once for each
        message. Only their refusals are audited."""

        async def respond(request: Any, context: Any) -> Any:
            try:
                try:
                    check(method, request, current())
                except PermissionDenied as error:
                    # The refusal counts towards the token's rate, so that it cannot be repeated at
                    # full speed.
                    with suppress(TooMuch):
                        await self._wait_for_rate(rule_of(method), request)
                    await abort(context, error)
                return await handler.unary_unary(request, ClientContext(context))
            except Exception:
                if _code(context) == "PERMISSION_DENIED":
                    self._audit.refused(
                        current().name, context, method, "", "PERMISSION_DENIED", context.details()
                    )
                raise

        return grpc.unary_unary_rpc_method_handler(
            respond, handler.request_deserializer, handler.response_serializer
        )


def check(method: str, request: Any, principal: Principal) -> None:
    """Raises PermissionDenied if a principal may not make a call. Of a stream, checks only whether
    it may be opened at all."""
    permissions, rule = principal.permissions, rule_of(method)
    if principal.link is not None and not rule.links:
        raise PermissionDenied(
            f"{principal.name} is a portal link, which is not allowed to make this call"
        )
    if permissions is None or (action := rule.action) is None:
        return
    # `services.traffic` checks the destination and tenant of each record and lease.
    if rule.traffic:
        if not permissions.allows_anywhere(action):
            raise PermissionDenied(
                f"{principal.name} has no {'produce' if action == PRODUCE else 'lease'} scope"
            )
        return
    if (
        method.endswith("/GetHistory")
        and not request.destinations
        and not permissions.allows_all_tenants_somewhere(READ)
    ):
        raise PermissionDenied(
            f"{principal.name} has no read or admin scope for a whole destination; name "
            "destinations and a tenant"
        )
    # These calls name no destination, and their handlers show only what the caller may see.
    # ExchangeLoginCodes without a destination is such a list, too.
    if rule.about is None or (method.endswith("/ExchangeLoginCodes") and not request.destination):
        if not permissions.allows_anywhere(action):
            raise PermissionDenied(f"{principal.name} has no {_NEEDED[action]} scope")
        # An empty response would look as if all were well.
        if method.endswith(
            "/ListDestinationStats"
        ) and not permissions.allows_all_tenants_somewhere(READ):
            raise PermissionDenied(
                f"{principal.name} has scopes for single tenants only, but counts are for whole "
                "destinations"
            )
        return
    # `for_own_tenants` removes the other tenants from the response.
    if (
        rule.by_tenant
        and permissions.touches(request.destination, action)
        and not names_tenant(request)
    ):
        return
    for destination, tenant in rule.about(request):
        # The destination's own settings are the operator's.
        needed = ADMIN if action == MANAGE and tenant == ANY else action
        if not permissions.allows(needed, destination, tenant):
            raise denied(principal, _NEEDED[needed], destination, tenant)


def denied(
    principal: Principal, action: str, destination: str, tenant: str = ANY
) -> PermissionDenied:
    """Returns the error that names the missing scope."""
    if destination == tenant == ANY and "admin" in action:
        where = "everything"
    else:
        where = f"destination {destination[:300]!r}"
        # A lease scope is always for all tenants.
        if action != "lease":
            where += " with all its tenants" if tenant == ANY else f", tenant {tenant[:300]!r}"
    return PermissionDenied(f"{principal.name} has no {action} scope for {where}")


def _code(context: Any) -> str:
    """Returns the name of a call's status, which gRPC gives as an enum or as a number."""
    code = context.code()
    for known in grpc.StatusCode:
        if code in (known, known.value[0]):
            return str(known.name)
    return "UNKNOWN"
