"""Assembles the frames of the Lease stream from stored bytes.

A protobuf message is just its fields one after the other, so it can be written by hand. A stored
message already is the bytes of a `spillway.v1.Message`. So delivering costs a few packed integers
per message, and no protobuf object. The layout must follow queue_service.proto; a test parses every
shape with the generated code.

The hexadecimal bytes below are protobuf's tags: a field's number times 8, plus its wire type (0:
varint, 1: fixed64, 2: bytes after their length, 5: fixed32). So 0x22 begins field 4, with a length.
"""

from __future__ import annotations

import struct
from typing import Final

from spillway.broker.core.message import Gap, Message
from spillway.broker.core.queue import Queue
from spillway.broker.core.queue_names import (
    QueueName,
    is_bulk,
    is_plain,
    plain_queue_of,
    split_queue,
)
from spillway.broker.core.uid_tags import UidTags
from spillway.primitives.varint import varint

# LeasedRun: shard = 1 fixed32, fencing_token = 2 fixed64, expire_unix_ms = 3 fixed64, lease_ms = 9
# fixed32
_RUN = struct.Struct("<BIBQBQBI")
# LeasedMessage: sequence = 1 fixed64, attempt = 2 fixed32, enqueue_unix_ms = 3 fixed64, tag of
# message = 4
_MESSAGE: Final = struct.Struct("<BQBIBQB")
# LeasedRun: destination_revision = 13 fixed64
_REVISION: Final = struct.Struct("<BQ")
_pack_run: Final = _RUN.pack
_pack_revision: Final = _REVISION.pack
_pack_message: Final = _MESSAGE.pack
_MESSAGE_SIZE: Final = _MESSAGE.size
# LeasedRun: lane = 10, with the value for the bulk lane
_BULK_LANE_FIELD: Final = b"\x50\x02"
# LeasedRun: awaited = 14 and probe = 15, with the value true. Every probe is awaited.
AWAITED_FIELD: Final = b"\x70\x01"
PROBE_FIELDS: Final = AWAITED_FIELD + b"\x78\x01"
# LeasedRun: merges = 16, with the value true
MERGES_FIELD: Final = b"\x80\x01\x01"
# LeasedRun: skips_pickup = 17, with the value true
SKIPS_PICKUP_FIELD: Final = b"\x88\x01\x01"
# LeasedRun: suspect = 18, with the value true
SUSPECT_FIELD: Final = b"\x90\x01\x01"


LENGTHS: Final = [varint(i) for i in range(0x4000)]  # all varints of one or two bytes


def _varint(value: int) -> bytes:
    return LENGTHS[value] if value < 0x4000 else varint(value)


def name_fields(queue: QueueName) -> bytes:
    """Returns the fields destination = 4, tenant = 5, key = 6 and lane = 10 of a LeasedRun."""
    destination, tenant, key = split_queue(queue)
    if not is_plain(queue):
        # Consumers get the key as it was produced, and the lane in a field of its own.
        return name_fields(plain_queue_of(queue)) + (_BULK_LANE_FIELD if is_bulk(queue) else b"")
    return b"\x22%b%b\x2a%b%b\x32%b%b" % (
        LENGTHS[len(destination)],
        destination,
        LENGTHS[len(tenant)],
        tenant,
        LENGTHS[len(key)],
        key,
    )


def gap_field(gap: Gap) -> bytes:
    """Returns the field gap = 8 of a LeasedRun, which reports messages that left the queue
    undelivered."""
    inner = b"\x08" + varint(gap.messages) + struct.pack("<BQBQ", 0x11, gap.first, 0x19, gap.last)
    return b"\x42" + varint(len(inner)) + inner


def run_parts(
    shard: int,
    queue: Queue,
    messages: list[Message],
    now_ms: int,
    tags: UidTags | None = None,
    revision: int = 0,
    flags: bytes = b"",
) -> tuple[list[bytes], int]:
    """Returns a LeasedRun, granted now, as `runs = 1` of a LeaseResponse: (pieces to join, their
    total size). `revision` is that of the destination; 0 leaves it out. `flags` are further
    encoded fields."""
    lease_ms = min(max(queue.deadline - now_ms, 0), 0xFFFF_FFFF)
    fixed = _pack_run(0x0D, shard, 0x11, queue.token, 0x19, queue.deadline, 0x4D, lease_ms)
    names = name_fields(queue.key)
    # By this, a dispatcher notices that its settings of the destination are old.
    if revision:
        fixed += _pack_revision(0x69, revision)
    fixed += flags
    # The first piece is filled in last, because it has the length of the whole run.
    parts = [b""]
    size = 0
    attempt = queue.attempts + 1
    tag, tag_field = "", b""  # uid_tag = 5 of a LeasedMessage
    for message in messages:
        # Consumers make the message's uid with this tag, which distinguishes it from those of other
        # clusters.
        if tags is not None and (message_tag := tags.of(message.sequence)) != tag:
            tag, tag_field = message_tag, b"\x2a" + LENGTHS[len(message_tag)] + message_tag.encode()
        body = message.body
        length = _varint(len(body))
        optional = tag_field
        if message.deliver_ms > now_ms:
            optional += b"\x30" + varint(message.deliver_ms)  # deliver_unix_ms = 6
        header = b"\x3a%b%b%b%b" % (
            _varint(len(optional) + _MESSAGE_SIZE + len(length) + len(body)),
            optional,
            _pack_message(0x09, message.sequence, 0x15, attempt, 0x19, message.enqueue_ms, 0x22),
            length,
        )
        parts.append(header)
        parts.append(body)
        size += len(header) + len(body)
        attempt = 1  # only the head has been tried before
    # The gap is reported only with a message that comes after its start. Redriven messages may all
    # be older than what is missing.
    if queue.gap is not None and queue.gap.first < messages[-1].sequence:
        parts.append(gap_field(queue.gap))
        size += len(parts[-1])
    parts[0] = b"\x0a%b%b%b" % (_varint(len(fixed) + len(names) + size), fixed, names)
    return parts, size + len(parts[0])


def extend_run(parts: list[bytes], size: int, endpoint: bytes, followers: int) -> int:
    """Adds endpoint = 11 and followers = 12 to what `run_parts` returned. Returns by how many bytes
    that has grown. `followers` is the number of further runs in the same bundle."""
    header = parts[0]
    # Skip the run's tag and its old length. The last byte of a varint is the first below 0x80.
    content_start = 2
    while header[content_start - 1] >= 0x80:
        content_start += 1
    fields = b"\x5a%b%b\x60%b" % (_varint(len(endpoint)), endpoint, _varint(followers))
    parts[0] = b"\x0a%b%b%b" % (
        _varint(size - content_start + len(fields)),
        fields,
        header[content_start:],
    )
    return len(parts[0]) - len(header)
