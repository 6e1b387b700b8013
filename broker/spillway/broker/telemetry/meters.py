"""Counts what a node does, in addition to the shards' own counters: plain integers, per destination
and per node.

A shard's counters are replicated, and have counted since the shard was made. But a node must report
only what happened while it led, or a change of leader would look like a burst. So the node notes a
shard's counters when it takes the shard over. When somebody asks, and when it gives the shard up,
it adds up by how much they have grown. That costs nothing per message.
"""

from __future__ import annotations

from collections.abc import Iterable
from operator import attrgetter

from spillway.broker.core.message import Message
from spillway.broker.core.meter import TOTALS, Meter
from spillway.broker.core.queue import Counters
from spillway.broker.core.queue_names import (
    DestinationName,
    Subject,
    TargetName,
    destination_of,
    destination_of_target,
    encode_destination,
    is_internal,
)
from spillway.broker.core.shard import Shard
from spillway.broker.telemetry.message_counts import MessageCounts
from spillway.broker.telemetry.registry import DESTINATIONS_MAX, OTHER
from spillway.cluster.raft.outgoing import Sent
from spillway.system.telemetry.metrics import Histogram

# The fields of a shard's `Counters` that are exported, in the order of `Meter.totals`.
FIELDS = (
    "enqueued",
    "acked",
    "retried",
    "dead_lettered",
    "discarded",
    "ttl_expired",
    "deduplicated",
    "overflowed",
    "purged",
    "redriven",
    "expired",
    "evicted",
)
_values = attrgetter(*FIELDS)
_OTHER_NAME = encode_destination(OTHER)
_ZEROS = (0,) * len(FIELDS)
assert len(FIELDS) == TOTALS


class Meters:
    """Holds all that a node counts."""

    def __init__(self) -> None:
        self.other = Meter()
        # A destination with the name `other` counts in there, too.
        self.by_destination: dict[DestinationName, Meter] = {_OTHER_NAME: self.other}
        self.stale = 0  # settlements that came after their lease had ended
        self.duplicates = 0  # retries of idempotent producers that were stored already
        self.refused: dict[int, int] = {}  # by spillway.v1.ErrorCode
        self.commits = Histogram()  # microseconds
        self.loop_lag = Histogram()  # microseconds
        # The reports about limits and circuit breakers that this process has sent to others.
        self.reports = Sent()
        self.grpc_messages = {port: MessageCounts() for port in ("client", "peer")}
        self.leader_changes = 0
        # Shard -> destination -> counters as added up so far.
        self._led: dict[int, dict[DestinationName, tuple[int, ...]]] = {}

    def of(self, destination: DestinationName) -> Meter:
        """Returns a destination's meter. Beyond DESTINATIONS_MAX destinations, and for internal
        ones, that is the shared meter `other`."""
        meter = self.by_destination.get(destination)
        if meter is None:
            if len(self.by_destination) > DESTINATIONS_MAX or is_internal(destination):
                return self.other
            meter = self.by_destination[destination] = Meter()
        return meter

    def forget_deleted(self, exists: set[DestinationName], led: Iterable[Shard]) -> None:
        """Forgets all destinations but those that `exists` names, to make room for others. `led`:
        the shards that this node leads."""
        for name in [
            metered
            for metered in self.by_destination
            if metered not in exists and metered != _OTHER_NAME
        ]:
            del self.by_destination[name]
            for state in led:
                if (counters := state.counters.get(name)) is not None:
                    # Otherwise a new destination of this name would count its leases in a meter
                    # that is no longer exported.
                    counters.meter = None

    def count_lease(
        self, counters: Counters, messages: list[Message], attempts: int, now: int
    ) -> None:
        """Counts a run that went to a consumer. `attempts`: how many attempts at its first message
        have failed."""
        meter = counters.meter
        if meter is None:
            meter = counters.meter = self.of(counters.name)
        count = len(messages)
        meter.leased += count
        if attempts:
            meter.redelivered += 1
        first = messages[0].enqueue_ms
        if count == 1:
            meter.wait.add(now - first)
        else:
            meter.wait.add_run(
                now - first,
                now - messages[-1].enqueue_ms,
                now * count - sum([message.enqueue_ms for message in messages]),
                count,
            )

    def opted_out(self, targets: Iterable[TargetName]) -> None:
        """Counts the copies that an event's own integrations or consent have ruled out."""
        for target in targets:
            self.of(destination_of_target(target)).opted_out += 1

    def dropped(self, dropped: list[tuple[Subject, int, int]]) -> None:
        """Counts what an entry has dropped; see `Effects.dropped`."""
        for subject, reason, count in dropped:
            counts = self.of(destination_of(subject)).dropped
            counts[reason] = counts.get(reason, 0) + count

    # The shards' counters

    def took_over(self, shard: int, state: Shard) -> None:
        """Starts to count for a shard, as this node leads it now."""
        noted = self._led[shard] = {}
        for name, counters in state.counters.items():
            noted[name] = _values(counters)
            # A destination without queues gets its meter with its first lease.
            if counters.queues and not is_internal(name):
                # `core.shard.leases` needs it at once, to count the ends of leases that the last
                # leader granted.
                counters.meter = self.of(name)

    def resigned(self, shard: int, state: Shard) -> None:
        """Adds up what happened in a shard, as this node no longer leads it."""
        if shard in self._led:
            for name, counters in state.counters.items():
                self.add_up(shard, name, counters)
                # Followers apply settlements, too, and `core.shard.leases` counts wherever there is
                # a meter. If it stayed, both this node and the new leader would report them.
                counters.meter = None
            del self._led[shard]

    def add_up(self, shard: int, name: DestinationName, counters: Counters) -> None:
        """Adds what a destination's counters in a shard grew by since the last call."""
        noted = self._led.get(shard)
        if noted is None:
            return
        now = _values(counters)
        before = noted.get(name, _ZEROS)
        if now != before and not is_internal(name):
            noted[name] = now
            totals = self.of(name).totals
            for i, (new, old) in enumerate(zip(now, before, strict=True)):
                # If a counter has fallen, the destination was deleted, and counts anew.
                totals[i] += new - old if new >= old else new
