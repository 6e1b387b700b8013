"""Keeps what each tenant has used in a shard, by the hour and over all destinations, for GetUsage.

The figures lie in a table of `counts`, as if all tenants belonged to one destination, EVERYWHERE.
So a bill needs no list of destinations, and does not shrink when one is deleted.

Every replica counts events and deliveries as it applies entries; see `tally`. Storage is measured
by the leader, once an hour and a few tenants with each entry; see `runtime.replica.usage_notes`.
How far it has come is replicated, so the next leader neither repeats nor omits a tenant.
"""

from __future__ import annotations

from typing import Final

from spillway.broker.core import rows
from spillway.broker.core.bounds import check_subject
from spillway.broker.core.entry import StorageSample
from spillway.broker.core.queue_names import Subject, join_subject
from spillway.broker.core.shard.counts import HOUR_MS, Counts
from spillway.broker.core.shard.stored_part import Removal, StoredPart
from spillway.broker.core.shard.tally import Tally
from spillway.broker.core.view import Checkpoint, View, checksum

# The kinds of counts, and how many an hour has room for. They are part of the format.
EVENTS, EVENT_BYTES, DELIVERIES, STORED_BYTES = range(4)
KINDS: Final = 4
KEPT_DAYS: Final = 70  # a month can be billed during all of the next one
EVERYWHERE: Final = b"*"  # no destination has this name
_HOUR_BYTES: Final = 8


class Metering(StoredPart):
    """The table of usage, and the progress of measuring storage."""

    # Its changes are small, and wait for a checkpoint that something else causes.
    unsaved_bytes = 0

    def __init__(self) -> None:
        self.tally = Tally()
        self._table = Counts(rows.USAGE, KINDS, KEPT_DAYS * 24)

    def load(self, view: View) -> None:
        self._table.load(view)
        self.tally.start_ms = self.tally.end_ms = 0
        self.tally.accepted.clear()
        self.tally.delivered.clear()
        self._saved_progress = view.get(rows.USAGE_SAMPLED) or b""
        # The last hour in which storage was measured, or 0 while the shard counts no usage.
        self.sampled_hour = int.from_bytes(self._saved_progress[:_HOUR_BYTES], "big")
        # The subject after which that measurement goes on. It is empty once it is complete.
        self.sampled_to = self._saved_progress[_HOUR_BYTES:]

    def save(self, checkpoint: Checkpoint) -> None:
        self.table().save(checkpoint)
        progress = self.sampled_hour.to_bytes(_HOUR_BYTES, "big") + self.sampled_to
        if self.sampled_hour and progress != self._saved_progress:
            checkpoint.puts.append((rows.USAGE_SAMPLED, progress))
            self._saved_progress = progress

    def digest(self, now_ms: int) -> int:
        return checksum([self.table().digest(now_ms), self.sampled_hour, self.sampled_to])

    def erase(self, removal: Removal) -> None:
        """Removes nothing. An erased tenant's usage stays until it expires, as its other counts
        do."""

    def begin_hour(self, now_ms: int) -> None:
        """Makes the tally count for another hour."""
        self.table()
        hour = now_ms // HOUR_MS
        self.tally.start_ms, self.tally.end_ms = hour * HOUR_MS, (hour + 1) * HOUR_MS
        # Measuring begins with the next hour. It also begins anew after a clock was far ahead, or
        # it would rest until that time. A small step back must not repeat a measurement.
        if not self.sampled_hour or hour < self.sampled_hour - 1:
            self.sampled_hour, self.sampled_to = hour, b""

    def add_sample(self, sample: StorageSample) -> None:
        """Adds the storage of some tenants."""
        sizes = {join_subject(EVERYWHERE, tenant): size for tenant, size in sample.sizes.items()}
        for subject in sizes:
            check_subject(subject)
        self._add(STORED_BYTES, sizes, sample.time_ms)
        self.sampled_hour, self.sampled_to = sample.time_ms // HOUR_MS, sample.last
        # A restarted replica calls this with its next entry, which must then change nothing.
        self.begin_hour(self.tally.start_ms)

    def table(self) -> Counts:
        """Moves the tally into the table, and returns that. Read it before the next entry."""
        events: dict[Subject, int] = {}
        sizes: dict[Subject, int] = {}
        for tenant, accepted in self.tally.accepted.items():
            subject = join_subject(EVERYWHERE, tenant)
            events[subject], sizes[subject] = accepted.events, accepted.size
        deliveries = self.tally.deliveries_at(EVERYWHERE)
        self.tally.accepted.clear()
        self.tally.delivered.clear()
        for kind, counts in ((EVENTS, events), (EVENT_BYTES, sizes), (DELIVERIES, deliveries)):
            self._add(kind, counts, self.tally.start_ms)
        return self._table

    def _add(self, kind: int, counts: dict[Subject, int], time_ms: int) -> None:
        # Even empty counts would make the next checkpoint merge a part of the journal.
        if counts:
            self._table.add_kind(kind, counts, time_ms)
