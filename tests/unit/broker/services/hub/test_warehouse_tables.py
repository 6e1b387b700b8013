"""Tests that an erasure names each warehouse that has not applied it, and what the erasure of a
whole tenant asks of loaders."""

from __future__ import annotations

import asyncio

import pytest
from spillway.broker.core import rows
from spillway.broker.core.shard.erasures import RECORD_MS
from spillway.broker.core.warehouse_tables import SEVERAL, TABLES_MAX
from spillway.broker.runtime.jobs.erasure import driver, steps
from spillway.broker.runtime.jobs.erasure.warehouses import LAST_SYNC_MS_MAX, SILENCE_MS
from spillway.broker.services.hub import remains
from spillway.contract.warehouses import SYNC_KEY
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1 import erasure_pb2
from spillway.v1 import warehouse_tables_pb2 as pb
from spillway.v1.history_pb2 import RecordAttemptsRequest
from spillway.v1.queue_service_pb2 import OUTCOME_ACK, OUTCOME_THROTTLED, ProduceRecord
from spillway.v1.syncs_pb2 import RecordSyncRequest

from tests.unit.broker.hub import stored
from tests.unit.broker.node_world import Refused, payloads
from tests.unit.broker.services.hub.test_erasure import erase, rest, state_of, who
from tests.unit.broker.several_nodes import finish

OWN, OTHER, HOSTED = "s3://own/events", "s3://other/events", "dir://t"


@pytest.fixture
async def world(leader, monkeypatch):
    """Has the warehouse "w", at which the tenant "t" is loaded into its own bucket."""
    monkeypatch.setattr(driver, "POLL_SECONDS", 0)
    monkeypatch.setattr(steps, "LAST_SYNC_POLL_MS", 1)
    destination = {
        "name": "w",
        "http": {"warehouse": "parquet", "url_per_tenant": True},
        "policy": {"tenant_endpoints_max": 2},
    }
    await leader.admin("CreateDestination", admin.CreateDestinationRequest(destination=destination))
    leader.clock_runs = True
    await connect(leader, OWN)
    await synced(leader, OWN)
    driving = asyncio.create_task(leader.node.erasures.run())
    yield leader
    driving.cancel()


async def connect(world, url, tenant="t", **fields):
    tenants = [{"name": tenant, "http": {"url": url}, **fields}]
    await world.admin("UpdateTenants", admin.UpdateTenantsRequest(destination="w", tenants=tenants))


async def disconnect(world):
    await world.admin("DeleteTenants", admin.DeleteTenantsRequest(destination="w", tenants=["t"]))


async def record(world, report, **fields):
    request = pb.RecordTablesRequest(destination="w", tenant="t", report=report, **fields)
    await world.admin("RecordTables", request)


async def synced(world, url, erasure=None, token=1, **fields):
    """Reports a sync that has applied all erasures up to one."""
    report = {"url": url, "is_caught_up": True}
    if erasure is not None:
        report["erased_until_unix_ms"] = erasure.erase_time.ToMilliseconds()
        report["erased_until_number"] = erasure.number
    await record(world, report | fields, fencing_token=token)


async def attempt(world, tenant="t", **fields):
    attempts = [{"key": SYNC_KEY, "start_unix_ms": world.now, **fields}]
    tenants = [{"destination": "w", "tenant": tenant, "attempts": attempts}]
    await world.admin("RecordAttempts", RecordAttemptsRequest(tenants=tenants))
    world.host.turn()


async def listed(world, **fields):
    request = pb.ListWarehouseTablesRequest(**fields)
    return list((await world.admin("ListWarehouseTables", request)).tables)


def named(erasure):
    return [
        (one.location, pb.RemainsReason.Name(one.reason).removeprefix("REMAINS_REASON_"))
        for one in erasure.warehouses
    ]


async def run_for(world, ms):
    """Lets the driver work, and then moves the clock."""
    for _ in range(300):
        world.host.turn()
        await asyncio.sleep(0)
    world.tick(ms)


async def begin_last_sync(world):
    await world.admin("Erase", erasure_pb2.EraseRequest(**who("")))
    while not (tasks := await listed(world, with_tasks=True)):
        await run_for(world, 1)
    assert [one.task for one in tasks] == [pb.TABLES_TASK_LAST_SYNC]
    return {"task": pb.TABLES_TASK_LAST_SYNC, "task_number": tasks[0].task_number}


async def test_a_warehouse_is_named_from_the_dry_run_until_it_has_applied_the_erasure(world):
    assert named(await state_of(world, "ada")) == []
    assert named(await erase(world, "ada", validate_only=True)) == [(OWN, "NEXT_SYNC")]
    response = await world.admin("Erase", erasure_pb2.EraseRequest(**who("ada")))
    assert named(response.erasures[0]) == [(OWN, "NEXT_SYNC")]
    await rest(world)
    ada = await state_of(world, "ada")
    assert (ada.state, named(ada)) == (erasure_pb2.ERASURE_STATE_ERASED, [(OWN, "NEXT_SYNC")])
    assert (await listed(world, tenant="t"))[0].HasField("pending_since_time")

    await synced(world, OWN, ada)
    assert named(await state_of(world, "ada")) == []
    assert not (await listed(world, tenant="t"))[0].HasField("pending_since_time")


async def test_a_report_does_not_cover_a_later_erasure_with_the_same_time(world):
    ada, bob = await erase(world, "ada"), await erase(world, "bob")
    assert ada.erase_time == bob.erase_time
    await synced(world, OWN, ada)
    assert named(await state_of(world, "bob")) == [(OWN, "NEXT_SYNC")]
    assert (await listed(world, tenant="t"))[0].HasField("pending_since_time")


OBSTACLES = {
    "SYNCS_FAIL": lambda world: attempt(
        world, outcome=OUTCOME_THROTTLED, answer="denied", failed=1
    ),
    "NOT_REPORTED": lambda world: attempt(world, outcome=OUTCOME_ACK),
    "PAUSED": lambda world: world.admin(
        "PauseDelivery", admin.PauseDeliveryRequest(destination="w")
    ),
    "DISABLED": lambda world: connect(world, OWN, disabled=True),
    "DISCONNECTED": disconnect,
    "NOT_ERASABLE": lambda world: synced(world, OWN, is_caught_up=False, not_erased=["in a copy"]),
}


@pytest.mark.parametrize("reason", OBSTACLES)
async def test_it_says_what_keeps_a_warehouse_from_applying_it(world, reason):
    await OBSTACLES[reason](world)
    erasure = await erase(world, "ada")
    assert named(erasure) == [(OWN, reason)]
    assert erasure.warehouses[0].explanation and erasure.warehouses[0].remedy


async def test_tables_that_a_tenant_has_left_behind_are_named_until_they_are_forgotten(world):
    await connect(world, OTHER)
    await synced(world, OTHER, token=3)
    await synced(world, OWN, token=2)  # comes late
    await synced(world, OTHER, await erase(world, "ada"), token=4)
    assert named(await state_of(world, "ada")) == [(OWN, "MOVED")]

    # They are still named once the erasure's record has expired.
    world.tick(RECORD_MS + 1)
    while (expired := await state_of(world, "ada")).state:
        await run_for(world, 1)
    assert named(expired) == [(OWN, "MOVED")]

    request = pb.ForgetTablesRequest(destination="w", tenant="t")
    assert (await world.admin("ForgetTables", request)).locations == [OWN]
    assert [one.report.url for one in await listed(world, tenant="t")] == [OTHER]


async def test_a_tenant_that_keeps_moving_has_a_bounded_row_that_says_so(world):
    for number in range(TABLES_MAX + 5):
        await synced(world, f"s3://bucket{number}")
    found = named(await erase(world, "ada"))
    assert (len(found), found[0]) == (TABLES_MAX, (f"{OWN}, {SEVERAL}", "MOVED"))


async def test_a_warehouse_without_a_report_counts_and_so_does_an_additional_endpoint(world):
    await connect(world, OTHER, "t#2")
    await connect(world, "s3://neighbour", "u")
    await synced(world, OWN, await erase(world, "ada"))
    (one,) = (await state_of(world, "ada")).warehouses
    assert (one.tenant, one.location) == ("t#2", OTHER)
    await world.admin("PauseDelivery", admin.PauseDeliveryRequest(destination="w", tenant="t"))
    assert named(await state_of(world, "ada")) == [(OTHER, "PAUSED")]


async def test_a_large_response_drops_texts_but_no_warehouse(world, monkeypatch):
    monkeypatch.setattr(remains, "TEXT_BYTES_MAX", 300)
    request = erasure_pb2.EraseRequest(tenant="t", keys=list("abcde"), validate_only=True)
    found = [one.warehouses[0] for one in (await world.admin("Erase", request)).erasures]
    assert found[0].explanation and not found[-1].explanation
    assert {one.reason for one in found} == {pb.REMAINS_REASON_NEXT_SYNC}


async def test_a_tenant_without_pending_erasures_is_erased_at_once_and_its_tables_are_named(world):
    await synced(world, OWN, await erase(world, "ada"))
    assert named(await erase(world, "", validate_only=True)) == [(OWN, "LEFT")]
    assert named(await erase(world, "")) == [(OWN, "LEFT")]
    assert await listed(world, with_tasks=True) == []

    await synced(world, OWN, token=9)  # comes late
    assert named(await state_of(world, "")) == [(OWN, "LEFT")]
    assert named(await erase(world, "bob")) == [(OWN, "LEFT_WITH_ERASED_USERS")]


async def test_an_erased_tenants_syncs_go_and_no_late_report_brings_them_back(world):
    def request(loaded):
        return RecordSyncRequest(
            destination="w",
            tenant="t",
            fencing_token=loaded,
            totals_id=1,
            totals={"loaded": loaded},
        )

    await world.admin("RecordSync", request(1))
    assert stored(world, rows.SYNCS)
    await erase(world, "")
    await world.admin("RecordSync", request(2))
    assert not stored(world, rows.SYNCS)


async def test_a_tenants_erasure_keeps_its_connection_for_a_last_sync(world):
    await erase(world, "ada")
    task = await begin_last_sync(world)
    for _ in range(2):
        await run_for(world, SILENCE_MS - 1000)
        await record(world, {"url": OWN}, **task)
    assert (await state_of(world, "")).state == erasure_pb2.ERASURE_STATE_ERASING

    await record(world, {"url": OWN, "is_caught_up": True}, is_done=True, **task)
    await run_for(world, 5)
    await run_for(world, 5)
    await rest(world)
    erasure = await state_of(world, "")
    assert (erasure.settings, named(erasure)) == (1, [(OWN, "LEFT")])


@pytest.mark.parametrize("report", [None, {"failure": "it is down"}, {"url": OWN}])
async def test_a_tenants_erasure_ends_although_its_last_sync_does_not(world, report):
    await erase(world, "ada")
    task, began = await begin_last_sync(world), world.now
    while (erasure := await state_of(world, "")).state == erasure_pb2.ERASURE_STATE_ERASING:
        assert world.now - began < LAST_SYNC_MS_MAX + SILENCE_MS
        if report:
            await record(world, report, **task)
        await run_for(world, 20_000)
    assert (erasure.settings, named(erasure)) == (1, [(OWN, "LEFT_WITH_ERASED_USERS")])
    assert (report or {}).get("failure", "") in erasure.warehouses[0].explanation
    assert await listed(world, with_tasks=True) == []


async def test_hosted_tables_wait_for_a_loader_after_their_tenant_is_erased(world):
    await connect(world, HOSTED)
    await synced(world, HOSTED)
    await connect(world, "dir://second")
    await synced(world, "dir://second")
    expected = [(OWN, "LEFT"), (HOSTED, "DELETING"), ("dir://second", "DELETING")]
    assert named(await erase(world, "", validate_only=True)) == expected
    assert named(await erase(world, "")) == expected

    # The folder that the tenant connects again is emptied by its next sync instead.
    await connect(world, "dir://second")
    assert [one.report.url for one in await listed(world, with_tasks=True)] == [HOSTED]
    await record(world, {"url": HOSTED, "failure": "read-only"}, task=pb.TABLES_TASK_DELETE)
    assert "read-only" in (await state_of(world, "")).warehouses[1].explanation
    await record(world, {"url": HOSTED}, task=pb.TABLES_TASK_DELETE, is_done=True)
    assert named(await state_of(world, "")) == [(OWN, "LEFT"), ("dir://second", "NEXT_SYNC")]


@pytest.mark.parametrize(("key", "tenant"), [("", "t"), ("", "t#2"), (SYNC_KEY, "t")])
async def test_a_suppression_drops_all_but_requests_for_syncs(world, key, tenant):
    """Only a sync can apply the erasure to tables that are connected again."""
    await synced(world, OWN, await erase(world, "ada"))
    await erase(world, key, suppress=True)
    await connect(world, OWN, tenant)
    await world.put("w", b"personal", b"", tenant=tenant, key=SYNC_KEY)
    await world.put("w", b"", tenant=tenant, key=key or "bob")
    await world.put("d", b"", tenant="t", key=SYNC_KEY)
    runs = await world.take(world.consumer(100, 1 << 20, "w", "d"))
    assert [(run.destination, run.key) for run in runs] == [("w", SYNC_KEY)]
    assert set(payloads(runs)) == {b""}


@pytest.mark.parametrize(
    ("message", "is_stored"),
    [
        ({"headers": {"traceparent": f"00-{1:032x}-{1:016x}-00"}}, True),
        ({"headers": {"email": "ada@example.com"}}, False),
        ({"id": "ada"}, False),
    ],
)
async def test_a_suppressed_tenants_request_may_have_only_a_trace(world, message, is_stored):
    await erase(world, "", suppress=True)
    await connect(world, OWN)
    call = world.ingest(ProduceRecord(destination="w", tenant="t", key=SYNC_KEY, message=message))
    await finish(world, call.done)
    assert len(await world.take(world.consumer(100, 1 << 20, "w"))) == is_stored


async def test_the_failed_sync_of_a_suppressed_tenant_is_reported(world):
    await erase(world, "", suppress=True)
    await connect(world, OWN)
    world.tick(60_000)
    await OBSTACLES["SYNCS_FAIL"](world)
    assert named(await state_of(world, "")) == [(OWN, "SYNCS_FAIL")]


async def test_requests_for_syncs_are_dropped_while_their_tenant_is_being_erased(world):
    await erase(world, "ada")
    await begin_last_sync(world)
    await world.put("w", b"", key=SYNC_KEY)
    assert await world.take(world.consumer(100, 1 << 20, "w")) == []


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"destination": "d"}, "destination"),
        ({"report": {}}, "report.url"),
        ({"report": {"url": "x" * 10_000}}, "report"),
        ({"report": {"erased_until_unix_ms": 1 << 60}}, "report.erased_until_unix_ms"),
        ({"report": {"erased_until_number": 1 << 63}}, "report.erased_until_number"),
        ({"task_number": 1 << 63}, "task_number"),
        ({"task": 9}, "task"),
        ({"task": pb.TABLES_TASK_DELETE}, "report.failure"),
    ],
)
async def test_a_bad_report_names_its_field(world, fields, field):
    request = {"destination": "w", "tenant": "t", "report": {"url": OWN}} | fields
    with pytest.raises(Refused, match=field):
        await world.admin("RecordTables", pb.RecordTablesRequest(**request))
