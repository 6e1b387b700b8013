"""Makes keys and ids of what senders call their users and events. A sender cannot change these, so none is refused. Pure."""
from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping

import msgspec
from spillway.contract.limits import NAME_BYTES_MAX

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")
_string = msgspec.json.Decoder(str).decode


def is_name(text: str) -> bool:
    """Returns whether nodes take a text as a tenant, a key or an id."""
    return len(text.encode()) <= NAME_BYTES_MAX and (text.isprintable() or not _CONTROL.search(text))


def as_name(text: str) -> str:
    """Returns a text as it is if nodes take it as a name, and otherwise its SHA-256."""
    return text if is_name(text) else hashlib.sha256(text.encode()).hexdigest()


def text_in(fields: Mapping[str, msgspec.Raw], field: str) -> str:
    """Returns a field of a JSON object as text, a number with the digits that it was written with; "" if the field is missing, null,
    an array or an object. Raises ValueError if it is not UTF-8."""
    if (value := fields.get(field)) is None:
        return ""
    written = bytes(value)
    if written.startswith(b'"'):
        return _string(written)
    return "" if written.startswith((b"n", b"[", b"{")) else written.decode()


def name_in(fields: Mapping[str, msgspec.Raw], field: str) -> str:
    """Is like `text_in` for a key or an id."""
    return as_name(text_in(fields, field))
