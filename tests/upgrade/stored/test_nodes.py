"""Tests that the data directories and the backup of every release open whole."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from spillway.broker.core.features import BASELINE, LEVEL_MAX

from tests.upgrade.processes import at_level, dispatching
from tests.upgrade.release import LAST, RELEASES, Known
from tests.upgrade.stored.contents import PARTS, Part
from tests.upgrade.stored.installation import Installation, installed
from tests.upgrade.stored.recordings import Notes, clock_of, group_of, since, unpack
from tests.waiting import until

# These fields of responses describe the running cluster, and not what it has stored. For
# example, only a leader's memory has the last failure, and knows which queues are ready.
NOT_STORED = {"acked_per_second", "consumers", "leases_limit", "feature_level", "cursor"}
NOT_STORED |= {"queues_ready", "queues_waiting", "last_failure", "stuck_since_time"}
OPENINGS = {
    "one node": ("one-node", 1, ["n1"]),
    "three nodes": ("three-nodes", 3, ["n1", "n2", "n3"]),
    "one of three stays dead": ("three-nodes", 3, ["n2", "n3"]),
}


def differences(old: Any, new: Any, path: str) -> list[str]:
    """Compares two responses, of which the new one may have more fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        pairs = [(name, old[name], new.get(name)) for name in old.keys() - NOT_STORED]
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = [(index, *pair) for index, pair in enumerate(zip(old, new, strict=True))]
    else:
        return [] if old == new else [f"{path} was {old!r:.300}, and is {new!r:.300}"]
    return [one for name, *pair in pairs for one in differences(*pair, f"{path}.{name}")]


async def check(site: Installation, notes: Notes) -> None:
    """The nodes respond as the release's did, take new messages, and deliver all."""
    site.use_token(notes["token"])
    found: list[str] = []

    # Some responses are incomplete until every process has heard from all shards' leaders.
    async def is_the_same() -> bool:
        now = []
        for read in (one for name in PARTS for one in notes[name]["reads"]):
            try:
                response = await site.call(read["method"], read["request"], read["token"])
            except grpc.aio.AioRpcError as error:
                response = error.details()
            where = f"{read['method']}({read['request']})"
            now += differences(read["response"], response, where)
        found[:] = now
        return not found

    await until(is_the_same, lambda: "\n".join(found), 30)
    async with site.client() as client:
        with dispatching(site.address, site.env, site.directory):
            await asyncio.gather(*(Part(site, client, name, notes).go_on() for name in PARTS))


def openings() -> Iterator[Any]:
    """CI opens the single node of every release, and the clusters of the oldest and the newest."""
    for name, (recording, size, alive) in OPENINGS.items():
        for known in RELEASES:
            marks = [group_of(known)]
            if size > 1 and known not in (RELEASES[0], LAST):
                marks.append(pytest.mark.long)
            yield pytest.param(
                known, recording, size, alive, id=f"{name}-{known.version}", marks=marks
            )


@pytest.mark.parametrize(("known", "recording", "size", "alive"), list(openings()))
async def test_data_directories_open_whole(
    known: Known, recording: str, size: int, alive: list[str], tmp_path: Path
) -> None:
    notes = unpack(known, recording, tmp_path)
    async with installed(known, tmp_path, size, clock_of(notes)) as site:
        for name in alive:
            site.cluster.nodes[name].start()
        await asyncio.to_thread(site.cluster.wait_ready, len(alive) == size)
        await check(site, notes)
        async with site.client() as client:
            await at_level(client, LEVEL_MAX if len(alive) == size else BASELINE)
            if len(alive) == size:
                await Part(site, client, PARTS[0], notes).colocate()


# Backups came with level 3. CI opens the rows of every release above, so it restores only the ends.
@since(3, between=[pytest.mark.long])
async def test_a_backup_is_restored_whole(known: Known, tmp_path: Path) -> None:
    notes = unpack(known, "one-node", tmp_path)
    async with installed(known, tmp_path, 1, clock_of(notes)) as site:
        node, restored = site.cluster.nodes["n1"], str(tmp_path / "restored")
        await site.command("restore", tmp_path / "backup", "--data-dir", restored, "--keep-links")
        node.argv[node.argv.index("--data-dir") + 1] = restored
        await asyncio.to_thread(site.cluster.start)
        await site.command("cluster", "resume", "--yes", "-a", site.address)
        await check(site, notes)
