"""Tests in simulated time that every tenant and destination gets its share of the consumers,
whatever the others do."""

from __future__ import annotations

import pytest
from spillway.broker.core.scheduler import Consumer, Scheduler

from tests.properties import fairness

# Shares


@pytest.mark.parametrize("slots", [1, 16])
@pytest.mark.parametrize(
    ("tenants", "weights"),
    [(2, [1.0]), (100, [1.0]), (4, [1.0, 2.0, 3.0, 10.0]), (100, [1.0, 2.0, 3.0, 4.0])],
)
def test_tenants_get_their_weights(tenants: int, weights: list[float], slots: int) -> None:
    """Every window of 5,000 deliveries is divided among tenants by their weights."""
    fairness.tenants_get_their_weights(Scheduler, tenants, weights, slots)


@pytest.mark.long
def test_a_hundred_thousand_tenants_take_turns() -> None:
    """With very many tenants, nobody is served twice before everybody was served once."""
    fairness.a_hundred_thousand_tenants_take_turns(Scheduler)


def test_a_hundred_thousand_tenants_have_weights() -> None:
    """With very many tenants, one turn of all is divided by their weights."""
    fairness.a_hundred_thousand_tenants_have_weights(Scheduler)


def test_consumer_time_is_shared() -> None:
    """Tenants get the same consumer time, not the same number of deliveries, so slow deliveries
    give no advantage."""
    fairness.consumer_time_is_shared(Scheduler)


@pytest.mark.parametrize("slots", [1, 2])
def test_keys_are_no_advantage(slots: int) -> None:
    """A tenant with a hundred thousand keys gets no more than one with a single key."""
    fairness.keys_are_no_advantage(Scheduler, slots)


# Others' trouble


@pytest.mark.parametrize("where", ["tenant", "destination"])
@pytest.mark.parametrize(
    ("hanging", "working", "slots"),
    [
        (1, 1, 16),
        pytest.param(1, 1, 100, marks=pytest.mark.long),
        (3, 7, 40),
        (9, 1, 40),
        pytest.param(19, 1, 100, marks=pytest.mark.long),
    ],
)
def test_hanging_ones_have_no_more_than_their_share(
    where: str, hanging: int, working: int, slots: int
) -> None:
    """Beside tenants or destinations whose leases hang, the others keep at least 95 % of their
    share."""
    fairness.hanging_ones_have_no_more_than_their_share(Scheduler, where, hanging, working, slots)


@pytest.mark.parametrize(
    ("where", "slots", "hold", "hanging", "use", "seed"),
    [
        ("tenant", 16, 50.0, 1, 0.4, 5),
        pytest.param("tenant", 16, 50.0, 1, 0.4, 6, marks=pytest.mark.long),
        ("tenant", 8, 50.0, 1, 0.3, 6),
        pytest.param("tenant", 16, 200.0, 1, 0.4, 6, marks=pytest.mark.long),
        pytest.param("tenant", 100, 50.0, 1, 0.4, 7, marks=pytest.mark.long),
        pytest.param("tenant", 100, 500.0, 1, 0.4, 6, marks=pytest.mark.long),
        ("tenant", 100, 500.0, 3, 0.2, 7),
        pytest.param("destination", 16, 50.0, 1, 0.4, 6, marks=pytest.mark.long),
        pytest.param("destination", 8, 50.0, 1, 0.3, 5, marks=pytest.mark.long),
        pytest.param("destination", 100, 500.0, 3, 0.2, 7, marks=pytest.mark.long),
        ("tenant", 100, 500.0, 1, 0.02, 0),
        ("destination", 8, 50.0, 1, 0.3, 2),
        ("destination", 48, 50.0, 2, 0.05, 1),
    ],
)
@pytest.mark.parametrize("run", [1, 16])
def test_hanging_ones_do_not_pile_up(
    where: str, slots: int, hold: float, hanging: int, use: float, seed: int, run: int
) -> None:
    """Hanging leases do not take more slots in moments in which the others need none."""
    fairness.hanging_ones_do_not_pile_up(Scheduler, where, slots, hold, hanging, use, seed, run)


def test_what_was_taken_alone_comes_back() -> None:
    """A hanging tenant may take everything while it is alone, but only for as long as its leases
    last."""
    fairness.what_was_taken_alone_comes_back(Scheduler)


def test_a_tenant_among_idle_ones_gets_everything() -> None:
    """Slots are kept free only for tenants that are there, so a busy one gets everything beside
    idle ones."""
    fairness.a_tenant_among_idle_ones_gets_everything(Scheduler)


def test_a_burst_does_not_delay_others() -> None:
    """Beside a burst of another tenant, a quiet tenant's p99 is at most 1.2 times what it is
    alone."""
    fairness.a_burst_does_not_delay_others(Scheduler)


def test_dead_destinations_cost_the_others_nothing() -> None:
    """When half of a thousand destinations go down, the others are served as if nothing had
    happened."""
    fairness.dead_destinations_cost_the_others_nothing(Scheduler)


def test_a_restrained_tenant_hides_nobody() -> None:
    """The last eighth of the credit is kept for light tenants. One of them gets it even if heavy
    tenants, which must not have it, come first."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    scheduler.subscribe(consumer, ["d"])
    scheduler.credit(consumer, 16, 1 << 40)
    assert consumer.group is not None
    scheduler.add(b"d\0light\0" + b"0")
    first = scheduler.pick(consumer.group, 0)
    assert first is not None
    # It has paid much, so its tag is behind those of the others.
    scheduler.charge(first, 1, 1 << 30, 0)
    for key in range(20):
        scheduler.add(b"d\0heavy\0%d" % key)
    while (pick := scheduler.pick(consumer.group, 1)) is not None:
        scheduler.charge(pick, 1, 0, 1)
    assert consumer.messages == 2
    scheduler.add(b"d\0light\0" + b"1")
    scheduler.add(b"d\0other\0")
    scheduler.destinations[b"d"].tenants[b"other"].start = 1e9
    pick = scheduler.pick(consumer.group, 2)
    assert pick is not None and pick.tenant.name in (b"light", b"other")
