"""Runs a node with the given settings, and the console beside it, for `make run`. The node takes over this process."""
from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

SPILLWAY = str(Path(sys.executable).with_name("spillway"))


def run_console(settings: list[str], node: int) -> None:
    """Runs `spillway web` for as long as the node lives. If the settings are wrong, the node says so."""
    try:
        listen = json.loads(subprocess.run([SPILLWAY, "config", *settings], capture_output=True, check=False).stdout)["listen"]
    except ValueError:
        return
    console = subprocess.Popen([SPILLWAY, "web", "--address", listen, "--log-level", "error"])
    while os.getppid() == node and console.poll() is None:
        time.sleep(0.1)
    console.terminate()


if __name__ == "__main__":
    own = os.getpid()
    if os.fork():
        os.execv(SPILLWAY, [SPILLWAY, "serve", *sys.argv[1:]])
    try:
        run_console(sys.argv[1:], own)
    except KeyboardInterrupt:
        pass
