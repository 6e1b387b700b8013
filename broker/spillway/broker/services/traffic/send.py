"""Stores the records of a Send call as a producer would: numbered, so that a change of leader neither doubles nor reorders them."""
from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from spillway.broker.core.access import Grants
from spillway.broker.runtime.base.calls import REPETITION, Call
from spillway.broker.services.traffic.produce import Intake, call_of, in_doubt_if_repeated
from spillway.broker.services.traffic.sorting import Request
from spillway.contract.hashing import shards_of
from spillway.contract.ids import unique_id
from spillway.contract.item_errors import PASSING, behind, moved
from spillway.contract.limits import RECORDS_PER_REQUEST_MAX
from spillway.peer.v1.queue_view_pb2 import ProduceRecordView, SendRequestView
from spillway.v1.message_pb2 import (
    ERROR_CODE_OUT_OF_SEQUENCE,
    ERROR_CODE_UNAVAILABLE,
    ItemError,
)
from spillway.v1.queue_service_pb2 import LANE_BULK, ProduceRecord
from spillway.v1.simple_service_pb2 import Receipt, SendRequest, SendResponse

ROUNDS_MAX = 8
FIRST_STREAM = 1 << 48  # each call takes turns with the Produce streams as one more, above their numbers


class Sent(NamedTuple):
    """Is a SendRequest, in the two forms that `sorting.Request` needs."""

    records: Sequence[ProduceRecord]
    views: list[ProduceRecordView]
    size: int
    list_errors: bool

    @staticmethod
    def parse(data: bytes) -> Sent:
        """Raises DecodeError."""
        request = SendRequest.FromString(data)
        views = SendRequestView.FromString(data).records if len(request.records) <= RECORDS_PER_REQUEST_MAX else ()  # else it is refused
        return Sent(request.records, list(views), len(data), request.list_errors)

    def only(self, indexes: list[int]) -> Sent:
        """Returns some of the records."""
        views = [self.views[i] for i in indexes]
        return Sent([self.records[i] for i in indexes], views, sum(one.ByteSize() for one in views), self.list_errors)


class _Producer:
    """Has an id that one call at a time uses, and the last number that each shard has stored under it."""

    def __init__(self) -> None:
        self.id = unique_id()
        self.last: dict[int, int] = {}


class Sending:
    """Lends producers to calls. They are reused, because shards remember each."""

    def __init__(self, intake: Intake, shard_count: int) -> None:
        self._intake = intake
        self._shard_count = shard_count
        self._idle: list[_Producer] = []
        self._streams = itertools.count(FIRST_STREAM)
        # By shard: a usual receipt up to its sequence, which is the last eight bytes.
        self._heads = [SendResponse(receipts=[Receipt(shard=shard, sequence=1)]).SerializeToString()[:-8]
                       for shard in range(shard_count + 1)]

    async def send(self, sent: Sent, grants: Grants | None) -> tuple[bytes, list[ItemError]]:
        """Returns the field `receipts` of the response, and the errors."""
        shards = shards_of([f"{one.destination}\0{one.tenant}\0{one.key}".encode() for one in sent.views], self._shard_count)
        producer = self._idle.pop() if self._idle else _Producer()
        call = await self._round(producer, sent, shards, grants)
        sequences, duplicates, errors = call.results, set(call.duplicates), list[ItemError]()
        left = list(range(len(shards)))
        rounds_left = ROUNDS_MAX
        while call.errors:
            if not _numbers_are_known(call):
                producer = _Producer()
            rounds_left -= 1
            if not (left := _sort_out(call, left, sent.views, shards, rounds_left > 0, errors)):
                break
            call = await self._round(producer, sent.only(left), [shards[i] for i in left], grants)
            for i, sequence in zip(left, call.results, strict=True):
                sequences[i] = sequence
            duplicates.update(left[position] for position in call.duplicates)

        self._idle.append(producer)  # not after a cancellation, which leaves its numbers unknown
        errors.sort(key=lambda error: error.index)
        return self._receipts(shards, sequences, duplicates), errors

    def _receipts(self, shards: list[int], sequences: list[int], duplicates: set[int]) -> bytes:
        heads = self._heads
        receipts = [heads[shard] + sequence.to_bytes(8, "little") for shard, sequence in zip(shards, sequences, strict=True)]
        for i in range(len(shards)) if duplicates or min(sequences) <= REPETITION else ():
            if (sequence := sequences[i]) <= REPETITION or i in duplicates:
                receipt = Receipt(shard=sequence and shards[i], sequence=0 if sequence == REPETITION else sequence,
                                  duplicate=i in duplicates)
                receipts[i] = SendResponse(receipts=[receipt]).SerializeToString()
        return b"".join(receipts)

    async def _round(self, producer: _Producer, sent: Sent, shards: list[int], grants: Grants | None) -> Call:
        last = producer.last
        for record, shard in zip(sent.views, shards, strict=True):
            record.producer_sequence = last[shard] = last.get(shard, 0) + 1
        call = await call_of(self._intake.take(next(self._streams), Request(sent.records, sent.views, producer.id, sent.size, grants)))
        await call.done
        for position in {error[0] for error in call.errors}:
            last[shards[position]] -= 1
        return call


def _sort_out(call: Call, sent: list[int], records: list[ProduceRecordView], shards: list[int], may_repeat: bool,
              refused: list[ItemError]) -> list[int]:
    """Returns which records go again, of those that were `sent` in a call. Adds the errors of the others to `refused`.

    A shard stores nothing behind a refused record, so those go again with new numbers. Those of its own queue do not, if the refusal may
    pass: the caller will send it again, and they would have overtaken it.
    """
    errors = [in_doubt_if_repeated(error, call.repeated) for error in sorted(call.errors)]
    unsure = {shards[sent[position]] for position, code, _, _ in errors if code == ERROR_CODE_UNAVAILABLE}
    again = []
    held: dict[tuple[str, str, str, bool], tuple[int, str]] = {}  # by queue: the first refusal that may pass
    for position, code, field, description in errors:
        i = sent[position]
        queue = records[i].destination, records[i].tenant, records[i].key, records[i].lane == LANE_BULK
        if code in PASSING:
            held.setdefault(queue, (code, behind(description)))
        elif code == ERROR_CODE_OUT_OF_SEQUENCE and queue in held:
            field, (code, description) = "", held[queue]
        elif code == ERROR_CODE_OUT_OF_SEQUENCE and may_repeat and shards[i] not in unsure:
            again.append(i)
            continue
        elif code == ERROR_CODE_OUT_OF_SEQUENCE:  # it must not overtake a record that the caller will send again
            code, field, description = ERROR_CODE_UNAVAILABLE, "", "an earlier record of its shard failed; send it again"
        refused.append(ItemError(index=i, code=code, field=moved(field, "records", i), description=description))  # type: ignore[arg-type]
    return again


def _numbers_are_known(call: Call) -> bool:
    """Returns whether exactly the refused records left their numbers unused. If in doubt, the producer must not be used again: a shard
    would take its next record for a repetition. A gap without a refusal means that a shard has forgotten the producer."""
    codes = {code for _, code, _, _ in call.errors}
    return not codes or not (call.repeated or ERROR_CODE_UNAVAILABLE in codes or codes == {ERROR_CODE_OUT_OF_SEQUENCE})
