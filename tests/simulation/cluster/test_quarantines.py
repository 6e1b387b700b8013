"""Checks that the world of tracking plans holds queues, and notices if they are never released."""

from __future__ import annotations

import pytest
from spillway.broker.runtime.jobs.quarantine_release import QuarantineRelease

from tests.simulation.cluster.quarantines import QuarantineWorld
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import Options

QUIET = Options(nodes=1, seconds=3.0)


def test_held_queues_are_released_and_their_violations_counted() -> None:
    counts = QuarantineWorld(1, QUIET).run()
    assert counts["held queues released by a plan"] and counts["violations balanced"]


def test_a_changed_plan_that_is_overlooked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(QuarantineRelease, "_endpoint_of", lambda *_: None)
    with pytest.raises(Violation, match="not at rest"):
        QuarantineWorld(1, QUIET).run()
