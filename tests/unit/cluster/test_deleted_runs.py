"""Checks that runs of deleted rows are compacted when reads meet them, and not before."""

from contextlib import closing

import pytest
from spillway.cluster import state_store
from spillway.cluster.deleted_runs import limited_read, short_key_in, stopped_at_run
from spillway.cluster.state_store import StateStore

LIVE = [(b"p", b"1"), (b"r", b"2")]


@pytest.fixture(params=["in the write buffer", "in a file"])
def store(request, tmp_path, monkeypatch):
    monkeypatch.setattr(state_store, "SLOW_STEP_SECONDS", -1)
    with closing(StateStore(tmp_path)) as store:
        rows, keys = store.group(1), [b"q%d" % n for n in range(10_000)]
        rows.commit(1, 1, LIVE + [(key, b"") for key in keys], [], [])
        store.rest()
        rows.commit(2, 1, [], keys, [])
        if request.param == "in a file":
            store.db.flush(True)
        yield store


def has_run(store):
    read = limited_read(b"S")
    rows = store.db.iter(read)
    rows.seek(store.group(1).prefix + b"q")
    return stopped_at_run(rows)


@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda rows: list(rows.scan(b"q", b"r")), []),
        (lambda rows: list(rows.scan(b"a", b"z")), LIVE),
        (lambda rows: rows.scan_back(b"a", b"z", 9), LIVE[::-1]),
        (lambda rows: rows.having([b"q", b"r"]), [b"r"]),
        (lambda rows: rows.first_rows(b"a", b"z", 9, 99), None),
    ],
)
async def test_a_run_goes_once_a_read_has_met_it(store, read, expected):
    assert read(store.group(1)) == expected
    assert await store.compact_deleted_run()
    assert not has_run(store)
    assert list(store.group(1).scan(b"a", b"z")) == LIVE
    assert not await store.compact_deleted_run()


async def test_a_run_that_nobody_reads_causes_no_compaction(store):
    assert list(store.group(1).scan(b"r", b"z")) == LIVE[1:]
    assert not await store.compact_deleted_run()
    assert not store.db.property_int_value("rocksdb.compaction-pending")
    assert has_run(store)


async def test_a_live_row_that_ends_a_run_survives_its_compaction(store):
    rows = store.group(1)
    assert short_key_in((b"q", b"r")) == b"r"
    assert list(rows.scan(b"q", b"r")) == []
    assert await store.compact_deleted_run()
    assert rows.get(b"r") == b"2"


def test_the_key_that_a_compaction_writes_names_no_user():
    assert short_key_in((b"m/acme/ada@example.com", b"m/acme/bob@example.com")) == b"m/acme/b"


async def test_many_deletions_leave_the_write_buffer_although_the_store_never_rests(tmp_path):
    with closing(StateStore(tmp_path)) as store:
        rows = store.group(1)
        rows.commit(1, 1, [], [b"q%d" % n for n in range(40_000)], [])
        await store.sync()
        assert store._buffered_rows() > 40_000
        rows.commit(2, 1, [(b"x", b"1")], [b"y"], [])
        await store.sync()
        assert store._buffered_rows() == 0
