"""Finds what the log of deliveries of one shard says of the copies with an id. Pure."""
from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator

from spillway.broker.core import rows
from spillway.broker.core.policy import LOG_MS, Policy
from spillway.broker.core.search import names_of
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.deliveries import records
from spillway.broker.core.shard.deliveries.reading import ALWAYS, Reader, Row
from spillway.broker.services.diagnosis.search_token import Copy
from spillway.contract.text import printable
from spillway.contract.uids import uid
from spillway.v1 import deliveries_pb2 as pb

COPIES_MAX = 1000  # the newest of a tenant in one period. Each page reads them again, and an id that has more is not that of one event
STEP_READS = 16  # more than one, so that the steps of a search do not count the tenants that have the id


class Logged:
    """Has the last record of each copy, once the steps are taken. Entries may be applied between two steps."""

    def __init__(self, number: int, state: Shard, covers: Callable[..., bool], policy: Callable[[bytes], Policy], now_ms: int) -> None:
        """`covers` takes a destination, a tenant and perhaps a key, and says whether they are wanted."""
        self.last: dict[Copy, Row] = {}
        self._number = number
        self._state = state
        self._covers = covers
        self._policy = policy
        self._now_ms = now_ms

    def steps(self, message_id: str, sequence: int, tenants: Iterable[str]) -> Generator[None]:
        """Reads the records of an id, and those of a message without an id that has the sequence, unless that is 0. No tenants: all."""
        state, reads = self._state, 0
        if not state.log.periods:
            return
        reader = Reader(state.log, state.view, lambda subject, _: self._covers(*subject.decode().split("\0")))
        owners: list[bytes | None] = [*{records.owner_hash(name): name for name in map(str.encode, tenants)}.values()]
        for wanted in [(message_id.encode(), 0)] * bool(message_id) + [(b"", sequence)] * bool(sequence):
            for owner in owners or [None]:
                for source in reader.of_id(records.id_hash(*wanted), owner, ALWAYS):
                    for _ in self._read(source, *wanted):
                        if not (reads := reads + 1) % STEP_READS:
                            yield

    def _read(self, source: Iterator[Row | None], message_id: bytes, sequence: int) -> Iterator[None]:
        before = len(self.last)
        for row in source:
            if row is not None and (copy := self._copy_of(row, message_id)) is not None and sequence in (0, copy.sequence):
                self.last[copy] = max(self.last.get(copy, row), row, key=_age_order)
                if len(self.last) - before >= COPIES_MAX:
                    return
            yield

    def _copy_of(self, row: Row, message_id: bytes) -> Copy | None:
        """Returns None if a record has another id, is not wanted, is too old, or is of a destination that was deleted since."""
        key, record = row[0], records.decode_record(row[1])
        names = names_of(records.subject_of(key[:-records.PLACE_BYTES]) + b"\0" + record.key)
        destination, sequence = names[0].encode(), rows.sequence_of(key)
        forgotten = self._state.erasures.forgotten.get(destination)
        if (record.message_id != message_id or not self._covers(*names) or (forgotten is not None and sequence < forgotten.sequence)
                or records.time_of(key) + (self._policy(destination).delivery_log_age_ms or LOG_MS) <= self._now_ms):
            return None
        return Copy(*names, self._number, sequence)

    def delivery_of(self, copy: Copy) -> pb.Delivery:
        """Returns the last record of a copy in `last`."""
        key, value = self.last[copy]
        record = records.decode_record(value)
        message_id = record.message_id.decode(errors="replace") or uid(copy.shard, copy.sequence, self._state.uid_tags.of(copy.sequence))
        one = pb.Delivery(destination=copy.destination, tenant=copy.tenant, key=copy.key, message_id=printable(message_id),
                          event_name=record.name.decode(errors="replace"), outcome=pb.DeliveryOutcome.ValueType(record.outcome),
                          reason=record.reason, attempts=record.attempt, status=record.status, shard=copy.shard, sequence=copy.sequence)
        one.time.FromMilliseconds(records.time_of(key))
        return one


def _age_order(row: Row) -> tuple[int, bool]:
    """If a shard's clock stands still, a failure and the success after it have the same time."""
    return records.time_of(row[0]), row[0][:-records.PLACE_BYTES].endswith(records.SUCCESSES)
