"""Reads the ids of a user in an event of Segment's form. Pure."""

from __future__ import annotations

import msgspec
from spillway.contract.hashing import stored_keys

_NULL = msgspec.Raw(b"null")


class _Event(msgspec.Struct, rename="camel"):
    """The fields that link ids. They stay raw JSON, because an id may be a string or a number."""

    type: str = ""
    user_id: msgspec.Raw = _NULL
    anonymous_id: msgspec.Raw = _NULL
    previous_id: msgspec.Raw = _NULL


_decode_event, _decode_string = (
    msgspec.json.Decoder(_Event).decode,
    msgspec.json.Decoder(str).decode,
)


def keys_in(payload: bytes) -> list[str]:
    """Returns the keys of the ids in an event that is an `identify` or an `alias`."""
    # Most events are neither, and a search for bytes is much cheaper than parsing them.
    if b'"identify"' not in payload and b'"alias"' not in payload:
        return []
    try:
        event = _decode_event(payload)
        return (
            _keys_of(event.user_id, event.anonymous_id, event.previous_id)
            if event.type in ("identify", "alias")
            else []
        )
    except ValueError, RecursionError:
        return []


def identifies(payload: bytes, key: str) -> bool:
    """Returns whether an event has a key as its `userId`."""
    try:
        return b'"userId"' in payload and key in _keys_of(_decode_event(payload).user_id)
    except ValueError, RecursionError:
        return False


def _keys_of(*values: msgspec.Raw) -> list[str]:
    """Returns the ordering keys for some JSON values. Null, arrays and objects are no ids."""
    ids = [
        _decode_string(value) if value.startswith(b'"') else value.decode()
        for value in map(bytes, values)
        if not value.startswith((b"n", b"[", b"{"))
    ]
    return [key for user_id in ids if user_id for key in stored_keys(user_id)]
