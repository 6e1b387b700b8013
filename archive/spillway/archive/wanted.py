"""Decides which archived events a destination gets, as a route does for live ones: by their
opt-outs, and the tenant's subscription."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

from spillway.archive.events import Event
from spillway.client import Destination, PermissionDenied, Route
from spillway.client.admin.admin import Admin
from spillway.contract import opt_outs
from spillway.contract.event_names import filter_of
from spillway.contract.filters import passes
from spillway.primitives.bounded_map import BoundedMap

TENANTS_MAX = 100_000  # whose consent categories are remembered


class Wanted:
    """Applies opt-outs and subscription filters to the events replayed to one destination."""

    def __init__(
        self,
        destination: Destination,
        filters: Sequence[str],
        categories_of: Callable[[str], Awaitable[tuple[str, ...] | None]],
    ) -> None:
        """An event must pass one of the `filters`, if there are any. `categories_of` returns the
        `own_categories` of an event's tenant."""
        policy, http = destination.policy, destination.http
        query = http.mapping.query if http and http.mapping else ""
        self._tool = opt_outs.tool_of(
            destination.name,
            policy.segment_names,
            policy.consent_categories,
            policy.segment_all,
            http is not None,
            opt_outs.WAREHOUSE_QUERY in query or bool(http and http.warehouse),
        )
        self._filters = filters
        self._categories_of = categories_of
        self._tools: BoundedMap[str, opt_outs.Tool] = BoundedMap(TENANTS_MAX)  # by tenant

    async def opts_out(self, event: Event) -> bool:
        """Returns whether an event refuses the destination."""
        payload = event.content
        if not opt_outs.may_opt_out(payload) or (said := opt_outs.read(payload)) is None:
            return False
        if not said.has_consent:
            return said.refuses(self._tool)
        if (tool := self._tools.get(event.tenant)) is None:
            own = await self._categories_of(event.tenant)
            tool = self._tools[event.tenant] = (
                self._tool if own is None else self._tool._replace(categories=own)
            )
        return said.refuses(tool)

    def passes(self, event: Event) -> bool:
        """Returns whether the subscription takes an event."""
        return not self._filters or passes(
            self._filters, event.headers, event.tenant, event.key, event.id, event.content
        )


async def own_categories(
    admin: Admin, destination: str, tenants: Sequence[str]
) -> tuple[str, ...] | None:
    """Returns the consent categories of the first of some tenants that has any; None if the
    destination's apply. Returns no categories if the token may not read them: the nodes then judge
    the consent, as they do for every event that is sent."""
    try:
        for tenant in tenants:
            if (
                settings := await admin.get_tenant(destination, tenant)
            ) is not None and settings.consent_categories:
                return settings.consent_categories
    except PermissionDenied:
        return ()
    return None


async def subscribed_filters(
    admin: Admin, routes: Sequence[Route], archived: str, target: str, tenant: str
) -> list[str]:
    """Returns the filters of a tenant's subscriptions to a target, such as `hooks#2`; none if one
    of them takes everything. Of the `routes` that offer it, those count that also lead to the
    `archived` destination, or else all."""
    feeding = [
        route
        for route in routes
        if any(route_target.destination == archived for route_target in route.targets)
    ]
    filters = []
    for route in feeding or routes:
        settings = await admin.get_tenant(route.source, tenant)
        if (
            settings is not None
            and (subscription := settings.subscriptions.get(target)) is not None
        ):
            filters.append(
                filter_of(subscription.events, subscription.filter, subscription.event_patterns)
            )
    return filters if all(filters) else []
