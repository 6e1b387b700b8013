"""Tests the archiver, replays and scrubs against a real node. `python -m tests.archive` does that
with a million events and kills."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
import sys
import time
from contextlib import asynccontextmanager, suppress

import pytest
from spillway.archive import bookmark, erasures, merging
from spillway.archive.archiver import Archiver
from spillway.archive.events import Event, line_of, time_text
from spillway.archive.objects import Archive
from spillway.archive.replay import Replay
from spillway.archive.scrub import Report, scrub, verify
from spillway.client import (
    Client,
    DeliveryPolicy,
    Destination,
    InvalidArgument,
    OverBudget,
    Record,
    Retention,
    Route,
    RouteTarget,
    StallCause,
    Tenant,
)
from spillway.client.endpoints import HttpMapping, HttpTarget
from spillway.contract.limits import HEADERS_BYTES_MAX
from spillway.system.stores import StoreError, open_store

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.s3_server import SECRET, failing_s3
from tests.waiting import until

pytestmark = pytest.mark.xdist_group("archive")

LONG = 60.0
PAST_MS = 1_700_000_000_000


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    nodes = ClusterProcesses(tmp_path_factory.mktemp("archive"), 1, ["--shards", "4"])
    try:
        nodes.start()
        yield nodes.addresses[0]
    finally:
        nodes.end()


class Scene:
    """Has two destinations and a tenant, named after the test, and an archive in a directory."""

    def __init__(self, client, name, directory):
        self.client, self.admin = client, client.admin
        self.source, self.tool, self.tenant = f"{name}-archive", f"{name}-tool", name
        self.archive = Archive(open_store(str(directory)))

    async def apply(self, name, **policy):
        await self.admin.update_destination(
            Destination(name, DeliveryPolicy(**policy)), create=True
        )

    async def send(self, count, first=0):
        async with self.client.producer() as producer:
            await producer.send_many(
                [
                    Record(self.source, b"[%d]" % n, self.tenant, f"k{n % 3}")
                    for n in range(first, first + count)
                ]
            )

    async def history(self, count, tenants=None, content=lambda n: b"[%d]" % n):
        """Writes old events to the archive."""
        await self.archive.claim(self.source)
        tenants = tenants or [self.tenant]
        events = [
            Event(time_text(PAST_MS + n), 1, n + 2, tenants[n % len(tenants)], f"k{n % 3}")
            for n in range(count)
        ]
        await self.archive.write(
            [(one.tenant, PAST_MS + n, line_of(one, content(n))) for n, one in enumerate(events)]
        )

    @asynccontextmanager
    async def archiving(self, archive=None):
        archiver = Archiver(self.client, self.source, archive or self.archive, every=0.1)
        task = asyncio.create_task(archiver.run())
        try:
            yield archiver
        finally:
            archiver.stop()
            await task

    async def replay(self, mark=None, tenant=None, archive=None, **options):
        made = Replay(
            self.client,
            archive or self.archive,
            self.tool,
            tenant,
            None,
            mark or bookmark.new(0, int(time.time() * 1000) + 1),
            **options,
        )
        await made.check()
        return made

    async def queued(self, name=None):
        return (await self.admin.destination_stats(name or self.tool)).messages

    async def taken(self, count):
        """Consumes so many messages, and returns the numbers of each key."""
        got = {}
        async with self.client.consumer(self.tool) as consumer:
            for _ in range(count):
                message = await consumer.next_message(LONG)
                assert message.lane == "bulk"
                got.setdefault(message.key, []).append(json.loads(message.payload)[0])
                message.ack()
        return got


def by_key(count, without=()):
    return {f"k{key}": list(range(key, count, 3)) for key in range(3) if f"k{key}" not in without}


@pytest.fixture
async def scene(address, request, tmp_path, monkeypatch):
    monkeypatch.setattr(merging, "BATCH_EVENTS", 10)
    monkeypatch.setattr("spillway.archive.archiver.GATHER_SECONDS", 0.1)
    monkeypatch.setattr("spillway.archive.replay.CATCH_UP_SECONDS", (0.02, 0.1))
    async with Client(address) as client:
        made = Scene(client, request.node.name, tmp_path / "archive")
        await made.apply(made.source, ordered=False, backoff_base=0.01, backoff_cap=0.1)
        await made.apply(made.tool)
        yield made


@pytest.fixture
def command(address):
    """Runs `spillway replay`, and returns the exit code with what it printed."""

    async def run(*words):
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "spillway.cli.main", "replay", *words, "-a", address],
            capture_output=True,
            text=True,
            timeout=LONG,
        )
        return done.returncode, done.stdout + done.stderr

    return run


async def test_the_commands_archive_replay_and_scrub_on_s3(scene, s3, address):
    store = s3.new_bucket() + "/events"

    async def spillway(*words):
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-m", "spillway.cli.main", *words, "-a", address, "-o", "json"],
            capture_output=True,
            text=True,
            timeout=LONG,
        )
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout)

    await scene.send(30)
    command = [
        sys.executable,
        "-m",
        "spillway.cli.main",
        "archive",
        scene.source,
        store,
        "--every",
        "1s",
        "-a",
        address,
    ]
    with subprocess.Popen(command) as run:
        try:
            await until(lambda: open_store(store).list("events"))
            assert (
                await spillway(
                    "replay", scene.tool, "--whole-destination", "--from", store, "--yes"
                )
            )["messages"] == 30
        finally:
            run.send_signal(signal.SIGTERM)
    assert run.returncode == 0
    assert (await scene.queued(), await scene.taken(30)) == (30, by_key(30))

    await scene.admin.erase_users(scene.tenant, "k1")
    assert (await spillway("scrub", store))["events"] == 10
    await verify(Archive(open_store(store)), report := Report())
    assert (report.events, report.damaged) == (20, [])


async def test_stopping_writes_what_is_held(scene):
    archiver = Archiver(scene.client, scene.source, scene.archive, every=900)
    task = asyncio.create_task(archiver.run())
    await scene.send(5)
    await until(lambda: archiver._batch.messages == 5)
    archiver.stop()
    await task
    assert (archiver.events, scene.archive.objects_written, await scene.queued(scene.source)) == (
        5,
        1,
        0,
    )


async def test_payloads_that_grow_as_lines_fill_no_more_than_the_credit(scene, monkeypatch):
    monkeypatch.setattr("spillway.archive.archiver.CREDIT_BYTES", 60_000)
    monkeypatch.setattr("spillway.archive.archiver.FULL_BYTES", 30_000)
    write, sizes = scene.archive.write, []

    async def measured(lines):
        sizes.append(sum(len(one[2]) for one in lines))
        await write(lines)

    monkeypatch.setattr(scene.archive, "write", measured)
    async with scene.client.producer() as producer:
        await producer.send_many([Record(scene.source, bytes(1000), key=str(n)) for n in range(60)])
    async with scene.archiving() as archiver:
        await until(lambda: archiver.events == 60)
    assert sum(sizes) > 360_000 and max(sizes) < 67_000


async def test_a_store_that_refuses_parks_the_destination_with_its_reason_and_nothing_is_lost(
    scene, s3, monkeypatch
):
    good = scene.archive.store
    await scene.send(30)
    with failing_s3(403, "InvalidAccessKeyId") as endpoint:
        monkeypatch.setenv("AWS_ENDPOINT_URL", endpoint)
        scene.archive.store = open_store("s3://bucket/events")
        async with scene.archiving() as archiver:
            await until(lambda: archiver.failures >= 2)
            stats = await scene.admin.destination_stats(scene.source)
            assert (stats.messages, stats.retried_total) == (
                30,
                0,
            ) and archiver.failure == stats.last_failure.reason
            assert (
                "s3://bucket" in archiver.failure
                and "InvalidAccessKeyId" in archiver.failure
                and SECRET not in archiver.failure
            )
            scene.archive.store = good
            await until(lambda: archiver.events == 30 and not archiver.failure)
    await (await scene.replay()).run("replays/one")
    assert (await scene.queued(), await scene.taken(30)) == (30, by_key(30))


async def test_a_write_that_fails_after_it_took_effect_repeats_nothing_in_a_replay(
    scene, monkeypatch
):
    put, failures = scene.archive.store.put, iter(range(2))

    async def put_and_fail(path, data):
        await put(path, data)
        if path.startswith("events") and next(failures, None) is not None:
            raise StoreError("too slow")

    monkeypatch.setattr(scene.archive.store, "put", put_and_fail)
    await scene.apply(scene.source, backoff_base=0.01, run_messages_max=4)  # ordered works, too
    await scene.send(30)
    async with scene.archiving() as archiver:
        await until(lambda: archiver.failures == 2 and archiver.events)
        await (await scene.replay()).run("replays/one")  # waits for the rest
    await verify(scene.archive, report := Report())
    assert report.events > 30 and (await scene.queued(), await scene.taken(30)) == (30, by_key(30))


@pytest.mark.parametrize("killed", [True, False])
async def test_a_replay_keeps_little_queued_and_goes_on_where_it_was(scene, monkeypatch, killed):
    await scene.history(100)
    monkeypatch.setattr("spillway.archive.replay.SAVE_SECONDS", 3600)
    first = await scene.replay(queued_max=35)
    task = asyncio.create_task(first.run("replays/one"))
    await until(lambda: first.waiting and first.mark.queued == 30)
    assert await scene.queued() == 30 and scene.tool in first.waiting
    with monkeypatch.context() as patch, suppress(asyncio.CancelledError):
        if killed:  # so that its bookmark is behind
            patch.setattr(bookmark, "save", lambda *_: asyncio.sleep(0))
        task.cancel()
        await task
    mark = await bookmark.load(scene.archive, "replays/one")
    assert mark.exact != killed and mark.queued == (0 if killed else 30)

    monkeypatch.setattr("spillway.archive.replay.SAVE_SECONDS", 0.01)
    task = asyncio.create_task((await scene.replay(mark, queued_max=70)).run("replays/one"))

    async def saved():
        return (await bookmark.load(scene.archive, "replays/one")).queued >= 40

    await until(saved)
    assert await scene.taken(100) == by_key(100)
    await task
    assert (
        await scene.queued(),
        mark.queued,
        (await bookmark.load(scene.archive, "replays/one")).done,
    ) == (0, 100, True)


async def test_a_replay_warns_of_events_that_never_reached_the_archive(scene, caplog):
    await scene.history(1)
    await scene.send(1)
    async with scene.client.consumer(scene.source) as consumer:
        await (await consumer.next_message(LONG)).reject()
    await scene.replay()
    assert "may lack events" in caplog.text


async def test_a_paused_tenant_does_not_stop_the_replay_of_the_others(scene):
    await scene.history(90, ["paused", "paused", "fine"])
    await scene.admin.pause(scene.tool, "paused")
    task = asyncio.create_task((await scene.replay(queued_max=20)).run("replays/one"))
    assert await scene.taken(30) == {"k2": by_key(90)["k2"]}
    await task


async def test_a_full_budget_makes_a_replay_wait_and_a_refused_event_is_named(scene, caplog):
    await scene.apply(scene.tool, retention=Retention(bytes_max=200), message_bytes_max=100)
    await scene.history(20, content=lambda n: b"[%d%b]" % (n, b" " * 100 * (n == 19)))
    await scene.admin.pause(scene.tool)
    async with scene.client.producer() as producer:
        with pytest.raises(OverBudget):
            while True:
                await producer.send(scene.tool, b"[0]", tenant="filler")
    replay = await scene.replay()
    task = asyncio.create_task(replay.run("replays/one"))
    await until(lambda: "storage quota" in replay.waiting)
    await scene.admin.purge(scene.tool, "filler", whole_tenant=True)
    await scene.apply(scene.tool, message_bytes_max=100)
    await scene.admin.resume(scene.tool)
    await task
    assert (replay.mark.queued, replay.mark.refused, await scene.taken(19)) == (
        19,
        1,
        by_key(19),
    ) and "1-21" in caplog.text


async def test_an_erased_user_stays_away_when_the_cluster_has_forgotten(scene, cluster):
    await scene.history(30)
    await scene.admin.erase_users(scene.tenant, "k1")
    async with scene.archiving() as archiver:
        await until(lambda: archiver.erasures_copied)
    async with Client(cluster().addresses) as scene.client:
        scene.admin = scene.client.admin
        await scene.apply(scene.tool)
        replay = await scene.replay()
        await replay.run("replays/one")
        assert (replay.mark.erased, await scene.queued(), await scene.taken(20)) == (
            10,
            20,
            by_key(30, ["k1"]),
        )


@pytest.mark.parametrize("endpoints", [2, None])
@pytest.mark.parametrize("whole", [False, True])
async def test_an_erasure_covers_further_endpoints_only_if_the_source_has_them(
    scene, endpoints, whole
):
    await scene.apply(scene.source, tenant_endpoints_max=endpoints)
    await scene.history(3, [scene.tenant + "#2"])
    await scene.history(3, [scene.tenant + "#other"])
    await (
        scene.admin.erase_tenant(scene.tenant)
        if whole
        else scene.admin.erase_users(scene.tenant, "k1")
    )
    erased = (3 if whole else 1) if endpoints else 0
    await (replay := await scene.replay(tenant=scene.tenant + "#2")).count()
    await scrub(scene.admin, scene.archive, report := Report())
    assert (report.events, replay.mark.erased) == (erased, erased)


async def test_archivers_scrub_by_themselves_and_the_erasure_waits_for_that(scene, monkeypatch):
    async def is_listed():
        [erasure] = await scene.admin.erasures(scene.tenant, "k1")
        return scene.source in [archive.destination for archive in erasure.archives]

    async def is_scrubbed():
        return not await is_listed()

    monkeypatch.setattr("spillway.archive.archiver.ERASURES_SECONDS", 0.05)
    await scene.history(3)
    monkeypatch.setattr("spillway.archive.scrubber.PAUSE_SECONDS_MIN", 0)
    async with scene.archiving(), scene.archiving():
        await scene.admin.erase_users(scene.tenant, "k1")
        await until(is_listed)
        monkeypatch.setattr("spillway.archive.scrub.LATE_MS", 0)
        await until(is_scrubbed)
    await verify(scene.archive, report := Report())
    assert (report.objects, report.events) == (1, 2)


async def test_further_endpoints_are_scrubbed_once_it_is_known_that_they_are_such(scene):
    await scene.history(3, [scene.tenant + "#2"])
    await erasures.put(
        scene.archive,
        erasures.NEW,
        erasures.File("", [erasures.Entry(scene.tenant, "", PAST_MS + 9)]),
    )
    await scene.admin.delete_destination(scene.source)
    await scrub(scene.admin, scene.archive, report := Report())
    assert (report.events, report.doubtful) == (0, 3)
    await scene.apply(scene.source, tenant_endpoints_max=2)
    await scrub(scene.admin, scene.archive, report := Report())
    assert (report.events, report.doubtful) == (3, 0)
    assert [
        file.endpoints
        for path, file in (await erasures.read_stored(scene.archive)).items()
        if path.startswith(erasures.DONE)
    ] == [True]


async def test_a_replay_knows_of_an_erasure_that_the_stored_list_has_passed(scene):
    await scene.history(30)
    await scene.admin.erase_users(scene.tenant, "k1")
    _, cursor = await erasures.list_in_cluster(scene.admin, "")
    # As if it had still been running.
    await erasures.put(scene.archive, erasures.NEW, erasures.File(cursor, []))
    await (replay := await scene.replay()).count()
    assert (replay.mark.queued, replay.mark.erased) == (20, 10)


@pytest.mark.parametrize("whole", [False, True])
async def test_an_erasure_that_overtakes_a_batch_still_removes_it(scene, monkeypatch, whole):
    await scene.history(30)
    store, batches = Replay._store, iter(range(9))

    async def late(self, producer, batch):
        if next(batches) == 1:
            await (
                scene.admin.erase_tenant(scene.tenant)
                if whole
                else scene.admin.erase_users(scene.tenant, "k1")
            )
        return await store(self, producer, batch)

    monkeypatch.setattr(Replay, "_store", late)
    await (await scene.replay()).run("replays/one")

    async def erased():
        return (await scene.admin.erasures(scene.tenant, "k1"))[0].state.name == "ERASED"

    await until(erased)
    assert await scene.queued() == (0 if whole else 20)
    assert whole or await scene.taken(20) == by_key(30, ["k1"])


async def test_a_replay_gives_no_tool_the_events_of_tenants_that_did_not_choose_it(scene):
    await scene.history(3)
    await scene.admin.create_route(
        Route(scene.tenant + "-route", (RouteTarget(scene.tool, by_subscription=True),))
    )
    with pytest.raises(InvalidArgument, match="subscribe"):
        await scene.replay()
    with pytest.raises(InvalidArgument, match="not subscribed"):
        await scene.replay(tenant=scene.tenant)
    await scene.replay(tenant=scene.tenant, filtered=False)
    await scene.admin.subscribe(scene.tenant + "-route", scene.tenant, scene.tool)
    await scene.replay(tenant=scene.tenant)


def opting_out(n):
    return json.dumps({"type": "track", "n": n, "integrations": {"All": n % 2 == 0}}).encode()


async def test_a_replay_follows_patterns_and_the_consent_categories_of_each_tenant(scene):
    def content(n):
        preferences = {"C0002" if n % 4 < 2 else "Analytics": True}
        return json.dumps(
            {
                "type": "track",
                "event": "order.paid" if n < 8 else "user.new",
                "context": {"consent": {"categoryPreferences": preferences}},
            }
        ).encode()

    await scene.history(12, [scene.tenant, "other"], content)
    await scene.apply(scene.tool, consent_categories=("Analytics",))
    await scene.admin.patch_tenants(
        scene.tool, [Tenant(scene.tenant, consent_categories=("C0002",))]
    )
    await (replay := await scene.replay()).run("replays/all")
    assert (replay.mark.queued, replay.mark.opted_out, await scene.queued()) == (6, 6, 6)

    await scene.admin.create_route(
        Route(
            scene.tenant, (RouteTarget(scene.source), RouteTarget(scene.tool, by_subscription=True))
        )
    )
    await scene.admin.subscribe(scene.tenant, scene.tenant, scene.tool, events=["order.*"])
    await (dry := await scene.replay(tenant=scene.tenant)).count()
    assert (dry.mark.queued, dry.mark.opted_out, dry.mark.filtered) == (2, 2, 2)


async def test_a_replay_leaves_out_what_opts_out_or_is_filtered_and_marks_the_rest(scene):
    await scene.history(12, content=opting_out)
    await scene.apply(scene.tool, segment_all="obey")
    await scene.admin.create_route(
        Route(
            scene.tenant, (RouteTarget(scene.source), RouteTarget(scene.tool, by_subscription=True))
        )
    )
    await scene.admin.subscribe(scene.tenant, scene.tenant, scene.tool, filter="key != 'k0'")

    for options, counts in (({}, (4, 4, 4, 0)), ({"filtered": False}, (6, 6, 0, 0))):
        dry = await scene.replay(tenant=scene.tenant, **options)
        await dry.count()
        assert (dry.mark.queued, dry.mark.opted_out, dry.mark.filtered, dry.mark.erased) == counts
    replay = await scene.replay(tenant=scene.tenant)
    await replay.run("replays/one")
    assert (
        replay.mark.queued,
        replay.mark.opted_out,
        replay.mark.filtered,
        await scene.queued(),
    ) == (4, 4, 4, 4)
    async with scene.client.consumer(scene.tool) as consumer:
        got = {}
        for _ in range(4):
            message = await consumer.next_message(LONG)
            got[json.loads(message.payload)["n"]] = dict(message.headers)
            message.ack()
    assert got == {n: {"spillway-replay": "true"} for n in (2, 4, 8, 10)}


async def test_an_event_without_room_for_the_mark_does_not_stop_a_replay(scene):
    await scene.archive.claim(scene.source)
    events = [
        Event(time_text(PAST_MS), 1, n + 2, scene.tenant, "k", headers={"a": "x" * size})
        for n, size in enumerate((HEADERS_BYTES_MAX - 1, 1))
    ]
    await scene.archive.write([(scene.tenant, PAST_MS, line_of(one, b"[0]")) for one in events])
    replay = await scene.replay()
    await replay.run("replays/one")
    assert (replay.mark.queued, replay.mark.refused, await scene.queued()) == (1, 1, 1)


async def test_a_finished_replay_begins_anew_and_tells_of_a_filter(scene, command):
    words = scene.tool, scene.tenant, "--whole-tenant", "--from", scene.archive.store.url
    await scene.history(2)
    code, said = await command(*words, "--yes")
    assert code == 0 and "2 events queued" in said and "skip" not in said
    await scene.history(5)
    http = HttpTarget("https://crm.example/", mapping=HttpMapping(filter="false"))
    await scene.admin.update_destination(Destination(scene.tool, http=http))
    code, said = await command(*words, "--yes")
    assert (
        code == 0
        and "5 events queued" in said
        and "may still skip" in said
        and await scene.queued() == 7
    )


async def test_a_further_endpoint_gets_its_owners_events_by_its_own_filter(scene):
    endpoint = scene.tenant + "#2"
    await scene.history(18, [scene.tenant, "other"])
    await scene.apply(scene.tool, tenant_endpoints_max=2)
    await scene.admin.create_route(
        Route(
            scene.tenant, (RouteTarget(scene.source), RouteTarget(scene.tool, by_subscription=True))
        )
    )
    await scene.admin.subscribe(scene.tenant, scene.tenant, scene.tool, filter="false")
    await scene.admin.subscribe(scene.tenant, scene.tenant, scene.tool + "#2", filter="key != 'k0'")
    await scene.admin.erase_users(scene.tenant, "k1")
    await (replay := await scene.replay(tenant=endpoint)).run("replays/one")
    assert (replay.mark.queued, replay.mark.filtered, replay.mark.erased) == (3, 3, 3)
    assert [
        (one.tenant, one.key, one.messages) async for one in scene.admin.list_queues(scene.tool)
    ] == [(endpoint, "k2", 3)]
    with pytest.raises(InvalidArgument, match="tenant_endpoints_max"):
        await scene.replay(tenant=scene.tenant + "#3")


async def test_kept_messages_fill_a_further_endpoint_only_when_asked(scene, command):
    await scene.apply(scene.tool, tenant_endpoints_max=2, keep_delivered=600)
    await scene.admin.create_route(
        Route(scene.tenant, (RouteTarget(scene.tool, by_subscription=True),))
    )
    await scene.admin.subscribe(scene.tenant, "acme", scene.tool)
    async with scene.client.producer() as producer:
        await producer.send_many([Record(scene.tenant, b"[0]", "acme", str(n)) for n in range(8)])
    async with scene.client.consumer(scene.tool) as consumer:
        for _ in range(8):
            await (await consumer.next_message(LONG)).ack()
    code, said = await command(scene.tool, "acme#2", "--whole-tenant", "--yes")
    assert code == 1 and "--to-endpoint 2" in said
    await scene.admin.subscribe(
        scene.tenant, "acme", scene.tool + "#2", filter="tenant == 'acme' && key in ['2', '5']"
    )
    for flags, keys in (((), "25"), (("--no-filter",), "01234567")):
        code, said = await command(
            scene.tool, "acme", "--whole-tenant", "--to-endpoint", "2", "--yes", *flags
        )
        assert code == 0 and f"{len(keys)} messages queued" in said
        assert [(one.tenant, one.key) async for one in scene.admin.list_queues(scene.tool)] == [
            ("acme#2", key) for key in keys
        ]


@pytest.mark.parametrize("everybody", [False, True])
async def test_an_unarchived_event_holds_up_only_its_own_tenant(scene, everybody):
    await scene.send(9)
    async with scene.archiving() as archiver:
        await until(lambda: archiver.events == 9)
        await scene.admin.pause(scene.source, "late")
    async with scene.client.producer() as producer:
        await producer.send(scene.source, b"[1]", tenant="late", key="paused")
    replay = await scene.replay(tenant=None if everybody else scene.tenant)
    task = asyncio.create_task(replay.run("replays/one"))
    assert await scene.taken(9) == by_key(9)
    if everybody:
        await until(lambda: "'late' only up to" in replay.waiting)
        await scene.admin.resume(scene.source, "late")
        async with scene.archiving():
            assert await scene.taken(1) == {"paused": [1]}
    await task
    assert (replay.mark.queued, await scene.queued()) == (9 + everybody, 0)


async def test_a_delayed_event_holds_up_no_replay_and_keeps_its_delay(scene):
    async with scene.client.producer() as producer:
        await producer.send(scene.source, b"[0]", tenant=scene.tenant, key="delayed", delay=3600)
    await scene.send(9)
    async with scene.archiving() as archiver:
        await until(lambda: archiver.events == 10)
    await (await scene.replay()).run("replays/one")
    assert await scene.taken(9) == by_key(9)
    assert await scene.queued() == 1
    assert (await scene.admin.explain(scene.tool, scene.tenant)).cause is StallCause.DELAYED


async def test_a_full_budget_holds_up_only_its_own_tenant_which_catches_up_in_order_after_a_stop(
    scene,
):
    await scene.apply(scene.tool, tenant_retention=Retention(bytes_max=1000), dedup_window=1)
    await scene.history(
        90, ["full", "full", "fine"], lambda n: b"[%d%b]" % (n, b" " * 150 * (n % 3 < 2))
    )
    await scene.admin.pause(scene.tool, "full")
    first = await scene.replay()
    task = asyncio.create_task(first.run("replays/one"))
    assert await scene.taken(30) == {"k2": by_key(90)["k2"]}
    await until(lambda: "storage quota" in first.waiting and list(first.mark.behind) == ["full"])
    task.cancel()
    await asyncio.wait([task])

    mark = await bookmark.load(scene.archive, "replays/one")
    await (dry := await scene.replay(await bookmark.load(scene.archive, "replays/one"))).count()
    assert 30 < mark.queued < dry.mark.queued == 90
    await scene.admin.resume(scene.tool, "full")
    task = asyncio.create_task((await scene.replay(mark)).run("replays/one"))
    assert await scene.taken(60) == by_key(90, ["k2"])
    await task
    stats = await scene.admin.destination_stats(scene.tool)
    assert (mark.queued, mark.erased, mark.behind, stats.messages, stats.deduplicated_total) == (
        90,
        0,
        {},
        0,
        0,
    )


@pytest.mark.parametrize("whole", [False, True])
async def test_an_erasure_that_overtakes_a_batch_holds_if_the_replay_is_killed(
    scene, monkeypatch, whole
):
    await scene.history(9)
    store = Replay._store

    async def late_and_killed(self, producer, batch):
        await (
            scene.admin.erase_tenant(scene.tenant)
            if whole
            else scene.admin.erase_users(scene.tenant, "k1")
        )
        await store(self, producer, batch)
        raise InterruptedError

    monkeypatch.setattr(Replay, "_store", late_and_killed)
    with pytest.raises(InterruptedError):
        await (await scene.replay()).run("replays/one")
    assert sorted([one.key async for one in scene.admin.list_queues(scene.tool)]) == (
        [] if whole else ["k0", "k2"]
    )


async def test_what_a_user_sent_after_an_erasure_is_replayed(scene):
    await scene.admin.erase_users(scene.tenant, "k1")
    await scene.send(3)
    async with scene.archiving() as archiver:
        await until(lambda: archiver.events)
        await (await scene.replay()).run("replays/one")
    assert await scene.taken(3) == by_key(3)


async def test_archived_events_are_not_billed_as_deliveries(scene):
    await scene.send(3)
    async with scene.archiving() as archiver:
        await until(lambda: archiver.events == 3)
    assert await scene.queued(scene.source) == 0
    [used] = [one async for one in scene.admin.usage(scene.tenant, total=True)]
    assert [(period.events, period.deliveries) for period in used.periods] == [(3, 0)]
