"""Leases are asked for fairly among destinations, never more than there are slots, and none that is
ready is forgotten."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule
from spillway.contract.limits import DEMAND_LEASES_MAX
from spillway.dispatcher.engine.slots import Demand, Slots

WINDOW = 10
MANY = 10_000  # slots that the window could grow to
NODES, NAMES = ("n1", "n2", "n3"), ("a", "b", "c", "d")


def test_asks_for_what_is_ready_up_to_the_limit() -> None:
    """No more leases are asked for than the destination may have at a time, and no more than the
    node has."""
    slots = Slots(MANY)
    slots.ready("n1", "a", 9)
    assert slots.plan(WINDOW) == [], "nobody knows yet how it is delivered"
    slots.limit("a", 4)
    assert slots.plan(WINDOW) == [Demand("n1", "a", 4)]
    slots.came("n1", "a")
    slots.done("n1", "a")
    assert slots.plan(WINDOW) == [Demand("n1", "a", 1)]
    slots.limit("b", 16)
    slots.ready("n1", "b", 2)
    assert slots.plan(WINDOW) == [Demand("n1", "b", 2)]


def test_whoever_hangs_leaves_the_rest_to_others() -> None:
    """With fewer slots than work, the destinations that have had the fewest come first."""
    slots = Slots(MANY)
    for name in "abc":
        slots.limit(name, 100)
    slots.ready("n1", "a", 100)
    assert slots.plan(WINDOW) == [Demand("n1", "a", WINDOW)]
    assert slots.full(WINDOW)
    slots.ready("n1", "b", 100)
    slots.ready("n1", "c", 100)
    got: Counter[str] = Counter()
    for _ in range(6):  # of a's requests, one after the other ends
        slots.came("n1", "a")
        slots.done("n1", "a")
        got.update({one.destination: one.leases for one in slots.plan(WINDOW)})
    assert got == {"b": 3, "c": 3}


def requests_of_a_busy_dispatcher(steps_of_request: dict[str, int], each_step: int) -> Counter[str]:
    """Counts the requests for backlogs, if the CPU time suffices for `each_step` of them."""
    slots, begun, under_way = Slots(MANY), Counter(), []
    for name in steps_of_request:
        slots.limit(name, MANY)
        slots.ready("n1", name, 1_000_000)
    for step in range(400):
        for _, name in (request for request in under_way if request[0] == step):
            slots.done("n1", name)
        under_way = [request for request in under_way if request[0] > step]
        for _, name, leases in slots.plan(len(under_way) + each_step, step):
            for _ in range(leases):
                slots.came("n1", name)
                under_way.append((step + steps_of_request[name], name))
            begun[name] += leases
    return begun


def test_slow_receivers_get_as_many_requests_of_a_busy_dispatcher_as_quick_ones() -> None:
    begun = requests_of_a_busy_dispatcher({"quick": 1, "usual": 4, "slow": 25}, each_step=30)
    assert min(begun.values()) > 0.95 * max(begun.values()), begun


def test_one_that_hangs_gets_no_more_than_its_room_and_blocks_nobody() -> None:
    begun = requests_of_a_busy_dispatcher({"hanging": 1000, "slow": 25}, each_step=60)
    assert begun["hanging"] == MANY // 2 and begun.total() == 400 * 60


def test_a_quiet_destination_goes_before_many_with_backlogs() -> None:
    slots = Slots(MANY)
    for number in range(200):
        slots.limit(f"slow{number}", 100)
        slots.ready("n1", f"slow{number}", 100)
    slots.plan(200, generation=0)
    slots.limit("quiet", 100)
    slots.ready("n1", "quiet", 1)
    assert slots.plan(201, generation=1) == [Demand("n1", "quiet", 1)]


@pytest.mark.parametrize("hanging", [1, 10, 100, 500])
def test_many_that_hang_leave_room(hanging: int) -> None:
    """However many destinations never answer, another one gets a slot at once."""
    slots = Slots(1000)
    for i in range(hanging):
        slots.limit(f"hanging{i}", 1000)
        slots.ready("n1", f"hanging{i}", 1000)
    taken = sum(one.leases for one in slots.plan(1000))
    assert hanging <= taken < 1000
    slots.limit("sound", 16)
    slots.ready("n1", "sound", 1000)
    (demand,) = slots.plan(1000)
    assert demand.destination == "sound"


def test_one_destination_gets_thousands_of_slots_and_leaves_half() -> None:
    """A node is never asked for more at a time than it would grant."""
    slots, taken = Slots(16_384), 0
    slots.limit("a", 16_384)
    slots.ready("n1", "a", 100_000)
    while demands := slots.plan(16_384):
        assert demands == [Demand("n1", "a", DEMAND_LEASES_MAX)]
        for _ in range(DEMAND_LEASES_MAX):
            slots.came("n1", "a")
        taken += DEMAND_LEASES_MAX
    assert taken == 8192


def test_the_window_is_seen_to_be_full_after_requests_have_ended() -> None:
    """Otherwise it would never grow where responses come at different times."""
    slots = Slots(MANY)
    slots.limit("a", 1000)
    slots.ready("n1", "a", 1000)
    slots.plan(WINDOW)
    for _ in range(3):
        slots.came("n1", "a")
        slots.done("n1", "a")
        slots.plan(WINDOW)
        assert slots.full(WINDOW)


def test_nodes_share_a_destination() -> None:
    """The nodes that have leases of a destination share its slots."""
    slots = Slots(MANY)
    slots.limit("a", 4)
    slots.ready("n1", "a", 10)
    slots.ready("n2", "a", 10)
    assert sorted(slots.plan(WINDOW)) == [Demand("n1", "a", 2), Demand("n2", "a", 2)]


def test_a_demand_made_in_hope_is_taken_back_for_another_node() -> None:
    """A demand that was made in hope is taken back if another node has a lease, even with a single
    slot."""
    slots = Slots(MANY)
    slots.limit("a", 1)
    for _ in range(2):
        slots.ready("n1", "a", 1)
        assert slots.plan(WINDOW) == [Demand("n1", "a", 1)]
        slots.came("n1", "a")
        slots.done("n1", "a")
    assert slots.plan(WINDOW) == [Demand("n1", "a", 1)], "one came after the other"
    slots.ready("n2", "a", 1)
    assert slots.plan(WINDOW) == [Demand("n1", "a", -1)]
    assert slots.plan(WINDOW) == [], "once is enough"
    slots.unused("n1", "a", 1)
    assert slots.plan(WINDOW) == [Demand("n2", "a", 1)]


def test_nodes_take_turns_at_a_single_slot() -> None:
    """Nodes that share a single slot take turns, and no demand is taken back at once."""
    slots = Slots(MANY)
    slots.limit("a", 1)
    for node in NODES:
        slots.ready(node, "a", 9)
    asked = []
    for _ in range(9):
        (demand,) = slots.plan(WINDOW)
        assert demand.leases == 1
        asked.append(demand.node)
        slots.came(demand.node, "a")
        slots.done(demand.node, "a")
    assert asked == 3 * list(NODES)


def test_a_steady_flow_is_asked_for_without_being_told() -> None:
    """After two leases in a row, a node is asked for the next one before it has told of it."""
    slots = Slots(MANY)
    slots.limit("a", 4)
    slots.ready("n1", "a", 1)
    for asked in (1, 0, 1):
        assert [one.leases for one in slots.plan(WINDOW)] == [asked] * bool(asked)
        if asked:
            slots.came("n1", "a")
            slots.done("n1", "a")
        else:
            slots.ready("n1", "a", 1)
    assert slots.plan(WINDOW) == [Demand("n1", "a", 1)], "two in a row are steady"
    slots.unused("n1", "a", 1)
    assert slots.plan(WINDOW) == []


def test_each_lease_of_a_steady_flow_that_ends_asks_for_the_next() -> None:
    """That does not depend on how many end between two plans."""
    slots = Slots(MANY)
    slots.limit("a", 8)
    slots.ready("n1", "a", 5)
    slots.plan(WINDOW)
    for _ in range(5):
        slots.came("n1", "a")
        slots.done("n1", "a")
    assert slots.plan(WINDOW) == [Demand("n1", "a", 4)]
    assert slots.plan(WINDOW) == []


def test_what_a_node_that_is_gone_was_asked_for_is_free() -> None:
    """When a node is gone, the slots of what it was asked for are free. Leases that it gave go
    on."""
    slots = Slots(MANY)
    slots.limit("a", 2)
    slots.ready("n1", "a", 5)
    slots.plan(WINDOW)
    slots.came("n1", "a")
    slots.ended("n1")
    assert slots.plan(WINDOW) == []
    slots.ready("n2", "a", 5)
    assert slots.plan(WINDOW) == [Demand("n2", "a", 1)]
    assert not slots.forget("a")
    slots.done("n1", "a")
    slots.ended("n2")
    assert slots.forget("a")


def test_nothing_is_asked_for_a_destination_that_is_forgotten() -> None:
    """A destination that waits for a slot in the hope of its next event can be forgotten, and gets
    no slot then."""
    slots = Slots(MANY)
    slots.limit("a", 1)
    for _ in range(2):
        slots.ready("n1", "a", 1)
        slots.plan(WINDOW)
        slots.came("n1", "a")
        slots.done("n1", "a")
    assert slots.plan(0) == [], "all slots are taken by others"
    assert slots.forget("a")
    assert slots.plan(WINDOW) == []


class Worlds(RuleBasedStateMachine):
    """Plays nodes that have leases and a dispatcher that works them off, in any order. Demands take
    time to reach their node."""

    def __init__(self) -> None:
        super().__init__()
        self.slots = Slots(MANY)
        for name in NAMES:
            self.slots.limit(name, 3)
        self.ready = dict.fromkeys([(node, name) for node in NODES for name in NAMES], 0)
        self.told = dict(self.ready)
        self.asked = dict(self.ready)
        self.running = dict(self.ready)

    def tell(self, node: str, name: str) -> None:
        """Tells the dispatcher of leases, as a node does: again once it was asked for all that it
        told of."""
        if self.ready[node, name] and self.told[node, name] <= 0:
            self.told[node, name] = self.ready[node, name]
            self.slots.ready(node, name, self.ready[node, name])

    @rule(node=st.sampled_from(NODES), name=st.sampled_from(NAMES), count=st.integers(1, 5))
    def events(self, node: str, name: str, count: int) -> None:
        """Leases become ready."""
        self.ready[node, name] += count
        self.tell(node, name)

    @rule(generation=st.integers(0, 1))
    def plan(self, generation: int = 0) -> None:
        """The dispatcher asks for leases."""
        for node, name, leases in self.slots.plan(WINDOW, generation):
            if leases < 0:
                taken = min(-leases, self.asked[node, name])
                self.asked[node, name] -= taken
                if taken:
                    self.slots.unused(node, name, taken)
            else:
                self.asked[node, name] += leases
                self.told[node, name] -= leases

    @rule(node=st.sampled_from(NODES), name=st.sampled_from(NAMES))
    def grant(self, node: str, name: str) -> None:
        """A node answers a demand with leases, or tells that there are none."""
        leases = min(self.asked[node, name], self.ready[node, name])
        for _ in range(leases):
            self.slots.came(node, name)
        self.running[node, name] += leases
        self.ready[node, name] -= leases
        self.asked[node, name] -= leases
        if not self.ready[node, name] and self.asked[node, name]:
            left, self.asked[node, name] = self.asked[node, name], 0
            self.slots.unused(node, name, left)
        self.tell(node, name)

    @precondition(lambda self: any(self.running.values()))
    @rule(data=st.data())
    def done(self, data: st.DataObject) -> None:
        """A request ends."""
        node, name = data.draw(
            st.sampled_from([one for one, count in self.running.items() if count])
        )
        self.running[node, name] -= 1
        self.slots.done(node, name)

    @rule(name=st.sampled_from(NAMES), limit=st.integers(0, 5))
    def limit(self, name: str, limit: int) -> None:
        """A destination gets another limit."""
        self.slots.limit(name, limit)

    @rule(node=st.sampled_from(NODES))
    def ended(self, node: str) -> None:
        """A stream breaks and is opened again."""
        self.slots.ended(node)
        for name in NAMES:
            self.told[node, name] = self.asked[node, name] = 0
            self.tell(node, name)

    @invariant()
    def never_more_than_slots(self) -> None:
        """Leases that are asked for or worked on never take more slots than there are."""
        assert sum(self.asked.values()) + sum(self.running.values()) <= WINDOW

    def teardown(self) -> None:
        """If requests keep ending, all leases that were ready are delivered."""
        for name in NAMES:
            self.slots.limit(name, 1)
        for _ in range(40 + sum(self.ready.values())):
            self.plan()
            for node in NODES:
                for name in NAMES:
                    self.grant(node, name)
                    while self.running[node, name]:
                        self.running[node, name] -= 1
                        self.slots.done(node, name)
        assert not any(self.ready.values()), "forgotten"


TestWorlds = Worlds.TestCase
TestWorlds.settings = settings(max_examples=60, stateful_step_count=40, deadline=None)


def test_a_node_whose_stream_has_ended_is_not_asked_speculatively() -> None:
    """It may be gone for good, and the demand would keep its slot for ever."""
    slots = Slots(16)
    slots.limit("d", 2)
    slots.ready("gone", "d", 2)
    assert slots.plan(16) == [Demand("gone", "d", 2)]
    for _ in range(2):
        slots.came("gone", "d")
    slots.ended("gone")
    for _ in range(2):
        slots.done("gone", "d")
    assert slots.plan(16) == [] and slots.taken("d") == 0
