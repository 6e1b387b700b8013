"""Runs some seeds with ingest, the archiver and replays, and checks that the simulation notices
when one of their rules is broken."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.simulation.__main__ import REPLAY, some
from tests.simulation.archive.mutations import SEEN
from tests.simulation.archive.scenes import SCENES, play
from tests.simulation.cluster.violation import Violation
from tests.simulation.dispatcher.world import world_of


def test_events_pass_from_kafka_to_a_replay_and_erased_ones_do_not_whatever_fails() -> None:
    counts, failures = some([1175, 1775])
    assert not failures, f"{REPLAY.format(failures[0][0])}: {failures[0][1]}"
    assert counts["runs with an archive"] == 2
    assert all(
        counts[one]
        for one in (
            "records in the overflow",
            "applications killed",
            "events scrubbed",
            "events replayed",
        )
    )


@pytest.mark.long
def test_such_a_seed_is_a_run() -> None:
    """It gives the same trace in another process, where sets are ordered differently."""
    trace = subprocess.run(
        [sys.executable, "-m", "tests.simulation", "--seed", "1265"],
        cwd=Path(__file__).parents[3],
        check=True,
        capture_output=True,
        env={**os.environ, "PYTHONHASHSEED": "2"},
    ).stdout
    world = world_of(1265)
    assert world.run()["events replayed"] and f"trace {world.digest};".encode() in trace


@pytest.mark.parametrize("scene", SCENES)
def test_the_scenes_of_the_mutations_pass_without_them(scene: str) -> None:
    """So what a checker sees in one of them is the broken rule."""
    play(scene)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("name", SEEN)
def test_a_broken_rule_is_seen(name: str) -> None:
    """When a rule is broken on purpose, its own checker notices."""
    mutation = SEEN[name]
    with mutation.patch(), pytest.raises(Violation) as raised:
        play(mutation.scene)
    assert raised.value.rule == mutation.checker, raised.value
