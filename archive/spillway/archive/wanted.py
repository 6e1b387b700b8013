"""Decides which archived events a destination gets, as a route does for live ones: by their opt-outs, and the tenant's subscription."""
from __future__ import annotations

from collections.abc import Sequence

from spillway.archive.events import Event
from spillway.client import Destination, Route
from spillway.client.admin.admin import Admin
from spillway.contract import opt_outs
from spillway.contract.event_names import filter_of
from spillway.contract.filters import passes


class Wanted:
    """Judges events for one destination."""

    def __init__(self, destination: Destination, filters: Sequence[str]) -> None:
        """An event must pass one of the `filters`, if there are any."""
        policy, http = destination.policy, destination.http
        query = http.mapping.query if http and http.mapping else ""
        self._tool = opt_outs.tool_of(destination.name, policy.segment_names, policy.consent_categories, policy.segment_all,
                                      http is not None, opt_outs.WAREHOUSE_QUERY in query)
        self._filters = filters

    def opts_out(self, event: Event) -> bool:
        """Returns whether an event refuses the destination."""
        payload = event.content
        return opt_outs.may_opt_out(payload) and (said := opt_outs.read(payload)) is not None and said.refuses(self._tool)

    def passes(self, event: Event) -> bool:
        """Returns whether the subscription takes an event."""
        return not self._filters or passes(self._filters, event.headers, event.tenant, event.key, event.id, event.content)


async def subscribed_filters(admin: Admin, routes: Sequence[Route], archived: str, target: str, tenant: str) -> list[str]:
    """Returns the filters of a tenant's subscriptions to a target, such as `hooks#2`; none if one of them takes everything. Of the
    `routes` that offer it, those count that also lead to the `archived` destination, or else all."""
    feeding = [route for route in routes if any(one.destination == archived for one in route.targets)]
    filters = []
    for route in feeding or routes:
        settings = await admin.get_tenant(route.source, tenant)
        if settings is not None and target in settings.subscriptions:
            filters.append(filter_of(settings.subscriptions[target].events, settings.subscriptions[target].filter))
    return filters if all(filters) else []
