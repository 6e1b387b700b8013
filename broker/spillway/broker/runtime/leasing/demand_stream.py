"""Keeps the state of one Lease stream on demand, which is usually a dispatcher's.

Such a stream asks for leases of each destination separately, but a `Consumer` of the scheduler has
only one credit. So the stream has one consumer for each destination, and all of them write to the
same buffer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from spillway.broker.core.directory import Destination
from spillway.broker.core.queue_names import DestinationName
from spillway.broker.core.scheduler import Consumer
from spillway.broker.runtime.requests.lease_buffers import LeaseBuffer
from xxhash import xxh3_64_intdigest


class DemandStream:
    """Knows which destinations a stream wants, and has its consumer for each."""

    def __init__(
        self,
        sink: LeaseBuffer,
        session: str,
        wants: Callable[[Destination], bool],
        zone: str = "",
    ) -> None:
        """
        Args:
            sink: where its leases go. Its consumer has the settings for them.
            session: the consumer's session id, which is the same at every node.
            wants: whether it leases from a destination.
            zone: where the consumer runs, if it has said so.
        """
        self.sink = sink
        self.wants = wants
        # `StreamOrder` pairs processes with dispatchers by their zones and sessions.
        self.zone = zone
        self.session = session.encode()
        self.asked = 0  # how many leases it has asked for lately; halved about once a second
        self._consumers: dict[DestinationName, Consumer] = {}  # by destination

    def rank(self, subject: bytes) -> int:
        """Returns the stream's rank for a destination or a tenant. It is the same in every process
        (highest random weight: Thaler and Ravishankar, 1998)."""
        return xxh3_64_intdigest(self.session + subject)

    def consumer(self, destination: DestinationName) -> Consumer:
        """Returns the consumer that leases from a destination for this stream."""
        consumer = self._consumers.get(destination)
        if consumer is None:
            template = self.sink.consumer
            consumer = self._consumers[destination] = Consumer(
                template.name, template.run_messages_max, template.lease_ms, template.session
            )
            # `PendingGrants` sends the leases there, and releases those of a consumer without a
            # sink.
            consumer.sink = self.sink
        return consumer

    def leases_from(self, destination: DestinationName) -> bool:
        """Returns whether it has leased from a destination lately.

        If so, `OnDemand` notifies it when the destination changes.
        """
        return destination in self._consumers

    def consumers(self) -> Iterable[Consumer]:
        """Returns its consumers, one for each destination that it has leased from lately."""
        return self._consumers.values()

    def forget_idle(self) -> None:
        """Forgets the consumers for destinations that no longer have work.

        One that is still in a group must stay, or `OnDemand.remove` could not take its demand out
        of the scheduler.
        """
        self._consumers = {
            name: consumer
            for name, consumer in self._consumers.items()
            if consumer.group is not None
        }
