"""Stores how far each erasure has come, and which destinations were deleted lately.

An erasure has a *record* in its tenant's home shard. The leader there reads it, and takes all
shards through three steps: block, remove, unblock. In each shard the erasure has a *mark*, which
keeps the user's new data out while it runs, or for as long as the user is suppressed. Both are
found by the tenant and a digest of the user's key, or WHOLE for the tenant itself.

Steps may come late or twice. So each carries its erasure's number, which is the index of the entry
that filed it, and does nothing if the row is further on. `Eraser` calls the methods that change
rows, and has the data itself removed. `core.erasure` defines the steps.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from spillway.broker.core import erasure, rows
from spillway.broker.core.erasure import (
    INHERITS,
    WHOLE,
    WHOLE_SOURCE,
    DeletedDestination,
    ErasureRecord,
    Mark,
    Order,
    TenantMarks,
)
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue_names import DestinationName, Subject
from spillway.broker.core.shard.erasure_changes import ErasureChanges, Moment
from spillway.broker.core.shard.overlay import PRESENT, Overlay
from spillway.broker.core.shard.stored_part import (
    Removal,
    StoredPart,
)
from spillway.broker.core.view import Checkpoint, View, checksum
from spillway.contract.hashing import digest_of
from spillway.contract.limits import DEDUP_MS_MAX
from spillway.contract.sources import SEPARATOR

# How long a mark outlasts its erasure, to catch late steps, attempts and replays.
MARK_MS = 3_600_000
# For this long, users can still ask for the result of a finished erasure.
RECORD_MS = 30 * 86_400_000
# One step deletes at most this many expired rows, so that its entry is applied quickly.
LAPSED_MAX = 64
# Separates the tenant from the digest in the key of a record or mark.
_TENANT_END = b"\0"
_CUSTOMER_END = SEPARATOR.encode()
# Stands for an inherited suppression. Nothing was erased in the source, so it has no times.
_INHERITED = Mark(
    version=1,
    until_ms=0,
    number=0,
    erasing=False,
    suppress=True,
    ended_ms=0,
    counts=erasure.no_counts(),
)

_KINDS: dict[bytes, type[ErasureRecord | Mark | DeletedDestination]] = {
    rows.MARK: Mark,
    rows.FINISHED: ErasureRecord,
    rows.FORGOTTEN: DeletedDestination,
}


class Erasures(StoredPart):
    """Keeps the records and marks of one shard.

    A tenant may suppress any number of users, so these stay in the store. Memory only says which
    tenants have some, which spares the messages of all other tenants a read.
    """

    def __init__(self) -> None:
        self.rows = Overlay()
        self.changes = ErasureChanges()

    def load(self, view: View) -> None:
        """Starts with what is in the store."""
        self.rows.load(view)
        self.marked = {
            key[2:]: rows.decode_row(TenantMarks, value)
            for key, value in self.rows.scan(rows.MARKED)
        }
        self.deleted_destinations = {
            DestinationName(Subject(key[2:])): rows.decode_row(DeletedDestination, value)
            for key, value in self.rows.scan(rows.FORGOTTEN)
        }
        self.pending: dict[bytes, int] = {}
        """How many records of each tenant have steps left."""
        for key, _ in self.rows.scan(rows.PENDING):
            tenant, _ = named_by(key)
            self._count_pending(tenant, 1)
        self.erased_index = rows.sequence_of(self.rows.get(rows.ERASED_INDEX))
        """The last entry that ended an erasure. Earlier entries, and files from before, may have
        what was erased, so the scrubber watches this."""
        self._find_lapse()

    @property
    def unsaved_bytes(self) -> int:
        return self.rows.unsaved_bytes

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the rows that changed."""
        self.rows.save(checkpoint)

    def digest(self, now_ms: int) -> int:
        return checksum(row for kind in rows.ERASURE_KINDS for row in self.rows.scan(kind))

    def erase(self, removal: Removal) -> None:
        """Removes nothing, as these rows steer the erasure. `finish` removes the user's key."""

    # Reads

    def mark(self, tenant: bytes, digest: bytes) -> Mark | None:
        """Returns a mark, or None."""
        return self._get(Mark, _key(rows.MARK, tenant, digest))

    def marks_on(self, tenant: bytes, key: bytes) -> list[Mark]:
        """Returns the marks that cover a user: its own, its tenant's, and one that stands for an
        inherited suppression.

        The leader's `PendingErasures` keeps records and attempts out of the log by these. Applying
        an entry does not check them again.
        """
        marked = self.marked.get(tenant)
        if marked is None:
            return []
        found = [
            self.mark(tenant, WHOLE) if marked.whole else None,
            self.mark(tenant, digest_of(tenant, key)) if marked.users and key else None,
        ]
        if self.inherits(tenant, WHOLE) or (key and self.inherits(tenant, key)):
            found.append(_INHERITED)
        return [mark for mark in found if mark is not None]

    def inherits(self, tenant: bytes, key: bytes) -> bool:
        """Returns whether a source inherits a user's suppression, or with WHOLE that of the whole
        customer."""
        if tenant not in self.marked:
            return False
        customer, _, source = tenant.partition(_CUSTOMER_END)
        marked = self.marked.get(customer)
        if not source or marked is None or not (marked.users if key else marked.whole):
            return False
        mark = self.mark(customer, digest_of(customer, key))
        return (
            mark is not None and mark.suppress is True and self.mark(tenant, INHERITS) is not None
        )

    def erasing(self, tenant: bytes, order: Order) -> Mark | None:
        """Returns the mark of an erasure while that is between its first and last step here."""
        mark = self.mark(tenant, order.digest)
        return mark if mark is not None and mark.erasing and mark.number == order.number else None

    def record(self, tenant: bytes, digest: bytes) -> ErasureRecord | None:
        """Returns the record of an erasure, or None."""
        return self._get(ErasureRecord, _key(rows.PENDING, tenant, digest)) or self._get(
            ErasureRecord, _key(rows.FINISHED, tenant, digest)
        )

    def pending_of(
        self, tenant: bytes, after: bytes | None
    ) -> Iterator[tuple[bytes, ErasureRecord]]:
        """Yields (digest, record) of a tenant's erasures that have steps left, from after a digest
        on. The tenant's own comes first."""
        prefix = _key(rows.PENDING, tenant, b"")
        for key, value in self.rows.scan(prefix, b"" if after is None else prefix + after):
            yield key[len(prefix) :], rows.decode_row(ErasureRecord, value)

    def has_erased_users(self, tenant: bytes) -> bool:
        """Returns whether a finished erasure of one of a tenant's users is on record."""
        prefix = _key(rows.FINISHED, tenant, WHOLE)
        return next(self.rows.scan(prefix, prefix), None) is not None

    def records(self, after: bytes) -> Iterator[tuple[bytes, ErasureRecord]]:
        """Yields (row key, record) of all erasures, from after a row key on. `named_by` reads the
        key."""
        # If nothing is pending, a scan of those rows would only walk over deleted ones.
        for kind in (rows.PENDING, rows.FINISHED) if self.pending else (rows.FINISHED,):
            for key, value in self.rows.scan(kind, after):
                yield key, rows.decode_row(ErasureRecord, value)

    def floor(self, destination: DestinationName) -> int:
        """Returns the lowest sequence whose dedup id counts for a destination."""
        deleted = self.deleted_destinations.get(destination)
        return 0 if deleted is None else deleted.sequence

    # The home shard

    def file(self, step: erasure.File, index: int, now: int) -> None:
        """Records new erasures. One that is running gets a new number, and so begins again."""
        for key in step.keys:
            digest = WHOLE if key == WHOLE_SOURCE else digest_of(step.tenant, key)
            old = self.record(step.tenant, digest)
            # Erasing a suppressed user again must neither end nor narrow the suppression.
            earlier = old.suppress if old is not None else False
            suppress = True if earlier is True else step.suppress or earlier
            lifting = old is not None and old.lifting and not suppress
            self._put_record(
                step.tenant,
                digest,
                ErasureRecord(
                    version=1,
                    until_ms=0,
                    number=index,
                    key=key,
                    erasing=True,
                    lifting=lifting,
                    suppress=suppress,
                    filed_ms=now,
                    erased_ms=0,
                    counts=erasure.no_counts(),
                ),
                (now, index),
            )

    def lift(self, step: erasure.Lift, index: int, now: int) -> None:
        """Records that suppressions are to end.

        The records get a new number, so that steps under way cannot finish them.
        """
        for digest in step.digests:
            record = self.record(step.tenant, digest)
            if record is not None and record.suppress:
                record.number = index
                record.suppress = False
                record.lifting = True
                self._put_record(step.tenant, digest, record, (now, index))

    def finish(self, step: erasure.Finish, index: int, now: int) -> None:
        """Records that all shards have taken the last step, and removes the user's key.

        Erasing a whole tenant also removes its users' finished records, except for WHOLE_SOURCE.
        """
        for order, wait_ms, counts in step.results:
            record = self._get(ErasureRecord, _key(rows.PENDING, step.tenant, order.digest))
            # If it was filed again or lifted meanwhile, the record still has steps to take.
            if record is None or record.number != order.number:
                continue
            if record.erasing:
                if order.digest == WHOLE and record.key != WHOLE_SOURCE:
                    self.rows.drop(_key(rows.FINISHED, step.tenant, b""))
                record.key = b""
                # The API shows the erasure as running until this time, because a consumer may still
                # deliver messages whose lease it has ended.
                record.erased_ms = now + wait_ms
                record.counts = counts
                self._erased(index)
            record.erasing = record.lifting = False
            record.until_ms = 0 if record.suppress else now + RECORD_MS
            self._put_record(step.tenant, order.digest, record, (now, index))

    def _put_record(self, tenant: bytes, digest: bytes, record: ErasureRecord, at: Moment) -> None:
        """Writes a record among the pending or the finished ones, and removes it from the
        others."""
        # A lift counts as a change, too: it may move the row to where a scan has already been. A
        # reader of the feed of erasures that has caught up hears only of what is noted here.
        self.changes.note(at, tenant, digest)
        pending = _key(rows.PENDING, tenant, digest)
        finished = _key(rows.FINISHED, tenant, digest)
        has_steps_left = record.erasing or record.lifting
        self._count_pending(tenant, has_steps_left - bool(self.rows.get(pending)))
        self.rows.put(finished if has_steps_left else pending, b"")
        self._put(pending if has_steps_left else finished, record)

    def _count_pending(self, tenant: bytes, change: int) -> None:
        """Updates `pending`. The erasure job works only for the tenants in it, so an erasure that
        is not counted never runs. The API also refuses new erasures while the count is too high."""
        self.pending[tenant] = self.pending.get(tenant, 0) + change
        if not self.pending[tenant]:
            del self.pending[tenant]

    # Every shard

    def block(self, step: erasure.Block) -> None:
        """Puts the marks that keep new data out, unless the step is late or repeated.

        An erasure that replaces a running one goes on with its counts. It also waits for the leases
        that earlier ones have ended, be they of the user or of its tenant.
        """
        summary = self.marked.get(step.tenant)
        tenant_mark = self.mark(step.tenant, WHOLE)
        for order in step.orders:
            if (
                tenant_mark is not None
                and not tenant_mark.erasing
                and tenant_mark.number > order.number
            ):
                # The whole tenant was erased later. That has removed the user's mark, which would
                # otherwise show that this step is late.
                continue
            old = self.mark(step.tenant, order.digest)
            if old is None or old.number < order.number:
                counts = old.counts if old is not None and old.erasing else erasure.no_counts()
                earlier = (summary,) if order.digest == WHOLE else (old, tenant_mark)
                ended_ms = max(
                    [0, *(covering.ended_ms for covering in earlier if covering is not None)]
                )
                self.put_mark(
                    step.tenant,
                    order.digest,
                    Mark(
                        version=1,
                        until_ms=0,
                        number=order.number,
                        erasing=True,
                        suppress=order.suppress,
                        ended_ms=ended_ms,
                        counts=counts,
                    ),
                )

    def unblock(self, step: erasure.Unblock, index: int, now: int) -> list[bytes]:
        """Ends erasures or suppressions in this shard. Returns the digests of the ended erasures.

        Erasing a whole tenant also removes its users' marks, except with `UnblockSource`.
        """
        ended = []
        for order in step.orders:
            mark = self.mark(step.tenant, order.digest)
            if (
                mark is None
                or mark.number > order.number
                or (mark.number == order.number and not mark.erasing)
            ):
                continue
            if mark.erasing:
                ended.append(order.digest)
                # `PendingErasures` drops replays and reported attempts from before this time, which
                # would bring the user's data back.
                mark.ended_ms = max(mark.ended_ms, now)
                self._erased(index)
                if order.digest == WHOLE and not isinstance(step, erasure.UnblockSource):
                    self.rows.drop(_key(rows.MARK, step.tenant, b""))
                    self.marked.pop(step.tenant, None)
            mark.number = order.number
            # Unless the user is suppressed, the leader stores their new messages again from here
            # on.
            mark.erasing = False
            mark.suppress = order.suppress
            # A suppression never expires. Other marks stay a while, to recognise late steps.
            mark.until_ms = 0 if mark.suppress else max(mark.ended_ms, now) + MARK_MS
            self.put_mark(step.tenant, order.digest, mark)
        return ended

    def put_mark(self, tenant: bytes, digest: bytes, mark: Mark) -> None:
        """Creates or replaces a mark."""
        key = _key(rows.MARK, tenant, digest)
        # The leader screens only the tenants in `marked`, so an uncounted mark blocks nothing.
        if not self.rows.get(key):
            self._count_mark(tenant, digest, 1)
        # Up to this time, `PendingErasures` redacts the responses to the tenant's batches in
        # attempts that are reported late. They may quote the erased user.
        if (marked := self.marked.get(tenant)) is not None and marked.ended_ms < mark.ended_ms:
            marked.ended_ms = mark.ended_ms
            self.rows.put(rows.MARKED + tenant, rows.encode_row(marked))
        self._put(key, mark)

    def _count_mark(self, tenant: bytes, digest: bytes, change: int) -> None:
        """Updates the summary of a tenant's marks when one is added (1) or removed (-1)."""
        marked = self.marked.setdefault(
            tenant, TenantMarks(version=1, whole=False, users=0, ended_ms=0)
        )
        if digest == WHOLE:
            marked.whole = change > 0
        else:
            marked.users += change
        if not marked.whole and not marked.users:
            del self.marked[tenant]
        self.rows.put(
            rows.MARKED + tenant, rows.encode_row(marked) if tenant in self.marked else b""
        )

    def _erased(self, index: int) -> None:
        """Makes the scrubber rewrite the store and the Raft log, whose files still have the erased
        data. The row keeps that due across a restart."""
        self.erased_index = index
        self.rows.put(rows.ERASED_INDEX, index.to_bytes(8, "big"))

    def forget(
        self, destination: DestinationName, sequence: int, now: int, until_ms: int, wall_ms: int
    ) -> None:
        """Notes that a destination's history ends before a sequence, for as long as dedup ids last,
        and at least until a time. Attempts and charts have no sequences, so theirs ends at the time
        of day `wall_ms`."""
        self.deleted_destinations[destination] = DeletedDestination(
            1, max(now + DEDUP_MS_MAX, until_ms), sequence, wall_ms
        )
        self._put(rows.FORGOTTEN + destination, self.deleted_destinations[destination])

    # Rows that lapse

    def lapse(self, now: int) -> None:
        """Deletes some rows whose time has passed."""
        for due, _ in list(islice(self.rows.scan(rows.LAPSES), LAPSED_MAX)):
            # The key has two letters, eight bytes of time, and the key of the row that expires
            # then.
            until = int.from_bytes(due[2:10], "big")
            key = due[10:]
            if until > now:
                break
            self.rows.put(due, b"")  # An empty value deletes the row.
            kind = _KINDS.get(key[:2])
            if kind is None:
                raise CorruptEntry(f"the row {due!r} does not refer to a row that expires")
            # The row may have been written again since, with another time. Then it stays.
            if (value := self.rows.get(key)) and rows.decode_row(kind, value).until_ms == until:
                self.rows.put(key, b"")
                if kind is Mark:
                    self._count_mark(*named_by(key), -1)
                elif kind is DeletedDestination:
                    self.deleted_destinations.pop(DestinationName(Subject(key[2:])), None)
        self._find_lapse()

    def _find_lapse(self) -> None:
        self.lapse_ms = next(
            (int.from_bytes(key[2:10], "big") for key, _ in self.rows.scan(rows.LAPSES)), 0
        )
        """When the next row expires, so that the erasure job proposes a `Lapse`; 0: never."""

    def _put(self, key: bytes, row: ErasureRecord | Mark | DeletedDestination) -> None:
        """Writes a row. If it expires, a second row, sorted by time, lets `lapse` find it."""
        self.rows.put(key, rows.encode_row(row))
        if row.until_ms:
            self.rows.put(rows.LAPSES + row.until_ms.to_bytes(8, "big") + key, PRESENT)
            self.lapse_ms = min(self.lapse_ms or row.until_ms, row.until_ms)

    def _get[Row: (ErasureRecord, Mark, DeletedDestination)](
        self, kind: type[Row], key: bytes
    ) -> Row | None:
        value = self.rows.get(key)
        return rows.decode_row(kind, value) if value else None


def named_by(key: bytes) -> tuple[bytes, bytes]:
    """Returns the tenant and the digest in the key of a record or mark."""
    tenant, _, digest = key[2:].partition(_TENANT_END)
    return tenant, digest


def _key(kind: bytes, tenant: bytes, digest: bytes) -> bytes:
    return kind + tenant + _TENANT_END + digest
