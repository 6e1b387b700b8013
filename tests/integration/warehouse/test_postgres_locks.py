"""Tests that the loader's locks do not hold up the owner of a PostgreSQL warehouse."""

import subprocess
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime
from pathlib import Path

import pytest
from spillway.contract.hashing import digest_of
from spillway.warehouse.unmapped_counts import Count
from spillway.warehouse.writers.interface import Busy
from spillway.warehouse.writers.postgres import definitions, session, unfilled

from tests.integration.warehouse.owner import Owned, trigger
from tests.unit.warehouse.calls import identify, track

pytestmark = pytest.mark.xdist_group("warehouse")
BOB = {digest_of(b"acme", b"bob").hex(): datetime.now(UTC)}
READ_ALL = "select from paid, tracks, users, identifies"
TICK_SECONDS = 0.1


@pytest.fixture
def owned(postgres):
    with closing(Owned(postgres)) as owned:
        owned.load(track(1, total=1), identify("ada", plan="free"))
        yield owned


@pytest.fixture
def statements(monkeypatch):
    """Collects the SQL that the loader runs."""
    texts, run = [], session.Session.run
    monkeypatch.setattr(session.Session, "run", lambda *call: texts.append(call[1]) or run(*call))
    return texts


def await_loader(owned, condition, running):
    """Returns once a session of the loader is in some state, or its work has ended."""
    query = (
        "select from pg_stat_activity join pg_locks using (pid) "
        f"where usename = 'LOADER' and {condition}"
    )
    while not (owned.sql(query.replace("select", "select 1")) or running.done()):
        threading.Event().wait(0.01)


def test_a_column_that_a_reader_blocks_is_filled_later_and_nobody_queues(owned, statements):
    report = owned.session(READ_ALL)
    context = {"context": {"app": {"name": "shop"}}}
    response = owned.load(
        track(2, total=2, code="007", gift={"wrapped": True}) | context,
        track(3, "Left", why="price"),
        track(4, total="many", code="b"),
        identify("ada", age=30, city="Bonn"),
    )
    owned.load(track(5, code=5), identify("ada", age=31))
    assert owned.rows("paid", "total")["m5"] == (None, {"properties": {"code": 5}})
    assert owned.rows('"left"', "why") == {"m3": ("price", None)}
    assert Count("paid", "code", "table_busy", 2) in response.unmapped
    exclusive = [text for text in statements if "access exclusive" in text]
    assert exclusive and all("exclusive mode nowait" in text for text in exclusive)

    report.execute("commit")
    owned.load(identify("ada", city="Kiel"))
    assert owned.rows("paid", "code", "gift_wrapped", "context_app_name") == {
        "m1": (None, None, None, None),
        "m2": ("007", True, "shop", None),
        "m4": ("b", None, None, {"properties": {"total": "many"}}),
        "m5": ("5", None, None, None),
    }
    assert owned.rows("tracks", "context_app_name")["m2"] == ("shop", None)
    assert owned.rows("users", "age", "city", "plan") == {"ada": (31, "Kiel", "free", None)}
    assert not owned.sql("select id from _unfilled")


def test_the_list_of_unfilled_rows_is_bounded_and_erased(owned, monkeypatch):
    monkeypatch.setattr(unfilled, "ENTRIES_MAX", 4)
    report = owned.session(READ_ALL)
    owned.load(track(2, code="a"), key="bob")
    assert not owned.erase(BOB) and not owned.sql("select id from _unfilled")
    for numbers in (3, 4), (5, 6):
        owned.load(*(track(number, code="a") for number in numbers))
    beyond = owned.archive([track(7, code="a")])
    with pytest.raises(Busy, match="the table paid is busy"):
        owned.sync(beyond)
    report.execute("commit")
    owned.sync(beyond)
    assert owned.sql("select count(code), count(_unmapped) from paid") == [(5, 0)]


def test_the_loader_queues_behind_short_transactions_only_briefly(owned, statements, monkeypatch):
    names = [f"e{number}" for number in range(12)]
    owned.load(*(track(name, name) for name in names))
    owned.session(f"select from {', '.join(names)}")
    monkeypatch.setattr(definitions.Definitions, "_holders", lambda *_: set())
    owned.load(*(track(f"{name}b", name, code="a") for name in names))
    assert 1 <= sum("access exclusive mode;" in text for text in statements) <= 2


@pytest.mark.parametrize(
    ("holding", "table"),
    [("create index on paid (total)", "paid"), ("update users set plan = 'own'", "users")],
)
def test_a_sync_names_the_table_that_the_owner_has_locked(owned, monkeypatch, holding, table):
    monkeypatch.setattr(session, "FIRST_LOCK_MS", 10)
    owner, events = owned.session(holding), owned.archive([track(2), identify("ada", plan="pro")])
    with pytest.raises(Busy, match=f"the table {table} is busy"):
        owned.sync(events)
    owner.execute("commit")
    owned.sync(events)
    assert "m2" in owned.rows("paid") and owned.rows("users", "plan") == {"ada": ("pro", None)}


def test_the_loader_holds_no_table_while_it_waits_for_another(owned, monkeypatch):
    monkeypatch.setattr(session, "FIRST_LOCK_MS", 50_000)
    owner = owned.session("lock table paid")
    with ThreadPoolExecutor() as pool, closing(owner):
        loading = pool.submit(owned.load, track(2))
        await_loader(owned, "not granted", loading)
        owner.execute("lock table tracks nowait; commit")
    assert loading.result() and "m2" in owned.rows("paid")


@pytest.mark.parametrize("work", ["loading", "erasing"])
def test_the_loader_gives_way_even_in_the_middle_of_a_statement(owned, monkeypatch, work):
    monkeypatch.setattr(session, "FIRST_LOCK_MS", 50_000)
    owned.load(track(2), key="bob")
    owned.sql(trigger("paid", "perform pg_sleep(600)", "after insert or delete"))
    with ThreadPoolExecutor() as pool:
        running = pool.submit(
            *((owned.load, track(3)) if work == "loading" else (owned.erase, BOB))
        )
        await_loader(owned, "wait_event = 'PgSleep'", running)
        owned.sql("drop trigger own on paid")
    assert running.result() or work == "erasing"
    assert set(owned.rows("paid")) == ({"m1", "m2", "m3"} if work == "loading" else {"m1"})


def test_an_erasure_reports_a_locked_table_and_goes_on(owned, monkeypatch):
    monkeypatch.setattr(session, "FIRST_LOCK_MS", 10)
    owned.load(track(2), key="bob")
    with closing(owned.session("lock table paid")):
        (failure,) = owned.erase(BOB)
    assert "the table paid (it is busy)" in failure and list(owned.rows("tracks")) == ["m1"]


@pytest.mark.parametrize("column", ["_key_digest", "_accepted_at"])
def test_an_erasure_reports_rows_whose_column_the_owner_has_renamed(owned, column):
    owned.load(track(2), key="bob")
    owned.sql(f"alter table paid rename {column} to mine")
    owned.load(track(3), key="bob")
    (failure,) = owned.erase(BOB)
    assert "the table paid" in failure and set(owned.rows("paid")) == {"m1", "m2"}


def test_a_transaction_that_creates_tables_takes_few_locks(owned):
    owned.sql(
        "create table counts (locks bigint); grant insert on counts to LOADER;"
        "create function count_locks() returns event_trigger language plpgsql as $$ begin "
        "insert into LOADER.counts select count(*) from pg_locks where pid = pg_backend_pid();"
        "end $$;"
        "create event trigger counting on ddl_command_end when tag in ('CREATE INDEX') "
        "execute function count_locks()"
    )
    try:
        owned.load(*(track(number, f"e{number}") for number in range(2, 42)))
    finally:
        owned.sql("drop event trigger counting")
    ((tables, locks),) = owned.sql("select count(*), max(locks) from counts")
    assert tables == 40 and locks <= 64


# While each part of the events loads, the owner takes one step.
STEPS = [
    "report begins",
    "pg_dump",
    "create view orders as select id, step from paid; create table copy as table paid",
    "report ends",
    "create index on paid (url); create unique index on paid (code)",
    "alter table paid alter total type numeric(9,1); alter table tracks add own int",
    "alter table paid add check (total < 995) not valid;"
    "alter table users alter plan type varchar(9)",
    trigger("paid", "if new.id like '%77' then raise exception 'no'; end if", "before insert")
    + "; create function slow() returns trigger language plpgsql as "
    "$$ begin perform pg_sleep(600); return null; end $$",
    "drop trigger slow on tracks",
    "create index concurrently on tracks (event)",
]


def call_for(number, step):
    if number % 10 == 0:
        return identify(f"u{number % 3000}", plan=f"plan{step}", **{f"t{step}": number})
    url = (
        "".join(digest_of(b"", bytes([n])).hex() for n in range(200)) if number % 999 == 0 else "/"
    )
    code = "shared" if number % 1001 == 0 and step >= 5 else f"c{number}"
    properties = {"total": number % 1000 + 0.25, "code": code, f"p{step}": number, "step": step}
    call = track(f"-{number}", url=url if step >= 5 else "/", **properties)
    return call | {"context": {f"c{step}": "new"}}


def count_waits(watcher, loader, ended):
    """Counts for each statement of the owner at how many ticks the loader is blocking it. A tick
    takes longer when the machine is busy, as everything does, so load adds nothing to a count."""
    ticks = Counter()
    while not ended.wait(TICK_SECONDS):
        blocked = watcher.execute(
            "select pid, query_start, query from pg_stat_activity where usename <> %s and "
            "pg_blocking_pids(pid) && array(select pid from pg_stat_activity where usename = %s)",
            [loader, loader],
        )
        ticks.update(blocked.fetchall())
    return ticks


def refresh_dashboard(dashboard, ended):
    """Reads two tables in one transaction, in the opposite order to that of the loader's rows."""
    while not ended.wait(TICK_SECONDS):
        dashboard.execute("select from paid limit 1; select from tracks limit 1")


def sync_until_loaded(owned, events):
    while True:
        with suppress(Busy):
            cursor = owned.open().cursor
            return owned.sync([one for one in events if (one.unix_ms, 1, one.sequence) > cursor])


@pytest.mark.parametrize("count", [10_000, pytest.param(50_000, marks=pytest.mark.long)])
def test_the_owner_works_undisturbed_while_many_events_load(owned, count, monkeypatch):
    size = count // len(STEPS)
    # A part takes several statements. For 50,000 events, this is the real limit.
    monkeypatch.setattr(f"{session.__package__}.loading.STATEMENT_ROWS_MAX", size * 2 // 5)
    owned.load(track(2, total=1, code="first", url="/", step=0))
    report, ended = owned.session(), threading.Event()
    dump = max(Path("/usr/lib/postgresql").glob("*/bin/pg_dump"))
    with ThreadPoolExecutor() as pool:
        waits = pool.submit(count_waits, owned.session(), owned.name, ended)
        dashboard = pool.submit(refresh_dashboard, owned.session(), ended)
        try:
            for part, step in enumerate(STEPS):
                calls = (call_for(number, part) for number in range(part * size, (part + 1) * size))
                events, state = owned.archive(calls), "mode = 'RowExclusiveLock'"
                if step == "report begins":
                    report.execute(f"begin; {READ_ALL}")
                elif step.startswith("drop trigger slow"):
                    owned.sql("create trigger slow after insert on tracks execute function slow()")
                    state = "wait_event = 'PgSleep'"
                loading = pool.submit(sync_until_loaded, owned, events)
                await_loader(owned, f"{state} and relation = 'tracks'::regclass", loading)
                if step == "pg_dump":
                    command = [dump, "--schema", owned.name, "--dbname", owned.server.dsn]
                    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
                elif step == "report ends":
                    report.execute("commit")
                elif step != "report begins":
                    owned.sql(step)
                loading.result()
            sync_until_loaded(owned, [])
        finally:
            ended.set()
    dashboard.result()
    assert max(waits.result().values()) * TICK_SECONDS <= 2, waits.result().most_common(1)

    tracked = {f"m-{number}" for number in range(count) if number % 10} | {"m1", "m2"}
    loaded, rejected = set(owned.column("select id from paid")), set(owned.rejects())
    assert set(owned.column("select id from tracks")) == loaded | rejected == tracked
    assert rejected and not loaded & rejected and all(one.endswith("77") for one in rejected)
    assert owned.sql("select count(*) from identifies") == [(count // 10 + 1,)]
    # The columns that the report has kept out are filled, and no digit of a total is lost.
    filled = owned.sql("select count(p0), count(p1), count(context_c2) from paid")
    assert filled == [(size - size // 10,) * 3]
    assert not owned.sql(
        "select id from paid where step > 5 and "
        "(_unmapped::jsonb #> '{properties, total}')::numeric % 1 is distinct from 0.25"
    )
