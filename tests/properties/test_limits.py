"""Tests in simulated time that limits, the adaptive limit and operators' gates are kept, and cost
the others nothing."""

from __future__ import annotations

import pytest
from spillway.broker.core.policy import Adaptive, Limit
from spillway.broker.core.scheduler import Consumer, Scheduler
from spillway.broker.core.scheduler.limits import WINDOW_MIN, Congestion, RateLimit

from tests.properties import limits
from tests.properties.limits import Endpoint, limited

# Checks, also of mutants


@pytest.mark.parametrize("rate", [0.5, 7.0, 150.0])
def test_a_tenant_has_its_rate_and_the_others_the_rest(rate: float) -> None:
    """A limited tenant gets its messages a second, and the others get the rest."""
    limits.a_tenant_has_its_rate_and_the_others_the_rest(Scheduler, rate)


@pytest.mark.parametrize("share", [1.0, 0.25])
def test_a_destination_has_its_rate_and_hides_nobody(share: float) -> None:
    """A limited destination gets this node's part of its rate, and does not block others."""
    limits.a_destination_has_its_rate_and_hides_nobody(Scheduler, share)


def test_a_burst_is_what_has_been_saved() -> None:
    """After a rest, a burst may be leased at once, and no more."""
    limits.a_burst_is_what_has_been_saved(Scheduler)


@pytest.mark.parametrize(("maximum", "share", "here"), [(5, 1.0, 5), (5, 0.5, 3), (4, 0.01, 1)])
def test_leases_never_exceed_their_limits(maximum: int, share: float, here: int) -> None:
    """The limits of leases, of destinations and of tenants, are never exceeded."""
    limits.leases_never_exceed_their_limits(Scheduler, maximum, share, here)


def test_a_changed_policy_is_kept_at_once() -> None:
    """A changed policy applies at once to queues that already wait, and nothing is lost."""
    limits.a_changed_policy_is_kept_at_once(Scheduler)


@pytest.mark.parametrize(
    "capacity",
    [2, pytest.param(5, marks=pytest.mark.long), pytest.param(10, marks=pytest.mark.long), 30],
)
def test_the_adaptive_limit_finds_what_an_endpoint_takes(capacity: int) -> None:
    """The adaptive limit finds what an endpoint accepts at a time, and goes away when it accepts
    everything."""
    limits.the_adaptive_limit_finds_what_an_endpoint_takes(Scheduler, capacity)


def test_the_floor_and_a_pinned_limit_hold() -> None:
    """The adaptive limit never falls below its floor, and a pinned limit stays as it is."""
    limits.the_floor_and_a_pinned_limit_hold(Scheduler)


def test_poison_does_not_slow_a_healthy_destination() -> None:
    """One failure in twenty does not slow a destination down."""
    limits.poison_does_not_slow_a_healthy_destination(Scheduler)


@pytest.mark.parametrize("subject", [b"d", b"d\0t"])
def test_a_hold_ends_by_itself(subject: bytes) -> None:
    """An operator's gate ends when its time is up, also after sweeps, and if it was closed before
    there was any queue."""
    limits.a_hold_ends_by_itself(Scheduler, subject)


def test_a_hold_of_a_tenant_hides_nobody() -> None:
    """An operator's gate for one tenant does not stop the others of its destination."""
    limits.a_hold_of_a_tenant_hides_nobody(Scheduler)


@pytest.mark.parametrize("failing", [1, 50])
def test_failing_tenants_are_limited_and_no_others(failing: int) -> None:
    """Some tenants' failures never lower the limit of the others."""
    limits.failing_tenants_are_limited_and_no_others(Scheduler, failing)


def test_probes_take_turns() -> None:
    """When the number of probes is limited, half-open destinations take turns."""
    limits.probes_take_turns(Scheduler)


# Parts


def test_a_debt_is_no_room() -> None:
    """A lease may take more messages than there were tokens. The next one then waits until these
    are earned."""
    bucket = RateLimit(Limit(per_second=10, burst=1), 0)
    bucket.take(4)
    assert [bucket.available(now, 1.0) for now in (0, 200, 399, 400)] == [0, 0, 0, 1]


def test_what_fails_together_is_one_sign() -> None:
    """A hundred leases that fail in the same moment lower the adaptive limit only once, and leases
    that began before count no more."""
    congestion = Congestion()
    for _ in range(300):
        congestion.settled(0, 10, 100, True)
    assert congestion.slots(1.0) == 70
    for _ in range(WINDOW_MIN):  # successes from before the decrease do not count either
        congestion.settled(5, 20, 60, False)
    assert congestion.slots(1.0) == 70


def test_a_limit_that_has_fallen_too_far_soon_rises() -> None:
    """Quick refusals bring it to the floor in a moment. While nothing fails, each step back takes a
    few round trips at most."""
    congestion, now = Congestion(), 0
    while congestion.limit > 1:
        now += 1
        congestion.settled(now, now, congestion.slots(1.0) or 16, True)
    for trip in range(now + 1, now + 17):
        for _ in range(held := congestion.slots(1.0)):
            congestion.settled(trip, trip, held, False)
    assert 8 <= congestion.slots(1.0) <= 10


def test_releases_say_nothing_about_a_destination() -> None:
    """A lease that its consumer gave back does not count as a failure."""
    endpoint = Endpoint(Scheduler, 1_000)
    endpoint.sim.fails = lambda pick: None
    endpoint.run(2)
    assert endpoint.sim.scheduler.leases_limit(b"d") == 0


def test_only_internal_subscriptions_see_internal_names() -> None:
    """No pattern or name that a consumer gives matches an internal destination. An internal
    subscription gets exactly the names that it gives, with any stars taken literally, and its
    outcomes do not change the adaptive limit."""
    scheduler = Scheduler()
    for patterns in (["*"], ["\2"], ["\2*"]):
        scheduler.subscribe(consumer := Consumer("public"), patterns)
        scheduler.credit(consumer, 100, 1 << 40)
    inner = Consumer("inner")
    scheduler.subscribe(inner, ["\2", "*", "d"], internal=True)
    scheduler.credit(inner, 1_000, 1 << 40)
    for name in (b"\2", b"d", b"e"):
        scheduler.add(name + b"\0t\0")
    assert inner.group is not None and inner.group.matches(b"*") and not inner.group.matches(b"e")
    seen = set()
    for subscription in list(scheduler.groups.values()):
        while (
            subscription is not inner.group
            and (pick := scheduler.pick(subscription, 0)) is not None
        ):
            seen.add(pick.queue)
            scheduler.charge(pick, 1, 0, 0)
            scheduler.settled(pick, 0)
    assert seen == {b"d\0t\0", b"e\0t\0"}
    scheduler.add(b"d\0t\0")
    for now in range(200):
        pick = scheduler.pick(inner.group, now)
        assert pick is not None and pick.queue in (b"\2\0t\0", b"d\0t\0")
        scheduler.charge(pick, 1, 0, now)
        scheduler.settled(pick, now, True)
        scheduler.credit(inner, 1, 0)
        scheduler.add(pick.queue)
    assert scheduler.leases_limit(b"\2") == scheduler.leases_limit(b"d") == 0
    scheduler.unsubscribe(inner)
    assert inner.group is None and len(scheduler.groups) == 3


def test_waiting_tells_what_stops_it() -> None:
    """`waiting` tells what stops a destination or tenant: queues, leases, limits, consumers or
    their credit. It also works for one that has nothing here."""
    scheduler = Scheduler(lambda name: limited(Limit(leases_max=2), adaptive=Adaptive(pinned=4)))
    consumer = Consumer("c")
    scheduler.subscribe(consumer, ["d*"])
    scheduler.credit(consumer, 10, 1 << 40)
    nothing = scheduler.waiting(b"d")
    assert (nothing.ready, nothing.consumers, nothing.credit) == (0, 1, 10)
    assert scheduler.waiting(b"x").consumers == 0 and scheduler.offered_load(b"d") == 0
    for key in range(5):
        scheduler.add(b"d\0t\0%d" % key)
    assert consumer.group is not None
    while (pick := scheduler.pick(consumer.group, 0)) is not None:
        scheduler.charge(pick, 1, 0, 0)
    waiting = scheduler.waiting(b"d")
    assert (
        waiting.ready,
        waiting.leased,
        waiting.leases_max,
        waiting.leases_full,
        waiting.adaptive,
    ) == (3, 2, 2, True, 4)
    assert waiting.credit == 8 and scheduler.offered_load(b"d") == 5
    tenant = scheduler.waiting(b"d\0t")
    assert (
        tenant.ready,
        tenant.leased,
        tenant.leases_max,
        tenant.leases_full,
        tenant.adaptive,
    ) == (
        3,
        2,
        0,
        False,
        0,
    )
    assert scheduler.waiting(b"d\0u").ready == 0
