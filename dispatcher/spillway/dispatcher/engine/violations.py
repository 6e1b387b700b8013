"""Collects the violations of tracking plans, until `attempts` reports them. Pure."""

from __future__ import annotations

from itertools import islice

from spillway.contract.plans.results import Checked
from spillway.contract.plans.tally import KINDS_MAX, Tally
from spillway.dispatcher.ports import Message, Run
from spillway.primitives.bounded_map import BoundedMap

# Beyond this many kinds in all, each tenant still gets a few.
WAITING_MAX, FEW_KINDS = 65_536, 3
REMEMBERED_MAX = 32_768  # messages that were counted, and may be leased again

Subject = tuple[str, str]  # destination and tenant


class Violations:
    """Has the counts that were not reported yet."""

    def __init__(self) -> None:
        self._tallies: dict[Subject, Tally] = {}
        self._kinds = 0
        self._counted: BoundedMap[tuple[str, str, int, int], None] = BoundedMap(REMEMBERED_MAX)

    def note(self, run: Run, message: Message, event: str, checked: Checked) -> None:
        """Counts the violations of a message, unless this dispatcher has lately done so."""
        identity = run.destination, run.tenant, run.shard, message.sequence
        is_repeat = identity in self._counted
        self._counted.put(identity, None)
        if is_repeat:
            return
        if (tally := self._tallies.get(identity[:2])) is None:
            tally = self._tallies[identity[:2]] = Tally()
        before = len(tally.counts)
        tally.add(event, checked, KINDS_MAX if self._kinds < WAITING_MAX else FEW_KINDS)
        self._kinds += len(tally.counts) - before

    def take(self, most: int) -> dict[Subject, Tally]:
        """Removes and returns the counts of the tenants that have waited longest."""
        taken = {one: self._tallies.pop(one) for one in list(islice(self._tallies, most))}
        self._kinds -= sum(len(tally.counts) for tally in taken.values())
        return taken
