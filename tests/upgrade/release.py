"""Provides earlier releases beside the current one: their source from this repository's history,
and processes that run it."""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path
from typing import NamedTuple

from tests.integration.cluster_process import NodeProcess

ROOT = Path(__file__).resolve().parents[2]


class Known(NamedTuple):
    """Describes a release."""

    version: str
    commit: str
    level: int  # highest feature level that it knows


# One release for each stored format. The folder `stored` has data that each has written.
RELEASES = (
    Known("0.1.0", "8d6b66683c0d235888b597b249349ec47728ae8f", 1),
    Known("0.3.0", "0bb696f", 3),
    Known("0.4.0", "ddbff2f", 4),
    Known("0.5.0", "0ef9b2c1", 5),
    Known("0.6.0", "3d0a1466", 6),
    Known("0.7.0", "4182c7c1", 7),
    Known("0.8.0", "e25a9901", 8),
)
LAST = RELEASES[-1]  # the only one that tests run, and that must work beside this version


def write_source(commit: str, directory: Path, *folders: str) -> None:
    """Writes some folders of a commit to a directory. Raises LookupError if the history does not
    have the commit."""
    if subprocess.run(
        ["git", "cat-file", "-e", commit + "^{commit}"], cwd=ROOT, capture_output=True
    ).returncode:
        raise LookupError(
            f"the history here has no {commit}: get all of it (git fetch --unshallow) to test "
            "upgrades"
        )
    archive = subprocess.run(
        ["git", "archive", "--format=zip", commit, *folders],
        cwd=ROOT,
        capture_output=True,
        check=True,
    )
    zipfile.ZipFile(io.BytesIO(archive.stdout)).extractall(directory)


class Release:
    """A release whose source is in a directory."""

    def __init__(self, known: Known, directory: Path) -> None:
        """Writes the release's source to a directory. Raises LookupError if the history does not
        have it."""
        self.version, commit, self.level = known
        write_source(commit, directory, "pyproject.toml")
        project = tomllib.loads((directory / "pyproject.toml").read_text())
        folders = project["tool"]["hatch"]["build"]["dev-mode-dirs"]
        write_source(commit, directory, *folders)
        # 0.1.0 reads its version from the environment, which would give that of the current tree.
        told = directory / f"spillway-{self.version}.dist-info"
        told.mkdir()
        (told / "METADATA").write_text(
            f"Metadata-Version: 2.1\nName: spillway\nVersion: {self.version}\n"
        )
        # Its commands, too, would be found by the entry points of the current tree.
        commands = project["project"]["entry-points"]["spillway.commands"]
        (told / "entry_points.txt").write_text(
            f"[console_scripts]\nspillway = {project['project']['scripts']['spillway']}\n"
            "[spillway.commands]\n"
            + "".join(f"{name} = {code}\n" for name, code in commands.items())
        )
        self.env = {
            "PYTHONPATH": os.pathsep.join(str(directory / folder) for folder in (".", *folders))
        }
        """Environment for processes. Its paths come before the installed ones, which lead to the
        current tree."""
        code = (
            "import spillway.broker.app as a, spillway.client as c, importlib.metadata as m; "
            "main = m.entry_points(group='console_scripts')['spillway'].load(); "
            "print(a.__file__, c.__file__, main.__code__.co_filename)"
        )
        where = subprocess.run(
            [sys.executable, "-c", code],
            env={**os.environ, **self.env},
            capture_output=True,
            text=True,
            check=True,
        ).stdout.split()
        assert len(where) == 3 and all(Path(path).is_relative_to(directory) for path in where), (
            where
        )

    def run(self, node: NodeProcess) -> None:
        """Makes a node run this release from its next start on."""
        node.env = self.env
