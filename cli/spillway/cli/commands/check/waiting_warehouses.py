"""Finds the tenants whose warehouse loads nothing until the operator chooses its route.

Only a loader can tell, because the route that tables already have is stored with them. So this
reads the results of the last syncs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from spillway.cli.commands.check.health import Finding, Level
from spillway.cli.output.formatting import first_names
from spillway.contract.text import arguments
from spillway.contract.warehouses import SYNC_KEY, WAITS_FOR_ROUTE
from spillway.system.program import program

if TYPE_CHECKING:
    from spillway.client import Admin

# Each tenant costs a call, and a monitoring system asks often.
TENANTS_MAX, AT_ONCE = 1000, 32


async def waiting_warehouses(admin: Admin, matches: Callable[[str], bool]) -> list[Finding]:
    """Returns a warning for each matching warehouse with such tenants. If they cannot be read,
    that does not hide what else is known about the cluster."""
    from spillway.client import SpillwayError

    found = []
    with suppress(SpillwayError):
        unlisted = [
            one.name
            async for one in admin.list_destinations()
            if one.http and one.http.warehouse and not one.http.warehouse_routes
        ]
        for name in filter(matches, unlisted):
            if tenants := await _waiting_tenants(admin, name):
                what = (
                    f"nothing is loaded for {first_names(tenants)} until you choose the route; run "
                    f"{program()} destination apply {arguments(name)} --warehouse-route ROUTE"
                )
                found.append(Finding(Level.WARNING, name, what))
    return found


async def _waiting_tenants(admin: Admin, warehouse: str) -> list[str]:
    # A sync that waits counts as failed, but only the last few failures are listed.
    failed = {one.tenant for one in await admin.attempts_of_all(warehouse) if one.failed}
    if not failed:
        return []
    connected = [
        tenant.name
        async for tenant in admin.list_tenants(warehouse)
        if tenant.http and tenant.http.url and not tenant.disabled
    ]
    tenants = sorted(connected, key=lambda name: name not in failed)[:TENANTS_MAX]
    calls = asyncio.Semaphore(AT_ONCE)

    async def waits(tenant: str) -> bool:
        async with calls:
            attempts = await admin.attempts(warehouse, tenant)
        return next((one.answer for one in attempts if one.key == SYNC_KEY), "") == WAITS_FOR_ROUTE

    results = await asyncio.gather(*map(waits, tenants))
    return sorted(name for name, is_waiting in zip(tenants, results, strict=True) if is_waiting)
