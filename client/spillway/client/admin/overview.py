"""Has the admin calls that summarize for support staff: a tenant across all destinations, its event
names and violations, and the reasons of dead letters. `Admin` inherits these methods, and `calls`
chooses the node for each call."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable

from spillway.client.admin.calls import TIMEOUT_SECONDS, Calls
from spillway.client.admin.convert import from_pb
from spillway.client.errors import InvalidArgument, Unavailable, texts
from spillway.client.model import (
    DeadLetterSummary,
    EventNames,
    SettingWarnings,
    TenantOverview,
    Violations,
)
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import names_pb2, violations_pb2, warnings_pb2

# A thorough summary of dead letters takes up to 10 s. It takes twice as long if it is asked for the
# group that collects all remaining reasons.
SUMMARY_TIMEOUT_SECONDS = 40.0
NEWEST_MAX = 1000
SEARCH_TIMEOUT_SECONDS = 30.0  # for one page, which every shard reads in its spare time


class OverviewCalls(Calls):
    """The part of `Admin` that gives summaries."""

    async def describe_tenant(
        self, tenant: str, destinations: Iterable[str] = (), *, timeout: float = TIMEOUT_SECONDS
    ) -> TenantOverview:
        """Returns the status of a tenant and its additional endpoints in every destination that
        they use, or in up to 100 named destinations."""
        request = pb.DescribeTenantRequest(
            tenant=tenant, destinations=texts("destinations", destinations)
        )
        response = await self._call(request, timeout)
        return from_pb(TenantOverview, response)

    async def search_tenants(
        self,
        prefix: str = "",
        destinations: Iterable[str] = (),
        *,
        timeout: float = SEARCH_TIMEOUT_SECONDS,
    ) -> AsyncIterator[str]:
        """Yields the names of the tenants that begin with `prefix`, sorted, from all destinations
        and routes or from the named ones.

        Finds those with settings, subscriptions or hourly counts, and those that have recently sent
        named events to a route. If shards do not respond, raises Unavailable after the tenants of
        the others.
        """
        missing: set[int] = set()
        request = names_pb2.SearchTenantsRequest(
            prefix=prefix, destinations=texts("destinations", destinations)
        )
        async for page in self._pages(request, timeout, timeout):
            missing.update(page.shards_missing)
            for tenant in page.tenants:
                yield tenant.tenant
        if missing:
            raise Unavailable(
                f"shards {', '.join(map(str, sorted(missing)))} did not respond, so some tenants "
                "may be missing"
            )

    async def event_names(
        self, tenant: str, destinations: Iterable[str] = (), *, timeout: float = TIMEOUT_SECONDS
    ) -> EventNames:
        """Returns the names of the events that a tenant has sent recently, anywhere or to the named
        routes and destinations. They are what `events` of a subscription takes."""
        request = names_pb2.ListEventNamesRequest(
            tenant=tenant, destinations=texts("destinations", destinations)
        )
        return from_pb(EventNames, await self._call(request, timeout))

    async def violations(self, tenant: str, *, timeout: float = TIMEOUT_SECONDS) -> Violations:
        """Returns how a tenant's events have violated its tracking plan, by event, field and rule.
        A count expires seven days after it last grew."""
        request = violations_pb2.ListViolationsRequest(tenant=tenant)
        return from_pb(Violations, await self._call(request, timeout))

    async def setting_warnings(
        self,
        tenant: str | None = None,
        destinations: Iterable[str] = (),
        *,
        pattern: str = "",
        timeout: float = SEARCH_TIMEOUT_SECONDS,
    ) -> SettingWarnings:
        """Finds chosen names and consent categories that a tenant does not send, and filters that
        nothing passes.

        Examines a tenant in up to 16 destinations. Without a tenant, it examines the few dozen
        likeliest ones in the destinations that match `pattern`."""
        request = warnings_pb2.ListSettingWarningsRequest(
            tenant=tenant, destinations=texts("destinations", destinations), pattern=pattern
        )
        return from_pb(SettingWarnings, await self._call(request, timeout, timeout))

    async def summarize_dead_letters(
        self,
        destination: str,
        tenant: str | None = None,
        *,
        reason: str | None = None,
        newest: int = 20,
        thorough: bool = False,
        timeout: float = SUMMARY_TIMEOUT_SECONDS,
    ) -> DeadLetterSummary:
        """Counts dead letters by reason, and returns the `newest` ones; with the `reason` of a
        group, the newest of that group.

        Examines a few thousand, or with `thorough` all that nodes can read in 10 s. Raises
        DestinationNotFound."""
        if not 1 <= newest <= NEWEST_MAX:
            raise InvalidArgument("newest", f"is {newest}; it must be 1 to {NEWEST_MAX}")
        request = pb.SummarizeDeadLettersRequest(
            destination=destination,
            tenant=tenant,
            reason=reason,
            page_size=newest,
            thorough=thorough,
        )
        response = await self._call(request, timeout, timeout)
        return from_pb(DeadLetterSummary, response)
