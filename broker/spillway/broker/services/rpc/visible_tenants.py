"""Says which tenants a list may have. Lists leave the others out while they read, before they cut
pages: otherwise a page's token, or its length, would show a customer the names and keys of its
neighbours.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any

import grpc
from spillway.broker.core.access import ANY, READ, Pattern
from spillway.broker.core.queue_names import (
    QueueName,
    Subject,
    destination_of,
    end_of,
    join_subject,
    tenant_of,
)
from spillway.broker.services.rpc.principal import current
from spillway.v1.admin_service_pb2 import Gate

# A process passes the caller's patterns on to the shards' leaders under this key of the metadata.
METADATA = "spillway-tenants-bin"
# Stands between the patterns there. No pattern has a control character.
_PATTERN_SEPARATOR = "\0"


class VisibleTenants:
    """The patterns of the tenants that a caller may see in one destination."""

    def __init__(self, patterns: Iterable[str] = (ANY,)) -> None:
        self._patterns = [Pattern(text) for text in sorted(patterns)]
        self._prefixes = sorted(pattern.prefix.encode() for pattern in self._patterns)
        self.all = any(pattern.text == ANY for pattern in self._patterns)

    def __contains__(self, tenant: str) -> bool:
        return self.all or any(pattern.covers(tenant) for pattern in self._patterns)

    def has(self, name: QueueName | Subject) -> bool:
        """Returns whether a queue or a tenant's subject may be seen."""
        return self.all or tenant_of(name).decode() in self

    def next_from(self, name: QueueName | Subject) -> bytes | None:
        """Returns where a scan goes on after a queue that the caller may not see.

        That skips the tenant's other queues, but no visible one. Returns None if no visible tenant
        can follow.
        """
        destination = destination_of(name)
        tenant = tenant_of(name)
        for prefix in self._prefixes:
            if prefix > tenant or tenant.startswith(prefix):
                next_tenant = end_of(join_subject(destination, tenant))
                return max(next_tenant, join_subject(destination, prefix))
        return None

    def shows(self, entry: Any) -> bool:
        """Returns whether an entry of a list may be seen."""
        return self.all or entry.tenant in self or _is_whole(entry)

    @property
    def metadata(self) -> tuple[tuple[str, bytes], ...]:
        """What passes the patterns on to another node.

        That node does not know the caller, and without them lists all tenants.
        """
        return (
            ()
            if self.all
            else (
                (
                    METADATA,
                    _PATTERN_SEPARATOR.join(pattern.text for pattern in self._patterns).encode(),
                ),
            )
        )


EVERY_TENANT = VisibleTenants()


def seen_by_peer(metadata: dict[str, Any]) -> VisibleTenants:
    """Returns the visible tenants from the metadata of a forwarded call. The forwarding node has
    derived them from the client's token."""
    patterns = metadata.get(METADATA)
    return (
        EVERY_TENANT
        if patterns is None
        else VisibleTenants(patterns.decode(errors="replace").split(_PATTERN_SEPARATOR))
    )


def visible_tenants_in(destination: str, action: int = READ) -> VisibleTenants:
    """Returns what the caller of a list may see."""
    permissions = current().permissions
    return (
        EVERY_TENANT
        if permissions is None or permissions.allows(action, destination)
        else VisibleTenants(permissions.tenants(action, destination))
    )


# Pages with nothing that the caller may see are skipped for this long. After that, an empty page
# goes out, with the token of the next one.
SEARCH_SECONDS = 4.0


def for_own_tenants(handler: Any, action: int) -> Any:
    """Wraps the handler of a list whose entries each name a tenant. It shows those on which
    `action` is allowed.

    `auth.access` lets such a call through if the caller may see any one tenant of the destination.
    All these lists also filter while they read, by `visible_tenants_in`, so this is a second check.
    """
    inner: Callable[[Any, Any], Awaitable[Any]] = handler.unary_unary

    async def respond(request: Any, context: Any) -> Any:
        permissions = current().permissions
        if (
            permissions is None
            or names_tenant(request)
            or permissions.allows(action, request.destination)
        ):
            return await inner(request, context)
        tenants = permissions.tenants(action, request.destination)
        if (
            len(tenants) == 1
            and "*" not in (only := next(iter(tenants)))
            and "tenant" in request.DESCRIPTOR.fields_by_name
        ):
            # The caller may see just one tenant. Asking for that one needs no second check.
            # ListGates has no such field, so breakers never skip `_cleaned` this way.
            request.tenant = only
            return await inner(request, context)
        deadline = asyncio.get_running_loop().time() + SEARCH_SECONDS
        while True:
            response = await inner(request, context)
            # The list is the response's field whose items have a tenant.
            items = next(
                getattr(response, field.name)
                for field in response.DESCRIPTOR.fields
                if field.message_type is not None and "tenant" in field.message_type.fields_by_name
            )
            visible = [
                _cleaned(item)
                for item in items
                if _is_whole(item) or permissions.allows(action, request.destination, item.tenant)
            ]
            del items[:]
            items.extend(visible)
            next_token = getattr(response, "next_page_token", "")
            if visible or not next_token or asyncio.get_running_loop().time() > deadline:
                return response
            request.page_token = next_token

    return grpc.unary_unary_rpc_method_handler(
        respond, handler.request_deserializer, handler.response_serializer
    )


def names_tenant(request: Any) -> bool:
    """Returns whether a request is about one tenant. A tenant may be named "*", so the field's
    value cannot say that.

    If so, `auth.access` checks the scope for that tenant, and `for_own_tenants` filters nothing.
    """
    field = request.DESCRIPTOR.fields_by_name.get("tenant")
    return field is not None and (not field.has_presence or request.HasField("tenant"))


def _is_whole(item: Any) -> bool:
    """Returns whether an entry is about the whole destination, and so about each of its tenants."""
    return isinstance(item, Gate) and not item.HasField("tenant")


def _cleaned(item: Any) -> Any:
    # The destination's circuit breaker stops this tenant too, so it is shown. But its reason and
    # its last failure may be about another tenant.
    if _is_whole(item):
        item.ClearField("reason")
        item.ClearField("last_failure")
    return item
