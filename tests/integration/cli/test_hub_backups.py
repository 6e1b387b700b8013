"""Backs up a running hub, and restores it. tests/upgrade/test_hub_life.py adds traffic."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import time
from contextlib import contextmanager

import pytest
from spillway.archive import erasures
from spillway.archive.erasures import Entry
from spillway.archive.objects import HOUR_MS, Archive
from spillway.contract.http.seal_keys import new_key
from spillway.system.stores import open_store

from tests.hub import SMALL_NODE, production_hub
from tests.markers import files_with, marker
from tests.unit.archive.test_format import line

pytestmark = pytest.mark.xdist_group("hub-backups")


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with production_hub(tmp_path_factory.mktemp("hub") / "machine") as made:
        (made.config / "node.env").write_text(f"OPTIONS={' '.join(SMALL_NODE)}\n")
        made.archive = made.directory / "var/lib/spillway-archive"
        made.tables = made.directory / "var/lib/spillway-warehouse"
        made.record = made.directory / "var/lib/spillway-backup/last.json"
        made.keys = shutil.copy(made.config / "seal-keys.pem", made.directory.parent)
        made.run("destination", "apply", "archive", "--unordered")
        asyncio.run(Archive(open_store(str(made.archive))).claim("archive"))
        yield made


def back_up(hub, place, *options, code=0):
    root = str(hub.directory)
    return hub.run("hub", "backup", "--root", root, "--to", str(place), *options, code=code)


def restore(hub, place, *options, code=0):
    return hub.run("hub", "restore", str(place), "--seal-keys", hub.keys, *options, code=code)


@contextmanager
def empty_machine(hub):
    """Moves the hub's files away for a while."""
    hub.stop("node")
    aside = hub.directory.rename(hub.directory.with_name("aside"))
    try:
        yield
    finally:
        shutil.rmtree(hub.directory, ignore_errors=True)
        aside.rename(hub.directory)
        hub.start("node", *SMALL_NODE)
        hub.wait_ready()


def test_check_reports_a_backup_that_is_missing_old_or_gone(hub, tmp_path):
    def warnings(*options):
        report = json.loads(hub.run("check", "-o", "json", *options, code=None))
        return [one["what"] for one in report["findings"] if one["level"] == "warning"]

    hub.record.unlink(missing_ok=True)
    assert not warnings()
    os.utime(hub.config / "hub.toml", (0, time.time() - 4 * 3600))
    assert "no backup" in hub.run("check", code=1) and not warnings("--backup-warning", "0")
    back_up(hub, tmp_path / "backups")
    assert not warnings()
    shutil.rmtree(tmp_path / "backups")
    assert "is gone" in warnings()[0]
    record = json.loads(hub.record.read_text()) | {"begun": "2020-01-31T08:00:00+00:00"}
    hub.record.write_text(json.dumps(record))
    assert "old, from 2020-01-" in warnings()[0]


def test_erased_data_leaves_with_the_last_backup_that_has_it(hub, tmp_path):
    """Other backups and files in the same place stay, and an unfinished backup goes."""
    erased, kept = marker("erased"), marker("kept")
    (hub.tables / "erased.txt").write_text(erased)
    (hub.tables / "kept.txt").write_text(kept)
    for name in ("20200131T080000Z", "hub-20200131T080000Z"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "backup.json").write_text("{}")
    bound = ("--keep", "2", "--keep-days", "0")

    back_up(hub, tmp_path, *bound)
    (hub.tables / "erased.txt").unlink()
    back_up(hub, tmp_path, *bound)
    assert len(files_with(tmp_path, erased)) == 1
    assert "deleted 1 old" in back_up(hub, tmp_path, *bound)
    assert not files_with(tmp_path, erased) and len(files_with(tmp_path, kept)) == 1
    older, _ = sorted(tmp_path.glob("hub-2*"))
    assert "verified" in restore(hub, older, "--dry-run")
    assert (tmp_path / "20200131T080000Z/backup.json").exists()


def test_a_hub_leaves_the_backups_of_another_alone(hub, tmp_path):
    back_up(hub, tmp_path)
    identity = hub.config / "hub.toml"
    own, before = identity.read_text(), sorted(tmp_path.rglob("*"))
    identity.write_text('id = "another"\n')
    try:
        assert "another hub" in back_up(hub, tmp_path, "--keep", "1", code=1)
    finally:
        identity.write_text(own)
    assert sorted(tmp_path.rglob("*")) == before
    assert "inside" in back_up(hub, hub.tables / "backups", code=1)


def test_check_warns_if_the_chosen_directory_is_on_the_hubs_own_disk(hub, tmp_path):
    settings = hub.config / "backup.env"
    own = settings.read_text()
    settings.write_text(f"OPTIONS=--to {tmp_path}\n")
    try:
        back_up(hub, tmp_path)
        assert "mount its volume" in hub.run("check", code=1)
        back_up(hub, tmp_path, "--any-disk")
        assert "mount its volume" not in hub.run("check", code=None)
    finally:
        settings.write_text(own)


def test_an_older_backup_gets_the_erasures_of_the_newest(hub, tmp_path):
    archive, erased = Archive(open_store(str(hub.archive))), Entry("erased", "", 1)
    back_up(hub, tmp_path)
    (older,) = tmp_path.glob("hub-2*")
    asyncio.run(erasures.put(archive, erasures.DONE, erasures.File("", [erased])))
    back_up(hub, tmp_path)
    with empty_machine(hub):
        assert f"cluster resume --archive {hub.archive}" in restore(hub, older)
        ((path, file),) = asyncio.run(erasures.read_stored(archive)).items()
        assert path.startswith(erasures.NEW) and file.erasures == [erased]
    shutil.rmtree(hub.archive / "erasures")


def test_a_restore_that_is_refused_or_fails_leaves_nothing(hub, tmp_path):
    (hub.tables / "table.txt").write_text(content := marker("a table"))
    back_up(hub, store := tmp_path / "backups")
    assert "replaces nothing" in restore(hub, store, code=1)
    assert "no complete backup" in restore(hub, tmp_path, code=1)
    (other := tmp_path / "other.pem").write_text(new_key()[0])
    assert "seal key" in restore(hub, store, "--seal-keys", str(other), code=1)

    (manifest,), (piece,) = store.glob("*/hub.json"), files_with(store, content)
    with empty_machine(hub):
        for path, damage in (
            (manifest, b" "),
            (piece, b"!"),
            (manifest.with_name("meta.group"), b"!"),
        ):
            intact = path.read_bytes()
            path.write_bytes(intact + damage)
            restore(hub, store, code=1)
            assert "verified" not in restore(hub, store, "--dry-run", code=None)
            assert not [path for path in hub.directory.rglob("*") if not path.is_dir()]
            path.write_bytes(intact)


@pytest.fixture
def bucket(hub, s3, monkeypatch):
    """Gives the operator's shell the mock's endpoint and credentials, and no others."""
    own = {name: value for name, value in hub.environment.items() if not name.startswith("AWS_")}
    mock = {name: value for name, value in os.environ.items() if name.startswith(("AWS_", "BOTO_"))}
    assert mock["AWS_EC2_METADATA_DISABLED"] == "true" and "127.0.0.1" in mock["AWS_ENDPOINT_URL"]
    monkeypatch.setattr(hub, "environment", own | mock)
    return s3.new_bucket()


def test_a_restore_from_a_bucket_ends_links_and_counts_the_newer_events(hub, bucket):
    """The archive is in the bucket, too, so it has events that the backup lacks."""
    (hub.tables / "table.txt").write_text("rows")
    hub.run("token", "link", "acme")
    unit = hub.directory / "etc/systemd/system/spillway-archiver.service"
    own, token = unit.read_text(), hub.token_of("operator")
    unit.write_text(own.replace(f" {hub.archive} ", f" {bucket}/archive "))
    try:
        written = json.loads(back_up(hub, f"{bucket}/backups", "-o", "json"))
    finally:
        unit.write_text(own)
    later = [line(int(time.time() * 1000) + 1, number) for number in range(3)]
    asyncio.run(Archive(open_store(f"{bucket}/archive")).write(later))

    with empty_machine(hub):
        said = restore(hub, f"{bucket}/backups")
        assert written["place"] in said and "links have ended" in said and "up to 3 " in said
        assert (hub.tables / "table.txt").read_text() == "rows"
        assert hub.token_of("operator") == token and not hub.archive.exists()
        assert (hub.directory / "var/lib/spillway/node.json").exists()


def test_a_replay_says_that_a_scrub_has_expired_events(hub):
    now_ms = int(time.time() * 1000)
    lines = [line(now_ms - days * 24 * HOUR_MS, days) for days in (400, 300)]
    asyncio.run(Archive(open_store(str(hub.archive))).write(lines))
    hub.run("destination", "apply", "history")
    replay = ("replay", "history", "acme", "--from", str(hub.archive), "--dry-run", "--since")
    assert "expired" not in hub.run(*replay, "500d")
    assert "1 event expired" in hub.run("scrub", str(hub.archive), "--expire-after=365d")
    assert "have expired" in (said := hub.run(*replay, "500d")) and "1 event would" in said
    assert "expired" not in hub.run(*replay, "350d")
    assert "up to date" in hub.run("hub", "upgrade", "--root", str(hub.directory))
