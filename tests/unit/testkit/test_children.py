"""Processes that the demo starts end with it, however it ends."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from testkit import signals
from testkit.children import ROOT, Children

FOREVER = "import time; time.sleep(1000)"
STUBBORN = (
    "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', "
    "flush=True); time.sleep(1000)"
)
PARENT = """
import asyncio, sys
from pathlib import Path
from testkit.children import Children

async def main():
    async with Children(Path(sys.argv[1])) as children:
        child = await children.start("child", sys.executable, "-c", "print('up', flush=True); import time; time.sleep(1000)",
                                     pipe=True)
        await child.process.stdout.readline()
        print(child.process.pid, flush=True)
        await child.process.wait()

asyncio.run(main())
"""  # noqa: E501


async def test_ended_on_leaving(tmp_path: Path) -> None:
    """Leaving `Children` ends the processes that still run, also after an error."""
    with pytest.raises(ZeroDivisionError):
        async with Children(tmp_path) as children:
            child = await children.start("child", sys.executable, "-c", FOREVER)
            assert child.running
            raise ZeroDivisionError
    assert child.process.returncode == -signal.SIGTERM


async def test_stubborn(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that ignores SIGTERM is killed."""
    monkeypatch.setattr("testkit.children.END_SECONDS_MAX", 0.1)
    async with Children(tmp_path) as children:
        child = await children.start("child", sys.executable, "-c", STUBBORN, pipe=True)
        assert child.process.stdout is not None
        assert await child.process.stdout.readline() == b"ready\n"
    assert child.process.returncode == -signal.SIGKILL


async def test_log(tmp_path: Path) -> None:
    """A child's output goes to its log."""
    async with Children(tmp_path) as children:
        child = await children.start("child", sys.executable, "-c", "print(1); print(2)")
        await child.process.wait()
        assert child.tail(1) == "2" and (tmp_path / "child.log").read_text() == "1\n2\n"


@pytest.mark.skipif(sys.platform != "linux", reason="the kernel's parent-death signal is Linux's")
def test_parent_killed(tmp_path: Path) -> None:
    """If the demo is killed, its children end, too."""
    with subprocess.Popen(
        [sys.executable, "-c", PARENT, str(tmp_path)], cwd=ROOT, stdout=subprocess.PIPE
    ) as parent:
        assert parent.stdout is not None
        child = int(parent.stdout.readline())
        parent.kill()
        signals.wait_ended([child])
