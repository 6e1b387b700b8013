"""Erases a tenant or some of its users: erase, erasure, unsuppress."""
from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Annotated

import typer
from spillway.cli.frame.running import confirmed, run_admin
from spillway.cli.frame.selection import selected_key
from spillway.cli.options.shared import HERE, Connection, DryRun, Format, Output, Yes, command
from spillway.cli.output.formatting import plural, when
from spillway.cli.output.json_values import plain
from spillway.cli.output.printing import print_json, say
from spillway.cli.output.tables import print_table

if TYPE_CHECKING:
    from spillway.client import Admin, Erasure

Tenant = Annotated[str, typer.Argument(help="The tenant.", metavar="TENANT")]
Keys = Annotated[list[str] | None, typer.Argument(help="The keys of users; without any, the whole tenant.", metavar="[KEY]...")]

app = typer.Typer()


@command(app, examples=("spillway erase acme user-1 --dry-run", "spillway erase acme user-1 user-2 --suppress --yes",
                        "spillway erase acme --yes"))
def erase(
    tenant: Tenant,
    keys: Keys = None,
    suppress: Annotated[bool, typer.Option("--suppress", help="Also drop all future messages, until `spillway unsuppress`.")] = False,
    no_wait: Annotated[bool, typer.Option("--no-wait", help="Return once the erasure is recorded.")] = False,
    dry_run: DryRun = False,
    yes: Yes = False,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Removes a tenant or some of its users from all destinations. This cannot be undone. It removes messages, dead letters, kept
    messages and attempts, and for a tenant its settings."""
    keys = list(dict.fromkeys(keys or ()))

    async def work(admin: Admin) -> int:
        async def call(**options: bool) -> list[Erasure]:
            return await admin.erase_users(tenant, keys, **options) if keys else [await admin.erase_tenant(tenant, **options)]

        told = partial(_told, _who(tenant, keys))
        if dry_run:
            found = await call(dry_run=True)
            return _print(found, f"would be erased: {told(found)}", output)
        if not yes:
            confirmed(f"erase {told(await call(dry_run=True))} permanently?", False)
        found = await call(suppress=suppress, wait=not no_wait)
        after = "; future messages are dropped" if all(one.suppressed for one in found) else ""
        return _print(found, (f"erasing {_who(tenant, keys)}" if no_wait else f"erased {told(found)}") + after, output)

    run_admin(connection, work)


@command(app, examples=("spillway erasure acme user-1", "spillway erasure acme -o json"))
def erasure(tenant: Tenant, keys: Keys = None, output: Format = Output.TABLE, connection: Connection = HERE) -> None:
    """Shows how far the erasure of a tenant or of users has come. Also shows whether they are suppressed."""

    async def show(admin: Admin) -> int:
        found = await admin.erasures(tenant, keys or None)
        if output is Output.JSON:
            print_json(plain(found))
        else:
            print_table(("key", "state", "suppressed", "requested", "erased", "removed"), [
                (one.key or "(all)", one.state.name.lower(), "yes" if one.suppressed else "no", when(one.request_time),
                 when(one.erase_time), _counts([one]) if one.erase_time else "") for one in found])
        return 0

    run_admin(connection, show)


@command(app, examples=("spillway unsuppress acme --key=user-1", "spillway unsuppress acme --whole-tenant"))
def unsuppress(
    tenant: Tenant,
    keys: Keys = None,
    key_options: Annotated[list[str] | None, typer.Option("--key", metavar="ID", help="The key of a user; repeatable.")] = None,
    whole_tenant: Annotated[bool, typer.Option("--whole-tenant", help="The tenant's own suppression; those of users stay.")] = False,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Stores messages again after `erase --suppress`. Succeeds if nothing was suppressed."""
    keys = [*(keys or ()), *(key_options or ())]
    selected_key(tenant, keys[0] if keys else None, None, whole_tenant, False, warns=True)

    async def work(admin: Admin) -> int:
        return _print(await admin.lift_suppressions(tenant, keys or None), f"not suppressed: {_who(tenant, keys or [])}", output)

    run_admin(connection, work)


def _print(found: list[Erasure], sentence: str, output: Output) -> int:
    if output is Output.JSON:
        print_json(plain(found))
    else:
        say(sentence)
    return 0


def _who(tenant: str, keys: list[str]) -> str:
    if not keys:
        return f"the whole tenant {tenant!r}"
    return f"{f'key {keys[0]!r}' if len(keys) == 1 else plural(len(keys), 'key')} of tenant {tenant!r}"


def _told(who: str, found: list[Erasure]) -> str:
    return f"{who} ({_counts(found)})"


def _counts(found: list[Erasure]) -> str:
    parts = [plural(sum(getattr(one, field) for one in found), word) for field, word in (
        ("messages", "message"), ("dead_letters", "dead letter"), ("kept_messages", "kept message"), ("attempts", "attempt"))]
    if found[0].key is None:
        parts.append(f"settings in {plural(found[0].settings, 'place')}")
    return ", ".join(parts)
