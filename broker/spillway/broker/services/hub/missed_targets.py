"""Says which of a tenant's destinations have no copy of an event that a search has found elsewhere,
and why, as far as that is known.

Nothing is stored for an event that a subscription or a route's filter leaves out. So the reason is
worked out from the event's name and time, from the routes and subscriptions as they are now, and
from when each subscription began and changed. The sentences claim no more than follows from that.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from spillway.broker.core.access import READ, Permissions
from spillway.broker.core.queue_names import decode_target, encode_destination, encode_subject
from spillway.broker.core.tenant_settings import UNSET, SubscriptionTimes
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.route_table import Conditions, RouteTable
from spillway.broker.services.hub.missed_warehouses import (
    Event,
    MissedWarehouses,
    missed_target,
)
from spillway.broker.services.rpc.fields import time_ms
from spillway.contract.endpoints import owner_of
from spillway.contract.event_names import choice_in, is_chosen, patterns_in
from spillway.contract.text import printable
from spillway.contract.trial import is_test_key
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.counts_pb2 import DROP_REASON_NOT_CHOSEN

# This many events of a page are examined. Each user with the id counts as one event, and if there
# are more, the id is being reused.
EVENTS_MAX = 4
# If an event may have come by more routes than this, nothing is said.
ROUTES_MAX = 8
# A page waits this long for a tenant's subscriptions.
READ_SECONDS = 1.0


class _Way(NamedTuple):
    """How a tenant's events get to a target."""

    conditions: Conditions
    times: SubscriptionTimes | None


class MissedTargets:
    """Adds to a page of SearchMessages the targets that did not get the event."""

    def __init__(
        self,
        context: Context,
        meta: MetaRuntime,
        settings: TenantCache,
        warehouses: MissedWarehouses,
    ) -> None:
        self._warehouses = warehouses
        self._context = context
        self._meta = meta
        self._settings = settings

    async def of(
        self,
        request: pb.SearchMessagesRequest,
        copies: Iterable[pb.FoundMessage],
        permissions: Permissions | None,
    ) -> list[pb.MissedTarget]:
        """Returns the readable targets that are missing among some copies.

        `search` passes the result on as it is, so the check of permissions here is all that hides
        the names of other targets.
        """
        events: dict[tuple[str, str], list[pb.FoundMessage]] = {}  # by tenant and key
        for copy in copies:
            # A replay or a test event is meant for one destination, so no other has missed it.
            if not copy.replayed and not is_test_key(copy.key):
                owner = owner_of(
                    self._context.policy(encode_destination(copy.destination)), copy.tenant
                )
                events.setdefault((owner, copy.key), []).append(copy)

        missed = []
        for (tenant, key), found in list(events.items())[:EVENTS_MAX]:
            # Only a message or a record of the delivery log has the event's name. An attempt does
            # not.
            name = next(
                (
                    copy.event_name
                    for copy in found
                    if copy.HasField("enqueue_time") or copy.HasField("delivery")
                ),
                None,
            )
            # What follows the tenant's name is the suffix of an additional endpoint, if any.
            reached = {(copy.destination, copy.tenant[len(tenant) :]) for copy in found}
            targets = await self._targets(tenant, reached)
            on_route = {destination for destination, _ in targets}
            event = Event(
                key, name, _accepted_by(request, found), {copy.destination for copy in found}
            )
            missed += await self._warehouses.of(tenant, event, on_route, permissions)
            async for (destination, suffix), way in self._context.spare_time.sliced(
                targets.items()
            ):
                if (destination, suffix) not in reached and (
                    permissions is None or permissions.allows(READ, destination, tenant + suffix)
                ):
                    target = _why(event, way, self._context.logs(encode_destination(destination)))
                    target.destination, target.tenant, target.key = (
                        destination,
                        tenant + suffix,
                        key,
                    )
                    missed.append(target)
        return missed

    async def without_copies(
        self, request: pb.SearchMessagesRequest, permissions: Permissions | None
    ) -> list[pb.MissedTarget]:
        """Returns the tenant's warehouses, for an event of which no copy was found."""
        directory, on_route = self._meta.directory, set[str]()
        if request.destination in directory.routes:
            routes = directory.routes_from(directory.routes[request.destination])
            on_route = {target.destination for route in routes for target in route.targets}
        event = Event(request.key, None, _accepted_by(request, ()), set())
        return await self._warehouses.of(request.tenant, event, on_route, permissions)

    async def _targets(
        self, tenant: str, reached: set[tuple[str, str]]
    ) -> dict[tuple[str, str], _Way]:
        """Returns the tenant's targets, as (destination, suffix of the endpoint), on the route that
        has reached some of them.

        A copy does not say by which route it came. If several lead there, only the targets that
        they all have are returned."""
        sources = await self._sources_of({destination for destination, _ in reached})
        common: dict[tuple[str, str], _Way] | None = None
        async for source in self._context.spare_time.sliced(
            sources if len(sources) <= ROUTES_MAX else ()
        ):
            # The route may have been deleted while the subscriptions of another route were read.
            # `RouteTable` would raise KeyError.
            if source not in self._meta.directory.routes:
                continue
            route_table = RouteTable(self._meta.directory, source, self._meta.index_of_revision())
            subjects = {
                subscribed: encode_subject(subscribed, tenant)
                for subscribed in route_table.subscribed_sources
            }
            lookup = self._settings.read(set(subjects.values()))
            # `read` only begins to fetch the subscriptions. Those that have not arrived count as
            # none below, so their targets are not reported as missed.
            await lookup.wait(READ_SECONDS)
            settings = {
                subscribed: found
                for subscribed, subject in subjects.items()
                if (found := lookup.settings(subject))
            }
            subscriptions = {name: found.subscriptions for name, found in settings.items()}
            # With subscriptions on several routes, it is not known which one let the event pass.
            only = next(iter(settings.values())) if len(settings) == 1 else UNSET
            times = {one.target: one for one in only.subscription_times}
            targets = {
                decode_target(target): _Way(conditions, times.get("".join(decode_target(target))))
                for target, conditions in route_table.ends(subscriptions).items()
            }
            if not reached.isdisjoint(targets):
                earlier = targets if common is None else common
                common = {target: way for target, way in earlier.items() if target in targets}
        return common or {}

    async def _sources_of(self, destinations: set[str]) -> list[str]:
        """Returns the sources of the routes that lead to all of some destinations, except those
        that another of them leads to."""
        directory = self._meta.directory
        sliced = self._context.spare_time.sliced
        leading_to: dict[str, list[str]] = {}
        async for route in sliced(list(directory.routes.values())):
            for target in route.targets:
                leading_to.setdefault(target.destination, []).append(route.source)

        sources = set(directory.routes)
        async for destination in sliced(destinations):
            upstream, to_visit = set[str](), [destination]
            async for name in sliced(to_visit):  # It grows meanwhile.
                new = [source for source in leading_to.get(name, ()) if source not in upstream]
                upstream.update(new)
                to_visit += new
            sources &= upstream
        return sorted(sources.difference(leading_to))


def _accepted_by(request: pb.SearchMessagesRequest, copies: Sequence[pb.FoundMessage]) -> int:
    """Returns the earliest time at which the event is known to have existed, or 0."""
    times = [time_ms(request.accept_time)]
    for copy in copies:
        times += [copy.enqueue_time.ToMilliseconds(), copy.delivery.time.ToMilliseconds()]
        times += [attempt.start_unix_ms for attempt in copy.attempts]
    return min(filter(None, times), default=0)


def _why(event: Event, way: _Way, logs: bool) -> pb.MissedTarget:
    conditions, times, name = way.conditions, way.times, event.name
    no_record = "There is no record of the event at this destination."
    if times is not None and 0 < event.accepted_by_ms < times.began_ms:
        return missed_target(
            "connected later", f"{no_record} It was sent before the destination was last connected."
        )
    if times is not None and 0 < event.accepted_by_ms < times.changed_ms:
        return missed_target(
            "not known",
            f"{no_record} Its choice of events or its filter has changed since the event was sent, "
            "so it is not known whether that chose the event.",
        )

    choices = [(choice_in(text)[0], patterns_in(text)) for text in conditions.choices]
    if name is not None and not all(is_chosen(name, *choice) for choice in choices):
        what = (
            f"The event's name, '{printable(name)}', is"
            if name
            else "The event has no name, so it is"
        )
        sentence = f"{what} not among the events that are currently chosen for this destination."
        return missed_target("not chosen", sentence, reason=DROP_REASON_NOT_CHOSEN)
    if not logs:
        return missed_target(
            "not known",
            "The event is not queued for this destination. The destination keeps no delivery log, "
            "so it is not known whether the event was delivered.",
        )
    if conditions.filtered or any(choice_in(text)[1] for text in conditions.choices):
        no_record += " It has a filter, and an event that this leaves out gets no record."
    return missed_target("no record", no_record)
