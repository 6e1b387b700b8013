"""Checks that runs of deleted rows are compacted when reads meet them, and not before."""

from contextlib import closing

import pytest
from spillway.cluster import state_store
from spillway.cluster.deleted_runs import SKIPS_MAX, limited_read, stopped_at_run
from spillway.cluster.state_store import StateStore

LIVE = [(b"p", b"1"), (b"r", b"2")]


@pytest.fixture(params=["in the write buffer", "in a file"])
def store(request, tmp_path, monkeypatch):
    monkeypatch.setattr(state_store, "SLOW_STEP_SECONDS", -1)
    with closing(StateStore(tmp_path)) as store:
        rows, keys = store.group(1), [b"q%d" % n for n in range(2 * SKIPS_MAX)]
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


async def test_a_row_that_was_written_into_a_run_survives_its_compaction(store):
    rows = store.group(1)
    assert list(rows.scan(b"q", b"r")) == []
    rows.commit(3, 1, [(b"q\0", b"new")], [], [])
    assert await store.compact_deleted_run()
    assert list(rows.scan(b"q", b"r")) == [(b"q\0", b"new")]
