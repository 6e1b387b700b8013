"""Defines `spillway route`: list, show, create, add, remove, apply, colocate and delete.

A route copies each message that is sent to its name, the source, to several targets. `add` and
`remove` read the route, change its targets, and write it back unless somebody else has changed it.
`apply` has the cluster validate all routes of a file, and then stores those that differ.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from spillway.cli.commands.destinations_apply import differing
from spillway.cli.commands.dry_run import Validator
from spillway.cli.commands.routes.order import targets_first
from spillway.cli.frame.running import command
from spillway.cli.options.shared import DryRun, Format, Output, Remove, SourceName, seconds
from spillway.cli.output.json_values import plain
from spillway.cli.output.printing import print_done, print_json, print_list, remark, say
from spillway.cli.output.tables import print_table
from spillway.contract.policy import duration_text
from spillway.contract.text import quoted
from spillway.system.program import program

if TYPE_CHECKING:
    from spillway.client import Admin, Destination, Route, RouteTarget

app = typer.Typer(no_args_is_help=True, help="Manages routes, which copy messages to destinations.")
LISTED_MAX = 10  # If a route has more targets by subscription, `route list` only counts them.
BySubscription = Annotated[
    bool,
    typer.Option(
        "--by-subscription",
        help=("Copy a tenant's messages to a target only if the tenant subscribes to it."),
    ),
]
SkipOverBudget = Annotated[
    bool | None,
    typer.Option(
        "--skip-over-budget/--refuse-over-budget",
        help=(
            "When a target is over its storage quota, either skip that target or reject the "
            "message for all targets. The default is to skip with --by-subscription, and to "
            "reject otherwise."
        ),
    ),
]


@command(app, "list", aliases=("ls",), examples=("spillway route list",))
async def list_all(admin: Admin, output: Format = Output.TABLE) -> None:
    """Lists all routes by source."""
    found = [route async for route in admin.list_routes()]
    if output is Output.JSON:
        print_json(plain(found))
    elif not found:
        say("there are no routes")
    else:
        _print(found, LISTED_MAX)


@command(app, "show", examples=("spillway route show events",))
async def show_one(admin: Admin, source: SourceName, output: Format = Output.TABLE) -> None:
    """Shows one route."""
    _print_one(await admin.get_route(source), output)


@command(
    app,
    "create",
    examples=(
        "spillway route create orders billing",
        "spillway route create identify billing crm --by-subscription",
        'spillway route create pages billing crm --filter \'headers["kind"] == "page"\'',
    ),
)
async def create(
    admin: Admin,
    source: SourceName,
    target: Annotated[
        list[str],
        typer.Argument(
            help="Destinations that get a copy, or sources of other routes.", metavar="TARGET"
        ),
    ],
    filter_: Annotated[
        str,
        typer.Option(
            "--filter",
            metavar="CEL",
            help=(
                'Copy only messages that match this filter, such as headers["kind"] == "order". '
                "For a different filter per target, use `route apply`."
            ),
        ),
    ] = "",
    by_subscription: BySubscription = False,
    skip_over_budget: SkipOverBudget = None,
    dedup_window: Annotated[
        float | None,
        typer.Option(
            parser=seconds,
            metavar="DURATION",
            help=(
                "Drop records that repeat a dedup id within this time. Defaults to the longest "
                "window among the targets, where one that sets none counts as 24h."
            ),
        ),
    ] = None,
    output: Format = Output.TABLE,
) -> None:
    """Creates a route. Fails if the source already has one."""
    from spillway.client import Route, RouteTarget

    skip = by_subscription if skip_over_budget is None else skip_over_budget
    route = Route(
        source,
        tuple(RouteTarget(name, filter_, skip, by_subscription) for name in target),
        dedup_window=dedup_window,
    )
    for verdict in await Validator(admin, dry_run=False).validate([], [route] if filter_ else []):
        # This validation is only for its warnings. `create_route` raises any error again.
        for warning in () if isinstance(verdict, Exception) else verdict.warnings:
            remark(f"spillway: warning: {warning}")
    _print_one(await admin.create_route(route), output)


@command(
    app,
    "add",
    examples=(
        "spillway route add signups crm --by-subscription",
        "spillway route add signups billing",
    ),
)
async def add(
    admin: Admin,
    source: SourceName,
    target: Annotated[
        list[str],
        typer.Argument(
            help="Destinations that get a copy, or sources of other routes.", metavar="TARGET"
        ),
    ],
    filter_: Annotated[
        str,
        typer.Option("--filter", metavar="CEL", help="Copy only messages that match this filter."),
    ] = "",
    by_subscription: BySubscription = False,
    skip_over_budget: SkipOverBudget = None,
    dedup_window: Annotated[
        float | None,
        typer.Option(
            parser=seconds,
            metavar="DURATION",
            help=(
                "Drop records that repeat a dedup id within this time. Defaults to the route's "
                "current window, or the longest among the targets."
            ),
        ),
    ] = None,
    dry_run: DryRun = False,
    output: Format = Output.TABLE,
) -> None:
    """Adds targets to a route, creating the route if necessary. Existing targets are kept. Fails if
    the route already has one of the targets with different options."""
    from spillway.client import InvalidArgument, Route, RouteNotFound, RouteTarget

    try:
        old = await admin.get_route(source)
    except RouteNotFound:
        old = Route(source, ())
    skip = by_subscription if skip_over_budget is None else skip_over_budget
    targets = {existing.destination: existing for existing in old.targets}
    for name in target:
        wanted = RouteTarget(name, filter_, skip, by_subscription)
        # Replacing the target would be dangerous: a forgotten --by-subscription or --filter would
        # send it every tenant's messages.
        if (present := targets.setdefault(name, wanted)) != wanted:
            raise InvalidArgument(
                "target",
                "the route already has this target with other options "
                f"({_describe_target(present)}); remove the target first, or use route apply",
            )
    window = old.dedup_window if dedup_window is None else dedup_window
    await _replace(
        admin,
        old,
        dataclasses.replace(old, targets=tuple(targets.values()), dedup_window=window),
        dry_run,
        output,
    )


@command(app, "remove", examples=("spillway route remove signups crm",))
async def remove(
    admin: Admin,
    source: SourceName,
    target: Annotated[list[str], typer.Argument(help="The targets to remove.", metavar="TARGET")],
    confirmed: Remove = None,
    dry_run: DryRun = False,
    output: Format = Output.TABLE,
) -> None:
    """Removes targets from a route. Copies that are already queued are still delivered."""
    from spillway.client import InvalidArgument

    old = await admin.get_route(source)
    for name in target:
        if all(existing.destination != name for existing in old.targets):
            raise InvalidArgument(
                "target",
                f"the route has no target {name!r}; see: {program()} route show {quoted(source)}",
            )
    left = tuple(existing for existing in old.targets if existing.destination not in target)
    if not left:
        raise InvalidArgument(
            "target",
            f"cannot remove a route's last target; to delete the route: {program()} route delete "
            f"{quoted(source)}",
        )
    paths = [*(f"targets.{name}" for name in target), *(confirmed or ())]
    await _replace(admin, old, dataclasses.replace(old, targets=left), dry_run, output, paths)


async def _replace(
    admin: Admin,
    old: Route,
    wanted: Route,
    dry_run: bool,
    output: Output,
    paths: Sequence[str] = (),
) -> None:
    """Stores a changed route, unless somebody has changed it since. One that had no targets is
    created. `paths` names what is meant to be removed."""
    from spillway.client import SpillwayError

    result = "unchanged" if wanted == old else "changed" if old.targets else "created"
    if wanted != old:
        for verdict in await Validator(admin, dry_run).validate([], [wanted], {old.source: paths}):
            if isinstance(verdict, SpillwayError):
                raise verdict
            for warning in verdict.warnings:
                remark(f"spillway: warning: {warning}")
        if not dry_run:
            await (
                admin.update_route(wanted, remove=paths)
                if old.targets
                else admin.create_route(wanted)
            )
    if output is Output.JSON:
        print_json({"source": old.source, "result": result, "dry_run": dry_run})
    else:
        say(f"{old.source}: {'would be ' if dry_run and wanted != old else ''}{result}")
        _print_changes(old.targets, wanted.targets)
        if old.dedup_window != wanted.dedup_window:
            say(f"  dedup_window: {_window(old.dedup_window)} -> {_window(wanted.dedup_window)}")


@command(
    app,
    "apply",
    examples=(
        "spillway route apply -f policy.toml --dry-run",
        "spillway route apply -f policy.toml",
    ),
)
async def apply(
    admin: Admin,
    file: Annotated[
        Path,
        typer.Option(
            "--file",
            "-f",
            metavar="FILE.toml",
            help="File with routes; see docs/reference/policies.md.",
        ),
    ],
    removed: Remove = None,
    dry_run: DryRun = False,
    output: Format = Output.TABLE,
) -> int:
    """Applies the routes in a file, and shows what changed.

    The file may list routes in any order, and routes that it omits are left unchanged. A missing
    destination is created if a route needs it and the file defines it. Other destinations that
    differ from the file are only listed. If any route is rejected, nothing is changed.

    A route is rejected if it leaves out a target that has subscribers, or a target's filter or
    by_subscription, unless --remove names that, as in targets.crm or targets.crm.filter."""
    from spillway.client.files.explicit_removals import emptied_in_file
    from spillway.client.files.policy_file import load_routes, only_other_tables
    from spillway.client.files.policy_text import read_tables

    done = []
    try:
        tables = read_tables(file)
        if only_other_tables("route", tables):
            remark(
                f"{file} has no routes; apply its destinations: {program()} destination apply -f "
                f"{quoted(str(file))}"
            )
            return 0
        routes = load_routes(file, tables)
        emptied = emptied_in_file(file, "route", tables)
        paths = {
            route.source: [*(removed or ()), *emptied.get(route.source, ())]
            for route in routes.values()
        }
        async for old, wanted in _apply(admin, file, tables, routes, paths, dry_run):
            result = "created" if old is None else "unchanged" if _same(old, wanted) else "changed"
            done.append({"source": wanted.source, "result": result, "dry_run": dry_run})
            if output is Output.TABLE:
                say(
                    f"{wanted.source}: "
                    f"{'would be ' if dry_run and result != 'unchanged' else ''}{result}"
                )
                _print_changes(old.targets if old is not None else (), wanted.targets)
                if (was := old.dedup_window if old is not None else None) != wanted.dedup_window:
                    say(f"  dedup_window: {_window(was)} -> {_window(wanted.dedup_window)}")
        if text := await _unapplied_destinations(admin, file, tables, routes.values(), dry_run):
            (say if output is Output.TABLE else remark)(text)
    finally:
        if output is Output.JSON:
            print_json(done)
    return 0


async def _unapplied_destinations(
    admin: Admin, file: Path, tables: Any, routes: Iterable[Route], dry_run: bool
) -> str:
    """Says which destinations still differ from the file, or returns "" if none does."""
    from spillway.client import SpillwayError
    from spillway.client.files.policy_file import load_destinations

    if not tables.get("destination"):
        return ""
    remedy = f"apply them: {program()} destination apply -f {quoted(str(file))}"
    try:
        wanted = load_destinations(file, tables)
        # A dry run has not created these, but has said that it would.
        created = await _missing_destinations(admin, file, tables, routes) if dry_run else {}
        rest = {where: one for where, one in wanted.items() if where not in created}
        names = await differing(admin, file, rest)
    except SpillwayError as error:  # The routes are applied, so this must not fail the command.
        return f"the file's destinations could not be compared ({error}); {remedy}"
    if not names:
        return ""
    more = f" and {len(names) - LISTED_MAX} more" if len(names) > LISTED_MAX else ""
    listed = ", ".join(names[:LISTED_MAX]) + more
    return f"destinations that differ from the file, and are not applied: {listed}; {remedy}"


async def _apply(
    admin: Admin,
    file: Path,
    tables: Any,
    routes: dict[str, Route],
    paths: dict[str, list[str]],
    dry_run: bool,
) -> AsyncIterator[tuple[Route | None, Route]]:
    """Has the cluster check all routes of a file, then stores them. Yields each with the one that
    it replaces. `paths` names what each route is meant to remove."""
    from spillway.client import InvalidArgument, RouteNotFound, SpillwayError
    from spillway.client.files.policy_file import in_file

    def placed(where: str, error: SpillwayError) -> SpillwayError:
        return in_file(file, where, error) if isinstance(error, InvalidArgument) else error

    wanted = {route.source: route for route in routes.values()}
    places = {route.source: where for where, route in routes.items()}  # in the file, for errors
    stored = {route.source: route async for route in admin.list_routes()}
    # Lists leave out what the token may not change, or what the node has not heard of yet.
    for source in wanted.keys() - stored.keys():
        with suppress(RouteNotFound, InvalidArgument):
            stored[source] = await admin.get_route(source)
    try:
        order = targets_first(wanted, stored)
    except InvalidArgument as error:
        raise placed("", error) from None
    changed = {
        source: wanted[source]
        for source in order
        if source not in stored or not _same(stored[source], wanted[source])
    }
    needed = await _missing_destinations(admin, file, tables, changed.values())

    verdicts = await Validator(admin, dry_run).validate(
        [*needed.values()], [*changed.values()], paths
    )
    validated_places = [*needed, *(places[source] for source in changed)]
    # The verdicts end at the first error.
    for where, verdict in zip(validated_places, verdicts, strict=False):
        if isinstance(verdict, SpillwayError):
            raise placed(where, verdict)
        for warning in verdict.warnings:
            remark(f"spillway: warning: {warning}")

    created = (
        [*needed.values()]
        if dry_run
        else await admin.update_destinations([*needed.values()], create=True)
    )
    for where, result in zip(needed, created, strict=True):
        if isinstance(result, SpillwayError):
            raise placed(where, result)
        remark(
            f"destination {result.name}: {'would be ' if dry_run else ''}created, because a route "
            "needs it"
        )
    for source in order:
        old = stored.get(source)
        if source in changed and not dry_run:
            try:
                await admin.update_route(
                    dataclasses.replace(wanted[source], etag=old.etag if old else ""),
                    create=True,
                    remove=paths[source],
                )
            except InvalidArgument as error:
                raise placed(places[source], error) from None
        yield old, wanted[source]


def _same(stored: Route, wanted: Route) -> bool:
    return dataclasses.replace(stored, etag="") == wanted


async def _missing_destinations(
    admin: Admin, file: Path, tables: Any, routes: Iterable[Route]
) -> dict[str, Destination]:
    """Returns the destinations of a file that routes lead to and that do not exist, by their
    places in the file."""
    from spillway.client.files.policy_file import load_destinations

    if not tables.get("destination"):
        return {}
    targets = {target.destination for route in routes for target in route.targets}
    named = {
        where: destination
        for where, destination in load_destinations(file, tables).items()
        if destination.name in targets
    }
    known = await admin.get_destinations([destination.name for destination in named.values()])
    return {
        where: destination for where, destination in named.items() if destination.name not in known
    }


def _print_changes(old: Sequence[RouteTarget], new: Sequence[RouteTarget]) -> None:
    for sign, targets, others in (("-", old, new), ("+", new, old)):
        for target in targets:
            if target not in others:
                say(f"  {sign} {_describe_target(target)}")


@command(
    app,
    "colocate",
    examples=("spillway route colocate events --dry-run", "spillway route colocate events metrics"),
)
async def colocate(
    admin: Admin,
    source: SourceName,
    target: Annotated[
        list[str] | None, typer.Argument(help="Only these destinations.", metavar="TARGET")
    ] = None,
    undo: Annotated[
        bool,
        typer.Option(
            "--undo",
            help=(
                "Undo the colocation. Useful if most of the destinations' messages do not come "
                "through this route."
            ),
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Show which route each destination is colocated with, without moving anything.",
        ),
    ] = False,
    output: Format = Output.TABLE,
) -> int:
    """Speeds up a route by moving its targets to the same shards.

    New destinations are colocated automatically. During the move, producers wait for up to 3 s, and
    messages stay in order. Tenants with a backlog or dead letters are not moved, in which case the
    exit code is 1."""
    found = await admin.colocate_route(source, target or (), undo=undo, dry_run=dry_run)
    rows = (
        (colocation.destination, colocation.source or "(no route)", str(colocation.tenants_left))
        for colocation in found
    )
    print_list(found, output, ("destination", "colocated with", "tenants elsewhere"), rows)
    if dry_run or not any(
        colocation.tenants_left or colocation.source != ("" if undo else source)
        for colocation in found
    ):
        return 0
    remark(
        "spillway: some tenants were not moved, because they have messages or dead letters; "
        "deliver, redrive or purge those, then run this command again. If many destinations have "
        "such tenants, move fewer destinations at a time"
    )
    return 1


@command(app, "delete", examples=("spillway route delete orders",))
async def delete(admin: Admin, source: SourceName, output: Format = Output.TABLE) -> None:
    """Deletes a route. Messages that it has already accepted are still copied to its targets."""
    await admin.delete_route(source)
    print_done(f"deleted the route of {source!r}", output, source=source, state="deleted")


def _print_one(route: Route, output: Output) -> None:
    if output is Output.JSON:
        print_json(plain(route))
    else:
        _print([route])


def _describe_target(target: RouteTarget) -> str:
    options = ", skipped while over its storage quota" if target.skip_over_budget else ""
    if target.by_subscription:
        options = ", by subscription" + (
            "" if target.skip_over_budget else ", rejecting messages while over its storage quota"
        )
    return target.destination + (f" where {target.filter}" if target.filter else "") + options


def _window(window: float | None) -> str:
    return "the default from its targets" if window is None else duration_text(window)


def _print(routes: list[Route], subscribed_max: float = math.inf) -> None:
    """Prints a row for each target. If a route has more than `subscribed_max` by subscription, one
    row counts those."""
    rows = []
    for route in routes:
        count = sum(target.by_subscription for target in route.targets)
        rows += [
            (
                route.source,
                target.destination,
                target.filter,
                "skip" if target.skip_over_budget else "refuse",
                "subscribers" if target.by_subscription else "all tenants",
            )
            for target in route.targets
            if count <= subscribed_max or not target.by_subscription
        ]
        if count > subscribed_max:
            rows.append((route.source, f"({count} targets; see route show)", "", "", "subscribers"))
    head = ("source", "target", "filter", "over quota", "for")
    has_subscriptions = any(target.by_subscription for route in routes for target in route.targets)
    columns = len(head) if has_subscriptions else len(head) - 1
    print_table(head[:columns], [row[:columns] for row in rows])
    for route in routes:
        if route.dedup_window is not None:
            say(f"{route.source} has a dedup window of {_window(route.dedup_window)}")
