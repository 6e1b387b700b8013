"""Has the cluster validate changes of destinations and routes without storing them.

That is how `--dry-run` gets the errors and warnings of the real change. A command that stores
several things also validates them all first, so that it does not fail halfway.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from spillway.cli.output.printing import remark

if TYPE_CHECKING:
    from spillway.client import Admin, Destination, Route, SpillwayError, Verdict


class Validator:
    """Validates changes without making them. If they are too large for that, all pass, and a dry
    run warns of that once."""

    def __init__(self, admin: Admin, dry_run: bool = True) -> None:
        self._admin = admin
        self._warns = dry_run

    async def validate(
        self,
        destinations: Sequence[Destination],
        routes: Sequence[Route] = (),
        remove: Mapping[str, Sequence[str]] | None = None,
    ) -> list[Verdict | SpillwayError]:
        """Returns a verdict or an error for each change; see `Admin.validate`."""
        from spillway.client import Verdict

        if not (destinations or routes):
            return []
        found = await self._admin.validate(destinations, routes, remove=remove)
        if found is not None:
            return found
        if self._warns:
            self._warns = False
            remark(
                "spillway: warning: the change could not be validated, because it is too large; "
                "the nodes may still reject it"
            )
        return [Verdict()] * (len(destinations) + len(routes))

    async def check(self, destination: Destination, remove: Sequence[str] = ()) -> Destination:
        """Returns one destination as it would be stored. Raises the error that would refuse it."""
        (verdict,) = await self.validate([destination], remove={destination.name: remove})
        if isinstance(verdict, Exception):
            raise verdict
        return as_validated(destination, verdict)


def as_validated(destination: Destination, verdict: Verdict) -> Destination:
    """Returns a destination as it would be stored, with its warnings. Defaults may be missing."""
    window = verdict.dedup_window or destination.policy.dedup_window
    return replace(
        destination,
        policy=replace(destination.policy, dedup_window=window),
        http=verdict.http or destination.http,
        warnings=verdict.warnings,
    )
