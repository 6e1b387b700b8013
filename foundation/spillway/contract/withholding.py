"""Decides which archived events an operator lets through to a warehouse or to a replay. Pure.

Routes decide that for live events: an internal route leads to no customer, and a target's filter
keeps events from it. The archive has the events of all routes and all filters, so whatever reads it
for a customer has to ask the routes again. They count as they are now.

An operator runs Spillway, and customers are the tenants who connect their own tools. A route copies
the events that are sent to its name, its source, to its targets. A customer can connect a target by
subscribing to it, or by giving it a URL of its own.

Routes can lead to other routes, so they form a graph. `RoutePaths` searches it for a path on which
an event passes all filters.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from spillway.contract.filters import PASSES, FilterError, refusal_of
from spillway.contract.limits import NOTIFICATIONS
from spillway.v1.counts_pb2 import (
    DROP_REASON_FILTER,
    DROP_REASON_FILTER_ERROR,
    DropReason,
)

# The only `http.warehouse_filter` that lifts the filters of routes. Any other adds to them.
ALL_EVENTS = "true"
_NOTIFICATION_HEADERS = frozenset(("event-type", "event-tenant"))

type Reason = DropReason.ValueType


class Target(NamedTuple):
    """A target of a route."""

    destination: str  # or the source of another route
    filter: str = ""
    by_subscription: bool = False


Routes = Mapping[str, Sequence[Target]]  # by source


class Event(Protocol):
    """What filters can read of an event, and the route that it was sent to, if that is known."""

    tenant: str
    key: str
    id: str
    headers: dict[str, str]
    route: str


def is_notification(event: Event) -> bool:
    """Returns whether an event is a notification that the nodes themselves have sent. Its tenant is
    then the name of a destination. Older events have no route, and are recognized by their
    headers."""
    if event.route:
        return event.route == NOTIFICATIONS
    return not event.key and event.headers.keys() >= _NOTIFICATION_HEADERS


def refusal_by(expression: str, event: Event) -> Reason:
    """Returns why a target's filter keeps an event from it, or PASSES."""
    try:
        return refusal_of((expression,), event.headers, event.tenant, event.key, event.id)
    except FilterError:
        return DROP_REASON_FILTER_ERROR


class RoutePaths:
    """The paths from routes to certain targets, which are called goals."""

    def __init__(self, routes: Routes, is_goal: Callable[[Target], bool]) -> None:
        self._is_goal = is_goal
        self.sources = _leading_to(routes, is_goal, is_open=lambda target: True)
        """The routes that lead to a goal."""
        self._unfiltered = _leading_to(routes, is_goal, is_open=lambda target: not target.filter)
        self._routes = {
            source: [
                step for step in routes[source] if is_goal(step) or step.destination in self.sources
            ]
            for source in self.sources
        }

    def refusal(self, sources: Collection[str], event: Event) -> Reason:
        """Returns why an event reaches no goal from any of some routes, or PASSES."""
        if not self._unfiltered.isdisjoint(sources):
            return PASSES
        reason = DROP_REASON_FILTER
        to_visit = [source for source in sources if source in self.sources]
        for source in to_visit:  # It grows meanwhile.
            for target in self._routes[source]:
                if refusal := refusal_by(target.filter, event):
                    reason = max(reason, refusal)  # as on a route, an error is the reason to report
                elif self._is_goal(target):
                    return PASSES
                elif target.destination not in to_visit:
                    to_visit.append(target.destination)
        return reason


def _leading_to(
    routes: Routes, is_goal: Callable[[Target], bool], is_open: Callable[[Target], bool]
) -> set[str]:
    """Returns the routes that lead to a goal through open targets."""
    found, above = [], dict[str, list[str]]()
    for source, targets in routes.items():
        for target in filter(is_open, targets):
            if is_goal(target):
                found.append(source)
            else:
                above.setdefault(target.destination, []).append(source)
    for source in found:  # It grows meanwhile.
        found += above.pop(source, ())
    return set(found)


class Withholding:
    """Knows what the routes of one archive keep from customers."""

    def __init__(self, routes: Routes, archive: str, url_per_tenant: Collection[str]) -> None:
        """`archive` is the archived destination. `url_per_tenant` has the destinations at which
        each tenant has its own URL."""
        self.routes, self.archive = routes, archive
        self.archived = RoutePaths(routes, lambda target: target.destination == archive).sources
        """The routes that lead to the archive."""
        inner = {target.destination for targets in routes.values() for target in targets}
        self.entries = self.archived - inner - {NOTIFICATIONS}
        """The archived routes that no other route leads to. An event whose route is unknown may
        have come in by any of these."""
        self._to_customers = RoutePaths(
            routes, lambda target: target.by_subscription or target.destination in url_per_tenant
        )

    def leads_to_customers(self, route: str) -> bool:
        """Returns whether a route leads to a target that customers can connect."""
        return route in self._to_customers.sources

    def is_internal(self, route: str) -> bool:
        """Returns whether nothing says that a route is for customers: it leads to no target that
        they can connect, and is not the only archived one. That includes a deleted route, or its
        deletion would give its whole history to customers. An empty name is no route."""
        return bool(route) and not self.leads_to_customers(route) and self.entries != {route}

    def customers_routes(self) -> list[str]:
        """Returns the archived routes at which events come in, except the internal ones, sorted."""
        return sorted(route for route in self.entries if not self.is_internal(route))

    def refusal(self, event: Event) -> Reason:
        """Returns why filters keep an event from all targets that customers can connect, or
        PASSES."""
        return self.refusal_on(self._to_customers, event) or PASSES

    def refusal_on(self, paths: RoutePaths, event: Event) -> Reason | None:
        """Returns why filters keep an event from the goals of `paths`, or PASSES. Returns None if
        its route does not lead there. If its route is unknown or deleted, the filters of any
        archived route may let it pass."""
        sources = (event.route,) if event.route in self.routes else self.entries
        return None if paths.sources.isdisjoint(sources) else paths.refusal(sources, event)


class WarehouseFeed:
    """Decides which archived events a warehouse gets. It applies the settings
    `http.warehouse_routes` and `http.warehouse_filter`. By default, the warehouse gets what
    customers may get."""

    def __init__(
        self,
        withholding: Withholding,
        routes: Collection[str],
        expression: str,
        write_keys: Collection[str],
    ) -> None:
        """`write_keys` has the routes and destinations for which the tenant has a write key."""
        self._write_keys = frozenset(write_keys)
        self._withholding, self._listed, self._expression = withholding, routes, expression
        # The warehouse is like a further target of each listed route. No destination has this name.
        warehouse = Target("")
        self._paths = RoutePaths(
            {
                source: [*targets, warehouse] if source in routes else targets
                for source, targets in (withholding.routes.items() if routes else ())
            },
            lambda target: target is warehouse,
        )

    def is_internal(self, route: str) -> bool:
        """Returns whether the warehouse leaves out a route because it is internal. That applies
        only if no routes are listed, and the tenant does not send there itself."""
        if self._listed or not route or route in self._write_keys:
            return False
        if self._write_keys:  # Its events come in elsewhere, so being the only route says nothing.
            return not self._withholding.leads_to_customers(route)
        return self._withholding.is_internal(route)

    def has_open_route(self) -> bool:
        """Returns whether any archived route is not internal."""
        return not all(map(self.is_internal, self._withholding.archived))

    def route_for(self, stored: str) -> str | None:
        """Returns the one route whose events a tenant's tables take, if no routes are listed.
        `stored` is the route that they have taken so far, if any.

        It is empty if the tenant's events go straight to the archive. It is None if the operator
        has to choose, because a guess could give the customer events that it must not see.
        """
        if stored:
            return None if self.is_internal(stored) else stored
        withholding = self._withholding
        candidates = [*self._write_keys & withholding.archived] or [
            route for route in withholding.entries if not self.is_internal(route)
        ]
        if len(candidates) == 1:
            return candidates[0]
        sends_straight = not withholding.entries or withholding.archive in self._write_keys
        return "" if sends_straight and not candidates else None

    def refusal(self, event: Event) -> Reason:
        """Returns why the warehouse does not get an event, or PASSES. Ask `is_internal` first."""
        is_listed = not self._listed or (event.route or self._withholding.archive) in self._listed
        if not is_listed and (refusal := self._paths.refusal((event.route,), event)):
            return refusal
        if self._expression == ALL_EVENTS:
            return PASSES
        if refusal := self._withholding.refusal(event):
            return refusal
        return refusal_by(self._expression, event) if self._expression else PASSES


class ReplayFeed:
    """Gives a replay to a destination what the routes would give that destination."""

    def __init__(self, withholding: Withholding, destination: str, *, to_customers: bool) -> None:
        """`to_customers` says that customers can connect the destination."""
        self._withholding, self._to_customers = withholding, to_customers
        self._paths = RoutePaths(
            withholding.routes, lambda target: target.destination == destination
        )

    def refusal(self, event: Event) -> Reason:
        """Returns why the destination does not get an event, or PASSES."""
        if self._to_customers and is_notification(event):
            return DROP_REASON_FILTER
        if self._to_customers and self._withholding.is_internal(event.route):
            return DROP_REASON_FILTER
        if (refusal := self._withholding.refusal_on(self._paths, event)) is not None:
            return refusal
        # The event's route does not lead there, as when a new destination is filled with history.
        return self._withholding.refusal(event) if self._to_customers else PASSES
