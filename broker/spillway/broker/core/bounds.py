"""Says which numbers and names entries and rows may contain.

The broker writes nothing outside these bounds, so anything outside is damage. It is refused when it
is decoded. Where that check would cost time for every message, it is refused at its first use
instead. A shard that meets damage ends, and reads again from the log what it had not saved.

The bounds come from what uses a value: keys and frames of fixed width, and the times that the
protocol can express. Clients cannot send anything outside them, and what another node sends is
checked when it arrives.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from spillway.broker.core.errors import CorruptEntry
from spillway.broker.core.queue_names import count_parts

# The end of the year 9999, the last one that a google.protobuf.Timestamp has.
TIME_MS_MAX: Final = 253_402_300_799_999
# One bit is left free, so that a counter which goes on from here still fits 64 bits.
NUMBER_MAX: Final = (1 << 63) - 1
COUNT_MAX = (1 << 31) - 1
# Far more than three valid names take. `lease_frames` writes lengths as varints of up to two bytes.
QUEUE_BYTES_MAX: Final = 0x3FFF

Time = Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX)]  # ms since 1970, or a duration in ms
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]  # a sequence, a token, a total, bytes
# A number that clients choose; msgpack keeps it below 2^64.
Unsigned = Annotated[int, msgspec.Meta(ge=0)]
Count = Annotated[int, msgspec.Meta(ge=0, le=COUNT_MAX)]
# The name of a destination, a node or the like: not empty, and without control characters.
Name = Annotated[str, msgspec.Meta(min_length=1, pattern=r"^[^\x00-\x1f\x7f-\x9f]+\Z")]
Rate = Annotated[float, msgspec.Meta(ge=0.0, le=1e9)]  # 0: no limit
Weight = Annotated[float, msgspec.Meta(gt=0.0, le=1e9)]


class _Versioned(msgspec.Struct, array_like=True):
    """Decodes only the first element of an array, whatever follows it."""

    version: int


_decode_version = msgspec.msgpack.Decoder(_Versioned).decode


def version_of(value: bytes) -> int | None:
    """Returns the version at the start of an encoded array, or None. Messages about refused arrays
    need it."""
    try:
        return _decode_version(value).version
    except msgspec.DecodeError, RecursionError:
        return None


def check_queue(name: bytes) -> None:
    """Raises CorruptEntry unless a name can be a queue's: three names in UTF-8 with NUL between
    them.

    `queue_names` splits and decodes names without checking them, so a bad name would raise in every
    later reader. `services.traffic.route_copies` also uses this to refuse a peer's bad copy before
    it is in the log, where it would stop every replica.
    """
    if count_parts(name) != 3 or len(name) > QUEUE_BYTES_MAX:
        raise CorruptEntry(
            f"the name of a queue does not have three parts, or is too long: {name[:100]!r}"
        )
    if not name.isascii():
        decoded("the name of a queue", name)


def check_time(value: int) -> None:
    """Raises CorruptEntry unless a number can be milliseconds since 1970.

    `shard.intake` and `shard.leases` call this for times that decoding an entry does not check.
    Otherwise such a time would be saved in a row that can no longer be decoded.
    """
    if not 0 <= value <= TIME_MS_MAX:
        raise CorruptEntry(f"a time is out of bounds: {value} ms since 1970")


def check_subject(subject: bytes) -> None:
    """Raises CorruptEntry unless a subject is a destination, or a destination, NUL and a tenant, in
    UTF-8."""
    if count_parts(subject) > 2:
        raise CorruptEntry(f"the subject {subject!r} has more than two parts")
    decoded("a subject", subject)


def decoded(what: str, name: bytes) -> str:
    """Returns a name as text. Raises CorruptEntry; `what` says in its message what the name is."""
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise CorruptEntry(f"{what} is not UTF-8: {name!r}") from None
