"""Writes the delivery log, from which people learn what became of each message.

A record here is one line of that log, and not a producer's record. The shard adds one when an entry
ends an attempt or removes a copy. Records are dropped by age, and when their tenant has too many. A
record's key has its period (the hour at which it expires), its list (the successes or the failures
of one subject) and its place (time and sequence); see `records`.

The entry says which destinations keep a log, and has a label (id, event name and HTTP status) for
each of their messages that it may touch. So only the leader parses payloads. To charge each record
to its tenant's storage account would cost another row. So one in SAMPLE is charged for that many,
and the charge is given back when that record is dropped.

Records are only noted at first, and become rows when somebody needs them, which is mostly a
checkpoint. One loop over hundreds costs less than a few at a time between other work, and replicas
need not agree on when it runs.

A record has the time of its entry, which goes back when a clock is corrected or a leader with a
slower clock takes over. Whatever is remembered here only to save work must allow for that, or a
replica that has restarted would end with other rows than one that has not.
"""

from __future__ import annotations

from itertools import islice
from typing import Final

from spillway.broker.core import erasure, rows
from spillway.broker.core.bounds import COUNT_MAX
from spillway.broker.core.entry import Label, Log
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue_names import (
    DestinationName,
    QueueName,
    count_parts,
    destination_of,
    split_queue,
)
from spillway.broker.core.row_values import RecordRow
from spillway.broker.core.shard.accounts import StorageAccounts
from spillway.broker.core.shard.deliveries.index import MessageIdIndex
from spillway.broker.core.shard.deliveries.records import (
    FAILED,
    FAILURES,
    LIST_AT,
    NAME_END,
    PERIOD_BYTES,
    PLACE_BYTES,
    SUCCESSES,
    decode_record,
    encode_record,
    end_ms,
    owner_hash,
    period_of,
    place_of,
    subject_of,
    time_of,
)
from spillway.broker.core.shard.overlay import Overlay
from spillway.broker.core.shard.stored_part import (
    Removal,
    stored_clock_ms,
)
from spillway.broker.core.view import Checkpoint, View, checksum
from spillway.contract.reasons import before_response
from spillway.primitives.bounded_map import BoundedMap

# These are part of the format.
# SAMPLE is a prime, so that the choice depends on both parts of a sequence: the entry's index, and
# the message's position in it.
SAMPLE: Final = 61
# The charge for a record's key and its row in the index.
ROWS_BYTES: Final = 64
# Charging a record drops at most this many. That is more than have come since the last charge, so a
# list shrinks to a lowered limit.
DROPPED_MAX: Final = 4 * SAMPLE
REASON_CHARACTERS_MAX: Final = 160

# For this many lists, the log remembers where they were last cut.
STARTS_MAX: Final = 1024
# About how much memory a noted record takes.
NOTED_BYTES: Final = 256
NEVER: Final = 1 << 62


class _Noted:
    """A record that has no rows yet."""

    __slots__ = ("attempt", "label", "outcome", "period", "queue", "reason", "sequence", "time_ms")

    def __init__(
        self,
        label: Label,
        queue: QueueName,
        sequence: int,
        outcome: int,
        attempt: int,
        reason: str,
        time_ms: int,
        period: bytes,
    ) -> None:
        self.label = label
        self.queue = queue
        self.sequence = sequence
        self.outcome = outcome
        self.attempt = attempt
        self.reason = reason
        self.time_ms = time_ms
        self.period = period

    def row(self) -> tuple[bytes, bytes]:
        """Returns the key and the value."""
        destination, tenant, key = split_queue(self.queue)
        label = self.label
        kind = FAILURES if self.outcome >= FAILED else SUCCESSES
        place = place_of(self.time_ms, self.sequence)
        record = RecordRow(
            1,
            key,
            label.message_id,
            label.name,
            self.outcome,
            min(self.attempt, COUNT_MAX),
            label.status,
            self.reason,
        )
        return b"%b%b%b%b%b%b%b%b%b" % (
            rows.LOG,
            self.period,
            owner_hash(tenant),
            tenant,
            NAME_END,
            destination,
            NAME_END,
            kind,
            place,
        ), encode_record(record)


class DeliveryLog:
    """Adds and drops the records of one shard, in bounded memory. A `StoredPart`."""

    def __init__(self, accounts: StorageAccounts) -> None:
        self._rows = Overlay()
        self._noted: list[_Noted] = []
        self._index = MessageIdIndex(self._rows)
        self._accounts = accounts
        self.labels: dict[int, Label] = {}
        """The present entry's labels, mostly by sequence. A message without one gets no record."""
        # Of the present entry: destination -> (period, limit of a list in bytes).
        self._logs: dict[DestinationName, tuple[bytes, int]] = {}
        self._now = 0
        self._future_first = False  # of the present entry: see `_cut`
        self._latest_ms = 0  # no record that has rows is later
        self.periods: list[bytes] = []
        """The periods that may have rows, sorted."""
        self.lapse_ms = NEVER
        # Where lists were last cut, or each cut would walk over all that was deleted before.
        # Replicas need not agree on it.
        self._starts: BoundedMap[bytes, bytes] = BoundedMap(STARTS_MAX)

    def load(self, view: View) -> None:
        """Starts with what is in the store, and finds its periods with one seek for each."""
        # The shard's clock never goes back, so no stored record is later.
        latest_ms = stored_clock_ms(view)
        self._rows.load(view)
        self._noted = []
        self._latest_ms = latest_ms
        # The index takes later slots for empty. With too early a time it would overwrite stored
        # rows, and their records could no longer be found by id.
        self._index.load(latest_ms)
        self._starts.clear()
        self.periods = []
        start: bytes = rows.LOG
        while found := list(view.scan(start, rows.prefix_end(rows.LOG), 1)):
            if len(found[0][0]) <= LIST_AT + PLACE_BYTES:
                raise CorruptEntry(f"{found[0][0]!r} is not a row of the delivery log")
            self.periods.append(found[0][0][1 : 1 + PERIOD_BYTES])
            start = rows.prefix_end(rows.LOG + self.periods[-1])
        self.lapse_ms = end_ms(self.periods[0]) if self.periods else NEVER

    @property
    def rows(self) -> Overlay:
        """All records so far. Reading this turns the noted ones into rows."""
        if self._noted:
            self._write_noted(len(self._noted))
        return self._rows

    def _write_noted(self, count: int) -> None:
        for key, value in self._take_noted(count):
            self._rows.put(key, value)

    def stage(self, step: Checkpoint, row_count: int) -> bool:
        """Does a part of `save` ahead; see `Shard.prepare_checkpoint`."""
        if len(self._noted) < row_count:
            return self._rows.stage(step, row_count)
        self._write_noted(row_count)
        return True

    def save(self, checkpoint: Checkpoint) -> None:
        """Adds the rows that changed."""
        noted = self._take_noted(len(self._noted))
        self._rows.save(checkpoint)
        checkpoint.puts += noted

    def digest(self, now_ms: int) -> int:
        """Covers the records and their index."""
        return checksum([checksum(self.rows.scan(kind)) for kind in (rows.LOG, rows.LOG_IDS)])

    def erase(self, removal: Removal) -> None:
        """Removes the records that the leader has found, and listed in an erasure's `Unlog` step.
        The erasure's report includes them in its count of attempts.

        Records are sorted by tenant, so those of a deleted destination are scattered. They stay
        until they expire, and readers pass over them; see `Erasures.forget`.
        """
        step = removal.step
        if isinstance(step, erasure.Unlog):
            for key in step.keys:
                if self.remove(key):
                    removal.counts[erasure.ATTEMPTS] += 1

    def _take_noted(self, count: int) -> list[tuple[bytes, bytes]]:
        """Puts the oldest noted records into the index, and returns their rows."""
        noted = self._noted[:count]
        del self._noted[:count]
        new_rows = []
        failures: set[bytes] = set()
        latest_ms = self._latest_ms
        for record in noted:
            key, value = record.row()
            new_rows.append((key, value))
            succeeded = record.outcome < FAILED
            if record.time_ms > self._latest_ms:
                self._latest_ms = record.time_ms
            # A copy that fails again in the same millisecond replaces its record. The index must
            # not point to that twice.
            if not succeeded:
                if key in failures or (record.time_ms <= latest_ms and self._rows.get(key)):
                    continue
                failures.add(key)
            # Without this, `Reader` would list the record for its tenant, but not find it by id.
            self._index.add(
                key, record.label.message_id, record.time_ms, record.sequence, succeeded
            )
        return new_rows

    @property
    def unsaved_bytes(self) -> int:
        """About how many bytes the next checkpoint will write."""
        return self._rows.unsaved_bytes + NOTED_BYTES * len(self._noted)

    @property
    def written_until_ms(self) -> int:
        """When the last record will be deleted, or 0. Skips empty periods, because replicas may
        remember different ones.

        `Eraser` keeps the note of a deleted destination for this long. Otherwise its records would
        show up for a new destination of the same name.
        """
        for period in self.periods[::-1]:
            if next(self.rows.scan(rows.LOG + period), None) is not None:
                return end_ms(period)
        return 0

    def lapse(self, now: int) -> None:
        """Deletes the periods that have ended. Their charges lapse by themselves."""
        while self.periods and end_ms(self.periods[0]) <= now:
            period = self.periods.pop(0)
            self.rows.drop(rows.LOG + period)
            self.rows.drop(rows.LOG_IDS + period)
            # The index would otherwise write deleted pointers back from its cache.
            self._index.forget()
        # While this time is in the past, `SideRows` keeps proposing entries for it.
        self.lapse_ms = end_ms(self.periods[0]) if self.periods else NEVER

    def begin(
        self, logs: list[Log], labels: dict[int, Label], now: int, future_first: bool
    ) -> None:
        """Begins an entry with labels. Call `end` after it. For `future_first`, see `_cut`."""
        if now < self._now:  # new records may come before the places where lists were cut
            self._starts.clear()
        self.labels = labels
        self._now = now
        self._future_first = future_first
        for log in logs:
            # A tenant has two lists, and each gets half of its limit.
            self._logs[log.destination] = period_of(now, log.age_ms), log.bytes_max // 2

    def end(self) -> None:
        """Ends the entry.

        `Shard.apply` asserts that no labels are left, because the next entry would write records
        with this one's time and statuses.
        """
        self.labels = {}
        self._logs.clear()

    def add(self, queue: QueueName, sequence: int, outcome: int, attempt: int, reason: str) -> None:
        """Writes a record, if the entry has a label for the message."""
        if (label := self.labels.get(sequence)) is not None:
            self.add_labelled(label, queue, sequence, outcome, attempt, reason)

    def add_labelled(
        self, label: Label, queue: QueueName, sequence: int, outcome: int, attempt: int, reason: str
    ) -> None:
        """Writes a record, if the queue's destination keeps a log."""
        log = self._logs.get(destination_of(queue))
        if log is None:
            return
        if sequence < 0 or count_parts(queue) != 3:
            raise CorruptEntry(f"{queue!r} with the sequence {sequence} is not a copy")
        period, bytes_max = log
        # `Reader` searches only these periods, also for erasures, and `Shard.apply` deletes expired
        # ones only from `lapse_ms` on.
        if period not in self.periods:
            self.periods = sorted([*self.periods, period])
            self.lapse_ms = end_ms(self.periods[0])

        # A receiver's response may quote other users, whose erasure would not find it here. So no
        # reason is stored beside a status. Failed logins and older dispatchers report no status, so
        # their reason is cut off before the response.
        reason = (
            "" if not reason or label.status else before_response(reason[:REASON_CHARACTERS_MAX])
        )
        noted = _Noted(label, queue, sequence, outcome, attempt, reason, self._now, period)
        # Whether a record is charged follows from its key, so `_remove` can work it out again.
        if (self._now + sequence) % SAMPLE:
            self._noted.append(noted)
            return

        key, value = noted.row()
        if outcome >= FAILED:  # a record that it replaces must give its charge back
            self.remove(key)
        self._noted.append(noted)
        if self._charge(key, len(value), 1) > bytes_max:
            self._cut(key[1 + PERIOD_BYTES : -PLACE_BYTES], period, bytes_max)

    def _charge(self, key: bytes, size: int, sign: int) -> int:
        """Charges a record for SAMPLE, or gives that back. Returns the bytes of its list."""
        list_key = key[:-PLACE_BYTES]
        return self._accounts.add_logged(
            subject_of(list_key),
            list_key.endswith(FAILURES),
            end_ms(key[1 : 1 + PERIOD_BYTES]),
            sign * SAMPLE * (ROWS_BYTES + size),
        )

    def _cut(self, names: bytes, present: bytes, bytes_max: int) -> None:
        """Drops some of the oldest records of a list, until it has no more than `bytes_max`.

        `names` is the part of the list's keys between the period and the place: the tenant with its
        hash, the destination, and whether it lists successes or failures.

        Records in a period after the `present` one were written by a clock that was ahead, or when
        the policy had a longer age. They are older than their place says, and would push out every
        new record. So they go first, if the entry's version has that effect."""
        left = DROPPED_MAX
        periods = self.periods
        # Without its last eight bytes, the sequence, a place or a key ends with the time.
        now_prefix = place_of(self._now, 0)[:-8]
        if self._future_first and periods[-1] > present:
            periods = [other for other in periods if other > present] + [
                other for other in periods if other <= present
            ]
        for period in periods:
            prefix = rows.LOG + period + names
            for key, value in list(
                islice(self.rows.scan(prefix, self._starts.get(prefix) or b""), left)
            ):
                left -= 1
                size = self._remove(key, value)
                if 0 <= size <= bytes_max or not left:
                    # A later entry may have the same time, and a lower sequence.
                    self._starts.put(prefix, min(key[:-8], prefix + now_prefix))
                    return
            self._starts.put(prefix, prefix + now_prefix)

    def _remove(self, key: bytes, value: bytes) -> int:
        """Deletes a record. Returns the bytes of its list if it was a charged one, or else -1."""
        self._rows.put(key, b"")  # An empty value deletes the row.
        self._index.remove(key, decode_record(value).message_id)
        return (
            -1
            if (time_of(key) + rows.sequence_of(key)) % SAMPLE
            else self._charge(key, len(value), -1)
        )

    def remove(self, key: bytes) -> bool:
        """Removes a record, and returns whether it was there."""
        if not key.startswith(rows.LOG):
            raise CorruptEntry(f"{key!r} is not a row of the delivery log")
        if value := self.rows.get(key):
            self._remove(key, value)
        return bool(value)
