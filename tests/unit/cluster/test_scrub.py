"""Tests that a scrub leaves no byte of deleted rows in any file of a store, and loses nothing
else."""

from __future__ import annotations

import asyncio
import random
import threading

import pytest
from spillway.cluster.raft.disk import RocksDisk
from spillway.cluster.state_store import BLOB_BYTES_MIN, StateStore

from tests.markers import files_with, marker

KEY, VALUE = marker("key"), marker("value")


def kinds(path):
    return {file.suffix or file.name.partition("-")[0] for file in files_with(path, KEY, VALUE)}


def rows(marked, count=200):
    """Every tenth value is kept in a file of its own. The marked keys are the last of their files,
    which the MANIFEST names."""
    rnd = random.Random(count)
    return [
        (
            b"z%b%d" % (KEY.encode(), i) if marked else b"other%d" % i,
            b"a" * 200
            + (VALUE.encode() if marked else b"")
            + rnd.randbytes(BLOB_BYTES_MIN if i % 10 == 0 else 20),
        )
        for i in range(count)
    ]


async def test_the_state_keeps_nothing_of_deleted_rows(tmp_path):
    store = StateStore(tmp_path)
    group = store.group(1)
    group.commit(1, 1, rows(True) + rows(False), [], [])
    await store.scrub()  # moves all into files
    group.commit(2, 1, rows(True, 20), [key for key, _ in rows(True)[20:100]], [])
    group.commit(3, 1, [], [], [(b"z", b"z\xff")])
    store.sync_now()
    assert kinds(tmp_path) >= {".sst", ".blob", ".log", "MANIFEST"}

    await store.scrub()
    store.close()
    assert kinds(tmp_path) == set()
    store = StateStore(tmp_path)
    assert list(store.group(1).scan(b"a", b"\xff")) == sorted(rows(False))
    store.close()


def test_the_log_keeps_nothing_of_deleted_rows(tmp_path):
    disk = RocksDisk(tmp_path / "log")
    batch = disk.batch()
    for key, value in rows(True) + rows(False):
        batch.put(key, value)
    disk.write(batch)
    disk.rest()
    assert ".sst" in kinds(tmp_path)  # which is compressed
    batch = disk.batch()
    batch.delete_range(b"z", b"z\xff")
    disk.write(batch)
    disk.sync()

    disk.scrub()
    assert list(disk.scan(b"a", b"\xff")) == sorted(rows(False))
    disk.close()
    assert kinds(tmp_path) == set()


async def test_commits_are_synced_until_rocksdb_has_begun_its_new_log(tmp_path, monkeypatch):
    """Otherwise a power cut could take a commit and keep a later one."""
    store, syncs = StateStore(tmp_path), []
    group, compact, flush = store.group(1), store._run_compaction, store._flush_wal
    reached, go_on = threading.Semaphore(0), threading.Semaphore(0)

    def slowly(keys):
        for step in (lambda: compact(keys), lambda: None):
            reached.release()
            go_on.acquire()
            step()

    monkeypatch.setattr(store, "_run_compaction", slowly)
    monkeypatch.setattr(store, "_flush_wal", lambda: (syncs.append(1), flush()))
    scrub = asyncio.create_task(store.scrub())
    counted = []
    for index in (1, 2):
        await asyncio.to_thread(reached.acquire)
        syncs.clear()
        for _ in range(3):
            group.commit(index, 1, rows(False, 5), [b"none"], [(b"x", b"y")])
        counted.append(len(syncs))
        go_on.release()
    await scrub
    store.close()
    assert counted == [3, 0]


@pytest.mark.parametrize("when", ["before a commit", "during a commit", "before a rest"])
async def test_the_new_log_is_noticed_whenever_it_begins(tmp_path, monkeypatch, when):
    """Otherwise every commit would block the loop with a sync until the compaction ends."""
    store, syncs = StateStore(tmp_path), []
    group, flush = store.group(1), store._flush_wal
    reached, go_on = threading.Event(), threading.Event()
    monkeypatch.setattr(store, "_run_compaction", lambda keys: (reached.set(), go_on.wait()))
    scrub = asyncio.create_task(store.scrub())
    await asyncio.to_thread(reached.wait)
    if when == "during a commit":
        monkeypatch.setattr(store, "_flush_wal", lambda: (flush(), store.db.flush(False)))
        group.commit(1, 1, rows(False, 5), [], [])
    else:
        store.db.flush(False)
    if when == "before a rest":
        store.rest()

    monkeypatch.setattr(store, "_flush_wal", lambda: (syncs.append(1), flush()))
    group.commit(2, 1, rows(False, 5), [], [])
    counted = len(syncs)
    go_on.set()
    await scrub
    store.close()
    assert counted == 0


async def test_a_store_is_written_and_closed_during_a_scrub(tmp_path):
    store = StateStore(tmp_path)
    group = store.group(1)
    group.commit(1, 1, rows(False, 10_000), [], [])
    scrub = asyncio.create_task(store.scrub())
    index = 1
    while not scrub.done() and (index < 3 or not store._compaction._running.locked()):
        index += 1
        group.commit(index, 1, [(b"count", b"%d" % index)], [], [])
        await asyncio.sleep(0)
    scrub.cancel()
    store.sync_now()
    store.close()

    store = StateStore(tmp_path)
    assert (
        store.group(1).get(b"count") == b"%d" % index
        and len(list(store.group(1).scan(b"o", b"p"))) == 10_000
    )
    store.close()
