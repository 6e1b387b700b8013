"""Finds the consent categories that a tenant's events need at a destination.

A tenant's own categories replace those of the destination. An additional endpoint without any has
those of the tenant that owns it.
"""

from __future__ import annotations

from spillway.broker.core.directory import Destination
from spillway.broker.core.queue_names import Subject, encode_subject
from spillway.broker.runtime.hub.warehouses import warehouse_of
from spillway.broker.runtime.peers.tenant_cache import TenantCache
from spillway.broker.services.rpc.cached_sources import settings_of
from spillway.contract.endpoints import owner_of
from spillway.contract.opt_outs import WAREHOUSE_QUERY, Tool, tool_of


def as_tool(destination: Destination) -> Tool:
    """Returns the names and consent categories by which an event can opt out of a destination.
    Segment calls that a tool."""
    policy, http = destination.policy, destination.http
    return tool_of(
        destination.name,
        policy.segment_names,
        policy.consent_categories,
        policy.segment_all,
        http is not None,
        bool(warehouse_of(destination))
        or (http is not None and WAREHOUSE_QUERY.encode() in http.delivery),
    )


def consent_subjects(destination: Destination, tenant: str) -> list[Subject]:
    """Returns whose settings may have a tenant's categories. The first that has any wins."""
    owner = owner_of(destination.policy, tenant)
    names = [tenant] if owner == tenant else [tenant, owner]
    return [encode_subject(destination.name, name) for name in names]


async def tool_for(cache: TenantCache, destination: Destination, tenant: str) -> Tool:
    """Returns a destination as a tool, with the categories that apply to a tenant. Raises
    Unavailable."""
    subjects = consent_subjects(destination, tenant)
    found = await settings_of(cache, set(subjects))
    for subject in subjects:
        if categories := found[subject].consent_categories:
            return as_tool(destination)._replace(categories=categories)
    return as_tool(destination)
