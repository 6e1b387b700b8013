"""Writes the frames of the Produce and Ack streams by hand, which costs less than protobuf objects.

A *frame* is one encoded request. It has records to store, or *settlements*, which are the outcomes
of leased messages.

A protobuf message is its fields, one after the other. So a record is encoded once, when it is
accepted, and a frame joins such pieces, also for a retry. Only a record with headers or an id needs
a protobuf object. The record's number comes last, because it is known only when the frame is built,
and may change.

Each field begins with a tag byte, which is its field number times 8 plus its wire type. So 0x1A
begins field 3, with wire type 2: a length follows. In comments, "key = 3" gives a field's number,
as in queue_service.proto. A test parses every shape with the generated code.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Mapping
from datetime import datetime

from spillway.client.errors import InvalidArgument, check_seconds, wrong_type
from spillway.contract.hashing import queue_key, shard_of
from spillway.contract.limits import (
    DELAY_MS_MAX,
    FRAME_BYTES_MAX,
    HEADERS_BYTES_MAX,
    NAME_BYTES_MAX,
    REASON_BYTES_MAX,
    TTL_MS_MAX,
)
from spillway.primitives.varint import varint
from spillway.v1 import message_pb2

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f]")
RECORD_BYTES_MAX = FRAME_BYTES_MAX - 1024  # leaves room for a producer id in the frame
IN_BULK_LANE = b"\x50\x02"  # sets field 10 of a ProduceRecord, its lane, to LANE_BULK
IS_EVENT = b"\x58\x01"  # sets field 11, `is_event`
_ONE_BYTE_LENGTHS = 0x80  # a smaller length is a varint of one byte, which is also ASCII
_UNLIMITED_MS = 1 << 60  # later than any datetime

_NUMBER = struct.Struct("<BQ")  # producer_sequence = 4, fixed64
NUMBER_BYTES = _NUMBER.size
# A tag and a value for each of shard = 1, fencing_token = 2, sequence = 3 and outcome = 4.
_SETTLEMENT = struct.Struct("<BIBQBQBB")
_STATUS = struct.Struct("<BI")  # status = 7
# A whole settlement without or with a status, behind the tag of settlements = 1 and its length.
# These have a fixed size, so a node can unpack a request full of them as an array.
_pack_plain = struct.Struct("<BBBIBQBQBB").pack
_pack_with_status = struct.Struct("<BBBIBQBQBBBI").pack
_PLAIN_LENGTH = _SETTLEMENT.size
_LENGTH_WITH_STATUS = _SETTLEMENT.size + _STATUS.size

# The limits of names, durations and reasons are far below this, so their lengths are looked up in
# the table without a check.
_VARINTS_CACHED = 4096
_VARINTS = [varint(i) for i in range(_VARINTS_CACHED)]


def _varint(value: int) -> bytes:
    return _VARINTS[value] if value < _VARINTS_CACHED else varint(value)


def queue_name(destination: str, tenant: str, key: str, shard_count: int) -> tuple[int, bytes]:
    """Returns a queue's shard, and its name as the fields destination = 1, tenant = 2 and key = 3
    of a ProduceRecord. Raises InvalidArgument naming the field."""
    if not isinstance(destination, str):
        raise wrong_type("destination", destination, "str")
    if not destination:
        raise InvalidArgument("destination", "cannot be empty; give the name of a destination")
    if "*" in destination:
        raise InvalidArgument(
            "destination", f"{destination!r} contains '*', which is only allowed in patterns"
        )
    # A producer for many users meets a new name with nearly every record, so short ASCII names have
    # a fast path. They are well below NAME_BYTES_MAX, and one `encode` writes tags and lengths too.
    if type(tenant) is type(key) is str:
        joined = destination + tenant + key
        if len(joined) < _ONE_BYTE_LENGTHS and joined.isascii() and joined.isprintable():
            encoded = (
                f"\x0a{chr(len(destination))}{destination}"
                f"{tenant and f'\x12{chr(len(tenant))}{tenant}'}"
                f"{key and f'\x1a{chr(len(key))}{key}'}"
            ).encode()
            return shard_of(queue_key(destination, tenant, key), shard_count), encoded

    fields = []
    for tag, field, text in (
        (b"\x0a", "destination", destination),
        (b"\x12", "tenant", tenant),
        (b"\x1a", "key", key),
    ):
        name = name_bytes(field, text)
        if name:
            fields.append(tag + _VARINTS[len(name)] + name)
    return shard_of(queue_key(destination, tenant, key), shard_count), b"".join(fields)


def name_bytes(field: str, text: str) -> bytes:
    """Returns a name in UTF-8. Raises InvalidArgument naming the field if it is too long or has
    control characters."""
    if not isinstance(text, str):
        raise wrong_type(field, text, "str")
    try:
        encoded = text.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(field, f"{text!r} is not text that UTF-8 can encode") from None
    if len(encoded) > NAME_BYTES_MAX:
        raise InvalidArgument(field, f"it has {len(encoded)} bytes; the limit is {NAME_BYTES_MAX}")
    if _CONTROL.search(text):
        raise InvalidArgument(field, f"{text!r} has a control character; remove it")
    return encoded


def duration(field: str, seconds: float, ms_max: int = DELAY_MS_MAX) -> bytes:
    """Encodes a google.protobuf.Duration. Raises InvalidArgument naming the field unless it is 0 to
    `ms_max`, by default 7 days."""
    check_seconds(field, seconds)
    if not 0 <= seconds * 1000 <= ms_max:
        raise InvalidArgument(field, f"must be 0 to {ms_max // 1000} s, not {seconds} s")
    whole = int(seconds)
    nanos = round((seconds - whole) * 1e9)
    if nanos == 1_000_000_000:
        whole, nanos = whole + 1, 0
    return (b"\x08" + varint(whole) if whole else b"") + (b"\x10" + varint(nanos) if nanos else b"")


def record(
    name: bytes,
    payload: bytes,
    headers: Mapping[str, str] | None,
    id: str,
    options: bytes,
    payload_bytes_max: int,
) -> bytes:
    """Encodes a record of a ProduceRequest without its number. `queue_name` makes the `name`, and
    `record_options` the `options`. Raises InvalidArgument naming the field."""
    if not isinstance(payload, (bytes, bytearray)):
        raise wrong_type(
            "payload",
            payload,
            "bytes" + (", such as payload.encode()" if isinstance(payload, str) else ""),
        )
    size = len(payload)
    if size > payload_bytes_max:
        raise InvalidArgument("payload", f"it has {size} bytes; the limit is {payload_bytes_max}")

    # The tags: 0x12 begins a record, 0x32 its message, and 0x1A the message's payload.
    if not headers and not id:
        # This is the common case. It skips the check of RECORD_BYTES_MAX, which is about twice the
        # largest payload that a node can accept.
        length = _varint(size)
        head = b"%b%b\x32%b\x1a%b" % (name, options, _varint(1 + len(length) + size), length)
        return b"".join((b"\x12", _varint(len(head) + size + NUMBER_BYTES), head, payload))

    body = _message(payload, headers, id)
    head = name + options + b"\x32" + _varint(len(body))
    total = len(head) + len(body) + NUMBER_BYTES
    if total > RECORD_BYTES_MAX:
        raise InvalidArgument(
            "payload", f"the record has {total} bytes; the limit is {RECORD_BYTES_MAX}"
        )
    return b"\x12" + _varint(total) + head + body


def record_options(
    delay: float | None, deliver_at: datetime | None, ttl: float | None, dedup_id: str
) -> bytes:
    """Encodes delay = 5, ttl = 7, dedup_id = 8, deliver_at = 9 of a ProduceRecord. Raises
    InvalidArgument naming the field."""
    parts = []
    if delay is not None:
        check_seconds("delay", delay)
        # A time that has passed is as good as now.
        encoded = duration("delay", 0 if delay < 0 else delay)
        parts.append(b"\x2a" + _VARINTS[len(encoded)] + encoded)
    if ttl is not None:
        if isinstance(ttl, int | float) and not ttl * 1000 >= 1:  # this refuses NaN, too
            raise InvalidArgument("ttl", f"must be at least 0.001 s, not {ttl} s")
        encoded = duration("ttl", ttl, TTL_MS_MAX)
        parts.append(b"\x3a" + _VARINTS[len(encoded)] + encoded)
    if dedup_id:
        name = name_bytes("dedup_id", dedup_id)
        parts.append(b"\x42" + _VARINTS[len(name)] + name)

    if deliver_at is not None:
        if delay is not None:
            raise InvalidArgument("deliver_at", "cannot be combined with delay")
        if not isinstance(deliver_at, datetime):
            raise wrong_type("deliver_at", deliver_at, "an aware datetime")
        if deliver_at.tzinfo is None:
            raise InvalidArgument("deliver_at", "it has no time zone; give an aware datetime")
        at = max(0.0, deliver_at.timestamp())  # before 1970 is as good as now
        # A Timestamp is encoded as a Duration since 1970.
        encoded = duration("deliver_at", at, _UNLIMITED_MS)
        parts.append(b"\x4a" + _VARINTS[len(encoded)] + encoded)
    return b"".join(parts)


def _message(payload: bytes, headers: Mapping[str, str] | None, id: str) -> bytes:
    if id:
        name_bytes("id", id)
    if headers:
        if not isinstance(headers, Mapping):
            raise wrong_type("headers", headers, "a dict, or another mapping")
        total = 0
        for name, value in headers.items():
            if not isinstance(name, str) or not isinstance(value, str):
                raise wrong_type(
                    f"headers[{name!r}]", value if isinstance(name, str) else name, "str"
                )
            try:
                total += len(name.encode()) + len(value.encode())
            except UnicodeEncodeError:
                raise InvalidArgument(
                    f"headers[{name!r}]", "its name or value is not text that UTF-8 can encode"
                ) from None
        if total > HEADERS_BYTES_MAX:
            raise InvalidArgument(
                "headers", f"the headers total {total} bytes; the limit is {HEADERS_BYTES_MAX}"
            )
    return message_pb2.Message(id=id, headers=headers, payload=payload).SerializeToString()


def produce_head(producer_id: str) -> bytes:
    """Encodes producer_id = 1 of a ProduceRequest."""
    encoded = producer_id.encode()
    return b"\x0a" + _VARINTS[len(encoded)] + encoded


def number(value: int) -> bytes:
    """Encodes producer_sequence = 4 of a ProduceRecord, which `record` leaves out."""
    return _NUMBER.pack(0x21, value)


def settlement(
    shard: int,
    token: int,
    sequence: int,
    outcome: int,
    delay: float | None,
    reason: str,
    status: int = 0,
) -> bytes:
    """Encodes one settlement of an AckRequest. Each hexadecimal number is the tag of the value that
    follows it."""
    if delay is None and not reason:
        if status:
            length = _LENGTH_WITH_STATUS
            return _pack_with_status(
                0x0A, length, 0x0D, shard, 0x11, token, 0x19, sequence, 0x20, outcome, 0x3D, status
            )
        length = _PLAIN_LENGTH
        return _pack_plain(0x0A, length, 0x0D, shard, 0x11, token, 0x19, sequence, 0x20, outcome)
    fields = _SETTLEMENT.pack(0x0D, shard, 0x11, token, 0x19, sequence, 0x20, outcome)
    if delay is not None:
        encoded = duration("delay", delay)
        fields += b"\x2a" + _VARINTS[len(encoded)] + encoded
    if reason:
        text = reason.encode(errors="replace")[:REASON_BYTES_MAX]
        text = text.decode(errors="ignore").encode()  # cut between characters
        fields += b"\x32" + _VARINTS[len(text)] + text
    if status:
        fields += _STATUS.pack(0x3D, status)
    return b"\x0a" + _varint(len(fields)) + fields
