"""Reads which tools a Segment event refuses, by its `integrations` and its `context.consent.categoryPreferences`. Pure.

Nodes search the bytes of every message with `may_opt_out`, and `read` only what that finds. Senders are sloppy, so case does not count,
and odd shapes are read as they were probably meant. What cannot be read counts as a refusal.
"""
from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from typing import NamedTuple

import msgspec
from spillway.contract.policy import IGNORE

OBJECT_BYTES_MAX = 32 << 10  # of each of the two objects, as their keys cost far more than other bytes. Segment takes no larger event
WAREHOUSE_QUERY = "FORMAT JSONEachRow"  # marks the destinations that the ClickHouse recipe of 0.5 made, which say nothing of `All`

_TYPES = (b"track", b"identify", b"page", b"screen", b"group", b"alias")
_INTEGRATIONS, _PREFERENCES = b'integrations"', b"categoryPreferences"
_NOT_EMPTY = re.compile(_INTEGRATIONS + rb"\s*+:\s*+(?!\{\s*+\}|\[\]|null)")
_NONE = msgspec.Raw(b"null")
_NO, _YES = (b"false", b'"false"', b"0", b'"0"'), (b"true", b'"true"', b"1", b'"1"', b"[]")  # PHP writes an empty object as []


class Tool(NamedTuple):
    """Is a destination in Segment's terms. All names are case-folded."""

    names: frozenset[str]
    categories: frozenset[str]
    exempt: bool  # from `All`


class OptOuts(NamedTuple):
    """Is what one event says. All names are case-folded."""

    tools: dict[str, bool]
    consent: dict[str, bool] | None  # None: it has no preferences

    def refuses(self, tool: Tool) -> bool:
        """Returns whether a tool must not get the event."""
        if self.consent is not None and not all(map(self.consent.get, tool.categories)):
            return True
        own = [self.tools[name] for name in tool.names if name in self.tools]
        return not (all(own) if own else tool.exempt or self.tools.get("all", True))


def tool_of(destination: str, names: Sequence[str], categories: Sequence[str], segment_all: str, http: bool) -> Tool:
    """Returns the tool of a destination with these fields of a policy. One that says nothing and has no HTTP target is exempt: nothing else
    tells an archive, or the overflow of Kafka's records, from other destinations.

    `http` is False for a target with WAREHOUSE_QUERY."""
    exempt = segment_all == IGNORE if segment_all else not (http or names)
    return Tool(frozenset(map(str.casefold, (destination, *names))), frozenset(map(str.casefold, categories)), exempt)


def has_integrations(data: bytes) -> bool:
    """Returns False if no event in some bytes has an `integrations` that says anything."""
    at = data.find(_INTEGRATIONS)  # several times as fast as the pattern
    return at >= 0 and _NOT_EMPTY.search(data, at) is not None


def may_opt_out(data: bytes) -> bool:
    """Returns False if no event in some bytes refuses any tool."""
    return _PREFERENCES in data or has_integrations(data)


class _Event(msgspec.Struct, rename="camel", gc=False):
    type: msgspec.Raw = _NONE
    message_id: msgspec.Raw = _NONE
    anonymous_id: msgspec.Raw = _NONE
    integrations: msgspec.Raw = _NONE
    context: msgspec.Raw = _NONE


class _Context(msgspec.Struct, gc=False):
    consent: msgspec.Raw = _NONE


class _Consent(msgspec.Struct, rename="camel", gc=False):
    category_preferences: msgspec.Raw = _NONE


_event, _context, _consent = (msgspec.json.Decoder(_Event).decode, msgspec.json.Decoder(_Context).decode,
                              msgspec.json.Decoder(_Consent).decode)
_object, _string = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode, msgspec.json.Decoder(str).decode


def read(payload: bytes) -> OptOuts | None:
    """Returns what a payload says. Returns None if it is no Segment event, as other JSON may mean anything by these fields."""
    try:
        event = _parsed(payload)
        if event is None or (event.message_id == event.anonymous_id == _NONE and bytes(event.type).strip(b'"').lower() not in _TYPES):
            return None
        return OptOuts(_tools(event.integrations), _preferences(event.context))
    except RecursionError:
        return OptOuts({"all": False}, {})


def _parsed(payload: bytes) -> _Event | None:
    payload = payload.removeprefix(BOM_UTF8).lstrip()
    if not payload.startswith(b"{"):
        return None
    try:
        return _event(payload)
    except ValueError:  # receivers may well take NaN, or half of a surrogate pair
        payload = payload.decode(errors="replace").encode()
    for odd, harmless in ((b"NaN", b"2"), (b"Infinity", b"2"), (b"\\ud", b"\\u0"), (b"\\uD", b"\\u0")):
        payload = payload.replace(odd, harmless)
    try:
        return _event(payload)
    except ValueError:
        return None


def _tools(integrations: msgspec.Raw) -> dict[str, bool]:
    if len(integrations) > OBJECT_BYTES_MAX or _switch(integrations) is False:
        return {"all": False}
    return _switches(integrations)


def _preferences(context: msgspec.Raw) -> dict[str, bool] | None:
    try:
        consent = _context(_unquoted(context)).consent if context != _NONE else _NONE
        preferences = _consent(_unquoted(consent)).category_preferences if consent != _NONE else _NONE
    except ValueError:
        return None
    if preferences == _NONE:
        return None
    return _switches(preferences) if len(preferences) <= OBJECT_BYTES_MAX else {}


def _switches(value: msgspec.Raw) -> dict[str, bool]:
    """Returns the entries of an object that say yes or no. Of two spellings of a name, the no wins."""
    found: dict[str, bool] = {}
    try:
        entries = _object(_unquoted(value).decode(errors="replace")) if value != _NONE else {}
    except ValueError:
        return found
    for name, one in entries.items():
        if (said := _switch(one)) is not None:
            name = name.casefold()
            found[name] = said and found.get(name, True)
    return found


def _switch(value: msgspec.Raw) -> bool | None:
    text = bytes(value).lower()
    return False if text in _NO else True if text in _YES or text.startswith(b"{") else None


def _unquoted(value: msgspec.Raw) -> bytes:
    """Returns the JSON of an object, also if its sender has encoded it twice. Raises ValueError."""
    text = bytes(value)
    return _string(text).encode() if text.startswith(b'"') else text
