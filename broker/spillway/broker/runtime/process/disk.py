"""Watches how much room the disk of the data directory has.

Producers are refused before the disk is really full, because deliveries must write to the log, too.
`runtime.jobs.upkeep` measures regularly, so that a request only has to read a flag.
"""

from __future__ import annotations

import logging
import shutil
from pathlib import Path
from typing import NamedTuple

from spillway.broker.config import NodeConfig
from spillway.system.disks import disk_id

# Operators' log filters may name this logger, so it keeps the name under which it was released.
log = logging.getLogger("spillway.broker.runtime.base.disk")


class DiskSpace(NamedTuple):
    """The size of a disk, and how much of it is free."""

    total_bytes: int
    free_bytes: int


class Disk:
    """Remembers how much room the disk had when it was last measured."""

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self.id = ""  # until it is measured
        self.free_bytes = 1 << 62  # plenty, until it is measured
        self.full = False
        """Whether producers are refused, as less than `disk_free_bytes_min` is free."""

    def measure(self) -> DiskSpace:
        """Measures the disk, and updates `free_bytes` and `full`."""
        usage = shutil.disk_usage(path := Path(self._config.data_dir))
        self.id = self.id or disk_id(path)
        # Scrubs and compactions check `free_bytes` before they rewrite files.
        free = self.free_bytes = usage.free
        full = free < self._config.disk_free_bytes_min
        if full != self.full:
            log.warning(
                "disk: %d MiB free; %s",
                free >> 20,
                "refusing new messages" if full else "accepting messages again",
            )
        # While this is set, `services.traffic.produce` refuses records, replays are refused, and
        # `jobs.reclaimer` does not pause.
        self.full = full
        return DiskSpace(usage.total, free)
