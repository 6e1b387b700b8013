"""Tests the workload go on a machine without Go."""
from __future__ import annotations

from bench.go.comparison import measure
from bench.go.report import render_go


def test_it_is_skipped_and_says_why(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "SKIPPED: go is not installed" in render_go({"go": measure(tmp_path, True, None, print)})
