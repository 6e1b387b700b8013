"""Tests the process in which a role runs."""

from __future__ import annotations

import subprocess
import sys


def test_a_role_starts_without_any_module_of_this_version():
    """In a comparison, it runs with an earlier release, which has other modules."""
    program = "import sys; sys.modules['spillway'] = None; import bench.worker"
    subprocess.run([sys.executable, "-c", program], check=True)
