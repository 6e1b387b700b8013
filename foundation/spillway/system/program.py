"""Adapts the commands in error messages to how Spillway was started and installed, so that a user
can paste them into a shell.

A hint may say `spillway status`, but that fails if `spillway` is not on the PATH. `as_called` puts
the path or the `python -m` form that the user has run in its place. `how_to_install` builds the pip
command for an optional dependency from the place that this package was installed from.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import sys
from pathlib import Path
from urllib.parse import unquote, urlsplit

from spillway.contract.text import quoted

NAME, PACKAGE, MODULE = "spillway", "spillway-queue", "spillway.cli.main"
# A command with its arguments, so that nothing is replaced inside a quoted name.
_COMMAND_IN_HINT = re.compile(
    rf"""(?:^|(?<=[:;] )|(?<=see )){NAME}( [a-z](?:'[^']*'|\\.|[^;'\\])*)"""
)


def program() -> str:
    """Returns what a shell runs this program by: `spillway` if PATH leads to it, else its path, or
    Python with its module."""
    called = sys.argv[0] if sys.argv else ""
    if getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", "") == MODULE:
        return f"{_shell_command(sys.executable)} -m {MODULE}"
    return (
        _shell_command(called)
        if Path(called).resolve().name == NAME or Path(called).name == NAME
        else NAME
    )


def as_called(hint: str) -> str:
    """Replaces `spillway` by `program` in the commands of a hint. Nodes write hints, too, and do
    not know how their reader calls it."""
    return _COMMAND_IN_HINT.sub(lambda found: program() + found[1], hint)


def _shell_command(path: str) -> str:
    """Returns a program's bare name if the PATH leads to it, and otherwise its path, quoted for a
    shell."""
    name = Path(path).name
    found = shutil.which(name)
    # Unlike `Path.resolve`, `abspath` does not follow symbolic links.
    return quoted(name if found and os.path.abspath(found) == os.path.abspath(path) else path)  # noqa: PTH100


def how_to_install(extra: str) -> str:
    """Returns the command that installs an extra from where this package came (PEP 610). No
    registry has the package, so its name alone would not work."""
    import importlib.metadata
    import importlib.util

    try:
        origin = json.loads(
            importlib.metadata.distribution(PACKAGE).read_text("direct_url.json") or ""
        )
        url = origin["url"]
    except ImportError, ValueError, KeyError:
        return f"install {PACKAGE}[{extra}] from where you got Spillway"
    pip = (
        f"{_shell_command(sys.executable)} -m pip"
        if importlib.util.find_spec("pip")
        else "uv pip"
        if shutil.which("uv")
        else "pip"
    )
    if origin.get("dir_info", {}).get("editable"):
        return f"{pip} install -e {quoted(f'{unquote(urlsplit(url).path)}[{extra}]')}"
    if vcs := origin.get("vcs_info"):
        # Older pips need a host.
        url = f"{vcs['vcs']}+{url.replace('file:///', 'file://localhost/')}@{vcs['commit_id']}"
    return f"{pip} install {quoted(f'{PACKAGE}[{extra}] @ {url}')}"
