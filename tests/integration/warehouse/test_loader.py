"""Tests the loader with a real node that seals secrets, an archiver, and real warehouses."""

import asyncio
import json
import shutil
import socket
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from types import SimpleNamespace

import psycopg
import pytest
from spillway.archive.archiver import Archiver
from spillway.archive.events import line_of, time_text
from spillway.archive.objects import HOUR_MS, Archive
from spillway.cli.commands.check.waiting_warehouses import waiting_warehouses
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    Record,
    RemainsReason,
    Route,
    RouteTarget,
    Tenant,
    UnmappedCount,
)
from spillway.contract.http.seal_keys import new_key
from spillway.contract.trial import TEST_HEADER, new_test_key
from spillway.contract.warehouses import NOTE_DELAYED, NOTE_LOST, WAITS_FOR_ROUTE
from spillway.system.stores import open_store
from spillway.warehouse import metrics, sync, watermarks
from spillway.warehouse.loader import Loader, Settings
from spillway.warehouse.syncer import ERROR, FAILED
from spillway.warehouse.workers import Workers

from tests.integration.cluster_process import ClusterProcesses
from tests.unit.warehouse.calls import PAST_MS, archived, track
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("warehouse")
only_postgres = pytest.mark.parametrize("warehouse", ["postgres"], indirect=True)
# For what the loader does alike for all kinds. test_writers.py and tests/promises try each kind.
postgres_in_ci = pytest.mark.parametrize(
    "warehouse", ["postgres", pytest.param("parquet", marks=pytest.mark.long)], indirect=True
)
PRIVATE_KEY, PUBLIC_KEY = new_key()


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    nodes = ClusterProcesses(
        tmp_path_factory.mktemp("node"), 1, ["--shards", "4", "--seal-public-key", PUBLIC_KEY.text]
    )
    try:
        nodes.start()
        yield nodes.addresses[0]
    finally:
        nodes.end()


@pytest.fixture(scope="module")
def workers():
    """Is a pool that outlasts each test's loader, as starting a worker costs more than a test."""
    with closing(Workers()) as pool:
        yield SimpleNamespace(session=pool.session, close=lambda: None)


class Hub:
    """The warehouse's destination is named like its tenant."""

    def __init__(self, client, warehouse, directory):
        self.client, self.admin, self.warehouse = client, client.admin, warehouse
        self.name, self.source = warehouse.tenant, f"{warehouse.tenant}-archive"
        self.archive = Archive(open_store(str(directory / "archive")))
        (keys := directory / "keys").write_text(PRIVATE_KEY)
        self.loader = Loader(
            client, self.archive.store, Settings([self.name], 0.3, 2, warehouse.directory, keys)
        )

    async def connect(self, events=(), **values):
        endpoint = self.warehouse.endpoint
        endpoint = replace(endpoint, values={**endpoint.values, **values})
        await self.admin.update_tenants(
            self.name,
            [Tenant(self.name, endpoint, events=events)],
            remove=["events", "deleted", "http.values"],
        )

    async def send(self, call, key="ada", tenant=None, route=None, **options):
        async with self.client.producer() as producer:
            await producer.send_many(
                [
                    Record(
                        route or self.source,
                        json.dumps(call).encode(),
                        tenant or self.name,
                        key,
                        **options,
                    )
                ]
            )

    async def history(self, *numbers):
        events = [archived(number, track(number), tenant=self.name) for number in numbers]
        await self.archive.write(
            [(self.name, event.unix_ms, line_of(event, event.content)) for event in events]
        )

    async def now(self):
        """Returns the time, and moves the clocks of the shards past it. Those of idle shards would
        hold the watermark back for up to a second."""
        now = datetime.now(UTC)
        async with self.client.producer() as producer:
            await producer.send_many([Record("ticks", b"", key=str(n)) for n in range(32)])
        return now

    async def wait_until_archived(self):
        """Returns once a sync would see all events that were sent so far."""
        sent = await self.now()

        async def has_passed():
            found = await self.admin.watermarks(self.source, [self.name])
            return found[self.name].watermark_time > sent

        await until(has_passed)

    async def answered(self, test):
        answers = []

        async def found():
            answers[:] = [one.answer for one in await self.admin.attempts(self.name, self.name)]
            return any(map(test, answers))

        await until(found, lambda: str(answers))

    async def pause(self):
        """Returns once the last sync has ended."""
        await self.admin.pause(self.name)

        async def is_idle():
            return not (await self.admin.destination_stats(self.name)).leased

        await until(is_idle)

    async def loaded(self):
        """Returns the ids in `tracks` after two more syncs. The first may have old settings."""
        for _ in range(2):
            now = f"loaded up to {(await self.now()).isoformat()}"
            await self.answered(
                lambda answer, now=now: answer.startswith("loaded") and answer > now
            )
        return self.warehouse.ids()


@pytest.fixture
async def hub(address, warehouse, workers, tmp_path, monkeypatch):
    monkeypatch.setattr("spillway.warehouse.syncer.Workers", lambda: workers)
    monkeypatch.setattr(watermarks, "LINGER_SECONDS", 0)  # few tenants could share a call
    async with Client(address) as client:
        hub = Hub(client, warehouse, tmp_path)
        await hub.admin.create_destination(Destination(hub.source, DeliveryPolicy(ordered=False)))
        await hub.admin.create_destination(warehouse.destination)
        await hub.archive.claim(hub.source)
        archiver = Archiver(client, hub.source, hub.archive, every=0.1)
        running = asyncio.gather(archiver.run(), hub.loader.run())
        yield hub
        archiver.stop()
        hub.loader.stop()
        await running


@postgres_in_ci
async def test_chosen_events_consent_and_erasure_reach_the_tables(hub):
    await hub.connect(events=("Paid",))
    await hub.send(track(1))
    await hub.send(track(2) | {"integrations": {"All": False}}, "bob", delay=1)
    await hub.send(track(3, "Other"))
    await hub.send(track(4) | {"integrations": {"Warehouses": {"all": False}}})
    await hub.send(track(5), tenant="another")
    assert await hub.loaded() == ["m1", "m2"]
    await hub.admin.erase_users(hub.name, ["ada"])
    assert await hub.loaded() == ["m2"]
    await hub.send(track(6))
    await hub.connect(since="2020-01-01")
    assert await hub.loaded() == ["m2", "m6"]


@postgres_in_ci
async def test_tables_wait_for_their_route_and_lose_nothing(hub):
    production, development = routes = f"{hub.name}-production", f"{hub.name}-development"
    for route in routes:
        await hub.admin.create_route(Route(route, [RouteTarget(hub.source)]))
    for number, route in enumerate((development, production, production), 1):
        await hub.send(track(number), route=route)
    await hub.wait_until_archived()
    await hub.connect()
    await hub.answered(WAITS_FOR_ROUTE.__eq__)
    problems = (await hub.admin.explain(hub.name, hub.name)).problems
    assert any("warehouse_routes" in problem.remedy for problem in problems)
    (finding,) = await waiting_warehouses(hub.admin, hub.name.__eq__)
    assert f"nothing is loaded for {hub.name}" in finding.what

    await hub.admin.create_write_key(production, hub.name)
    assert await hub.loaded() == ["m2", "m3"]
    assert not await waiting_warehouses(hub.admin, hub.name.__eq__)

    # The choice is stored with the tables, so it outlasts a reload and another key.
    await hub.admin.create_write_key(development, hub.name)
    for number in 4, 5:
        await hub.send(track(number), route=development)
    await hub.connect(since="2020-01-01")
    assert await hub.loaded() == ["m2", "m3"]

    stored = await hub.admin.get_destination(hub.name)
    listed = replace(stored, http=replace(stored.http, warehouse_routes=routes))
    await hub.admin.update_destination(listed)
    await hub.connect(since="2020-01-02")
    assert await hub.loaded() == ["m1", "m2", "m3", "m4", "m5"]


@pytest.mark.parametrize("warehouse", ["postgres"], indirect=True)
async def test_disconnecting_deletes_only_the_connection_and_tells_of_erasures(hub, address):
    await hub.send(track(1))
    await hub.connect(events=("Paid",), since="2020-01-01")
    assert await hub.loaded() == ["m1"]
    await hub.pause()
    await hub.admin.erase_users(hub.name, ["ada"])
    command = [sys.executable, "-m", "spillway.cli.main", "tenant", "disconnect", hub.name]
    options = [hub.name, "--yes", "--output=json", f"--address={address}"]
    printed = await asyncio.to_thread(subprocess.check_output, command + options)
    assert json.loads(printed)["erasures_pending"]
    left = await hub.admin.get_tenant(hub.name, hub.name)
    assert not left.http.url and "password" not in left.http.values
    assert left.events == ("Paid",) and "since" in left.http.values

    await hub.admin.resume(hub.name)
    await hub.send(track(2), "bob")
    await hub.connect(since="2020-01-01")
    assert await hub.loaded() == ["m2"]


@postgres_in_ci
async def test_an_erasure_names_the_warehouse_until_its_rows_are_gone(hub):
    await hub.send(track(1))
    await hub.send(track(2), "bob")
    await hub.connect()
    assert await hub.loaded() == ["m1", "m2"]
    await hub.pause()
    (erasure,) = await hub.admin.erase_users(hub.name, ["ada"])
    (remains,) = erasure.warehouses
    assert (remains.destination, remains.reason) == (hub.name, RemainsReason.PAUSED)
    assert hub.warehouse.endpoint.url in remains.location

    await hub.admin.resume(hub.name)
    (erasure,) = await hub.admin.wait_for_warehouses(hub.name, ["ada"], timeout=60)
    assert erasure.warehouses == ()
    assert hub.warehouse.ids() == ["m2"]


async def test_erasing_a_tenant_applies_pending_erasures_and_deletes_only_hosted_tables(
    hub, address
):
    await hub.send(track(1, "Secret Plan"))
    await hub.send(track(2), "bob")
    await hub.send(track(3), "cy")
    await hub.connect()
    assert await hub.loaded() == ["m1", "m2", "m3"]
    await hub.pause()  # so that no ordinary sync applies the erasures
    await hub.admin.erase_users(hub.name, ["ada"])
    await hub.admin.erase_users(hub.name, ["cy"], wait=False)

    await hub.admin.erase_tenant(hub.name)
    assert await hub.admin.get_tenant(hub.name, hub.name) is None
    (erasure,) = await hub.admin.wait_for_warehouses(hub.name, timeout=60)
    if hub.warehouse.kind == "parquet":
        assert erasure.warehouses == ()
        assert list(hub.warehouse.directory.iterdir()) == []
    else:
        assert [one.reason for one in erasure.warehouses] == [RemainsReason.LEFT]
        assert hub.warehouse.ids() == ["m2"]
        command = [sys.executable, "-m", "spillway.cli.main", "forget-tables", hub.name, hub.name]
        options = ["--yes", "--output=json", f"--address={address}"]
        printed = await asyncio.to_thread(subprocess.check_output, command + options)
        (location,) = json.loads(printed)["locations"]
        assert location.endswith(f"schema {hub.name}")
        assert (await hub.admin.erasures(hub.name))[0].warehouses == ()


@pytest.mark.parametrize("warehouse", ["parquet"], indirect=True)
async def test_erasing_a_tenant_empties_copies_in_its_hosted_folder_and_keeps_other_files(hub):
    await hub.send(track(1))
    await hub.connect()
    assert await hub.loaded() == ["m1"]
    await hub.pause()  # Beside running syncs, the erasure can take half a minute.
    folder = hub.warehouse.directory / hub.name
    shutil.copytree(folder / "tracks", folder / "exports")
    (folder / "notes.txt").write_text("the operator's")

    await hub.admin.erase_tenant(hub.name)
    (erasure,) = await hub.admin.wait_for_warehouses(hub.name, timeout=60)
    assert erasure.warehouses == ()
    assert {path.name for path in folder.iterdir()} == {"exports", "notes.txt"}
    assert hub.warehouse.ids("exports") == []


@only_postgres
async def test_a_locked_table_is_named_and_is_no_failure_of_the_warehouse(hub):
    await hub.connect()
    await hub.answered(lambda answer: answer.startswith("loaded"))
    with psycopg.connect(hub.warehouse.server.dsn) as owner:
        owner.execute(f"lock table {hub.name}.tracks in share mode")
        await hub.send(track(1))
        await hub.answered(lambda answer: answer.startswith("the table tracks is busy"))
    assert await hub.loaded() == ["m1"] and not hub.loader.syncer.syncs[hub.name, FAILED]


@postgres_in_ci
async def test_a_reload_adds_what_an_earlier_plan_has_held(hub):
    plan = {"on_violation": "hold", "events": {"Paid": {"required": ["note"]}}}
    await hub.admin.set_plan(hub.name, json.dumps(plan))
    await hub.send(track(1) | {"note": "x", "userId": "ada"})
    await hub.send(track(2) | {"userId": "ada"})
    await hub.connect()
    assert await hub.loaded() == ["m1"]
    assert hub.warehouse.select("field, action", "_violations") == [("note", "hold")]
    assert [one.field for one in (await hub.admin.violations(hub.name)).violations] == ["note"]

    await hub.admin.delete_plan(hub.name)
    hub.warehouse.endpoint = replace(hub.warehouse.endpoint, hash_fields=("note", "userId"))
    await hub.connect(since="2020-01-01")
    assert await hub.loaded() == hub.warehouse.ids("paid") == ["m1", "m2"]
    assert len(hub.warehouse.ids("_rejects")) == 1
    assert len(set(hub.warehouse.select("user_id", "tracks"))) == 2


@postgres_in_ci
async def test_names_beyond_the_limit_on_tables_are_reported_until_a_reload(hub):
    async def set_limit(tables_max):
        destination = hub.warehouse.destination
        http = replace(destination.http, warehouse_tables_max=tables_max)
        await hub.admin.update_destination(replace(destination, http=http))

    async def missing():
        explained = await hub.admin.explain(hub.name, hub.name)
        return [one.what for one in explained.problems if "_unmapped" in one.what]

    await set_limit(2)
    plan = {"unplanned_events": "allow", "events": {"Planned": {}}}
    await hub.admin.set_plan(hub.name, json.dumps(plan))
    for number, name in enumerate(("First", "주문 완료", "Planned"), 1):
        await hub.send(track(number, name) | {"properties": {"page": "home", "total": 2}})
    await hub.connect()
    await hub.answered(lambda answer: "_unmapped: 2 of 주문_완료 (too_many_tables)" in answer)
    assert await hub.loaded() == ["m1", "m2", "m3"]
    assert hub.warehouse.ids("planned") == ["m3"]
    last = (await hub.admin.attempts(hub.name, hub.name))[0].sync
    assert (last.unmapped, last.layout) == ((), 2)
    assert last.unmapped_since_reload == (
        UnmappedCount("주문_완료", "", "too_many_tables", 2, in_column=False),
    )
    assert ["(2 of 주문_완료)" in what for what in await missing()] == [True]
    (family,) = (one for one in await metrics.collect(hub.loader) if one.metric is metrics.UNMAPPED)
    assert dict(family.samples)[hub.name, "too_many_tables"] == 2

    await set_limit(3)
    await hub.connect(since="2020-01-01")
    await hub.loaded()
    assert hub.warehouse.ids("주문_완료") == ["m2"]
    assert await missing() == []


@only_postgres
async def test_values_of_a_busy_table_are_reported_until_their_column_is_filled(hub):
    async def reasons():
        await hub.loaded()
        attempts = await hub.admin.attempts(hub.name, hub.name)
        last = next(one.sync for one in attempts if one.sync)
        return {(one.column, one.reason) for one in last.unmapped_since_reload}

    await hub.send(track(1, total=1))
    await hub.connect()
    assert await reasons() == set()
    with psycopg.connect(hub.warehouse.server.dsn) as reader:
        reader.execute(f"select from {hub.name}.paid")
        await hub.send(track(2, total="many", code="a"))
        assert await reasons() == {("total", "wrong_type"), ("code", "table_busy")}
    assert await reasons() == {("total", "wrong_type")}
    assert hub.warehouse.select("id, code", "paid") == [("m1", None), ("m2", "a")]


@only_postgres
async def test_a_sync_that_fails_after_a_commit_reports_its_violations(hub, monkeypatch):
    async def fail_after_loading(self, until_ms, run=sync.Sync.run):
        finished = await run(self, until_ms)
        if self.events:
            raise sync.WarehouseError("disconnected")
        return finished

    async def are_reported():  # A sync that runs out of time leaves an event to the next one.
        violations = (await hub.admin.violations(hub.name)).violations
        return {one.field: one.count for one in violations}.get("note") == 2

    monkeypatch.setattr(sync.Sync, "run", fail_after_loading)
    await hub.admin.set_plan(hub.name, json.dumps({"events": {"Paid": {"required": ["note"]}}}))
    await hub.history(1, 2)
    await hub.connect(since="2020-01-01")
    await hub.answered(lambda answer: answer == "disconnected")
    await until(are_reported)


@postgres_in_ci
async def test_history_is_loaded_in_steps_from_the_chosen_time(hub, monkeypatch):
    monkeypatch.setattr(sync, "COMMIT_EVENTS", 1)
    monkeypatch.setattr("spillway.warehouse.loader.SYNC_SECONDS", 0)
    await hub.history(*range(500), HOUR_MS)
    await hub.history(*range(400, 600))
    await hub.connect(since=time_text(PAST_MS + 300))
    assert len(await hub.loaded()) == 301
    await hub.connect()
    assert await hub.loaded() == sorted(f"m{n}" for n in (*range(600), HOUR_MS))


@only_postgres
async def test_wrong_settings_are_shown_and_lose_nothing(hub):
    await hub.connect(since="9999-12-31T23:59:59-12:00")
    await hub.answered(lambda answer: answer.startswith("since:"))
    await hub.send(track(1))
    await hub.connect(password="wrong")
    await hub.answered(lambda answer: "authentication" in answer)
    await hub.connect()
    await hub.admin.send_test_event(hub.name, hub.name)
    await hub.answered(lambda answer: answer == "connected")
    assert await hub.loaded() == ["m1"]


@only_postgres
async def test_a_producers_imitation_of_a_test_event_is_rejected(hub):
    await hub.connect()
    records = [
        Record(hub.name, b"{}", hub.name, key, {TEST_HEADER: "true"})
        for key in ("ada", new_test_key())
    ]
    async with hub.client.producer() as producer:
        await producer.send_many(records)

    async def all_rejected():
        return (await hub.admin.destination_stats(hub.name)).dead_letters == len(records)

    await until(all_rejected)


@only_postgres
async def test_a_damaged_object_stops_the_cursor_and_parks_nobody(hub):
    await hub.history(1)
    (path,) = await hub.archive.store.list("events")
    intact = await hub.archive.store.get(path)
    await hub.archive.store.put(path, intact[:-9])
    await hub.connect()
    await until(lambda: hub.loader.syncer.syncs[hub.name, ERROR] > 1)
    assert not (await hub.admin.destination_stats(hub.name)).parked_tenants
    await hub.archive.store.put(path, intact)
    assert await hub.loaded() == ["m1"]


@only_postgres
async def test_others_are_loaded_while_a_warehouse_hangs(hub):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.setblocking(False)
        url = f"postgresql://127.0.0.1:{silent.getsockname()[1]}/events"
        await hub.admin.update_tenants(
            hub.name, [Tenant("hangs", replace(hub.warehouse.endpoint, url=url))]
        )
        with (await asyncio.get_running_loop().sock_accept(silent))[0]:
            await hub.send(track(1))
            await hub.connect()
            assert await hub.loaded() == ["m1"]


@pytest.mark.parametrize("warehouse", ["parquet"], indirect=True)
async def test_the_program_loads_and_ends_on_a_signal(hub, address, tmp_path):
    hub.loader.stop()
    await hub.history(1)
    await hub.connect()
    command = [sys.executable, "-m", "spillway.cli.main", "load", hub.archive.store.url]
    command += ["--address", address, "--destination", hub.name, "--every", "1s"]
    command += ["--directory", hub.warehouse.directory, "--seal-keys", tmp_path / "keys"]
    with subprocess.Popen(command) as program:
        try:
            assert await hub.loaded() == ["m1"]
        finally:
            program.terminate()
    assert program.returncode == 0


@pytest.mark.parametrize("warehouse", ["parquet"], indirect=True)
async def test_a_delayed_event_holds_back_no_later_one(hub):
    await hub.send(track(1), delay=3600)
    await hub.send(track(2))
    await hub.connect()
    assert await hub.loaded() == ["m1", "m2"]


@pytest.mark.parametrize("warehouse", ["parquet"], indirect=True)
async def test_a_sync_and_explain_say_what_the_archive_lacks(hub):
    await hub.admin.pause(hub.source)
    await hub.send(track(1), delay=3600)
    await hub.connect()
    await hub.answered(lambda answer: NOTE_DELAYED in answer)
    await hub.admin.purge(hub.source, hub.name, whole_tenant=True)
    await hub.answered(lambda answer: NOTE_LOST in answer)
    assert NOTE_LOST in (await hub.admin.explain(hub.name, hub.name)).sentence
