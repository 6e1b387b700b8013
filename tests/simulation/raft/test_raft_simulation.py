"""Runs seeds of the simulation, with all safety rules, and with one switched off."""
from __future__ import annotations

import pytest
from spillway.cluster.errors import LogViolation, StoreRefused

from tests.simulation.likely import likely
from tests.simulation.raft.checkers import Violation
from tests.simulation.raft.mutations import first_failure
from tests.simulation.raft.world import World

REPLAY = "python -m tests.simulation.raft --seed {}"
BATCH = 10


def _run(seeds: range) -> None:
    for seed in seeds:
        try:
            World(seed).run()
        except Exception as error:
            raise AssertionError(f"seed {seed}: {type(error).__name__}: {error}; replay: {REPLAY.format(seed)}") from error


@pytest.mark.parametrize("first", range(0, 40, BATCH))
def test_nothing_is_lost_whatever_fails(first: int) -> None:
    """Under every fault, nothing acknowledged is lost and replicas agree. Once the faults end, the cluster goes on. `make sim-raft` runs
    more seeds."""
    _run(range(first, first + BATCH))


@pytest.mark.parametrize(("name", "seed"), likely("raft").items())
@pytest.mark.interpreted
def test_a_missing_rule_is_seen(name: str, seed: int) -> None:
    """Without a rule, the simulation fails within two hundred seeds. The seed that shows it at present is tried first. It may no longer do
    so after a change of the product, as that makes every seed another run. Faults that chance hardly finds have tests in
    tests/unit/cluster/raft."""
    found = first_failure(name, seeds=200, likely=seed)
    assert found is not None and isinstance(found[1], (Violation, LogViolation, StoreRefused)), found


def test_a_seed_is_a_run() -> None:
    """The same seed always gives the same run, so that a failure can be replayed."""
    counts = [World(5).run() for _ in range(2)]
    assert counts[0] == counts[1]
