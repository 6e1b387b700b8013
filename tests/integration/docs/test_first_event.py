"""Sends the first event as README.md tells a new user to. It goes to web frameworks, set up as in
their own introductions, and to the receiver that the README starts."""

from __future__ import annotations

import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from testkit.ports import free_ports
from tests.integration import warm_commands
from tests.integration.cluster_process import ClusterProcesses
from tests.integration.doc_page import ROOT
from tests.waiting import block_until

APPS = Path(__file__).with_name("frameworks")
_COMMAND = re.compile(
    r"^\.venv/bin/(spillway (?:destination apply|produce) billing .*)$", re.MULTILINE
)
_ARRIVED = re.compile(r"\border\W+1\b")


def commands() -> list[str]:
    """Returns the README's commands that give the destination `billing` its URL and its first
    event."""
    found = _COMMAND.findall((ROOT / "README.md").read_text())
    return found[: next(place for place, command in enumerate(found) if " produce " in command) + 1]


@contextmanager
def running(
    argv: list[str], directory: Path, log: Path, environment: dict[str, str] | None = None
) -> Iterator[None]:
    """Runs a process that writes to a log, and ends it after the block."""
    with (
        log.open("wb") as file,
        subprocess.Popen(
            argv, cwd=directory, stdout=file, stderr=file, env={**os.environ, **(environment or {})}
        ) as process,
    ):
        try:
            yield
        finally:
            process.terminate()


def listens(port: int) -> bool:
    """Returns whether something accepts connections at a port."""
    with socket.socket() as one:
        return one.connect_ex(("127.0.0.1", port)) == 0


def python_app(name: str, port: int) -> list[str]:
    """Returns the command that starts a receiver in Python, as the framework's documentation
    says."""
    if name == "examples/receiver.py":
        return [sys.executable, str(ROOT / name), "--port", str(port)]
    if name == "fastapi":
        return [sys.executable, "-m", "uvicorn", "fastapi_app:app", "--port", str(port)]
    return [sys.executable, "-m", "flask", "--app", "flask_app", "run", "--port", str(port)]


def express_app(directory: Path) -> list[str]:
    """Installs the versions of Express that the lock file pins. Returns the command that starts the
    receiver."""
    node, npm = shutil.which("node"), shutil.which("npm")
    if node is None or npm is None:
        pytest.skip("node and npm are not installed: see https://nodejs.org")
    for name in ("package.json", "package-lock.json", "express_app.js"):
        shutil.copy(APPS / name, directory)
    run = partial(
        subprocess.run, cwd=directory, capture_output=True, text=True, timeout=120, check=False
    )
    installed = run([npm, "ci", "--no-audit", "--no-fund", "--prefer-offline"])
    if installed.returncode and (asked := run([npm, "view", "express", "version"])).returncode:
        pytest.skip(
            "npm reaches no registry: Express is not tried: "
            f"{asked.stderr.strip().splitlines()[-1:]}"
        )
    assert not installed.returncode, installed.stderr
    return [node, "express_app.js"]


@pytest.mark.parametrize(
    "framework",
    [
        "examples/receiver.py",
        "flask",
        pytest.param("fastapi", marks=pytest.mark.long),
        pytest.param("express", marks=pytest.mark.long),
    ],
)
def test_the_first_event(
    cluster: Callable[..., ClusterProcesses], tmp_path: Path, framework: str
) -> None:
    """The README's commands, exactly as written, deliver the event as JSON to each kind of
    receiver."""
    (port,) = free_ports(1)
    directory = tmp_path / "express"
    directory.mkdir()
    argv = express_app(directory) if framework == "express" else python_app(framework, port)
    address = cluster().addresses[0]
    environment = warm_commands.first_in({**os.environ, "SPILLWAY_ADDRESS": address}, servers=True)
    log = tmp_path / "receiver.log"
    with (
        running(argv, directory if framework == "express" else APPS, log, {"PORT": str(port)}),
        running(["spillway", "dispatch"], ROOT, tmp_path / "dispatcher.log", environment),
    ):
        block_until(lambda: listens(port), log.read_text)
        for command in commands():
            typed = command.replace("127.0.0.1:8080", f"127.0.0.1:{port}")
            done = subprocess.run(
                ["bash", "-c", typed],
                capture_output=True,
                text=True,
                timeout=60,
                check=False,
                env=environment,
            )
            assert done.returncode == 0, f"{typed}: {done.stderr}"
        block_until(lambda: _ARRIVED.search(log.read_text()), log.read_text)
