"""Has the admin calls that add, list and remove a customer's sources. A source is one of the
customer's apps or environments, and is a tenant of its own. `Admin` inherits these methods, and
`calls` chooses the node for each call."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

from spillway.client.admin.calls import TIMEOUT_SECONDS, Calls
from spillway.client.admin.convert import from_pb
from spillway.client.errors import InvalidArgument, PermissionDenied, texts
from spillway.client.model import CustomerSource
from spillway.contract.limits import TENANTS_PER_REQUEST_MAX
from spillway.contract.sources import SOURCES_MAX, check_source
from spillway.v1 import customer_sources_pb2 as pb

CHANGE_TIMEOUT_SECONDS = 60.0  # a removal waits until every process knows of it
# A call about a whole customer works on this many of its sources at a time.
SOURCES_AT_ONCE = 8


class CustomerSourceCalls(Calls):
    """The part of `Admin` that manages sources. The source `dev` of the customer `acme` is the
    tenant `acme~dev`, and the tenant `acme` is its first source."""

    async def add_sources(
        self,
        customer: str,
        names: Sequence[str],
        *,
        inherit: bool = False,
        timeout: float = CHANGE_TIMEOUT_SECONDS,
    ) -> list[str]:
        """Adds sources to a customer, and returns the names that it did not have before. Each
        begins with the suppressions, tracking plan, filters, field rules and limits of the
        customer's first source. With `inherit`, the named sources that exist already get them, too.

        A name has up to 64 lower-case letters, digits, `-` and `_`. Raises InvalidArgument."""
        listed = texts("names", names)
        # All are checked before the first call, so that a bad one leaves nothing half done.
        for name in listed:
            try:
                check_source(customer, name)
            except ValueError as error:
                raise InvalidArgument("names", f"{name[:80]!r} {error}") from None
        if len(listed) > TENANTS_PER_REQUEST_MAX:
            await self._check_room_for_sources(customer, listed, timeout)
        added: list[str] = []
        for first in range(0, len(listed), TENANTS_PER_REQUEST_MAX):
            part = listed[first : first + TENANTS_PER_REQUEST_MAX]
            request = pb.AddSourcesRequest(customer=customer, names=part, inherit=inherit)
            added += (await self._call(request, timeout, attempt_seconds_max=timeout / 2)).added
        return added

    async def _check_room_for_sources(
        self, customer: str, names: Sequence[str], timeout: float
    ) -> None:
        """Raises InvalidArgument for too many names. A node sees only those of one request, so it
        would refuse the last request after it has stored the others."""
        total = set(names)
        with suppress(PermissionDenied):  # a token may add sources that it cannot list
            existing = await self.list_sources(customer, removed=True, timeout=timeout)
            total.update(source.name for source in existing if source.name)
        if len(total) > SOURCES_MAX:
            raise InvalidArgument(
                "names",
                f"would give the customer {len(total)} sources, including removed ones; at most "
                f"{SOURCES_MAX} are allowed",
            )

    async def list_sources(
        self, customer: str, *, removed: bool = False, timeout: float = TIMEOUT_SECONDS
    ) -> list[CustomerSource]:
        """Returns a customer's first source, and then the others by name. With `removed`, includes
        those that were removed or erased, which may still have data or usage."""
        response = await self._call(pb.ListSourcesRequest(customer=customer), timeout)
        return [
            from_pb(CustomerSource, source)
            for source in response.sources
            if removed or not source.removed
        ]

    async def remove_source(
        self, customer: str, name: str, *, timeout: float = CHANGE_TIMEOUT_SECONDS
    ) -> None:
        """Takes a source out of the customer's portal, and revokes its write keys and links. Its
        settings and data stay until you erase its tenant. Raises NotFound."""
        request = pb.RemoveSourceRequest(customer=customer, name=name)
        await self._call(request, timeout, attempt_seconds_max=timeout / 2)

    async def _tenants_of(self, tenant: str, *, by_customer: bool) -> list[str]:
        """Returns the tenant, or with `by_customer` those of all the sources that it has had."""
        if not by_customer:
            return [tenant]
        return [source.tenant for source in await self.list_sources(tenant, removed=True)]


async def for_each[T](tenants: Sequence[str], call: Callable[[str], Awaitable[list[T]]]) -> list[T]:
    """Makes a call for each tenant, a few at a time, and joins the results in the same order."""
    found: list[T] = []
    for first in range(0, len(tenants), SOURCES_AT_ONCE):
        calls = map(call, tenants[first : first + SOURCES_AT_ONCE])
        # All calls end before an error is raised, so that none goes on behind the caller's back.
        for result in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            found += result
    return found
