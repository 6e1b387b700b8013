"""Checks commands in odd surroundings: closed or full streams, no home, any encoding, narrow
terminals."""

from __future__ import annotations

import asyncio
import os
import pwd
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType

import pytest
from rich.console import Console
from spillway.cli.output.tables import fitted
from spillway.client.programs.contexts import Contexts, default_path

from tests.golden import golden
from tests.scripts import load
from tests.unit.client.serving import serving

Run = Callable[..., tuple[int, str, str]]
WITHOUT_UTF8 = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0"}


async def typed(line: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs a line with `spillway` in it in a shell."""
    line = "unset GRPC_VERBOSITY; " + line.replace(
        "spillway", f"{sys.executable} -m spillway.cli.main"
    )
    return await asyncio.to_thread(
        subprocess.run,
        line,
        shell=True,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
        env={**os.environ, **environment},
    )


@pytest.mark.slow
async def test_nothing_is_acknowledged_that_nobody_gets() -> None:
    """If standard output is closed or its disk is full, `consume` fails and acknowledges
    nothing."""
    async with serving() as (cluster, _):
        environment = {"SPILLWAY_ADDRESS": cluster.addresses[0]}
        assert (await typed("spillway produce d one", **environment)).returncode == 0
        for command, why in (
            ("consume d -n 1 >&-", "Bad file descriptor"),
            ("consume d -n 1 > /dev/full", "No space left on device"),
            ("destination list > /dev/full", "No space left on device"),
        ):
            done = await typed(f"spillway {command}", **environment)
            assert done.returncode == 1 and golden(done.stderr).endswith(f": {why}\n"), command
        assert (await typed("spillway consume d -n 1 <&- 2>&-", **environment)).stdout == "one\n"


@pytest.mark.slow
async def test_closed_input() -> None:
    """Closed input is an error, and not taken for an empty one."""
    async with serving() as (cluster, _):
        done = await typed("spillway produce d <&-", SPILLWAY_ADDRESS=cluster.addresses[0])
        assert done.returncode == 2 and "input: " in golden(done.stderr)


@pytest.mark.slow
async def test_names_in_any_locale() -> None:
    """Arguments are UTF-8 whatever the locale says. Others are refused, and named."""
    async with serving() as (cluster, _):
        environment = {"SPILLWAY_ADDRESS": cluster.addresses[0], **WITHOUT_UTF8}
        assert (
            await typed("spillway produce d é --tenant Zoë --key ü", **environment)
        ).returncode == 0
        assert cluster.stored("d", "Zoë", "ü") == ["é".encode()]
        done = await typed("spillway peek d \"$(printf 'Zo\\353')\" k", **environment)
        assert (
            done.returncode == 2 and "UTF-8" in golden(done.stderr) and done.stderr.count("\n") == 1
        )


def test_no_home(monkeypatch: pytest.MonkeyPatch) -> None:
    """Contexts work without a home directory: in containers whose user has no name, and for system
    users."""

    def unknown(number: int) -> None:
        raise KeyError(number)

    monkeypatch.setattr(pwd, "getpwuid", unknown)
    monkeypatch.delenv("HOME")
    assert default_path({}) == Path("/.config/spillway/contexts.json")
    monkeypatch.setenv("HOME", "/dev/null")
    assert Contexts(default_path({})).current() is None


def test_tables_fit_narrow_terminals() -> None:
    """Less important columns go first, then the ends of long names."""
    head = ("name", "state", "bytes", "why")
    rows = [
        ("a-name-of-some-length", "well", "7 B", "because of something long"),
        ("b", "down", "1 B", ""),
    ]
    for width in (20, 30, 45, 80):
        console = Console(width=200)
        with console.capture() as capture:
            console.print(fitted(head, rows, ("bytes",), width, ("why", "bytes")))
        lines = capture.get().splitlines()
        assert max(len(line.rstrip()) for line in lines) <= width, lines
        assert "well" in capture.get()
        assert ("because" in capture.get()) == (width == 80) and (
            "a-name-of-some-length" in capture.get()
        ) == (width > 40)


@pytest.fixture(scope="module")
def script() -> ModuleType:
    """Returns the script that knows all commands."""
    return load("cli_page")


@pytest.mark.slow
def test_help_fits_80_columns(
    script: ModuleType, command_line: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The help of every command fits 80 columns, examples included."""
    monkeypatch.setenv("COLUMNS", "80")
    for leaf in script.leaves():
        code, out, _ = command_line(*leaf.path, "--help")
        assert code == 0 and max(map(len, out.splitlines())) <= 80, leaf.name
