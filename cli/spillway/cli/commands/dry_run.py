"""Asks the cluster what it would say to a change of destinations or routes, for dry runs and before the first step of several."""
from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from spillway.cli.output.printing import remark

if TYPE_CHECKING:
    from spillway.client import Admin, Destination, Route, SpillwayError


class Trial:
    """Tries changes without making them. If the cluster cannot do that, all pass, and a dry run says so once."""

    def __init__(self, admin: Admin, dry_run: bool = True) -> None:
        self._admin = admin
        self._warns = dry_run

    async def of(self, destinations: Sequence[Destination], routes: Sequence[Route] = ()) -> list[tuple[str, ...] | SpillwayError]:
        """See Admin.validate."""
        found = await self._admin.validate(destinations, routes) if destinations or routes else []
        if found is not None:
            return found
        if self._warns:
            self._warns = False
            remark("spillway: warning: the nodes are older than 0.5, or the change is too large to be checked; they may still refuse it")
        return [()] * (len(destinations) + len(routes))

    async def check(self, destination: Destination) -> tuple[str, ...]:
        """Returns the warnings about one destination. Raises the error that would refuse it."""
        verdict, = await self.of([destination])
        if not isinstance(verdict, tuple):
            raise verdict
        return verdict
