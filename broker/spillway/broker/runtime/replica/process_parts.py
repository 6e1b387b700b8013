"""Lists the parts of a process that all its replicas and leaders use together."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from spillway.broker.core.diagnosis.history import History
from spillway.broker.core.diagnosis.last_deliveries import RecentDeliveries
from spillway.broker.core.queue_names import DestinationName, Subject
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.runtime.cpu.rounds import Rounds
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.topology import Topology
from spillway.broker.runtime.replica.breakers import Breakers
from spillway.broker.runtime.replica.checkpoints import Checkpoints
from spillway.broker.runtime.replica.timers import Timers
from spillway.broker.runtime.requests.calls import Expansions, Reroutes
from spillway.broker.runtime.requests.lease_buffers import LeaseStreams


@dataclass(frozen=True, slots=True)
class ProcessParts:
    """Is built once by `runtime.node`, and handed to each replica."""

    context: Context
    scheduler: Scheduler
    timers: Timers
    deliveries: RecentDeliveries
    quarantine_endpoints: dict[Subject, set[int]]
    history: History
    breakers: Breakers
    checkpoints: Checkpoints
    topology: Topology
    reroute: Reroutes
    rounds: Rounds
    expansions: Expansions
    ttl_destinations: Callable[[], Iterable[DestinationName]]
    """Returns the destinations whose policy gives messages a time to live."""
    disk_spare: Callable[[], int]
    """Returns the free bytes of the disk, divided by the number of replicas on it."""
    retained_bytes_max: Callable[[DestinationName, int], int]
    """Returns the limit for a shard that retains some bytes of a destination's messages."""
    unscheduled: list[int]
    """The shards that this process has begun to lead, and whose queues the scheduler lacks."""
    lease_streams: LeaseStreams
