"""Tests how operators handle queues whose first message fails: list them, retry them, or remove the
message. Every list shows what failed."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core import features
from spillway.broker.core.access import RESEND, Permissions, Scope
from spillway.broker.core.policy import Nack, Policy
from spillway.broker.runtime.replica import stuck_queues as index
from spillway.broker.services.admin import stuck_queues
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.contract.reasons import for_key
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.queue_service_pb2 import (
    OUTCOME_DOWN,
    OUTCOME_HOLD,
    OUTCOME_RETRY,
    OUTCOME_THROTTLED,
)

from tests.unit.broker.node_world import Context, Refused, World, payloads
from tests.unit.broker.several_nodes import Peer, finish, service


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything."""
    made = World(tmp_path)
    made.know("d", "other")
    made.node.meta.directory.level = features.LEVEL_MAX
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


async def fail(
    world: World,
    *keys: str,
    tenant: str = "t",
    name: str = "d",
    reason: str = "HTTP 503",
    seconds: int = 60,
) -> None:
    """Creates queues of two messages whose first one failed once and waits."""
    for key in keys:
        await world.put(name, b"bad", b"good", tenant=tenant, key=key)
    consumer = world.consumer(1000, 1 << 20, name)
    for run in await world.take(consumer):
        world.settle(run, OUTCOME_RETRY, 0, reason=reason, delay=Duration(seconds=seconds))
    world.node.scheduler.unsubscribe(consumer)


async def listed(world: World, **fields: Any) -> list[pb.StuckQueue]:
    """Returns the queues of all pages."""
    found: list[pb.StuckQueue] = []
    request = pb.ListStuckQueuesRequest(destination="d", **fields)
    while True:
        answer = await world.admin("ListStuckQueues", request)
        found += answer.queues
        request.page_token = answer.next_page_token
        if not request.page_token:
            return found


async def test_stuck_queues_are_listed_with_what_failed(world: World) -> None:
    """The list has the stuck queues and what failed, longest stuck first. Each page continues where
    the last one ended."""
    await fail(world, "b", "a", tenant="x")
    world.now += 1000
    await fail(world, "c", "e", reason="")
    await world.put("d", b"fine", key="fine")
    found = await listed(world, page_size=1)
    assert [(one.tenant, one.key) for one in found] == [
        ("x", "a"),
        ("x", "b"),
        ("t", "c"),
        ("t", "e"),
    ]
    first = found[0]
    assert (first.attempts, first.messages, first.leased, first.last_failure.reason) == (
        1,
        2,
        False,
        "HTTP 503",
    )
    assert (
        first.since_time.ToMilliseconds() == world.now - 1000
        and first.retry_time.ToMilliseconds() == world.now + 59_000
    )
    assert [one.key for one in await listed(world, tenant="x")] == ["a", "b"]
    assert not await listed(world, tenant="none")


async def test_a_throttled_key_waits_ever_longer_and_keeps_its_attempts(world: World) -> None:
    world.know("few", policy=Policy(nack=Nack.BLOCK_UNTIL, attempts_max=3))
    await world.put("few", b"hot", key="robot")
    consumer, began = world.consumer(1000, 1 << 20, "few"), world.now
    for reason in [for_key("HTTP 429")] * 5 + ["HTTP 500"]:
        await world.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="few"))
        (run,) = await world.take(consumer)
        world.now += 20_000
        world.settle(run, OUTCOME_RETRY, 0, reason=reason)
        (stuck,) = (
            await world.admin("ListStuckQueues", pb.ListStuckQueuesRequest(destination="few"))
        ).queues
        if reason != "HTTP 500":
            lasted = world.now - began - 20_000
            assert (
                stuck.attempts == 1
                and min(lasted, 60_000) / 2
                <= stuck.retry_time.ToMilliseconds() - world.now
                <= 60_000
            )
    assert stuck.attempts == 2


async def test_a_queue_that_is_delivered_is_not_stuck_any_more(world: World) -> None:
    """A queue is no longer stuck once its message is delivered or purged."""
    await fail(world, "a", "b")
    await world.admin(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="d", tenant="t", key="a")
    )
    assert [one.key for one in await listed(world)] == ["b"]
    world.tick(60_000)
    (run,) = await world.take(world.consumer(10))
    assert [one.leased for one in await listed(world)] == [True]
    world.settle(run)
    assert not await listed(world)


async def test_a_new_leader_finds_them_again(world: World) -> None:
    """A new leader finds the stuck queues again while it reads its queues, and knows from the log
    what failed."""
    await fail(world, "a")
    for runtime in world.node.shards.values():
        runtime.checkpoint()
        runtime._resign()
    world.host.lead()
    world.host.turn()
    (one,) = await listed(world)
    assert (one.key, one.last_failure.reason) == ("a", "HTTP 503")


async def test_what_failed_is_tried_at_once(world: World) -> None:
    """A stuck queue, or all of them, can be retried at once. Earlier attempts still count."""
    await fail(world, "a", "b")
    await fail(world, "a", name="other")
    answer = await world.admin(
        "RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d", tenant="t", key="a")
    )
    assert answer.queues == 1
    consumer = world.consumer(10)
    (run,) = await world.take(consumer)
    assert (run.key, run.messages[0].attempt) == ("a", 2)
    answer = await world.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d"))
    assert answer.queues == 1
    (run,) = await world.take(consumer)
    assert run.key == "b"


async def test_gates_of_failures_open_and_those_of_operators_stay(world: World) -> None:
    """A retry opens the gates that failures closed, for a destination also those of its tenants.
    Gates that operators closed stay closed."""
    for key, outcome in (("a", OUTCOME_THROTTLED), ("b", OUTCOME_DOWN)):
        await world.put("d", b"x", tenant=key, key=key)
        consumer = world.consumer(10)
        (run,) = await world.take(consumer)
        world.settle(run, outcome, 0, reason="HTTP 429", delay=Duration(seconds=60))
        world.node.scheduler.unsubscribe(consumer)
    gates = await world.admin("ListGates", pb.ListGatesRequest(destination="d"))
    assert [gate.last_failure.reason for gate in gates.gates] == ["HTTP 429"] * 2
    answer = await world.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d"))
    assert answer.gates == 2 and not world.node.breakers.failed
    assert len(await world.take(world.consumer(10))) == 2


@pytest.mark.parametrize(
    ("fields", "left"),
    [
        ({"tenant": "t", "key": "a"}, ["b"]),
        ({}, []),
        ({"attempts_min": 2}, ["a", "b"]),
        ({"stuck_min": Duration(seconds=5)}, ["b"]),
    ],
)
async def test_heads_go_to_the_dead_letters(
    world: World, fields: dict[str, Any], left: list[str]
) -> None:
    """The first messages of exactly the named queues become dead letters. A dry run counts them.
    The rest of each queue goes on, and tells what is missing before it."""
    await fail(world, "a")
    world.now += 5000
    await fail(world, "b")
    request = pb.DeadLetterStuckQueuesRequest(destination="d", reason="poison", **fields)
    request.whole_destination = "tenant" not in fields
    request.whole_tenant = "tenant" in fields and "key" not in fields
    count = 2 - len(left)
    counted = await world.admin(
        "DeadLetterStuckQueues",
        pb.DeadLetterStuckQueuesRequest(destination="d", validate_only=True, **fields),
    )
    assert (counted.dead_letters, world.totals("d").dead) == (count, 0)
    done = await world.admin("DeadLetterStuckQueues", request)
    assert (done.dead_letters, done.leased, world.totals("d").dead) == (count, 0, count)
    assert sorted(one.key for one in await listed(world)) == left
    letters = await world.admin("ListDeadLetters", pb.ListDeadLettersRequest(destination="d"))
    assert {letter.reason for letter in letters.dead_letters} <= {"poison: HTTP 503"}
    runs = await world.take(world.consumer(10))
    assert payloads(runs) == [b"good"] * count and all(run.gap.count == 1 for run in runs)


async def test_a_head_that_is_being_delivered_is_waited_for(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the first message is being delivered, the call waits for it a while. Then it leaves the
    message alone, and reports that."""
    monkeypatch.setattr(stuck_queues, "LEASED_SECONDS", 0.05)
    monkeypatch.setattr(stuck_queues, "LEASED_POLL_SECONDS", 0.01)
    world.clock_runs = True
    await fail(world, "a")
    world.tick(60_000)
    (run,) = await world.take(world.consumer(10))
    done = await world.admin(
        "DeadLetterStuckQueues",
        pb.DeadLetterStuckQueuesRequest(destination="d", whole_destination=True),
    )
    assert (done.dead_letters, done.leased) == (0, 1)
    world.settle(run, OUTCOME_RETRY, 0, delay=Duration(seconds=1))
    assert (
        await world.admin(
            "DeadLetterStuckQueues",
            pb.DeadLetterStuckQueuesRequest(destination="d", whole_destination=True),
        )
    ).dead_letters == 1


async def test_more_than_are_remembered_are_found_among_all(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If there are more stuck queues than a node remembers, it finds them by looking at every
    queue."""
    monkeypatch.setattr(index, "STUCK_MAX", 1)
    await fail(world, *"abcdefgh")
    assert (
        await world.admin("RetryStuckQueues", pb.RetryStuckQueuesRequest(destination="d"))
    ).queues == 8


async def test_an_unordered_queue_is_many(world: World) -> None:
    """In an unordered destination each failing message is listed by itself."""
    world.know("d", policy=Policy(ordered=False))
    await fail(world, "a")
    found = await listed(world, page_size=1)
    assert [(one.key, one.messages) for one in found] == [("a", 1)] * 2
    done = await world.admin(
        "DeadLetterStuckQueues",
        pb.DeadLetterStuckQueuesRequest(destination="d", tenant="t", key="a"),
    )
    assert done.dead_letters == 2


async def test_pages_of_several_nodes_are_one(world: World) -> None:
    """The queues of all nodes are merged into one list. The answer names the shards of a node that
    does not answer."""
    await fail(world, "a", "b", "c")
    far = pb.StuckQueue(tenant="t", key="z", sequence=7, attempts=9)
    far.since_time.FromMilliseconds(5)
    peer = Peer({"ListStuckQueues": pb.ListStuckQueuesResponse(queues=[far])})
    gone = Peer(
        {
            "ListStuckQueues": grpc.aio.AioRpcError(
                grpc.StatusCode.UNAVAILABLE, grpc.aio.Metadata(), grpc.aio.Metadata()
            )
        }
    )
    own = max((1, 2), key=lambda number: world.node.shards[number].leader.stuck.count(b"d"))
    request = pb.ListStuckQueuesRequest(destination="d", page_size=2)
    answer = await finish(
        world,
        service(world, {own: "n1", 3 - own: "n2"}, {"n2": peer}).ListStuckQueues(
            request, Context()
        ),
    )
    assert (
        answer.queues[0] == far
        and len(answer.queues) == 2
        and answer.next_page_token
        and not answer.shards_missing
    )
    answer = await finish(
        world,
        service(world, {own: "n1", 3 - own: "n3"}, {"n3": gone}).ListStuckQueues(
            request, Context()
        ),
    )
    assert len(answer.queues) == 2 and list(answer.shards_missing) == [3 - own]


async def test_reasons_are_one_printable_line_everywhere(world: World) -> None:
    """Reasons of failures come from receivers and end up on terminals, so they are shown as one
    short line of printable text everywhere."""
    await fail(world, "a", reason="\x1b[31m;\nno \u202e" + "x" * 5000)
    (one,) = await listed(world)
    peeked = await world.admin(
        "PeekMessages", pb.PeekMessagesRequest(destination="d", tenant="t", key="a")
    )
    told = await world.admin("Explain", pb.ExplainRequest(destination="d", tenant="t", key="a"))
    for reason in (
        one.last_failure.reason,
        peeked.messages[0].last_failure.reason,
        told.last_failure.reason,
    ):
        assert reason.startswith("\\x1b[31m; no \\u202exxx") and len(reason) <= 256
    assert told.sentence.isprintable() and "2 messages are queued" in told.sentence


async def test_a_customer_skips_only_the_message_that_it_names(world: World) -> None:
    """The message becomes a dead letter even where the policy discards, and a second click takes no
    other."""
    world.know("d", policy=Policy(discard=True))
    await fail(world, "ada", "bob")
    enter(Principal("link", Permissions([Scope(RESEND, "d", "t")])))
    stuck = (await listed(world, tenant="t"))[0]

    async def skip(**fields: Any) -> int:
        request = pb.DeadLetterStuckQueuesRequest(destination="d", tenant="t", **fields)
        return int((await world.admin("DeadLetterStuckQueues", request)).dead_letters)

    for fields in {}, {"key": "ada"}, {"sequence": stuck.sequence}:
        with pytest.raises(Refused, match="only one message"):
            await skip(**fields)
    assert (stuck.key, await skip(key="ada", sequence=stuck.sequence)) == ("ada", 1)
    (letter,) = (
        await world.admin("ListDeadLetters", pb.ListDeadLettersRequest(destination="d", tenant="t"))
    ).dead_letters
    assert (letter.message.payload, letter.reason) == (b"bad", "skipped by the customer: HTTP 503")

    (run,) = await world.take(world.consumer(1000, 1 << 20, "d"))
    world.settle(run, OUTCOME_RETRY, 0, delay=Duration(seconds=60))
    assert (
        await skip(key="ada", sequence=stuck.sequence) == 0
        and len(await listed(world, tenant="t")) == 2
    )


async def test_a_customer_skips_all_its_held_messages_and_no_others(world: World) -> None:
    """The list of held queues has the same selector, in pages."""
    await fail(world, "failing")
    for tenant, key in ("t", "ada"), ("t", "bob"), ("u", "eve"):
        await world.put("d", b"unplanned", tenant=tenant, key=key)
    for run in await world.take(world.consumer(10)):
        world.settle(run, OUTCOME_HOLD, reason="violates the tracking plan")
    held = await listed(world, tenant="t", held_only=True, page_size=1)
    assert sorted(one.key for one in held) == ["ada", "bob"]

    async def skip(**fields: Any) -> int:
        request = pb.DeadLetterStuckQueuesRequest(destination="d", held_only=True, **fields)
        return int((await world.admin("DeadLetterStuckQueues", request)).dead_letters)

    enter(Principal("link", Permissions([Scope(RESEND, "d", "t")])))
    with pytest.raises(Refused, match="PERMISSION_DENIED"):
        await skip(whole_destination=True)
    assert (await skip(tenant="t", validate_only=True), world.totals("d").dead) == (2, 0)
    assert (await skip(tenant="t", whole_tenant=True), world.totals("d").dead) == (2, 2)
    assert [one.key for one in await listed(world, tenant="t")] == ["failing"]
    world.node.meta.directory.level = features.SELECTORS - 1
    with pytest.raises(Refused, match=r"held_only: .* feature level"):
        await skip(tenant="t", whole_tenant=True)
