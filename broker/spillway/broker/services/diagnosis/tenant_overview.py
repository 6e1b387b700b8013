"""Serves AdminService.DescribeTenant: shows one tenant across destinations.

The node that was asked knows the caller's scopes, so it chooses the destinations and routes. It
names them to every leader, and adds up what these find; see `tenant_search`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from spillway.broker.core.access import READ
from spillway.broker.core.directory import Destination
from spillway.broker.core.policy import endpoints_of
from spillway.broker.core.queue_names import encode_destination, encode_subject
from spillway.broker.runtime.peers.all_leaders import RequiredShards
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.broker.runtime.replica.breakers import Breakers, operator_stops_now
from spillway.broker.services.auth.access import require_somewhere, restricted, visible
from spillway.broker.services.diagnosis.explain import Explainer, merged
from spillway.broker.services.diagnosis.needs import add_needs
from spillway.broker.services.diagnosis.queue_verdicts import conclude
from spillway.broker.services.diagnosis.tenant_search import SIMILAR_MAX, TenantSearch
from spillway.broker.services.rpc.ended_credentials import has_ended
from spillway.broker.services.rpc.fields import check_destination, check_name, check_size
from spillway.broker.services.rpc.hidden_users import HiddenUsers
from spillway.broker.services.rpc.local_shards import LocalShards
from spillway.broker.services.rpc.pages import PAGE_BYTES_MAX, PAGE_MAX, take_page
from spillway.broker.services.rpc.readable_destinations import first_readable
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.wrapper_values import values_of_wrapper
from spillway.contract.http.accounts import CUSTOMER
from spillway.contract.http.authentication import awaits_grant
from spillway.contract.mapping.fields import values_read_by
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import logins_pb2
from spillway.v1.http_pb2 import OAuth2

# A request may name this many destinations.
NAMED_MAX = 100
# This many destinations are searched, and as many routes. Of further destinations, only those are
# found to which the tenant has a subscription.
SEARCHED_MAX = 2000
# A quick request skips destinations only if there are this many to skip. Searching fewer costs less
# than asking the leaders twice.
SKIPPED_MIN = 16
# The time limits of a search, and of finding similar names.
SEARCH_SECONDS, SIMILAR_SECONDS = 3.0, 0.1
# This metadata of a call between nodes says what to search for. NAMED finds what the tenant has
# now, ALL also where it only had deliveries, and SIMILAR finds tenants whose names begin with its
# name.
SEARCH = "spillway-search"
NAMED, ALL, SIMILAR = "named", "all", "similar"


class TenantOverview:
    """Serves `DescribeTenant` to clients, and `DescribeTenantHere` to the node that a client has
    asked."""

    def __init__(
        self,
        meta: MetaRuntime,
        shards: ShardLeaders,
        explain: Explainer,
        breakers: Breakers,
        hidden_users: HiddenUsers,
        now_ms: Callable[[], int],
    ) -> None:
        self._meta = meta
        self._shards = shards
        self._hidden_users = hidden_users
        self._explain = explain
        self._breakers = breakers
        self._now_ms = now_ms

    async def DescribeTenant(
        self, request: pb.DescribeTenantRequest, context: Any
    ) -> pb.DescribeTenantResponse:
        """See admin_service.proto."""
        tenant, response = request.tenant, pb.DescribeTenantResponse()
        check_name("tenant", tenant, empty=True)
        self._check(request)
        named = set(request.destinations)
        names, sources = await self._places(request, response)
        skipped = (
            await self._only_by_subscription(names, sources)
            if request.quick and not named
            else set()
        )
        names = [name for name in names if name not in skipped]
        parts: defaultdict[tuple[str, str], list[pb.TenantDestination]] = defaultdict(list)
        async for part in self._shards.sliced(
            await self._ask(tenant, names + sources, NAMED if named else ALL, response)
        ):
            if (
                visible(part.destination, READ, part.tenant)
                and self._meta.get(part.destination)
                and (part.destination in named or not named)
            ):
                parts[part.destination, part.tenant].append(part)
        # Subscriptions may have led to destinations that were skipped, or are beyond SEARCHED_MAX.
        if beyond := sorted({name for name, _ in parts}.difference(names)):
            async for part in self._shards.sliced(await self._ask(tenant, beyond, NAMED, response)):
                if visible(part.destination, READ, part.tenant):
                    parts[part.destination, part.tenant].append(part)
        # A destination is listed even if no leader has found anything, if the request names it or
        # an operator has stopped the tenant there.
        stopped = [
            key
            async for name in self._shards.sliced(names)
            for key in self._stopped_endpoints(tenant, name)
        ]
        for key in (*stopped, *((name, tenant) for name in names if named)):
            parts.setdefault(key, [])
        # The console follows a quick request with a full one only if this is above 0.
        response.skipped = len(skipped.difference(beyond))

        response.truncated |= not await self._shards.scan_for(
            self._add_overviews(parts, sources, response, with_actions=bool(named)), SEARCH_SECONDS
        )
        await self._hidden_users.hide_in(
            [(one.destination, one.last_attempt) for one in response.destinations]
        )
        # Nothing was found, so the name may be incomplete.
        if tenant and not parts and not named:
            found = await self._ask(tenant, names + sources, SIMILAR, pb.DescribeTenantResponse())
            similar = {
                part.tenant for part in found if visible(part.destination, READ, part.tenant)
            } - {tenant}
            response.similar.extend(sorted(similar)[:SIMILAR_MAX])
        return response

    def _check(self, request: pb.DescribeTenantRequest) -> None:
        require_somewhere(READ, request.tenant)
        check_size("destinations", len(request.destinations), NAMED_MAX, "names")
        for i, name in enumerate(request.destinations):
            check_destination(f"destinations[{i}]", name)

    async def _places(
        self, request: pb.DescribeTenantRequest, response: pb.DescribeTenantResponse
    ) -> tuple[list[str], list[str]]:
        """Returns the destinations to search, and the sources of routes with subscriptions."""
        directory, permissions = self._meta.directory, restricted(READ)
        if request.destinations:
            names = [name for name in set(request.destinations) if name in directory.destinations]
        else:
            names = await first_readable(
                self._shards.spare_time, directory, permissions, SEARCHED_MAX + 1
            )
        sources = [
            source
            async for source, route in self._shards.sliced(dict(directory.routes).items())
            if any(target.by_subscription for target in route.targets)
            and visible(source, READ, request.tenant)
        ]
        response.truncated = max(len(names), len(sources)) > SEARCHED_MAX
        readable = [
            name
            async for name in self._shards.sliced(names[:SEARCHED_MAX])
            if visible(name, READ, request.tenant)
        ]
        return readable, sources[:SEARCHED_MAX]

    async def _only_by_subscription(self, names: list[str], sources: list[str]) -> set[str]:
        """Returns the destinations that only subscriptions on these sources lead to; none if they
        are few."""
        offered: set[str] = set()
        others: set[str] = set()
        searched = set(sources)
        async for source, route in self._shards.sliced(dict(self._meta.directory.routes).items()):
            for target in route.targets:
                (offered if target.by_subscription and source in searched else others).add(
                    target.destination
                )
        found = offered.intersection(names) - others
        return found if len(found) >= SKIPPED_MIN else set()

    async def DescribeTenantHere(
        self, request: pb.DescribeTenantRequest, local: LocalShards
    ) -> pb.DescribeTenantResponse:
        """Returns what this node finds in the destinations and routes that the request names."""
        check_name("tenant", request.tenant, empty=True)
        names = list(request.destinations)
        search = local.metadata.get(SEARCH, NAMED)
        tenant_search = TenantSearch(
            self._meta,
            self._shards,
            self._explain,
            self._breakers,
            self._now_ms,
            local.part,
            request.tenant,
        )
        done = await (
            self._shards.scan_for(tenant_search.similar_steps(names), SIMILAR_SECONDS)
            if search == SIMILAR
            else self._shards.scan_for(
                tenant_search.steps(names, past=search == ALL),
                SEARCH_SECONDS,
                patient=len(names) > NAMED_MAX,
            )
        )
        page, more = await take_page(
            self._shards.spare_time,
            sorted(tenant_search.found),
            PAGE_MAX,
            tenant_search.found.__getitem__,
        )
        return pb.DescribeTenantResponse(destinations=page, truncated=more or not done)

    async def _ask(
        self, tenant: str, names: list[str], search: str, response: pb.DescribeTenantResponse
    ) -> list[pb.TenantDestination]:
        """Returns what all leaders find. Notes in the response what is missing."""
        request = pb.DescribeTenantRequest(tenant=tenant, destinations=names)
        parts, missing = await self._shards.ask_all(
            self.DescribeTenantHere, request, RequiredShards.PART, metadata=((SEARCH, search),)
        )
        response.shards_missing[:] = sorted({*response.shards_missing, *missing})
        response.truncated |= any(part.truncated for part in parts)
        return [found for part in parts for found in part.destinations]

    def _stopped_endpoints(self, tenant: str, name: str) -> Iterator[tuple[str, str]]:
        """Yields (destination, tenant) where an operator has paused or parked the tenant, or an
        additional endpoint."""
        stops, now = self._meta.directory.operator_stops, self._now_ms()
        if stops:
            for endpoint in (
                tenant,
                *endpoints_of(self._meta.policy(encode_destination(name)), tenant),
            ):
                if (
                    (stop := stops.get(encode_subject(name, endpoint))) is not None
                    and operator_stops_now(stop, now)
                    and visible(name, READ, endpoint)
                ):
                    yield name, endpoint

    def _add_overviews(
        self,
        parts: dict[tuple[str, str], list[pb.TenantDestination]],
        sources: list[str],
        response: pb.DescribeTenantResponse,
        *,
        with_actions: bool,
    ) -> Iterator[None]:
        """Adds an item to the response for each destination and endpoint, until the page is
        full."""
        names = {name for name, _ in parts}
        # For each destination, the route on which tenants can subscribe to it. Of several, the
        # first by name wins, as it is written last.
        offers: dict[str, str] = {}
        for source in sorted(sources, reverse=True):
            if (route := self._meta.directory.routes.get(source)) is not None:
                offers |= {
                    target.destination: source
                    for target in route.targets
                    if target.by_subscription and target.destination in names
                }
            yield

        bytes_left = PAGE_BYTES_MAX
        for name, tenant in sorted(parts):
            if bytes_left <= 0 or len(response.destinations) == PAGE_MAX:
                response.truncated = True
                return
            if (destination := self._meta.get(name)) is not None:
                response.destinations.append(
                    self._overview_at(destination, tenant, parts[name, tenant], with_actions)
                )
                # The console and the portal offer to connect a destination only if it has this
                # source, and make the subscription there.
                response.destinations[-1].offered_by = offers.get(name, "")
                bytes_left -= response.destinations[-1].ByteSize()
            yield

    def _overview_at(
        self, known: Destination, tenant: str, parts: list[pb.TenantDestination], with_actions: bool
    ) -> pb.TenantDestination:
        """Adds up what the leaders have found, and what the destination says."""
        overview = pb.TenantDestination(destination=known.name, tenant=tenant)
        # Later parts overwrite earlier ones. So of several routes, one with an enabled subscription
        # is shown.
        for part in sorted(parts, key=lambda part: part.subscribed):
            # While a shard changes its leader, two nodes may find the settings. Merging both would
            # double the lists in these fields.
            if part.has_settings:
                overview.ClearField("setup")
                overview.ClearField("missing")
                overview.ClearField("grant")
                overview.ClearField("not_imported")
            overview.MergeFrom(part)
        # `tenant_search` adds the needs only where it finds settings. A new tenant must get them,
        # too, or the portal's form would not ask for them.
        if not overview.has_settings:
            add_needs(overview, known, b"")
        overview.messages = sum(part.messages for part in parts)
        overview.dead_letters = sum(part.dead_letters for part in parts)
        if explained := [part.explanation for part in parts if part.HasField("explanation")]:
            overview.explanation.CopyFrom(
                merged(
                    pb.ExplainRequest(destination=known.name, tenant=tenant),
                    explained,
                    self._now_ms(),
                )
            )
            conclude(overview.explanation)

        subject = encode_subject(known.name, tenant)
        overview.paused = self._meta.directory.is_paused(subject)
        overview.destination_paused = self._meta.directory.is_paused(encode_destination(known.name))
        overview.keeps_delivered = known.policy.keep_delivered_ms > 0
        overview.may_be_archive = self._meta.directory.may_be_archive(known.name)
        overview.endpoints_max = known.policy.tenant_endpoints_max
        # Leaders only say whether the tenant has credentials. The status is shown only where
        # tenants log in with OAuth.
        has_credentials = bool(overview.login)
        overview.login = logins_pb2.LOGIN_STATUS_UNSPECIFIED
        if known.http is not None:
            overview.http = True
            overview.url_per_tenant = known.http.url_per_tenant
            target = pb.HttpTarget.FromString(known.http.delivery)
            overview.warehouse = target.warehouse
            overview.drop_fields[:] = target.drop_fields
            overview.hash_fields[:] = target.hash_fields
            # They are large, and only the portal's pages about one destination need them.
            if with_actions and target.actions:
                overview.actions.update(target.actions)
                overview.sample_event = known.policy.sample_event
            if target.oauth2.authorization_url:
                overview.login = _credential_status(
                    target.oauth2,
                    has_credentials,
                    has_ended(overview.grant, overview.last_attempt, self._now_ms()),
                )
            # With these patterns, the portal asks the customer to name its account.
            if target.oauth2.account_from == CUSTOMER:
                overview.account_patterns[:] = target.oauth2.account_patterns
            # None means that nodes cannot read the batch's sealed wrapper, so it is taken to use
            # all declared values.
            if (in_wrapper := values_of_wrapper(known.http)) is None:
                in_wrapper = [
                    part.removeprefix("values.")
                    for part in known.policy.needs
                    if part.startswith("values.")
                ]
            read = {*values_read_by(target.mapping), *in_wrapper}
            # The console and the portal ask the tenant for these values, which the destination
            # reads but does not set itself.
            overview.value_names.extend(sorted(read - {*target.values, *target.secrets}))
        return overview


def _credential_status(
    client: OAuth2, has_own: bool, ended: bool
) -> logins_pb2.LoginStatus.ValueType:
    if has_own:
        return logins_pb2.LOGIN_STATUS_ENDED if ended else logins_pb2.LOGIN_STATUS_GIVEN
    return (
        logins_pb2.LOGIN_STATUS_MISSING if awaits_grant(client) else logins_pb2.LOGIN_STATUS_SHARED
    )
