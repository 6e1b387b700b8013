"""Tests the scheduler in simulated time: who gets how much of the consumers, how long the others
wait, and that nothing is lost."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st
from spillway.broker.core.breaker_states import HALF_OPEN, PASSING, PROBING, TRIPPED
from spillway.broker.core.scheduler import Consumer, Pick, Scheduler
from spillway.broker.core.scheduler.flows import ConsumerGroup
from spillway.broker.core.scheduler.index import LINGER_MS, LINGERING_MAX

from tests.properties.scheduler_world import (
    Simulation,
    destination_of,
    jain,
    split,
    ten_ms,
    tenant_of,
)

# Shares


@pytest.mark.parametrize("slots", [1, 16])
@pytest.mark.parametrize("tenants", [2, 100])
def test_equal_tenants_get_equal_shares(tenants: int, slots: int) -> None:
    """In every window of 5,000 deliveries, Jain's index of equal tenants is at least 0.99."""
    sim = Simulation(ten_ms)
    for tenant in range(tenants):
        for key in range(max(1, 40 // tenants) + slots):
            sim.arrive(b"d\0t%d\0%d" % (tenant, key), 1 << 30)
    sim.consumer(slots, "*")
    for _ in range(3):
        since = len(sim.delivered)
        sim.run(deliveries=5_000)
        share = sim.share(tenant_of, since=since)
        assert len(share) == tenants
        assert jain(list(share.values())) >= 0.99


@pytest.mark.parametrize("spread", [0.0, 1.0])
def test_consumer_time_is_what_is_shared(spread: float) -> None:
    """A tenant whose leases last ten times as long, or vary in length, gets the same consumer time
    as the others."""
    draw = random.Random(7)

    def hold(queue: bytes, _messages: int) -> float:
        mean = 100.0 if tenant_of(queue) == b"slow" else 10.0
        return (
            mean * (1 + spread * draw.choice([-0.9, 0.9]))
            if tenant_of(queue) == b"fickle"
            else mean
        )

    sim = Simulation(hold)
    for tenant in (b"slow", b"fast", b"fickle"):
        for key in range(30):
            sim.arrive(b"d\0" + tenant + b"\0%d" % key, 1 << 30)
    sim.consumer(4, "*")
    sim.run(until=200_000)
    share = sim.share(tenant_of, time=True)
    assert all(got == pytest.approx(1 / 3, rel=0.03) for got in share.values()), share


@pytest.mark.parametrize("slots", [1, 8])
def test_weights_of_tenants(slots: int) -> None:
    """Tenants with the weights 1, 2, 3 and 10 get shares in this proportion, within 2 %."""
    weights = {b"a": 1, b"b": 2, b"c": 3, b"e": 10}
    sim = Simulation(ten_ms)
    for tenant, weight in weights.items():
        for key in range(20):
            sim.arrive(b"d\0" + tenant + b"\0%d" % key, 1 << 30)
        sim.scheduler.destinations[b"d"].tenants[tenant].weight = float(weight)
    sim.consumer(slots, "d")
    sim.run(deliveries=20_000)
    for tenant, got in sim.share(tenant_of).items():
        assert got == pytest.approx(weights[tenant] / 16, rel=0.02)


def test_weights_of_destinations() -> None:
    """Destinations with common consumers get shares in proportion to their weights, however many
    tenants they have."""
    weights = {b"a": 1, b"b": 4}
    sim = Simulation(ten_ms)
    for destination, weight in weights.items():
        for tenant in range(50 // weight):
            sim.arrive(destination + b"\0%d\0" % tenant, 1 << 30)
        sim.scheduler.destinations[destination].weight = float(weight)
    sim.consumer(3, "*")
    sim.run(deliveries=10_000)
    for destination, got in sim.share(destination_of).items():
        assert got == pytest.approx(weights[destination] / 5, rel=0.02)


@pytest.mark.parametrize("slots", [1, 2])
def test_many_keys_are_no_advantage(slots: int) -> None:
    """While consumers are scarce, a tenant with 1,000 keys gets no more than one with a single key,
    within 2 %."""
    sim = Simulation(ten_ms)
    sim.arrive(b"d\0one\0", 1 << 30)
    for key in range(1_000):
        sim.arrive(b"d\0many\0%d" % key, 1 << 30)
    sim.consumer(slots, "d")
    sim.run(deliveries=8_000)
    assert sim.share(tenant_of)[b"one"] == pytest.approx(0.5, rel=0.02)


def test_keys_of_a_tenant_take_turns() -> None:
    """The queues of a tenant take turns: between two leases of one queue, every other ready queue
    of the tenant gets one."""
    sim = Simulation(ten_ms)
    for key in range(50):
        sim.arrive(b"d\0t\0%d" % key, 1 << 30)
    sim.consumer(3, "d")
    sim.run(deliveries=4_000)
    counts = Counter(queue for queue, _, _ in sim.delivered)
    assert len(counts) == 50 and max(counts.values()) - min(counts.values()) <= 1


# Isolation


@pytest.mark.parametrize("where", ["tenant", "destination"])
def test_a_burst_hurts_only_its_sender(where: str) -> None:
    """Beside a burst a thousand times as large, a quiet tenant or destination waits at most one
    lease longer than in an idle system."""

    def waits(burst: int) -> list[float]:
        sim = Simulation(ten_ms, run_messages=1)
        for key in range(burst):
            sim.arrive(b"d\0loud\0%d" % (key % 200), 100)
        sim.consumer(4, "*")
        quiet = b"d\0quiet\0" if where == "tenant" else b"e\0quiet\0"
        for number in range(100):
            sim.at(number * 103.0 + 0.5, lambda: sim.arrive(quiet, 1))
        sim.run(until=11_000)
        assert len(sim.waits[quiet]) == 100
        return sim.waits[quiet]

    assert max(waits(0)) == 0
    assert max(waits(1_000)) <= 10.0


def test_returning_from_idleness_gives_neither_credit_nor_debt() -> None:
    """A tenant that comes back gets its share from now on, and not what it missed. A tenant that
    was served alone owes nothing."""
    sim = Simulation(ten_ms)
    for key in range(20):
        sim.arrive(b"d\0awake\0%d" % key, 1 << 30)
    sim.consumer(2, "d")
    sim.run(until=50_000)
    for key in range(20):
        sim.arrive(b"d\0slept\0%d" % key, 1 << 30)
    since = len(sim.delivered)
    sim.run(until=50_400)
    assert sim.share(tenant_of, since=since)[b"slept"] == pytest.approx(0.5, rel=0.1)


def test_a_hanging_tenant_is_charged() -> None:
    """A tenant whose leases hang pays with its next turns. Both tenants get the same consumer time,
    and the other one delivers more."""

    def hold(queue: bytes, _messages: int) -> float:
        return 5_000.0 if tenant_of(queue) == b"hangs" else 10.0

    sim = Simulation(hold)
    for tenant in (b"hangs", b"works"):
        for key in range(50):
            sim.arrive(b"d\0" + tenant + b"\0%d" % key, 1 << 30)
    sim.consumer(10, "d")
    sim.run(until=300_000)
    time = sim.share(tenant_of, time=True)
    assert time[b"hangs"] == pytest.approx(0.5, rel=0.05)
    assert sim.share(tenant_of)[b"works"] > 0.99


def test_a_tenant_that_recovers_is_not_punished_for_estimates() -> None:
    """If a lease costs less than expected, the difference is given back. So a tenant that hung once
    gets its whole share again as soon as its debt is paid."""
    hangs = [True]

    def hold(queue: bytes, _messages: int) -> float:
        return 1_000.0 if tenant_of(queue) == b"once" and hangs[0] else 10.0

    sim = Simulation(hold)
    for tenant in (b"once", b"works"):
        for key in range(20):
            sim.arrive(b"d\0" + tenant + b"\0%d" % key, 1 << 30)
    sim.consumer(2, "d")
    sim.run(until=5_000)
    hangs[0] = False
    sim.run(until=200_000)
    time = sim.share(tenant_of, time=True)
    assert time[b"once"] == pytest.approx(0.5, rel=0.02)


# Gates


def loaded(destinations: int, closed: int) -> Simulation:
    """Returns a simulation of many destinations with much to do, some of them closed."""
    sim = Simulation(ten_ms)
    for destination in range(destinations):
        for tenant in range(5):
            sim.arrive(b"d%d\0%d\0" % (destination, tenant), 1 << 30)
    for destination in range(destinations - closed, destinations):
        sim.scheduler.set_breaker(b"d%d" % destination, TRIPPED)
    sim.consumer(4, "*")
    sim.run(deliveries=2_000)
    return sim


def test_closed_destinations_cost_the_others_nothing() -> None:
    """With half of the destinations closed, the others are served exactly as if the closed ones did
    not exist."""
    assert loaded(20, closed=10).delivered == loaded(10, closed=0).delivered


def test_a_gate_is_one_flip() -> None:
    """Closing or opening a destination with 2,000 queues changes at most one place in the index."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    scheduler.subscribe(consumer, ["*"])
    scheduler.credit(consumer, 10, 1_000)
    for tenant in range(100):
        for key in range(20):
            scheduler.add(b"d\0%d\0%d" % (tenant, key))
    destination = scheduler.destinations[b"d"]
    before = scheduler._order, list(destination.heap)
    scheduler.set_breaker(b"d", TRIPPED)
    assert scheduler.pick(next(iter(scheduler.groups.values())), 0) is None
    scheduler.set_breaker(b"d", PASSING)
    assert scheduler._order - before[0] == 1
    assert destination.heap == before[1]
    assert scheduler.pick(next(iter(scheduler.groups.values())), 0) is not None


@pytest.mark.parametrize("subject", [b"d", b"d\0t"])
def test_half_open_lets_one_probe_through(subject: bytes) -> None:
    """A half-open gate gives one pick, marked as a probe, and the next one when that probe is over.
    A closed gate gives none, and an open one all. Other tenants and destinations are not
    affected."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    scheduler.subscribe(consumer, ["*"])
    scheduler.credit(consumer, 100, 1 << 30)
    subscription = next(iter(scheduler.groups.values()))

    def picks() -> list[Pick]:
        found = []
        while (pick := scheduler.pick(subscription, 0)) is not None:
            scheduler.charge(pick, 1, 1, 0)
            found.append(pick)
        return found

    scheduler.set_breaker(subject, TRIPPED)
    for key in range(5):
        scheduler.add(b"d\0t\0%d" % key)
    assert picks() == []
    scheduler.set_breaker(subject, HALF_OPEN)
    for _ in range(2):
        (probe,) = picks()
        assert probe.probe
        assert scheduler.breaker(subject) == PROBING
        scheduler.add(b"d\0t\0x")
        assert picks() == []
        scheduler.settled(probe, 5)
        assert scheduler.breaker(subject) == HALF_OPEN
    scheduler.set_breaker(subject, TRIPPED)
    assert picks() == []
    scheduler.add(b"e\0t\0")
    assert [p.queue for p in picks()] == [b"e\0t\0"]
    scheduler.set_breaker(subject, PASSING)
    rest = picks()
    assert len(rest) == 5 and not any(p.probe for p in rest)


def with_a_probe_out(subject: bytes) -> tuple[Scheduler, Consumer, Pick]:
    """Returns a scheduler whose breaker has let a probe through, and has more queues behind it."""
    scheduler, consumer = Scheduler(), Consumer("c")
    scheduler.subscribe(consumer, ["*"])
    scheduler.credit(consumer, 100, 1 << 30)
    scheduler.set_breaker(subject, HALF_OPEN)
    for key in range(5):
        scheduler.add(b"d\0t\0%d" % key)
    (probe,) = lease_as_a_node(scheduler, consumer)
    return scheduler, consumer, probe


@pytest.mark.parametrize("subject", [b"d", b"d\0t"])
def test_late_failures_let_no_second_probe_out(subject: bytes) -> None:
    """Requests that were out before the probe time out one after the other, and each trips the
    breaker for a moment. The next probe still waits for the end of the first."""
    scheduler, consumer, probe = with_a_probe_out(subject)
    for _ in range(3):
        scheduler.set_breaker(subject, TRIPPED)
        scheduler.check()
        scheduler.set_breaker(subject, HALF_OPEN)
        assert lease_as_a_node(scheduler, consumer) == []
    scheduler.settled(probe, 5)
    assert len(lease_as_a_node(scheduler, consumer)) == 1


@pytest.mark.parametrize("subject", [b"d", b"d\0t"])
def test_the_end_of_a_probe_does_not_shorten_a_backoff(subject: bytes) -> None:
    """A breaker that another request has tripped meanwhile stays tripped until it is due."""
    scheduler, consumer, probe = with_a_probe_out(subject)
    scheduler.set_breaker(subject, TRIPPED)
    scheduler.settled(probe, 5)
    assert lease_as_a_node(scheduler, consumer) == []
    scheduler.set_breaker(subject, HALF_OPEN)
    assert len(lease_as_a_node(scheduler, consumer)) == 1


@pytest.mark.parametrize("subject", [b"d", b"d\0t"])
def test_a_probe_from_before_a_reset_does_not_end_a_new_one(subject: bytes) -> None:
    """After a reset, the next outage has its own probe, and only the end of that lets another
    out."""
    scheduler, consumer, old = with_a_probe_out(subject)
    for state in (PASSING, TRIPPED, HALF_OPEN):
        scheduler.set_breaker(subject, state)
    (new,) = lease_as_a_node(scheduler, consumer)
    scheduler.settled(old, 5)
    assert lease_as_a_node(scheduler, consumer) == []
    scheduler.settled(new, 5)
    assert len(lease_as_a_node(scheduler, consumer)) == 1


def lease_as_a_node(scheduler: Scheduler, consumer: Consumer) -> list[Pick]:
    """Leases one message from each queue that there is. Asks as a node does: no subscription whose
    heap is empty."""
    subscription, found = consumer.group, []
    assert subscription is not None
    while subscription.heap and (pick := scheduler.pick(subscription, 1)) is not None:
        scheduler.charge(pick, 1, 1, 1)
        found.append(pick)
    return found


@pytest.mark.parametrize("event", ["probe", "credit"])
@pytest.mark.parametrize("held", [0, 2])
def test_a_probe_that_waits_for_others_follows_them(event: str, held: int) -> None:
    """Probes may hold only an eighth of the credit, or as much as is free, so those of many
    destinations wait for each other. When a probe ends or credit comes, the next one goes out, even
    if nothing else asks, and past destinations that an operator holds."""
    scheduler, consumer = Scheduler(), Consumer("c")
    scheduler.subscribe(consumer, ["*"])
    scheduler.credit(consumer, 8, 1 << 30)
    names = [b"d%d" % number for number in range(9)]
    for name in names:
        scheduler.set_breaker(name, HALF_OPEN)
        scheduler.add(name + b"\0t\0")
    leases = lease_as_a_node(scheduler, consumer)
    assert len(leases) == 4  # as many as stay free
    for name in names[4 : 4 + held]:
        scheduler.set_stop(name, -1)
    assert lease_as_a_node(scheduler, consumer) == []
    scheduler.sweep(1)
    if event == "probe":
        scheduler.settled(leases[0], 1, True)
        scheduler.set_breaker(leases[0].tenant.destination.name, TRIPPED)
    else:
        scheduler.credit(consumer, 1, 1)
    assert [pick.queue for pick in lease_as_a_node(scheduler, consumer)] == [
        names[4 + held] + b"\0t\0"
    ]


# Subscriptions


def test_overlapping_subscriptions_starve_nobody() -> None:
    """A destination that another subscription serves, too, still gets its turns in this one,
    however far apart their virtual times are."""
    sim = Simulation(ten_ms)
    sim.arrive(b"e\0t\0", 1 << 30)
    fast = sim.consumer(1, "d", "e")
    sim.run(until=100_000)  # the virtual time of {d, e} runs far ahead
    for key in range(50):
        sim.arrive(b"d\0t\0%d" % key, 1 << 30)
        sim.arrive(b"f\0t\0%d" % key, 1 << 30)
    sim.consumer(1, "d", "f")
    sim.run(until=101_000)
    sim.scheduler.unsubscribe(fast)
    sim.run(until=101_050)
    since = len(sim.delivered)
    sim.run(until=103_000)
    assert sim.share(destination_of, since=since)[b"d"] == pytest.approx(0.5, rel=0.1)


def test_a_new_subscription_starts_everybody_equal() -> None:
    """When consumers come back with other patterns, a destination that was served before gets no
    less than a new one."""
    sim = Simulation(ten_ms)
    for key in range(50):
        sim.arrive(b"old\0t\0%d" % key, 1 << 30)
    first = sim.consumer(2, "*")
    sim.run(until=100_000)
    sim.scheduler.unsubscribe(first)
    for key in range(50):
        sim.arrive(b"new\0t\0%d" % key, 1 << 30)
    sim.consumer(2, "new", "old")
    sim.run(until=100_050)
    since = len(sim.delivered)
    sim.run(until=102_000)
    assert sim.share(destination_of, since=since)[b"old"] == pytest.approx(0.5, rel=0.1)


def test_consumers_of_a_subscription_take_turns() -> None:
    """Consumers of a subscription that have credit get leases in turns."""
    scheduler = Scheduler()
    consumers = [Consumer(name) for name in "abc"]
    for consumer in consumers:
        scheduler.subscribe(consumer, ["*"])
        scheduler.credit(consumer, 2, 1 << 20)
    for key in range(9):
        scheduler.add(b"d\0t\0%d" % key)
    subscription = next(iter(scheduler.groups.values()))
    names = ""
    while (pick := scheduler.pick(subscription, 0)) is not None:
        scheduler.charge(pick, 1, 1, 0)
        names += pick.consumer.name
    assert names == "abcabc"


def test_a_consumer_may_change_its_mind() -> None:
    """A consumer that unsubscribes can subscribe again, to the same or to other patterns, and is
    served."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    for patterns in (["*"], ["*"], ["d*"]):
        scheduler.subscribe(consumer, patterns)
        scheduler.credit(consumer, 1, 100)
        scheduler.add(b"d\0t\0")
        pick = scheduler.pick(next(iter(scheduler.groups.values())), 0)
        assert pick is not None and pick.consumer is consumer
        scheduler.unsubscribe(consumer)
        scheduler.unsubscribe(consumer)
        assert not scheduler.groups


@pytest.mark.parametrize(
    ("patterns", "name", "fits"),
    [
        (["*"], b"anything", True),
        (["a"], b"a", True),
        (["a"], b"ab", False),
        (["a*"], b"ab", True),
        (["a*"], b"ba", False),
        (["*.b"], b"a.b", True),
        (["*.b"], b"axb", False),
        (["a*c*"], b"abcd", True),
        (["a", "b"], b"b", True),
        (["é*"], "é☃".encode(), True),
        (["a*"], b"a\nb", True),
        (["a|b"], b"a", False),
    ],
)
def test_patterns(patterns: list[str], name: bytes, fits: bool) -> None:
    """A star stands for any characters and everything else for itself. A pattern must match the
    whole name."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    scheduler.subscribe(consumer, patterns)
    scheduler.credit(consumer, 1, 1)
    scheduler.add(name + b"\0t\0")
    assert (scheduler.pick(next(iter(scheduler.groups.values())), 0) is not None) == fits


# Memory


def test_idle_tenants_and_destinations_are_forgotten() -> None:
    """A minute after everything was delivered, a sweep leaves nothing in memory, even if no
    consumer has credit any more."""
    sim = Simulation(ten_ms)
    for number in range(300):
        sim.arrive(b"d%d\0t%d\0" % (number % 10, number), 3)
    consumer = sim.consumer(5, "*")
    sim.run()
    assert sum(d[1] for d in sim.delivered) == 900
    sim.scheduler.credit(consumer, -consumer.messages, 0)
    sim.scheduler.sweep(int(sim.now) + LINGER_MS)
    assert sim.scheduler.destinations == {}
    subscription = next(iter(sim.scheduler.groups.values()))
    assert subscription.heap == [] and subscription.queued == set()


def test_some_that_come_and_go_stay_known() -> None:
    """A sweep keeps a few of the tenants and destinations whose lease came back within the last
    minute, if others beside them have work. It does not keep those whose lease has not come back,
    nor one that is alone."""
    sim = Simulation(lambda queue, _: 10.0 if tenant_of(queue) != b"busy" else 120_000.0)
    for number in range(300):
        sim.arrive(b"d\0t%d\0" % number, 1)
        sim.arrive(b"d%d\0t\0" % number, 1)
    sim.arrive(b"d\0busy\0", 1)
    sim.arrive(b"alone\0t\0", 1)
    sim.scheduler.add(b"d\0purged\0")
    sim.scheduler.remove_shard({1}, lambda queue: int(b"purged" in queue))
    sim.consumer(5, "d*")
    sim.consumer(5, "alone")
    sim.run(until=10_000)
    assert len(sim.done) == 601
    for now, few in ((10_000, LINGERING_MAX), (80_000, 0)):
        sim.scheduler.sweep(now)
        destinations = sim.scheduler.destinations
        assert len(destinations) == few + 1
        assert b"alone" not in destinations
        assert len(destinations[b"d"].tenants) == few + 1
        assert b"busy" in destinations[b"d"].tenants and b"purged" not in destinations[b"d"].tenants


def test_a_removed_shard_leaves_nothing() -> None:
    """Queues of a shard that has moved away are never picked, and use no memory, even if nobody
    picks at all."""
    scheduler = Scheduler()
    for number in range(20):
        scheduler.add(b"d%d\0t\0%d" % (number % 2, number))
    scheduler.remove_shard({1}, lambda queue: 1)
    scheduler.sweep()
    assert scheduler.destinations == {}


def test_sweep_keeps_what_is_owed() -> None:
    """A sweep does not forget a tenant that waits, has leases, is parked, or is in debt."""
    sim = Simulation(lambda queue, _: 10_000.0 if tenant_of(queue) == b"debt" else 10.0)
    sim.arrive(b"d\0debt\0", 1)
    sim.arrive(b"d\0debt\0k", 1)
    for key in range(30):
        sim.arrive(b"d\0busy\0%d" % key, 1 << 30)
    sim.consumer(3, "d")
    sim.scheduler.set_breaker(b"d\0parked", TRIPPED)
    sim.run(until=10_500)
    sim.scheduler.sweep()
    assert set(sim.scheduler.destinations[b"d"].tenants) == {b"debt", b"busy", b"parked"}


# Any interleaving

NAMES = [b"a\0t\0", b"a\0t\0k", b"a\0u\0", b"ab\0t\0", b"b\0t\0", b"b\0u\0k"]
SUBJECTS = sorted(
    {n.split(b"\0")[0] for n in NAMES} | {b"\0".join(n.split(b"\0")[:2]) for n in NAMES}
)
PATTERNS = [["*"], ["a"], ["a*"], ["a", "b"], ["b"], ["*b"]]
NAPS_MAX = 200  # what others used is forgotten within seconds, and checked ten times in each
Step = tuple[int, int, int]


class Checked:
    """Runs a scheduler beside a naive one: a bag of ready queues, and gates."""

    def __init__(self) -> None:
        self.scheduler = Scheduler()
        self.ready: Counter[bytes] = Counter()
        self.gates: dict[bytes, int] = {}
        self.probes: dict[bytes, Pick] = {}  # subject -> its present probe
        self.leases: list[Pick] = []
        self.probing: set[Pick] = set()  # probes of destinations
        self.consumers = [Consumer(f"c{number}") for number in range(4)]
        self.credits = {consumer: [0, 0] for consumer in self.consumers}
        self.wanted: dict[Consumer, list[str]] = {}
        self.now = 0

    def state(self, subject: bytes) -> int:
        """Returns the state of a gate."""
        state = self.gates.get(subject, PASSING)
        return PROBING if state == HALF_OPEN and subject in self.probes else state

    def pickable(self, patterns: frozenset[str]) -> set[bytes]:
        """Returns the queues that some consumer of these patterns may get now."""
        one = Scheduler()
        consumer = Consumer("x")
        one.subscribe(consumer, patterns)
        matches = one.groups[patterns].matches
        asked = self.scheduler.groups[patterns]
        probes = sum(pick.group is asked and pick in self.probing for pick in self.leases)
        enough = probes >= asked.free and probes * 8 >= asked.free + asked.taken
        found = set()
        for queue in +self.ready:
            destination, tenant = split(queue)
            states = self.state(destination), self.state(destination + b"\0" + tenant)
            if (
                matches(destination)
                and all(s in (PASSING, HALF_OPEN) for s in states)
                and not (enough and states[0] == HALF_OPEN)
            ):
                found.add(queue)
        return found

    def step(self, kind: int, a: int, b: int) -> None:
        """Makes one call."""
        scheduler = self.scheduler
        consumer = self.consumers[a % len(self.consumers)]
        self.now += b % 7
        match kind % 12:
            case 0 | 1:
                self.ready[NAMES[a % len(NAMES)]] += 1
                scheduler.add(NAMES[a % len(NAMES)])
            case 2 | 3 | 4:
                if scheduler.groups:
                    self.pick(list(scheduler.groups)[a % len(scheduler.groups)], b)
            case 5 | 6:
                if self.leases:
                    pick = self.leases.pop(a % len(self.leases))
                    scheduler.settled(pick, self.now)
                    for subject in [s for s, p in self.probes.items() if p is pick]:
                        del self.probes[subject]
            case 7:
                subject, state = SUBJECTS[a % len(SUBJECTS)], (PASSING, TRIPPED, HALF_OPEN)[b % 3]
                scheduler.set_breaker(subject, state)
                self.gates[subject] = state
                if state == PASSING:
                    self.probes.pop(subject, None)
            case 8:
                if consumer not in self.wanted:
                    self.wanted[consumer] = PATTERNS[b % len(PATTERNS)]
                    scheduler.subscribe(consumer, self.wanted[consumer])
                else:
                    del self.wanted[consumer]
                    scheduler.unsubscribe(consumer)
                    self.credits[consumer][0] = 0
            case 9:
                if consumer in self.wanted:
                    messages, size = (b % 5, b % 5 * 100) if b % 8 else (-1, -100)
                    scheduler.credit(consumer, messages, size)
                    self.credits[consumer][0] += messages
                    self.credits[consumer][1] += size
            case 10:
                scheduler.sweep()
            case 11:
                if b % 4 == 0:
                    scheduler.remove_shard({a % 3}, lambda queue: NAMES.index(queue) % 3)
                    for queue in NAMES[a % 3 :: 3]:
                        del self.ready[queue]
        for subject in SUBJECTS:
            assert scheduler.breaker(subject) == self.state(subject), subject
        for consumer, (messages, size) in self.credits.items():
            assert (consumer.messages, consumer.bytes) == (messages, size)

    def pick(self, patterns: frozenset[str], b: int) -> bool:
        """Makes one pick, and checks that it was allowed, or that nothing could be picked."""
        scheduler = self.scheduler
        subscription = scheduler.groups[patterns]
        able = [
            c for c in subscription.consumers if self.credits[c][0] > 0 and self.credits[c][1] > 0
        ]
        pickable = self.pickable(patterns)
        pick = scheduler.pick(subscription, self.now)
        if pick is None and able and pickable:
            pick = self.later(subscription, f"{pickable} left although {able} have credit")
        if pick is None:
            return False
        assert pick.consumer in able, "a consumer without credit was picked"
        assert pick.queue in pickable, (
            "a queue was picked that was not added or whose gate is not open"
        )
        self.ready[pick.queue] -= 1
        destination, tenant = split(pick.queue)
        half_open = [
            s for s in (destination, destination + b"\0" + tenant) if self.state(s) == HALF_OPEN
        ]
        assert pick.probe == bool(half_open)
        if b % 4 == 3:  # the queue cannot be leased now
            return True
        messages = 1 if pick.probe else 1 + b % pick.consumer.messages
        scheduler.charge(pick, messages, 10, self.now)
        self.credits[pick.consumer][0] -= messages
        self.credits[pick.consumer][1] -= 10
        assert pick.consumer.messages >= 0
        self.leases.append(pick)
        self.probes.update(dict.fromkeys(half_open, pick))
        if destination in half_open:
            self.probing.add(pick)
        return True

    def later(self, subscription: ConsumerGroup, why: str) -> Pick:
        """Returns the pick that comes when only time passes. A tenant or destination whose leases
        have all not come back leaves to others what they used lately, but not for ever."""
        for _ in range(NAPS_MAX):
            wake = self.scheduler.next_wake_ms()
            assert wake is not None, why
            self.now = max(self.now, wake)
            self.scheduler.wake_due(self.now)
            pick = self.scheduler.pick(subscription, self.now)
            if pick is not None:
                return pick
        raise AssertionError(f"{why}, for {NAPS_MAX} naps")

    def finish(self) -> None:
        """Picks everything that can be picked. Once all leases are over, nothing may be left."""
        for patterns in list(self.scheduler.groups):
            while self.pick(patterns, 0):
                pass
        for pick in self.leases:
            self.scheduler.settled(pick, self.now)
        for subject in SUBJECTS:
            self.scheduler.set_breaker(subject, PASSING)
        self.probes.clear()
        self.gates.clear()
        last = Consumer("last")
        self.scheduler.subscribe(last, ["last", "*"])
        self.scheduler.credit(last, 1 << 30, 1 << 30)
        self.credits[last] = [1 << 30, 1 << 30]
        while self.pick(frozenset(["last", "*"]), 3):
            pass
        assert not +self.ready, "lost"
        for consumer in [*self.wanted, last]:
            self.scheduler.unsubscribe(consumer)
        self.scheduler.sweep()
        assert self.scheduler.destinations == {}
        assert self.scheduler.groups == {}


STEP = st.tuples(st.integers(0, 255), st.integers(0, 255), st.integers(0, 255))


@given(
    steps=st.sampled_from([10, 40, 100]).flatmap(lambda n: st.lists(STEP, min_size=n, max_size=n))
)
def test_nothing_is_lost_and_nothing_waits_in_vain(steps: list[Step]) -> None:
    """Whatever the order of calls, everything that is ready and allowed is picked while there is
    credit. Nothing is picked too often, through a closed gate, as a second probe, or beyond a
    consumer's credit, and in the end nothing is left."""
    checked = Checked()
    for kind, a, b in steps:
        checked.step(kind, a, b)
    checked.finish()


@pytest.mark.parametrize(
    "seed", [*range(10), *(pytest.param(seed, marks=pytest.mark.long) for seed in range(10, 40))]
)
def test_long_interleavings(seed: int) -> None:
    """The same holds for 600 random calls."""
    draw = random.Random(seed)
    checked = Checked()
    for _ in range(600):
        checked.step(draw.randrange(256), draw.randrange(256), draw.randrange(256))
    checked.finish()


@pytest.mark.parametrize("slots", [16, 50])
def test_a_burst_leaves_headroom_to_those_who_come_and_go(slots: int) -> None:
    """While other tenants come and go, a tenant with a backlog leaves the last eighth of the credit
    free, so they never wait for one of its slots. A second after the last of them, it takes
    everything."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    scheduler.subscribe(consumer, ["d"])
    scheduler.credit(consumer, slots, 1 << 40)

    def take(now_ms: int) -> list[bytes]:
        got = []
        while (pick := scheduler.pick(consumer.group, now_ms)) is not None:
            scheduler.charge(pick, 1, 100, now_ms)
            got.append(pick.tenant.name)
        return got

    scheduler.add(b"d\0quiet\0" + b"0")
    assert take(0) == [b"quiet"]
    for key in range(1000):
        scheduler.add(b"d\0burst\0%d" % key)
    taken = take(1)
    assert set(taken) == {b"burst"} and slots - slots // 8 - 2 <= len(taken) < slots - 1
    scheduler.add(b"d\0other\0" + b"0")
    assert take(2) == [b"other"]
    assert take(3) == []
    assert set(take(1500)) == {b"burst"} and consumer.messages == 0


def test_a_tenant_that_was_light_gets_only_its_share_once_it_has_a_backlog() -> None:
    """The first message of a burst may come alone. If the others then left the last credit to its
    tenant, that would take every slot that comes free."""
    scheduler = Scheduler()
    consumer = Consumer("c")
    scheduler.subscribe(consumer, ["d"])
    scheduler.credit(consumer, 64, 1 << 40)
    scheduler.add(b"d\0burst\0first")
    scheduler.charge(scheduler.pick(consumer.group, 0), 1, 100, 0)
    for key in range(100):
        for tenant in b"a", b"b", b"c", b"burst":
            scheduler.add(b"d\0%s\0%d" % (tenant, key))

    taken = Counter([b"burst"])
    while (pick := scheduler.pick(consumer.group, 0)) is not None:
        scheduler.charge(pick, 1, 100, 0)
        taken[pick.tenant.name] += 1
    assert taken == dict.fromkeys((b"a", b"b", b"c", b"burst"), 16)
