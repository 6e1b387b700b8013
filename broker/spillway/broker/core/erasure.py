"""Defines the operations and rows with which shards erase a tenant or some of its users (keys).
Pure.

The tenant's *home* shard has a record of each erasure, and its leader takes all shards through
three steps. Each ends everywhere before the next begins, and may be repeated:

1. `Block` puts a mark into the shard. While that blocks, nothing of the user comes in: no message,
   copy, replay, redrive or attempt.
2. `Remove` deletes what the shard's leader has found.
3. `Unblock` lets new messages in again, unless they are suppressed. It waits until the leases that
   step 2 has ended would have run out, because a consumer may send what it has leased back to
   Spillway.

`runtime.jobs.erasure` drives the steps, and `shard.erasures` applies them.

An erasure is numbered by the entry that filed it. A step does nothing if the mark has a higher
number, or is beyond that step. So a step that comes late cannot harm messages that came after the
erasure. The erasure of a tenant removes the marks of its users, so its own mark then stands in for
them. Users' erasures that still wait take its number.

Only the record of a running erasure has the user's key. All other rows have a digest of it.

A source that a customer gets later cannot have marks of its own for the users who are suppressed
already, because their keys are gone. It gets the mark INHERITS instead, and the suppressions of the
customer's first source then apply to it, too, except for those that are ONE_SOURCE. So
the erasure of just one of several sources leaves its marks and records in place.

To file an erasure is to create its `ErasureRecord`, and to lift a suppression is to end it. A row
lapses when it expires and is deleted.
"""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from spillway.broker.core.bounds import Number, Time
from spillway.broker.core.queue_names import DestinationName, QueueName, Subject
from spillway.contract.hashing import DIGEST_BYTES

# Stands in place of a user's key, or of its digest, when the whole tenant is erased.
WHOLE = b""
# Stands in place of a digest in the mark of a source that inherits its customer's suppressions. No
# user's digest is this short. Only `Block` puts it, and only erasing the customer removes it.
INHERITS = b"\1"
# Stands in place of WHOLE as a key, in `File` and in the record, if the tenant is one of several
# sources and keeps its suppressions. No user's key has a control character. It needs level 9.
WHOLE_SOURCE = b"\2"
# A suppression that no other source inherits. It needs feature level 9.
ONE_SOURCE: Final = 2
Suppression = bool | Literal[2]
# A record of a blocked user stays in its entry, because it must still use up its producer's number.
# The name of its queue is replaced by this byte and the destination. From `entry.VERSION_OF_DROPS`
# on, it is this byte and the tenant's subject.
DROPPED = b"\3"
MESSAGES, DEAD_LETTERS, RETAINED, ATTEMPTS, SETTINGS = range(5)  # positions in `Counts`
Counts = Annotated[list[Number], msgspec.Meta(min_length=5, max_length=5)]
Digest = Annotated[bytes, msgspec.Meta(max_length=DIGEST_BYTES)]


def no_counts() -> list[int]:
    """Returns the `Counts` of an erasure that has removed nothing yet."""
    return [0] * 5


class _Array(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """Base of the rows and operations. They are stored as arrays, so the order of fields is
    fixed."""


# Rows


class ErasureRecord(_Array):
    """Tracks the progress of one erasure in its tenant's home shard, so that a new leader can
    finish it."""

    version: Literal[1]
    until_ms: Time  # when the row lapses; 0: never
    number: Number
    key: bytes  # the user's key, which is stored only while `erasing` is true
    erasing: bool
    lifting: bool  # some shards may still suppress, though `suppress` is false
    suppress: Suppression
    filed_ms: Time
    # Once it is not `erasing`: when the last lease that it has ended would have run out.
    erased_ms: Time
    counts: Counts


class Mark(_Array):
    """Says in each shard whether a user's or a tenant's new messages are dropped there."""

    version: Literal[1]
    until_ms: Time  # when the row lapses; 0: never
    number: Number
    erasing: bool
    suppress: Suppression
    ended_ms: Time  # no delivery of what was removed here begins later
    counts: Counts  # what was removed in this shard

    @property
    def blocks(self) -> bool:
        """Whether new messages are dropped."""
        return self.erasing or bool(self.suppress)


class TenantMarks(_Array):
    """Says which marks a tenant has, so that other tenants need no look-up."""

    version: Literal[1]
    whole: bool  # the tenant itself has a mark
    users: Number  # how many of its users have one
    ended_ms: Time  # the latest `ended_ms` of these marks


class DeletedDestination(_Array):
    """A destination that was deleted. Dedup ids and attempts from before do not count for a new one
    of its name."""

    version: Literal[1]
    until_ms: Time  # when the row lapses; 0: never
    sequence: Number
    at_ms: Time


# Operations


class Order(_Array):
    """Identifies the erasure that a step belongs to, so that a shard can ignore a late step."""

    digest: Digest
    number: Number
    suppress: Suppression


class File(_Array, tag=1):
    """Records erasures in the home shard. One that is running begins again."""

    tenant: bytes
    keys: list[bytes]
    suppress: Suppression  # a wider suppression stays as it is


class Lift(_Array, tag=2):
    """Records in the home shard that suppressions are to end."""

    tenant: bytes
    digests: list[Digest]


class Block(_Array, tag=3):
    """Step 1: puts marks into a shard, so that nothing of these users comes in any more."""

    tenant: bytes
    orders: list[Order]


class Remove(_Array, tag=4):
    """Step 2: deletes some of the queues and rows that the shard's leader has found."""

    tenant: bytes
    order: Order
    queues: list[QueueName] = []
    dead: list[bytes] = []  # row keys of dead letters
    retained: list[bytes] = []  # row keys of retained messages
    attempts: list[tuple[Subject, bytes]] = []  # (subject, attempt)
    subjects: list[Subject] = []  # their lists of retained messages are deleted
    settings: Number = 0  # rows that other operations have removed; only counted
    # Subjects whose attempts are deleted if they are too old to be shown.
    old_attempts: list[Subject] = []
    health: list[Subject] = []  # their HealthRows are deleted


class Unblock(_Array, tag=5):
    """Step 3: lets new messages in again, unless they are suppressed. It is also the only step of
    lifting a suppression."""

    tenant: bytes
    orders: list[Order]


class Finish(_Array, tag=6):
    """Records in the home shard that all shards have taken the last step."""

    tenant: bytes
    # The time is how long leases that were ended would still last.
    results: list[tuple[Order, Time, Counts]]


class Forget(_Array, tag=7):
    """Removes the history of a destination, unless it has messages or dead letters."""

    destination: DestinationName


class Lapse(_Array, tag=8):
    """Deletes some rows whose time has passed."""


class Redact(_Array, tag=9):
    """Replaces the stored attempts of other users, because a receiver's response to a batch may
    name the erased user. It comes just before step 3."""

    tenant: bytes
    order: Order
    attempts: list[tuple[Subject, bytes, bytes]]  # (subject, attempt, what takes its place)


class Unlog(_Array, tag=10):
    """Removes records from the delivery log, as a part of step 2. They are counted as attempts."""

    tenant: bytes
    order: Order
    keys: list[bytes]  # row keys


class UnblockSource(Unblock, tag=11):
    """Step 3 for WHOLE_SOURCE, which leaves the tenant's other marks in place. It needs feature
    level 9."""


Step = (
    File
    | Lift
    | Block
    | Remove
    | Unblock
    | Finish
    | Forget
    | Lapse
    | Redact
    | Unlog
    | UnblockSource
)
