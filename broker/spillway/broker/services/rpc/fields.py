"""Checks names, durations and other single values that callers send, and fills in defaults.

All handlers use these, so that equal mistakes get equal errors. `field` is the value's path in the
request, which every error names.
"""

from __future__ import annotations

import json
from typing import Any

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp
from spillway.broker.errors import RequestError
from spillway.contract.limits import NAME_BYTES_MAX, REASON_BYTES_MAX
from spillway.contract.sources import check_customer


def check_name(field: str, name: str, empty: bool = False) -> None:
    """Raises RequestError unless a text can be a name. `empty` allows the empty one.

    Names are joined by control characters (see `core.queue_names`). One that had such a character
    could pose as another tenant's queue.
    """
    if not name:
        if empty:
            return
        raise RequestError(field, "must not be empty")
    size = len(name.encode())
    if size > NAME_BYTES_MAX:
        raise RequestError(field, f"has {size} bytes; at most {NAME_BYTES_MAX} are allowed")
    _check_characters(field, name)


def _check_characters(field: str, text: str) -> None:
    # This is only a shortcut. Some characters, such as a no-break space, are allowed and not
    # printable.
    if text.isprintable():
        return
    for char in text:
        if char < " " or "\x7f" <= char <= "\x9f":
            raise RequestError(field, f"has the control character {char!r}")


def check_destination(field: str, name: str) -> None:
    """Raises RequestError unless a text can name a destination."""
    check_name(field, name)
    # Scopes and Lease streams would read such a name as a pattern for other destinations.
    if "*" in name:
        raise RequestError(field, "has a '*'; patterns are for Lease only")


def check_customer_name(field: str, name: str) -> None:
    """Raises RequestError unless a text can name a customer that has sources."""
    check_name(field, name)
    try:
        check_customer(name)
    except ValueError as error:
        raise RequestError(field, str(error)) from None


def check_subject_names(destination: str, tenant: str | None, key: str | None) -> None:
    """Checks the names of a destination, a tenant or a queue. Raises RequestError."""
    check_destination("destination", destination)
    if tenant is not None:
        check_name("tenant", tenant, empty=True)
    if key is not None:
        check_name("key", key, empty=True)
        # `subjects.prefixes_of` ignores a key without a tenant. A purge of that key would remove
        # the messages of the whole destination.
        if tenant is None:
            raise RequestError("tenant", "is required when an ordering key is given")


def check_reason(field: str, text: str) -> None:
    """Raises RequestError unless a text can be a reason: up to REASON_BYTES_MAX bytes, no control
    characters."""
    check_size(field, len(text.encode()), REASON_BYTES_MAX, "bytes")
    _check_characters(field, text)


def check_size(field: str, size: int, most: int, unit: str) -> None:
    """Raises RequestError if a field has more than `most` entries, bytes or the like."""
    if size > most:
        raise RequestError(field, f"has {size} {unit}; at most {most} are allowed")


def check_some(field: str, size: int, most: int, unit: str = "entries") -> None:
    """Raises RequestError if a list is empty, or longer than `most`."""
    if not 0 < size <= most:
        raise RequestError(field, f"has {size} {unit}; it must have 1 to {most}")


def duration_ms(field: str, duration: Duration, minimum: int, maximum: int) -> int:
    """Returns a duration in whole milliseconds, rounded up. Raises RequestError if it is outside
    the limits, which are in milliseconds."""
    if duration.seconds < 0 or duration.nanos < 0:
        raise RequestError(field, "must not be negative")
    value = duration.seconds * 1000 + -(-duration.nanos // 1_000_000)
    # Callers add the result to the present time, and put that into entries. Replicas take an entry
    # whose time is out of range for corrupt, and stop.
    if not minimum <= value <= maximum:
        raise RequestError(
            field,
            f"is {value / 1000:.15g} s; it must be {minimum / 1000:g} s to {maximum / 1000:.15g} s",
        )
    return value


def time_ms(time: Timestamp) -> int:
    """Returns a time in ms since 1970. Unlike `ToMilliseconds`, it takes one that is out of
    range."""
    return time.seconds * 1000 + time.nanos // 1_000_000


def parse_etag(field: str, etag: str) -> int:
    """Returns the revision that an etag stands for, or 0 if it is empty. Raises RequestError."""
    if not etag:
        return 0
    # A number of fewer than 20 digits fits into 64 bits. "0" is refused, because the directory
    # takes 0 for no etag, and would make the change unconditionally.
    if not (etag.isascii() and etag.isdigit() and len(etag) < 20 and int(etag)):
        raise RequestError(field, f"{etag[:64]!r} is not an etag of this cluster")
    return int(etag)


def entry(field: str, key: str) -> str:
    """Returns the path of an entry of a map."""
    return f"{field}[{json.dumps(key if len(key) <= 255 else key[:64] + '…', ensure_ascii=False)}]"


def count(field: str, value: int, most: int, least: int = 0) -> int:
    """Returns an integer if it is within its limits. Raises RequestError."""
    if not least <= value <= most:
        raise RequestError(
            field,
            f"is {value}; it must be at {f'most {most}' if value > most else f'least {least}'}",
        )
    return value


def number(field: str, value: float, least: float, most: float, or_zero: str = "") -> float:
    """Returns a number if it is within its limits. Raises RequestError, with `or_zero` appended."""
    if not least <= value <= most:  # also refuses NaN
        raise RequestError(field, f"is {value:g}; it must be {least:g} to {most:.15g}{or_zero}")
    return value


def number_or(field: str, value: float, least: float, most: float, default: float) -> float:
    """Returns a number, or the default if it is 0."""
    return (
        number(field, value, least, most, f", or 0 for {default:g}" if default else ", or 0")
        if value
        else default
    )


def duration(field: str, message: Any, name: str, least: int, most: int, default: int) -> int:
    """Returns a duration of a message in milliseconds, or the default if it is not set."""
    return (
        duration_ms(f"{field}.{name}", getattr(message, name), least, most)
        if message.HasField(name)
        else default
    )
