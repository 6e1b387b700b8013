"""Writes the response to a Receive call. A message that this process has stored goes into it as the bytes that it is."""
from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from spillway.broker.core.message import Message
from spillway.broker.core.queue import Queue
from spillway.contract.hashing import BULK, PART
from spillway.contract.varint import varint
from spillway.v1.queue_service_pb2 import LANE_BULK, LANE_LIVE, LeasedMessage, LeasedRun
from spillway.v1.simple_service_pb2 import ReceivedMessage

# The first byte of a field: its number and wire type. A test parses the result with the generated code.
_MESSAGES = b"\x0a"  # of ReceiveResponse
_MESSAGE = b"\x32"  # of ReceivedMessage


class Received(NamedTuple):
    """Is one leased message."""

    shard: int
    fields: ReceivedMessage  # with the message itself only if another process sent it
    body: bytes  # otherwise the message
    size: int  # of the message

    def lease(self) -> LeasedRun:
        """Returns what is needed to give the lease back."""
        return LeasedRun(shard=self.shard, fencing_token=self.fields.fencing_token, messages=[LeasedMessage(sequence=self.fields.sequence)])


def of_local(shard: int, queue: Queue, message: Message) -> Received:
    """Returns the head of a queue, which was just leased."""
    destination, tenant, key = queue.key.partition(PART)[0].decode().split("\0")
    fields = ReceivedMessage(destination=destination, tenant=tenant, key=key, lane=LANE_BULK if BULK in queue.key else LANE_LIVE,
                             attempt=queue.attempts + 1, sequence=message.sequence, fencing_token=queue.token)
    if (gap := queue.gap) is not None and gap.first < message.sequence:  # a redriven message may be before what is missing
        fields.gap.count, fields.gap.first_sequence, fields.gap.last_sequence = gap.messages, gap.first, gap.last
    return _completed(Received(shard, fields, message.body, len(message.body)), message.enqueue_ms, queue.deadline)


def of_remote(run: LeasedRun) -> Received:
    """Returns the message of a run."""
    leased = run.messages[0]
    fields = ReceivedMessage(destination=run.destination, tenant=run.tenant, key=run.key, lane=run.lane or LANE_LIVE,
                             attempt=leased.attempt, sequence=leased.sequence, fencing_token=run.fencing_token, message=leased.message,
                             gap=run.gap if run.HasField("gap") else None)
    return _completed(Received(run.shard, fields, b"", leased.message.ByteSize()), leased.enqueue_unix_ms, run.expire_unix_ms)


def _completed(one: Received, enqueue_ms: int, end_ms: int) -> Received:
    fields = one.fields
    fields.handle = f"{one.shard:x}-{fields.fencing_token:x}-{fields.sequence:x}"
    fields.enqueue_time.FromMilliseconds(enqueue_ms)
    fields.lease_end_time.FromMilliseconds(end_ms)
    return one


def response_of(received: Iterable[Received]) -> bytes:
    """Returns a ReceiveResponse. A second `message` is merged into the first, so an empty body changes nothing."""
    parts = []
    for one in received:
        head = one.fields.SerializeToString() + _MESSAGE + varint(len(one.body))
        parts += [_MESSAGES, varint(len(head) + len(one.body)), head, one.body]
    return b"".join(parts)
