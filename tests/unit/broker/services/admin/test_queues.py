"""Tests the list of queues, sorted by name or by how long their first message has waited."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from spillway.broker.core.access import READ, Permissions, Scope
from spillway.broker.core.features import LEVEL_MAX
from spillway.broker.core.policy import Policy
from spillway.broker.services.admin import queue_places, queues
from spillway.broker.services.rpc.pages import token_bytes
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.broker.services.rpc.subjects import parts_of
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import LANE_BULK

from tests.unit.broker.node_world import Context, Refused, World
from tests.unit.broker.several_nodes import Peer, finish, service


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything."""
    made = World(tmp_path)
    made.know("d", "other")
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


async def listed(world: World, **fields: Any) -> list[tuple[str, str, int]]:
    """Returns the queues of all pages."""
    found: list[pb.WaitingQueue] = []
    request = pb.ListQueuesRequest(destination="d", **fields)
    while True:
        answer = await world.admin("ListQueues", request)
        assert len(answer.queues) <= (request.page_size or 100)
        found += answer.queues
        request.page_token = answer.next_page_token
        if not request.page_token:
            return [(one.tenant, one.key, one.messages) for one in found]


@pytest.mark.parametrize("page", [0, 1, 2, 7])
async def test_queues_come_in_order(
    world: World, page: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Queues come in order, whatever the size of a page, and however many queues of a shard are
    read at once."""
    monkeypatch.setattr(queue_places, "SCAN_PAGE", 2)
    for i, key in enumerate(("c", "a", "b", "", "e")):
        world.now += 1000
        await world.put("d", *[b"x"] * (i + 1), tenant="t", key=key)
    world.now += 1000
    await world.put("d", b"x", tenant="s", key="z")
    await world.put("other", b"x", tenant="t", key="a")
    assert await listed(world, page_size=page) == [
        ("s", "z", 1),
        ("t", "", 4),
        ("t", "a", 2),
        ("t", "b", 3),
        ("t", "c", 1),
        ("t", "e", 5),
    ]
    assert [
        key for _, key, _ in await listed(world, page_size=page, longest_waiting_first=True)
    ] == ["c", "a", "b", "", "e", "z"]
    assert [key for _, key, _ in await listed(world, page_size=page, tenant="t")] == [
        "",
        "a",
        "b",
        "c",
        "e",
    ]
    assert not await listed(world, tenant="none")


async def test_what_a_queue_holds(world: World) -> None:
    """The list gives the number of messages in a queue, their bytes, and since when the first one
    waits."""
    await world.put("d", b"12345", tenant="t", key="k")
    first = world.now
    world.now += 5000
    await world.put("d", b"12345", tenant="t", key="k")
    (one,) = (await world.admin("ListQueues", pb.ListQueuesRequest(destination="d"))).queues
    assert (
        one.enqueue_time.ToMilliseconds() == first and one.messages == 2 and one.message_bytes >= 10
    )


async def test_an_unordered_queue_waits_since_its_oldest_message(world: World) -> None:
    """Its parts are named by their sequences in hexadecimal, so those with more digits may sort
    first. A replay relies on this time."""
    world.know("d", policy=Policy(ordered=False))
    await world.put("d", b"x")
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="d", whole_destination=True)
    )
    first, names = world.now + 1000, []
    for _ in range(16):
        world.now += 1000
        names += [f"{sequence:x}" for sequence in await world.put("d", b"x")]
    assert min(names) != names[0]
    (one,) = (await world.admin("ListQueues", pb.ListQueuesRequest(destination="d"))).queues
    assert one.enqueue_time.ToMilliseconds() == first


@pytest.mark.parametrize("longest", [False, True])
async def test_an_unordered_queue_is_one(
    world: World, longest: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An unordered queue is listed as one, although each of its messages is stored as a queue of
    its own."""
    monkeypatch.setattr(queue_places, "SCAN_PAGE", 2)
    world.know("d", policy=Policy(ordered=False))
    await world.put("d", *[b"x"] * 5, tenant="t", key="a")
    world.now += 1000
    await world.put("d", *[b"x"] * 3, tenant="t", key="b")
    for page in (0, 1):
        assert await listed(world, page_size=page, longest_waiting_first=longest) == [
            ("t", "a", 5),
            ("t", "b", 3),
        ]


async def test_other_nodes_queues_are_there_too(world: World) -> None:
    """Queues of other nodes are listed in order, too. The answer names the shards of a node that
    does not answer."""
    await world.put("d", b"x", tenant="t", key="b")
    theirs = [pb.WaitingQueue(tenant="t", key=key, messages=1) for key in "ac"]
    peer = Peer({"ListQueues": pb.ListQueuesResponse(queues=theirs)})
    gone = Peer(
        {
            "ListQueues": grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
            )
        }
    )
    own = world.node.context.shard_of(b"d\0t\0b")
    for other, keys, missing in ("n2", ["a", "b"], []), ("n3", ["b"], [3 - own]):
        asked = service(world, {own: "n1", 3 - own: other}, {"n2": peer, "n3": gone})
        answer = await finish(
            world, asked.ListQueues(pb.ListQueuesRequest(destination="d", page_size=2), Context())
        )
        assert [one.key for one in answer.queues] == keys and list(answer.shards_missing) == missing
        assert bool(answer.next_page_token) == (not missing)


async def test_no_token_names_a_tenant_that_an_older_node_should_have_left_out(
    world: World,
) -> None:
    theirs = [
        pb.WaitingQueue(tenant=tenant, key="k")
        for tenant in ("a-rival", "b-rival", "mine", "z-rival")
    ]

    def page(request: pb.ListQueuesRequest) -> pb.ListQueuesResponse:
        rest = [
            one
            for one in theirs
            if f"d\0{one.tenant}\0k".encode() > token_bytes(request.page_token)[8:]
        ]
        return pb.ListQueuesResponse(queues=rest[:2], next_page_token="more" if rest[2:] else "")

    asked = service(world, {1: "n2", 2: "n2"}, {"n2": Peer({"ListQueues": page})})
    enter(Principal("customer", Permissions([Scope(READ, "d", "mine")])))
    answer = await finish(
        world, asked.ListQueues(pb.ListQueuesRequest(destination="d", page_size=2), Context())
    )
    assert [one.tenant for one in answer.queues] == ["mine"] and not answer.next_page_token


async def test_wrong_questions(world: World) -> None:
    """Each wrong question is refused, and the error names the field."""
    for fields, named in (
        ({"destination": "none"}, "destination"),
        ({"destination": "d", "page_size": 1001}, "page_size"),
        ({"destination": "d", "page_token": "AAAA"}, "page_token"),
        ({"destination": "d", "page_token": "?"}, "page_token"),
    ):
        with pytest.raises(Refused, match=named):
            await world.admin("ListQueues", pb.ListQueuesRequest(**fields))


@pytest.mark.parametrize("longest", [False, True])
async def test_queues_that_become_empty_meanwhile_end_no_list(
    world: World, longest: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Queues that become empty while pages are read are left out, and the list continues behind
    them."""
    for key in "abcdefgh":
        world.now += 1000
        await world.put("d", b"x", tenant="t", key=key)
    monkeypatch.setattr(
        queues,
        "parts_of",
        lambda runtime, name, limit: (
            [] if name[-1:] in b"bcdefg" else parts_of(runtime, name, limit)
        ),
    )
    assert [
        key for _, key, _ in await listed(world, page_size=1, longest_waiting_first=longest)
    ] == ["a", "h"]


@pytest.mark.parametrize("longest", [False, True])
async def test_a_page_of_long_unordered_queues_ends_early(
    world: World, longest: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queues, "PAGE_PARTS_MAX", 200)
    world.know("d", policy=Policy(ordered=False))
    for saved in True, False:
        for key in "abcde":
            await world.put("d", *[b"x"] * 70, key=key)
        for shard in world.node.shards.values() if saved else ():
            shard.checkpoint()
    assert len((await world.admin("ListQueues", pb.ListQueuesRequest(destination="d"))).queues) == 2
    assert await listed(world, longest_waiting_first=longest) == [
        ("t", key, 140) for key in "abcde"
    ]


@pytest.mark.parametrize("rows", [1, 2, 64])
@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("bulk_first", [False, True])
async def test_a_queue_is_as_old_as_its_older_lane(
    world: World, rows: int, ordered: bool, bulk_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """That also holds if a read ends between the lanes."""
    monkeypatch.setattr(queue_places, "SCAN_PAGE", rows)
    world.node.meta.directory.level = LEVEL_MAX
    world.know("d", policy=Policy(ordered=ordered))
    for key, bulk in ("b", bulk_first), ("a", False), ("b", not bulk_first):
        world.now += 1000
        await world.put("d", b"x", b"x", b"x", key=key, lane=LANE_BULK * bulk)
    assert await listed(world, page_size=1, longest_waiting_first=True) == [
        ("t", "b", 6),
        ("t", "a", 3),
    ]
