"""Tests that no destination fills the disk for all: it may hold at most as much as is free."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from spillway.broker.core.policy import Policy, Retention
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.message_pb2 import ERROR_CODE_OVER_BUDGET

from tests.unit.broker.node_world import Problem, World

DISK = 100 << 20
MESSAGE = bytes(1 << 20)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything, on a small disk that nothing else uses."""
    made = World(tmp_path, disk_free_bytes_min=0)
    made.know("dead", "too", "quiet")
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


async def look(world: World) -> int:
    """Looks at the disk, and returns what is free."""
    free = DISK - sum(
        counters.size
        for runtime in world.node.shards.values()
        for counters in runtime.state.counters.values()
    )
    await world.node.disk_share.refresh(DISK, free)
    return free


async def fill(world: World, name: str, says: str = "holds {} MiB, and the disk has") -> int:
    """Produces until a message is refused. Returns how many were accepted."""
    for count in range(DISK // len(MESSAGE)):
        try:
            await world.put(name, MESSAGE, key=str(count))
        except Problem as refused:
            assert (refused.code, refused.field) == (
                ERROR_CODE_OVER_BUDGET,
                "records[0].destination",
            )
            assert f"destination {name!r} {says.format(count)}" in refused.description
            return count
        await look(world)
    return count


async def test_something_is_left_for_the_others(world: World) -> None:
    """One destination that nobody consumes fills at most half of the disk, and two leave a quarter.
    Purged messages make room. Each message takes a little more than its payload."""
    assert [await fill(world, name) for name in ("dead", "too")] == [50, 25]
    assert await look(world) > 20 << 20
    await world.put("quiet", MESSAGE)
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="dead", tenant="t", whole_tenant=True)
    )
    await look(world)
    await world.put("dead", MESSAGE)


@pytest.mark.parametrize(("percent", "taken"), [(100, 50), (50, 34), (300, 75), (0, 99)])
async def test_how_much_it_may_be_is_a_setting(tmp_path: Path, percent: int, taken: int) -> None:
    """A setting changes how much one destination may hold. Zero means no limit."""
    world = World(tmp_path, disk_free_bytes_min=0, destination_disk_percent=percent)
    world.know("dead")
    world.host.lead()
    assert await fill(world, "dead") == taken
    await world.node.links.close()
    world.store.close()


async def test_a_budget_of_its_own_counts_instead(world: World) -> None:
    """If an operator has given a destination a budget, that budget applies instead, until the disk
    is nearly full."""
    world.know("dead", policy=Policy(retention=Retention(bytes_max=2 * DISK)))
    assert await fill(world, "dead", "has nearly filled the disk") == 95
    await world.put("quiet", MESSAGE)
    await world.put("dead", MESSAGE, tenant="neighbour")


async def test_a_route_to_it_is_refused_too(world: World) -> None:
    """A message to a route is refused, too, if one of its targets holds too much. The error names
    the target."""
    await fill(world, "dead")
    world.route("both", "quiet", "dead")
    with pytest.raises(Problem) as refused:
        await world.put("both", b"x")
    assert (
        refused.value.code == ERROR_CODE_OVER_BUDGET
        and "destination 'dead' holds" in refused.value.description
    )
