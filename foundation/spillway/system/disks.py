"""Tells which disk a path is on, and whether a volume is mounted.

A folder below an empty mount point looks like any other. What is written there lands on the wrong
disk, and is hidden once the volume is back.
"""

from __future__ import annotations

import hashlib
import re
import socket
from collections.abc import Iterable
from pathlib import Path

FSTAB = Path("/etc/fstab")
MOUNTS = Path("/proc/self/mounts")
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


def disk_id(path: Path) -> str:
    """Returns a text that is the same for all paths on one file system of one machine, also in
    different containers. Raises OSError."""
    try:
        machine = _BOOT_ID.read_text()
    except OSError:
        machine = socket.gethostname()
    return hashlib.sha256(f"{machine} {path.stat().st_dev}".encode()).hexdigest()[:16]


def volume_of(path: Path) -> Path | None:
    """Returns the mount point of the volume that has a path, or None if the system does not say."""
    return _innermost(_mount_points(MOUNTS), path)


def is_mounted(volume: Path) -> bool:
    """Returns False only if the system lists its mount points, and this one is not among them."""
    mounted = _mount_points(MOUNTS)
    return not mounted or volume in mounted


def missing_volume(path: Path, fstab: Path = FSTAB) -> Path | None:
    """Returns the mount point that `fstab` has for a path, if nothing is mounted there."""
    volume = _innermost(_mount_points(fstab), path)
    return None if volume is None or is_mounted(volume) else volume


def _innermost(mount_points: Iterable[Path], path: Path) -> Path | None:
    real = path.resolve()
    above = (point for point in mount_points if real.is_relative_to(point))
    return max(above, key=lambda point: len(point.parts), default=None)


def _mount_points(table: Path) -> set[Path]:
    """Reads a file in the format of fstab, which writes a space in a name as an octal escape."""
    try:
        lines = table.read_text(errors="surrogateescape").splitlines()
    except OSError:
        return set()
    rows = (line.split() for line in lines if not line.lstrip().startswith("#"))
    return {
        Path(re.sub(r"\\([0-7]{3})", lambda found: chr(int(found[1], 8)), row[1]))
        for row in rows
        if len(row) > 2 and row[1].startswith("/")
    }
