"""Says when a change lets a warehouse have events that its syncs have already passed over.

The loader's cursor only moves forward, so such events stay missing until the tenant reloads.
"""

from __future__ import annotations

from collections.abc import Sequence

from spillway.broker.core.tenant_settings import TenantSettings
from spillway.contract.event_names import choice_in, is_chosen, patterns_in
from spillway.contract.warehouses import EVENT_TABLES_DEFAULT
from spillway.contract.withholding import ALL_EVENTS
from spillway.v1.admin_service_pb2 import HttpTarget

_MISSING = "events that earlier syncs have left out stay missing; to load them"


def tenant_reloads(
    old: TenantSettings, new: TenantSettings, categories: Sequence[str]
) -> list[str]:
    """Returns a warning for each setting of a tenant that may now let more events pass.
    `categories` are the destination's consent categories, which a tenant's own replace."""
    if not old.has_url:
        return []
    (old_events, old_filter), (new_events, new_filter) = map(choice_in, (old.filter, new.filter))
    old_patterns = patterns_in(old.filter)
    old_categories, new_categories = (
        {*(one.consent_categories or categories)} for one in (old, new)
    )
    widened = {
        "events": bool(old_events)
        and not (
            new_events and all(is_chosen(name, old_events, old_patterns) for name in new_events)
        ),
        "filter": old_filter not in ("", new_filter),
        "consent_categories": not old_categories <= new_categories,
    }
    return [
        f"{field}: {_MISSING}, reload by changing http.values.since"
        for field, is_wider in widened.items()
        if is_wider
    ]


def destination_reloads(field: str, old: HttpTarget, new: HttpTarget) -> list[str]:
    """Returns a warning for each setting of a warehouse that may now let it load more."""
    old_routes, new_routes = {*old.warehouse_routes}, {*new.warehouse_routes}
    old_filter, new_filter = old.warehouse_filter, new.warehouse_filter
    widened = {
        # An empty list stands for a default, which may let other events pass than any value.
        "warehouse_routes": not new_routes <= old_routes if new_routes else bool(old_routes),
        "warehouse_filter": old_filter not in (ALL_EVENTS, new_filter)
        and (bool(old_filter) or new_filter == ALL_EVENTS),
    }
    how = "reload each tenant by changing its http.values.since"
    warnings = [
        f"{field}.{name}: {_MISSING}, {how}" for name, is_wider in widened.items() if is_wider
    ]
    if (new.warehouse_tables_max or EVENT_TABLES_DEFAULT) > (
        old.warehouse_tables_max or EVENT_TABLES_DEFAULT
    ):
        warnings.append(
            f"{field}.warehouse_tables_max: earlier events that got no table of their own stay "
            f"only in `tracks`; to add them to their tables, {how}"
        )
    return warnings
