"""Keeps a backup in a local directory from taking the space that a node on the same disk needs.

A node refuses all events below its `disk_free_bytes_min`. It refuses those of a destination much
earlier: as soon as the destination stores more than is free. No estimate of a backup's size is
reliable, because the node compresses its files, so the disk is measured before each write.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from spillway.client.admin.calls import TIMEOUT_SECONDS, Calls
from spillway.client.errors import BackupError
from spillway.client.model import ClusterStatus
from spillway.system.disks import disk_id
from spillway.v1 import admin_service_pb2 as pb

# A backup leaves this many times the node's minimum, and as many times its largest backlog. So the
# node can go on, and that backlog can still grow by half.
MARGIN = 2
# The largest backlog is looked for among this many destinations with the most messages.
DESTINATIONS_MAX = 1000


class NoRoom(BackupError):
    """A backup does not fit on its disk."""


@dataclass(frozen=True, slots=True)
class Room:
    """Says how much of a directory's disk a backup must leave free."""

    directory: Path
    kept_bytes: int = 0
    is_on_node_disk: bool = False

    def spare_bytes(self) -> int:
        """Returns how much more may be written, which may be negative. Raises OSError."""
        return shutil.disk_usage(self.directory).free - self.kept_bytes

    def check(self, more: int, written: int = 0) -> None:
        """Raises NoRoom unless `more` bytes fit, and OSError. `written` is the size of the node's
        backup so far, which has the dead letters and deduplication ids that no backlog counts."""
        kept = max(self.kept_bytes, written) if self.is_on_node_disk else self.kept_bytes
        if (free := shutil.disk_usage(self.directory).free) - more < kept:
            why = f", and {kept >> 20:,} MiB must stay free for new events" if kept else ""
            raise NoRoom(
                f"{self.directory} has no room for the backup: its disk has {free >> 20:,} MiB "
                f"left{why}"
            )


async def room_in(directory: Path, status: ClusterStatus, admin: Calls) -> Room:
    """Returns the room in a directory that exists. Raises SpillwayError and OSError."""
    disk = disk_id(directory)
    minimums = [node.disk_free_bytes_min for node in status.nodes if node.disk_id == disk]
    if not minimums:
        return Room(directory)
    kept = MARGIN * (max(minimums) + await largest_backlog_bytes(admin))
    return Room(directory, kept, is_on_node_disk=True)


async def largest_backlog_bytes(admin: Calls) -> int:
    """Returns the size of the largest backlog, which a backup has at least."""
    request = pb.ListDestinationStatsRequest(
        order=pb.DESTINATION_ORDER_MESSAGES, page_size=DESTINATIONS_MAX, quick=True
    )
    report = await admin._call(request, TIMEOUT_SECONDS)
    return max((one.stats.message_bytes for one in report.destinations), default=0)
