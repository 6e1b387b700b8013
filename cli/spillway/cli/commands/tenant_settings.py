"""Changes, prints and removes the settings of tenants: tenant apply, export, delete."""
from __future__ import annotations

import dataclasses
import enum
import re
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, nullcontext
from itertools import islice
from pathlib import Path
from typing import IO, TYPE_CHECKING, Annotated

import typer
from spillway.cli.frame.running import confirmed, run_admin
from spillway.cli.frame.signals import at_once
from spillway.cli.options.shared import HERE, Connection, DestinationName, DryRun, Format, Output, Yes, command
from spillway.cli.output.formatting import plural
from spillway.cli.output.printing import JsonList, emit, line_of, print_done, remark, say
from spillway.cli.output.progress import Bar
from spillway.contract.limits import TENANTS_PER_REQUEST_MAX

if TYPE_CHECKING:
    from spillway.client import Admin, TenantChange

app = typer.Typer()
SHOWN_MAX = 100  # changed tenants, and warnings, that people are shown; -o json has all


class Form(enum.StrEnum):
    """How settings are exported."""

    JSONL = "jsonl"
    JSON = "json"


@command(app, examples=("spillway tenant apply hooks acme --url https://acme.example/events",
                        "spillway tenant apply hooks acme --disable", "spillway tenant apply hooks -f tenants.jsonl --dry-run"))
def apply(
    destination: DestinationName,
    tenant: Annotated[str | None, typer.Argument(help="The tenant.", metavar="TENANT")] = None,
    file: Annotated[Path | None, typer.Option("--file", "-f", metavar="FILE", help=(
        "Apply this TOML, JSON lines or CSV file instead of a name and options; - is standard input."))] = None,
    delimiter: Annotated[str, typer.Option(metavar="CHARACTER", help=(
        "CSV delimiter; by default detected from the header."))] = "",
    url: Annotated[str | None, typer.Option(help="Send its messages to this URL; '' takes the destination's.")] = None,
    wanted: Annotated[str | None, typer.Option("--filter", metavar="CEL", help=(
        "Deliver only messages that match; '' delivers all."))] = None,
    disabled: Annotated[bool | None, typer.Option("--disable/--enable", help="Stop or resume its deliveries.")] = None,
    dry_run: DryRun = False,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Gives tenants their own URL, credentials, filter or limits. Omitted options keep their value.

    With --file, each tenant in it becomes exactly what the file says, and other tenants stay. If the file has an error, nothing is changed.
    docs/deliver/tenants.md has the keys."""
    from spillway.client import Endpoint, InvalidArgument, Tenant

    if file is not None and (tenant, url, wanted, disabled) != (None,) * 4:
        raise typer.BadParameter("cannot be combined with a tenant or with its options", param_hint="--file")
    if file is None and tenant is None:
        raise typer.BadParameter("give a tenant, or --file", param_hint="TENANT")

    async def apply_one(admin: Admin, name: str) -> AsyncIterator[TenantChange]:
        old = await admin.get_tenant(destination, name) or Tenant(name)
        new = Tenant(name, old.http if url is None else dataclasses.replace(old.http or Endpoint(), url=url), old.policy,
                     old.disabled if disabled is None else disabled, old.filter if wanted is None else wanted)
        try:
            yield (await admin.update_tenants(destination, [new], dry_run=dry_run))[0]
        except InvalidArgument as error:
            raise InvalidArgument(error.field.removeprefix("tenants[0]."), error.description) from None

    async def work(admin: Admin) -> int:
        changes = apply_one(admin, tenant or "") if file is None else _apply_file(admin, destination, file, delimiter, dry_run)
        await _report(changes, dry_run, output)
        return 0

    run_admin(connection, work)


async def _apply_file(admin: Admin, destination: str, path: Path, delimiter: str, dry_run: bool) -> AsyncIterator[TenantChange]:
    """Has the broker check the whole file first, so that an error at its end leaves nothing half done."""
    from spillway.client import InvalidArgument

    try:
        with _copy_of(path) as file:
            if not dry_run:
                async for _ in _send(admin, destination, file, delimiter, True):
                    pass
            change = None
            async for change in _send(admin, destination, file, delimiter, dry_run):
                if not change.name:  # an export has it, but so has a file whose names were lost
                    remark(f"spillway: warning: {path} has an empty name: those settings are for messages that name no tenant")
                yield change
            if change is None:  # the export of a destination without settings
                await admin.get_destination(destination)
                remark(f"spillway: warning: {path} has no tenant")
    except InvalidArgument as error:
        raise InvalidArgument(f"{path}: {error.field}".removesuffix(": content"), error.description) from None


@contextmanager
def _copy_of(path: Path) -> Iterator[IO[bytes]]:
    """Copies a file or a pipe, so that it can be read twice with the same content. Raises InvalidArgument."""
    from spillway.client import InvalidArgument

    with tempfile.SpooledTemporaryFile(64 << 20) as copy:
        try:
            with at_once(), nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as source:
                shutil.copyfileobj(source, copy)
        except OSError as error:
            raise InvalidArgument("content", error.strerror or "it cannot be read") from None
        yield copy


async def _send(admin: Admin, destination: str, file: IO[bytes], delimiter: str, dry_run: bool) -> AsyncIterator[TenantChange]:
    from spillway.cli.input.tenant_file import tenants_in
    from spillway.client import InvalidArgument

    tenants = tenants_in(file, delimiter)
    with Bar("checking" if dry_run else "applying", file.seek(0, 2)) as bar:
        while some := list(islice(tenants, TENANTS_PER_REQUEST_MAX)):
            try:
                changes = await admin.update_tenants(destination, [one for _, one in some], dry_run=dry_run)
            except InvalidArgument as error:
                field = re.sub(r"^tenants\[(\d+)\]\.?(policy\.)?", lambda found: f"{some[int(found[1])][0]}: ", error.field)
                raise InvalidArgument(field.removesuffix(": "), error.description) from None
            for change in changes:
                yield change
            bar.show(file.tell())


async def _report(changes: AsyncIterator[TenantChange], dry_run: bool, output: Output) -> None:
    counts: Counter[str] = Counter()
    printed, warned = JsonList(), 0
    would = "would be " if dry_run else ""
    async for one in changes:
        result = "created" if one.created else "changed" if one.differences else "unchanged"
        counts[result] += 1
        name = one.name or "''"
        for warning in one.warnings if warned < SHOWN_MAX else ():
            warned += 1
            remark(f"spillway: warning: {name}: {warning}")
        if output is Output.JSON:
            printed.add({"tenant": one.name, "result": result, "dry_run": dry_run, "changes": list(one.differences),
                         "warnings": list(one.warnings)})
        elif result != "unchanged" and counts["created"] + counts["changed"] <= SHOWN_MAX:
            say("\n  ".join((f"{name}: {would}{result}", *one.differences)))

    if output is Output.JSON:
        printed.end()
    else:
        more = "; -o json lists them all" if counts["created"] + counts["changed"] > SHOWN_MAX else ""
        say(f"{counts['created']} {would}created, {counts['changed']} {would}changed, {counts['unchanged']} unchanged{more}")


@command(app, examples=("spillway tenant export hooks > tenants.jsonl",))
def export(
    destination: DestinationName,
    output: Annotated[Form, typer.Option("--output", "-o", help="A line for each tenant, or one JSON array.")] = Form.JSONL,
    connection: Connection = HERE,
) -> None:
    """Prints the settings of all tenants as JSON lines. `tenant apply -f` reads them. They include secrets."""
    from spillway.client.files.policy_export import tenant_table

    async def work(admin: Admin) -> int:
        tables = (tenant_table(one) async for one in admin.list_tenants(destination, secrets=True))
        if output is Form.JSONL:
            async for table in tables:
                emit(line_of(table))
        else:
            printed = JsonList()
            async for table in tables:
                printed.add(table)
            printed.end()
        return 0

    run_admin(connection, work)


@command(app, aliases=("rm",), examples=("spillway tenant delete hooks acme --yes", "spillway tenant delete hooks --all --yes"))
def delete(
    destination: DestinationName,
    tenants: Annotated[list[str] | None, typer.Argument(help="The tenants.", metavar="TENANT", show_default=False)] = None,
    every: Annotated[bool, typer.Option("--all", help="Delete the settings of all tenants.")] = False,
    yes: Yes = False,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Deletes the settings of tenants. Their messages stay, and go to the destination's URL if it has one."""
    if bool(tenants) == every:
        raise typer.BadParameter("give either tenants or --all", param_hint="TENANT")

    async def work(admin: Admin) -> int:
        names = tenants or [one.name async for one in admin.list_tenants(destination)]
        confirmed(f"delete the settings of {plural(len(names), 'tenant')} of {destination!r}?", yes)
        count = await admin.delete_tenants(destination, names)
        print_done(f"deleted the settings of {plural(count, 'tenant')}", output, destination=destination, tenants=count)
        return 0

    run_admin(connection, work)
