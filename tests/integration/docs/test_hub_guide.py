"""Follows docs/operate/hub.md below a temporary directory. In place of systemd, it runs each unit's
ExecStart line as the unit's user."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import shutil
import socket
import ssl
import subprocess
import tempfile
from contextlib import chdir, closing
from pathlib import Path

import pytest
from spillway.client import Client, SpillwayError
from spillway.client.net.connection import Channels
from spillway.web.nodes import Nodes

from tests.hub import Hub
from tests.integration.certificates import Authority
from tests.integration.doc_page import ROOT, blocks, commands, matches
from tests.integration.recipes.events import track
from tests.integration.recipes.stand_ins import Amplitude
from tests.waiting import SECONDS_MAX, block_until, until
from tests.web.company import shell

pytestmark = [
    pytest.mark.xdist_group("hub-guide"),
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("systemd-analyze"),
        reason="needs root: apt-get install systemd",
    ),
]

STEPS = [
    (block.mark, one)
    for block in blocks(ROOT / "docs/operate/hub.md")
    for one in commands(block.text)
]
# Two processes stand for any machine with several cores.
OPTIONS = {
    "node": ("--processes", "2", "--shards", "2", "--disk-free-bytes-min", "0"),
    "archiver": ("--every", "200ms"),
    "loader": ("--every", "1s"),
}
OF_THE_MACHINE = ("compiled", "clock", "swap", "open-files", "file-system", "memory", "user")


def as_user(hub, program):
    """Returns the start of a command line that runs as the user of a program's unit."""
    unit, users = (
        hub.unit(f"spillway-{program}.service"),
        (hub.directory / "etc/passwd").read_text(),
    )

    def ids_of(user):
        return re.search(rf"^{user}:x:(\d+):(\d+):", users, re.MULTILINE).groups()

    uid, gid = ids_of(unit["User"])
    other = unit.get("SupplementaryGroups")
    groups = f"--groups={ids_of(other)[1]}" if other else "--clear-groups"
    return ["setpriv", f"--reuid={uid}", f"--regid={gid}", groups, "--no-new-privs"]


def prefix_for(hub, program):
    """Is like `as_user`, but other users cannot run a checkout or a Python in a private directory.
    What they may read is tested in either case."""
    # `setpriv` is still privileged when it starts its command, so `env` has to start ours.
    command = [*as_user(hub, program), "env", hub.directory / "usr/local/bin/spillway", "--version"]
    tried = subprocess.run(command, capture_output=True, check=False)
    return () if tried.returncode else as_user(hub, program)


def start_target(hub, target):
    """Starts a target's services in their order, and waits for those that report when they are
    ready."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{hub.directory.name}")
        systemd.settimeout(SECONDS_MAX)
        for unit in hub.unit(target)["Wants"].split():
            program = unit.removeprefix("spillway-").removesuffix(".service")
            hub.start(
                program,
                *OPTIONS.get(program, ()),
                env=hub.environment | {"NOTIFY_SOCKET": f"@{hub.directory.name}"},
                prefix=prefix_for(hub, program),
            )
            if hub.unit(unit).get("Type") == "notify":
                assert systemd.recv(100) == b"READY=1"


def follow(hub, command):
    text = command.text.replace("0.0.0.0:443", hub.address).replace("/mnt", f"{hub.directory}/mnt")
    program, *words = shlex.split(text)
    if program == "systemctl":
        start_target(hub, words[-1])
        return
    if words == ["check"]:
        hub.wait_ready()
    said = hub.run("init", *words[1:], *hub.init_flags) if words[0] == "init" else hub.run(*words)
    lines = [
        line
        for line in said.replace(str(hub.directory), "").splitlines()
        if "can access" not in line
    ]
    assert matches(command.output, lines), f"{command.text}\n{said}"


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    home = tmp_path_factory.mktemp("operator")
    public = Authority(home, "public")
    for path, name in zip(
        public.issue("web", "events.example.com", "127.0.0.1"),
        ("fullchain.pem", "privkey.pem"),
        strict=True,
    ):
        Path(path).rename(home / name)
    # Only root can enter pytest's directories.
    with tempfile.TemporaryDirectory() as root, closing(Hub(Path(root), https=True)) as made:
        made.directory.chmod(0o755)
        made.tls = ssl.create_default_context(cafile=public.path)
        with chdir(home):
            for mark, command in STEPS:
                if mark == "run":
                    follow(made, command)
        yield made


def test_the_guide_has_at_most_ten_commands_and_systemd_accepts_its_units(hub):
    units = sorted(filter(Path.is_file, (hub.directory / "etc/systemd/system").iterdir()))
    done = subprocess.run(
        ["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False
    )
    assert len(STEPS) <= 10 and len(units) == 10
    assert done.returncode == 0 and "spillway" not in done.stdout + done.stderr, done.stderr


@pytest.mark.parametrize(
    ("program", "secrets"),
    [
        ("web", {"web.key"}),
        ("archiver", {"archiver.token", "loader.token"}),
        ("loader", {"archiver.token", "loader.token", "seal-keys.pem"}),
        ("dispatcher", {"dispatcher.token", "seal-keys.pem"}),
        (
            "node",
            {
                "node.key",
                "peer.key",
                *(
                    f"{name}.token"
                    for name in (
                        "admin",
                        "operator",
                        "dispatcher",
                        "archiver",
                        "loader",
                        "sender",
                        "links",
                        "support",
                        "monitor",
                    )
                ),
            },
        ),
    ],
)
def test_a_program_can_read_only_its_own_secrets(hub, program, secrets):
    names = subprocess.check_output(
        [*as_user(hub, program), "find", hub.config, "-readable", "-printf", "%f "],
        text=True,
        cwd="/",
    ).split()
    assert {
        name for name in names if name.endswith((".key", ".token", ".env", "keys.pem"))
    } == secrets


def test_a_token_allows_only_its_job(hub):
    calls = {
        "send": ("/v1/send/events", {}),
        "bypass": ("/v1/send/archive", {}),
        "read": ("/v1/admin/GetRoute", {"source": "events"}),
        "link": ("/v1/admin/CreatePortalLink", {"tenant": "acme"}),
        "erase": ("/v1/admin/Erase", {"tenant": "acme", "keys": ["nobody"]}),
        "administer": ("/v1/admin/ListTokens", {}),
    }
    for name, allowed in {
        "sender": ["send"],
        "links": ["read", "link"],
        "support": ["read"],
        "monitor": ["read"],
        "archiver": ["read"],
        "loader": ["read"],
    }.items():
        assert [
            call
            for call, request in calls.items()
            if hub.request(*request, token=hub.token_of(name))[0] == 200
        ] == allowed


def test_events_are_delivered_and_archived_also_by_the_dispatcher_that_explain_suggests(hub):
    def send(mark):
        event = track(mark, "Signed Up")
        assert (
            hub.request(
                "/segment/events/acme/v1/batch", {"batch": [event]}, token=hub.token_of("sender")
            )[0]
            == 200
        )

    tool, archive = Amplitude(), hub.directory / "var/lib/spillway-archive"
    tool.waiting, tool._loses = [], False
    with tool.serving():
        hub.run(
            "destination",
            "apply",
            "amplitude",
            "--url",
            tool.origin + tool.path,
            "--allow-private",
            "--move-credentials",
        )
        assert "api_key" in hub.run("subscribe", "events", "acme", "amplitude")
        hub.run("tenant", "apply", "amplitude", "acme", "--value", "api_key=key-of-acme")
        assert "key-of-acme" not in hub.run("tenant", "export", "amplitude") + hub.run("export")
        send("ada.first")
        block_until(lambda: "ada.first" in tool.taken and hub.stats("archive")["messages"] == "0")
        assert any(archive.glob("events/*/*/*.jsonl.gz"))

        hub.stop("dispatcher")
        send("ada.second")
        remedy = block_until(
            lambda: re.search(
                r"start a dispatcher: (spillway [^;]*)", hub.run("explain", "amplitude")
            )
        )[1]
        with subprocess.Popen(
            shlex.split(remedy), env=hub.environment, stderr=subprocess.DEVNULL
        ) as dispatcher:
            try:
                block_until(
                    lambda: "ada.second" in tool.taken and hub.stats("amplitude")["messages"] == "0"
                )
            finally:
                dispatcher.terminate()

    # What root writes into the archive must stay readable for the archiver.
    before = set(archive.rglob("*"))
    hub.run("destination", "apply", "history", "--unordered")
    hub.run("replay", "history", "acme", "--whole-tenant", "--from", str(archive), "--yes")
    hub.take("history", 2)
    assert {path.stat().st_uid for path in set(archive.rglob("*")) - before} == {
        archive.stat().st_uid
    }


def test_the_commands_in_the_greeting_work(hub):
    hints = re.findall(r"^  \w+: +(.*)", hub.log_of("node"), re.MULTILINE)
    assert hints and all(shell(hub, hint) for hint in hints)


def test_the_hub_violates_the_checklist_only_by_being_one_machine(hub):
    """It also offers webhooks, as the guide says."""
    guide = (ROOT / "docs/operate/hub.md").read_text()
    for command in re.findall(r"`spillway ([^`]* webhooks[^`]*)`", guide):
        hub.run(*command.split())
    assert "webhooks" in hub.run("route", "show", "events")
    check = (
        "check",
        "--production",
        "--token-file",
        str(hub.config / "tokens/monitor.token"),
        *(f"--accept={item}" for item in OF_THE_MACHINE),
    )
    block_until(lambda: hub.stats("archive")["messages"] == "0")
    assert re.findall(r"\[([a-z-]+)\]", hub.run(*check, code=1)) == ["nodes"]
    hub.run(*check, "--accept", "nodes")
    customer = hub.make_token("read", tenants="acme")
    assert not hub.request("/v1/admin/GetClusterStatus", {"checklist": True}, token=customer)[1][
        "nodes"
    ][0].get("checklist")


def wait_until_loaded(hub, tenant):
    """Connects a warehouse with a sealed setting, and follows an event into its table."""
    hub.run("destination", "apply", "--recipe", "parquet")
    hub.run("tenant", "apply", "parquet", tenant, f"--url=dir://{tenant}", "--value=schema=sealed")
    batch = {"batch": [track("ada.loaded", "Signed Up")]}
    assert hub.request(f"/segment/events/{tenant}/v1/batch", batch)[0] == 200
    tables = hub.directory / "var/lib/spillway-warehouse" / tenant
    block_until(
        lambda: any(tables.glob("**/signed_up/[0-9]*.parquet")), lambda: hub.log_of("loader")
    )
    block_until(lambda: hub.call("ListAttempts", destination="parquet", tenant=tenant)["attempts"])


def test_the_loader_works_and_check_misses_it(hub):
    wait_until_loaded(hub, "initech")
    hub.stop("loader")
    block_until(lambda: not hub.stats("parquet")["consumers"])
    assert " load" in hub.run("check", code=1)


def test_the_timers_are_wanted_and_their_jobs_work(hub):
    wanted = hub.unit("spillway.target.d/timers.conf")["Wants"].split()
    assert wanted == [f"spillway-{job}.timer" for job in ("backup", "expire")]
    assert "files=0" in hub.run_job("expire", prefix=prefix_for(hub, "expire"))
    assert "/mnt/backups/spillway/hub-" in hub.run_job("backup")


async def test_a_missing_ca_is_named_as_the_likely_cause(hub, caplog):
    """Dispatchers, archivers and ingest log the client's warning, and commands print its errors."""
    async with Client(hub.node_address) as client, client.producer() as producer:
        await until(lambda: "--tls-ca" in caplog.text)
        for call in (
            lambda: client.wait_ready(0.01),
            lambda: client.cluster.status(timeout=1),
            lambda: producer.send("events", b"x", timeout=0.01),
        ):
            with pytest.raises(SpillwayError, match="--tls-ca"):
                await call()

    channels = Channels()
    web = Nodes([hub.node_address], channels, needs_tokens=True)
    watching = asyncio.create_task(web.watch())
    await until(lambda: "--tls-ca" in web.trouble)
    watching.cancel()
    await asyncio.wait([watching])
    await channels.close()


def test_a_node_that_is_started_by_hand_suggests_commands_that_work(hub, tmp_path):
    hub.close()
    assert "systemctl start spillway-node" in hub.run("status", code=4)
    hub.start("node", *OPTIONS["node"])
    block_until(lambda: "stop:" in hub.log_of("node"))
    *hints, _ = re.findall(r"^  \w+: +(.*)", hub.log_of("node"), re.MULTILINE)
    with chdir(tmp_path):
        assert "first event" in shell(hub, " && ".join(hints))


def owned_files(hub):
    """Returns the owner and group of each file by their names, with its mode and content."""
    users, groups = (
        {int(line.split(":")[2]): line.split(":")[0] for line in path.read_text().splitlines()}
        for path in (hub.directory / "etc/passwd", hub.directory / "etc/group")
    )
    folders = ("etc/spillway", "etc/systemd", "var/lib/spillway-archive")
    return {
        path: (users.get(stat.st_uid), groups.get(stat.st_gid), stat.st_mode, path.read_bytes())
        for folder in folders
        for path in (hub.directory / folder).rglob("*")
        if path.is_file() and (stat := path.stat())
    }


def test_a_restore_gives_each_file_to_its_user_although_the_ids_differ(hub, tmp_path):
    hub.run_job("backup")
    hub.close()
    before, keys = owned_files(hub), shutil.copy(hub.config / "seal-keys.pem", tmp_path)
    for folder in ("etc", "var", "usr", "operator"):
        shutil.rmtree(hub.directory / folder)
    (hub.directory / "etc").mkdir(mode=0o755)
    other_user = ["systemd-sysusers", f"--root={hub.directory}", "--inline", "u other - Other"]
    subprocess.run(other_user, check=True, capture_output=True)

    hub.run("hub", "restore", f"{hub.directory}/mnt/backups/spillway", "--seal-keys", keys)
    assert owned_files(hub) == before
    for program, folder in (("node", "spillway"), ("loader", "spillway-warehouse")):
        directory = hub.directory / "var/lib" / folder
        closed = [*as_user(hub, program), "find", directory, "-not", "-writable"]
        assert not subprocess.check_output(closed, cwd="/")
