"""Tests the overview of many destinations in one call."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core import rows
from spillway.broker.core.access import ADMIN, Permissions, Scope
from spillway.broker.runtime.replica import message_ages
from spillway.broker.services.admin import top_tenants
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import OUTCOME_REJECT, OUTCOME_RETRY

from tests.counting import counting
from tests.unit.broker.node_world import Context, Refused, World
from tests.unit.broker.several_nodes import Peer, finish, service


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything, with five destinations."""
    made = World(tmp_path)
    made.know("a", "b", "c", "x", "empty")
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


async def ask(world: World, **fields: Any) -> pb.ListDestinationStatsResponse:
    """Makes one call."""
    answer: pb.ListDestinationStatsResponse = await world.admin(
        "ListDestinationStats", pb.ListDestinationStatsRequest(**fields)
    )
    return answer


async def fill(world: World) -> None:
    """Fills the destinations: `a` has the oldest message, `b` the most, `c` fails and has a dead
    letter, and `x` has a consumer."""
    await world.put("a", b"old", key="1")
    world.now += 5000
    await world.put("b", *[b"x"] * 9)
    await world.put("c", b"dead", b"bad", b"good")
    consumer = world.consumer(10, 1 << 20, "c")
    (run,) = await world.take(consumer)
    world.settle(run, OUTCOME_REJECT, 0)
    (run,) = await world.take(consumer)
    world.settle(run, OUTCOME_RETRY, 0, delay=Duration(seconds=60), reason="HTTP 500")
    world.consumer(0, 1, "x", "b")
    await world.put("x", b"1", b"2", b"3", b"4")


@pytest.mark.parametrize(
    ("order", "names"),
    [
        (pb.DESTINATION_ORDER_UNSPECIFIED, ["a", "b", "c", "empty", "x"]),
        (pb.DESTINATION_ORDER_MESSAGES, ["b", "x", "c", "a", "empty"]),
        (pb.DESTINATION_ORDER_AGE, ["a", "b", "c", "x", "empty"]),
        (pb.DESTINATION_ORDER_DEAD_LETTERS, ["c", "a", "b", "empty", "x"]),
        (pb.DESTINATION_ORDER_TROUBLE, ["c", "a", "b", "empty", "x"]),
    ],
)
async def test_what_is_asked_for_comes_first(
    world: World, order: pb.DestinationOrder, names: list[str]
) -> None:
    """Destinations are sorted as asked, and equal ones by name. The counts are the same as for each
    destination alone, and also for a caller whose answer is filtered by its subjects."""
    await fill(world)
    answer = await ask(world, order=order)
    assert [one.name for one in answer.destinations] == names
    assert (answer.totals.destinations, answer.totals.messages, answer.totals.dead_letters) == (
        5,
        16,
        1,
    )
    for one in answer.destinations:
        alone = await world.admin(
            "GetDestinationStats", pb.GetDestinationStatsRequest(name=one.name)
        )
        assert one.stats == alone.stats
    # Covers everything, but is not recognised as that.
    enter(Principal("token", Permissions((Scope(ADMIN, "**"),))))
    try:
        again = await ask(world, order=order)
        assert [one.name for one in again.destinations] == names and again.totals == answer.totals
    finally:
        enter(Principal("everybody"))


async def test_pages_by_name(world: World) -> None:
    """Destinations can be listed by name in pages, and filtered by a pattern. The totals cover
    everything that fits the pattern."""
    await fill(world)
    first = await ask(world, page_size=2)
    second = await ask(world, page_size=2, page_token=first.next_page_token)
    assert [one.name for one in (*first.destinations, *second.destinations)] == [
        "a",
        "b",
        "c",
        "empty",
    ] and second.next_page_token
    some = await ask(world, pattern="*b*")
    assert [one.name for one in some.destinations] == ["b"] and some.totals.messages == 9
    named = await ask(world, names=["x", "none", "a"])
    assert [one.name for one in named.destinations] == ["x", "a"]


async def test_what_fails_is_told(world: World) -> None:
    """The overview says how many queues of a destination are stuck, since when, and what failed
    last."""
    await fill(world)
    stats = (await ask(world, names=["c"])).destinations[0].stats
    assert (
        stats.queues_stuck,
        stats.last_failure.reason,
        stats.stuck_since_time.ToMilliseconds(),
    ) == (1, "HTTP 500", world.now)


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"page_size": 1001}, "page_size"),
        ({"pattern": "a\n"}, "pattern"),
        ({"page_token": "?"}, "page_token"),
        ({"names": ["a"] * 1001}, "names"),
    ],
)
async def test_wrong_requests_are_refused_by_field(
    world: World, fields: dict[str, Any], field: str
) -> None:
    """A wrong request is refused with INVALID_ARGUMENT, and the error names the field."""
    with pytest.raises(Refused, match=f"INVALID_ARGUMENT: {field}: "):
        await ask(world, **fields)


async def test_several_nodes_add_up(world: World) -> None:
    """The counts of all nodes are added up. The answer names the shards of a silent node."""
    await world.put("a", b"1")
    part = pb.ListDestinationStatsResponse(destinations=[{"name": "a", "stats": {"messages": 5}}])
    there = Peer({"ListDestinationStats": part})
    gone = Peer(
        {
            "ListDestinationStats": grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
            )
        }
    )
    own = world.node.context.shard_of(b"a\0t\0k")
    for other, messages, missing in ("n2", 6, []), ("n3", 1, [3 - own]), (None, 1, [3 - own]):
        asked = service(world, {own: "n1", 3 - own: other}, {"n2": there, "n3": gone})
        answer = await finish(
            world,
            asked.ListDestinationStats(pb.ListDestinationStatsRequest(pattern="a"), Context()),
        )
        assert [one.stats.messages for one in answer.destinations] == [messages] and list(
            answer.shards_missing
        ) == missing


async def test_ages_of_what_has_many_queues_are_searched_in_slices(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a destination with many queues the oldest message is searched in slices. The result is
    kept until that message is gone, and then searched again."""
    monkeypatch.setattr(message_ages, "AT_ONCE_MAX", 2)
    for key in "abcdefghi":
        await world.put("a", b"x", key=key)
        world.now += 1000
    begin = world.now - 9000
    stats = (await ask(world, names=["a"])).destinations[0].stats
    assert stats.oldest_enqueue_time.ToMilliseconds() == begin
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="a", tenant="t", key="a")
    )
    world.now += 2000
    stats = (await ask(world, names=["a"])).destinations[0].stats
    assert stats.oldest_enqueue_time.ToMilliseconds() == begin + 1000


async def test_a_quick_call_leaves_long_searches_to_the_background(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call looks at few queues itself, even if each destination has few. Later calls get what the
    searches have found."""
    monkeypatch.setattr(message_ages, "CALL_AT_ONCE_MAX", 1)
    for name in "abc":
        await world.put(name, b"x")
    async with world.node.context.age_search:
        first = await ask(world, names=["a", "b", "c"], quick=True)
    assert [one.stats.HasField("oldest_enqueue_time") for one in first.destinations] == [
        True,
        False,
        False,
    ]
    await asyncio.gather(
        *(
            search.task
            for shard in world.node.shards.values()
            for search in shard.leader.ages._searches.values()
        )
    )
    monkeypatch.setattr(message_ages, "CALL_AT_ONCE_MAX", 0)
    assert all(
        one.stats.HasField("oldest_enqueue_time")
        for one in (await ask(world, names=["a", "b", "c"], quick=True)).destinations
    )


async def test_a_call_that_waits_for_ages_does_not_wait_behind_the_background(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The search of a large backlog may take minutes on a busy node, and `spillway check` takes a
    missing age for 0."""
    monkeypatch.setattr(message_ages, "CALL_AT_ONCE_MAX", 0)
    for name in "ab":
        await world.put(name, b"x")
    async with world.node.context.age_search:
        await ask(world, names=["a"], quick=True)
        for name in "ab":
            (one,) = (await ask(world, names=[name])).destinations
            assert one.stats.oldest_enqueue_time.ToMilliseconds() == world.now
    assert not any(shard.leader.ages._searches for shard in world.node.shards.values())


async def test_the_row_of_a_queue_keeps_the_time_of_its_head(world: World) -> None:
    """If a message comes to a queue that is only in the store, its age can still be told without
    reading a message."""
    begin, runtime = world.now, world.node.shards[world.node.context.shard_of(queue := b"a\0t\0k")]

    def stored_ms() -> int:
        runtime.checkpoint()
        runtime.state.reload()
        return rows.decode_queue_row(runtime.rows.get(rows.QUEUE + queue) or b"").head_ms

    for _ in range(2):
        await world.put("a", b"x")
        world.now += 1000
        assert stored_ms() == begin
    (run,) = await world.take(world.consumer(1, 1 << 20, "a"))
    world.settle(run)
    assert stored_ms() in (0, begin + 1000) and runtime.state.head_ms(queue) == begin + 1000


async def test_top_tenants_are_read_in_pages(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each tenant counts once, be it in the store, in memory, or in both."""
    monkeypatch.setattr(top_tenants, "PAGE", 2)
    for tenants in ("bcdefghij", "aeez"):
        for runtime in world.node.shards.values():
            runtime.checkpoint()
        for tenant in tenants:
            await world.put("a", b"x", tenant=tenant)
    found = await world.admin("ListTopTenants", pb.ListTopTenantsRequest(destination="a", limit=20))
    assert [(one.tenant, one.messages) for one in found.tenants] == [
        ("e", 3),
        *((tenant, 1) for tenant in "abcdfghijz"),
    ]


async def test_ten_thousand_destinations_cost_one_look(world: World) -> None:
    """An overview of 10,000 destinations costs one look at the counters, not a call for each."""
    world.know(*(f"d{i}" for i in range(10_000)))
    with counting() as work:
        assert (
            await ask(world, order=pb.DESTINATION_ORDER_TROUBLE, page_size=20)
        ).totals.destinations == 10_005
    assert work.calls < 20 * 10_000  # it takes 11 for each
