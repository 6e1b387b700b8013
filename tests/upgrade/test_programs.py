"""Tests that programs written for the last release run unchanged with today's package and
nodes."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import pytest
from spillway.client.files.policy_file import load_destinations, load_routes

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.doc_page import blocks
from tests.upgrade.release import LAST, ROOT, write_source

PROGRAMS = {
    "app.py",
    "customer_data.py",
    "fan_out.py",
    "forwarder.py",
    "guide.py",
    "ordered_consumer.py",
    "pools.py",
    "produce.py",
    "raw.py",
    "redrive.py",
    "webhooks.py",
}
ARGUMENTS = {"customer_data.py": ["--imported", "5000"]}
# Examples that use nothing of Spillway: they are receivers, or read the API of another service.
STANDALONE = ("receiver.py", "relay.py", "export_segment.py", "export_svix.py")
ADDRESS = "127.0.0.1:7070"  # where these programs look for a node


@pytest.fixture
def released(tmp_path: Path) -> Path:
    """Writes the release's examples and documentation to a directory. The programs of its pages
    become files in `programs`."""
    try:
        write_source(LAST.commit, tmp_path, "examples", "docs")
    except LookupError as error:
        pytest.skip(f"OLD PROGRAMS ARE NOT TESTED: {error}")
    for name in STANDALONE:
        (tmp_path / "examples" / name).unlink(missing_ok=True)
    (tmp_path / "programs").mkdir()
    for page in (tmp_path / "docs").rglob("*.md"):
        for block in blocks(page):
            if block.mark == "program":
                with (tmp_path / "programs" / block.argument).open("a") as file:
                    file.write(block.text + "\n\n")
    return tmp_path


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """Starts a node of this version, and returns its address."""
    processes = ClusterProcesses(tmp_path, 1)
    try:
        processes.start()
        yield processes.addresses[0]
    finally:
        processes.end()


def failures(
    programs: Iterable[Path], address: str, environment: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Runs programs one after the other. Returns the output of those that failed."""
    found = {}
    for program in programs:
        text = program.read_text()
        assert ADDRESS in text, f"{program.name} does not say where its node is"
        program.write_text(text.replace(ADDRESS, address))
        done = subprocess.run(
            [sys.executable, str(program), *ARGUMENTS.get(program.name, ())],
            env={**os.environ, **(environment or {})},
            capture_output=True,
            text=True,
            timeout=60,
        )
        if done.returncode:
            found[program.name] = done.stderr
    return found


def test_programs_of_a_release_run(released: Path, address: str) -> None:
    """The release's examples, and the programs in its documentation, still run. They check what
    they get, and end by themselves."""
    examples, programs = (
        sorted((released / folder).glob("*.py")) for folder in ("examples", "programs")
    )
    assert {one.name for one in (*examples, *programs)} == PROGRAMS
    assert failures([*examples, *programs], address) == {}


def test_programs_of_a_release_are_typed(released: Path) -> None:
    """The programs in the release's documentation still pass the type checker, so no argument
    accepts less, and no result can be more than before."""
    checked = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", *map(str, (released / "programs").glob("*.py"))],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert not checked.returncode, checked.stdout


@pytest.mark.long
def test_a_client_that_breaks_programs_is_found(
    released: Path, address: str, tmp_path: Path
) -> None:
    """If an argument is renamed, the example that uses it fails. So these tests do notice a client
    that breaks programs."""
    shutil.copytree(ROOT / "client", tmp_path / "client")
    producer = tmp_path / "client" / "spillway" / "client" / "producer" / "producer.py"
    producer.write_text(producer.read_text().replace("dedup_id", "unique_id"))
    found = failures(
        [released / "examples" / "produce.py"], address, {"PYTHONPATH": str(tmp_path / "client")}
    )
    assert "dedup_id" in found["produce.py"]


def test_policy_files_of_a_release_are_read(released: Path) -> None:
    """The policy file in the release's documentation, which has a table of every kind, can still be
    read."""
    (page,) = (released / "docs").rglob("policies.md")
    (text,) = re.findall(r"^```toml\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL)
    path = released / "policies.toml"
    path.write_text(text)
    assert [one.name for one in load_destinations(path).values()] == ["billing", "metrics"]
    assert [one.source for one in load_routes(path).values()] == ["events"]
