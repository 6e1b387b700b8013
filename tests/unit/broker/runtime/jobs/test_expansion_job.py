"""Held messages count, keep their order, and can be found, purged and erased like those in
queues."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from spillway.broker.core import rows
from spillway.broker.core.admission import accounts, controller
from spillway.broker.runtime.cpu.admission import HELD as ACCOUNT_OF_HELD
from spillway.broker.runtime.cpu.admission import IMPORTS
from spillway.broker.runtime.jobs import expansion_job
from spillway.broker.services.rpc.pages import token
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.traffic.produce import call_of
from spillway.broker.services.traffic.send import ParsedSend
from spillway.broker.serving import simple_service
from spillway.peer.v1.queue_view_pb2 import ProduceRequestView
from spillway.primitives.cancelling import cancel_all
from spillway.v1 import admin_service_pb2 as pb
from spillway.v1.erasure_pb2 import EraseRequest, GetErasuresRequest
from spillway.v1.message_pb2 import Message
from spillway.v1.queue_service_pb2 import LANE_BULK, ProduceRecord
from spillway.v1.simple_service_pb2 import SendRequest

from tests.protections import ALL_PROTECTIONS
from tests.unit.broker.hub import HOME, KEY, stored
from tests.unit.broker.node_world import Context, Problem, payloads

QUEUE = {"tenant": "t", "key": KEY}
HELD = [b"secret %d" % n * 50 for n in range(3)]


@pytest.fixture(params=["in memory", "after a restart"])
async def receipts(request, hub, time, monkeypatch):
    """Both targets have a backlog of one queue, so three events for KEY are held."""
    for name in ("BACKLOG", "READY_MIN", "READY_MAX", "READY_ALONE"):
        monkeypatch.setattr(expansion_job, name, 1)
    await hub.put("s", b"first", key="other")
    call = hub.ingest(
        *(
            ProduceRecord(destination="s", message=Message(id=f"m{n}", payload=one), **QUEUE)
            for n, one in enumerate(HELD)
        )
    )
    await time.finish(call.done)
    if request.param != "in memory":
        for shard in hub.node.shards.values():
            shard.checkpoint()
            shard.reload()
        hub.host.lead()
        hub.host.turn()
    assert (hub.totals("a").held, hub.totals("a").messages) == (3, 4)
    return call.results


async def test_a_dead_target_holds_up_no_other_and_nothing_overtakes(hub, time, receipts):
    await hub.put("a", b"straight", key=KEY)
    await hub.put("s", b"last", key=KEY)
    consumer, runs = hub.consumer(100, 1 << 20, "a"), []
    for _ in range(3):
        runs += await time.finish(hub.drain(consumer))
        await time.run(0.1)
    assert payloads(runs) == [b"first", *HELD, b"straight", b"last"]
    assert (hub.totals("b").held, hub.totals("b").messages, hub.node.shards.waiting(b"a")) == (
        0,
        5,
        0,
    )


async def test_without_any_consumer_they_are_released_in_the_end(hub, time, receipts):
    await time.run(0.5)
    assert hub.totals("a").held == 3
    await time.run(3)
    assert (hub.totals("a").held, hub.totals("a").messages) == (0, 4)


async def test_a_tenant_that_no_target_wants_has_no_task_and_goes_on_with_the_first_lease(
    hub, time, receipts
):
    await time.run(0.1)
    assert not hub.node.expansion_job._tasks
    consumer = hub.consumer(100, 1 << 20, "a")
    await time.run(0.05)
    assert hub.totals("a").held == 0 and payloads(await time.finish(hub.drain(consumer))) == [
        b"first",
        *HELD,
    ]


async def test_events_are_not_held_for_a_target_with_a_time_to_live(hub, time, receipts):
    await hub.ask(
        "UpdateDestination",
        pb.UpdateDestinationRequest(
            destination={
                "name": "a",
                "policy": {"ttl": {"seconds": 60}, "tenant_endpoints_max": 2},
            },
            remove=ALL_PROTECTIONS,
        ),
    )
    await hub.put("s", b"later", key="next")
    assert (hub.totals("a").held, hub.totals("a").messages) == (3, 5)


async def test_a_message_with_its_own_time_to_live_is_released_at_once(hub, time, receipts):
    await time.finish(hub.ingest(ProduceRecord(destination="s", ttl={"seconds": 60}, **QUEUE)).done)
    await time.run(0.1)
    assert (hub.totals("a").held, hub.totals("a").messages) == (0, 5)


async def test_events_for_targets_that_are_all_paused_are_held_from_a_small_backlog_on(
    hub, time, monkeypatch
):
    monkeypatch.setattr(expansion_job, "READY_MAX", 2)
    monkeypatch.setattr(expansion_job, "READY_ALONE", 2)
    for name in "ab":
        await hub.ask("PauseDelivery", pb.PauseDeliveryRequest(destination=name))
    for key in "vwxyz":
        await hub.put("s", b"event", key=key)
    assert (hub.totals("a").held, hub.totals("a").messages) == (3, 5)


async def test_they_hold_back_their_tenants_watermark(hub, receipts):
    held_ms = hub.now
    await hub.ask("PauseDelivery", pb.PauseDeliveryRequest(destination="a"))
    await hub.ask(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="a", tenant="t", key="other")
    )
    hub.now += 1500
    request = pb.GetWatermarkRequest(destination="a", tenants=["t", "u"])
    own, other = (await hub.ask("GetWatermark", request)).watermarks
    assert hub.totals("a").held == hub.totals("a").messages == 3
    assert own.watermark_time.ToMilliseconds() <= held_ms < other.watermark_time.ToMilliseconds()


async def test_the_floor_of_enqueue_times_does_not_pass_them(hub, receipts):
    """A replay before 0.7.0 takes all events before the floor for archived."""
    held_ms = hub.now
    await hub.ask("PauseDelivery", pb.PauseDeliveryRequest(destination="a"))
    await hub.ask(
        "PurgeMessages", pb.PurgeMessagesRequest(destination="a", tenant="t", key="other")
    )
    hub.now += 1500
    found = await hub.ask("GetDestinationStats", pb.GetDestinationStatsRequest(name="a"))
    assert hub.totals("a").held == 3
    assert 0 < found.stats.enqueue_floor_time.ToMilliseconds() <= held_ms


async def test_budgets_count_them(hub, receipts):
    await hub.ask(
        "UpdateDestination",
        pb.UpdateDestinationRequest(
            destination={
                "name": "a",
                "policy": {"tenant_retention": {"bytes_max": 1300}, "tenant_endpoints_max": 2},
            },
            remove=ALL_PROTECTIONS,
        ),
    )
    with pytest.raises(Problem, match="over its storage quota"):
        await hub.put("s", b"x" * 200)


@pytest.mark.parametrize("where", [{}, {"tenant": "t"}, QUEUE])
async def test_they_are_found_and_explained(hub, receipts, where):
    found = await hub.ask(
        "FindMessage",
        pb.FindMessageRequest(destination="s", shard=HOME, sequence=receipts[1], **where),
    )
    assert (found.fate, list(found.targets)) == (pb.MESSAGE_FATE_COPYING, ["a", "b"])
    copies = await hub.ask(
        "SearchMessages", pb.SearchMessagesRequest(message_id="m1", payloads=True, **where)
    )
    assert [(one.destination, one.sequence, one.message.payload) for one in copies.messages] == [
        ("a", receipts[1], HELD[1]),
        ("b", receipts[1] + 1, HELD[1]),
    ]
    for one in (found, *copies.messages):
        assert one.held and "behind a backlog" in one.sentence and "spillway explain" in one.remedy
    told = await hub.ask("Explain", pb.ExplainRequest(destination="b", **where))
    assert (told.messages, "holding queues" in str(told.problems)) == (
        (3, False) if where is QUEUE else (4, True)
    )
    peeked = await hub.ask("PeekMessages", pb.PeekMessagesRequest(destination="b", **QUEUE))
    assert [one.sequence for one in peeked.messages] == [one + 1 for one in receipts]


async def test_they_are_found_by_their_user(hub, receipts):
    found = await hub.ask("SearchUser", pb.SearchUserRequest(**QUEUE))
    assert sorted((one.destination, one.message_id) for one in found.messages) == [
        (destination, f"m{number}") for destination in "ab" for number in range(3)
    ]
    assert sum(one.held for one in found.messages) >= 4
    assert (await hub.ask("SearchUser", pb.SearchUserRequest(key=KEY))).tenants == ["t"]


async def test_they_are_listed(hub, receipts):
    listed = await hub.ask("ListQueues", pb.ListQueuesRequest(destination="a"))
    assert {one.key: one.messages for one in listed.queues} == {KEY: 3, "other": 1}
    assert hub.totals("a").held == 3


@pytest.mark.parametrize("tenant", [None, "t"])
@pytest.mark.parametrize("by_age", [False, True])
@pytest.mark.slow
async def test_a_list_is_the_same_whether_they_are_held_or_not(
    hub, time, monkeypatch, tenant, by_age
):
    async def listed():
        queues, request = (
            [],
            pb.ListQueuesRequest(
                destination="a", tenant=tenant, longest_waiting_first=by_age, page_size=7
            ),
        )
        while True:
            page = await hub.ask("ListQueues", request)
            queues += page.queues
            request.page_token = page.next_page_token
            if not page.next_page_token:
                return queues

    for name, value in (("READY_MAX", 2), ("READY_ALONE", 2), ("POLL_SECONDS", 1e6)):
        monkeypatch.setattr(expansion_job, name, value)
    for name in "ab":
        await hub.ask("PauseDelivery", pb.PauseDeliveryRequest(destination=name))
    await hub.ask(
        "UpdateRoute",
        pb.UpdateRouteRequest(
            route={
                "source": "s",
                "targets": [{"destination": "a", "filter": "key != '7'"}, {"destination": "b"}],
            }
        ),
    )
    for n in range(900):
        bulk = n % 157 < 20 or n > 800  # so some keys have both lanes
        await hub.put(
            "s",
            b"%03d" % n,
            tenant=("t", "t u", "s")[n % 3],
            key=str(n % 157),
            lane=LANE_BULK * bulk,
        )
        hub.now += 1
    await hub.put("s", *[b"long"] * 200, key="long")
    for shard in hub.node.shards.values():
        shard.checkpoint()

    held, before = hub.totals("a").held, await listed()
    assert hub.totals("a").held == held > 1000
    for shard in hub.node.shards.values():
        await time.finish(shard.leader.holding.flush(None, None, None))
    after = await listed()
    assert hub.totals("a").held == 0 and len(after) == (157 if tenant else 3 * 156 + 1)
    assert before == after


@pytest.mark.parametrize("name", [b"b\0t\0", b"a\0t\0x\0y", b"x"])
async def test_a_page_token_shows_nothing_of_another_destination(hub, receipts, name):
    await hub.ask(
        "UpdateRoute",
        pb.UpdateRouteRequest(route={"source": "s", "targets": [{"destination": "b"}]}),
    )
    await hub.put("s", b"only for b", key=KEY)
    listed = await hub.ask(
        "ListQueues", pb.ListQueuesRequest(destination="a", page_token=token(bytes(8) + name))
    )
    assert not listed.queues


@pytest.mark.parametrize("by_age", [False, True])
async def test_a_queue_that_is_released_during_a_list_is_in_it(hub, receipts, monkeypatch, by_age):
    scan = ShardLeaders.scan

    async def after_a_release(shards, steps, *runtime):
        if steps.__name__ == "add_held":
            await hub.node.shards[HOME].leader.holding.flush(None, None, None)
        await scan(shards, steps, *runtime)

    monkeypatch.setattr(ShardLeaders, "scan", after_a_release)
    listed = await hub.ask(
        "ListQueues", pb.ListQueuesRequest(destination="a", longest_waiting_first=by_age)
    )
    assert (
        sorted((one.key, one.messages) for one in listed.queues) == [(KEY, 3), ("other", 1)]
        and not hub.totals("a").held
    )


async def test_find_releases_them_only_if_the_message_is_nowhere_else(hub, receipts):
    (first,) = (
        await hub.ask(
            "PeekMessages", pb.PeekMessagesRequest(destination="a", tenant="t", key="other")
        )
    ).messages
    for shard, sequence, held in (
        (hub.node.context.shard_of(b"a\0t\0other"), first.sequence, 3),
        (HOME, receipts[1], 0),
    ):
        found = await hub.ask(
            "FindMessage", pb.FindMessageRequest(destination="a", shard=shard, sequence=sequence)
        )
        assert (found.fate, hub.totals("a").held) == (pb.MESSAGE_FATE_WAITING, held)


@pytest.mark.parametrize(("where", "count"), [({"whole_destination": True}, 4), (QUEUE, 3)])
async def test_a_purge_takes_them_from_one_target(hub, receipts, where, count):
    assert (
        await hub.ask("PurgeMessages", pb.PurgeMessagesRequest(destination="a", **where))
    ).messages == count
    assert (hub.totals("a").messages, hub.totals("b").messages) == (4 - count, 4)


async def test_an_erasure_leaves_no_row_of_them(hub, time, receipts):
    await hub.put("s", *HELD * 500, key=KEY)
    running = asyncio.create_task(hub.node.erasures.run())
    await hub.ask("Erase", EraseRequest(tenant="t", keys=[KEY]))
    await time.run(2)
    running.cancel()
    assert (
        (await hub.ask("GetErasures", GetErasuresRequest(tenant="t", keys=[KEY])))
        .erasures[0]
        .HasField("erase_time")
    )
    assert hub.totals("a").messages == 1 and not any(
        b"secret" in one for one in stored(hub, rows.MESSAGE) + stored(hub, rows.BODY)
    )


async def test_an_import_is_confirmed_before_it_is_copied_and_live_events_pass_it(hub, time):
    call = hub.ingest(
        *(
            ProduceRecord(destination="s", tenant="t", key=str(n), lane=LANE_BULK)
            for n in range(2000)
        )
    )
    await time.finish(call.done)
    await time.run(0.5)
    held = hub.totals("a").held
    await hub.put("s", b"live", key="1999")
    assert not call.errors and 2000 - 1.5 * expansion_job.READY_ALONE < held == hub.totals("a").held


async def test_a_new_filter_counts_held_messages_without_releasing_them_and_can_spare_them(
    hub, time, receipts
):
    patch = pb.PatchTenantsRequest(
        destination="a",
        tenants=[{"name": "t", "filter": 'id == "m1"'}],
        validate_only=True,
        delete_waiting=True,
    )
    backlog = (await hub.ask("PatchTenants", patch)).changes[0].backlog
    assert (backlog.waiting, backlog.removed_min, backlog.removed_max, hub.totals("a").held) == (
        4,
        3,
        3,
        3,
    )
    patch.validate_only = patch.delete_waiting = False
    await hub.ask("PatchTenants", patch)
    for shard in hub.node.shards.values():
        shard.checkpoint()
        shard.reload()
    hub.host.lead()
    await time.run(0.1)
    await hub.put("s", b"later", key=KEY)
    consumer, runs = hub.consumer(100, 1 << 20, "a"), []
    for _ in range(3):
        runs += await time.finish(hub.drain(consumer))
        await time.run(0.1)
    assert sorted(payloads(runs)) == [b"first", *HELD] and hub.totals("a").messages == 0


@pytest.mark.parametrize("endpoint", ["", "#2"])
async def test_after_a_restart_a_dead_target_holds_up_no_healthy_one_that_takes_few_events(
    hub, time, monkeypatch, endpoint
):
    for name, value in (("READY_MAX", 2), ("READY_ALONE", 2), ("POLL_SECONDS", 1e6)):
        monkeypatch.setattr(expansion_job, name, value)
    for name in "ab":
        await hub.ask("PauseDelivery", pb.PauseDeliveryRequest(destination=name))
    await hub.ask(
        "UpdateRoute",
        pb.UpdateRouteRequest(
            route={
                "source": "s",
                "targets": [
                    {
                        "destination": "a",
                        "filter": "key.startsWith('order')",
                        "by_subscription": True,
                    },
                    {"destination": "b"},
                ],
            }
        ),
    )
    await hub.ask(
        "PatchTenants",
        pb.PatchTenantsRequest(
            destination="s",
            tenants=[
                {"name": tenant, "subscriptions": {"a" + endpoint: {}}} for tenant in ("early", "t")
            ],
        ),
    )
    for key in range(4):
        await hub.put("s", b"early", tenant="early", key=f"order {key}")
    await time.finish(
        hub.ingest(
            *(
                ProduceRecord(
                    destination="s",
                    tenant="t",
                    key=key,
                    lane=LANE_BULK,
                    message={"payload": key.encode()},
                )
                for key in [*map(str, range(2000)), "order"]
            )
        ).done
    )
    await time.run(1)
    for shard in hub.node.shards.values():
        shard.checkpoint()
        shard.reload()
    hub.node.expansion_job._lines.clear()
    hub.node.expansion_job._resting.clear()
    hub.host.lead()
    await time.run(1)
    assert hub.totals("a").held

    await hub.ask("ResumeDelivery", pb.ResumeDeliveryRequest(destination="a"))
    consumer, runs = hub.consumer(100, 1 << 20, "a"), []
    for _ in range(20):
        runs += await time.finish(hub.drain(consumer))
        await time.run(0.5)
    assert b"order" in payloads(runs)


@pytest.mark.parametrize("admits", [True])
@pytest.mark.parametrize(("rate", "least", "most"), [(0.15, 0.08, 0.13), (0.015, 0.35, 0.6)])
async def test_a_flood_spends_a_tenth_of_its_share_on_deliveries_or_half_of_a_tiny_one(
    hub, time, monkeypatch, rate, least, most
):
    """Its targets want everything, and a quiet tenant keeps the rate in force."""
    monkeypatch.setattr(accounts, "QUIET_SECONDS", 1000.0)
    monkeypatch.setattr(controller.Controller, "step", lambda *_: None)
    monkeypatch.setattr(expansion_job, "READY_MAX", 10**6)
    admission, service = hub.node.context.admission, simple_service(hub.node, hub.service)
    admission.is_high_priority(b"quiet", 0.0)
    admission.controller.rate = rate
    spent, leave = Counter(), admission.leave
    monkeypatch.setattr(
        admission,
        "leave",
        lambda waiter, *rest, **more: (
            spent.update({waiter.account: waiter.price}),
            leave(waiter, *rest, **more),
        ),
    )

    async def send(number):
        while True:
            records = [
                {"destination": "s", "tenant": "t", "key": f"{number}-{key}", "lane": LANE_BULK}
                for key in range(50)
            ]
            await service.Send(
                ParsedSend.parse(SendRequest(records=records).SerializeToString()), Context()
            )

    senders = [asyncio.create_task(send(number)) for number in range(4)]
    await time.run(0.75 / rate)
    assert least < spent[b"t" + IMPORTS + ACCOUNT_OF_HELD] / spent.total() < most
    await cancel_all(senders)
    admission.controller.rate = controller.RATE_START
    await time.run(30)
    assert hub.totals("a").held == 0


@pytest.mark.parametrize("admits", [True])
@pytest.mark.parametrize("throttled", [False, True])
async def test_deliveries_also_yield_to_records_that_wait_at_another_process(
    hub, time, monkeypatch, throttled
):
    """Nothing waits in this process. Only the records that the other one passes on say that their
    tenant sends at full speed."""
    monkeypatch.setattr(accounts, "QUIET_SECONDS", 1000.0)
    monkeypatch.setattr(controller.Controller, "step", lambda *_: None)
    monkeypatch.setattr(expansion_job, "READY_MAX", 10**6)
    monkeypatch.setattr(controller.Controller, "slice", expansion_job.SLICE_MIN)
    admission, intake = hub.node.context.admission, hub.service._intake
    admission.is_high_priority(b"quiet", 0.0)
    monkeypatch.setattr(intake, "peer", True)
    for number in range(50):
        records = [
            {
                "destination": "s",
                "tenant": "t",
                "key": f"{number}-{key}",
                "held": True,
                "throttled": throttled,
            }
            for key in range(50)
        ]
        await call_of(intake.ingest(1, ProduceRequestView(records=records).SerializeToString()))
        await time.run(0.2)
    part = admission.best_effort / (10 * admission.controller.rate)
    assert 0.08 < part < 0.13 if throttled else part > 0.5
    await time.run(30)
    assert hub.totals("a").held == 0
