"""Examines whether the settings of one tenant drop its events in one destination, or fail to hide
their fields. `diagnosis/setting_rules.py` and `diagnosis/rule_warnings.py` have the rules.

It reads through the calls that the caller could make, and leaves out the routes that the caller may
not read.

A misspelt event name or a wrong filter causes no error: events just stop arriving. This module
first compares the settings with what the tenant has lately sent. If that shows nothing that drops
all events, it checks the counts for an unusual streak of drops.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from itertools import islice
from typing import NamedTuple

from spillway.broker.core.access import READ
from spillway.broker.core.directory import Destination, Directory, Target
from spillway.broker.core.queue_names import encode_subject
from spillway.broker.core.tenant_settings import UNSET, TenantSettings
from spillway.broker.runtime.cpu.spare_time import SpareTime
from spillway.broker.runtime.hub.warehouses import routes_of, warehouse_of
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.services.admin.convert.tenant import tenant_proto
from spillway.broker.services.admin.counts import DeliveryCounts
from spillway.broker.services.auth.access import visible
from spillway.broker.services.diagnosis import setting_rules as rules
from spillway.broker.services.diagnosis.deliveries import Deliveries
from spillway.broker.services.diagnosis.event_names import EventNames
from spillway.broker.services.diagnosis.rule_warnings import (
    SentOutline,
    rules_in,
    several_path_warnings,
    sources_of,
    target_of,
    unsent_path_warnings,
)
from spillway.broker.services.diagnosis.suspects import BY_SETTINGS
from spillway.broker.services.peer.filter_trials import FilterTrials
from spillway.contract.endpoints import owner_of
from spillway.contract.event_names import choice_in
from spillway.contract.field_rules import FieldRules
from spillway.contract.mapping.fields import values_read_by
from spillway.contract.trial import is_test_key
from spillway.peer.v1.settings_service_pb2 import FilterTrial
from spillway.v1 import deliveries_pb2 as log
from spillway.v1 import warnings_pb2 as pb
from spillway.v1.admin_service_pb2 import HttpTarget
from spillway.v1.counts_pb2 import (
    DROP_REASON_CONSENT,
    DROP_REASON_FILTER,
    DROP_REASON_NOT_CHOSEN,
    DROP_REASON_REJECTED,
    DropReason,
    ListDeliveryCountsRequest,
)
from spillway.v1.http_pb2 import Endpoint, HttpMapping
from spillway.v1.names_pb2 import ListEventNamesRequest, ListEventNamesResponse

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
# The tenant's subscription is read in at most this many routes to a destination, as each may take a
# call to another node.
ROUTES_MAX = 8
# The names of the tenant's events are collected from at most this many sources.
SOURCES_MAX = 100
# This many of the tenant's newest records in the delivery log are read.
LOG_RECORDS = 200


class _Setup(NamedTuple):
    """Has all that decides which events of a tenant a destination gets."""

    # The stored filters of the tenant and of its subscriptions. Each has chosen event names, an
    # expression, or both.
    choices: list[str]
    route_filters: list[str]
    # The consent categories that an event needs.
    categories: tuple[str, ...]
    mapping_filter: bool
    # Whether the tenant has set the mapping's filter, or a value that it reads.
    own_mapping_filter: bool
    # Whether some filter runs only when a waiting message is about to be delivered.
    filters_backlog: bool
    # A warehouse may also reject events, or not get them because of the operator's routes.
    is_warehouse: bool


class Examiner:
    """Finds the warnings about tenants. It caches routes and event names without ever refreshing
    them, so each call needs a new one."""

    def __init__(
        self,
        directory: Directory,
        trials: FilterTrials,
        names: EventNames,
        counts: DeliveryCounts,
        deliveries: Deliveries,
        now_ms: Callable[[], int],
        spare_time: SpareTime,
    ) -> None:
        self._spare_time = spare_time
        self._directory = directory
        self._trials = trials
        self._names = names
        self._counts = counts
        self._deliveries = deliveries
        self._now_ms = now_ms
        self._sent: dict[tuple[str, ...], ListEventNamesResponse] = {}
        self._outlines: dict[tuple[str, str | None], SentOutline] = {}
        self._routes_by_target: dict[str, list[tuple[str, Target]]] | None = None

    async def _leading_to(self, name: str) -> list[tuple[str, Target]]:
        """Returns the source and the target of each route that copies directly to `name`."""
        if self._routes_by_target is None:
            found: defaultdict[str, list[tuple[str, Target]]] = defaultdict(list)
            routes = dict(self._directory.routes)
            async for source in self._spare_time.sliced(sorted(routes)):
                for target in routes[source].targets:
                    found[target.destination].append((source, target))
            self._routes_by_target = found
        return self._routes_by_target.get(name, [])

    async def sent(self, tenant: str, place: str) -> ListEventNamesResponse:
        """Returns what a tenant has lately sent to a destination or route, or to the routes that
        lead there. Raises Unavailable."""
        places = [place]
        if (destination := self._directory.destinations.get(place)) and warehouse_of(destination):
            # Nodes do not know which routes lead to a loader's archive, so all of them count.
            feeding = routes_of(destination) or self._directory.entry_routes()
            places += islice(feeding, SOURCES_MAX - 1)
        # The list grows while it is walked, so routes that lead here through other routes are
        # found, too.
        for name in places:
            places += islice(
                (source for source, _ in await self._leading_to(name) if source not in places),
                SOURCES_MAX - len(places),
            )
        readable = [name for name in places if visible(name, READ, tenant)]
        if not readable:
            return ListEventNamesResponse()
        if (key := (tenant, *readable)) not in self._sent:
            self._sent[key] = await self._names.with_shapes(
                ListEventNamesRequest(tenant=tenant, destinations=readable)
            )
        return self._sent[key]

    async def own_settings(self, destination: Destination, tenant: str) -> TenantSettings:
        """Returns a tenant's settings in a destination. Raises Unavailable."""
        return (
            await self._trials.settings_of(encode_subject(destination.name, tenant))
            if destination.traits
            else UNSET
        )

    async def categories(
        self, destination: Destination, tenant: str, own: TenantSettings
    ) -> tuple[str, ...]:
        """Returns the consent categories that the events of a tenant with these settings need.
        Raises Unavailable."""
        # An additional endpoint without categories has those of the tenant that owns it.
        if not own.consent_categories and (owner := owner_of(destination.policy, tenant)) != tenant:
            own = await self.own_settings(destination, owner)
        return own.consent_categories or tuple(destination.policy.consent_categories)

    async def examine(self, destination: Destination, tenant: str) -> list[pb.SettingWarning]:
        """Returns the warnings about a tenant's present settings. Raises Unavailable."""
        own = await self.own_settings(destination, tenant)
        setup = await self._setup(destination, tenant, own)
        if setup is None:
            return []
        found = await self._dropping(destination, tenant, setup)
        endpoint, target = Endpoint.FromString(own.endpoint), target_of(destination)
        rules_to_check = [(rules_in(endpoint), False)]
        # A customer cannot correct the destination's rules.
        if visible(destination.name):
            rules_to_check.append((rules_in(target), True))
        for field_rules, shared in rules_to_check:
            found += several_path_warnings(field_rules)
            found += await self.unsent_paths(
                destination, tenant, field_rules, endpoint, shared=shared
            )
        # The rules do not know whose settings they judge. `setting_warnings` merges the warnings of
        # many tenants, and only these fields tell them apart.
        for warning in found:
            warning.destination, warning.tenant = destination.name, tenant
        return found

    async def unsent_paths(
        self,
        destination: Destination,
        tenant: str | None,
        field_rules: Sequence[str],
        beside: Endpoint | HttpTarget,
        *,
        shared: bool = False,
    ) -> list[pb.SettingWarning]:
        """Returns the paths that match none of the recent events of a tenant, or of all tenants.
        The rules in `beside` apply, too, as do the destination's. Raises Unavailable."""
        if not field_rules:
            return []
        owner = None if tenant is None else owner_of(destination.policy, tenant)
        if (key := (destination.name, owner)) not in self._outlines:
            sources = sources_of(self._directory, destination)
            # An operator may withhold events by a warehouse's filter alone.
            withholding = (
                "" if visible(destination.name) else target_of(destination).warehouse_filter
            )
            self._outlines[key] = await self._names.outline_of(owner, sources, withholding)
        all_rules = FieldRules([*rules_in(beside), *rules_in(target_of(destination))], [])
        steps = unsent_path_warnings(field_rules, all_rules, self._outlines[key], shared=shared)
        return [warning async for warning in self._spare_time.sliced(steps) if warning is not None]

    async def _dropping(
        self, destination: Destination, tenant: str, setup: _Setup
    ) -> list[pb.SettingWarning]:
        """Returns the warnings about settings that drop a tenant's events."""
        if not (
            setup.choices
            or setup.route_filters
            or setup.categories
            or setup.mapping_filter
            or setup.is_warehouse
        ):
            return []

        owner = owner_of(destination.policy, tenant)
        sent = (
            await self.sent(owner, destination.name)
            if setup.choices or setup.route_filters or setup.categories
            else ListEventNamesResponse()
        )
        found = [
            warning
            async for text in self._spare_time.sliced(setup.choices)
            for warning in rules.choice_warnings(text, sent)
        ]
        found += rules.category_warnings(setup.categories, sent)
        if sent.names and any(
            rules.passes_any(text, owner, sent) is False for text in _expressions(setup)
        ):
            found.append(rules.filter_warning("its filter"))

        if not any(warning.drops_all for warning in found):
            dropping = await self._by_counts(destination, tenant, setup, sent)
            if dropping:
                found.append(dropping)
        return found

    async def _setup(
        self, destination: Destination, tenant: str, own: TenantSettings
    ) -> _Setup | None:
        """Collects the filters between a tenant's events and a destination. Returns None if the
        tenant has switched the destination off, as it then expects no events."""
        owner = owner_of(destination.policy, tenant)
        choices = []
        route_filters = []
        any_enabled = any_disabled = False
        for source, target in (await self._leading_to(destination.name))[:ROUTES_MAX]:
            if target.by_subscription:
                settings = (
                    await self._trials.settings_of(encode_subject(source, owner))
                    if visible(source, READ, owner)
                    else UNSET
                )
                found = next(
                    (
                        subscription
                        for subscription in settings.subscriptions
                        if subscription.target == destination.name + tenant[len(owner) :]
                    ),
                    None,
                )
                if found is None or found.disabled:
                    any_disabled |= found is not None
                    continue
                choices.append(found.filter)
            any_enabled = True
            route_filters.append(target.filter)
        if any_disabled and not any_enabled:
            return None

        http = tenant_proto(tenant, own).http
        text = http.mapping.filter or (
            ""
            if destination.http is None
            else HttpTarget.FromString(destination.http.delivery).mapping.filter
        )
        reads_own = bool(http.mapping.filter) or any(
            name in http.values for name in values_read_by(HttpMapping(filter=text))
        )
        return _Setup(
            choices=[choice for choice in (*choices, own.filter) if choice],
            route_filters=[expression for expression in route_filters if expression],
            categories=await self.categories(destination, tenant, own),
            mapping_filter=bool(text),
            own_mapping_filter=reads_own,
            filters_backlog=bool(text or own.filter),
            is_warehouse=bool(warehouse_of(destination)),
        )

    async def _by_counts(
        self, destination: Destination, tenant: str, setup: _Setup, sent: ListEventNamesResponse
    ) -> pb.SettingWarning | None:
        """Returns a warning if unusually many events were dropped in a row, by a setting that is
        still there."""
        streak, reason = await self._streak(destination, tenant)
        owner = owner_of(destination.policy, tenant)
        # A filter stays under suspicion unless some sample is known to pass it.
        own_filter = setup.own_mapping_filter or any(
            not rules.passes_any(text, owner, sent) for text in _expressions(setup)
        )
        shared_filter = (
            setup.mapping_filter
            or setup.is_warehouse
            or any(not rules.passes_any(text, owner, sent) for text in setup.route_filters)
        )
        # `condition` completes the warning's sentence. If it is empty, there is no warning.
        if reason == DROP_REASON_NOT_CHOSEN:
            condition = (
                "is among its chosen events"
                if not sent.names and any(choice_in(text)[0] for text in setup.choices)
                else ""
            )
        elif reason == DROP_REASON_REJECTED:
            condition = "could be loaded (the table _rejects says why)"
        elif reason == DROP_REASON_CONSENT:
            condition = (
                f"has consent to {', '.join(map(repr, setup.categories))}"
                if setup.categories
                else ""
            )
        else:
            condition = (
                f"passes {_filters_of(destination, setup, own_filter)}"
                if own_filter or shared_filter
                else ""
            )
        if not (streak and condition):
            return None

        (backlog,), _ = await self._trials.ask(
            [FilterTrial(subject=encode_subject(destination.name, tenant))], RequiredShards.PART
        )
        # What waits has passed, unless a filter has yet to see it. Even then, a large backlog may
        # have many that pass. At a warehouse, only syncs wait.
        if (
            backlog.waiting
            and not setup.is_warehouse
            and (not setup.filters_backlog or backlog.waiting * rules.STREAK_MIN >= streak)
        ):
            return None
        return pb.SettingWarning(
            kind=pb.SETTING_WARNING_KIND_NOTHING_PASSES,
            reason=reason,
            dropped=streak,
            drops_all=True,
            may_be_intended=reason == DROP_REASON_FILTER and not own_filter,
            text=f"none of its last {streak:,} events {condition}, so all were dropped",
        )

    async def _streak(
        self, destination: Destination, tenant: str
    ) -> tuple[int, DropReason.ValueType]:
        """Returns how many events were dropped in a row within the last day, or 0 if that is not
        unusual. Also returns the most frequent reason in the newest hour with drops."""
        request = ListDeliveryCountsRequest(destination=destination.name, tenant=tenant)
        request.start_time.FromMilliseconds(max(0, self._now_ms() - DAY_MS))
        hours = list(reversed((await self._counts.ListDeliveryCounts(request, None)).counts))
        dropped = [
            Counter(
                {drop.reason: drop.count for drop in hour.dropped if drop.reason in BY_SETTINGS}
            )
            for hour in hours
        ]
        if sum(by_reason.total() for by_reason in dropped) < rules.STREAK_MIN:
            return 0, DROP_REASON_FILTER
        reason = next(by_reason for by_reason in dropped if by_reason).most_common(1)[0][0]

        # A delivered test event would seem to end the streak, and the counts do not show the order
        # within an hour. The delivery log shows both, though it has only a sample of the events
        # that got no copy.
        page = await self._deliveries.ListDeliveries(
            log.ListDeliveriesRequest(
                tenant=tenant,
                destinations=[destination.name],
                start_time=request.start_time,
                page_size=LOG_RECORDS,
            ),
            None,
        )
        records = [
            (record.outcome == log.DELIVERY_OUTCOME_SKIPPED, record)
            for record in page.deliveries
            if record.tenant == tenant
        ]
        tests = Counter(
            record.time.ToMilliseconds() // HOUR_MS
            for skipped, record in records
            if is_test_key(record.key) and not skipped
        )
        attempted_by_hour = [
            max(
                0,
                hour.delivered
                + hour.failed
                + hour.dead_lettered
                - tests[hour.start_time.ToMilliseconds() // HOUR_MS],
            )
            for hour in hours
        ]
        streak = rules.streak_of(
            zip(attempted_by_hour, (by_reason.total() for by_reason in dropped), strict=True)
        )
        # Whole hours show no streak, but one may have begun within the newest hour.
        if not streak:
            skipped_flags = [skipped for skipped, record in records if not is_test_key(record.key)]
            in_a_row = next(
                (i for i, skipped in enumerate(skipped_flags) if not skipped), len(skipped_flags)
            )
            streak = rules.streak_of(
                [
                    (0, in_a_row),
                    (
                        sum(attempted_by_hour),
                        max(0, sum(by_reason.total() for by_reason in dropped) - in_a_row),
                    ),
                ]
            )
        return streak, reason if reason in (
            DROP_REASON_NOT_CHOSEN,
            DROP_REASON_CONSENT,
            DROP_REASON_REJECTED,
        ) else DROP_REASON_FILTER


def _expressions(setup: _Setup) -> list[str]:
    return [expression for text in setup.choices if (expression := choice_in(text)[1])]


def _filters_of(destination: Destination, setup: _Setup, own: bool) -> str:
    """Names the filters that may have dropped the events. Only a caller who may read the whole
    destination learns whether the route or the mapping has one."""
    if not visible(destination.name):
        return "its filter" if own else "a filter of the destination"
    named = (
        ("its own filter", _expressions(setup)),
        ("the route's filter", setup.route_filters),
        ("the mapping's filter", setup.mapping_filter),
        ("the warehouse's routes and filter", setup.is_warehouse),
    )
    return " and ".join(name for name, exists in named if exists)
