"""Runs seeds of the simulation, with all safety rules, and with one switched off."""

from __future__ import annotations

import pytest
from spillway.cluster.errors import LogViolation, StoreRefused

from tests.simulation.raft.checkers import Violation
from tests.simulation.raft.mutations import SEEN, SHOWN
from tests.simulation.raft.scenes import SCENES, play
from tests.simulation.raft.world import World

REPLAY = "python -m tests.simulation.raft --seed {}"
BATCH = 10


def _run(seeds: range) -> None:
    for seed in seeds:
        try:
            World(seed).run()
        except Exception as error:
            raise AssertionError(
                f"seed {seed}: {type(error).__name__}: {error}; replay: {REPLAY.format(seed)}"
            ) from error


@pytest.mark.parametrize(
    "first",
    [0, *(pytest.param(first, marks=pytest.mark.long) for first in range(BATCH, 40, BATCH))],
)
def test_nothing_is_lost_whatever_fails(first: int) -> None:
    """Under every fault, nothing acknowledged is lost and replicas agree. Once the faults end, the
    cluster goes on. `make sim-raft` runs more seeds."""
    _run(range(first, first + BATCH))


@pytest.mark.parametrize("scene", SCENES)
def test_the_scenes_of_the_mutations_pass_without_them(scene: str) -> None:
    """So what a checker sees in one of them is the missing rule."""
    play(scene)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("name", SHOWN)
def test_a_missing_rule_is_seen(name: str) -> None:
    """Without a rule, its own checker notices."""
    scene, words = SHOWN[name]
    with SEEN[name](), pytest.raises((Violation, LogViolation, StoreRefused)) as raised:
        play(scene)
    assert words in str(raised.value)


def test_a_seed_is_a_run() -> None:
    """The same seed always gives the same run, so that a failure can be replayed."""
    counts = [World(5).run() for _ in range(2)]
    assert counts[0] == counts[1]
