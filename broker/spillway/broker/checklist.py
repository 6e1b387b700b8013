"""Compares a node's settings and machine with the production checklist, docs/operate/production.md.
`spillway check` asks for this."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace
from spillway.broker import WHY_INTERPRETED
from spillway.broker.config import NodeConfig
from spillway.broker.cpu_count import PROCESS_BYTES, memory_bytes, processes_of

OPEN_FILES_MIN = 65_536
# Let's Encrypt's clients and cert-manager renew a certificate of 90 days 30 days before it expires.
# So with less than this left, its renewal is overdue.
RENEW_BEFORE = timedelta(days=14)
# File systems whose type begins with one of these may lose confirmed writes.
UNSAFE_FILE_SYSTEMS = ("nfs", "cifs", "smb", "9p", "ceph", "fuse", "lustre", "tmpfs", "ramfs")
# The timeout for reading the clock's state. The checklist is part of the response to GetNodeStatus,
# for which other nodes wait only two seconds.
CLOCK_SECONDS = 0.5
# With a buffer of zeros, adjtimex(2) changes nothing, and only returns the clock's state.
_READ_CLOCK = (
    "import ctypes, sys; sys.exit(ctypes.CDLL(None).adjtimex(ctypes.create_string_buffer(512)))"
)
_TIME_ERROR = 5  # What adjtimex(2) returns while the clock is not synchronized.


class Machine(NamedTuple):
    """Holds what the operating system says about the node."""

    processes: int
    processes_auto: int  # what `processes = "auto"` would give
    memory_bytes: int
    open_files_max: int
    file_system: str  # of the data directory
    # Whether the hot modules run as machine code from mypyc; see `native`.
    is_compiled: bool
    is_root: bool
    may_swap: bool
    is_clock_synchronized: bool


def violations(config: NodeConfig, machine: Machine | None = None) -> dict[str, str]:
    """Returns a sentence for each item of the checklist that the node violates. It reads files, so
    call it in a thread."""
    return dict(
        (*_of_settings(config), *_of_certificates(config), *_of_machine(machine or examine(config)))
    )


def _of_settings(config: NodeConfig) -> Iterator[tuple[str, str]]:
    if not config.tls_cert:
        yield "tls", "clients connect without TLS; set tls_cert and tls_key"
    if not config.peer_tls_cert:
        yield (
            "peer-tls",
            "anyone who can reach the peer port can act as a node; set peer_tls_cert, "
            "peer_tls_key and peer_tls_ca",
        )
    if config.auth != "tokens":
        yield "tokens", 'clients need no token; set auth = "tokens"'
    if not config.seal_public_key:
        yield "sealing", "secrets are stored in plaintext; set seal_public_key"
    # Any one of the limits on a connection satisfies this item. The text suggests only the first.
    if not (
        config.connection_streams_max
        or config.connection_messages_per_second
        or config.connection_bytes_in_flight_max
    ):
        yield (
            "connection-limits",
            "one client can use up all of the node's streams; set connection_streams_max",
        )
    if config.auto_create:
        yield "auto-create", "a mistyped name creates a destination; set auto_create = false"
    if config.audit_log_level == "off":
        yield "audit-log", 'changes are not recorded; set audit_log_level = "info"'


def _of_certificates(config: NodeConfig) -> Iterator[tuple[str, str]]:
    from spillway.broker.certificates import expiry_of  # A node starts faster without the library.

    soon = datetime.now(UTC) + RENEW_BEFORE
    files = {"tls_cert": config.tls_cert, "peer_tls_cert": config.peer_tls_cert}
    ending = [
        f"{name} is valid only until {end:%Y-%m-%d}"
        for name, path in files.items()
        if (end := expiry_of(path)) and end < soon
    ]
    if ending:
        yield "certificates", f"{' and '.join(ending)}; renew the certificate"


def _of_machine(machine: Machine) -> Iterator[tuple[str, str]]:
    if machine.processes < machine.processes_auto:
        yield (
            "processes",
            f"the node uses {machine.processes} of {machine.processes_auto} cores; set processes "
            '= "auto"',
        )
    # The checklist asks for 1 GiB with one process, and 512 MiB for each further one.
    if machine.memory_bytes < (wanted := (machine.processes + 1) * PROCESS_BYTES):
        yield (
            "memory",
            f"the node has {machine.memory_bytes >> 20} MiB of memory; give it at least "
            f"{wanted >> 20} MiB",
        )
    if not machine.is_compiled:
        yield (
            "compiled",
            "the node runs interpreted, which takes more CPU time; install a compiled build",
        )
    if machine.open_files_max < OPEN_FILES_MIN:
        yield (
            "open-files",
            f"the node may open only {machine.open_files_max} files; allow {OPEN_FILES_MIN} "
            "(LimitNOFILE in systemd)",
        )
    if machine.file_system.startswith(UNSAFE_FILE_SYSTEMS):
        yield (
            "file-system",
            f"data_dir is on {machine.file_system}, which may lose confirmed writes; use an SSD "
            "or a block device",
        )
    if machine.is_root:
        yield "user", "the node runs as root; give it a dedicated user"
    if machine.may_swap:
        yield "swap", "the node may stall on swap; turn swap off (MemorySwapMax=0 in systemd)"
    if not machine.is_clock_synchronized:
        yield "clock", "the kernel reports that the clock is not synchronized; run NTP"


def examine(config: NodeConfig, root: Path = Path("/")) -> Machine:
    """Asks the operating system. A fact that cannot be read gets a value that causes no warning.
    Tests pass another `root`."""
    open_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return Machine(
        processes=min(processes_of(config, root), config.shards),
        processes_auto=min(processes_of(replace(config, processes="auto"), root), config.shards),
        memory_bytes=memory_bytes(root),
        open_files_max=sys.maxsize if open_files == resource.RLIM_INFINITY else open_files,
        file_system=_file_system(Path(config.data_dir).resolve(), root),
        is_compiled=not WHY_INTERPRETED,
        is_root=os.geteuid() == 0,
        may_swap=_may_swap(root),
        is_clock_synchronized=_is_clock_synchronized(minute=int(time.monotonic() // 60)),
    )


def _file_system(path: Path, root: Path) -> str:
    # Each line has the device, the mount point with its spaces escaped, and the type.
    entries = (line.split(" ") for line in _lines(root / "proc/self/mounts"))
    types = {Path(entry[1].replace("\\040", " ")): entry[2] for entry in entries}
    return next((types[ancestor] for ancestor in (path, *path.parents) if ancestor in types), "")


def _may_swap(root: Path) -> bool:
    has_swap = len(_lines(root / "proc/swaps")) > 1  # The first line is a heading.
    # This is the process's control group, in version 2. It or any group above it may forbid swap.
    group = Path(
        next(
            (
                line.removeprefix("0::/")
                for line in _lines(root / "proc/self/cgroup")
                if line.startswith("0::/")
            ),
            "",
        )
    )
    return has_swap and all(
        _lines(root / "sys/fs/cgroup" / ancestor / "memory.swap.max") != ["0"]
        for ancestor in (group, *group.parents)
    )


@lru_cache(maxsize=1)  # Frequent checks start only one child a minute.
def _is_clock_synchronized(minute: int) -> bool:
    """Asks in a child process, because a seccomp filter such as systemd's SystemCallFilter may kill
    whoever makes this call.

    `minute` is only the key of the cache, so that the result expires.
    """
    try:
        return (
            subprocess.run(  # noqa: S603
                [sys.executable, "-IS", "-c", _READ_CLOCK],
                capture_output=True,
                timeout=CLOCK_SECONDS,
                check=False,
            ).returncode
            != _TIME_ERROR
        )
    except OSError, subprocess.TimeoutExpired:
        return True


def _lines(path: Path) -> list[str]:
    try:
        return path.read_text(errors="replace").splitlines()
    except OSError:
        return []
