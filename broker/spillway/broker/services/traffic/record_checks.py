"""Checks the names, the message and the options of one record, before it can reach a shard's log.

A stored message that consumers cannot read would block its queue, so it must be refused here. `i`
is the record's index in its request, by which every error names the field.
"""

from __future__ import annotations

import hashlib
from typing import Final

from google.protobuf.message import DecodeError
from spillway.broker.core.bounds import TIME_MS_MAX
from spillway.broker.core.entry import Option
from spillway.broker.core.queue_names import encode_queue
from spillway.broker.errors import RequestError
from spillway.broker.services.rpc.fields import check_destination, check_name, duration_ms
from spillway.contract.limits import (
    DELAY_MS_MAX,
    HEADERS_BYTES_MAX,
    HTTP_HEADERS_BYTES_MAX,
    NAME_BYTES_MAX,
    TTL_MS_MAX,
)
from spillway.peer.v1.queue_view_pb2 import ProduceRecordView
from spillway.primitives.varint import varint
from spillway.system.telemetry.baggage import BAGGAGE
from spillway.v1.message_pb2 import (
    Message,
)
from spillway.v1.queue_service_pb2 import LeaseResponse

# What a message may have besides its payload: id and headers with their framing. Messages are
# stored as they came, so unknown fields could otherwise get round the limit on payloads.
MESSAGE_EXTRA_BYTES_MAX: Final = 4 * HEADERS_BYTES_MAX
# Protobuf parsers give up at 100 levels of nesting, and each level takes two bytes. So a message
# with no more than this besides its payload needs no check of its depth.
SHALLOW_BYTES: Final = 180
# Shards remember a dedup id by a hash of this size.
DIGEST_BYTES: Final = 16
# Stands between the queue's name and the dedup id in what is hashed. Digests are stored, so it
# never changes.
_DIGEST_SEPARATOR: Final = b"\0"


def check_names(destination: str, tenant: str, key: str, i: int) -> None:
    """Raises RequestError unless the three names are valid. Tenant and ordering key may be
    empty.

    Queue names are joined by control characters. A name with one could pose as another tenant's
    queue, or make an entry that replicas reject as corrupt.
    """
    check_destination(f"records[{i}].destination", destination)
    check_name(f"records[{i}].tenant", tenant, empty=True)
    check_name(f"records[{i}].key", key, empty=True)


def check_message(message: Message, i: int, payload_max: int, body: bytes) -> None:
    """Raises RequestError if no destination takes a message. `body` has all its fields, also those
    that this version does not know."""
    stored_bytes = len(body)
    payload_bytes = len(message.payload)
    message_id = message.id
    if payload_bytes > payload_max:
        raise RequestError(
            f"records[{i}].message.payload",
            f"has {payload_bytes} bytes; at most {payload_max} are allowed (payload_bytes_max)",
        )
    if (size := len(message_id.encode())) > NAME_BYTES_MAX:
        raise RequestError(
            f"records[{i}].message.id", f"has {size} bytes; at most {NAME_BYTES_MAX} are allowed"
        )
    if not message_id.isprintable():
        check_name(f"records[{i}].message.id", message_id, empty=True)
    if stored_bytes > HEADERS_BYTES_MAX and (size := headers_bytes(message)) > HEADERS_BYTES_MAX:
        raise RequestError(
            f"records[{i}].message.headers",
            f"have {size} bytes; at most {HEADERS_BYTES_MAX} are allowed",
        )
    if stored_bytes > payload_bytes + MESSAGE_EXTRA_BYTES_MAX:
        raise RequestError(
            f"records[{i}].message",
            f"has {stored_bytes} bytes for a payload of {payload_bytes}: it has repeated or "
            "unknown fields",
        )
    if stored_bytes > payload_bytes + SHALLOW_BYTES and not _parses_in_a_lease(body):
        raise RequestError(
            f"records[{i}].message",
            "has unknown fields that are nested too deeply for consumers: leave them out",
        )


def headers_bytes(message: Message) -> int:
    """Returns the size of all names and values."""
    return sum(len(name.encode()) + len(value.encode()) for name, value in message.headers.items())


def baggage_bytes(message: Message) -> int:
    """Returns how many of a message's bytes do not count towards `message_bytes_max`. A client adds
    baggage without knowing that limit. More than any client adds does count."""
    baggage = message.headers.get(BAGGAGE)
    if baggage is None:
        return 0
    return min(Message(headers={BAGGAGE: baggage}).ByteSize(), HTTP_HEADERS_BYTES_MAX)


def _parses_in_a_lease(body: bytes) -> bool:
    """Returns whether consumers can read a message. It lies deeper in their frames than in a
    request, and parsers limit the depth."""
    framing = b""
    # Wrap it from the inside out: in a LeasedMessage, in a LeasedRun, in a LeaseResponse.
    for tag in b"\x22", b"\x3a", b"\x0a":
        framing = tag + varint(len(framing) + len(body)) + framing
    try:
        LeaseResponse.FromString(framing + body)
    except DecodeError:
        return False
    return True


def option_of(record: ProduceRecordView, i: int, now: int, dedup_ms: int, ttl_ms: int) -> Option:
    """Returns a record's delivery time, its expiry, the digest of its dedup id, and until when that
    is remembered. Each is 0 or empty if the record has none. `ttl_ms` is that of its destination,
    or 0. Raises RequestError."""
    deliver_ms = expire_ms = remember_ms = 0
    digest = b""
    if record.HasField("delay"):
        deliver_ms = now + duration_ms(f"records[{i}].delay", record.delay, 0, DELAY_MS_MAX)
    if record.HasField("deliver_at"):
        if deliver_ms:
            raise RequestError(f"records[{i}].deliver_at", "cannot be combined with delay")
        # The nanoseconds are rounded up, so that the message is never early.
        deliver_ms = record.deliver_at.seconds * 1000 + -(-record.deliver_at.nanos // 1_000_000)
        # This also keeps the time below TIME_MS_MAX. Replicas take an entry with a later time for
        # corrupt, and stop.
        if deliver_ms > now + DELAY_MS_MAX:
            raise RequestError(
                f"records[{i}].deliver_at", f"is more than {DELAY_MS_MAX // 86_400_000} days ahead"
            )
        if deliver_ms <= now:
            deliver_ms = 0
    if record.HasField("ttl"):
        expire_ms = now + duration_ms(f"records[{i}].ttl", record.ttl, 1, TTL_MS_MAX)
    for whose, end_ms in (
        ("its", expire_ms),
        ("the destination's", ttl_ms and now + ttl_ms),
    ):
        if 0 < end_ms <= deliver_ms:
            raise RequestError(
                f"records[{i}].{'delay' if record.HasField('delay') else 'deliver_at'}",
                f"is not within {whose} ttl of {(end_ms - now) / 1000:g} s, so the message would "
                "expire before its delivery; the ttl counts from the send, so raise it",
            )
    if record.dedup_id:
        check_name(f"records[{i}].dedup_id", record.dedup_id)
        queue = encode_queue(record.destination, record.tenant, record.key)
        digest = dedup_digest(queue, record.dedup_id)
        # The shard recognises the id only until then, and stores a later repetition again.
        remember_ms = now + dedup_ms
    return Option(deliver_ms, expire_ms, digest, remember_ms)


def dedup_digest(queue: bytes, dedup_id: str) -> bytes:
    """Returns what a shard stores of a dedup id. The queue is part of it, so the same id in another
    queue is no duplicate."""
    name = queue + _DIGEST_SEPARATOR + dedup_id.encode()
    return hashlib.blake2b(name, digest_size=DIGEST_BYTES).digest()


def passed_option(record: ProduceRecordView, i: int) -> Option:
    """Returns what `option_of` gave on the node that passed a record on. Raises RequestError."""
    option = Option(
        record.deliver_unix_ms,
        record.expire_unix_ms,
        record.dedup_digest,
        record.dedup_until_unix_ms,
    )
    # A time out of range would be committed, and then stop every replica that applies the entry.
    if (
        max(option.deliver_ms, option.expire_ms, option.remember_ms) > TIME_MS_MAX
        or len(option.digest) > DIGEST_BYTES
    ):
        raise RequestError(f"records[{i}]", "has an invalid time or digest")
    return option
