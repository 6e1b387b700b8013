"""Puts the compiled modules into the wheel, if `scripts/native.py` has made them from these sources. Otherwise the wheel is pure Python."""
from __future__ import annotations

import subprocess
import sys
import sysconfig
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

FOLDER = "spillway/broker/_native"


class NativeHook(BuildHookInterface):
    """Is called by hatchling before it builds a wheel."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Adds the libraries, and marks the wheel as one for this Python and platform."""
        if version == "editable" or subprocess.run([sys.executable, Path(self.root, "scripts/native.py"), "--check"]).returncode:
            return
        python = f"cp{sys.version_info.major}{sys.version_info.minor}"
        platform = sysconfig.get_platform().replace("-", "_").replace(".", "_")
        build_data["force_include"][f"broker/{FOLDER}"] = FOLDER
        build_data.update(pure_python=False, tag=f"{python}-{python}-{platform}")
