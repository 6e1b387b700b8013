"""Collects the violations of tracking plans, until `attempts` reports them. Pure."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

from spillway.contract.plans.results import Checked
from spillway.contract.plans.tally import KINDS_MAX, Tally
from spillway.dispatcher.ports import Message, Run
from spillway.primitives.bounded_map import BoundedMap
from spillway.v1.history_pb2 import TenantAttempts

# Beyond this many kinds in all, each tenant still gets a few.
WAITING_MAX, FEW_KINDS = 65_536, 3
REMEMBERED_MAX = 32_768  # messages that were counted, and may be leased again
# Older counts are dropped. They may name a user who has been erased since, which shards recognise
# only for an hour.
AGE_SECONDS_MAX = 1800.0

Subject = tuple[str, str]  # destination and tenant


class _Waiting(NamedTuple):
    tally: Tally
    since: float  # when the first was found


class Violations:
    """Keeps counts until their report has succeeded."""

    def __init__(self, now: Callable[[], float]) -> None:
        self.now = now
        self._waiting: dict[Subject, _Waiting] = {}
        self._kinds = 0
        self._counted: BoundedMap[tuple[str, str, int, int], None] = BoundedMap(REMEMBERED_MAX)

    def note(self, run: Run, message: Message, event: str, checked: Checked) -> None:
        """Counts the violations of a message, unless this dispatcher has lately done so."""
        identity = run.destination, run.tenant, run.shard, message.sequence
        is_repeat = identity in self._counted
        self._counted.put(identity, None)
        if is_repeat:
            return

        subject = run.destination, run.tenant
        if (waiting := self._waiting.get(subject)) is None:
            waiting = self._waiting[subject] = _Waiting(Tally(), self.now())
        before = len(waiting.tally.counts)
        waiting.tally.add(event, checked, KINDS_MAX if self._kinds < WAITING_MAX else FEW_KINDS)
        self._kinds += len(waiting.tally.counts) - before

    def next_subjects(self, most: int) -> list[Subject]:
        """Returns the tenants that have waited longest for a report."""
        return list(islice(self._waiting, most))

    def move_to(self, report: TenantAttempts) -> int:
        """Moves a tenant's counts into its report. If they are too old, it drops them, and returns
        their sum."""
        if (waiting := self._remove((report.destination, report.tenant))) is None:
            return 0
        age_seconds = self.now() - waiting.since
        if age_seconds > AGE_SECONDS_MAX:
            return waiting.tally.counts.total()
        waiting.tally.write_to(report, age_seconds)
        return 0

    def put_back(self, report: TenantAttempts, made_at: float) -> None:
        """Adds the counts of a report that has failed to those that were found since."""
        if not report.violations:
            return
        subject = report.destination, report.tenant
        later = self._remove(subject)
        tally = Tally() if later is None else later.tally
        for kind in report.violations:
            tally.count((kind.event, kind.field, kind.rule, kind.action), kind.count)
        self._waiting[subject] = _Waiting(tally, made_at - report.violations_age_ms / 1000)
        self._kinds += len(tally.counts)

    def total(self) -> int:
        """Returns how many violations are not reported yet."""
        return sum(waiting.tally.counts.total() for waiting in self._waiting.values())

    def _remove(self, subject: Subject) -> _Waiting | None:
        waiting = self._waiting.pop(subject, None)
        if waiting is not None:
            self._kinds -= len(waiting.tally.counts)
        return waiting
