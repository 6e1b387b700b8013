"""Warns of changes that probably give warehouses other events than the operator intends.

`contract.withholding` decides what they load. A mistyped route or filter there causes no error.
"""

from __future__ import annotations

from collections.abc import Iterator

from spillway.broker.core.directory import Directory
from spillway.broker.services.diagnosis import setting_rules as rules
from spillway.broker.services.diagnosis.event_names import EventNames
from spillway.v1 import admin_service_pb2 as pb

ROUTES_MAX = 8  # a filter is tried only if so few routes feed the warehouse


def unknown_routes(directory: Directory, http: pb.HttpTarget) -> Iterator[str]:
    """Yields a warning for each of a warehouse's routes that is neither a route nor an archive."""
    for source in http.warehouse_routes:
        destination = directory.destinations.get(source)
        if source not in directory.routes and (destination is None or destination.http is not None):
            yield (
                f"destination.http.warehouse_routes: there is no route {source!r}; unless it is "
                "deleted or yet to be created, correct the name"
            )


async def filter_warnings(
    directory: Directory, names: EventNames, http: pb.HttpTarget
) -> list[str]:
    """Returns a warning if no recent event passes a warehouse's filter. Raises Unavailable."""
    sources = [name for name in http.warehouse_routes if name in directory.routes]
    sources = sources or list(directory.entry_routes())
    if len(sources) > ROUTES_MAX:
        return []
    samples = [await names.shapes_of_all(source) for source in sources]
    verdicts = [rules.passes_any(http.warehouse_filter, None, one) for one in samples if one.shapes]
    if verdicts and all(verdict is False for verdict in verdicts):
        return [f"destination.http.warehouse_filter: {rules.filter_warning().text}"]
    return []
