"""Remembers that an endpoint was deleted, so that an operator's file, which may be older, does not
bring it back unasked. The memory ends when the tenant has a receiver again."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace
from spillway.broker.core.tenant_settings import UNSET, TenantSettings
from spillway.broker.errors import RequestError
from spillway.contract.http.origins import has_credentials, read_endpoint
from spillway.v1 import admin_service_pb2 as pb

# With this in its `remove`, a request may bring a deleted endpoint back.
DELETED = "deleted"


def check_revival(
    field: str,
    target: pb.HttpTarget,
    old: TenantSettings,
    new: TenantSettings,
    step: pb.EndpointStep.ValueType,
    remove: Sequence[str],
) -> None:
    """Raises RequestError if a change that may be outdated undoes a deletion without saying so."""
    if not old.deleted or DELETED in remove:
        return
    subscribes = old.deleted == "endpoint" and step == pb.ENDPOINT_STEP_CONNECT
    if subscribes or _gets_receiver(target, old, new):
        raise RequestError(
            field,
            "would bring back an endpoint that was deleted. To keep it deleted, take it out of "
            f"your settings. To create it again, add {DELETED!r} to `remove` (--remove {DELETED})",
        )


def with_deletion(
    target: pb.HttpTarget,
    old: TenantSettings,
    new: TenantSettings,
    step: pb.EndpointStep.ValueType,
    *,
    by_customer: bool,
) -> TenantSettings:
    """Returns the new settings with their `deleted`."""
    # Removing the URL is how a warehouse is disconnected.
    if old.has_url and not new.has_url and (by_customer or target.warehouse):
        return replace(new, deleted="url")
    # Settings that are created empty on purpose must not pass for a tombstone.
    is_created_empty = old.is_tombstone and new == UNSET and not step
    if not old.deleted or is_created_empty or _gets_receiver(target, old, new):
        return new
    return replace(new, deleted=old.deleted)


def _gets_receiver(target: pb.HttpTarget, old: TenantSettings, new: TenantSettings) -> bool:
    had_credentials, has_any = (has_credentials(read_endpoint(one.endpoint)) for one in (old, new))
    resumes = old.deleted == "endpoint" and old.disabled and not new.disabled
    return new.has_url or (has_any and not had_credentials) or (resumes and bool(target.url))
