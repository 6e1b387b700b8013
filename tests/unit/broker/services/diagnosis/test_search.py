"""Tests SearchMessages: its pages, what it says of each copy, and what a token sees."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from msgspec import structs
from spillway.broker.core import erasure
from spillway.broker.core.access import READ, RESEND, Link, Permissions, Scope
from spillway.broker.core.directory import Target
from spillway.broker.core.policy import Policy
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.jobs import id_indexes
from spillway.broker.runtime.replica import id_index, records
from spillway.broker.services.diagnosis import search as search_module
from spillway.broker.services.diagnosis import search_leader
from spillway.broker.services.diagnosis.search_token import (
    Copy,
    Cursor,
    Order,
    Report,
    SweepProgress,
    decode_token,
    encode_token,
)
from spillway.broker.services.rpc.pages import token_bytes
from spillway.broker.services.rpc.principal import Principal, enter
from spillway.broker.serving import admin_service
from spillway.cluster.machine import Role
from spillway.contract.hashing import digest_of, queue_key, shard_of, shard_of_tenant
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1 import history_pb2
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, OUTCOME_REJECT, OUTCOME_RETRY, ProduceRecord

from tests.golden import golden
from tests.unit.broker.node_world import Context, Refused, World
from tests.unit.broker.several_nodes import Peer, PeersContext, finish, service


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[World]:
    """Provides a node that leads everything."""
    made = World(tmp_path)
    made.know("d", policy=Policy(keep_delivered_ms=3_600_000, tenant_endpoints_max=2))
    made.know("e", "f")
    made.host.lead()
    yield made
    for shard_leader in made.node.shards.led():
        shard_leader.copier.stop()
    await made.node.links.close()
    made.store.close()


async def put(
    world: World, *queues: str, message_id: str = "evt", payload: bytes = b"x"
) -> list[int]:
    """Stores a message in each of some queues, written as destination/tenant/key. Returns the
    sequences."""
    call = world.ingest(
        *(
            ProduceRecord(
                **dict(zip(("destination", "tenant", "key"), queue.split("/"), strict=True)),
                message=Message(id=message_id, payload=payload),
            )
            for queue in queues
        )
    )
    await finish(world, call.done)
    assert not call.errors
    return call.results


async def pages(
    world: World, message_id: str = "evt", **fields: Any
) -> list[pb.SearchMessagesResponse]:
    request, found = (
        pb.SearchMessagesRequest(message_id=message_id, **fields),
        list[pb.SearchMessagesResponse](),
    )
    while not found or request.page_token:
        found.append(
            await finish(world, admin_service(world.node).SearchMessages(request, Context()))
        )
        request.page_token = found[-1].next_page_token
        assert len(found) < 500
    return found


async def copies(
    world: World, message_id: str = "evt", **fields: Any
) -> dict[str, pb.FoundMessage]:
    return {
        f"{one.destination}/{one.tenant}/{one.key}": one
        for page in await pages(world, message_id, **fields)
        for one in page.messages
    }


def home(queue: str) -> int:
    return shard_of(queue_key(*queue.split("/")), 2)


def save(world: World) -> None:
    for runtime in world.node.shards.values():
        runtime.checkpoint()


def count_reads(world: World, monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """Leaves all messages only in the store. Then counts, by shard, the seeks and the rows that
    scans read."""
    save(world)
    for runtime in world.node.shards.values():
        runtime.state.reload()
    reads, view = Counter[int](), type(world.node.shards[1].state.view)
    numbers = {id(runtime.state.view): number for number, runtime in world.node.shards.items()}
    scan = view.scan

    def counted(self: Any, *args: Any, **options: Any) -> Iterator[tuple[bytes, bytes]]:
        reads[numbers[id(self)]] += 1
        for row in scan(self, *args, **options):
            reads[numbers[id(self)]] += 1
            yield row

    monkeypatch.setattr(view, "scan", counted)
    return reads


def hurry(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes every page stop as early as it can."""
    ticks = count()
    monkeypatch.setattr(search_module, "SWEEP_SECONDS", 0.0)
    monkeypatch.setattr(search_module, "DESCRIBE_SECONDS", 0.0)
    monkeypatch.setattr(search_leader, "USEFUL_TURNS", 1)
    monkeypatch.setattr(
        world.node.context.spare_time, "begin", lambda steps: all(next(ticks) % 2 for _ in steps)
    )


def use_token(world: World, *scopes: Scope) -> None:
    enter(Principal("token", world.node.meta.directory.inform(Permissions(scopes))))


async def attempt(
    world: World, queue: str, sequence: int, outcome: int, at: int = 0, **fields: Any
) -> None:
    destination, tenant, key = queue.split("/")
    one = {
        "key": key,
        "message_id": "evt",
        "shard": home(queue),
        "sequence": sequence,
        "outcome": outcome,
        "start_unix_ms": world.now + at,
    }
    await world.admin(
        "RecordAttempts",
        history_pb2.RecordAttemptsRequest(
            tenants=[{"destination": destination, "tenant": tenant, "attempts": [one | fields]}]
        ),
    )
    world.tick(0)


async def test_a_copy_is_followed_from_its_queue_to_its_replay(world: World) -> None:
    await put(world, "d/t/k", message_id="evt-1", payload=b"\x03evt")
    (sequence,) = await put(world, "d/t/k")
    shard = home("d/t/k")

    async def only() -> pb.FoundMessage:
        (found,) = (await copies(world, payloads=True)).values()
        for fields in (
            {"tenant": "t"},
            {"tenant": "t", "key": "k"},
            {"destination": "d"},
            {"message_id": f"{shard}-{sequence}"},
        ):
            assert await copies(world, payloads=True, **fields) == {"d/t/k": found}
        assert (found.shard, found.sequence, found.message.payload) == (shard, sequence, b"x")
        if found.fate != pb.MESSAGE_FATE_DELIVERED:
            told = await world.admin(
                "FindMessage",
                pb.FindMessageRequest(destination="d", shard=shard, sequence=sequence),
            )
            assert (found.fate, found.sentence, found.remedy, found.ahead) == (
                told.fate,
                told.sentence,
                told.remedy,
                told.ahead,
            )
        return found

    found = await only()
    assert (
        found.fate == pb.MESSAGE_FATE_WAITING
        and found.ahead == 1
        and found.explanation.cause == pb.STALL_CAUSE_NO_CONSUMER
    )
    assert not (await copies(world))["d/t/k"].HasField("message")
    for fields in (
        {"tenant": "u"},
        {"tenant": "t", "key": ""},
        {"destination": "e"},
        {"message_id": "ev"},
    ):
        assert not await copies(world, **fields)
    save(world)
    (run,) = await world.take(world.consumer(2))
    assert (await only()).fate == pb.MESSAGE_FATE_LEASED
    world.settle(run, position=0)
    world.settle(run, OUTCOME_REJECT, reason="HTTP 400")
    found = await only()
    assert (found.fate, found.reason, found.dead_time.ToMilliseconds()) == (
        pb.MESSAGE_FATE_DEAD_LETTER,
        "HTTP 400",
        world.now,
    )

    world.clock_runs = True
    await world.admin("RedriveDeadLetters", pb.RedriveDeadLettersRequest(destination="d"))
    assert (await only()).fate == pb.MESSAGE_FATE_WAITING
    world.settle(*await world.take(world.consumer(1)))
    found = await only()  # its row is still in the store
    assert found.fate == pb.MESSAGE_FATE_DELIVERED and found.kept and not found.replayed
    assert f"replay d t --id {shard}-{sequence}" in golden(found.remedy)
    await world.admin(
        "ReplayMessages", history_pb2.ReplayMessagesRequest(destination="d", message_id="evt")
    )
    assert {(one.fate, one.replayed) for page in await pages(world) for one in page.messages} == {
        (pb.MESSAGE_FATE_DELIVERED, False),
        (pb.MESSAGE_FATE_WAITING, True),
    }


async def test_attempts_say_what_became_of_a_copy_that_is_gone(world: World) -> None:
    key = next(key for key in "abcdefgh" if home(f"e/t/{key}") != shard_of_tenant(b"e\0t", 2))
    (sequence,) = await put(world, queue := f"e/t/{key}")
    save(world)
    await attempt(world, queue, sequence, OUTCOME_RETRY, status=503)
    await attempt(world, queue, sequence + 1, OUTCOME_ACK, message_id="other")
    await attempt(world, queue, sequence, OUTCOME_ACK, key="no\0key", shard=9)
    (found,) = (await copies(world)).values()
    assert found.fate == pb.MESSAGE_FATE_WAITING and [one.status for one in found.attempts] == [503]

    world.settle(*await world.take(world.consumer(1, 1 << 20, "e")))
    (found,) = (await copies(world, tenant="t", key=key)).values()
    assert found.fate == pb.MESSAGE_FATE_GONE and "(HTTP 503)" in golden(found.sentence)
    await attempt(world, queue, sequence, OUTCOME_ACK, 1000, status=200)
    save(world)
    for message_id in "evt", f"{home(queue)}-{sequence}":
        (found,) = (await copies(world, message_id, payloads=True)).values()
        assert (found.fate, found.failed_attempts, [one.status for one in found.attempts]) == (
            pb.MESSAGE_FATE_DELIVERED,
            1,
            [200, 503],
        )
        assert found.sentence.endswith("was delivered at 2001-09-09 01:46:41 UTC (HTTP 200).")
        assert not found.kept and not found.verdict.actions and not found.HasField("message")
        assert "keep_delivered" in found.remedy


async def test_the_row_of_an_acknowledged_message_is_no_copy(world: World) -> None:
    await put(world, "e/t/k")
    await put(world, "e/t/k", message_id="next")
    save(world)
    world.settle(*await world.take(world.consumer(1, 1 << 20, "e")))
    (page,) = await pages(world)
    assert page.searched >= 2 and not page.messages


async def test_what_is_being_erased_does_not_show(world: World) -> None:
    sequence, _ = await put(world, "d/t#2/k", "d/t/l")
    await attempt(world, "d/t#2/k", sequence, OUTCOME_RETRY)
    assert (await copies(world, tenant="t")).keys() == {"d/t#2/k", "d/t/l"}
    for runtime in world.node.shards.values():
        runtime.state.erasures.block(
            erasure.Block(b"t", [erasure.Order(digest_of(b"t", b"k"), 1, False)])
        )
    assert (await copies(world)).keys() == {"d/t/l"}


async def test_a_route_stands_for_its_destinations_and_shows_what_it_still_copies(
    world: World,
) -> None:
    world.route("events", "d", "e")
    await put(world, "f/t/k")
    world.ingest(
        ProduceRecord(
            destination="events", tenant="t", key="k", message=Message(id="evt", payload=b"y")
        )
    )
    world.host.turn()
    request = pb.SearchMessagesRequest(message_id="evt", destination="events", payloads=True)
    # No turn runs meanwhile.
    page = await admin_service(world.node).SearchMessages(request, Context())
    assert [(one.destination, one.fate, one.message.payload) for one in page.messages] == [
        (name, pb.MESSAGE_FATE_COPYING, b"y") for name in "de"
    ]


async def test_siblings_come_before_the_blind_search_goes_on(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(
        world,
        *(f"{name}/{tenant}/k{i}" for name in "def" for tenant in "az" for i in range(20)),
        message_id="other",
    )
    await put(world, *(wanted := {"d/t/k", "d/t#2/k", "e/t/k", "f/t/k"}))
    save(world)
    hurry(world, monkeypatch)
    found = await pages(world)
    end = next(
        i
        for i, page in enumerate(found)
        if any(one.messages for one in found[: i + 1]) and not page.copies_follow
    )
    assert {
        f"{one.destination}/{one.tenant}/{one.key}"
        for page in found[: end + 1]
        for one in page.messages
    } == wanted
    assert (
        sum(page.searched for page in found[: end + 1])
        <= 72
        < 120
        < sum(page.searched for page in found)
    )
    assert not any(page.messages for page in found[end + 1 :])


async def test_the_index_spares_a_search_the_backlog(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(id_index, "BLOCK_IDS", 8)

    async def searched(message_id: str, *queues: str) -> int:
        found = await pages(world, message_id)
        assert {
            f"{one.destination}/{one.tenant}/{one.key}" for page in found for one in page.messages
        } == set(queues)
        return sum(page.searched for page in found)

    for i in range(10):
        await put(world, *(f"e/t{i}/k{key}" for key in range(40)), message_id="other")
    await put(world, "e/t5/k")
    save(world)
    assert await searched("none") == 401
    await world.node.id_indexes.poll()
    assert await searched("none") == 0 and 0 < await searched("evt", "e/t5/k") < 20

    (sequence,) = await put(world, "d/t/k", message_id="new")
    await attempt(world, "f/t/k", sequence + 1, OUTCOME_ACK, message_id="delivered")
    for _ in "in memory", "in the store":
        assert await searched("new", "d/t/k") < 20 and await searched("delivered", "f/t/k") < 20
        save(world)

    # A follower notes nothing, so its index must not outlive its term.
    for runtime in world.node.shards.values():
        runtime.role_changed(Role.FOLLOWER, runtime.term, None)
        assert runtime.leader is None  # The index belongs to the leader.


async def test_an_index_without_room_leaves_the_rest_to_be_read(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(id_index, "BLOCK_IDS", 8)
    monkeypatch.setattr(id_indexes, "BLOCKS_MAX", 30)
    await put(world, *(f"e/t/k{key}" for key in range(400)), message_id="other")
    await put(world, "f/t/k")
    save(world)
    await world.node.id_indexes.poll()
    assert 30 <= sum(len(runtime.leader.ids) for runtime in world.node.shards.values()) < 32
    assert (await copies(world)).keys() == {"f/t/k"} and sum(
        page.searched for page in await pages(world, "none")
    ) > 100

    monkeypatch.setattr(id_indexes, "BLOCKS_MAX", 100)
    world.node.id_indexes._tidied_at -= id_indexes.TIDY_SECONDS + 1
    await world.node.id_indexes.poll()
    assert not sum(page.searched for page in await pages(world, "none"))


async def test_a_damaged_row_ends_no_leader(world: World, caplog: pytest.LogCaptureFixture) -> None:
    runtime = world.node.shards[1]
    runtime.rows.commit(
        runtime.applied, runtime.applied_term, [(b"ke\0t\0" + bytes(8), b"\xc1")], [], []
    )
    await world.node.id_indexes.poll()
    assert "RetainedRow of 1 bytes does not decode" in caplog.text


@pytest.mark.parametrize(
    ("scope", "fields"),
    [
        (Scope(READ, "e", "me"), {"tenant": "me"}),
        (Scope(READ, "e", "me"), {}),
        (Scope(READ, "e", "m*"), {}),
        (Scope(READ, "e", "*"), {}),
    ],
)
async def test_the_pages_of_a_search_tell_no_id_of_others(
    world: World, monkeypatch: pytest.MonkeyPatch, scope: Scope, fields: dict[str, str]
) -> None:
    """Their rows share a block of the index with the caller's."""
    await put(
        world,
        *(f"{'f' if scope.tenants == '*' else 'e'}/rival/k{i}" for i in range(6)),
        message_id="order-4711",
    )
    await put(world, *(f"e/me/k{i}" for i in range(6)), message_id="mine")
    save(world)
    await world.node.id_indexes.poll()
    use_token(world, scope)
    assert len(await copies(world, "mine", **fields)) == 6
    told = []
    for message_id in "order-4711", "order-4712":
        hurry(world, monkeypatch)
        told.append(await pages(world, message_id, **fields))
    assert told[0] == told[1]


async def test_pages_are_bounded(world: World) -> None:
    await put(world, *(queues := {f"e/t{i % 7}/k{i}" for i in range(200)}))
    for i in range(5):
        await put(world, f"f/t/{i}", message_id="large", payload=bytes(400 << 10))
    for _ in "in memory", "in the store":
        found = await pages(world)
        assert max(len(page.messages) for page in found) <= search_module.COPIES_MAX
        assert {f"e/{one.tenant}/{one.key}" for page in found for one in page.messages} == queues
        found = await pages(world, "large", payloads=True)
        assert (
            max(len(page.messages) for page in found) == 2
            and len({one.key for page in found for one in page.messages}) == 5
        )
        save(world)


@pytest.mark.parametrize("pattern", ["acme", "ac*", "*me"])
async def test_a_customer_sees_nothing_of_others(
    world: World, monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    own = {"d/acme/k", "d/acme#2/k", "e/acme/k"}
    others = {f"{name}/{tenant}/secret" for name in "def" for tenant in ("a-rival", "rival")} | {
        "f/acme/secret"
    }
    for sequence, queue in zip(await put(world, *own, *others), [*own, *others], strict=True):
        await attempt(world, queue, sequence, OUTCOME_RETRY)
    save(world)
    await world.take(world.consumer(9))
    await world.admin("PauseDelivery", pb.PauseDeliveryRequest(destination="e", reason="secret"))
    hurry(world, monkeypatch)
    use_token(world, Scope(RESEND, "d", pattern), Scope(READ, "e", pattern))
    found = await pages(world, payloads=True)
    shown = {
        f"{one.destination}/{one.tenant}/{one.key}": one for page in found for one in page.messages
    }
    assert {queue: one.HasField("message") for queue, one in shown.items()} == {
        queue: queue[0] == "d" for queue in own
    }
    assert (
        "a consumer has leased it" in shown["d/acme/k"].sentence
        and "paused" in shown["e/acme/k"].sentence
    )
    for page in found:
        said = page.SerializeToString() + token_bytes(page.next_page_token)
        assert b"rival" not in said and b"secret" not in said

    sequences = [(one.shard, one.sequence) for page in found for one in page.messages]
    forged = Cursor(
        SweepProgress(bytearray(2)),
        [("rival", "secret")],
        [SweepProgress(bytearray(2))],
        [
            Copy("d", "rival", "secret", shard, (sequence >> 20 << 20) + i)
            for shard, sequence in sequences
            for i in range(10)
        ],
    )
    assert (await copies(world, page_token=encode_token(forged))).keys() == own
    for fields in (
        {"tenant": "rival"},
        {"destination": "f"},
        {"destination": "none"},
        {"destination": "d", "tenant": "rival"},
    ):
        with pytest.raises(Refused) as refused:
            await pages(world, **fields)
        assert refused.value.code is grpc.StatusCode.PERMISSION_DENIED


async def test_another_leader_shows_a_link_what_is_offered(world: World) -> None:
    world.route("events", Target("d", by_subscription=True))
    sequence, *_ = await put(world, "d/acme#2/k", "d/rival/k", "e/acme/k")
    await attempt(world, "d/acme#2/k", sequence, OUTCOME_RETRY, status=503)
    link = Link("id", bytes(32), "acme", (), False, 0)
    enter(Principal("link", world.node.meta.directory.inform(Permissions(link.scopes)), link=link))
    peer = admin_service(world.node, peer=True)
    other: Any = SimpleNamespace(
        SearchMessages=lambda request, **_: peer.SearchMessages(request, PeersContext())
    )
    asked = service(world, {1: "n2", 2: "n2"}, {"n2": other})
    (found,) = (
        await asked.SearchMessages(
            pb.SearchMessagesRequest(message_id="evt", payloads=True), Context()
        )
    ).messages
    assert (found.tenant, found.fate, found.message.payload, found.attempts[0].status) == (
        "acme#2",
        pb.MESSAGE_FATE_WAITING,
        b"x",
        503,
    )
    assert (
        found.explanation.cause == pb.STALL_CAUSE_NO_CONSUMER
        and not found.sentence
        and not found.explanation.why
    )


@pytest.mark.parametrize(
    ("leader", "outcome"), [(None, OUTCOME_RETRY), ("n2", OUTCOME_RETRY), (None, OUTCOME_ACK)]
)
async def test_a_shard_that_does_not_respond_is_named(
    world: World, monkeypatch: pytest.MonkeyPatch, leader: str | None, outcome: int
) -> None:
    monkeypatch.setattr(search_module, "RETRY_SECONDS", 0.0)
    here = shard_of_tenant(b"e\0t", 2)
    near, far = (
        next(queue for key in "abcdefgh" if (home(queue := f"e/t/{key}") == here) == wanted)
        for wanted in (True, False)
    )
    _, sequence = await put(world, near, far)
    await attempt(world, far, sequence, outcome)
    asked = service(
        world, {here: "n1", 3 - here: leader}, {"n2": Peer({"SearchMessages": Unavailable("down")})}
    )
    page = await finish(
        world, asked.SearchMessages(pb.SearchMessagesRequest(message_id="evt"), Context())
    )
    assert {f"e/t/{one.key}": one.fate for one in page.messages} == {
        near: pb.MESSAGE_FATE_WAITING,
        far: pb.MESSAGE_FATE_NO_QUORUM,
    }
    assert page.shards_missing == [3 - here] and not page.next_page_token


async def test_many_leaders_leave_a_short_token(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each of 100 leaders stops in the middle of a shard."""

    def answer(request: pb.SearchMessagesRequest) -> pb.SearchMessagesResponse:
        order = decode_token(Order, request.page_token)
        assert order.progress is not None
        order.progress.set(order.shards[0], 3, b"m" * 770)
        return pb.SearchMessagesResponse(next_page_token=encode_token(Report(order.progress)))

    hurry(world, monkeypatch)
    monkeypatch.setattr(
        world.node,
        "context",
        replace(world.node.context, config=structs.replace(world.node.context.config, shards=1024)),
    )
    asked = service(
        world,
        {i: f"p{i % 100}" for i in range(1, 1025)},
        {f"p{i}": Peer({"SearchMessages": answer}) for i in range(100)},
    )
    request = pb.SearchMessagesRequest(message_id="evt")
    for _ in range(3):
        request.page_token = (await asked.SearchMessages(request, Context())).next_page_token
        assert 16_000 < len(request.page_token) < 20_000


async def test_wrong_requests_are_refused(world: World) -> None:
    for fields, text in (
        ({"message_id": ""}, "message_id"),
        ({"key": "k"}, "is required when an ordering key"),
        ({"tenant": "\0"}, "tenant"),
        ({"destination": "none"}, "does not exist"),
        ({"page_token": "AAAA"}, "page_token"),
        ({"page_token": encode_token(Cursor(SweepProgress(bytearray(3))))}, "page_token"),
    ):
        with pytest.raises(Refused, match=text):
            await pages(world, **fields)


@pytest.mark.interpreted
async def test_a_uid_finds_and_replays_its_message_unless_it_is_of_another_cluster(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The message of a release without tags shares a lease with the later one, and has no
    tag."""
    with monkeypatch.context() as older:
        older.setattr(records, "tag_from", lambda text: "")
        await put(world, "d/t/k", message_id="")
    (sequence,) = await put(world, "d/t/k", message_id="")
    save(world)
    world.node.shards[home("d/t/k")].state.uid_tags.load(world.node.shards[home("d/t/k")].rows)
    (run,) = await world.take(world.consumer(2))
    assert [len(one.uid_tag) for one in run.messages] == [0, 11]
    place = f"{run.shard}-{sequence}"
    uid, foreign = f"{place}-{run.messages[1].uid_tag}", f"{place}-0123456789a"
    assert [len(await copies(world, name)) for name in (uid, place, foreign)] == [1, 1, 0]

    world.clock_runs = True
    world.settle(run)
    for name, wanted in (uid, 1), (place, 1), (foreign, 0):
        request = history_pb2.ReplayMessagesRequest(
            destination="d", message_id=name, request_id="once"
        )
        assert (await world.admin("ReplayMessages", request)).messages == wanted
    (run,) = await world.take(world.consumer(2))
    assert [one.message.id for one in run.messages] == [uid]
