"""Runs `make demo` with fewer messages."""
from __future__ import annotations

import subprocess
import sys

import pytest

from tests.integration.doc_page import ROOT


@pytest.mark.slow
def test_demo() -> None:
    """The demo kills and restarts one of three nodes, and some of its nine receivers fail for a while. Everything arrives in order, and
    only the event that its receiver rejects becomes a dead letter."""
    done = subprocess.run([sys.executable, "-m", "demo", "--events", "2000", "--seconds-max", "100", "--plain"], cwd=ROOT,
                          capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "SIGKILL to" in done.stdout and "started again" in done.stdout and done.stdout.rstrip().endswith("PASSED"), done.stdout
