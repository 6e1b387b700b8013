"""Keeps apart clients that chose the same name for a producer, or for a consumer's session.

Two customers may both use `worker-1`. A shard would then drop the records of one as duplicates of
the other's, and one consumer would release the other's leases. So `services.traffic` extends such
names by their origin. For a producer, that is three digests: of the caller's scopes, of its token's
name, and of the destination and tenant of its first record in the shard.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from spillway.broker.core.access import PRODUCE, READ
from spillway.broker.core.producers import REJOINED
from spillway.broker.core.queue_names import encode_queue, encode_subject
from spillway.broker.services.rpc.principal import Principal
from spillway.contract.hashing import shard_of
from spillway.contract.ids import ARCHIVER_PREFIX, is_unique
from spillway.contract.limits import PRODUCER_ID_BYTES_MAX
from spillway.peer.v1.queue_view_pb2 import ProduceRecordView
from spillway.primitives.bounded_map import BoundedMap
from xxhash import xxh3_64_hexdigest

# Stands before each part of a producer's origin. Shards store these names; see `core.producers`.
ORIGIN_SEPARATOR = "\0"
# The size of the digests of the scopes and of the token's name.
ORIGIN_BYTES = 6
# The longest name that `Origins.name` returns: the id, two separators, two digests in hexadecimal,
# the mark REJOINED, and the 16 digits of `_place`. `traffic.produce` refuses forwarded records
# whose producer has a longer one.
IDENTITY_BYTES_MAX = PRODUCER_ID_BYTES_MAX + 2 + 4 * ORIGIN_BYTES + len(REJOINED) + 16


class Origins:
    """Gives the producers of one Produce stream the names that the log has for them.
    `core.producers` says why a stream has to be remembered."""

    def __init__(self, principal: Principal, shards: int) -> None:
        scopes = (
            sorted(
                (scope.destinations, scope.tenants)
                for scope in principal.permissions.scopes
                if scope.action == PRODUCE
            )
            if principal.permissions
            else ()
        )
        # The scopes have a digest of their own, by which a shard recognises a producer whose token
        # was replaced.
        self._caller = (
            f"{_digest(repr(scopes))}{ORIGIN_SEPARATOR}{_digest(principal.key or principal.name)}"
        )
        self._shards = shards
        # The last part of the name, by producer id and shard. All batches of a stream must have the
        # same, whatever their records. By the time an item is evicted, its batches have long had
        # their responses, unless one stream mixes many ids.
        self._began: BoundedMap[tuple[str, int], str] = BoundedMap(2 * shards)

    def read(self, producer_id: str, records: Iterable[ProduceRecordView]) -> None:
        """Notes where producers begin, even if that record is refused. Call it for each request
        before `name`.

        A shard takes a REJOINED name for a producer that it knows already (`core.producers`).
        Without this call, `name` would give one to new producers, too. Their first batch would then
        be refused, or dropped as a repetition of a namesake's.
        """
        for record in records:
            if record.producer_sequence == 1:
                shard = shard_of(
                    encode_queue(record.destination, record.tenant, record.key), self._shards
                )
                self._note(producer_id, shard, ORIGIN_SEPARATOR + _place(record))

    def name(self, producer_id: str, shard: int, record: ProduceRecordView) -> str:
        """Returns the producer's name for a batch that starts with this record.

        If this stream has not carried the producer's first record, the name says REJOINED, and the
        shard works out which producer it is.
        """
        return f"{producer_id}{ORIGIN_SEPARATOR}{self._caller}" + (
            self._began.get((producer_id, shard))
            or self._note(producer_id, shard, REJOINED + _place(record))
        )

    def _note(self, producer_id: str, shard: int, end: str) -> str:
        self._began.put((producer_id, shard), end)
        return end


def _place(record: ProduceRecordView) -> str:
    """Returns the digest of a record's destination and tenant."""
    return xxh3_64_hexdigest(encode_subject(record.destination, record.tenant))


def session_from(session: str, principal: Principal, patterns: Iterable[str]) -> str:
    """Returns the name by which all nodes know a session. It differs between callers, and between
    sets of destinations."""
    # An archiver follows all erasures, so its token may read everything. Any other caller loses the
    # prefix, with which its deliveries would not be billed.
    may_archive = principal.permissions is None or principal.permissions.everything[READ]
    poses_as_archiver = session.startswith(ARCHIVER_PREFIX) and not may_archive
    # A random id cannot be another client's.
    if not session or (is_unique(session) and not poses_as_archiver):
        return session
    return _digest(repr((session, principal.key or principal.name, sorted(patterns))), 16)


def _digest(text: str, size: int = ORIGIN_BYTES) -> str:
    return hashlib.blake2b(text.encode(), digest_size=size).hexdigest()
