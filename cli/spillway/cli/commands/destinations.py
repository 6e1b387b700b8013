"""Lists, shows, changes and deletes destinations: destination list, show, delete, stats, apply."""
from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from spillway.cli.commands.destinations_apply import apply_file, compared, told, warn
from spillway.cli.commands.dry_run import Trial
from spillway.cli.frame.running import confirmed, run_admin
from spillway.cli.options.policy_fields import NOTHING, Given, policy_options
from spillway.cli.options.shared import HERE, Connection, DestinationName, DryRun, Format, Output, Yes, command, seconds
from spillway.cli.output.json_values import masked, plain, without_credentials
from spillway.cli.output.printing import JsonList, print_done, print_one, remark
from spillway.cli.output.tables import print_table
from spillway.client.programs.exit_codes import EXIT_UNAVAILABLE

if TYPE_CHECKING:
    from spillway.client import Admin, Destination, HttpTarget

app = typer.Typer(no_args_is_help=True, help="Shows, changes and deletes destinations.")
TABLE_ROWS = 100  # more is hard to read


@command(app, "list", aliases=("ls",), examples=("spillway destination list",
    "spillway destination list -o json"))
def list_all(
    limit: Annotated[int | None, typer.Option("--limit", "-n", min=0, show_default="100 in a table, else 0", help=(
        "List at most this many; 0 lists all."))] = None,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Lists destinations by name. `spillway top` shows how they are doing."""
    most = limit if limit is not None else TABLE_ROWS if output is Output.TABLE else 0

    async def show(admin: Admin) -> int:
        found: list[Destination] = []
        more = False
        count = 0
        printed = JsonList()
        async for one in admin.list_destinations():
            if most and count == most:
                more = True
                break
            count += 1
            if output is Output.JSON:
                printed.add(masked(one))
            else:
                found.append(one)
        if output is Output.JSON:
            printed.end()
        else:
            print_table(("name", "order", "nack policy", "lease", "http"), [
                (one.name, "no" if one.policy.ordered is False else "yes",
                 one.policy.nack_policy.name.lower() if one.policy.nack_policy else "",
                 f"{one.policy.lease_seconds:g} s" if one.policy.lease_seconds else "",
                 (without_credentials(one.http.url) or "a URL for each tenant") if one.http else "") for one in found])
        if more:
            remark(f"there are more than {most}: --limit shows them")
        return 0

    run_admin(connection, show)


@command(app, "show", examples=("spillway destination show billing",))
def show_one(
    name: DestinationName,
    secrets: Annotated[bool, typer.Option("--secrets", help=(
        "Also show signing secrets, values of headers and credentials in the URL."))] = False,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Shows a destination's policy and HTTP target."""

    async def show(admin: Admin) -> int:
        print_one(masked(await admin.get_destination(name), secrets), output)
        return 0

    run_admin(connection, show)


@command(app, "delete", aliases=("rm",), examples=(
    "spillway destination delete crm --yes",))
def delete(name: DestinationName, yes: Yes = False, output: Format = Output.TABLE, connection: Connection = HERE) -> None:
    """Deletes an empty destination and its policy. `spillway purge` and `spillway dead-letter purge` empty one."""

    async def work(admin: Admin) -> int:
        await admin.get_destination(name)  # raises before the question if it does not exist
        confirmed(f"delete destination {name!r} and its policy?", yes)
        await admin.delete_destination(name)
        print_done(f"deleted {name!r}", output, destination=name, state="deleted")
        return 0

    run_admin(connection, work)


@command(app, "stats", examples=(
    "spillway destination stats billing",
    "spillway destination stats billing -o json"))
def stats(name: DestinationName, output: Format = Output.TABLE, connection: Connection = HERE) -> None:
    """Shows the counts of a destination.

    Exit code 4 if some shards did not respond."""

    async def show(admin: Admin) -> int:
        found = await admin.destination_stats(name)
        print_one(plain(found), output)
        return EXIT_UNAVAILABLE if found.shards_missing else 0

    run_admin(connection, show)


@command(app, "apply", examples=(
    "spillway destination apply billing",
    "spillway destination apply crm --url https://crm.example/events --timeout 5s",
    "spillway destination apply crm --nack-policy block_until --attempts-max 10",
    "spillway destination apply crm --status 404=retry --status 5xx=throttle",
    "spillway destination apply -f policy.toml --dry-run",
    "spillway destination apply -f policy.toml"))
@policy_options(policy="DeliveryPolicy")
def apply(
    name: Annotated[str | None, typer.Argument(help="The destination.", metavar="DESTINATION")] = None,
    file: Annotated[Path | None, typer.Option("--file", "-f", metavar="FILE", help=(
        "Apply the destinations in this file, TOML or JSON, instead of a name and options; see docs/reference/policies.md."))] = None,
    dry_run: DryRun = False,
    policy: Given = NOTHING,
    url: Annotated[str | None, typer.Option(help="Send the messages to this URL; '' stops that.")] = None,
    timeout: Annotated[float | None, typer.Option(parser=seconds, metavar="DURATION", help=(
        "Give up on a request after this time (100 ms to 10 min)."))] = None,
    concurrency_max: Annotated[str | None, typer.Option(metavar="N|auto", help=(
        "Send at most this many requests at a time from each dispatcher (1 to 8,192); auto adapts it to the receiver."))] = None,
    allow_private: Annotated[bool | None, typer.Option("--allow-private/--no-allow-private", help=(
        "Also call loopback, private and link-local addresses."))] = None,
    status: Annotated[list[str] | None, typer.Option(metavar="STATUS=OUTCOME", help=(
        "Make an HTTP status (404) or class (5xx) mean delivered, retry, throttle, park, dead_letter or default. Repeatable."))] = None,
    content_type: Annotated[str | None, typer.Option(help=(
        "Send this Content-Type for messages that have none; '' chooses it by the payload."))] = None,
    method: Annotated[str | None, typer.Option(metavar="POST|PUT|PATCH", help="Send requests with this method.")] = None,
    url_per_tenant: Annotated[bool, typer.Option("--url-per-tenant", help=(
        "Instead of --url: send each tenant's messages to its own URL; see `spillway tenant apply`."))] = False,
    output: Format = Output.TABLE,
    connection: Connection = HERE,
) -> None:
    """Creates or changes a destination. Options that are not given keep their value.

    With --file, destinations become exactly what the file says: keys that are not in it take their defaults."""
    http: dict[str, Any] = {"timeout": timeout, "concurrency_max": _concurrency(concurrency_max), "allow_private_addresses": allow_private,
                            "statuses": _statuses(status) if status else None, "content_type": content_type,
                            "method": method and method.upper(), "url_per_tenant": url_per_tenant or None}
    http = {field: value for field, value in http.items() if value is not None}

    if file is not None:
        if name is not None or url is not None or policy or http:
            raise typer.BadParameter("the file has names and policies: give neither a name nor options of a policy", param_hint="--file")
        apply_file(file, dry_run, output, connection)
    if name is None:
        raise typer.BadParameter("give a name, or --file", param_hint="DESTINATION")
    _apply_options(name, policy, url, http, dry_run, output, connection)


def _apply_options(name: str, policy: Given, url: str | None, http: Given, dry_run: bool, output: Output, connection: Connection) -> None:
    """Changes the fields that the user gave, and shows the destination."""
    from spillway.client import Destination, DestinationNotFound

    async def apply_one(admin: Admin) -> int:
        created = False
        try:
            old = await admin.get_destination(name)
        except DestinationNotFound:
            old, created = Destination(name), True
        new = dataclasses.replace(old, policy=dataclasses.replace(old.policy, **policy), http=_changed_target(old.http, url, http))
        done = (dataclasses.replace(new, warnings=await Trial(admin).check(new)) if dry_run else
                await admin.update_destination(new, create=True))

        print_one(masked(done), output, empty=False)
        if output is Output.TABLE:
            result, changes = compared(old, done, created)
            remark("\n".join(told(name, result, changes, dry_run)))
        warn(done)
        return 0

    run_admin(connection, apply_one)


def _changed_target(target: HttpTarget | None, url: str | None, http: Given) -> HttpTarget | None:
    """Returns the target with the fields that the user gave. Raises InvalidArgument if there is no URL for them."""
    from spillway.client import HttpTarget, InvalidArgument

    if http.get("url_per_tenant"):
        target = dataclasses.replace(target or HttpTarget(), url=url or "")
    elif url is not None:
        target = dataclasses.replace(target, url=url, url_per_tenant=False) if url and target else HttpTarget(url) if url else None
    if target is None:
        if http:
            raise InvalidArgument(", ".join(_OPTIONS[field] for field in http), "needs a --url")
        return None

    statuses = {**target.statuses, **http.get("statuses", {})}
    return dataclasses.replace(target, **{
        **http, "statuses": {status: outcome for status, outcome in statuses.items() if outcome != "default"}})


_OPTIONS = {"timeout": "--timeout", "concurrency_max": "--concurrency-max", "allow_private_addresses": "--allow-private",
            "statuses": "--status", "content_type": "--content-type", "method": "--method"}


def _concurrency(option: str | None) -> int | str | None:
    if option is None or option == "auto":
        return option
    try:
        return int(option)
    except ValueError:
        raise typer.BadParameter(f"{option!r} is not a whole number or auto", param_hint="--concurrency-max") from None


def _statuses(options: list[str]) -> dict[str, str]:
    """Parses STATUS=OUTCOME. The outcome "default" removes what is stored for a status."""
    from spillway.client.admin.convert import STATUS_OUTCOMES

    found = {}
    for option in options:
        status, _, outcome = option.partition("=")
        outcome = outcome.strip().lower().replace("-", "_")
        if outcome != "default" and outcome not in STATUS_OUTCOMES:
            raise typer.BadParameter(f"{option!r} is not STATUS=OUTCOME, such as 404=retry; outcomes are {', '.join(STATUS_OUTCOMES)} and "
                                     "default", param_hint="--status")
        found[status.strip().lower()] = outcome
    return found
