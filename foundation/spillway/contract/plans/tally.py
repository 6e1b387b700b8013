"""Counts the violations of one tenant by kind. Pure."""

from __future__ import annotations

from collections import Counter

from spillway.contract.plans.results import Checked
from spillway.v1.history_pb2 import TenantAttempts

KINDS_MAX = 99  # a report has room for one more, which stands for all others

Kind = tuple[str, str, str, str]  # event, field, rule and action
OTHERS: Kind = ("", "", "", "")


class Tally:
    """Counts a bounded number of kinds."""

    def __init__(self) -> None:
        self.counts = Counter[Kind]()

    def add(self, event: str, checked: Checked, kinds_max: int = KINDS_MAX) -> None:
        """Counts the violations of one event."""
        for field, rule in checked.violations:
            self.count((event, field, rule, checked.action), 1, kinds_max)

    def count(self, kind: Kind, count: int, kinds_max: int = KINDS_MAX) -> None:
        """Counts violations of one kind."""
        has_room = kind in self.counts or len(self.counts) < kinds_max
        self.counts[kind if has_room else OTHERS] += count

    def write_to(self, report: TenantAttempts, age_seconds: float) -> None:
        """Adds the counts to a part of a RecordAttempts call, with the age of the first."""
        report.violations_age_ms = max(0, int(age_seconds * 1000))
        for (event, field, rule, action), count in self.counts.items():
            report.violations.add(event=event, field=field, rule=rule, action=action, count=count)
