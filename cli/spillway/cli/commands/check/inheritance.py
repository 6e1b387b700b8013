"""Finds tenants whose own settings combine with their destination's in a way that the operator
should review: a URL that gets the destination's credentials by a grant, deliveries that are held,
and a mapping's filter that applies in addition to the destination's. It also finds their own
filters that `filters` warns of.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from spillway.cli.commands.check.checklist import Violation
from spillway.cli.commands.check.filters import differences
from spillway.client import DestinationNotFound, PermissionDenied, SpillwayError
from spillway.contract.http.authentication import logins_of
from spillway.contract.http.guard import GUARDS
from spillway.contract.http.inheritance import at_token_url, effective
from spillway.contract.http.secrets import has_values

if TYPE_CHECKING:
    from spillway.client import Admin, Destination, Endpoint, HttpTarget

# A monitoring system runs the check often, so it reads only this many tenants in all, and only for
# this long. With --production, it reads all.
TENANTS_READ_MAX, SECONDS_MAX = 10_000, 10.0
AT_ONCE = 4  # how many destinations are read at a time


async def of_tenants(
    admin: Admin, destinations: Iterable[Destination], read_all: bool
) -> list[Violation]:
    """Returns the violations of each destination, with their tenants. One more names the
    destinations that were not read to their end."""
    # Those with most to find come first, as the time may not suffice for all.
    targets = {one.name: one.http for one in destinations}
    unread = set(targets)
    pending = iter(sorted(targets.items(), key=lambda item: not _may_matter(item[1])))
    tenants: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
    read = 0

    async def read_tenants(name: str, target: HttpTarget | None) -> None:
        nonlocal read
        with suppress(DestinationNotFound, PermissionDenied):
            async for tenant in admin.list_tenants(name):
                read += 1
                if read > TENANTS_READ_MAX and not read_all:
                    return
                if target and tenant.http and _may_matter(target):
                    for found in _of_endpoint(name, target, tenant.http):
                        tenants[found].append(tenant.name)
                for what in differences(f"the tenant's filter at {name!r}", tenant.filter):
                    tenants["filter-results", what].append(tenant.name)
        unread.remove(name)

    async def read_pending() -> None:
        for name, target in pending:
            if read <= TENANTS_READ_MAX or read_all:
                with suppress(SpillwayError):  # It stays unread, and hides no other.
                    await read_tenants(name, target)

    with suppress(TimeoutError):
        async with asyncio.timeout(None if read_all else SECONDS_MAX):
            await asyncio.gather(*(read_pending() for _ in range(AT_ONCE)))

    violations = [
        Violation(item, tuple(sorted(names)), what)
        for (item, what), names in sorted(tenants.items())
    ]
    if unread:
        what = "not all tenants' settings were read" + ("" if read_all else "; add --production")
        violations.append(Violation("unchecked", tuple(sorted(unread)), what))
    return violations


def _may_matter(target: HttpTarget | None) -> bool:
    """Returns whether `_of_endpoint` can find anything for a tenant of a destination."""
    if target is None:
        return False
    has_user = "@" in target.url
    return bool(
        has_user or any(_credentials(target)) or target.credentials_generation or _filter(target)
    )


def _of_endpoint(destination: str, target: HttpTarget, own: Endpoint) -> Iterator[tuple[str, str]]:
    """Yields an item of the checklist and a sentence for each violation."""
    if reason := effective(target, own).hold_reason:
        yield "held-tenants", f"nothing is sent to {destination!r}, because {reason}"
    if own.inherits_credentials and _inherited(target, own) != _inherited(
        target, replace(own, inherits_credentials=False)
    ):
        yield (
            "granted-credentials",
            f"the tenant's own URL gets the credentials of {destination!r}; unless you trust that "
            "server, run spillway tenant apply with --with http.inherits_credentials=false, and "
            "change those credentials",
        )
    if _filter(target) and _filter(own) not in ("", _filter(target)):
        yield (
            "tenant-filters",
            f"events must pass both the tenant's http.mapping.filter and that of {destination!r}; "
            "if the tenant's was meant to replace it, give the tenant its own destination",
        )


def _inherited(target: HttpTarget, own: Endpoint) -> list[object]:
    """Returns the destination's credentials that a tenant's URL and token URL get."""
    settings = effective(target, own)
    found = _credentials(settings.inherited)
    if any(login.server_url for login in logins_of(own)):
        tls = at_token_url(settings).inherited.tls
        found.append(tls and tls.certificate)
    return found


def _credentials(target: HttpTarget) -> list[object]:
    """Returns each kind of credential. Any header or value may be one."""
    wrapper = (target.batch and target.batch.wrapper) or ""
    return [
        target.headers,
        target.values,
        target.secrets.keys() - GUARDS,
        target.oauth2,
        target.aws,
        (target.tls and target.tls.certificate) or "",
        wrapper if has_values(wrapper) else "",
    ]


def _filter(http: HttpTarget | Endpoint) -> str:
    return (http.mapping and http.mapping.filter) or ""
