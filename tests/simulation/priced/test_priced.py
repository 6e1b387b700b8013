"""Tests the priced simulation itself: its seeds, its cores and its checker."""

from __future__ import annotations

import asyncio

import pytest

from tests.simulation.cluster import rocks
from tests.simulation.cluster.loop import Process
from tests.simulation.cluster.node import SimClock
from tests.simulation.priced.loop import PricedLoop, Thread
from tests.simulation.priced.measuring import Setting, measure
from tests.simulation.priced.prices import in_seconds
from tests.simulation.priced.rule import Felt, Run, felt, heavy_part, missed
from tests.simulation.priced.world import PricedWorld


@pytest.mark.long
def test_a_seed_repeats() -> None:
    first, again, other = (
        measure(Setting(nodes=3, seed=seed, seconds=1), [], 10) for seed in (1, 1, 2)
    )
    assert first == again != other


@pytest.mark.parametrize(
    ("names", "cores", "seconds"),
    [("aa", 2, 2), ("ab", 1, 2), ("ab", 2, 1), ("abc", 2, 1.5), ("abc", 3, 1)],
)
def test_processes_share_cores(names: str, cores: int, seconds: float) -> None:
    async def work_a_second() -> float:
        for _ in range(1000):
            loop.charge("step")
            await asyncio.sleep(0)
        return loop.time() - start

    loop = PricedLoop()
    loop.threads, start = {name: Thread() for name in names}, loop.now
    loop.begin({"callback": 0.0, "step": 0.001}, cores)
    ends = loop.run_until_complete(
        asyncio.gather(*(loop.spawn(Process(name), work_a_second()) for name in names))
    )
    loop.dispose()

    assert ends == pytest.approx([seconds] * len(names), abs=0.02)
    for name, thread in loop.threads.items():
        assert thread.ran == pytest.approx(names.count(name))
        assert thread.ran + thread.waited == pytest.approx(seconds, abs=0.02)


def test_the_clocks_of_a_node_show_a_scan() -> None:
    async def scan() -> tuple[float, float]:
        clock, cursor = (
            SimClock(world.nodes["n1"]),
            rocks.Cursor(rocks.Table({bytes([n]): b"" for n in range(100)}), set(), None),
        )
        cursor.seek(b"")
        began, busy = clock.monotonic(), clock.busy()
        while cursor.valid():
            cursor.next()
        return clock.monotonic() - began, clock.busy() - busy

    async def script() -> tuple[float, float]:
        world.loop.begin(in_seconds("row", 2), 2)
        return await world.loop.spawn(world.nodes["n1"].process, scan())

    world = PricedWorld(1, 1)
    assert world.play(script()) == pytest.approx((200 * in_seconds()["scan"],) * 2)


def test_missing_copies_arrive_at_the_end_and_others_do_not_count() -> None:
    waits = [(0.5, 9.0), (1.0, 0.125), (1.0, 0.25), (1.0, 0.25), (2.0, 0.5)]
    assert felt([1.0, 2.0], 2, waits, end=5.0) == Felt(500, 3000, 0.75)


@pytest.mark.parametrize(
    ("alone", "run", "wrong"),
    [
        (Felt(5, 10), Run(Felt(5, 260, 0.98), {"flood": 1}, cores={"n1": 1.3}), []),
        (Felt(5, 10), Run(Felt(), {"flood": 1}, cores={"n1": 1.2}), ["starved"]),
        (Felt(5, 10), Run(Felt(5, 261)), ["p99"]),
        (
            Felt(5, 10),
            Run(Felt(), shares={"flood": 0.5, "floods": 0.1}),
            ["floods got 0.10 of its share"],
        ),
        (Felt(5, 10), Run(Felt(5, 10, 0.97)), ["throughput"]),
        (Felt(5, 300), Run(Felt(5, 600)), ["baseline"]),
        (Felt(5, 300), Run(Felt(5, 601)), ["baseline", "p99"]),
        (Felt(101, 110), Run(Felt()), ["baseline"]),
        (Felt(5, 10, 0.99), Run(Felt()), ["baseline"]),
        (
            Felt(5, 10),
            Run(Felt(), {"flood": 1, "large": 0}, cores={"n1": 2}, timeouts=1),
            ["timeouts", "large did nothing"],
        ),
    ],
)
def test_the_rule(alone: Felt, run: Run, wrong: list[str]) -> None:
    assert missed(run, Run(alone, cores={"n1": 1})) == wrong


def test_the_heavy_part_is_what_it_adds() -> None:
    assert (
        heavy_part(Run(Felt(), cores={"n1": 1, "web": 1}), Run(Felt(), cores={"n1": 0.5})) == 0.75
    )
