"""Runs some seeds of the simulated cluster, and checks that the simulation notices when a rule is
broken."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.features import LEVEL_MAX

from tests.simulation.__main__ import REPLAY, some
from tests.simulation.cluster.faults import Faults
from tests.simulation.cluster.mutations import SEEN, checker_of
from tests.simulation.cluster.scenes import SCENES, play
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import Options, World
from tests.simulation.dispatcher.world import world_of

ROOT = Path(__file__).parents[3]
SEEDS = (2, 14, 17, 23, 26, 27)  # `make sim` runs thousands
SHORT_SEED = 14


def test_the_seeds_have_each_kind_of_fault_and_load() -> None:
    """If the draw of options changes, this says that other seeds must be chosen."""
    drawn = []
    for world in map(world_of, SEEDS):
        drawn.append(world.options)
        world.loop.close()
    assert {kind for options in drawn for kind in options.faults} == set(Faults.KINDS)
    assert {options.nodes for options in drawn} == {1, 3, 5}
    assert any(options.processes > 1 for options in drawn)
    of_clients = "applications", "simple", "dedup", "ttl", "routes", "subscriptions", "tenants"
    for load in (*of_clients, "operator", "purges", "erasures", "changes", "drains"):
        assert {bool(getattr(options, load)) for options in drawn} == {False, True}, load


@pytest.mark.parametrize("seed", [*SEEDS, pytest.param(0, marks=pytest.mark.long)])
def test_a_cluster_keeps_its_promises_whatever_fails(seed: int) -> None:
    """A cluster keeps the promises I1 to I7 under every fault. Once the faults end, everything is
    delivered."""
    _, failures = some([seed])
    assert not failures, f"{REPLAY.format(seed)}: {failures[0][1]}"


@pytest.mark.parametrize("scene", SCENES)
def test_the_scenes_of_the_mutations_pass_without_them(scene: str) -> None:
    """So what a checker sees in one of them is the broken rule."""
    play(scene)


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("name", SEEN)
def test_a_broken_invariant_is_seen(name: str) -> None:
    """When a rule is broken on purpose, its own checker notices."""
    mutation = SEEN[name]
    with mutation.patch(), pytest.raises((Violation, CorruptEntry)) as raised:
        play(mutation.scene)
    assert checker_of(raised.value) == mutation.checker, raised.value


@pytest.mark.parametrize("faults", [{}, {"kill_leader": 1.0, "alone": 1.0}])
def test_a_search_by_id_agrees_with_the_logs(faults: dict[str, float]) -> None:
    """Faults may leave a run no time to find anything. Then the next seed is checked, too."""
    options = Options(
        searches=True,
        seconds=4.0,
        shards=3,
        messages=30,
        success=0.5,
        routes=True,
        checkpoint_seconds=0.5,
        faults=faults,
    )
    assert any(World(seed, options).run()["messages found by id"] for seed in range(1, 6))


def test_skipped_copies_are_counted_once_and_their_notices_kept_whatever_fails() -> None:
    options = Options(
        budgets=True, routes=True, seconds=6.0, success=0.5, faults={"kill_leader": 1.0}
    )
    assert any(World(seed, options).run()["copies skipped"] for seed in range(5))


def test_evicted_dead_letters_are_accounted_for_whatever_fails() -> None:
    options = Options(
        budgets=True, routes=True, seconds=6.0, success=0.2, faults={"kill_leader": 1.0}
    )
    assert any(World(seed, options).run()["dead letters evicted"] for seed in range(5, 35))


def test_retained_messages_add_up_across_an_upgrade() -> None:
    options = Options(
        tenants=True,
        tight_retention=True,
        upgrade_at=0.3,
        dedup=0.3,
        seconds=4.0,
        messages=30,
        pause=0.2,
        audit_every=4,
        checkpoint_seconds=0.5,
        faults={},
    )
    world = World(1, options)
    assert world.run()["retained messages checked"]
    assert {node.level for node in world.nodes.values()} == {LEVEL_MAX}


OPTING_OUT = Options(
    opt_outs=True, routes=True, seconds=3.0, messages=30, dedup=0.3, faults={"kill_leader": 1.0}
)


def test_opt_outs_hold_and_are_counted_once_whatever_fails() -> None:
    assert World(1, OPTING_OUT).run()["copies opted out"]


@pytest.mark.long
def test_an_ignored_opt_out_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("spillway.contract.opt_outs.read", lambda payload: None)
    with pytest.raises(Violation, match="opt-out"):
        World(1, OPTING_OUT).run()


@pytest.mark.long
def test_ignored_categories_of_a_tenant_are_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "spillway.broker.services.traffic.route_targets.TargetChooser._tool",
        lambda self, target, _: self._rules.tool(target),
    )
    # Some events wrongly pass, and others are wrongly dropped.
    with pytest.raises(Violation, match=r"opt-out|is lost"):
        World(1, OPTING_OUT).run()


def test_test_events_are_stored_once_whatever_fails() -> None:
    world = World(
        1,
        Options(
            trials=True,
            seconds=6.0,
            shards=3,
            messages=10,
            success=0.5,
            faults={"kill_leader": 1.0, "alone": 1.0},
        ),
    )
    assert world.run()["test events"]


@pytest.mark.parametrize(
    ("number", "applications"),
    [
        pytest.param(13, False, marks=pytest.mark.slow),
        pytest.param(9, True, marks=pytest.mark.long),
    ],
)
def test_a_seed_is_a_run(number: int, applications: bool) -> None:
    """A seed gives exactly the same trace in every process, even if sets are ordered differently
    there, and whatever seeds ran before. So a failure can be replayed. Compiled modules give the
    same trace as interpreted ones. Seed 13 has dispatchers."""
    command = [sys.executable, "-m", "tests.simulation", "--seed", str(number), "--trace"]
    trace = subprocess.run(
        command,
        cwd=ROOT,
        capture_output=True,
        check=True,
        env={**os.environ, "PYTHONHASHSEED": "2", "SPILLWAY_NATIVE": "0"},
    ).stdout
    for seed in (SHORT_SEED, number):
        world = world_of(seed)
        world.run()
    assert world.options.applications is applications
    assert f"trace {world.digest};".encode() in trace and trace.count(b"\n") > 100


def test_forty_nodes() -> None:
    """A large cluster keeps the same promises. Seven nodes vote in the meta group, and all others
    follow it. `make sim ARGS="--nodes 100"` runs larger ones."""
    world = World(
        1,
        Options(
            nodes=40,
            shards=16,
            seconds=2.0,
            producers=2,
            consumers=1,
            messages=40,
            pause=0.05,
            operator=False,
            success=1.0,
            hang=0.0,
            faults={"kill_leader": 1.0, "kill": 1.0, "alone": 1.0},
        ),
    )
    begin, killed = world.faults.begin, []

    def begin_with_a_kill() -> None:  # two seconds are too few to leave it to chance
        begin()
        world.later(0.5, lambda: killed.append(world.faults._kill_leader()))

    world.faults.begin = begin_with_a_kill
    counts = world.run()
    meta = world.configurations.last(0)[1]
    assert (len(meta.voters), len(meta.learners)) == (7, 33)
    assert killed == [True] and counts["acknowledged"] >= 40
