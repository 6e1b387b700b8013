"""Tests that messages which a tenant does not want are dropped while nothing can be delivered to
it."""

from __future__ import annotations

from typing import Any

import pytest
from spillway.broker.runtime.leasing.granting import PICKS_PER_TURN_MAX
from spillway.broker.runtime.leasing.runs import Runs
from spillway.v1.admin_service_pb2 import ExplainRequest
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import OUTCOME_DOWN, OUTCOME_THROTTLED, ProduceRecord

from tests.unit.broker.node_world import World, payloads
from tests.unit.broker.virtual_time import VirtualTime

OWN = {"url": "https://own.example/"}
WANTED = 'key != "drop"'


async def pass_time(world: World, turns: int = 8) -> None:
    """Runs turns, a tenth of a second apart."""
    consumer = world.consumer(0)
    for _ in range(turns):
        world.tick(100)
        await world.take(consumer)


@pytest.mark.parametrize("backlog", [True, False])
@pytest.mark.parametrize("stop", ["no URL", "disabled", "tenant parked", "destination parked"])
async def test_a_filter_works_while_its_tenant_is_stopped(
    leader: World, stop: str, backlog: bool
) -> None:
    """What the filter leaves out goes, be it older or newer than the filter. What passes is not
    leased before the tenant can take it."""
    settings = {"disabled": stop == "disabled"}
    consumer = leader.consumer(100)
    if stop == "no URL":
        await leader.change(http={"url_per_tenant": True})
    await leader.set_tenant(**settings)
    await leader.put("d", b"first", key="first")
    if "parked" in stop:
        leader.settle(
            *await leader.take(consumer),
            OUTCOME_THROTTLED if "tenant" in stop else OUTCOME_DOWN,
            delay={"seconds": 600},
        )

    if not backlog:
        await leader.set_tenant(filter=WANTED, **settings)
        await pass_time(leader)
    await leader.put("d", *[b"x"] * 100, key="drop")
    await leader.put("d", b"second", key="second")
    await leader.set_tenant(filter=WANTED, delete_waiting=backlog, **settings)
    await pass_time(leader)
    assert (leader.totals("d").discarded, leader.totals("d").messages) == (100, 2)
    assert not await leader.take(consumer)

    await leader.set_tenant(filter=WANTED, http=OWN)
    at_once = await leader.drain(consumer)  # before time passes, in which their leases would expire
    leader.tick(600_000)
    assert sorted(payloads(at_once + await leader.drain(consumer))) == [b"first", b"second"]


async def test_a_large_backlog_goes_at_a_bounded_rate_and_holds_up_nobody(
    leader: World, time: VirtualTime
) -> None:
    """It needs no consumer. Another tenant's message is leased at once, and a third one's filter
    has its turn."""
    await leader.change(http={"url_per_tenant": True})
    await leader.set_tenant("other", http=OWN)
    await leader.set_tenant("third", filter="false")
    for first in (0, 1000):
        leader.ingest(
            *(ProduceRecord(destination="d", tenant="t", key=str(first + i)) for i in range(1000))
        )
    time.world = leader
    await time.run(10)
    admission = leader.node.context.admission
    admission.on = True
    admission.is_high_priority(b"other", 0.0)
    await leader.set_tenant(filter="false", delete_waiting=True)
    await time.run(0.2)
    await leader.put("d", b"x", tenant="third")
    await leader.put("d", b"other", tenant="other")
    assert payloads(await time.finish(leader.drain(leader.consumer(1)), 0.05)) == [b"other"]
    await time.run(0.2)
    assert (
        "no messages"
        in (await leader.admin("Explain", ExplainRequest(destination="d", tenant="third"))).sentence
    )
    assert 0 < leader.totals("d").messages < 2000
    leader.node.scheduler.sweep(leader.now)
    await time.run(8)
    assert leader.totals("d").messages == 0


@pytest.mark.interpreted
@pytest.mark.parametrize("last", ["false", "headers.none == ''"])
async def test_a_filter_that_searches_long_headers_ends_the_turn(
    leader: World, monkeypatch: pytest.MonkeyPatch, last: str
) -> None:
    """That is so even if it then fails. Short headers are filtered many at a time."""
    work = []
    passing = Runs._passing

    def counted(runs: Runs, *arguments: Any, **options: Any) -> int:
        before, found = runs.work, passing(runs, *arguments, **options)
        work.append(runs.work - before)
        return found

    monkeypatch.setattr(Runs, "_passing", counted)
    await leader.change()  # Without a URL, it takes longer headers.
    await leader.set_tenant(filter="headers.a.contains('aaaaaaaaaaab') || " * 95 + last)
    consumer = leader.consumer(100)
    for size in (60_000, 60_000, 60_000, 10, 10, 10):
        message = Message(headers={"a": "a" * size})
        leader.ingest(ProduceRecord(destination="d", tenant="t", key="k", message=message))
    for _ in range(20):
        assert not await leader.take(consumer)
    assert leader.totals("d").messages == 0
    assert [one > PICKS_PER_TURN_MAX for one in work[:4]] == [True, True, True, False]
    assert len(work) == (4 if last == "false" else 6)
