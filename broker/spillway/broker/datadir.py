"""Checks whose a data directory is and which format it has, before anything in it is opened.

The file `node.json` makes a directory a data directory. A restore writes it last, and has a file
`restoring` there until then. So what a crash leaves of a restore is no data directory: `serve`
refuses it, and the next restore begins anew.

The format is the feature level of the data. A version that does not know that level refuses the
directory, before it could take a row for damage.
"""

from __future__ import annotations

import fcntl
import json
import logging
import shutil
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from spillway.broker.config import NodeConfig
from spillway.broker.core import features
from spillway.broker.errors import DataDirError
from spillway.contract.limits import SHARDS_MAX
from spillway.system.durable import sync_folder, temporary_of, write_whole

log = logging.getLogger(__name__)

FILE = "node.json"
RESTORING = "restoring"  # locked while a restore is at work
_STORES = ("log", "log.synced", "state")


def claim(config: NodeConfig) -> Path:
    """Creates the directory, or checks that it is this node's. Returns its path. Raises
    DataDirError with the remedy."""
    path = Path(config.data_dir)
    file = path / FILE
    expected = _settings(config)
    try:
        make_private(path)
        if not file.exists():
            if (path / RESTORING).exists():
                raise DataDirError(
                    f"data_dir {path} holds an unfinished restore; run `spillway restore` again, "
                    "or empty the directory to begin without the backup"
                )
            # A first start that was cut short leaves the temporary file.
            if any(child != temporary_of(file) for child in path.iterdir()):
                raise DataDirError(
                    f"data_dir {path} is not empty and not a Spillway directory; use an empty one"
                )
            write_whole(file, json.dumps(expected, indent=1))
            return path
        stored = json.loads(file.read_text())
    except OSError as error:
        raise DataDirError(f"data_dir {path} cannot be used: {error.strerror}") from None
    except ValueError, RecursionError:
        raise DataDirError(
            f"{file} is damaged; restore it from a backup, or restart this node with an empty "
            "data directory"
        ) from None

    if not isinstance(stored, dict) or not isinstance(stored.get("format"), int):
        raise DataDirError(
            f"{file} is damaged; restore it from a backup, or restart this node with an empty "
            "data directory"
        )

    if stored["format"] > features.LEVEL_MAX:
        raise DataDirError(
            f"data_dir {path} has format {stored['format']}, written by a newer Spillway; this "
            f"version reads up to {features.LEVEL_MAX}: start the newer version, or use another "
            "directory"
        )
    # This refuses a format that is too old for this version, or above the setting
    # `feature_level_max`.
    if why := features.refusal(stored["format"], features.known(config.feature_level_max)):
        raise DataDirError(f"data_dir {path}: {why}")

    for setting, remedy in (
        ("node_id", "start that node here, or use another directory"),
        ("cluster", "a directory never changes clusters; use another one"),
        ("shards", "it is fixed when a cluster is created; restore the original value"),
        ("replicas", "it is fixed when a cluster is created; restore the original value"),
    ):
        if stored.get(setting) != expected[setting]:
            raise DataDirError(
                f"data_dir {path} belongs to {setting} {stored.get(setting)!r}, not "
                f"{expected[setting]!r}; {remedy}"
            )
    return path


@dataclass
class RestoreMarker:
    """Describes a directory that a restore fills."""

    path: Path
    level: int = features.LEVEL_MIN
    """The feature level of the data. The code that fills the directory sets it."""


@contextmanager
def restoring(config: NodeConfig) -> Iterator[RestoreMarker]:
    """Gives an empty directory to fill. It becomes the node's data directory, durably, when the
    block ends without an error. Raises DataDirError with the remedy if there is something in it."""
    path = Path(config.data_dir)
    try:
        make_private(path)
        _check_restorable(path)
        marker = (path / RESTORING).open("wb")
    except OSError as error:
        raise DataDirError(f"data_dir {path} cannot be used: {error.strerror}") from None

    with marker:
        try:
            fcntl.flock(marker, fcntl.LOCK_EX | fcntl.LOCK_NB)
            _check_restorable(path)  # another restore may just have finished
            for name in _STORES:
                if (path / name).is_dir():
                    shutil.rmtree(path / name)
                else:
                    (path / name).unlink(missing_ok=True)
        except BlockingIOError:
            raise DataDirError(
                f"another restore is running in data_dir {path}; wait for it, or use another "
                "directory"
            ) from None
        except OSError as error:
            raise DataDirError(
                f"the files that an earlier restore left in data_dir {path} cannot be removed: "
                f"{error.strerror}"
            ) from None

        filled = RestoreMarker(path)
        yield filled
        try:
            write_whole(
                path / FILE, json.dumps({**_settings(config), "format": filled.level}, indent=1)
            )
            (path / RESTORING).unlink()
            sync_folder(path.absolute().parent)
        except OSError as error:
            raise DataDirError(f"data_dir {path} cannot be written: {error.strerror}") from None


def make_private(path: Path) -> None:
    """Creates a directory, and keeps other users out of it, as it has secrets and payloads. One
    that exists keeps the rights of its group, which a volume may depend on."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    mode = stat.S_IMODE(path.stat().st_mode)
    # A directory with files but no `node.json` may not be Spillway's, so its rights stay as they
    # are.
    if mode & stat.S_IRWXO and (not any(path.iterdir()) or (path / FILE).exists()):
        try:
            path.chmod(mode & ~stat.S_IRWXO)
        except OSError as error:
            log.warning(
                "other users of this machine can read data_dir %s (%s): as its owner, run chmod "
                "o= on it",
                path,
                error.strerror,
            )


def _check_restorable(path: Path) -> None:
    present = {child.name for child in path.iterdir()}
    if FILE in present:
        raise DataDirError(
            f"data_dir {path} has the data of a node, which a restore never overwrites; use "
            "another directory, or move this directory away if its cluster no longer exists"
        )
    if present and RESTORING not in present:
        raise DataDirError(
            f"data_dir {path} is not empty; use an empty directory, or one that does not exist"
        )


def _settings(config: NodeConfig) -> dict[str, Any]:
    """Returns what `node.json` says at first. Only the format can change later, and `data_layout`
    adds to it."""
    return {
        "format": features.LEVEL_MIN,
        "node_id": config.node_id,
        "cluster": config.cluster,
        "shards": config.shards,
        "replicas": config.replicas,
    }


def shards_in(config: NodeConfig) -> int:
    """Returns the number of shards that the data directory was made for; 0 if it does not say.

    `shard_count` uses it if the settings name none. The supervisor also learns from it which number
    the process that prepared the stores has chosen.
    """
    try:
        shards = read(Path(config.data_dir))["shards"]
    except OSError, ValueError, RecursionError, LookupError, TypeError:
        # `claim` says what is wrong.
        return 0
    return shards if isinstance(shards, int) and 1 <= shards <= SHARDS_MAX else 0


def read(path: Path) -> dict[str, Any]:
    """Returns what `node.json` says in a claimed directory."""
    found: dict[str, Any] = json.loads((path / FILE).read_text())
    return found


def note(path: Path, **changes: int | None) -> None:
    """Changes `node.json` in a claimed directory, durably. None removes a field. Raises OSError."""
    write_whole(
        path / FILE,
        json.dumps(
            {name: value for name, value in (read(path) | changes).items() if value is not None},
            indent=1,
        ),
    )


def format_of(path: Path) -> int:
    """Returns the feature level of the data in a claimed directory."""
    return int(read(path)["format"])


def raise_format(path: Path, level: int) -> None:
    """Writes to `node.json`, durably, the feature level of what is about to be written into a
    claimed directory. Raises OSError.

    `App` calls this before the meta group's replica stores the level. By that number, `claim` in an
    older version refuses the data, and `data_layout.divisible` allows several processes.
    """
    if format_of(path) < level:
        note(path, format=level)
