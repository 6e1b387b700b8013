"""Runs the hub of docs/operate/hub.md through its life. The release 0.8.0 sets it up, and this
version upgrades it, backs it up, and restores it after the loss of its machine."""

from __future__ import annotations

import asyncio
import gzip
import json
import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import duckdb
import pytest
from spillway.broker.core.features import LEVEL_MAX
from spillway.contract.http.customers import ECHO
from spillway.contract.http.guard import GUARDS

from tests.hub import SMALL_NODE, Hub
from tests.integration.http_receiver import Receiver
from tests.markers import files_with, marker
from tests.waiting import block_until

PROGRAMS = ("node", "web", "dispatcher", "archiver", "loader")
OPTIONS = {"node": " ".join(SMALL_NODE), "archiver": "--every 200ms", "loader": "--every 1s"}
API_KEY = marker("the customer's API key")
OPERATORS_TOKEN = marker("the operator's token for the CRM")
LEVEL_PIN = "feature_level_max = 8\n"


class Life:
    """Does what the operator and the customer `acme` do."""

    def __init__(self, hub, release, receiver, own_server, elsewhere):
        """`own_server` is a receiver with another origin, for the URLs of other tenants."""
        self.hub, self.release, self.receiver, self.own_server = hub, release, receiver, own_server
        self.own_url = str(own_server.server.make_url("/"))
        self.backups, self.seal_keys = elsewhere / "backups", elsewhere / "seal-keys.pem"
        self.old_environment = hub.environment | release.env
        self.accepted = set()

    def old_command(self, *words):
        done = subprocess.run(
            [Path(sys.executable).with_name("spillway"), *words],
            env=self.old_environment,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, level, *, old=False):
        for program in PROGRAMS:
            environment = self.old_environment if old else None
            self.hub.start(program, *self.hub.options_of(program), env=environment)
        self.hub.wait_ready(level)

    def stop(self):
        # The archiver and the loader handle signals only once they have started.
        for program, line in (("archiver", "archiving"), ("loader", "loading warehouses")):
            block_until(lambda: line in self.hub.log_of(program))  # noqa: B023
        self.hub.close()

    def track(self, message_id, user="ada", key=None):
        event = {"type": "track", "event": "Paid", "userId": user, "messageId": message_id}
        path = "/segment/events/acme/v1/batch"
        status, _ = self.hub.request(path, {"batch": [event]}, token=key or self.key)
        if status == 200:
            self.accepted.add(message_id)
        return status

    def new_key(self):
        body = {"source": "events", "tenant": "acme"}
        status, answer = self.hub.request("/v1/admin/CreateWriteKey", body, token=self.link)
        assert status == 200, answer
        return answer["secret"]

    def token_sent_for(self, tenant):
        """Sends an event to a tenant's own URL, and returns the token that comes with it."""
        body = {"number": len(self.own_server.requests)}
        assert self.hub.request(f"/v1/send/crm?tenant={tenant}", body)[0] == 200

        def arrived():
            return [one for text, one in self.own_server.requests if json.loads(text) == body]

        block_until(arrived)
        return arrived()[0].get("X-Token")

    def settings(self):
        """Returns what the node has stored, as the running web server shows it."""
        places = ("crm", "parquet", "events")
        return [
            self.hub.call("ListDestinations"),
            self.hub.call("ListRoutes"),
            *(self.hub.call("ListTenants", destination=name, secrets=True) for name in places),
        ]

    def delivered(self):
        return {json.loads(body)["messageId"] for body in self.receiver.bodies("acme")}

    def loaded(self):
        files = self.hub.directory / "var/lib/spillway-warehouse/acme"
        try:
            with duckdb.connect() as database:
                query = "SELECT id FROM read_parquet(?, union_by_name = true) ORDER BY id"
                rows = database.execute(query, [f"{files}/**/paid/*.parquet"]).fetchall()
        except duckdb.Error:  # there is no table yet, or a file was replaced during the query
            return []
        return [row[0] for row in rows]

    def wait_until_all_has_arrived(self):
        """Each event must be in the table exactly once."""
        block_until(
            lambda: self.accepted <= self.delivered() and self.loaded() == sorted(self.accepted),
            lambda: (
                f"{self.accepted} {self.delivered()} {self.loaded()} {self.hub.log_of('loader')}"
            ),
        )

    def archived(self):
        objects = self.hub.directory.glob("var/lib/spillway-archive/events/*/*/*.gz")
        return b"".join(gzip.decompress(path.read_bytes()) for path in objects)


def assert_contains(new, old):
    """Compares JSON, in which this version has more fields, and fewer markers."""
    if isinstance(old, dict):
        for name, value in old.items():
            if name not in (*GUARDS, ECHO):
                assert_contains(new[name], value)
    elif isinstance(old, list):
        for pair in zip(new, old, strict=True):
            assert_contains(*pair)
    else:
        assert new == old


def set_up_with_the_release(life):
    hub = life.hub
    url, backups = f"https://{hub.address}", ("--backup-to", str(life.backups))
    life.old_command("init", url, *hub.init_flags, "--no-users", "--behind-proxy", *backups)
    shutil.copy(hub.config / "seal-keys.pem", life.seal_keys)
    for program, options in OPTIONS.items():
        (hub.config / f"{program}.env").write_text(f"OPTIONS={options}\n")
    life.start(life.release.level, old=True)

    crm = ("--url", str(life.receiver.server.make_url("/")), "--allow-private")
    for setting in (f"http.headers.X-Token={OPERATORS_TOKEN}", "http.mapping.filter=true"):
        crm += ("--with", setting)
    own_filter = ("--with", "http.mapping.filter=has(event.number)")
    for command in (
        ("destination", "apply", "archive", "--unordered"),
        ("route", "create", "events", "archive"),
        ("destination", "apply", "crm", *crm),
        ("route", "add", "events", "crm", "--by-subscription"),
        ("subscribe", "events", "acme", "crm"),
        ("tenant", "apply", "crm", "beta", "--url", life.own_url, *own_filter),
        ("destination", "apply", "--recipe", "parquet"),
        ("tenant", "apply", "parquet", "acme", "--url=dir://acme"),
    ):
        life.old_command(*command)
    own = {"name": "acme", "http": {"headers": {"X-Api-Key": API_KEY}}}
    hub.call("PatchTenants", destination="crm", tenants=[own])
    link = life.old_command("token", "link", "acme", "--write-keys")
    life.link = re.search(r"token=([\w-]+)", link)[1]
    life.key = life.new_key()
    assert life.track("with-0.8.0") == life.track("of-bob", "bob") == 200
    life.wait_until_all_has_arrived()
    assert life.token_sent_for("beta") == OPERATORS_TOKEN


def upgrade_go_back_and_upgrade_again(life):
    hub, settings = life.hub, life.hub.config / "node.toml"
    stored = life.settings()
    settings.write_text(settings.read_text() + LEVEL_PIN)
    life.stop()
    before = {
        path: path.read_bytes() for path in hub.directory.glob("etc/**/*.*") if path.is_file()
    }
    assert "spillway-scrub.timer" in hub.run("hub", "upgrade", "--root", str(hub.directory))
    assert all(path.read_bytes() == old for path, old in before.items())

    for message_id, old in (("on-trial", False), ("gone-back", True)):
        life.start(life.release.level, old=old)
        assert life.track(message_id) == 200
        life.wait_until_all_has_arrived()
        assert life.token_sent_for("beta") == OPERATORS_TOKEN
        life.stop()

    settings.write_text(settings.read_text().replace(LEVEL_PIN, ""))
    life.start(LEVEL_MAX)
    assert_contains(life.settings(), stored)
    support = ("--token-file", str(hub.config / "tokens/support.token"))
    assert "crm" in hub.run("destination", "list", *support)
    assert "admin" in hub.run("erase", "acme", "--key=bob", "--yes", *support, code=None)


def decide_what_the_upgrade_has_left_open(life):
    """A URL that inherited the operator's token keeps it as a grant, and a new one gets none."""
    hub = life.hub
    hub.run("tenant", "apply", "crm", "gamma", "--url", life.own_url)
    assert life.token_sent_for("beta") == OPERATORS_TOKEN and life.token_sent_for("gamma") is None
    said = hub.run("check", code=None)
    assert "[granted-credentials] beta: " in said and "[tenant-filters] beta: " in said

    hub.run("tenant", "apply", "crm", "beta", "--with", "http.inherits_credentials=false")
    assert "granted-credentials" not in hub.run("check", code=None)
    block_until(lambda: life.token_sent_for("beta") is None)


def erase_a_user_and_run_the_timers(life):
    hub = life.hub
    hub.run("erase", "acme", "--key=bob", "--yes")
    life.accepted.remove("of-bob")
    life.wait_until_all_has_arrived()
    hub.run_job("scrub")  # The release's timer works until the operator removes it.
    assert b"of-bob" not in life.archived()
    assert "expired the events before" in hub.run_job("expire")

    # One event is only in the node's queues, and another has left them for the archive.
    hub.run("pause", "crm")
    hub.stop("loader")
    assert life.track("not-loaded") == 200
    block_until(lambda: b"not-loaded" in life.archived())
    hub.stop("archiver")
    assert life.track("not-archived") == 200

    assert "no backup yet" in hub.run("check", code=None)
    assert "written: " in hub.run_job("backup")
    assert "no backup" not in hub.run("check", code=None)
    secrets = [
        API_KEY,
        OPERATORS_TOKEN,
        hub.token_of("operator"),
        life.seal_keys.read_text().splitlines()[2][-40:],
    ]
    assert not files_with(life.backups, *secrets)


def lose_the_machine_and_restore(life):
    hub = life.hub
    later_key = life.new_key()
    assert life.track("after-the-backup", key=later_key) == 200
    life.accepted.remove("after-the-backup")
    while hub.processes:
        _, process = hub.processes.popitem()
        process.kill()
        process.wait()
    shutil.rmtree(hub.directory)

    restore = ("hub", "restore", str(life.backups), "--seal-keys", str(life.seal_keys))
    said = hub.run(*restore, "--keep-links")
    assert "is lost" in said and "write-key create" in said and "of tenant 'acme'" in said
    life.start(LEVEL_MAX)
    life.receiver.requests.clear()
    assert life.track("before-the-revocations") == 503
    assert "still paused" in hub.run("cluster", "resume", "--yes")
    hub.run("resume", "crm")
    block_until(lambda: life.delivered() == {"not-loaded", "not-archived"}, life.delivered)
    assert {headers["X-Api-Key"] for _, headers in life.receiver.requests} == {API_KEY}

    assert life.track("old-key") == life.track("new-key", key=life.new_key()) == 200
    assert life.track("lost-key", key=later_key) == 401
    (secret := life.seal_keys.with_name("key.txt")).write_text(later_key)
    hub.run("write-key", "create", "acme", "--source", "events", "--secret-file", str(secret))
    block_until(lambda: life.track("lost-key", key=later_key) == 200)
    block_until(lambda: life.delivered() >= {"old-key", "new-key", "lost-key"}, life.delivered)
    block_until(lambda: life.loaded() == sorted(life.accepted), life.loaded)
    assert b"of-bob" not in life.archived()

    assert f"https://{hub.address}/customers/portal" in hub.run("token", "link", "acme")
    assert "written: " in hub.run_job("backup")


@pytest.mark.timeout(600)
async def test_a_hub_is_upgraded_backed_up_and_restored(previous, tmp_path):
    """All that the hub accepted before its backup is delivered and loaded, and the customer's link,
    keys, secrets and warehouse work afterwards. The upgrade keeps all settings."""

    def live():
        with closing(Hub(tmp_path / "machine", https=False)) as hub:
            life = Life(hub, previous, receiver, own_server, tmp_path)
            set_up_with_the_release(life)
            upgrade_go_back_and_upgrade_again(life)
            decide_what_the_upgrade_has_left_open(life)
            erase_a_user_and_run_the_timers(life)
            lose_the_machine_and_restore(life)

    receiver, own_server = Receiver(), Receiver()
    async with receiver.server, own_server.server:
        await asyncio.to_thread(live)
