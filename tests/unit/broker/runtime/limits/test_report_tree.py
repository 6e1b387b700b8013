"""Tests that pooled reports tell every process the total of all others, with few messages."""

from __future__ import annotations

import asyncio
import random
from types import SimpleNamespace

import pytest
from spillway.broker.core.scheduler import tallies
from spillway.broker.core.scheduler.limit_parts import pooled_part, weight_of
from spillway.broker.core.scheduler.tallies import Tally
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.limits import report_changes, report_tree
from spillway.contract.processes import Process, node_of, process_id
from spillway.peer.v1.share_service_pb2 import PoolRequest, PoolResponse


class Members(list):
    def __init__(self, nodes: list[str], node: str, process: Process) -> None:
        super().__init__(nodes)
        self.own, self.process, self.process_id = (
            SimpleNamespace(node_id=node),
            process,
            process_id(node, process.number),
        )
        self.processes = [process_id(one, number) for one in nodes for number in range(process.of)]
        self.siblings = [
            one for one in self.processes if node_of(one) == node and one != self.process_id
        ]

    def others(self) -> list[str]:
        return [node for node in self if node != self.own.node_id]


class Tree:
    """Connects the pools of some nodes. `hubs` says whom each node takes for the meta group's
    leader."""

    def __init__(self, nodes: int, each: int) -> None:
        names = [f"n{number}" for number in range(nodes)]
        self.now, self.calls, self.hubs = 100.0, 0, dict.fromkeys(names, "n1")
        self.names, self.each = names, each
        self.requests: list[PoolRequest] = []
        # Returns what a call loses: its "request", its "response", or nothing.
        self.loss = lambda: ""
        self.pools = {}
        for node in names:
            for number in range(each):
                self.restart(node, number)

    def restart(self, node: str, number: int = 0) -> None:
        context = SimpleNamespace(
            clock=SimpleNamespace(monotonic=lambda: self.now),
            now_ms=lambda: int(self.now * 1000),
            instruments=SimpleNamespace(meters=None),
        )
        self.pools[process_id(node, number)] = report_tree.ReportTree(
            context,
            Members(self.names, node, Process(number, self.each)),
            SimpleNamespace(reachable=lambda group: (self.hubs[node], 1)),
            self,
            asyncio.Event(),
        )

    start = staticmethod(asyncio.create_task)

    def in_touch(self, process: str) -> bool:
        return True

    def to(self, process: str):
        async def call(request: PoolRequest, timeout: float) -> PoolResponse:
            self.calls += 1
            self.requests.append(request)
            lost = self.loss()
            response = None if lost == "request" else self.pools[process].receive(request)
            if lost:
                raise Unavailable(f"the {lost} is lost")
            return response

        return SimpleNamespace(share=SimpleNamespace(Pool=call))

    async def rounds(self, count: int, own: dict) -> dict:
        """Makes rounds, a second apart, in the processes that `own` has a report for. Returns what
        each knows of the others."""
        for _ in range(count):
            self.now += 1
            known = {
                name: dict(await self.pools[name].exchange(report)) for name, report in own.items()
            }
            await asyncio.sleep(0)
        return known


@pytest.mark.parametrize(("nodes", "each"), [(3, 1), (10, 4), (100, 1)])
async def test_a_round_takes_two_messages_for_each_process(nodes: int, each: int) -> None:
    """Each process learns what all others have. Once there is nothing to report, nothing is
    sent."""
    tree = Tree(nodes, each)
    own = {name: {b"d": Tally(size=size)} for size, name in enumerate(tree.pools, 1)}
    total = sum(range(nodes * each + 1))
    assert await tree.rounds(5, own) == {
        name: {b"d": Tally(size=total - one[b"d"].size)} for name, one in own.items()
    }
    tree.calls = 0
    await tree.rounds(1, own)
    assert tree.calls == 2 * (nodes * each - 1)

    nothing = {name: {} for name in own}
    assert await tree.rounds(5, nothing) == nothing
    tree.calls = 0
    await tree.rounds(10, nothing)
    assert tree.calls == 0 and all(one.silent for one in tree.pools.values())


async def test_nothing_counts_twice_while_the_hub_changes() -> None:
    """That holds even if nodes take each other for the hub. Without a meta leader they agree on
    one, and forget a silent process."""
    tree = Tree(3, 2)
    own = {name: {b"d": Tally(size=1)} for name in tree.pools}
    for hubs in (("n1", "n1", "n1"), ("n1", "n0", "n2"), (None, None, None)):
        tree.hubs = dict(zip(tree.hubs, hubs, strict=True))
        for _ in range(6):
            assert all(
                known.get(b"d", Tally()).size <= 5 for known in (await tree.rounds(1, own)).values()
            )
    del own["n2/1"]
    assert await tree.rounds(8, own) == {name: {b"d": Tally(size=4)} for name in own}


async def test_a_new_hub_does_not_lift_budgets() -> None:
    """Everybody keeps the last total until the new hub has heard from the others."""
    tree = Tree(3, 2)
    own = {name: {b"d": Tally(size=1)} for name in tree.pools}
    before = await tree.rounds(5, own)
    tree.hubs = dict.fromkeys(tree.hubs, "n0")
    for _ in range(6):
        assert (await tree.rounds(1, own))["n2/1"] == before["n2/1"]


async def test_a_gate_is_closed_for_the_others_only() -> None:
    """The process that closed it must not be held up by its own report. A damaged report changes
    nothing."""
    tree = Tree(3, 2)
    own = {name: {} for name in tree.pools} | {"n2/1": {b"d": Tally(tripped=1, until_ms=9)}}
    tree.pools["n1"].receive(PoolRequest(process_id="n0", tallies=b"\xc1"))
    assert await tree.rounds(5, own) == dict.fromkeys(own, own["n2/1"]) | {"n2/1": {}}


def closed_gates(name: str) -> dict:
    return {b"d\0%s-%d" % (name.encode(), n): Tally(tripped=1, until_ms=9) for n in range(100)}


async def test_calls_carry_only_changes_and_now_and_then_the_whole_list() -> None:
    tree = Tree(3, 2)
    own = {name: closed_gates(name) for name in tree.pools}
    await tree.rounds(8, own)
    tree.requests.clear()
    own["n2/1"][b"d\0new"] = Tally(tripped=1, until_ms=9)
    del own["n2/1"][b"d\0n2/1-0"]
    known = await tree.rounds(8, own)
    assert b"d\0new" in known["n0/1"] and b"d\0n2/1-0" not in known["n0/1"]
    assert max(len(tallies.decode(request.tallies)) for request in tree.requests) == 2

    tree.requests.clear()
    await tree.rounds(int(report_changes.WHOLE_SECONDS), own)
    assert sum(not request.follows for request in tree.requests) == 2 * (len(own) - 1)


@pytest.mark.parametrize("seed", range(20))
async def test_totals_are_right_soon_after_losses_restarts_and_changes_of_the_hub(
    seed: int, monkeypatch
) -> None:
    """They do not depend on the regular whole lists for that."""
    monkeypatch.setattr(report_changes, "WHOLE_SECONDS", 1e9)
    dice, tree = random.Random(seed), Tree(3, 2)
    subjects = [b"d%d" % n for n in range(30)]
    own = {
        name: {subject: Tally(size=1) for subject in dice.sample(subjects, 20)}
        for name in tree.pools
    }
    for _ in range(5):
        tree.loss = lambda: dice.choice(["request", "response", "", "", "", ""])
        for _ in range(dice.randrange(1, 15)):
            for report in own.values():
                report[dice.choice(subjects)] = Tally(size=dice.randrange(1, 4))
                report.pop(dice.choice(subjects), None)
                if dice.random() < 0.02:
                    report.clear()
            if dice.random() < 0.2:
                tree.restart(dice.choice(tree.names), dice.randrange(2))
            if dice.random() < 0.3:
                tree.hubs[dice.choice(tree.names)] = dice.choice(tree.names)
            await tree.rounds(1, own)

        tree.loss = lambda: ""
        tree.hubs = dict.fromkeys(tree.hubs, dice.choice(tree.names))
        for name, known in (await tree.rounds(9, own)).items():
            expected = {}
            for other in own.keys() - {name}:
                tallies.add(expected, own[other])
            assert known == expected


@pytest.mark.parametrize(
    ("demands", "first"), [([30, 30], 0.5), ([30, 270], 0.1), ([10_000] + [1] * 99, 0.66)]
)
def test_parts_of_a_limit_add_up_to_it(demands: list[int], first: float) -> None:
    """A busy process keeps most of a limit, even beside a hundred with next to no work."""
    weights = [
        weight_of(own, Tally(offered_load=sum(demands) - own), len(demands)) for own in demands
    ]
    parts = [
        pooled_part(
            own, Tally(offered_load=sum(demands) - own, weight=sum(weights) - weight), len(demands)
        )
        for own, weight in zip(demands, weights, strict=True)
    ]
    assert sum(parts) == pytest.approx(1) and parts[0] == pytest.approx(first, abs=0.01)
