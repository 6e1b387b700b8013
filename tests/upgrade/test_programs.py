"""Tests that programs written for an earlier release run unchanged with today's package and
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
from tests.upgrade.release import RELEASES, ROOT, Known, write_source

FIRST = {
    "fan_out.py",
    "ordered_consumer.py",
    "produce.py",
    "redrive.py",
    "webhooks.py",
    "bridge.py",
    "guide.py",
    "raw.py",
}
# Earlier releases have those of 0.3.0.
PROGRAMS = {"0.3.0": FIRST, "0.4.0": FIRST | {"customer_data.py", "pools.py", "app.py"}}
PROGRAMS["0.5.0"] = PROGRAMS["0.6.0"] = PROGRAMS["0.7.0"] = PROGRAMS["0.4.0"]
PROGRAMS["0.8.0"] = PROGRAMS["0.4.0"] - {"bridge.py"} | {"forwarder.py"}
ARGUMENTS = {"customer_data.py": ["--imported", "5000"]}
# Examples that use nothing of Spillway: they are receivers, or read the API of another service.
STANDALONE = ("receiver.py", "relay.py", "export_segment.py", "export_svix.py")
ADDRESS = "127.0.0.1:7070"  # where these programs look for a node


@pytest.fixture(
    params=[known for known in RELEASES if known.version in PROGRAMS],
    ids=lambda known: known.version,
)
def release(request: pytest.FixtureRequest) -> Known:
    """Provides each release with programs of its own."""
    return request.param


@pytest.fixture
def released(release: Known, tmp_path: Path) -> Path:
    """Writes the release's examples and documentation to a directory. The programs of its pages
    become files in `programs`."""
    try:
        write_source(release.commit, tmp_path, "examples", "docs")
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


def is_tested_earlier(release: Known, example: Path) -> bool:
    """Returns whether the release before had the very same example, which has then been run."""
    earlier = RELEASES[RELEASES.index(release) - 1]
    differs = ["git", "diff", "--quiet", earlier.commit, release.commit, "--"]
    return (
        earlier.version in PROGRAMS
        and subprocess.run([*differs, f"examples/{example.name}"], cwd=ROOT).returncode == 0
    )


def test_programs_of_a_release_run(release: Known, released: Path, address: str) -> None:
    """The release's examples, and the programs in its documentation, still run. They check what
    they get, and end by themselves."""
    examples, programs = (
        sorted((released / folder).glob("*.py")) for folder in ("examples", "programs")
    )
    assert {one.name for one in (*examples, *programs)} == PROGRAMS[release.version]
    changed = [one for one in examples if not is_tested_earlier(release, one)]
    assert failures([*changed, *programs], address) == {}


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


@pytest.mark.parametrize("release", RELEASES[-1:], ids=lambda known: known.version, indirect=True)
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
