"""Tests erasing and loading in warehouses that their owners have added to, or damaged."""

import importlib
import os
import re
import shutil
from contextlib import closing
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache
from pathlib import Path

import duckdb
import pytest
from spillway.contract.hashing import digest_of
from spillway.system.memory_files import memory_file
from spillway.warehouse.worker import Commit, Open
from spillway.warehouse.workers import TOO_MUCH_MEMORY, Workers
from spillway.warehouse.writers import key_index, parquet, parquet_erasing, user_tree
from spillway.warehouse.writers.files import READ_BYTES_MAX, Files
from spillway.warehouse.writers.interface import Progress, WarehouseError

from tests.unit.warehouse.calls import archived, batch_of, identify, track

pytestmark = pytest.mark.xdist_group("warehouse")
only_postgres = pytest.mark.parametrize("warehouse", ["postgres"], indirect=True)
only_parquet = pytest.mark.parametrize("warehouse", ["parquet"], indirect=True)
BOB = digest_of(b"acme", b"bob").hex()


def connect(warehouse):
    module = importlib.import_module(f"spillway.warehouse.writers.{warehouse.kind}")
    return closing(module.connect(warehouse.connection()))


def load(warehouse, *events, pending=None):
    with connect(warehouse) as writer:
        writer.pending = pending or {}
        writer.commit(batch_of(events, writer.tables), Progress("acme"))


def load_ada_and_bob(warehouse):
    load(warehouse, archived(1, track(1, total=1), "ada"))
    load(warehouse, archived(2, track(2, total=2), "bob"), archived(3, identify("bob"), "bob"))


def erase(warehouse, erasures=None):
    """Erases bob by default. Returns the failures in the loader's own tables, and in copies."""
    failures = []
    with connect(warehouse) as writer:
        for step in writer.erase, writer.erase_copies:
            after, writer.not_erased = "", []
            while after := step(erasures or {BOB: datetime.now(UTC)}, after):
                pass
            failures.append("; ".join(writer.not_erased))
    return failures


def test_a_user_who_returns_before_its_erasure_is_applied_keeps_only_its_new_traits(warehouse):
    old = archived(1, identify("bob", mail="old", plan="old"), "bob")
    load(warehouse, old)
    erasures = {BOB: datetime.fromisoformat(old.time)}
    load(warehouse, archived(2, identify("bob", plan="new"), "bob"), pending=erasures)
    assert erase(warehouse, erasures) == ["", ""]
    assert warehouse.select("id, mail, plan", "users") == [("bob", None, "new")]


@pytest.fixture
def sql(warehouse):
    """Runs statements as an analyst. The loader is no superuser here, and has loaded two users."""
    name, query = warehouse.tenant, warehouse.server.query
    query(f"create role {name} login password 'dummy'; create schema {name} authorization {name}")
    values = {**warehouse.endpoint.values, "user": name, "password": "dummy"}
    warehouse.endpoint = replace(warehouse.endpoint, values=values)
    load_ada_and_bob(warehouse)
    return lambda statements: query(f"set search_path = {name}; {statements}")


@only_postgres
def test_copies_of_tables_are_erased_or_reported_and_block_nothing(warehouse, sql):
    sql(
        'create table "a%s" as select * from paid;'
        "create table signed_up (like paid including all);"
        "create table totals as select total, _key_digest, _accepted_at from paid;"
        "create table others as select * from paid where total = 1;"
        f'grant select, delete on "a%s", totals to {warehouse.tenant};'
        f"grant select on others to {warehouse.tenant}"
    )
    own, copies = erase(warehouse)
    assert not own and re.findall(r"in the table (\S+)", copies) == ["signed_up"]
    assert warehouse.ids() == warehouse.ids("paid") == warehouse.ids('"a%s"') == ["m1"]
    assert warehouse.select("total", "totals") == [(1,)] and not warehouse.ids("users")
    load(warehouse, archived(4, track(4, "Signed Up", plan="pro")))
    assert warehouse.ids() == ["m1", "m4"]
    sql(f"grant select on signed_up to {warehouse.tenant}")
    assert erase(warehouse) == ["", ""]


@only_postgres
@pytest.mark.parametrize(
    ("statements", "word"),
    [
        ("create materialized view a as select * from paid", "materialized"),
        ("create table a as select _key_digest from paid", "_accepted_at"),
        ("create table a as table paid; alter table a enable row level security", "security"),
        (
            "create table a as table paid; create rule r as on delete to a do instead nothing",
            "rule",
        ),
        ("create table a as select 1 as _key_digest", "operator"),
    ],
)
def test_a_copy_that_keeps_erased_rows_is_reported(warehouse, sql, statements, word):
    sql(f"{statements}; create table z as table paid; grant all on a, z to {warehouse.tenant}")
    own, copies = erase(warehouse)
    assert not own and "the table a " in copies and word in copies
    assert warehouse.ids("z") == ["m1"]


@only_postgres
def test_a_foreign_key_keeps_an_erasure_only_from_its_own_table(warehouse, sql):
    sql("create table notes (id text references paid); insert into notes values ('m2')")
    assert "the table paid " in erase(warehouse)[0]
    assert warehouse.ids() == ["m1"] and not warehouse.ids("users")
    sql("drop table notes")
    assert erase(warehouse) == ["", ""] and warehouse.ids("paid") == ["m1"]


@only_postgres
def test_a_table_that_the_customer_has_rebuilt_is_still_loaded_and_erased(warehouse, sql):
    sql(
        "create table new as table paid; drop table paid; alter table new rename to paid;"
        f"alter table paid owner to {warehouse.tenant}"
    )
    load(warehouse, archived(4, track(4, gift=True)))
    assert erase(warehouse) == ["", ""] and warehouse.ids("paid") == ["m1", "m4"]


@pytest.fixture
def folder(warehouse):
    load_ada_and_bob(warehouse)
    return warehouse.directory / warehouse.tenant


def merge(folder, table, target, select="*", options=""):
    """Replaces the files of a table by one, as a customer would."""
    small = sorted(path for path in (folder / table).iterdir() if "columns" not in path.name)
    merged = folder.parent / "merged.parquet"
    files = f"read_parquet({list(map(str, small))}, union_by_name = true)"
    duckdb.sql(f"copy (select {select} from {files}) to '{merged}' (format parquet {options})")
    for path in small:
        path.unlink()
    (folder / target).parent.mkdir(parents=True, exist_ok=True)
    return merged.rename(folder / target)


def ids_in(path):
    return duckdb.sql("select id from read_parquet(?)", params=[str(path)]).fetchall()


@only_parquet
@pytest.mark.parametrize(
    "target",
    [
        "paid/merged.parquet",
        "paid/year=2030/Größe 1.parquet",
        "paid/part-0",
        "paid/0-columns.parquet",
        "paid/1700000000001-1700000000001-1.parquet",  # the first file, which had only ada
        "paid/1-2-3.parquet",
        "old/paid.parquet",
        "paid.parquet",
    ],
)
def test_merged_files_are_erased_wherever_they_are(warehouse, folder, target):
    assert erase(warehouse, {"0" * 32: datetime.now(UTC)}) == ["", ""]  # fills the index
    select = "* replace (_accepted_at::timestamp_ns as _accepted_at), [1] as own"
    duckdb.sql("set timezone = 'UTC'")
    merged = merge(folder, "paid", target, select, ", compression zstd")
    assert erase(warehouse) == ["", ""]
    assert duckdb.sql(f"select id, own from read_parquet('{merged}')").fetchall() == [("m1", [1])]


@only_parquet
def test_merged_calls_still_erase_their_users_and_leave_no_keys(warehouse, folder):
    load(warehouse, archived(4, identify("cy"), "cy"), archived(5, identify("cy"), "bob"))
    merge(folder, "identifies", "identifies/all.parquet")
    assert erase(warehouse) == ["", ""] and not warehouse.ids("users")
    assert not list(folder.glob("_keys/identifies.*"))


@only_parquet
@pytest.mark.parametrize("target", ["old/paid.parquet", None])
def test_files_that_were_moved_away_or_deleted_leave_no_keys(warehouse, folder, target):
    """A key file names the users of its file, so it must not outlast that."""
    merged = merge(folder, "paid", target or "deleted.parquet")
    if target is None:
        merged.unlink()
    assert list(folder.glob("_keys/paid.*"))
    assert erase(warehouse) == ["", ""]
    assert not list(folder.glob("_keys/paid.*"))
    assert list(folder.glob("_keys/tracks.*"))


@only_parquet
def test_users_of_merged_calls_are_erased_although_that_takes_many_steps(warehouse, monkeypatch):
    monkeypatch.setattr(user_tree, "LEAF_USERS_MAX", 1)
    monkeypatch.setattr(user_tree, "FLUSHES_PER_BATCH", 0)
    # Each row of `users` has the key of its first call, so only the merged calls link it to bob.
    load(warehouse, *(archived(n, identify(f"u{n}"), f"u{n}") for n in range(40)))
    load(warehouse, *(archived(40 + n, identify(f"u{n}", plan="pro"), "bob") for n in range(40)))
    merge(warehouse.directory / warehouse.tenant, "identifies", "identifies/all.parquet")
    monkeypatch.setattr(parquet, "STEP_SECONDS", -1)
    assert erase(warehouse) == ["", ""]
    assert not warehouse.ids("users")


@cache
def many_copies(count):
    """Returns a file of a few KB that has one text of 3 MiB many times."""
    path = f"/proc/self/fd/{(file := memory_file()).fileno()}"
    duckdb.sql(
        f"copy (select 'x' as id, repeat('x', 3 << 20) as _key_digest from range({count})) "
        f"to '{path}' (format parquet, compression zstd, use_tmp_file false, "
        "string_dictionary_page_size_limit 9000000, dictionary_size_limit 9)"
    )
    with file:
        return file.read()


@only_parquet
@pytest.mark.parametrize("name", ["a.parquet", "1-2-3.parquet"])
@pytest.mark.parametrize(
    ("kind", "word"),
    [("text", "damaged"), ("large", "64 MiB"), ("bomb", "memory"), ("no keys", "_key_digest")],
)
def test_a_file_that_cannot_be_searched_is_reported(warehouse, folder, name, kind, word):
    merged, bad = merge(folder, "paid", "paid/z.parquet"), folder / "paid" / name
    bad.write_bytes(many_copies(150) if kind == "bomb" else b"id,total\n")
    if kind == "large":
        os.truncate(bad, READ_BYTES_MAX + 1)
    if kind == "no keys":
        duckdb.sql(f"copy (select 'bob' as user_id) to '{bad}'")
    report = "".join(erase(warehouse))
    assert f"paid/{name}" in report and word in report
    assert ids_in(merged) == [("m1",)] and warehouse.ids() == ["m1"]
    bad.unlink()
    assert erase(warehouse) == ["", ""]


@only_parquet
def test_other_tenants_and_managed_tables_in_the_folder_are_not_changed(warehouse, folder):
    shutil.copytree(folder, folder.parent / "copy")
    (folder.parent / "copy").rename(folder / "development")
    shutil.copytree(folder / "paid", folder / "delta")
    (folder / "delta/_delta_log").mkdir()
    (folder / "delta/_delta_log/0.json").write_text("{}")
    (folder / "paid/_SUCCESS").touch()
    duckdb.sql(f"copy (select random() from range(200000)) to '{folder}/unrelated.parquet'")
    own, copies = erase(warehouse, {"": datetime.now(UTC)})
    assert not own and set(re.findall(r"in the file (\w+)", copies)) == {"delta"}
    assert not warehouse.ids("paid")
    assert len(ids_in(folder / "development/paid/*.parquet")) == 2
    assert len(ids_in(folder / "delta/*.parquet")) == 2


@only_parquet
def test_the_index_spares_reading_files_and_may_be_damaged(warehouse, monkeypatch):
    monkeypatch.setattr(key_index, "PART_BYTES", 200)
    monkeypatch.setattr(parquet_erasing, "LISTED_MAX", 5)
    monkeypatch.setattr(parquet_erasing, "GROUP_FILES", 2)
    warehouse.endpoint = replace(warehouse.endpoint, values={"file_mode": "immutable"})
    for number in range(12):
        load(
            warehouse, archived(number, {"type": "page", "messageId": f"{number:x}"}, f"u{number}")
        )
    folder, read, fetch = warehouse.directory / warehouse.tenant, [], Files.fetch
    monkeypatch.setattr(Files, "fetch", lambda *call: read.append(call[1]) or fetch(*call))

    def erase_user(number):
        read.clear()
        erasures = {digest_of(b"acme", f"u{number}".encode()).hex(): datetime.now(UTC)}
        assert erase(warehouse, erasures) == ["", ""]
        return len([path for path in read if path.startswith("_keys/")])

    assert (erase_user(0), erase_user(11), erase_user(5)) == (12, 1, 1)
    parts = sorted((folder / "_key_index/pages").iterdir())
    parts[0].write_bytes(b"damaged")
    parts[1].unlink()
    assert 1 < erase_user(1) < 9
    assert "".join(warehouse.ids("pages")) == "2346789a"


async def failure_and_peak(warehouse, *jobs):
    """Returns the error of a real worker, and the most memory that it has had, in MiB."""
    peak = 0
    with closing(Workers()) as workers, pytest.raises(WarehouseError) as raised:
        async with workers.session() as ask:
            try:
                for job in Open(warehouse.connection()), *jobs:
                    await ask(job)
            finally:
                if (process := ask.args[0].process).poll() is None:
                    status = Path(f"/proc/{process.pid}/status").read_text()
                    peak = int(re.search(r"VmHWM:\s+(\d+)", status)[1]) >> 10
    return str(raised.value), peak


@only_postgres
async def test_a_huge_progress_is_not_read(warehouse, sql):
    sql("update _progress set progress = '{\"tenant\":\"' || repeat('x', 100000000) || '\"}'")
    error, peak = await failure_and_peak(warehouse)
    assert "_progress is damaged" in error and peak < 100


@only_postgres
async def test_a_huge_error_is_the_tenants_failure(warehouse, sql):
    sql(
        "create function fail() returns trigger language plpgsql as "
        "$$ begin raise internal_error using message = repeat('x', 150000000); end $$;"
        "create trigger fail before insert on tracks execute function fail();"
        f"alter role {warehouse.tenant} set log_min_messages = panic"
    )
    _, peak = await failure_and_peak(warehouse, Commit([archived(4, track(4))], Progress("acme")))
    assert peak <= 450


@only_parquet
@pytest.mark.parametrize(
    ("path", "copies", "words"),
    [
        ("users/hash.parquet", 45, "users/hash.parquet: it has more data"),
        ("users/hash.parquet", 200, TOO_MUCH_MEMORY),
        ("users/hash.parquet", 0, "larger than 64 MiB"),
        ("_commits/000000000009.json", 0, "_commits"),
    ],
)
async def test_a_huge_file_is_the_tenants_failure(warehouse, folder, path, copies, words):
    (folder / path).write_bytes(many_copies(copies))
    if not copies:
        os.truncate(folder / path, 1 << 30)
    commit = Commit([archived(4, identify("cy"))], Progress("acme"))
    error, peak = await failure_and_peak(warehouse, commit)
    assert words in error and peak <= 450
