"""Runs some seeds with real dispatchers, and checks that the simulation notices when one of their
rules is broken."""

from __future__ import annotations

import pytest
from spillway.dispatcher.engine.waiting_line import WaitingLine

from tests.simulation.__main__ import REPLAY, some
from tests.simulation.cluster.violation import Violation
from tests.simulation.dispatcher.checkers import waits
from tests.simulation.dispatcher.mutations import (
    SCENES,
    SEEN,
    failing_behind_relay,
    one_slow,
    overloaded,
)
from tests.simulation.dispatcher.scenes import HANG, KINDS, REFUSE, large
from tests.simulation.dispatcher.world import (
    AWS_EVERY,
    MAPPED_LEFT,
    PAIRED_EVERY,
    SEALED_EVERY,
    QuietWorld,
)


@pytest.mark.parametrize(
    "seed",
    [4, pytest.param(7, marks=pytest.mark.long), 10, pytest.param(13, marks=pytest.mark.long), 16],
)
def test_dispatchers_deliver_in_order_whatever_fails(seed: int) -> None:
    """Under every fault, events reach their receivers in order, and only those that failed alone
    become dead letters."""
    counts, failures = some([seed])
    assert not failures, f"{REPLAY.format(seed)}: {failures[0][1]}"
    assert counts["runs with dispatchers"] and counts["requests"]
    assert bool(counts["signing secrets rotated"]) == (seed % SEALED_EVERY == 1)
    assert bool(counts["roles assumed"]) == (seed % AWS_EVERY == 1)
    assert bool(counts["events skipped"]) == (seed % SEALED_EVERY == MAPPED_LEFT)


@pytest.mark.parametrize(
    ("seed", "pairs"),
    [
        pytest.param(61, 0, marks=pytest.mark.long),
        pytest.param(151, 0, marks=pytest.mark.long),
        (181, 1),
    ],
)
def test_slots_are_used_and_neighbours_unharmed(seed: int, pairs: int) -> None:
    """Runs large scenes without faults: an outage, a receiver of finite capacity, and a run of bad
    events beside healthy tenants."""
    counts, failures = some([seed])
    assert not failures, f"{REPLAY.format(seed)}: {failures[0][1]}"
    assert counts["requests"] and counts["pairs compared"] == pairs


def test_tenants_grow_and_spread_while_their_batches_wait_for_pickups() -> None:
    counts, failures = some([87000028])
    assert not failures
    assert counts["bundles to merge"] >= 10


def test_a_relay_fails_beside_the_faults_of_the_cluster() -> None:
    counts, failures = some([1195])
    assert not failures and counts["failures of relays"]


def test_a_users_events_are_held_and_released() -> None:
    counts, failures = some([7620019])
    assert not failures and counts["held events released"]


@pytest.mark.long
@pytest.mark.interpreted
def test_a_quick_tenant_that_begins_to_hang_takes_few_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """It has a third of the leases at that moment. How many of them it starts depends on chance, so
    the healthy tenants' events of five runs are compared, with the rule and without it."""

    def healthy_events() -> int:
        worlds = [
            QuietWorld(seed + run * 5 * PAIRED_EVERY * len(KINDS), scene, baseline=True)
            for run in range(5)
        ]
        for world in worlds:
            world.run()
        return sum(len(waits(world, "healthy")) for world in worlds)

    seed = 574134571
    scene = large(seed, "far")
    with_rule = healthy_events()
    monkeypatch.setattr("spillway.dispatcher.engine.waiting_line.LARGE_SHARE_FACTOR", 1000)
    assert with_rule > 1.02 * healthy_events()


@pytest.mark.parametrize(
    "broken", [False, pytest.param(True, marks=[pytest.mark.long, pytest.mark.interpreted])]
)
def test_a_slow_tenant_gets_its_share_of_the_requests_and_not_of_the_leases(
    broken: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One of four tenants has one of four requests, though it is granted several of the leases that
    are asked for ahead. In about one run of six it gets a second one, so the median of five
    decides."""
    if broken:
        monkeypatch.setattr(WaitingLine, "_must_defer", lambda *_: False)
    counts = []
    for seed in range(5):
        world = QuietWorld(seed, one_slow(), baseline=True)
        world.run()
        counts.append(
            sum(
                one.tenant.kind == "slow" and one.began <= 1.5 < one.ended
                for one in world.receivers.requests
            )
        )
    at_once = sorted(counts)[2]
    assert at_once > 1 if broken else at_once == 1


def test_trying_more_requests_than_a_receiver_bears_costs_no_event() -> None:
    """The timeouts are the fault of "auto", and not that of the events."""
    world = QuietWorld(0, overloaded())
    world.run()
    assert any(one.status == HANG for one in world.receivers.requests)
    assert world.receivers.taken.keys() == world.receivers.events.keys()


@pytest.mark.parametrize(
    ("status", "retry_after"), [(401, False), (REFUSE, False), (REFUSE, True), (HANG, False)]
)
def test_tenants_that_fail_behind_a_relay_are_parked_and_delay_nobody(
    status: int, retry_after: bool
) -> None:
    """They have wrong keys, or hosts that are down. The healthy tenant keeps the neighbour rule."""
    scene = failing_behind_relay(status, retry_after)
    world, alone = QuietWorld(0, scene), QuietWorld(0, scene.without_troublemakers())
    world.run()
    alone.run()
    assert world.steps.keys() == {f"h\0x{i}".encode() for i in range(12)}
    assert len(waits(world, "healthy")) == len(waits(alone, "healthy")) == 5
    assert max(waits(world, "healthy")) < max(waits(alone, "healthy")) + 0.05


@pytest.mark.parametrize("scene", SCENES)
def test_the_scenes_of_the_mutations_pass_without_them(scene: str) -> None:
    """So what a checker sees in one of them is the broken rule."""
    assert QuietWorld(0, SCENES[scene]).run()["requests"]


@pytest.mark.long
@pytest.mark.interpreted
@pytest.mark.parametrize("name", SEEN)
def test_a_broken_rule_is_seen(name: str) -> None:
    """When a rule is broken on purpose, its own checker notices."""
    mutation = SEEN[name]
    with mutation.patch(), pytest.raises(Violation) as raised:
        QuietWorld(0, SCENES[mutation.scene]).run()
    assert raised.value.rule == mutation.checker, raised.value
