"""Has the admin calls that store and read tracking plans, which are the schemas that a tenant's
events must meet. `Admin` inherits these methods, and `calls` chooses the node for each call."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator

from spillway.client.admin.calls import TIMEOUT_SECONDS, Calls
from spillway.client.admin.convert import from_pb
from spillway.client.model import PlanChange, TrackingPlan
from spillway.v1 import plans_pb2 as pb

SET_PLAN_TIMEOUT_SECONDS = 60.0  # a busy node checks the schemas in its spare time
_LARGE_CHARACTERS = 1 << 20  # a shorter document fits into a request even with its indentation
_INDENTATION = re.compile(r"\n[ \t]+")  # JSON has no line breaks inside its strings


class PlanCalls(Calls):
    """The part of `Admin` that manages tracking plans."""

    async def set_plan(
        self,
        tenant: str,
        document: str,
        *,
        etag: str = "",
        dry_run: bool = False,
        timeout: float = SET_PLAN_TIMEOUT_SECONDS,
    ) -> PlanChange:
        """Creates or replaces a tenant's tracking plan, which is JSON text. It may be an export of
        Segment or RudderStack, which the node converts. Within seconds, it applies to all the
        tenant's deliveries, including those of queued events. `dry_run` only validates and
        compares.

        With `etag`, raises Conflict unless the stored plan has that digest; "none" stands for no
        plan.
        """
        request = pb.SetPlanRequest(
            tenant=tenant, document=_fitted(document), etag=etag, validate_only=dry_run
        )
        response = await self._call(request, timeout, timeout / 2)
        return PlanChange(
            response.digest, response.created, tuple(response.differences), tuple(response.warnings)
        )

    async def get_plan(
        self, tenant: str, *, timeout: float = TIMEOUT_SECONDS
    ) -> TrackingPlan | None:
        """Returns a tenant's tracking plan, or None if it has none."""
        request = pb.GetPlanRequest(tenant=tenant)
        response = await self._call(request, timeout)
        return from_pb(TrackingPlan, response.plan) if response.HasField("plan") else None

    async def delete_plan(self, tenant: str, *, timeout: float = TIMEOUT_SECONDS) -> bool:
        """Removes a tenant's tracking plan, and returns whether it had one. Events that the plan
        held are delivered."""
        response = await self._call(pb.DeletePlanRequest(tenant=tenant), timeout)
        return bool(response.deleted)

    async def list_plans(self, *, timeout: float = TIMEOUT_SECONDS) -> AsyncIterator[TrackingPlan]:
        """Yields all tracking plans, unsorted and without their documents."""
        async for page in self._pages(pb.ListPlansRequest(), timeout):
            for plan in page.plans:
                yield from_pb(TrackingPlan, plan)


def _fitted(document: str) -> str:
    """Removes the indentation of a large document, which is more than half of a usual export."""
    return document if len(document) < _LARGE_CHARACTERS else _INDENTATION.sub("\n", document)
