"""Runs `spillway dev --example`, and the quickstart on it. QUICKSTART_VENV names another
environment to take `spillway` from."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest
from spillway.cli.example.hub import TENANTS, set_up
from spillway.client import Client, DeliveryOutcome, sync
from spillway.client.programs.running import Failed

from testkit.ports import free_ports
from tests.integration.doc_page import ROOT, Page, blocks, commands
from tests.waiting import block_until

pytestmark = pytest.mark.skipif(
    not shutil.which("curl"), reason="curl is not installed: apt-get install curl"
)

PAGE = ROOT / "docs" / "start/quickstart.md"
OTHER = os.environ.get("QUICKSTART_VENV")
BIN = Path(OTHER or sys.prefix).absolute() / "bin"
# An installed wheel runs as it does for a user: compiled if it can, whatever conftest.py has chosen
# for the checkout.
ENVIRONMENT = {
    "PATH": f"{BIN}:/usr/local/bin:/usr/bin:/bin",
    **({"SPILLWAY_NATIVE": "", "PYTHONPATH": ""} if OTHER else {}),
}


def test_the_quickstart(tmp_path):
    """In an empty directory, every command after the installation does what the page says, and only
    the reader's file is left."""
    assert (BIN / "spillway").exists()
    page = Page(PAGE, tmp_path, ENVIRONMENT)
    assert page.run() == 7
    assert {path.name for path in tmp_path.iterdir()} == {".page", "send.py"}


def test_the_quickstart_is_short_and_installs_as_the_readme_does():
    typed = [
        command.text
        for block in blocks(PAGE)
        if block.language == "console"
        for command in commands(block.text)
    ]
    assert len(typed) <= 8 and len(PAGE.read_text().split()) <= 900
    readme = (ROOT / "README.md").read_text()
    assert typed[0].removesuffix(" segment-analytics-python") in readme and typed[1] in readme


@contextmanager
def example(directory, *flags):
    """Runs the example on free ports. Yields its process, its node's address, and a function that
    returns what it has printed."""
    address, peers = (f"127.0.0.1:{port}" for port in free_ports(2))
    log = directory / "log"
    (directory / "tmp").mkdir()
    with (
        log.open("wb") as file,
        subprocess.Popen(
            [
                BIN / "spillway",
                "dev",
                "--example",
                "--listen",
                address,
                "--peer-listen",
                peers,
                "--web-listen",
                "127.0.0.1:0",
                "--example-port",
                "0",
                *flags,
            ],
            cwd=directory,
            stdout=file,
            stderr=file,
            env=os.environ | ENVIRONMENT | {"TMPDIR": str(directory / "tmp")},
        ) as process,
    ):
        try:
            yield process, address, log.read_text
        finally:
            process.kill()


def typed(command):
    return subprocess.run(
        shlex.split(command),
        env=os.environ | ENVIRONMENT,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout


def test_the_hub_lives_and_its_hints_work(tmp_path):
    """Though the stand-ins' port is taken, every subscription but the failing one gets events, and
    that one does after the repair. When the example is killed, its node ends, too."""
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        example(tmp_path, "--example-port", str(taken.getsockname()[1])) as (
            process,
            address,
            said,
        ),
    ):
        block_until(lambda: "stop:" in said(), said)
        hints = dict(re.findall(r"^  (\w+): +(.*)", said(), re.MULTILINE))
        assert "<html" in typed(f"curl -sSfL {hints['portal']}") and "globex" in hints["portal"]

        with sync.Client(address) as client:

            def delivered(tenant):
                return {
                    one.destination
                    for one in client.admin.list_deliveries(
                        tenant, outcomes=[DeliveryOutcome.DELIVERED], limit=0
                    )
                }

            block_until(lambda: "HTTP 500" in typed(hints["failing"]), said)
            block_until(
                lambda: all(
                    delivered(tenant) >= set(names) - {"webhooks"}
                    for tenant, names in TENANTS.items()
                ),
                said,
            )
            block_until(lambda: "webhooks" in delivered("initech"), said)
            assert "webhooks" not in delivered("globex")
            assert "must be a number" in typed(hints["repair"].replace("times=0", "times=-1"))
            assert "one of slack" in typed(hints["repair"].replace("webhooks", "nothing"))
            typed(hints["repair"])
            client.admin.unpark("webhooks", "globex")  # or the next probe may be a minute away
            block_until(lambda: "webhooks" in delivered("globex"), said)
        tables = tmp_path / hints["tables"].partition(",")[0]
        block_until(lambda: any(tables.glob("globex/**/tracks/[0-9]*.parquet")), said)
        process.send_signal(signal.SIGKILL)
        block_until(lambda: not any((tmp_path / "tmp").iterdir()), said)
    assert "Traceback" not in said()


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        (("--no-web", "--no-dispatch"), "--no-web"),
        (("--shards", "0"), "shards"),
        (("--example-port", "70000"), "65535"),
    ],
)
def test_wrong_flags_are_refused_and_leave_nothing(tmp_path, flags, why):
    with example(tmp_path, *flags) as (process, _, said):
        assert process.wait(60) == 2 and why in said() and "Traceback" not in said(), said()
    assert {path.name for path in tmp_path.rglob("*")} == {"log", "tmp"}


def test_a_directory_with_the_archives_name_is_left_alone(tmp_path):
    (tmp_path / "spillway-example-archive").mkdir()
    with example(tmp_path) as (process, _, said):
        assert process.wait(60) == 2 and "another directory" in said()
    assert (tmp_path / "spillway-example-archive").exists()


async def test_a_node_with_a_destination_of_the_same_name_is_not_changed(cluster):
    async with Client(cluster().addresses) as client:
        await client.admin.create_destination("slack")
        with pytest.raises(Failed, match=r"'slack'.*--data-dir"):
            await set_up(client.admin, "http://127.0.0.1:1")
        assert [one.name async for one in client.admin.list_destinations()] == ["slack"]


async def test_a_destination_named_warehouse_is_left_alone(cluster):
    async with Client(cluster().addresses) as client:
        own = await client.admin.create_destination("warehouse")
        name = await set_up(client.admin, "http://127.0.0.1:1")
        assert await client.admin.get_destination("warehouse") == own
        assert {one.name async for one in client.admin.list_tenants(name)} == set(TENANTS)
