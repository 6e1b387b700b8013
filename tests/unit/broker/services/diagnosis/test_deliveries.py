"""Tests what the log of deliveries records on a node, and how ListDeliveries finds it."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from unittest.mock import AsyncMock

import grpc
import pytest
from spillway.broker.core import rows
from spillway.broker.core.shard.deliveries import blocks, reading
from spillway.broker.core.shard.deliveries.index import POINTER_BYTES, id_hash
from spillway.broker.runtime.jobs.erasure import driver
from spillway.broker.services.diagnosis import deliveries
from spillway.broker.serving import admin_service
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1 import deliveries_pb2 as pb
from spillway.v1 import queue_service_pb2 as q
from spillway.v1.erasure_pb2 import EraseRequest
from spillway.v1.portal_pb2 import SendTestEventRequest

from tests.unit.broker.hub import stored
from tests.unit.broker.node_world import Context, Refused
from tests.unit.broker.several_nodes import Myself, finish, service

DELIVERED, SKIPPED, FAILED, DEAD_LETTER, DISCARDED = range(1, 6)
HTTP = {"url": "https://all.example/"}
DAY = 86_400_000


async def send(world, message_id, name="Paid", to="d", tenant="t", key="k", **event):
    call = world.ingest(
        q.ProduceRecord(
            destination=to,
            tenant=tenant,
            key=key,
            message={
                "id": message_id,
                "payload": json.dumps(
                    {"type": "track", "event": name, "userId": key, **event}
                ).encode(),
            },
        )
    )
    call = await finish(world, call.done) or call
    assert not call.errors


async def settle(world, outcome=q.OUTCOME_ACK, **fields):
    """Settles what can be leased now: whole runs, or for a failure their first messages."""
    consumer = world.consumer(100_000, 1 << 30, "*")
    runs = await world.take(consumer)
    world.node.scheduler.unsubscribe(consumer)
    for run in runs:
        assert not world.settle(
            run, outcome, -1 if outcome in (q.OUTCOME_ACK, q.OUTCOME_SKIP) else 0, **fields
        ).errors
    return runs


async def listed(world, ask=None, **fields):
    request, found = pb.ListDeliveriesRequest(**{"tenant": "t"} | fields), []
    while True:
        page = await (
            finish(world, ask.ListDeliveries(request, Context()))
            if ask
            else world.admin("ListDeliveries", request)
        )
        assert not page.shards_missing
        found += page.deliveries
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


async def ids(world, **fields):
    return [one.message_id for one in await listed(world, **fields)]


async def test_a_copy_has_a_record_for_each_failure_and_one_for_its_end(leader):
    await send(leader, "a")
    await send(leader, "b", "Left")
    await settle(leader, q.OUTCOME_RETRY, reason="connection refused")
    leader.tick(1000)
    await settle(leader, q.OUTCOME_RETRY, reason="HTTP 503: grace is away", status=503)
    leader.tick(1000)
    await settle(leader, status=202)
    found = await listed(leader)
    assert [
        (one.message_id, one.event_name, one.outcome, one.attempts, one.status, one.reason)
        for one in found
    ] == [
        ("b", "Left", DELIVERED, 1, 202, ""),
        ("a", "Paid", DELIVERED, 3, 202, ""),
        ("a", "Paid", FAILED, 2, 503, ""),
        ("a", "Paid", FAILED, 1, 0, "connection refused"),
    ]
    assert {(one.destination, one.tenant, one.key) for one in found} == {("d", "t", "k")}
    assert found[0].time.ToMilliseconds() == leader.now


async def test_what_ends_a_copy_without_a_request(leader):
    await leader.change(http=HTTP, policy={"ttl": {"seconds": 100}})
    await leader.set_tenant(filter='key != "unwanted"')
    await send(leader, "skipped")
    await settle(leader, q.OUTCOME_SKIP, reason="not a track event")
    await send(leader, "opted-out", integrations={"d": False})
    await send(leader, "late")
    consumer = leader.consumer(1)
    await leader.take(consumer)
    leader.node.scheduler.unsubscribe(consumer)
    leader.tick(31_000)
    leader.tick(100_000)
    await send(leader, "filtered", key="unwanted")
    await settle(leader)
    found = (await listed(leader))[::-1]
    assert sorted((one.message_id, one.outcome) for one in found) == [
        ("filtered", SKIPPED),
        ("late", FAILED),
        ("late", DEAD_LETTER),
        ("opted-out", SKIPPED),
        ("skipped", SKIPPED),
    ]
    assert len({one.reason for one in found} - {""}) == 5


@pytest.mark.parametrize("way", ["alone", "with another leader", "out of time"])
async def test_pages_have_each_record_once_and_the_newest_first(leader, monkeypatch, way):
    await leader.change(http=HTTP, policy={"tenant_endpoints_max": 2})
    await leader.admin(
        "CreateDestination", admin.CreateDestinationRequest(destination={"name": "e", "http": HTTP})
    )
    for turn in range(6):
        for to, tenant in (("d", "t"), ("d", "t#2"), ("e", "t"), ("e", "t#2"), ("d", "other")):
            for key in "wxyz":
                await send(
                    leader, f"{turn}{key}", "Paid" if key == "w" else "Left", to, tenant, key
                )
        await settle(leader, q.OUTCOME_REJECT if turn == 2 else q.OUTCOME_ACK)
        if turn == 3:
            stored(leader, rows.LOG)
        leader.now += 1000 * (turn % 2) if turn < 3 else DAY
    ask = None
    if way != "alone":
        ask = service(
            leader, {1: "n1", 2: "n2"}, {"n2": Myself(admin_service(leader.node, peer=True))}
        )
    if way == "out of time":
        monkeypatch.setattr(deliveries, "ROWS_MIN", 3)
        monkeypatch.setattr(
            deliveries._Page,
            "late",
            property(lambda page: True, lambda page, late: None),
            raising=False,
        )

    found = await listed(leader, ask)
    # In "e", t#2 is another tenant.
    assert (
        len(found)
        == len({(one.destination, one.tenant, one.message_id) for one in found})
        == 6 * 3 * 4
    )
    assert [one.time.seconds for one in found] == sorted(
        [one.time.seconds for one in found], reverse=True
    )
    middle = found[30].time
    for fields, wanted in (
        ({}, lambda one: True),
        ({"key": "x"}, lambda one: one.key == "x"),
        ({"event_name": "Paid"}, lambda one: one.key == "w"),
        ({"destinations": ["e"]}, lambda one: one.destination == "e"),
        ({"event_name": "None"}, lambda one: False),
        ({"outcomes": [FAILED, DEAD_LETTER]}, lambda one: one.message_id[0] == "2"),
        ({"outcomes": [SKIPPED]}, lambda one: False),
        ({"start_time": middle}, lambda one: one.time.seconds >= middle.seconds),
        ({"end_time": middle}, lambda one: one.time.seconds < middle.seconds),
        ({"message_id": "1y"}, lambda one: one.message_id == "1y"),
        ({"exact_tenant": True}, lambda one: one.tenant == "t"),
        ({"tenant": "t#2"}, None),
    ):
        for size in (1, 7):
            got = await listed(leader, ask, page_size=size, **fields)
            assert got == list(filter(wanted, found)) if wanted else len(got) == 6 * 2 * 4, fields
    assert len(await listed(leader, ask, tenant=None, message_id="5z", page_size=2)) == 5


@pytest.mark.parametrize("way", ["alone", "with another leader"])
async def test_a_page_may_end_between_a_failure_and_a_success_of_the_same_millisecond(leader, way):
    await leader.change(http=HTTP)
    for key in "xyz":
        await send(leader, key, key=key)
    await settle(leader, q.OUTCOME_RETRY, delay={})
    await settle(leader)
    ask = (
        None
        if way == "alone"
        else service(
            leader, {1: "n1", 2: "n2"}, {"n2": Myself(admin_service(leader.node, peer=True))}
        )
    )
    found = await listed(leader, ask)
    assert len({one.time.ToMilliseconds() for one in found}) == 1
    assert [one.outcome for one in found] == [DELIVERED, FAILED] * 3
    for size in (1, 2, 3):
        assert await listed(leader, ask, page_size=size) == found
        assert await listed(leader, ask, page_size=size, message_id="y") == [
            one for one in found if one.message_id == "y"
        ]


@pytest.mark.parametrize(("ahead_ms", "shown"), [(DAY, ["ahead", "today"]), (365 * DAY, ["today"])])
async def test_a_record_is_hidden_if_it_is_further_in_the_future_than_the_age_of_the_log(
    leader, ahead_ms, shown
):
    await leader.change(http=HTTP)
    for name, step_ms in (("ahead", ahead_ms), ("today", -ahead_ms)):
        leader.now += step_ms
        await send(leader, name)
        await settle(leader)
    found = await listed(leader)
    assert [one.message_id for one in found] == shown and found[
        -1
    ].time.ToMilliseconds() == leader.now


async def test_an_id_of_many_tenants_is_listed_with_the_newest_first(leader, monkeypatch):
    monkeypatch.setattr(reading, "PAGE_MAX", 4)
    tenants = [f"t{i}" for i in range(12)]
    for turn, pause_ms in enumerate((1, 9000, DAY, 0, 3)):
        for tenant in tenants[turn % 3 :: 2] + ["t0"] * 6:
            await send(leader, "1", tenant=tenant, key=str(turn))
        await settle(leader, q.OUTCOME_RETRY, delay={})
        while await settle(leader):
            leader.now += turn % 2
        if turn == 3:
            stored(leader, rows.LOG)
        leader.now += pause_ms
    wanted = sorted(
        [one for tenant in tenants for one in await listed(leader, tenant=tenant)],
        key=deliveries._position_of,
    )
    for size in 1, 7, 1000:
        assert await listed(leader, tenant=None, message_id="1", page_size=size) == wanted

    monkeypatch.setattr(deliveries, "OWNERS_MAX", 5)
    assert await listed(leader, tenant="t0", message_id="1")
    with pytest.raises(Refused, match=r"tenant.*too many"):
        await listed(leader, tenant=None, message_id="1")
    refusal = grpc.aio.AioRpcError(
        grpc.StatusCode.INVALID_ARGUMENT, grpc.aio.Metadata(), grpc.aio.Metadata()
    )
    ask = service(
        leader,
        {1: "n2", 2: "n2"},
        {"n2": SimpleNamespace(ListDeliveries=AsyncMock(side_effect=refusal))},
    )
    with pytest.raises(Refused, match=r"tenant.*too many"):
        await listed(leader, ask, tenant=None, message_id="1")


async def test_a_message_without_an_id_is_found_by_what_its_receiver_saw(leader):
    await send(leader, "")
    (run,) = await settle(leader)
    (one,) = await listed(leader)
    receipt = f"{run.shard}-{run.messages[0].sequence}"
    assert one.message_id.startswith(receipt + "-")
    for name in (one.message_id, receipt):
        assert await listed(leader, tenant=None, message_id=name) == [one]
    assert await listed(leader, message_id=receipt + "-00000000000") == []


async def test_only_new_http_destinations_keep_a_log_by_default(leader):
    async def put(name, **fields):
        await leader.admin(
            "UpdateDestination",
            admin.UpdateDestinationRequest(
                destination={"name": name, **fields}, allow_missing=True
            ),
        )

    # A release without the log has stored this one.
    leader.know("old", url="https://old.example/")
    await put("old", http={"url": "https://moved.example/"})
    await put("plain")
    await put("on", policy={"delivery_log": "on"})
    await put("off", http=HTTP, policy={"delivery_log": "off"})
    await put("later")
    await put("later", http=HTTP)
    names = ["d", "later", "off", "old", "on", "plain"]
    for name in names:
        await send(leader, name, to=name)
    await settle(leader)
    assert sorted(await ids(leader)) == ["d", "later", "on"]
    page = await leader.admin(
        "ListDeliveries", pb.ListDeliveriesRequest(tenant="t", destinations=names)
    )
    assert page.destinations_without_log == ["off", "old", "plain"]


def logged(leader):
    """Returns how many records there are. The indexes must point to all, and to nothing else."""
    count = 0
    for shard in leader.node.shards.values():
        shard.checkpoint()
        log = shard.state.log
        pointers = sum(len(value) for _, value in log.rows.scan(rows.LOG_IDS)) // POINTER_BYTES
        assert pointers == len(list(log.rows.scan(rows.LOG)))
        indexed = {
            key[1:5] + id_hash(record.message_id, record.sequence) + key[5:]
            for period in log.periods
            for key, value in log.blocks.rows.scan(*[rows.LOG_BLOCKS + period] * 2)
            for record in blocks.records_in(rows.decode_row(rows.BlockRow, value))
        }
        assert {key[1:] for key, _ in log.blocks.index.scan(rows.LOG_BLOCK_IDS)} == indexed
        count += len(log.records())
    return count


async def test_records_end_with_their_age_even_in_an_idle_shard(leader):
    await send(leader, "a")
    await settle(leader)
    leader.tick(7 * DAY - 1)
    assert await ids(leader) == ["a"]
    leader.tick(1)
    assert await ids(leader) == []
    leader.tick(2 * DAY)
    assert not logged(leader) and not stored(leader, rows.LOG_BLOCKS)


async def test_the_log_shrinks_when_the_disk_fills(leader):
    for free, least, most in ((1 << 40, 1000, 1000), (0, 0, 200)):
        await leader.node.disk_share.refresh(1 << 40, free)
        for _ in range(20 if free else 40):
            await leader.put("d", *[b"{}"] * 50)
            await settle(leader)
            leader.now += 1
        assert least <= logged(leader) <= most


async def test_records_with_one_place_are_each_found(leader):
    await leader.admin(
        "CreateDestination", admin.CreateDestinationRequest(destination={"name": "e", "http": HTTP})
    )
    leader.route("both", "d", "e")
    await send(leader, "a", to="both", integrations={"All": False})
    assert logged(leader) == 2
    assert [one.destination for one in await listed(leader, message_id="a", page_size=1)] == [
        "e",
        "d",
    ]


@pytest.mark.interpreted
async def test_an_entry_that_would_be_too_large_goes_without_its_records(leader, monkeypatch):
    await send(leader, "a")
    with monkeypatch.context() as patch:
        patch.setattr("spillway.broker.runtime.replica.leader.ENTRY_BYTES_MAX", 10)
        await settle(leader)
    assert leader.totals("d").acked == 1 and await ids(leader) == []


async def test_a_test_event_passes_the_names_that_a_tenant_has_ticked(leader):
    await leader.set_tenant(events=["Paid"])
    await send(leader, "unticked", "Left")
    sent = await leader.admin("SendTestEvent", SendTestEventRequest(destination="d", tenant="t"))
    await settle(leader)
    assert {one.message_id: one.outcome for one in await listed(leader)} == {
        "unticked": SKIPPED,
        sent.message_id: DELIVERED,
    }


async def test_an_erasure_takes_the_records_of_its_user_only(leader, monkeypatch):
    async def erase(**who):
        await leader.admin("Erase", EraseRequest(tenant="t", **who))
        while any(shard.state.erasures.pending for shard in leader.node.shards.values()):
            assert not driving.done()
            leader.host.turn()
            await asyncio.sleep(0)

    monkeypatch.setattr(driver, "POLL_SECONDS", 0)
    await leader.change(http=HTTP, policy={"tenant_endpoints_max": 2})
    for tenant, key in (("t", "ada"), ("t#2", "ada"), ("t", "bob"), ("other", "ada")):
        for number in range(70):
            await send(
                leader, f"{tenant}-{key}", tenant=tenant, key=key, integrations={"d": number > 0}
            )
    await settle(leader, q.OUTCOME_REJECT)
    while await settle(leader):
        pass
    leader.clock_runs = True
    driving = asyncio.create_task(leader.node.erasures.run())
    for who, left in (
        ({"keys": ["ada"]}, {"t-bob", "other-ada"}),
        ({"whole_tenant": True}, {"other-ada"}),
    ):
        await erase(**who)
        assert {*await ids(leader), *await ids(leader, tenant="other")} == left
        assert logged(leader) == 70 * len(left)
    driving.cancel()


async def test_a_new_destination_does_not_get_the_records_of_a_deleted_one(leader):
    await leader.change(http=HTTP, policy={"delivery_log_age": {"seconds": 30 * 86_400}})
    await send(leader, "before")
    await settle(leader)
    await leader.admin("DeleteDestination", admin.DeleteDestinationRequest(name="d"))
    await leader.admin(
        "CreateDestination",
        admin.CreateDestinationRequest(
            destination={
                "name": "d",
                "http": HTTP,
                "policy": {"delivery_log_age": {"seconds": 30 * 86_400}},
            }
        ),
    )
    await send(leader, "after")
    await settle(leader)
    assert await ids(leader) == ["after"]
    assert all(
        shard.state.erasures.deleted_destinations[b"d"].until_ms > leader.now + 30 * DAY
        for shard in leader.node.shards.values()
        if shard.state.log.periods
    )


@pytest.mark.parametrize(
    ("fields", "named"),
    [
        ({"tenant": None}, "tenant"),
        ({"outcomes": [0]}, r"outcomes\[0\]"),
        ({"destinations": ["a*"]}, r"destinations\[0\]"),
        ({"destinations": ["none"]}, "none"),
        ({"start_time": {"seconds": 5}, "end_time": {"seconds": 5}}, "end_time"),
        ({"page_token": "AAAA"}, "page_token"),
        ({"page_size": 1001}, "page_size"),
        ({"key": "\0"}, "key"),
    ],
)
async def test_a_wrong_request_names_its_field(leader, fields, named):
    with pytest.raises(Refused, match=named):
        await listed(leader, **fields)
