"""Adds up each tenant's events and deliveries in memory, until `metering` takes the sums.

This is the only part of metering that runs for each batch, so it is compiled. Its rules for what
counts as an event are part of the format.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from spillway.broker.core.access import EVENTS
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.outbox import decode_outbox_record
from spillway.broker.core.queue_names import (
    INTERNAL_DESTINATION,
    OUTBOX,
    DestinationName,
    QueueName,
    Subject,
    destination_of,
    is_bulk,
    join_subject,
    queue_at,
    split_endpoint,
    split_queue,
    split_subject,
)
from spillway.broker.core.shard.kept import REPLAYED
from spillway.contract.warehouses import SYNC_KEY

# The "tenant" of a notification is the destination that it is about.
NOTIFICATIONS: Final = EVENTS.encode()
_SYNC_KEY: Final = SYNC_KEY.encode()


class Accepted:
    """One tenant's events and their bytes."""

    __slots__ = ("events", "size")

    def __init__(self) -> None:
        self.events = 0
        self.size = 0


class Tally:
    """The sums of one hour that are not in the table of usage yet."""

    def __init__(self) -> None:
        # The hour. It is empty before the first entry.
        self.start_ms = 0
        self.end_ms = 0
        self.accepted: dict[bytes, Accepted] = {}  # by tenant
        self.delivered: dict[Subject, int] = {}

    def accept(self, names: list[QueueName], bodies: list[bytes], first: int, end: int) -> None:
        """Counts the records of a batch from `first` to before `end`. They must be stored already,
        which has checked their names."""
        previous = b""
        accepted: Accepted | None = None
        for i in range(first, end):
            name = names[i]
            body = bodies[i]
            # Ordinary records that follow each other in a queue need only one look at their name.
            if accepted is None or name != previous:
                destination, tenant, key = split_queue(name)
                if destination == NOTIFICATIONS:
                    continue
                if name == OUTBOX:
                    self._accept_from_outbox(body)
                    continue
                if is_bulk(name) or key.startswith(_SYNC_KEY):
                    # A sync message is empty. Its key alone must not make an event free of charge.
                    if (REPLAYED in body) if is_bulk(name) else not body:
                        continue
                    previous = b""
                else:
                    previous = name
                accepted = self.accepted.get(tenant)
                if accepted is None:
                    accepted = self.accepted[tenant] = Accepted()
            accepted.events += 1
            accepted.size += len(body)

    def _accept_from_outbox(self, body: bytes) -> None:
        """Counts a routed record in its old form, which a new leader writes until it has learnt the
        cluster's feature level."""
        with suppress(CorruptEntry):  # the copier reports that
            record = decode_outbox_record(body)
            source = DestinationName(Subject(INTERNAL_DESTINATION + b"route"))
            self.accept([queue_at(source, record.tenant_and_key)], [record.body], 0, 1)

    def deliver(self, acked: dict[Subject, int], with_endpoints: list[DestinationName]) -> None:
        """Counts an entry's deliveries. At some destinations, those of `acme#2` count for
        `acme`."""
        delivered = self.delivered
        for subject, count in acked.items():
            owner = subject
            if with_endpoints and destination_of(subject) in with_endpoints:
                owner = Subject(split_endpoint(subject.decode())[0].encode())
            delivered[owner] = delivered.get(owner, 0) + count

    def deliveries_at(self, everywhere: bytes) -> dict[Subject, int]:
        """Returns each tenant's deliveries as if all had been at one destination."""
        sums: dict[Subject, int] = {}
        for subject, count in self.delivered.items():
            destination, tenant = split_subject(subject)
            if destination != NOTIFICATIONS:
                merged = join_subject(everywhere, tenant)
                sums[merged] = sums.get(merged, 0) + count
        return sums
