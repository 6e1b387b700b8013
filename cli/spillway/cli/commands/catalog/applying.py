"""Carries out `spillway catalog apply`, which creates or updates the catalog's destinations.

It reads the stored destinations and routes, and `plan` decides what they should become. The cluster
validates all changes first. Then the destinations are stored, and last the route that offers them
to tenants. The catalog is large, so destinations with the same result share a line of the report.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from spillway.cli.commands.catalog.plan import Plan, Request, planned
from spillway.cli.commands.destinations_apply import as_json
from spillway.cli.commands.dry_run import Validator, as_validated
from spillway.cli.options.shared import Output
from spillway.cli.output.formatting import first_names, plural
from spillway.cli.output.printing import print_json, remark, say
from spillway.client import Admin, Destination, InvalidArgument, SpillwayError
from spillway.client.files import catalog
from spillway.client.files.catalog.applying import Bridge, usual_bridge
from spillway.client.files.policy_changes import compared, worded
from spillway.client.files.recipes.applying import worded_kept
from spillway.system.program import program

NAMED_MAX = 20  # destinations in one line of the report


async def apply_catalog(
    admin: Admin,
    request: Request,
    first_bridge: Callable[[], Bridge],
    dry_run: bool,
    output: Output,
) -> None:
    """Stores the destinations, and then the route. `first_bridge` gives the defaults if no
    destination of the catalog exists yet."""
    stored = await admin.get_destinations(catalog.names())
    routes = [route async for route in admin.list_routes()]
    plan = planned(request, stored, routes, usual_bridge(stored.values()) or first_bridge())

    results = {
        name: replace(done.destination, move_credentials=request.move_credentials)
        for name, done in plan.wanted.items()
    }
    remove = dict.fromkeys(results, request.remove)
    results |= await _checked(admin, plan, _differing(results.values(), stored), remove, dry_run)
    if not dry_run:
        results |= await _store(admin, plan, _differing(results.values(), stored), remove)

    warnings = [(name, warning) for name, result in results.items() for warning in result.warnings]
    for warning, names in _grouped(warnings).items():
        remark(f"spillway: warning: {first_names(names, NAMED_MAX)}: {warning}")
    if output is Output.JSON:
        print_json(_as_json(plan, stored, results, dry_run))
    else:
        say("\n".join(_report_lines(plan, stored, results, dry_run)))


def _differing(
    wanted: Iterable[Destination], stored: Mapping[str, Destination]
) -> list[Destination]:
    return [
        one
        for one in wanted
        if one.name not in stored or compared(stored[one.name], one, created=False)[1]
    ]


async def _checked(
    admin: Admin,
    plan: Plan,
    destinations: list[Destination],
    remove: Mapping[str, Sequence[str]],
    dry_run: bool,
) -> dict[str, Destination]:
    """Returns the destinations as they would be stored. Raises the error that would refuse one of
    them, or the route."""
    verdicts = await Validator(admin, dry_run).validate(
        destinations, [plan.route] if plan.route else [], remove
    )
    found = {}
    for destination, verdict in zip(destinations, verdicts, strict=False):
        if isinstance(verdict, SpillwayError):
            raise _with_destination_name(destination, verdict)
        found[destination.name] = as_validated(destination, verdict)
    if verdicts and isinstance(verdicts[-1], SpillwayError):  # the route's verdict comes last
        raise verdicts[-1]
    return found


async def _store(
    admin: Admin, plan: Plan, destinations: list[Destination], remove: Mapping[str, Sequence[str]]
) -> dict[str, Destination]:
    """Returns the destinations as they are stored. The route comes last, so that tenants are
    offered nothing new if a step fails, for example because of somebody else's change."""
    found = {}
    try:
        results = await admin.update_destinations(destinations, create=True, remove=remove)
        for destination, result in zip(destinations, results, strict=True):
            if isinstance(result, SpillwayError):
                raise _with_destination_name(destination, result)
            found[destination.name] = result
        if plan.route is not None:
            await (admin.update_route if plan.route.etag else admin.create_route)(plan.route)
    except SpillwayError:
        remark("spillway: some destinations may have been stored; run the command again to finish")
        raise
    return found


def _with_destination_name(destination: Destination, error: SpillwayError) -> SpillwayError:
    if not isinstance(error, InvalidArgument):
        return error
    field = re.sub(r"^destination\.(policy\.)?", "", error.field)
    return InvalidArgument(f"{destination.name}: {field}", error.description)


def _grouped(texts: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Returns the names of the destinations by what is said of them."""
    found: dict[str, list[str]] = {}
    for name, text in texts:
        found.setdefault(text, []).append(name)
    return found


def _as_json(
    plan: Plan, stored: Mapping[str, Destination], results: Mapping[str, Destination], dry_run: bool
) -> dict[str, Any]:
    destinations = []
    for name, new in results.items():
        old = stored.get(name)
        result, changes = compared(
            old or Destination(name), new, created=old is None, for_programs=True
        )
        kept = worded_kept(plan.wanted[name], changes)
        destinations.append(as_json(name, result, changes, dry_run) | {"kept": kept})
    return {
        "destinations": destinations,
        "skipped": plan.skipped,
        "offered": plan.offered,
        "withdrawn": plan.withdrawn,
        "dry_run": dry_run,
    }


def _report_lines(
    plan: Plan, stored: Mapping[str, Destination], results: Mapping[str, Destination], dry_run: bool
) -> list[str]:
    would = "would be " if dry_run else ""
    texts = []
    for name, new in results.items():
        if name in stored:
            result, changes = compared(stored[name], new, created=False)
            details = [*worded(changes), *worded_kept(plan.wanted[name], changes)]
            details = [_without_name(line) for line in details]
            texts.append((name, "\n  ".join([would * bool(changes) + result, *details])))
        elif (bridge := usual_bridge([new])) is not None:
            texts.append((name, f"{would}created\n  bridge: {bridge.url}"))
        else:
            texts.append((name, f"{would}created"))
    texts += [(name, f"skipped, because {why}") for name, why in plan.skipped.items()]
    texts += [
        (name, f"on no route; to offer one again, run `{program()} catalog apply NAME`")
        for name in plan.withdrawn
    ]

    lines = [f"{first_names(names, NAMED_MAX)}: {text}" for text, names in _grouped(texts).items()]
    if plan.route is not None:
        lines.append(
            f"route {plan.route.source}: {would}{'changed' if plan.route.etag else 'created'}, "
            f"with {plural(len(plan.offered), 'new destination')} that tenants can subscribe to"
        )
    return lines or ["no destination of the catalog exists; omit --existing to create them"]


def _without_name(line: str) -> str:
    """Makes the change of a URL read the same for all destinations."""
    return re.sub(r"/destinations/\S*", "/destinations/…", line) if "http.url:" in line else line
