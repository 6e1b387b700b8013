"""Finds how many processes a node runs."""
from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from spillway.broker.config import NodeConfig
from spillway.contract.processes import PROCESSES_MAX


def processes_of(config: NodeConfig) -> int:
    """Returns the number that the setting `processes` stands for."""
    return config.processes if isinstance(config.processes, int) else min(cores(), PROCESSES_MAX)


def cores(root: Path = Path("/")) -> int:
    """Returns how many whole cores this process may use: those that it may run on, within the quotas of its control groups."""
    allowed = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, min([allowed, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[int]:
    """Yields the quotas of this process's control group and of those above it, in both versions of cgroups."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return

    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        mount, files = ("cpu", ("cpu.cfs_quota_us", "cpu.cfs_period_us")) if controllers else ("", ("cpu.max",))
        own = PurePosixPath(path.lstrip("/"))
        for group in (own, *own.parents):
            with suppress(OSError, ValueError):  # the group is outside the container, or its quota is "max"
                quota, period = map(int, " ".join((root / "sys/fs/cgroup" / mount / group / name).read_text() for name in files).split())
                if quota > 0:
                    yield quota // period
