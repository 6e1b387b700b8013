"""Decides what `spillway catalog apply` changes. It does no I/O.

It compares the requested entries of the catalog with the stored destinations and routes. An entry
is created or updated, unless another destination has its name, or it needs an OAuth application
that the operator has not given. It is added to the route, so that tenants can subscribe to it,
unless the operator has taken it off all routes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from spillway.client import AlreadyExists, Destination, InvalidArgument, Route, RouteTarget
from spillway.client.files.catalog import Entry
from spillway.client.files.catalog.applying import Bridge, created, is_bridged, updated
from spillway.client.files.field_texts import with_texts
from spillway.client.files.recipes.applying import Applied
from spillway.system.program import program


@dataclass(frozen=True, slots=True)
class Request:
    """Holds the options of the command, once they are checked."""

    entries: Sequence[Entry]
    named: frozenset[str]  # Skipping one of these would defeat the command, so it is an error.
    route: str | None  # None only updates the destinations that exist.
    bridge: Bridge
    applications: Mapping[str, Mapping[str, str]]  # destination -> placeholder -> value
    texts: Mapping[str, str]  # the values of --with
    reset: bool
    remove: Sequence[str] = ()  # the protections that each destination may lose
    move_credentials: bool = False  # whether a new address of the bridge gets them


class Plan(NamedTuple):
    """Says what the cluster should have afterwards."""

    wanted: dict[str, Applied]
    skipped: dict[str, str]  # destination -> why, and what to do about it
    withdrawn: list[str]  # These are updated, but the operator has taken them off all routes.
    offered: list[str]  # These are added to the route.
    route: Route | None  # None if no route changes


def planned(
    request: Request, stored: Mapping[str, Destination], routes: Sequence[Route], usual: Bridge
) -> Plan:
    """Returns the plan. `stored` has the destinations that exist under any name of the catalog, and
    `usual` fills in what the request does not say about the bridge of a new destination. Raises
    AlreadyExists and InvalidArgument."""
    wanted: dict[str, Applied] = {}
    skipped: dict[str, str] = {}
    for entry in request.entries:
        name, old = entry.name, stored.get(entry.name)
        application = request.applications.get(name, {})
        if old is None and request.route is None:
            continue
        if old is not None and not is_bridged(old):
            skipped[name] = "the name is taken by a destination that is not from the catalog"
            if name in request.named or application:
                raise AlreadyExists(f"{name}: {skipped[name]}; delete that one, or keep using it")
        elif old is None and entry.application.keys() - application.keys():
            if name in request.named or application:
                options = " ".join(f"--set {name}.{blank}=…" for blank in entry.application)
                raise InvalidArgument(name, f"needs your OAuth application; add {options}")
            skipped[name] = (
                f"your OAuth application is needed; `{program()} catalog show NAME` says how to "
                "give it"
            )
        else:
            done = (
                Applied(created(entry, request.bridge.over(usual), application))
                if old is None
                else updated(entry, old, request.bridge, application, reset=request.reset)
            )
            _check_ca_is_used(request.bridge, done.destination)
            wanted[name] = done._replace(destination=with_texts(done.destination, request.texts))

    if request.route is None:
        return Plan(wanted, skipped, withdrawn=[], offered=[], route=None)
    withdrawn = [
        name for name in _withdrawn(stored, routes) if name in wanted.keys() - request.named
    ]
    route = next((one for one in routes if one.source == request.route), Route(request.route, ()))
    present = {target.destination for target in route.targets}
    offered = sorted(wanted.keys() - present - set(withdrawn))
    targets = [RouteTarget(name, by_subscription=True) for name in offered]
    changed = replace(route, targets=(*route.targets, *targets)) if targets else None
    return Plan(wanted, skipped, withdrawn, offered, changed)


def _check_ca_is_used(given: Bridge, destination: Destination) -> None:
    if given.ca and destination.http and destination.http.tls is None:
        raise InvalidArgument("--bridge-ca", "needs a --bridge URL with https://")


def _withdrawn(stored: Mapping[str, Destination], routes: Sequence[Route]) -> list[str]:
    """Returns the catalog's destinations that the operator has stopped offering.

    If none at all is on a route, the first run was interrupted before it changed the route, or the
    catalog was switched off as a whole. In both cases, the command should offer them."""
    bridged = {name for name, destination in stored.items() if is_bridged(destination)}
    targets = {target.destination for route in routes for target in route.targets}
    return sorted(bridged - targets) if bridged & targets else []
