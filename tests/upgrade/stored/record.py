"""Runs a release, and records what it stores. Do this once for each release, after adding it to
`RELEASES`, and its new kinds of data to contents.py:

    .venv/bin/python -m tests.upgrade.stored.record VERSION [NAME ...]

It needs `unshare`, PostgreSQL and `make seaweedfs`. Never record again to make a test pass: a
recording stands for the data that operators have.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.upgrade.release import RELEASES, Known, Release
from tests.upgrade.stored import (
    test_archive,
    test_hashes,
    test_held_events,
    test_hub_backup,
    test_tables,
)
from tests.upgrade.stored.contents import PARTS, Part
from tests.upgrade.stored.installation import PRIVATE_KEY, PUBLIC_KEY, installed, write_seal_key
from tests.upgrade.stored.recordings import Notes, pack
from tests.waiting import until

# RocksDB stores the name of its host and some paths, so those must be the same for everybody.
HOST_NAME = "recorder"
SCRATCH = Path("/tmp/spillway-recording")


async def record_nodes(size: int, known: Known, release: Release, directory: Path) -> None:
    """Records data directories after a crash. A single node comes with its backup."""
    write_seal_key(directory)
    notes: Notes = {}
    async with installed(known, directory, size, release.env) as site:
        nodes = site.cluster.nodes
        members = [PRIVATE_KEY, PUBLIC_KEY, *nodes]

        async def is_raised() -> bool:
            stored = json.loads((nodes["n1"].data_dir / "node.json").read_text())
            return stored["format"] == known.level

        for name in PARTS:
            for node in nodes.values():
                assert not node.running or await asyncio.to_thread(node.stop) == 0, node.text()
            await asyncio.to_thread(site.cluster.start)
            await until(is_raised, "the cluster has the release's feature level")
            if size == 1 and known.level >= 4 and name == PARTS[0]:
                # A node divides its data among processes when it starts at a level that has them.
                await asyncio.to_thread(nodes["n1"].stop)
                await asyncio.to_thread(site.cluster.start)
            if name == PARTS[0]:
                notes["token"] = await site.create_token()
                site.use_token(notes["token"])
            async with site.client() as client:
                await Part(site, client, name, notes).store()

        async def is_settled() -> bool:
            before = json.dumps(notes)
            for read in (one for name in PARTS for one in notes[name]["reads"]):
                read["response"] = await site.call(read["method"], read["request"], read["token"])
            return json.dumps(notes) == before

        await until(is_settled, "the responses no longer change")
        if size == 1 and known.level >= 3:
            await site.command("backup", directory / "backup", "-a", site.address)
            members.append("backup")
    pack(known, "one-node" if size == 1 else "three-nodes", directory, members, notes)


# With the feature level of the first release that has each.
RECORDERS = {
    "one-node": (1, partial(record_nodes, 1)),
    "three-nodes": (1, partial(record_nodes, 3)),
    "archive": (5, test_archive.record),
    "held-events": (6, test_held_events.record),
    "tables": (7, test_tables.record),
    "hashes": (7, test_hashes.record),
    "hub-backup": (8, test_hub_backup.record),
}


def main(version: str, *names: str) -> None:
    """Makes the named recordings of a release, or all."""
    if socket.gethostname() != HOST_NAME:
        user = ["--map-root-user"] if os.geteuid() else []
        script = f'hostname {HOST_NAME} && exec "$@"'
        sys.exit(
            subprocess.call(["unshare", *user, "--uts", "sh", "-c", script, "-", *sys.orig_argv])
        )

    (known,) = (one for one in RELEASES if one.version == version)
    for name in names or [name for name, (level, _) in RECORDERS.items() if level <= known.level]:
        scratch = SCRATCH / version / name
        shutil.rmtree(scratch, ignore_errors=True)
        (directory := scratch / "data").mkdir(parents=True)
        asyncio.run(RECORDERS[name][1](known, Release(known, scratch / "source"), directory))
        shutil.rmtree(scratch)
        print(f"recorded {name} of {version}")


if __name__ == "__main__":
    main(*sys.argv[1:])
