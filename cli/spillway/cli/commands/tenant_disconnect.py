"""Defines `spillway tenant disconnect`, which deletes the URL and credentials of a warehouse."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated

import typer
from spillway.cli.frame.running import admin_of, command, confirm_or_exit
from spillway.cli.options.shared import (
    CONNECTION_OPTIONS,
    Connection,
    DestinationName,
    Format,
    Output,
    Yes,
)
from spillway.cli.output.printing import print_done, remark

if TYPE_CHECKING:
    from spillway.client import Admin

app = typer.Typer()
CALL_SECONDS = 10.0


@command(app, "disconnect", examples=("spillway tenant disconnect postgres acme --yes",))
async def disconnect(
    destination: DestinationName,
    tenant: Annotated[str, typer.Argument(help="The tenant.", metavar="TENANT")],
    yes: Yes = False,
    output: Format = Output.TABLE,
    connection: Connection = CONNECTION_OPTIONS,
) -> None:
    """Disconnects a tenant's warehouse.

    Its stored URL and credentials are deleted. The tables stay, and so do the tenant's other
    settings, such as its chosen events and field rules. Erasures no longer reach the tables, so the
    command warns if some are pending."""
    from spillway.client import InvalidArgument, NotFound, Tenant
    from spillway.contract.warehouses import CONNECTION_FIELDS

    async with admin_of(connection) as admin:
        http = (await admin.get_destination(destination)).http
        if http is None or not http.warehouse:
            raise InvalidArgument(
                "DESTINATION", f"{destination!r} is no warehouse; use `spillway unsubscribe`"
            )
        if (stored := await admin.get_tenant(destination, tenant)) is None:
            raise NotFound(f"the tenant {tenant!r} has no settings in {destination!r}")
        if is_pending := await _has_pending_erasures(admin, destination, tenant):
            remark(
                "spillway: warning: the tables may still have rows of erased users; they stay "
                "until a sync of these tables has succeeded, or their owner deletes them"
            )
        confirm_or_exit(f"delete the URL and credentials of {tenant!r} in {destination!r}?", yes)
        await admin.patch_tenants(
            destination, [Tenant(tenant, etag=stored.etag)], CONNECTION_FIELDS
        )
    done = f"the warehouse of {tenant!r} is disconnected"
    print_done(done, output, tenant=tenant, erasures_pending=is_pending)


async def _has_pending_erasures(admin: Admin, destination: str, tenant: str) -> bool:
    from spillway.v1.warehouse_tables_pb2 import ListWarehouseTablesRequest

    return any(
        (tables.destination, tables.tenant) == (destination, tenant)
        and tables.HasField("pending_since_time")
        for tables in await admin.list_tables(
            ListWarehouseTablesRequest(tenant=tenant), CALL_SECONDS
        )
    )
