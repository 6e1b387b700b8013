"""Divides a destination's room for retained messages (`keep_delivered_bytes_max`) among shards.

Each shard may always use an equal part, and beyond that whatever the others leave free. Otherwise
a tenant with one ordering key would lose messages while most of the room is empty. Leaders write
the result into their entries, so replicas need not know other shards.
"""

from __future__ import annotations

from collections import deque

from spillway.broker.core import features
from spillway.broker.core.policy import RETAINED_BYTES
from spillway.broker.core.queue_names import DestinationName
from spillway.broker.runtime.limits.backlog_sizes import BacklogSizes
from spillway.broker.runtime.limits.peer_reports import PeerReports
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.shards import Shards
from spillway.primitives.bounded_map import BoundedMap

# After a change of leader, a shard counts twice until the old leader's report is forgotten. That
# must evict nothing, so the lowest figure of this long a time is used.
SETTLE_MS = 10_000
SAMPLE_MS = 1000
# Reports are remembered for this many destinations, which bounds the memory.
DESTINATIONS_MAX = 16_384


class RetainedRoom:
    """Says how many bytes of retained messages a shard that this process leads may have."""

    def __init__(
        self, context: Context, shards: Shards, sizes: BacklogSizes, reports: PeerReports
    ) -> None:
        self._context = context
        self._shards = shards
        self._sizes = sizes
        self._reports = reports
        # What the other processes have reported lately, as (time, bytes).
        self._samples: BoundedMap[DestinationName, deque[tuple[int, int]]] = BoundedMap(
            DESTINATIONS_MAX
        )

    def bytes_max(self, destination: DestinationName, size: int) -> int:
        """Returns the limit for a shard that now retains `size` bytes of a destination."""
        context = self._context
        limit = context.policy(destination).keep_delivered_bytes_max or RETAINED_BYTES
        equal_part = limit // context.config.shards
        if not context.feature(features.RETAINED_REPORTS):
            return equal_part
        others = self._sizes.retained(destination) - size
        # Most shards stay far below their part, and cause no reports.
        if 2 * size > equal_part and self._reports.processes > 1:
            others += self._elsewhere(destination)
        return max(equal_part, limit - max(0, others))

    def _elsewhere(self, destination: DestinationName) -> int:
        """Returns how many bytes the other processes certainly retain."""
        now = self._context.now_ms()
        samples = self._samples.get(destination)
        if samples is None:
            samples = self._samples[destination] = deque()
        while samples and not 0 <= now - samples[0][0] <= SETTLE_MS:
            samples.popleft()
        reported = self._reports.retained(destination, now)
        if not samples or now - samples[-1][0] >= SAMPLE_MS:
            samples.append((now, reported))
        # A shard that this process has just taken over is still in its old leader's report.
        if any(now - leader.led_since_ms < SETTLE_MS for leader in self._shards.led()):
            return 0
        return min(reported, *[size for _, size in samples])
