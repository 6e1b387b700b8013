"""Tests how a node handles the cluster's feature level: when it rises, what waits for it, and what
happens to nodes that do not know it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from spillway.broker.core import directory as d
from spillway.broker.core.features import BASELINE, LEVEL_MAX, Range
from spillway.broker.core.policy import Policy
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.membership.feature_levels import Levels
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.cluster.errors import StoreRefused
from spillway.cluster.machine import Role

from tests.golden import golden
from tests.unit.broker.node_world import World, payloads
from tests.unit.broker.several_nodes import finish


class Rows:
    """Keeps a group's rows in memory, and notes in order what was stored and reported."""

    def __init__(self) -> None:
        self.applied_index = 0
        self.events: list[Any] = []
        self.rows: dict[bytes, bytes] = {}

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """See GroupRows."""
        return iter(sorted(self.rows.items()))

    def commit(
        self,
        index: int,
        term: int,
        puts: list[tuple[bytes, bytes]],
        deletes: list[bytes],
        ranges: list[Any],
    ) -> None:
        """See GroupRows."""
        self.rows.update(puts)
        self.events.append("stored")


def meta(rows: Rows) -> MetaRuntime:
    """Returns the meta group on a node that leads it."""
    runtime = MetaRuntime("n1", rows, lambda: None)  # type: ignore[arg-type]
    runtime.role_changed(Role.LEADER, 1, "n1")
    return runtime


async def raised(runtime: MetaRuntime, level: int) -> None:
    """Raises the level through the log."""
    task = asyncio.ensure_future(runtime.raise_level(level))
    await asyncio.sleep(0)
    command = runtime.collect()
    assert command is not None
    runtime.apply(1, 1, command)
    await task


async def test_a_level_is_noted_before_it_is_stored() -> None:
    """The new level is noted in the data directory before it is stored. After a crash in between,
    an older version refuses the directory, instead of meeting rows that it cannot read."""
    rows = Rows()
    runtime = meta(rows)
    runtime.level_changed = rows.events.append
    await raised(runtime, 2)
    assert rows.events == [2, "stored"] and runtime.feature(2)
    assert MetaRuntime("n1", rows, lambda: None).feature(2)  # type: ignore[arg-type]


async def test_a_level_stays_though_the_directory_is_behind() -> None:
    """After a crash the meta group's state may be behind the level that the node has noted in its
    data directory. The node still writes the formats of the noted level."""
    runtime = meta(Rows())
    runtime.level_min = 3
    assert runtime.feature(3) and not runtime.feature(4)


async def test_a_level_that_is_not_known_ends_the_node() -> None:
    """A node that meets a level that it does not know ends without storing anything. This happens
    if an older version took its place meanwhile."""
    rows = Rows()
    runtime = meta(rows)

    def refuse(level: int) -> None:
        raise StoreRefused("too high")

    runtime.level_changed = refuse
    with pytest.raises(StoreRefused):
        runtime.apply(1, 1, d.encode_command([d.Raise("n2", 1, 99)]))
    assert rows.rows == {} and rows.events == []


async def test_nothing_is_proposed_until_old_data_has_been_raised(tmp_path) -> None:
    """Its old version can therefore still open it. Records that came meanwhile are then stored."""
    world = World(tmp_path)
    runtime = world.node.meta
    runtime.level_min = runtime.directory.level = BASELINE - 1
    world.know("d")
    world.host.lead()
    with pytest.raises(Unavailable, match=f"level {BASELINE - 1}, .* {BASELINE}", check=golden):
        await runtime.put(d.destination("a", Policy()), True, True, 0)
    putting = asyncio.create_task(world.put("d", b"x"))
    for _ in range(5):
        await asyncio.sleep(0)
        world.tick(100)
    assert not any(world.host.indexes.values())

    await finish(world, runtime.raise_level(BASELINE))
    await putting
    assert payloads(await world.take(world.consumer(1))) == [b"x"]
    world.store.close()


def levels(
    peers: dict[str, Range | None], members: dict[str, int] | None = None, level: int = BASELINE
) -> tuple[Levels, list[int]]:
    """Returns a leader n1 that knows the newest level, and the list of levels that it asks for.
    `peers` gives the levels of the other nodes, None without a connection. `members` says which
    nodes stay or leave."""
    asked: list[int] = []

    async def raise_level(to: int) -> None:
        asked.append(to)

    directory = SimpleNamespace(
        level=level,
        members={
            n: d.Member(n, 0, "p:1", "c:1", leaving=leaving, feature_min=1, feature_max=LEVEL_MAX)
            for n, leaving in (members or {}).items()
        },
    )
    hellos = {
        n: SimpleNamespace(feature_min=said.low, feature_max=said.high)
        for n, said in peers.items()
        if said is not None
    }
    meta: Any = SimpleNamespace(
        directory=directory, raise_level=raise_level, feature=lambda of: level >= of
    )
    host: Any = SimpleNamespace(hello_of=hellos.get)
    return Levels(Range(1, LEVEL_MAX), meta, host, Nodes(["n1", *peers])), asked  # type: ignore[arg-type]


class Nodes(list[str]):
    """The nodes of a cluster, as n1 knows them."""

    own = SimpleNamespace(node_id="n1")


OLD, NEW = Range(1, BASELINE), Range(1, LEVEL_MAX)


@pytest.mark.parametrize(
    ("peers", "members", "asked"),
    [
        ({"n2": NEW, "n3": NEW}, None, [LEVEL_MAX]),
        ({}, None, [LEVEL_MAX]),  # a cluster of one
        ({"n2": NEW, "n3": OLD}, None, []),
        ({"n2": NEW, "n3": None}, None, []),  # n3 may run any version
        # What n3 said over an earlier connection does not count.
        ({"n2": NEW, "n3": None}, {"n1": d.STAYS, "n2": d.STAYS, "n3": d.DRAINS}, []),
        ({"n2": NEW, "n3": None}, {"n1": d.STAYS, "n2": d.STAYS, "n3": d.GONE}, [LEVEL_MAX]),
    ],
)
async def test_the_level_rises_when_every_node_is_here_and_can_follow(
    peers: dict[str, Range | None], members: dict[str, int] | None, asked: list[int]
) -> None:
    """The level rises once every node is connected and can follow. Only removed nodes are not
    waited for."""
    leader, raised_to = levels(peers, members)
    await leader.raise_level()
    assert raised_to == asked


async def test_a_level_is_raised_once() -> None:
    """A level that was reached is not asked for again. Nodes that know less do not lower it, but
    are refused."""
    leader, asked = levels({"n2": OLD}, level=LEVEL_MAX)
    await leader.raise_level()
    assert asked == []
