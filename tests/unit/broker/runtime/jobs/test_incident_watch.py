"""Tests which events about destinations a node stores, and that they cost nothing when nobody wants
them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.duration_pb2 import Duration
from spillway.broker.core.diagnosis.incidents import Kind, Notification
from spillway.broker.errors import NotFound
from spillway.broker.runtime.jobs import incident_watch as module
from spillway.broker.runtime.jobs.failing_tenants import FailingTenants
from spillway.broker.runtime.jobs.incident_watch import IncidentWatch
from spillway.broker.runtime.jobs.notifier import Notifier, notification_payload
from spillway.contract.limits import NOTIFICATIONS
from spillway.peer.v1 import incident_service_pb2 as pb
from spillway.v1.admin_service_pb2 import ExplainResponse, Failure
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import (
    OUTCOME_ACK,
    OUTCOME_DOWN,
    OUTCOME_REJECT,
    OUTCOME_RETRY,
    OUTCOME_THROTTLED,
)

from tests.unit.broker.node_world import World

MINUTE = 60_000


class Watched(World):
    """A node, and the part of it that creates the events."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.explained: list[tuple[str, str | None]] = []
        self.deleted = False
        node = self.node
        self.events = IncidentWatch(
            node.context,
            node.meta,
            node.shards,
            node.links,
            FailingTenants(node.context, node.shards, node.breakers, node.settings),
            Notifier(node.context, node.meta, self.service._intake.ingest, self.explain),
        )
        self.seen: dict[str, int] = {}

    async def explain(self, destination: str, tenant: str | None) -> ExplainResponse:
        """See AdminService."""
        if self.deleted:
            raise NotFound("destination", "it does not exist")
        self.explained.append((destination, tenant))
        return ExplainResponse(sentence="because")

    async def look(self, minutes: int = 6) -> None:
        """Looks for incidents once a minute."""
        for _ in range(minutes):
            task = asyncio.ensure_future(self.events.check())
            while not task.done():
                await asyncio.sleep(0)
                self.host.turn()
            task.result()
            self.now += MINUTE

    async def fail(self, name: str, outcome: int, tenant: str = "t", key: str = "k") -> None:
        """Stores a message whose delivery fails."""
        await self.put(name, b"x", tenant=tenant, key=key)
        consumer = self.consumer(1, 1 << 20, name)
        for run in await self.take(consumer):
            self.settle(
                run,
                outcome,
                0,
                reason="HTTP 401",
                delay=Duration(seconds=3600)
                if outcome not in (OUTCOME_REJECT, OUTCOME_ACK)
                else None,
            )
        self.host.turn()
        self.node.scheduler.unsubscribe(consumer)

    def stored(self, destination: str = NOTIFICATIONS) -> list[tuple[str, str, str | None]]:
        """Returns type, destination and tenant of the events that wait in a destination."""
        found = []
        for runtime in self.node.shards.values():
            for name in runtime.state.queue_names(destination.encode() + b"\0", b"", 1000):
                if not name.endswith(b"\0"):  # these have a key, and events have none
                    continue
                queue = runtime.state.open(name)
                assert queue is not None
                for message in runtime.state.messages(queue):
                    event: dict[str, Any] = json.loads(Message.FromString(message.body).payload)
                    assert name == f"{destination}\0{event['destination']}\0".encode()
                    found.append((event["type"], event["destination"], event["tenant"]))
        return sorted(found, key=str)


@pytest.fixture
async def world(tmp_path: Path) -> AsyncIterator[Watched]:
    """Provides a node that leads everything."""
    made = Watched(tmp_path)
    made.know("d", "other", "ops")
    made.host.lead()
    yield made
    await made.node.links.close()
    made.store.close()


async def test_nothing_is_done_unless_somebody_wants_to_know(world: Watched) -> None:
    """Without the destination for events nothing is recorded. When it is created, it gets events
    for what fails by then, and not for earlier dead letters."""
    await world.fail("d", OUTCOME_DOWN)
    await world.fail("other", OUTCOME_REJECT)
    await world.look(60)
    assert world.node.meta.get(NOTIFICATIONS) is None and world.explained == []
    world.know(NOTIFICATIONS)
    await world.look()
    assert world.stored() == [("failing", "d", None)]


async def test_what_fails_is_told(world: Watched) -> None:
    """There is an event for a parked destination, and for dead letters. What works gets none, and
    single tenants are left to `tenant_watch`."""
    world.know(NOTIFICATIONS, "stuck", "well")
    await world.look(1)
    await world.fail("d", OUTCOME_DOWN)
    await world.fail("other", OUTCOME_THROTTLED, "a")
    await world.fail("stuck", OUTCOME_RETRY, "b")
    await world.fail("ops", OUTCOME_REJECT)
    await world.fail("well", OUTCOME_ACK)
    await world.look(7)
    assert world.stored() == [
        ("dead_lettered", "ops", None),
        ("failing", "d", None),
    ]
    assert sorted(world.explained, key=str) == [
        ("d", None),
        ("ops", None),
    ]


async def test_failures_of_events_make_no_events(world: Watched) -> None:
    """Failed deliveries of events create no further events, neither for their own destination nor
    for those that a route copies them to."""
    world.route(NOTIFICATIONS, "more", "other")
    world.route("more", "ops")
    for name in ("d", "other", "ops"):
        await world.fail(name, OUTCOME_DOWN)
    await world.look(8)
    for name in ("other", "ops"):
        assert {about for _, about, _ in world.stored(name)} == {"d"}
    assert [about for about, _ in world.explained] == ["d"]


async def test_what_cannot_be_stored_is_told_later(world: Watched) -> None:
    """An event that cannot be stored is stored later. An incident of a destination that is deleted
    meanwhile is dropped."""
    world.know(NOTIFICATIONS)
    await world.fail("d", OUTCOME_DOWN)
    world.node.disk.full = True
    await world.look(8)
    assert world.stored() == []
    world.node.disk.full = False
    await world.look(1)
    assert world.stored() == [("failing", "d", None)]
    world.deleted = True
    await world.fail("other", OUTCOME_DOWN)
    await world.look(8)
    assert world.stored() == [("failing", "d", None)]


async def test_another_node_remembers(world: Watched) -> None:
    """Nodes share what they know about incidents. So when another node takes over, it continues
    where the last one stopped."""
    world.know(NOTIFICATIONS)
    await world.fail("d", OUTCOME_DOWN)
    incident = pb.Incident(
        subject=b"d", since_ms=world.now - 10 * MINUTE, seen_ms=world.now, due=1, told=1
    )
    memory = pb.Memory(
        looks=7, incidents=[incident], losses=[pb.Losses(destination=b"ops", told=3)]
    )
    answer = await world.events.asked(pb.GetStandingsRequest(memory=memory))
    assert list(answer.shards) == [1, 2] and [
        (one.subject, one.fails) for one in answer.standings
    ] == [(b"d", True), (b"d\0t", True)]
    assert not answer.HasField("memory")
    assert (await world.events.asked(pb.GetStandingsRequest())).memory == memory
    await world.look(8)
    assert world.stored() == [], "it was told"
    await world.look(4)
    assert world.stored() == [("still_failing", "d", None)]


async def test_a_node_that_has_just_started_learns_from_the_others(
    world: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node that has just started first asks the others what they know, and only then decides
    about events."""
    world.know(NOTIFICATIONS)
    await world.fail("d", OUTCOME_DOWN)
    incident = pb.Incident(
        subject=b"d", since_ms=world.now - 10 * MINUTE, seen_ms=world.now, due=1, told=1
    )
    asked: list[pb.GetStandingsRequest] = []

    async def ask(name: str, request: pb.GetStandingsRequest) -> pb.GetStandingsResponse:
        asked.append(request)
        return pb.GetStandingsResponse(
            memory=pb.Memory(looks=7, incidents=[incident]) if request.memory.looks < 7 else None
        )

    monkeypatch.setattr(world.events, "_ask", ask)
    world.node.members.replace(dict.fromkeys(("n1", "n2"), world.node.members.own))
    world.host.present = {"n2"}
    await world.look(9)
    assert [request.memory.looks for request in asked] == [
        0,
        *range(7, 15),
    ] and world.stored() == []


async def test_a_storm_is_told_bit_by_bit(world: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    """When many destinations fail at once, the events are spread over several looks."""
    monkeypatch.setattr(module, "NOTIFICATIONS_PER_CHECK_MAX", 2)
    world.know(NOTIFICATIONS)
    for name in ("d", "other", "ops"):
        await world.fail(name, OUTCOME_DOWN)
    await world.look(7)
    assert len(world.stored()) == 2
    await world.look(1)
    assert len(world.stored()) == 3


def test_the_page_shows_an_event() -> None:
    """The example in docs/reference/notifications.md is exactly what is sent, and the page explains
    every field and type."""
    page = (Path(__file__).resolve().parents[5] / "docs" / "reference/notifications.md").read_text()
    example = json.loads(page.partition("```json\n")[2].partition("```")[0])

    def ms(time: str) -> int:
        return round(datetime.fromisoformat(time).timestamp() * 1000)

    last = example["last_failure"]
    explained = ExplainResponse(
        messages=example["messages"],
        sentence=example["explanation"],
        remedy=example["remedy"],
        last_failure=Failure(outcome=OUTCOME_DOWN, reason=last["reason"]),
    )
    explained.last_failure.fail_time.FromMilliseconds(ms(last["time"]))
    notice = Notification(Kind.FAILING, b"billing", ms(example["since"]), 1)
    assert notification_payload(notice.id, notice, explained, ms(example["time"])) == example
    assert [name for name in example if f"`{name}`" not in page] == []
    assert [kind for kind in Kind if f"| `{kind}` |" not in page] == []


def test_the_first_dead_letters_of_two_clusters_are_two_events():
    notice = Notification(Kind.DEAD_LETTERED, b"d", 0, 1)
    assert (
        notice.id_in("a")
        == Notification(Kind.DEAD_LETTERED, b"d", 5, 1).id_in("a")
        != notice.id_in("b")
    )


@pytest.mark.parametrize("backlog_remedy", ["", "retry now: spillway retry billing"])
def test_a_notification_of_dead_letters_names_them_and_how_to_list_them(backlog_remedy):
    explained = ExplainResponse(sentence="nothing is queued.", remedy=backlog_remedy)
    notice = Notification(Kind.DEAD_LETTERED, b"billing", 0, 1, dead=1)
    payload = notification_payload(notice.id, notice, explained, 0)
    assert "dead-letter queue" in payload["explanation"]
    assert payload["explanation"].endswith(explained.sentence)
    assert "spillway dead-letter list billing" in payload["remedy"]
    assert payload["remedy"].endswith(backlog_remedy or "billing")
