"""Tests how many processes a node has, and how its directory is divided among them."""

from __future__ import annotations

import itertools
import os
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from spillway.broker import data_layout, datadir
from spillway.broker.config import NodeConfig, check_ports, load
from spillway.broker.cpu_count import cores, processes_of
from spillway.broker.errors import ConfigError, DataDirError
from spillway.broker.shard_count import with_shards
from spillway.cluster.errors import StorageFailed, StoreRefused
from spillway.cluster.placement import place
from spillway.cluster.raft.disk import RocksDisk
from spillway.cluster.raft.journal import JournalStore
from spillway.cluster.state_store import StateStore
from spillway.contract.processes import Process

from tests.golden import golden

SHARDS = 3


def filled(path: Path) -> NodeConfig:
    config = NodeConfig(data_dir=str(path), shards=SHARDS)
    datadir.claim(config)
    with (
        closing(JournalStore(path / "log", "spillway", "n1", lambda: "one")) as log,
        closing(StateStore(path / "state")) as state,
    ):
        for group in range(SHARDS + 1):
            log.journal(group).setCurrentTerm(group + 1, "n2")
            state.group(group).commit(7, 1, [(b"k", b"%d" % group)], [], [])
        log.write()
        log.change_node(formed=True)
    return config


def check(path: Path, count: int) -> None:
    """Checks that each process has the votes and rows of its groups, and of no others."""
    assert len(list(path.glob("process-*"))) == count - 1
    for number in range(count):
        folder = data_layout.folder_of(path, number)
        with (
            closing(JournalStore(folder / "log", "spillway", "n1")) as log,
            closing(StateStore(folder / "state")) as state,
        ):
            assert (log.node.incarnation, log.node.formed) == ("one", True)
            for group in range(SHARDS + 1):
                found = (
                    log.journal(group).getCurrentTerm(),
                    state.applied(group)[0],
                    state.group(group).get(b"k"),
                )
                assert found == (
                    (group + 1, 7, b"%d" % group) if group % count == number else (0, 0, None)
                )


@pytest.mark.parametrize(("before", "after", "then"), [(2, 3, 1), (2, 1, 2)])
@pytest.mark.slow
def test_a_change_may_break_off_at_any_write(
    tmp_path: Path, monkeypatch, before: int, after: int, then: int
) -> None:
    """The next start finishes it, even if that asks for yet another number of processes."""
    for fails_at in itertools.count():
        config, writes = filled(tmp_path / str(fails_at)), itertools.count(-fails_at)
        data_layout.divide(config, before)

        def failing(write, writes=writes):
            def fails(store, batch) -> None:
                if not next(writes):
                    raise StorageFailed("the disk is full")
                write(store, batch)

            return fails

        with monkeypatch.context() as patch:
            for kind in (RocksDisk, StateStore):
                patch.setattr(kind, "write", failing(kind.write))
            try:
                data_layout.divide(config, after)
            except StorageFailed, StoreRefused:
                pass
            else:
                break
        data_layout.divide(config, then)
        check(Path(config.data_dir), then)

    check(Path(config.data_dir), after)
    assert fails_at > 8


def test_no_folder_with_shards_is_deleted_or_made_anew(tmp_path: Path) -> None:
    """Neither an older copy of node.json nor a folder that is deleted in the middle of a change
    goes unnoticed."""
    config = filled(tmp_path)
    data_layout.divide(config, 2)
    datadir.note(tmp_path, processes=None)
    with pytest.raises(DataDirError, match="process-1 may have shards"):
        data_layout.divide(config, 1)
    datadir.note(tmp_path, processes=2, processes_next=3)
    with pytest.raises(DataDirError, match="process-2/log is missing"):
        data_layout.divide(config, 1)
    check(tmp_path, 2)


def test_two_nodes_do_not_share_a_directory(tmp_path: Path, monkeypatch) -> None:
    """The second one is refused even while no store is open."""
    monkeypatch.setattr(data_layout, "LOCK_TRIES", 1)
    config = NodeConfig(data_dir=str(tmp_path))
    with (
        data_layout.locked(config),
        pytest.raises(DataDirError, match="in use by another process"),
        data_layout.locked(config),
    ):
        pass


@pytest.mark.parametrize(
    ("group", "files", "wanted"),
    [
        ("0::/", {"cpu.max": "max 100000"}, 16),
        ("0::/", {"cpu.max": "250000 100000\n"}, 2),
        ("0::/", {"cpu.max": "50000 100000"}, 1),
        ("0::/a/b", {"a/b/cpu.max": "800000 100000", "a/cpu.max": "400000 100000"}, 4),
        ("0::/", {"cpu.max": "6400000 100000"}, 16),
        (
            "3:cpu,cpuacct:/outside",
            {"cpu/cpu.cfs_quota_us": "300000", "cpu/cpu.cfs_period_us": "100000"},
            3,
        ),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 16),
    ],
)
def test_auto_takes_the_cores_that_the_control_groups_allow(
    tmp_path: Path, monkeypatch, group: str, files: dict, wanted: int
) -> None:
    """The lowest quota counts, in whole cores."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(16))
    for name, text in {
        "proc/self/cgroup": group,
        **{f"sys/fs/cgroup/{name}": text for name, text in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert cores(tmp_path) == wanted


@pytest.mark.parametrize(
    ("group", "files", "wanted"),
    [
        ("0::/", {"memory.max": "max"}, 16),
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": f"{1 << 30}\n"}, 2),
        ("0::/", {"memory.max": f"{100 << 20}"}, 1),
        ("0::/", {"memory.max": f"{4 << 30}", "cpu.max": "300000 100000"}, 3),
        ("4:memory:/outside", {"memory/memory.limit_in_bytes": f"{2 << 30}"}, 4),
        ("4:memory:/", {"memory/memory.limit_in_bytes": "9223372036854771712"}, 16),
    ],
)
def test_auto_keeps_to_the_memory_limit(
    tmp_path: Path, monkeypatch, group: str, files: dict, wanted: int
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(16))
    for name, text in {
        "proc/self/cgroup": group,
        **{f"sys/fs/cgroup/{name}": text for name, text in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert processes_of(NodeConfig(processes="auto"), tmp_path) == wanted
    assert processes_of(NodeConfig(processes=9), tmp_path) == 9


@pytest.mark.parametrize(
    ("before", "files", "after"),
    [
        (None, [], 0o700),
        (0o755, [], 0o750),
        (0o775, ["node.json"], 0o770),
        (0o755, ["notes.txt"], 0o755),
    ],
)
def test_other_users_cannot_enter_a_data_directory(tmp_path: Path, before, files, after) -> None:
    """A directory that is not a node's, and is refused, stays as it is."""
    path = tmp_path / "data"
    if before is not None:
        path.mkdir()
        path.chmod(before)
        for name in files:
            (path / name).touch()
    with data_layout.locked(NodeConfig(data_dir=str(path))):
        assert path.stat().st_mode & 0o777 == after


@pytest.mark.parametrize("value", ["0", "65", "-1", "1.5", "all", ""])
def test_a_wrong_number_of_processes_is_refused(value: str) -> None:
    """The error says what is allowed."""
    with pytest.raises(ConfigError, match="flag --processes: ", check=golden):
        load([f"--processes={value}"], {})


@pytest.mark.parametrize(
    ("settings", "says"),
    [
        ({"peer_listen": "127.0.0.1:7270"}, "peer_listen needs port 7270"),
        ({"metrics_listen": "127.0.0.1:7171"}, "peer_listen needs port 7171"),
        ({"listen": "127.0.0.1:65400"}, "it must be 1 to 65335"),
        ({"listen": "127.0.0.1:0"}, "listen has port 0"),
    ],
)
def test_each_process_needs_ports_of_its_own(settings: dict, says: str) -> None:
    """The error names the port and the settings."""
    with pytest.raises(ConfigError, match=says, check=golden):
        check_ports(NodeConfig(**settings), 3)


async def test_a_new_cluster_has_sixteen_shards_for_each_process(tmp_path: Path) -> None:
    """A directory keeps its number once it has been in a cluster, and not before."""

    async def found(processes: int) -> int:
        return (
            await with_shards(NodeConfig(data_dir=str(tmp_path), processes=processes), named=False)
        ).shards

    assert (await found(1), await found(4)) == (16, 64)
    datadir.claim(NodeConfig(data_dir=str(tmp_path)))
    JournalStore(tmp_path / "log", "spillway", "n1").close()
    await with_shards(NodeConfig(data_dir=str(tmp_path), shards=SHARDS), named=True)
    filled(tmp_path)
    assert await found(4) == SHARDS


def test_processes_are_partners_exactly_if_they_share_a_group() -> None:
    """So every group has its connections, and none is in vain."""
    for ours, theirs in itertools.product(range(1, 13), repeat=2):
        pairs = {
            (number, other)
            for number in range(ours)
            for other in Process(number, ours).partners(theirs)
        }
        assert pairs == {(group % ours, group % theirs) for group in range(ours * theirs)}


@pytest.mark.parametrize("processes", [8, 16])
def test_a_new_node_gets_its_part_of_few_shards(processes: int) -> None:
    """That holds even if the cluster has more processes than shards."""
    assignments = None
    for count in range(1, 10):
        assignments = place(
            [f"n{number}" for number in range(count)], 16, 3, assignments, processes
        )
        assert len({nodes[0] for nodes in assignments.values()}) == count


def test_shards_are_spread_evenly_over_processes() -> None:
    """With 256 shards on 10 nodes of 16, each process has 4 or 5 replicas, and leads 1 or 2. No
    node has a shard twice."""
    assignments = place([f"n{number}" for number in range(10)], 256, 3, processes=16)
    replicas = Counter(
        (node, shard % 16) for shard, nodes in assignments.items() for node in set(nodes)
    )
    leads = Counter((nodes[0], shard % 16) for shard, nodes in assignments.items())
    assert (replicas.total(), set(replicas.values()), len(leads), set(leads.values())) == (
        768,
        {4, 5},
        160,
        {1, 2},
    )
