"""Tries a tracking plan on events, for `spillway plan check`. Pure."""

from __future__ import annotations

from collections import Counter

from spillway.contract.plans.checker import Checker
from spillway.contract.plans.plan import Plan
from spillway.contract.plans.tally import OTHERS, Tally

# Events choose their names and keys, so there is no end to the kinds of violations. Those beyond
# this many are counted together.
KINDS_MAX = 10_000
OTHERS_SHOWN = ("(other violations)", "", "", "")


class Trial:
    """Checks events as a dispatcher would."""

    def __init__(self, plan: Plan) -> None:
        self.events = self.violating = 0
        self._tally = Tally()
        self._plan = plan
        self._checkers = {name: Checker(plan.rule_for(name)) for name in plan.events}

    def add(self, name: str, payload: bytes) -> None:
        """Checks and counts one event."""
        checker = self._checkers.get(name) or Checker(self._plan.rule_for(name))
        checked = checker.check(payload)
        self.events += 1
        self.violating += bool(checked.violations)
        self._tally.add(name, checked, KINDS_MAX)

    def rows(self) -> list[tuple[str, str, str, str, int]]:
        """Returns the event, field, rule, action and count of each kind, the most common first."""
        return [
            (*(OTHERS_SHOWN if kind == OTHERS else kind), count)
            for kind, count in Counter(self._tally.counts).most_common()
        ]
