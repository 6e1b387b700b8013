"""Tests that a hub is restored from the backup of every release."""

from __future__ import annotations

import asyncio
import hashlib
import json
import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from spillway.client import Client

from tests.hub import Hub
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.http_receiver import Receiver
from tests.upgrade.release import Known, Release
from tests.upgrade.stored.recordings import Notes, exclusive, pack, since, unpack
from tests.upgrade.test_hub_life import API_KEY, Life, set_up_with_the_release
from tests.waiting import block_until


@contextmanager
def empty_machine(known: Known) -> Iterator[Hub]:
    """Provides a hub without files. A backup is restored to the very paths that it came from."""
    root = Path(f"/tmp/spillway-recorded-hub-{known.version}")
    with exclusive(known):
        shutil.rmtree(root, ignore_errors=True)
        try:
            with closing(Hub(root, https=False)) as hub:
                yield hub
        finally:
            shutil.rmtree(root, ignore_errors=True)


def checksums(hub: Hub) -> dict[str, str]:
    """Returns those of the hub's archived events, tables, tokens and keys."""
    patterns = (
        "var/lib/spillway-archive/**/*.gz",
        "var/lib/**/*.parquet",
        "etc/**/*.token",
        "etc/**/*.pem",
    )
    found = [sorted(hub.directory.glob(pattern)) for pattern in patterns]
    assert all(found)
    return {
        str(path.relative_to(hub.directory)): hashlib.sha256(path.read_bytes()).hexdigest()
        for paths in found
        for path in paths
    }


async def record(known: Known, release: Release, directory: Path) -> None:
    """Backs up a hub that has archived and loaded some events, and has one more in a queue."""

    def live() -> Notes:
        with empty_machine(known) as hub:
            life = Life(hub, release, receiver, own_server, directory)
            set_up_with_the_release(life)
            life.old_command("pause", "crm")
            assert life.track("waiting") == 200
            block_until(lambda: life.loaded() == sorted(life.accepted))
            for program in ("loader", "archiver"):
                hub.stop(program)
            hub.start("backup", *hub.options_of("backup"), env=life.old_environment)
            assert hub.processes.pop("backup").wait() == 0, hub.log_of("backup")
            return {"files": checksums(hub), "key": life.key, "api_key": API_KEY}

    receiver, own_server = Receiver(), Receiver()
    async with receiver.server, own_server.server:
        notes = await asyncio.to_thread(live)
    pack(known, "hub-backup", directory, ["backups", "seal-keys.pem"], notes)


@since(8)  # the first one with backups of hubs
async def test_a_hub_is_restored(known: Known, tmp_path: Path) -> None:
    """Its files are back, and its node has the queued event, the write key and a sealed secret.
    The node runs without the hub's certificates here, because those expire."""
    notes = unpack(known, "hub-backup", tmp_path)
    with empty_machine(known) as hub:
        backups, keys = str(tmp_path / "backups"), str(tmp_path / "seal-keys.pem")
        await asyncio.to_thread(hub.run, "hub", "restore", backups, "--seal-keys", keys)
        assert checksums(hub) == notes["files"]

        (described,) = hub.directory.glob("var/lib/**/node.json")
        shutil.move(described.parent, tmp_path / "n1")
        stored, token = (
            json.loads((tmp_path / "n1/node.json").read_text()),
            hub.token_of("operator"),
        )
        flags = [f"--{name}={stored[name]}" for name in ("cluster", "shards", "replicas")]
        processes = ClusterProcesses(tmp_path, 1, flags, token)
        try:
            await asyncio.to_thread(processes.start)
            async with Client(processes.addresses, token=token) as client:
                (waiting,) = (await client.admin.peek("crm", "acme", "ada")).messages
                assert json.loads(waiting.payload)["messageId"] == "waiting"
                sealed = (await client.admin.get_tenant("crm", "acme")).http.headers["X-Api-Key"]
                assert hub.opened(sealed, "http.headers", "crm", "acme") == notes["api_key"]
            resume = "cluster", "resume", "--yes", "-a", processes.addresses[0]
            await asyncio.to_thread(hub.run, *resume, "--token-file", str(tmp_path / "admin.token"))
            async with (
                Client(processes.addresses, token=notes["key"]) as client,
                client.producer() as producer,
            ):
                await producer.send("events", b"{}", tenant="acme")
        finally:
            processes.end()
