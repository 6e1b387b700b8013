"""Tests the Iceberg writer against SeaweedFS's REST catalog, and against moto as Glue."""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import sys
from contextlib import ExitStack, closing
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cache
from types import SimpleNamespace
from unittest.mock import patch
from uuid import UUID

import duckdb
import pytest
from aiohttp import test_utils, web
from msgspec.structs import replace
from spillway.archive.events import EPOCH, Event, time_text
from spillway.contract.hashing import digest_of
from spillway.warehouse.layout import LAYOUT
from spillway.warehouse.rows import Batch
from spillway.warehouse.worker import Commit, Erase, Open
from spillway.warehouse.workers import Workers
from spillway.warehouse.writers import iceberg, user_tree
from spillway.warehouse.writers.interface import Busy, Connection, Progress, WarehouseError

from bench.harness.children import Children, wait_listening
from tests.archive.seaweed import BUCKET, TABLE_BUCKET, WEED, Seaweed
from tests.integration.dispatcher.aws_server import REGION, aws_server, isolated
from tests.unit.warehouse.calls import cleaned_batch, repeated_ids, shows_mark
from tests.warehouse.parquet_folder import Folder, check_a_name_in_another_script

pytestmark = [
    pytest.mark.skipif(not WEED.exists(), reason="needs `make seaweedfs`"),
    pytest.mark.xdist_group("iceberg"),
]

# Its modules are named and not imported, so that collecting the tests does not load Arrow.
ICEBERG = iceberg.__name__
START_MS, DAY_MS = 1_900_000_000_000, 86_400_000
_numbers = itertools.count()


@pytest.fixture(scope="module")
def rest(tmp_path_factory):
    with Children() as children:
        with patch.dict(os.environ):
            server = children.start(Seaweed(tmp_path_factory.mktemp("weed"), iceberg=True))
            server.create_bucket()
            server.create_table_bucket()
        wait_listening(server, server.iceberg_port)
        values = {
            "prefix": TABLE_BUCKET,
            "signing_name": "s3",
            "endpoint": server.url,
            "access_key_id": "test",
            "secret_access_key": "secret",
        }
        yield Connection("iceberg", "http", "127.0.0.1", server.iceberg_port, "", "", values, True)


@pytest.fixture(scope="module")
def glue(rest, tmp_path_factory):
    """The files are in SeaweedFS, whose keys moto does not know."""
    with aws_server(tmp_path_factory.mktemp("moto"), checks=False) as aws:
        values = rest.values | {"glue_endpoint": aws.url, "warehouse": f"s3://{BUCKET}/glue"}
        yield Connection("iceberg", "glue", REGION, None, "", "", values, True)


class Lake:
    """Is one tenant's namespace."""

    def __init__(self, connection, stack):
        self.connection = replace(connection, schema=f"tenant{next(_numbers)}")
        self._stack = stack
        self.catalog = self.writer()._catalog

    def writer(self, **values):
        connection = replace(self.connection, values=self.connection.values | values)
        return self._stack.enter_context(closing(iceberg.connect(connection)))

    def table(self, name):
        return self.catalog.load_table((self.connection.schema, name))

    def rows(self, name):
        return sorted(self.table(name).scan().to_arrow().to_pylist(), key=lambda row: row["id"])

    def ids(self, name):
        return sorted(int(row["id"]) for row in self.rows(name))

    def column(self, name, column):
        return [row[column] for row in self.rows(name)]

    def type_of(self, name, column):
        return str(self.table(name).schema().find_field(column).field_type)

    def file_sizes(self, name):
        return sorted(task.file.record_count for task in self.table(name).scan().plan_files())

    def set_properties(self, name, properties):
        self.table(name).transaction().set_properties(properties).commit_transaction()


@pytest.fixture(scope="module")
def shared_sessions():
    """Makes one session of boto3 for each set of keys. pyiceberg makes two for each writer, only to
    sign its requests, and they cost as much as a commit."""
    import boto3

    return cache(boto3.Session)


@pytest.fixture
def lake(request, shared_sessions, tmp_path, monkeypatch):
    connection = request.getfixturevalue(catalog := getattr(request, "param", "rest"))
    if catalog == "rest":
        monkeypatch.setattr("boto3.Session", shared_sessions)
    with patch.dict(os.environ, isolated(tmp_path), clear=True), ExitStack() as stack:
        yield Lake(connection, stack)


def event(number, ms=0, user="bob", **fields):
    call = {"type": "track", "event": "Paid", "messageId": str(number), "userId": user} | fields
    return Event(time_text(START_MS + ms), 1, number, "acme", user, text=json.dumps(call))


def identify(number, user, ms=0, **traits):
    return event(number, ms, user, type="identify", traits=traits)


def progress_after(events):
    return Progress("acme", cursor=(events[-1].unix_ms, 1, events[-1].sequence))


def load(writer, *events):
    batch = Batch(writer.tables, datetime.now(UTC))
    for one in events:
        batch.add(one)
    writer.commit(batch, progress_after(events))


def erasure(user, ms=0):
    digest = user and digest_of(b"acme", user.encode()).hex()
    return {digest: EPOCH + timedelta(milliseconds=START_MS + ms)}


def erase(writer, erasures, after=""):
    while after := writer.erase(erasures, after):
        pass


class Killed(BaseException):
    """Ends a commit, and passes every handler of errors."""


def interrupted(writer, table, events):
    """Stops a commit just before the request that changes one table. Returns a function that sends
    this request, as a frozen writer does when it wakes."""
    send, held = writer._catalog.commit_table, []

    def hold(*request):
        if request[0].name()[-1] != table:
            return send(*request)
        held.extend(request)
        raise Killed

    with patch.object(writer._catalog, "commit_table", hold), pytest.raises(Killed):
        load(writer, *events)
    return lambda: send(*held)


def test_plain_parquet_takes_names_in_other_scripts_in_a_bucket(rest, tmp_path):
    """It is in this file only to share the S3 server."""
    folder = Folder(tmp_path)
    folder.connection = replace(rest, kind="parquet", scheme="s3", host=BUCKET, path="plain")
    check_a_name_in_another_script(folder)


# In CI, tests/promises has real workers load the REST catalog.
@pytest.mark.parametrize(
    "lake", [pytest.param("rest", marks=pytest.mark.long), "glue"], indirect=True
)
async def test_a_real_worker_loads_adds_columns_and_erases(lake, tmp_path):
    first = [
        event(1, properties={"total": 10}),
        event(2, user="eve"),
        event(3, type="unknown"),
        identify(4, "bob", plan="free", city="Oslo"),
        identify(5, "ann", plan="free"),
        identify(6, "eve"),
    ]
    second = [
        event(7, 1, properties={"total": 10.5, "gift": True, "due": "1900-01-01T00:00:00Z"}),
        identify(8, "bob", 1, plan="pro", age=30),
    ]
    with closing(Workers()) as workers:
        async with workers.session() as ask:
            assert (await ask(Open(lake.connection))).progress is None
            committed = (await ask(Commit(first, progress_after(first)))).progress
            assert committed.cursor == progress_after(first).cursor
        async with workers.session() as ask:
            assert (await ask(Open(lake.connection))).progress == committed
            await ask(Commit(second, progress_after(second)))
            after = ""
            while after := (await ask(Erase(erasure("eve"), after))).after:
                pass
    assert [(row["total"], row["gift"], row["due"]) for row in lake.rows("paid")] == [
        (10, None, None),
        (10.5, True, datetime(1900, 1, 1, tzinfo=UTC)),
    ]
    assert [(row["id"], row["plan"], row["city"], row["age"]) for row in lake.rows("users")] == [
        ("ann", "free", None, None),
        ("bob", "pro", "Oslo", 30),
    ]
    assert len(lake.rows("spillway__rejects")) == 1

    tracks = lake.table("tracks")
    for number, task in enumerate(tracks.scan().plan_files()):
        assert b"bob" not in task.file.lower_bounds.values()
        with tracks.io.new_input(task.file.file_path).open() as file:
            (tmp_path / f"{number}.parquet").write_bytes(file.read())
    with duckdb.connect() as reader:
        found = reader.sql(f"select id from '{tmp_path}/*.parquet' order by id").fetchall()
    assert found == [("1",), ("7",)]


def test_batches_may_end_elsewhere_in_the_same_millisecond_after_a_kill(lake):
    events = [event(number) for number in range(6)]
    interrupted(lake.writer(), "paid", events[:4])
    assert (lake.ids("tracks"), lake.ids("paid")) == ([0, 1, 2, 3], [])
    writer = lake.writer()
    assert writer.progress == Progress("acme", LAYOUT)
    load(writer, *events[:2])
    load(writer, *events[2:])
    assert lake.ids("tracks") == lake.ids("paid") == list(range(6))


def test_a_reload_adds_only_missing_rows_even_after_snapshots_have_expired(lake, monkeypatch):
    monkeypatch.setattr(f"{ICEBERG}.transactions.SNAPSHOTS_MAX", 2)
    events = [event(number, number * DAY_MS) for number in range(6)]
    writer = lake.writer()
    load(writer, events[2], events[4])
    for start in (0, 2, 4):
        load(writer, *events[start : start + 2])
    assert lake.ids("tracks") == list(range(6))
    assert len(lake.table("tracks").snapshots()) == 2


@pytest.mark.parametrize("lake", ["rest", "glue"], indirect=True)
def test_an_overtaken_writer_changes_nothing_even_if_the_table_allows_retries(lake):
    load(lake.writer(), event(0, event=None))
    lake.set_properties("tracks", {"commit.retry.num-retries": "4"})
    idle, frozen = lake.writer(), lake.writer()
    events = [event(number, number, event=None) for number in (1, 2)]
    change = frozen._change

    def change_late(*arguments):
        load(lake.writer(), *events)
        return change(*arguments)

    frozen._change = change_late
    for writer in frozen, idle:
        with pytest.raises(Busy):
            load(writer, events[0])
    assert lake.ids("tracks") == [0, 1, 2]
    assert lake.writer().progress == progress_after(events)


def test_a_writer_that_wakes_cannot_bring_back_an_erased_user(lake):
    from pyiceberg.exceptions import CommitFailedException

    wake = interrupted(lake.writer(), "paid", [identify(1, "bob"), event(2, user="eve")])
    load(lake.writer(), identify(1, "bob"))
    idle = lake.writer()
    erase(lake.writer(), erasure("eve"))
    with pytest.raises(CommitFailedException):
        wake()
    with pytest.raises(Busy):
        load(idle, event(3, user="eve", type="page"))
    assert lake.ids("tracks") == lake.ids("paid") == lake.ids("pages") == []


def test_a_commit_that_the_network_repeats_leaves_the_table_readable(lake):
    writer = lake.writer()
    send = writer._catalog.commit_table

    def repeat(*request):
        if request[0].name()[-1] == "tracks":
            send(*request)
        return send(*request)

    with patch.object(writer._catalog, "commit_table", repeat), pytest.raises(Busy):
        load(writer, event(1))
    load(lake.writer(), event(1))
    assert lake.ids("tracks") == [1]


def test_an_erasure_in_steps_survives_compaction_and_spares_later_events(lake, monkeypatch):
    monkeypatch.setattr(f"{ICEBERG}.writer.STEP_SECONDS", -1)
    writer = lake.writer()
    load(writer, *(event(n, n // 2 * DAY_MS, ("eve", "bob")[n % 2], event=None) for n in range(8)))
    after = writer.erase(erasure("eve", 2 * DAY_MS), "tracks/0")
    assert lake.ids("tracks") == list(range(1, 8))
    tracks = lake.table("tracks")
    tracks.overwrite(tracks.scan().to_arrow())
    writer = lake.writer()
    erase(writer, erasure("eve", 2 * DAY_MS), after)
    assert lake.ids("tracks") == [1, 3, 5, 6, 7]
    erase(writer, erasure("", DAY_MS) | erasure("bob"))
    assert lake.ids("tracks") == [5, 6, 7]


def test_a_retry_gets_no_row_and_another_call_with_its_id_is_kept(lake):
    events, writer = repeated_ids(), lake.writer()
    for batch in events[:4], events[4:], events[1:]:
        load(writer, *batch)
    assert [len(lake.rows(name)) for name in ("tracks", "paid", "left")] == [1, 1, 0]
    rejected = [row["payload"].encode() for row in lake.rows("spillway__rejects")]
    assert rejected == [events[2].content, events[6].content]
    assert [row["plan"] for row in lake.rows("users")] == ["pro"]


def test_deferred_changes_of_users_survive_a_kill_and_are_erased_by_any_key(lake, monkeypatch):
    monkeypatch.setattr(user_tree, "LEAF_USERS_MAX", 4)
    monkeypatch.setattr(user_tree, "FLUSHES_PER_BATCH", 0)
    writer = lake.writer()
    for turn in range(3):
        events = [identify(turn * 6 + n, str(n), turn, turn=turn) for n in range(6)]
        load(writer, replace(events[0], key=f"device{turn}"), *events[1:])
    assert {row["turn"] for row in lake.rows("users")} == {0}
    send = writer._catalog.commit_table

    def send_and_die(*request):
        response = send(*request)
        if request[0].name()[-1] == "users":
            raise Killed
        return response

    with patch.object(writer._catalog, "commit_table", send_and_die), pytest.raises(Killed):
        writer.merge_users()
    erase(lake.writer(), erasure("device1", 2))
    assert [(row["id"], row["turn"]) for row in lake.rows("users")] == [(n, 2) for n in "12345"]
    assert not lake.rows("spillway__user_changes")


def test_the_first_fraction_widens_a_column_unless_that_would_round_a_number(lake):
    long_number = (1 << 53) + 1
    first = {"weight": 10, "serial": long_number, "count": 1}
    load(lake.writer(), event(1, properties=first), identify(2, "ann", age=30))
    columns = lake.table("paid").schema().column_names
    second = {"weight": 0.25, "serial": 0.75, "count": 2}
    load(lake.writer(), event(3, 1, properties=second), identify(4, "bob", 1, age=0.5))

    assert [lake.type_of("paid", name) for name in first] == ["double", "long", "long"]
    assert lake.table("paid").schema().column_names == columns
    assert [[row[name] for name in (*first, "_unmapped")] for row in lake.rows("paid")] == [
        [10, long_number, 1, None],
        [0.25, 1, 2, '{"properties":{"serial":0.75}}'],
    ]
    assert lake.column("users", "age") == [30, 0.5]
    assert lake.writer().tables["paid"]["serial"] == "bigint"  # it is not tried again


def test_a_reload_fills_a_column_that_was_too_large_to_widen_and_is_replaced(lake, monkeypatch):
    from pyiceberg.types import DoubleType

    monkeypatch.setattr(f"{ICEBERG}.widening.BYTES_MAX", 1)
    whole, fraction = event(1, properties={"weight": 1}), event(2, 1, properties={"weight": 2.25})
    erased = event(3, 1, "eve", properties={"weight": 3.25})
    writer = lake.writer()
    load(writer, whole)
    load(writer, fraction, erased)
    erase(writer, erasure("eve", 1))
    assert lake.column("paid", "weight") == [1, 2]

    with lake.table("paid").update_schema() as schema:
        schema.rename_column("weight", "old_weight")
    lake.table("paid").update_schema().add_column("weight", DoubleType()).commit()
    load(lake.writer(), whole, fraction)
    found = [(row["old_weight"], row["weight"], row["_unmapped"]) for row in lake.rows("paid")]
    assert found == [(1, None, None), (2, 2.25, None)]


def test_the_owners_columns_are_filled_and_required_ones_stop_no_other_row(lake, monkeypatch):
    from pyiceberg import types

    monkeypatch.setattr(user_tree, "LEAF_USERS_MAX", 1)  # so that traits wait in a buffer
    monkeypatch.setattr(user_tree, "FLUSHES_PER_BATCH", 0)
    load(lake.writer(), event(1), identify(2, "ann"), identify(3, "bob"))
    naive = datetime.fromisoformat("2030-01-31T08:00")
    order = "6f1e0c1a-5b0e-4a53-9d0c-3f2b6a7c8d9e"
    columns = {  # the type, what is sent, and what is stored
        "items": (types.IntegerType(), "3", 3),
        "views": (types.LongType(), 2.0, 2),
        "weight": (types.FloatType(), 0.5, 0.5),
        "price": (types.DecimalType(10, 2), 9.99, Decimal("9.99")),
        "day": (types.DateType(), "2030-01-31", date(2030, 1, 31)),
        "due": (types.TimestampType(), "2030-01-31T09:00:00+01:00", naive),
        "order": (types.UUIDType(), order, UUID(order)),
    }
    for name in "paid", "users":
        with lake.table(name).update_schema(allow_incompatible_changes=True) as schema:
            for column, (kind, _, _) in columns.items():
                schema.add_column(column, kind)
            if name == "users":
                schema.add_column("team", types.StringType(), required=True)
            else:
                schema.update_column("user_id", required=True)
    sent = {column: value for column, (_, value, _) in columns.items()}
    anonymous = event(5, 1, userId=None, properties=sent)
    writer = lake.writer()
    load(writer, event(4, 1, properties=sent), anonymous, identify(6, "bob", 1, **sent))
    writer.merge_users()

    for name in "paid", "users":
        row = lake.rows(name)[-1]
        assert [row[column] for column in columns] == [one[2] for one in columns.values()]
    assert (lake.ids("paid"), lake.ids("tracks")) == ([1, 4], [1, 4, 5])
    assert lake.column("spillway__rejects", "payload") == [anonymous.text]


def test_names_in_other_scripts_get_their_own_tables_and_columns(lake):
    values = {"금액": 1, "цена": 2, "मूल्य": 3}
    for number in 1, 2:
        load(lake.writer(), event(number, number, event="회원가입", properties=values))
    rows = lake.rows("hoeweongaib__xo39al22ctpaz49b")
    assert [{name: row[name] for name in values} for row in rows] == [values, values]


def test_the_files_of_a_past_day_are_merged_and_reloads_and_erasures_find_their_rows(lake):
    events = [event(n, n // 3 * DAY_MS + n, ("bob", "eve")[n == 1], event=None) for n in range(5)]
    writer = lake.writer()
    for one in events[0], *events[2:]:
        load(writer, one)
    assert lake.file_sizes("tracks") == [1, 1, 2]
    summaries = [snapshot.summary for snapshot in lake.table("tracks").snapshots()]
    assert [one.operation.value for one in summaries if one["deleted-data-files"]] == ["replace"]

    load(writer, *events)
    load(writer, event(5, 2 * DAY_MS, event=None))
    assert lake.file_sizes("tracks") == [1, 2, 3]
    erase(writer, erasure("eve", 1))
    assert lake.ids("tracks") == [0, 2, 3, 4, 5]


def test_a_merge_goes_on_in_later_commits_and_passes_a_damaged_file(lake, monkeypatch):
    from spillway.warehouse.writers.iceberg import merging

    writer = lake.writer()
    with patch(f"{ICEBERG}.writer.merge_days", return_value={}):
        for number, day in enumerate((0, 0, 1, 1, 1, 1)):
            load(writer, event(number, day * DAY_MS + number, event=None))
    tracks = lake.table("tracks")
    damaged = min(task.file.file_path for task in tracks.scan().plan_files())
    tracks.io.new_output(damaged).create(overwrite=True).close()

    for expected in [1] * 6, [1, 1, 1, 1, 2], [1, 1, 2, 2]:
        clock = itertools.chain([0], itertools.repeat(2))  # the time ends once a step has begun
        monkeypatch.setattr(merging, "time", SimpleNamespace(monotonic=clock.__next__))
        tracks.properties.update(merging.merge_days(tracks, START_MS + 2 * DAY_MS, 1))
        assert lake.file_sizes("tracks") == expected


def test_of_many_tables_only_those_are_loaded_that_are_busy_or_needed(lake, monkeypatch):
    monkeypatch.setattr(f"{ICEBERG}.namespace.LOADED_MAX", 1)
    writer = lake.writer()
    load(
        writer,
        *(event(n, 0, "eve", event=name, properties={"a": 1}) for n, name in enumerate("xy")),
    )
    load(writer, event(2, 1))
    writer = lake.writer()
    assert writer._loaded.keys() & {"x", "y", "paid"} == {"paid"}
    load(writer, event(3, 2, event="x", properties={"a": 0.5}))
    assert lake.column("x", "a") == [1, 0.5]
    erase(writer, erasure("eve"))
    assert (lake.ids("x"), lake.ids("y")) == ([3], [])
    assert writer._loaded.keys() & {"x", "y", "paid"} == {"x"}


def test_tables_of_other_programs_are_left_alone(lake):
    schema = lake.table("spillway__progress").schema()
    lake.catalog.create_table((lake.connection.schema, "paid"), schema)
    assert lake.writer().tables == {"paid": {}}
    lake.catalog.create_table((lake.connection.schema, "tracks"), schema)
    with pytest.raises(WarehouseError, match="tracks"):
        lake.writer()


def test_copies_are_erased_last_and_a_table_that_fails_blocks_no_other(lake):
    load(lake.writer(), event(1), event(2, user="eve"), event(3, user="eve", event="Left"))
    rows = lake.table("paid").scan().to_arrow()
    copies = {"a_copy": rows, "b_broken": rows, "c_sums": rows.select(["_key_digest"])}
    for name, content in copies.items():
        lake.catalog.create_table((lake.connection.schema, name), content.schema).append(content)
    lake.set_properties("b_broken", {"write.py-location-provider.impl": "some.Class"})
    lake.set_properties("left", {"write.py-location-provider.impl": "some.Class"})

    writer = lake.writer()
    erase(writer, erasure("eve"))
    assert lake.ids("tracks") == lake.ids("paid") == [1] and lake.ids("a_copy") == [1, 2]
    after = ""
    while after := writer.erase_copies(erasure("eve"), after):
        pass
    assert lake.ids("a_copy") == [1]
    assert [sentence.split()[7] for sentence in writer.not_erased] == ["left", "b_broken", "c_sums"]
    load(writer, event(4, 1))
    with pytest.raises(WarehouseError, match="py-location-provider"):
        load(writer, event(5, 2, event="Left"))
    assert lake.ids("paid") == [1, 4]


def test_responses_and_manifests_have_limits(lake, monkeypatch):
    load(lake.writer(), event(1))
    monkeypatch.setattr(f"{ICEBERG}.storage.METADATA_BYTES_MAX", 100)
    with pytest.raises(WarehouseError, match="manifest"):
        load(lake.writer(), event(2))
    monkeypatch.setattr(f"{ICEBERG}.catalogs.RESPONSE_BYTES_MAX", 100)
    with pytest.raises(WarehouseError, match="response of the catalog"):
        lake.writer()


def test_a_catalog_chooses_no_class_and_no_local_file(lake, tmp_path, monkeypatch):
    from pyiceberg.catalog.rest import ConfigResponse

    (tmp_path / "named_by_catalog.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    named, elsewhere = "named_by_catalog.Class", f"{lake.catalog.uri}/elsewhere"
    steering = {"py-io-impl": named, "s3.retry-strategy-impl": named, "s3.endpoint": elsewhere}
    overrides = steering | {"uri": elsewhere, "auth": {"type": "custom", "impl": named}}
    config = ConfigResponse(defaults={}, overrides=overrides)
    lake.set_properties("spillway__progress", steering)
    with patch.object(ConfigResponse, "model_validate_json", return_value=config):
        load(lake.writer(), event(1))

    lake.set_properties("tracks", {"write.data.path": f"file://{tmp_path}/stolen"})
    with pytest.raises(WarehouseError, match="file:"):
        load(lake.writer(), event(2))
    lake.set_properties("tracks", {"write.py-location-provider.impl": named})
    with pytest.raises(WarehouseError, match="py-location-provider"):
        lake.writer()
    assert "named_by_catalog" not in sys.modules
    assert not (tmp_path / "stolen").exists()


def test_storage_takes_vended_keys_but_never_those_of_the_machine(lake):
    from spillway.warehouse.writers.iceberg.storage import Storage

    os.environ.update(AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY="secret")
    keyless = replace(lake.connection, values={"endpoint": lake.connection.values["endpoint"]})
    storage, location = Storage(keyless, REGION, None), f"s3://{BUCKET}/vended"
    with pytest.raises(WarehouseError, match="access_key_id"):
        storage.files({}).new_output(location)
    vended = storage.files({"s3.access-key-id": "test", "s3.secret-access-key": "secret"})
    vended.new_output(location).create().close()
    assert vended.new_input(location).exists()


def test_wrong_settings_are_errors_of_the_warehouse(lake):
    for name, value in ("endpoint", "s3"), ("region", "a/b"), ("token", "a\n"):
        with pytest.raises(WarehouseError, match=name):
            lake.writer(**{name: value})
    with pytest.raises(WarehouseError):
        load(lake.writer(secret_access_key="wrong"), event(1))
    with pytest.raises(WarehouseError, match="allow_private_addresses"):
        iceberg.connect(replace(lake.connection, allow_private_addresses=False))


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({}, None),
        ({"token": "fixed"}, "Bearer fixed"),
        ({"client_id": "me", "client_secret": "a:b"}, "Bearer for-a:b"),
    ],
)
async def test_a_catalog_gets_only_the_credentials_of_the_connection(values, expected, tmp_path):
    seen = set()

    async def respond(request):
        if request.path == "/api/v1/oauth/tokens":
            token = f"for-{(await request.post())['client_secret']}"
            return web.json_response({"access_token": token, "token_type": "bearer"})
        seen.add(request.headers.get("Authorization"))
        if request.path == "/api/v1/config":
            return web.json_response({"defaults": {}, "overrides": {"prefix": "chosen"}})
        error = {"message": request.path, "type": "Refused", "code": 401}
        return web.json_response({"error": error}, status=401)

    (tmp_path / ".netrc").write_text("default login machine password secret")
    async with test_utils.RawTestServer(respond) as server:
        connection = Connection(
            "iceberg", "http", server.host, server.port, "api", "a", values, True
        )
        with (
            patch.dict(os.environ, HOME=str(tmp_path)),
            pytest.raises(WarehouseError, match="/api/v1/chosen/"),
        ):
            await asyncio.to_thread(iceberg.connect, connection)
    assert seen == {expected}


def test_hidden_fields_are_in_no_table(lake):
    writer = lake.writer()
    writer.commit(cleaned_batch(writer.tables), Progress("acme", cursor=(START_MS, 1, 9)))
    tables = [lake.table(name) for *_, name in lake.catalog.list_tables(lake.connection.schema)]
    text = str([table.scan().to_arrow().to_pylist() for table in tables])
    assert "unplanned_field" in text and not shows_mark(text)
