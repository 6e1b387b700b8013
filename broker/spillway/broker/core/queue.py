"""Defines what a shard has in memory: queues with their messages, and the counters of destinations
and tenants.

A queue is in memory only while it has messages and something happens to it. A queue that merely
waits is rows in the store (see `rows`).
"""

from __future__ import annotations

from spillway.broker.core.message import Gap, Message
from spillway.broker.core.meter import Meter
from spillway.broker.core.queue_names import DestinationName, QueueName, Subject, is_holding
from spillway.broker.core.row_values import Failure, Quarantine


class TenantCounters:
    """Counts what one tenant of a destination has in a shard; see rows.TenantRow."""

    __slots__ = ("counters", "dirty", "messages", "size", "stored", "subject")

    def __init__(self, subject: Subject, counters: Counters) -> None:
        self.subject = subject
        self.counters = counters  # of its destination
        self.messages = self.size = 0
        self.stored = False  # has a row
        self.dirty = False  # differs from its row


class Counters:
    """Counts what one destination has and had in a shard; see `rows.StatsRow`.

    Invariants between entries:

    - No message vanishes uncounted: `enqueued + redriven` equals `messages + acked + dead_lettered
      + discarded + purged`. Holding queues are exempt, as an expansion counts under none of these.
    - Leased messages and held copies are separate parts of `messages`.
    - Leased queues and cold queues are separate parts of `queues`.
    - Totals such as `enqueued` only grow, until the destination is deleted.
    """

    __slots__ = (
        "acked",
        "acked_ms",
        "cold",
        "dead",
        "dead_lettered",
        "deduplicated",
        "dirty",
        "discarded",
        "enqueued",
        "evicted",
        "evicted_ms",
        "expired",
        "held",
        "leased",
        "leases",
        "messages",
        "meter",
        "name",
        "overflowed",
        "overflowed_ms",
        "purged",
        "queues",
        "redriven",
        "retried",
        "shared_ms",
        "shares",
        "size",
        "ttl_expired",
    )

    def __init__(self, name: DestinationName) -> None:
        self.name = name
        self.queues = self.messages = self.leased = self.dead = 0
        self.held = 0  # of `messages`: copies that are still in holding queues
        # It has had copies that were made in this shard, so rows may share their bodies.
        # Only with this flag does `shard.queues` check for a shared body when it removes a message
        # unread. Without it, such bodies would never be deleted.
        self.shares = False
        # While this is 0, `shard.usage` says that the store need not be read for a queue. So too
        # low a count would hide stored queues.
        self.cold = 0  # queues that are only in the store
        # The number of live leases. Neither this nor `leased`, which counts their messages, is
        # stored: both are counted when leases are loaded.
        self.leases = 0
        # `expired` counts leases that ran out, and `ttl_expired` messages that grew too old.
        self.enqueued = self.acked = self.dead_lettered = self.retried = self.expired = 0
        self.size = 0  # bytes of the bodies of `messages`
        self.ttl_expired = self.purged = self.redriven = 0
        # `overflowed` counts the copies that routes have skipped, for example because of a storage
        # quota.
        self.discarded = self.deduplicated = self.overflowed = 0
        self.acked_ms = 0  # when a consumer last acknowledged a message; for people, and not stored
        # Like `acked_ms`, but only for tenants without a URL of their own. The leader sets it, and
        # the checks for outages read it.
        self.shared_ms = 0
        self.overflowed_ms = 0  # when a route last left out a copy; not stored
        self.evicted = 0  # dead letters that were deleted because their quota was full
        self.evicted_ms = 0  # when that last happened; not stored
        self.dirty = False  # differ from their row
        # Collects metrics. It is set only while this node leads the shard and metrics are on.
        self.meter: Meter | None = None

    def check(self) -> None:
        """Asserts the invariants of the class. Changes nothing."""
        name = self.name
        assert min(self.leased, self.held, self.leases, self.cold, self.dead, self.size) >= 0, (
            f"{name!r} has a negative counter"
        )
        assert self.leased + self.held <= self.messages, f"{name!r} counts too few messages"
        assert self.leases + self.cold <= self.queues, f"{name!r} counts too few queues"
        if not is_holding(name):
            gone = self.acked + self.dead_lettered + self.discarded + self.purged
            assert self.enqueued + self.redriven == self.messages + gone, (
                f"the messages of {name!r} do not add up"
            )


class Queue:
    """A queue in memory, with its lease. Only the shard changes it, except for `granting`.

    Its messages are `front`, then `cold` ones that are only in the store, then `tail`. So a long
    queue can be delivered from and appended to without loading what lies between.

    Invariants between entries:

    - It has at least one message. An empty queue does not exist.
    - `tail` is empty unless there are cold messages.
    - Sequences grow from the head to the end.
    - `size` is the sum of all bodies, cold ones included.
    - With a `token`, the lease covers the first `lease_size - lease_acked` messages, and at least
      one. Without it, the other fields of the lease are left over and mean nothing.
    """

    __slots__ = (
        "attempts",
        "cold",
        "consumer",
        "counters",
        "deadline",
        "dirty",
        "failure",
        "floor",
        "front",
        "gap",
        "gap_since",
        "granting",
        "head_ms",
        "key",
        "lease_acked",
        "lease_row",
        "lease_size",
        "not_before",
        "persisted",
        "quarantine",
        "quarantine_ended_ms",
        "size",
        "stored",
        "tail",
        "tenant",
        "token",
    )

    def __init__(self, key: QueueName, counters: Counters, tenant: TenantCounters) -> None:
        # This is the queue's whole name, not only its ordering key.
        self.key = key
        self.counters = counters
        self.tenant = tenant
        self.size = 0  # bytes of the bodies of all messages

        self.front: list[Message] = []  # messages in memory, from the head on
        self.cold = 0  # how many follow that are only in the store
        self.tail: list[Message] = []  # messages in memory after those; empty unless cold > 0
        self.floor = 0  # rows below this sequence are of messages that are gone
        self.head_ms = 0  # enqueue time of the head, for when `front` is empty; 0: see its row
        self.persisted = 0  # messages up to this sequence have rows

        self.attempts = 0  # how often the head has failed
        # Its last failure, without a receiver's response, which may quote an erased user. The rest
        # goes with the head, and so with any erasure of this queue's user.
        self.failure: Failure | None = None
        self.not_before = 0  # ms since 1970, before which the head may not be leased
        # Set from a settlement with HOLD until the head leaves or really fails. So it stays while
        # the head is offered again.
        self.quarantine: Quarantine | None = None
        # When a quarantined head was last leased or removed; 0 if none was. A policy's maximum age
        # counts from then, also for the messages that have waited behind that head.
        self.quarantine_ended_ms = 0
        # Messages that were dead-lettered or discarded before the head. Consumers are notified of
        # them until a message behind the whole gap is acknowledged.
        self.gap: Gap | None = None
        self.gap_since = 0  # index of the entry with which the gap began

        self.token = 0  # fencing token of the live lease; 0: none
        self.lease_size = 0  # messages of the lease
        self.lease_acked = 0  # how many of them are done
        self.deadline = 0  # ms since 1970, when the lease ends
        self.consumer = ""
        # The leader sets this while a grant is on its way through the log, so that the queue is
        # neither picked again nor evicted.
        self.granting = False

        self.stored = False  # has a queue row
        self.lease_row = 0  # token of its lease row; 0: no such row
        self.dirty = False  # differs from its rows

    @property
    def count(self) -> int:
        """How many messages the queue has, leased ones included."""
        return len(self.front) + self.cold + len(self.tail)

    @property
    def first_cold(self) -> int:
        """The lowest sequence that a message between front and tail may have."""
        return self.front[-1].sequence + 1 if self.front else self.floor

    def check(self) -> None:
        """Asserts the invariants of the class, as far as that needs no rows. Changes nothing."""
        assert self.cold >= 0 and self.count > 0, f"{self!r} is empty"
        assert self.cold or not self.tail, f"{self!r} has a tail without cold messages"
        previous = -1
        size = 0
        for message in self.front + self.tail:
            assert message.sequence > previous, f"{self!r} is out of order"
            previous = message.sequence
            size += len(message.body)
        assert size <= self.size if self.cold else size == self.size, f"{self!r} has a wrong size"
        if self.token:
            unsettled = self.lease_size - self.lease_acked
            assert 0 < unsettled <= self.count, f"the lease of {self!r} does not fit its messages"

    def __repr__(self) -> str:
        lease = (
            f", lease {self.token} {self.lease_acked}/{self.lease_size} to {self.consumer}"
            if self.token
            else ""
        )
        return f"<Queue {self.key!r}: {self.count} messages, {self.attempts} attempts{lease}>"
