"""Counts how events violate a tracking plan. Pure."""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

from spillway.contract.plans.checker import Checker
from spillway.contract.plans.plan import Plan

# Events choose their names and keys, so there is no end to the kinds of violations. Those beyond
# this many are counted under OTHER.
KINDS_MAX = 10_000
OTHER = "(other)"


class Kind(NamedTuple):
    """Says what is counted together."""

    event: str
    field: str
    rule: str
    action: str


class Tally:
    """Checks events as a dispatcher would."""

    def __init__(self, plan: Plan) -> None:
        self.events = self.violating = 0
        self.counts: Counter[Kind] = Counter()
        self._plan = plan
        self._checkers = {name: Checker(plan.rule_for(name)) for name in plan.events}

    def add(self, name: str, payload: bytes) -> None:
        """Checks and counts one event."""
        checker = self._checkers.get(name) or Checker(self._plan.rule_for(name))
        checked = checker.check(payload)
        self.events += 1
        self.violating += bool(checked.violations)
        for field, rule in checked.violations:
            kind = Kind(name, field, rule, checked.action)
            if kind not in self.counts and len(self.counts) >= KINDS_MAX:
                kind = kind._replace(event=OTHER, field=OTHER)
            self.counts[kind] += 1
