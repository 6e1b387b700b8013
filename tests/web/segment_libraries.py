"""Installs Segment's libraries, in the versions that the files of segment_senders pin."""

from __future__ import annotations

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

SENDERS = Path(__file__).with_name("segment_senders")
_INSTALL = {
    "npm": "ci --no-audit --no-fund --prefer-offline --ignore-scripts",
    "go": "build -buildvcs=false -o outage outage.go",
    "mvn": "-q -B dependency:copy-dependencies -DoutputDirectory=jars",
}
_HOW_TO_GET = {
    "npm": "see https://nodejs.org",
    "go": "https://go.dev/dl",
    "mvn": "https://maven.apache.org/install (Maven 3.10, with Java 25)",
}


def installed(directory, *tools):
    """Returns a copy of the senders' folder, with the libraries that these tools fetch. Skips the
    test if a tool is missing."""
    for tool in tools:
        if not shutil.which(tool):
            pytest.skip(f"{tool} is not installed: {_HOW_TO_GET[tool]}")
    folder = shutil.copytree(SENDERS, directory / "senders")
    with ThreadPoolExecutor() as threads:
        list(
            threads.map(
                lambda tool: run(tool, *_INSTALL[tool].split(), cwd=folder, seconds=280), tools
            )
        )
    return folder


def run(*command, cwd=None, seconds=120):
    done = subprocess.run(
        command, cwd=cwd, capture_output=True, text=True, timeout=seconds, check=False
    )
    assert not done.returncode, done.stdout + done.stderr
    return done.stdout


def page_with_library(browser, libraries, server):
    """Returns a page of `server` that has loaded the script of the library for browsers."""
    page = browser.new_page()
    page.goto(f"http://{server.address}/livez")
    page.add_script_tag(
        content=(libraries / "node_modules/@segment/analytics-next/dist/umd/index.js").read_text()
    )
    return page
