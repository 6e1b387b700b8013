"""Finds the name of an event, and matches it against a tenant's choice of events. Pure.

The name comes from a header, or else from a field of the JSON payload, such as `event`.

A *choice* is a list of entries. Each is an exact name, or a pattern in which `*` stands for any
text. Version 0.6.0 had no patterns, and what it stored keeps its meaning. So a `*` alone does not
make an entry a pattern: the patterns of a choice are listed beside its entries.

A choice is stored in one text together with a filter; see `filter_of`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Final, Protocol

import msgspec
from spillway.contract.odd_json import TooLarge, fields_in, is_object, text_of
from spillway.contract.text import cut, printable
from spillway.primitives.bounded_map import BoundedMap

EVENT_NAME_BYTES_MAX: Final = 100
# The first of these fields that holds a non-empty string is the name. Segment's track calls have
# "event". Its other calls, and CloudEvents, have "type".
NAME_FIELDS: Final = ("event", "event_type", "eventType", "type")
# Outranks those fields, because a sender that sets it may mean something else by them.
NAME_HEADER: Final = "event-type"
EVENTS_MAX: Final = 200  # that a subscription or a tenant can choose
WILDCARD: Final = "*"
# Begins a stored filter that has a choice. No CEL expression begins like this. Tabs separate the
# entries and a line break ends them, since no name has either.
_CHOSEN: Final = "events:\t"
# Begins a stored entry that is a pattern, from feature level 7 on. No name has a control character.
_PATTERN: Final = "\x01"
REMEMBERED_BYTES_MIN: Final = 32 << 10  # of invalid JSON whose name is cached
_QUOTE: Final = ord('"')
_names_of_invalid_json: Final = BoundedMap[bytes, str](1024)  # by the digest of the payload
_NONE: Final = msgspec.Raw(b"null")


class _NameFields(msgspec.Struct, gc=False):
    """The fields of a JSON payload that may name its event, left undecoded."""

    event: msgspec.Raw = _NONE
    event_type: msgspec.Raw = _NONE
    camel_event_type: msgspec.Raw = msgspec.field(default=_NONE, name="eventType")
    type: msgspec.Raw = _NONE


_decode_name_fields: Final = msgspec.json.Decoder(_NameFields).decode
_string: Final = msgspec.json.Decoder(str).decode


class Content(Protocol):
    """The parts of a message that may name it. This is a protocol, because the broker's core may
    not import protobuf classes."""

    @property
    def payload(self) -> bytes:
        """Its payload."""

    @property
    def headers(self) -> Mapping[str, str]:
        """Its headers."""


def name_of_message(message: Content) -> str:
    """Returns the name of an event as it is shown; "" if neither its payload nor its headers have
    one."""
    return name_in_headers(message.headers) or name_of(message.payload)


def name_in_headers(headers: Mapping[str, str]) -> str:
    """Returns the name that the headers of a message give it, or ""."""
    return shown_name(headers[NAME_HEADER]) if NAME_HEADER in headers else ""


def name_of(payload: bytes) -> str:
    """Returns the name in a payload as it is shown; "" if the payload is no JSON object, or has
    none."""
    if payload[:1] != b"{" and not is_object(payload):
        return ""
    try:
        found = _decode_name_fields(payload)
        for value in (found.event, found.event_type, found.camel_event_type, found.type):
            if len(value) > 2 and memoryview(value)[0] == _QUOTE:  # a non-empty string
                name = _string(value)
                return (
                    name
                    if len(value) <= EVENT_NAME_BYTES_MAX and name.isprintable()
                    else shown_name(name)
                )
    except ValueError, RecursionError:
        return _name_in_invalid_json(payload)
    return ""


def _name_in_invalid_json(payload: bytes) -> str:
    """Reads the name from a payload that the strict parser refuses. That can take a tenth of a
    second for a hostile megabyte, and a node asks several times, so large payloads are cached."""
    if len(payload) < REMEMBERED_BYTES_MIN:
        return _read_name(payload)
    digest = blake2b(payload, digest_size=16).digest()
    if (name := _names_of_invalid_json.get(digest)) is None:
        name = _names_of_invalid_json[digest] = _read_name(payload)
    return name


def _read_name(payload: bytes) -> str:
    found: dict[str, bytes] = {}
    with suppress(TooLarge):
        for field, value in fields_in(payload):
            found[field] = value
    for field in NAME_FIELDS:
        if len(value := found.get(field, b"")) > 2 and value.startswith(b'"'):
            # An escape has at most 6 bytes for each one that it gives.
            return shown_name(text_of(value, 8 * EVENT_NAME_BYTES_MAX))
    return ""


def shown_name(name: str) -> str:
    """Returns a name as it is shown and compared: printable, and cut to its maximum length."""
    return cut(printable(cut(name, EVENT_NAME_BYTES_MAX)), EVENT_NAME_BYTES_MAX)


def is_chosen(name: str, events: Collection[str], patterns: Collection[str]) -> bool:
    """Returns whether a choice takes the events of a name. `patterns` are those of its `events`
    that are patterns. An empty choice takes all events. Besides that, only the pattern `*` takes
    those without a name."""
    return not events or name in events or any(_fits(name, pattern) for pattern in patterns)


def _fits(name: str, pattern: str) -> bool:
    first, *between, last = pattern.split(WILDCARD)
    at, end = len(first), len(name) - len(last)
    if at > end or not name.startswith(first) or not name.endswith(last):
        return False
    # The earliest place of each part leaves the most room for the others, so no other place is
    # tried.
    for part in between:
        if (found := name.find(part, at, end)) < 0:
            return False
        at = found + len(part)
    return True


def literal_wildcards(events: Sequence[str], patterns: Collection[str]) -> list[str]:
    """Returns the entries of a choice that look like patterns but match only that exact name,
    because they were stored before there were patterns. Such an entry stays literal for as long as
    it stays in the choice. Written with `**` for `*`, it is a new entry, and a pattern."""
    return [entry for entry in events if WILDCARD in entry and entry not in patterns]


def filter_of(events: Sequence[str], expression: str, patterns: Collection[str] = ()) -> str:
    """Returns the text that is stored for a choice of names and a filter in CEL. An event must pass
    both; an empty one passes all."""
    entries = [_PATTERN + entry if entry in patterns else entry for entry in events]
    return _CHOSEN + "\t".join(entries) + "\n" + expression if events else expression


def choice_in(text: str) -> tuple[list[str], str]:
    """Returns the events and the expression that `filter_of` was given."""
    if not text.startswith(_CHOSEN):
        return [], text
    events, _, expression = text[len(_CHOSEN) :].partition("\n")
    return events.replace(_PATTERN, "").split("\t"), expression


def patterns_in(text: str) -> list[str]:
    """Returns the patterns that `filter_of` was given."""
    if not text.startswith(_CHOSEN) or _PATTERN not in text:
        return []
    return [
        entry[1:]
        for entry in text[len(_CHOSEN) :].partition("\n")[0].split("\t")
        if entry.startswith(_PATTERN)
    ]
