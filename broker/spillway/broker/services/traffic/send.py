"""Stores the records of a Send call as a producer would: numbered, so that a change of leader neither doubles nor reorders them."""
from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

from spillway.broker.core.access import Grants
from spillway.broker.runtime.base.calls import REPETITION, Call
from spillway.broker.services.traffic.produce import Intake, call_of
from spillway.broker.services.traffic.sorting import Request
from spillway.contract.hashing import shards_of
from spillway.contract.ids import unique_id
from spillway.contract.item_errors import PASSING, behind, moved
from spillway.contract.limits import RECORDS_PER_REQUEST_MAX
from spillway.peer.v1.queue_view_pb2 import ProduceRecordView, SendRequestView
from spillway.v1.message_pb2 import (
    ERROR_CODE_OUT_OF_SEQUENCE,
    ERROR_CODE_OVER_BUDGET,
    ERROR_CODE_RESOURCE_EXHAUSTED,
    ERROR_CODE_UNAVAILABLE,
)
from spillway.v1.queue_service_pb2 import LANE_BULK, ProduceRecord
from spillway.v1.simple_service_pb2 import SendRequest, SendResponse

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

    async def send(self, sent: Sent, grants: Grants | None) -> SendResponse:
        """Returns receipts and errors. A shard stores nothing behind a refused record, so those go again with new numbers. Those of
        its own queue do not, if the refusal may pass: the caller will send it again, and they would have overtaken it."""
        records = sent.views
        shards = shards_of([f"{one.destination}\0{one.tenant}\0{one.key}".encode() for one in records], self._shard_count)
        response = SendResponse()
        sequences, duplicates = [0] * len(records), set[int]()
        producer = self._idle.pop() if self._idle else _Producer()
        left = list(range(len(records)))
        for rounds_left in reversed(range(ROUNDS_MAX)):
            some = sent if len(left) == len(records) else sent.only(left)
            call = await self._round(producer, some, [shards[i] for i in left], grants)
            if not _numbers_are_known(call):
                producer = _Producer()
            for i, sequence in zip(left, call.results, strict=True):
                sequences[i] = sequence
            duplicates.update(left[position] for position in call.duplicates)
            errors = [_in_doubt_if_repeated(error, call.repeated) for error in sorted(call.errors)]
            unsure = {shards[left[position]] for position, code, _, _ in errors if code == ERROR_CODE_UNAVAILABLE}
            again = []
            held: dict[tuple[str, str, str, bool], tuple[int, str]] = {}  # by queue: the first refusal that may pass
            for position, code, field, description in errors:
                i = left[position]
                queue = records[i].destination, records[i].tenant, records[i].key, records[i].lane == LANE_BULK
                if code in PASSING:
                    held.setdefault(queue, (code, behind(description)))
                elif code == ERROR_CODE_OUT_OF_SEQUENCE and queue in held:
                    field, (code, description) = "", held[queue]
                elif code == ERROR_CODE_OUT_OF_SEQUENCE and rounds_left and shards[i] not in unsure:
                    again.append(i)
                    continue
                elif code == ERROR_CODE_OUT_OF_SEQUENCE:  # it must not overtake a record that the caller will send again
                    code, field, description = ERROR_CODE_UNAVAILABLE, "", "an earlier record of its shard failed; send it again"
                response.errors.add(index=i, code=code, field=moved(field, "records", i), description=description)
            if not (left := again):
                break

        self._idle.append(producer)  # not after a cancellation, which leaves its numbers unknown
        response.errors.sort(key=lambda error: error.index)
        for i, sequence in enumerate(sequences):
            response.receipts.add(shard=sequence and shards[i], sequence=0 if sequence == REPETITION else sequence,
                                  duplicate=i in duplicates)
        return response

    async def _round(self, producer: _Producer, sent: Sent, shards: list[int], grants: Grants | None) -> Call:
        last = producer.last
        for record, shard in zip(sent.views, shards, strict=True):
            record.producer_sequence = last[shard] = last.get(shard, 0) + 1
        call = await call_of(self._intake.take(next(self._streams), Request(sent.records, sent.views, producer.id, sent.size, grants)))
        await call.done
        for position in {error[0] for error in call.errors}:
            last[shards[position]] -= 1
        return call


def _in_doubt_if_repeated(error: tuple[int, int, str, str], repeated: bool) -> tuple[int, int, str, str]:
    """Turns a refusal for lack of room into UNAVAILABLE if the record was sent twice, because the previous leader may have stored it."""
    position, code, _, description = error
    if repeated and code in (ERROR_CODE_RESOURCE_EXHAUSTED, ERROR_CODE_OVER_BUDGET):
        return position, ERROR_CODE_UNAVAILABLE, "", f"it may be stored, as its leader changed; the new leader reports: {description}"
    return error


def _numbers_are_known(call: Call) -> bool:
    """Returns whether exactly the refused records left their numbers unused. If in doubt, the producer must not be used again: a shard
    would take its next record for a repetition. A gap without a refusal means that a shard has forgotten the producer."""
    codes = {code for _, code, _, _ in call.errors}
    return not codes or not (call.repeated or ERROR_CODE_UNAVAILABLE in codes or codes == {ERROR_CODE_OUT_OF_SEQUENCE})
