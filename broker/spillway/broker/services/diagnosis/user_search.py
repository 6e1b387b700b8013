"""Serves AdminService.SearchUser: finds a user's undelivered messages, or the tenants that have the
user.

It is a search of `search` without a message id. So both calls share their reader, their paging,
their limits on time, and their checks of what the caller may see.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from spillway.broker.core.access import ANY, READ, Permissions
from spillway.broker.core.queue_names import encode_destination
from spillway.broker.errors import RequestError
from spillway.broker.services.auth.access import denied, require_somewhere
from spillway.broker.services.diagnosis.search import MessageIdSearch, Page
from spillway.broker.services.diagnosis.search_token import cursor_of
from spillway.broker.services.diagnosis.unfound_events import verdict_on_user
from spillway.broker.services.rpc.fields import check_name, check_size
from spillway.broker.services.rpc.principal import current
from spillway.contract.endpoints import owner_of
from spillway.contract.limits import SEARCHED_TENANTS_MAX
from spillway.v1 import admin_service_pb2 as pb

# A copy that has left its queue since the sweep is in the delivery log instead.
_UNDELIVERED = (
    pb.MESSAGE_FATE_WAITING,
    pb.MESSAGE_FATE_LEASED,
    pb.MESSAGE_FATE_DEAD_LETTER,
    pb.MESSAGE_FATE_COPYING,
)
# Returns how far each of a tenant's warehouses is loaded, if the permissions cover it.
LoadedWarehouses = Callable[[str, Permissions | None], Awaitable[list[pb.LoadedWarehouse]]]


class UserSearch:
    """Serves `SearchUser`."""

    def __init__(self, search: MessageIdSearch, loaded_warehouses: LoadedWarehouses) -> None:
        self._search = search
        self._loaded_warehouses = loaded_warehouses

    async def SearchUser(
        self, request: pb.SearchUserRequest, context: Any
    ) -> pb.SearchUserResponse:
        """See admin_service.proto."""
        _check(request)
        tenant = request.tenant if request.HasField("tenant") else None
        asked = pb.SearchMessagesRequest(
            tenant=tenant, key=request.key, page_token=request.page_token
        )
        cursor = cursor_of(request.page_token, self._search.shards.count)
        page = Page(self._search, asked, cursor, list(request.among_tenants))
        response = pb.SearchUserResponse()

        await page.sweep()
        if tenant is None:
            policy = self._search.context.policy
            owners = {
                owner_of(policy(encode_destination(copy.destination)), copy.tenant)
                for copy in cursor.copies
            }
            response.tenants.extend(sorted(owners))
            cursor.copies.clear()
        found = await page.finish()
        response.messages.extend(copy for copy in found.messages if copy.fate in _UNDELIVERED)
        response.next_page_token = found.next_page_token
        response.shards_missing.extend(found.shards_missing)
        response.truncated = page.truncated
        if tenant is not None and not request.page_token:
            response.warehouses.extend(await self._loaded_warehouses(tenant, current().permissions))
            if (verdict := await verdict_on_user(asked, self._search.get_erasures)) is not None:
                response.verdict.CopyFrom(verdict)
        return response


def _check(request: pb.SearchUserRequest) -> None:
    """Raises RequestError or PermissionDenied."""
    check_name("key", request.key)
    check_name("tenant", request.tenant, empty=True)
    check_size("among_tenants", len(request.among_tenants), SEARCHED_TENANTS_MAX, "names")
    for i, name in enumerate(request.among_tenants):
        check_name(f"among_tenants[{i}]", name, empty=True)
    if request.HasField("tenant") and request.among_tenants:
        raise RequestError("among_tenants", "cannot be combined with tenant; choose one")

    caller = current()
    if (permissions := caller.permissions) is None or permissions.everything[READ]:
        return
    named = [request.tenant] if request.HasField("tenant") else request.among_tenants
    # A search of all tenants reads everybody's rows, and its page tokens name them.
    if not named:
        raise denied(caller, "read or admin", ANY, ANY)
    for name in named:
        require_somewhere(READ, name)
