"""Remembers which choices of events a customer has made, so that an operator's file, which may be
older, does not replace them unasked. A choice is the `events` and `filter` of a tenant or of one of
its subscriptions."""

from __future__ import annotations

from msgspec.structs import replace
from spillway.broker.core.tenant_settings import TenantSettings
from spillway.broker.services.admin.convert.removals import Removal, check_removals
from spillway.contract.event_names import choice_in
from spillway.v1.admin_service_pb2 import PatchTenantsRequest


def with_customer_choices(
    field: str,
    old: TenantSettings,
    new: TenantSettings,
    request: PatchTenantsRequest,
    *,
    may_be_outdated: bool,
) -> TenantSettings:
    """Returns the new settings with their `customer_choices`. Raises RequestError if an operator's
    change that `may_be_outdated` replaces one of them, and its `remove` does not name that."""
    before, after = _filters(old), _filters(new)
    changed = {name for name, text in after.items() if text != before.get(name, "")}
    if request.as_customer:
        names = changed.union(old.customer_choices).intersection(after)
        return replace(new, customer_choices=tuple(sorted(names)))

    removals = [
        Removal(f"subscriptions.{name}.{part}" if name else part, f"the customer's own {part}")
        for name in sorted(changed.intersection(old.customer_choices))
        for part, had, has in zip(
            ("events", "filter"), choice_in(before[name]), choice_in(after[name]), strict=True
        )
        if had != has and may_be_outdated
    ]
    check_removals(field, removals, request.remove)
    kept = set(after) - changed
    return replace(new, customer_choices=tuple(sorted(kept.intersection(old.customer_choices))))


def _filters(settings: TenantSettings) -> dict[str, str]:
    return {"": settings.filter} | {one.target: one.filter for one in settings.subscriptions}
