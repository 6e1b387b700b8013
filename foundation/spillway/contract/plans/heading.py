"""Reads an event's heading: the few fields, such as its type and name, that decide which rule of a
tracking plan applies to it. Pure.

It builds nothing for the other fields, so even a large payload takes little time.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from contextlib import suppress
from typing import Any, Final

import msgspec
from spillway.contract.event_names import NAME_FIELDS, name_of
from spillway.contract.odd_json import without_half_pairs

_NONE: Final = msgspec.Raw(b"null")  # the default of an absent field
_NUMBER_BYTES_MAX: Final = 19  # more than any version has
_QUOTE: Final = ord('"')


def _reader(*fields: str) -> msgspec.json.Decoder[Any]:
    """Returns a decoder that leaves the values of these fields undecoded, and skips all others."""
    struct = msgspec.defstruct("Fields", [(name, msgspec.Raw, _NONE) for name in fields], gc=False)
    return msgspec.json.Decoder(struct)


_TEXT_FIELDS: Final = (*NAME_FIELDS, "name")
_top: Final = _reader(*_TEXT_FIELDS, "properties", "context").decode
_properties: Final = _reader("name").decode
_context: Final = _reader("protocols").decode
_protocols: Final = _reader("event_version").decode
_string: Final = msgspec.json.Decoder(str).decode


def heading_of(payload: bytes, *, with_details: bool) -> dict[str, Any]:
    """Returns an event with only its type and its names. With `with_details`, it also has its
    version, and the name among its properties."""
    try:
        return _heading(payload, with_details)
    except ValueError, RecursionError:
        pass  # perhaps for a byte order mark or a lone UTF-16 surrogate, which msgspec refuses
    try:
        return _heading(without_half_pairs(payload.removeprefix(BOM_UTF8)), with_details)
    except ValueError, RecursionError:
        return {"event": name_of(payload)}  # it cannot be checked, but its name chooses the action


def _heading(payload: bytes, with_details: bool) -> dict[str, Any]:
    top = _top(payload)
    heading: dict[str, Any] = {}
    for field in _TEXT_FIELDS:
        if (value := getattr(top, field)) is not _NONE and memoryview(value)[0] == _QUOTE:
            heading[field] = _string(value)
    if with_details:
        with suppress(msgspec.ValidationError):
            heading["properties"] = {"name": _string(_properties(top.properties).name)}
        with suppress(msgspec.ValidationError):
            version = _protocols(_context(top.context).protocols).event_version
            if len(version) <= _NUMBER_BYTES_MAX:
                heading["context"] = {"protocols": {"event_version": msgspec.json.decode(version)}}
    return heading
