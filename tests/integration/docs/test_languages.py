"""Runs the command of each language in docs/build/languages.md against a real node."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from spillway.client import sync

from tests.integration.cluster_process import ClusterProcesses
from tests.integration.doc_page import ROOT, blocks, checkout

pytestmark = pytest.mark.xdist_group("languages")

HOW_TO_GET = {"npm": "see https://nodejs.org", "mvn": "see `make maven`"}
OFFLINE = re.compile("ENOTFOUND|EAI_AGAIN|Unknown host|Temporary failure in name resolution")
ENVIRONMENT = {
    "MAVEN_OPTS": f"{os.environ.get('MAVEN_OPTS', '')} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    "NPM_CONFIG_AUDIT": "false",
    "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
}


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    """Runs one node for all languages. Each has its own destination."""
    nodes = ClusterProcesses(tmp_path_factory.mktemp("languages"), 1)
    try:
        nodes.start()
        yield nodes.addresses[0]
    finally:
        nodes.end()


@pytest.mark.parametrize(
    ("language", "tool"),
    [("typescript", "npm"), pytest.param("java", "mvn", marks=pytest.mark.long)],
)
def test_one_command_generates_builds_and_runs(address, tmp_path, language, tool):
    found = list(blocks(ROOT / "docs" / "build/languages.md"))
    command, loop = next(
        (found[i - 1].text, one) for i, one in enumerate(found) if one.language == language
    )
    assert (
        loop.text in (ROOT / "docs/build" / loop.argument).read_text()
        and len(loop.text.splitlines()) <= 20
    )
    if not shutil.which(tool):
        pytest.skip(f"{tool} is not installed: {HOW_TO_GET[tool]}")
    checkout(tmp_path)
    done = subprocess.run(
        command.replace("127.0.0.1:7070", address),
        shell=True,
        cwd=tmp_path / "examples" / language,
        text=True,
        env=os.environ | ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        timeout=280,
    )
    if done.returncode and OFFLINE.search(done.stdout):
        pytest.skip(f"{tool} cannot fetch its packages")
    assert (done.returncode, re.findall(r"acme/order-1: (\w+)", done.stdout)) == (
        0,
        ["created", "paid", "shipped"],
    ), done.stdout
    with sync.Client(address) as client:
        assert client.admin.destination_stats(f"example-{language}").acked_total == 3
