"""Tests what both databases of a node have in common: the same options at every start, and errors
that name their cause."""

from __future__ import annotations

import re
import resource
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any

import pytest
from spillway.cluster import state_store
from spillway.cluster.errors import StoreRefused
from spillway.cluster.raft.disk import RocksDisk
from spillway.cluster.rocks import open_files_max
from spillway.cluster.state_store import StateStore

from tests.golden import golden

STORES = pytest.mark.parametrize("store", [StateStore, RocksDisk])


def options(path: Path) -> dict[str, str]:
    """Returns the options that RocksDB has stored."""
    text = (path / "LOG").read_text(errors="replace")
    wanted = (
        "Options.write_buffer_size",
        "filter_policy",
        "capacity",
        "index_type",
        "Options.max_total_wal_size",
    )
    return {name: re.findall(rf"{name} *: *(\w+)", text)[-1] for name in wanted}


@STORES
def test_options_are_those_of_the_first_start(store: Callable[[Path], Any], tmp_path: Path) -> None:
    """Without care RocksDB would take the options from its file, without filters and with half the
    cache."""
    found = []
    for _ in range(3):
        store(tmp_path / "db").close()
        found.append(options(tmp_path / "db"))
    assert found[0] == found[1] == found[2]
    if store is StateStore:
        assert found[2]["filter_policy"] == "bloomfilter"
        assert found[2]["capacity"] == str(state_store.BLOCK_CACHE_BYTES_MAX)


def test_the_cache_grows_with_the_files_up_to_its_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the filters of a day's dedup ids would be read again for each new id."""
    monkeypatch.setattr(state_store, "BLOCK_CACHE_BYTES", 64 << 10)
    monkeypatch.setattr(state_store, "BLOCK_CACHE_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(state_store, "_CACHE_PART", 1)
    rows = [(b"%08d" % i, Random(i).randbytes(1000)) for i in range(4000)]
    with closing(StateStore(tmp_path)) as store:
        store.group(1).commit(1, 1, rows, [], [])
        store.db.flush(True)
        store.rest()
        assert list(store.group(1).scan(b"0", b"1")) == rows
        assert 512 << 10 < store._cache.get_usage() < 2 << 20


def test_few_files_are_shared_with_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    """A store takes a quarter of the files that the process may open, and a smaller part of
    many."""
    few = ((64, 16), (1024, 256), (4096, 512))
    for limit, taken in (*few, (16384, 1024), (65536, 4096), (resource.RLIM_INFINITY, 4096)):
        monkeypatch.setattr("resource.getrlimit", lambda _, limit=limit: (limit, limit))
        assert open_files_max() == taken


@STORES
def test_in_use_is_not_damaged(store: Callable[[Path], Any], tmp_path: Path) -> None:
    """A store that is in use is not called damaged, and a damaged one is not called in use."""
    first = store(tmp_path / "db")
    with pytest.raises(StoreRefused, match="is in use", check=golden):
        store(tmp_path / "db")
    first.close()
    (manifest,) = (tmp_path / "db").glob("MANIFEST*")
    manifest.write_bytes(manifest.read_bytes()[:-20] + bytes(20))
    with pytest.raises(StoreRefused, match=r"is damaged: .*restart this node"):
        store(tmp_path / "db")


@pytest.mark.parametrize(
    "text",
    ["Corruption: block checksum mismatch: stored = 1, computed = 2", "Corruption: unlocked"],
)
def test_a_block_is_no_lock(text: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A message with "block" or "unlocked" in it means damage, not a store in use."""

    def refuse(*_: Any) -> None:
        raise Exception(text)

    monkeypatch.setattr("spillway.cluster.raft.disk.Rdict", refuse)
    with pytest.raises(StoreRefused, match="is damaged"):
        RocksDisk(tmp_path)
