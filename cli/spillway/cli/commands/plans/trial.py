"""Counts how events violate a tracking plan, for `spillway plan check`. It does no I/O.

Each event goes through the checker that dispatchers use. The violations are counted by event name,
field, rule and action.
"""

from __future__ import annotations

from typing import NamedTuple

from spillway.contract.plans.checkers import Checkers
from spillway.contract.plans.json_types import either
from spillway.contract.plans.plan import Plan
from spillway.contract.plans.tally import OTHERS, Tally

# Events choose their names and keys, so there is no end to the kinds of violations. Those beyond
# this many are counted together.
KINDS_MAX = 10_000
OTHERS_SHOWN = ("(other violations)", "", "", "")


class Counted(NamedTuple):
    """Counts the events that violate the plan in one way."""

    event: str
    field: str
    rule: str
    action: str
    events: int = 0
    expected_type: str = ""
    actual_type: str = ""


class Trial:
    """Checks events as a dispatcher would."""

    def __init__(self, plan: Plan) -> None:
        self.events = self.violating = 0
        self._tally = Tally()
        self._checkers = Checkers(plan)

    def add(self, header_name: str, payload: bytes) -> None:
        """Checks and counts one event."""
        name, checked = self._checkers.check(payload, header_name)
        self.events += 1
        self.violating += bool(checked.violations)
        self._tally.add(name, checked, KINDS_MAX)

    def rows(self) -> list[Counted]:
        """Returns a row for each event, field, rule and action, the most common first."""
        rows: dict[tuple[str, str, str, str], Counted] = {}
        for kind, count in self._tally.counts.items():
            shown = OTHERS_SHOWN if kind == OTHERS else kind[:4]
            expected_type, actual_type = kind[4:]
            row = rows.get(shown) or Counted(*shown)
            rows[shown] = row._replace(
                events=row.events + count,
                expected_type=either(row.expected_type, expected_type),
                actual_type=either(row.actual_type, actual_type),
            )
        return sorted(rows.values(), key=lambda row: -row.events)
