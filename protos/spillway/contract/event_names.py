"""Says what an event is called, for the log of deliveries and for those who choose events by name. Pure."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from spillway.contract.text import cut, printable

EVENT_NAME_BYTES_MAX: Final = 100
# The first of these that is a text, and not empty, is the name. Segment's track calls have the first, its other calls and CloudEvents the
# last.
NAME_FIELDS: Final = ("event", "event_type", "eventType", "type")
EVENTS_MAX: Final = 200  # that a subscription or a tenant can choose
_CHOSEN: Final = "events:\t"  # begins a stored filter that has names. No expression does, and no name has a tab or a line end
_NONE: Final = msgspec.Raw(b"null")


class _Named(msgspec.Struct, gc=False):
    event: msgspec.Raw = _NONE
    event_type: msgspec.Raw = _NONE
    camel_event_type: msgspec.Raw = msgspec.field(default=_NONE, name="eventType")
    type: msgspec.Raw = _NONE


_named: Final = msgspec.json.Decoder(_Named).decode
_string: Final = msgspec.json.Decoder(str).decode


def name_of(payload: bytes) -> str:
    """Returns the name of an event as it is shown; "" if the payload is no JSON object, or has none."""
    if payload[:1] != b"{" and payload[:64].lstrip()[:1] != b"{":
        return ""
    try:
        found = _named(payload)
        for value in (found.event, found.event_type, found.camel_event_type, found.type):
            if len(value) > 2 and memoryview(value)[0] == 34:  # a quote
                name = _string(value)
                return name if len(value) <= EVENT_NAME_BYTES_MAX and name.isprintable() else shown_name(name)
    except (ValueError, RecursionError):
        pass
    return ""


def shown_name(name: str) -> str:
    """Returns what `name_of` makes of a name."""
    return cut(printable(cut(name, EVENT_NAME_BYTES_MAX)), EVENT_NAME_BYTES_MAX)


def filter_of(events: Sequence[str], expression: str) -> str:
    """Returns the text that is stored for a choice of names and a filter in CEL. An event must pass both; an empty one passes all."""
    return _CHOSEN + "\t".join(events) + "\n" + expression if events else expression


def choice_in(text: str) -> tuple[list[str], str]:
    """Returns what `filter_of` was given."""
    if not text.startswith(_CHOSEN):
        return [], text
    events, _, expression = text[len(_CHOSEN):].partition("\n")
    return events.split("\t"), expression
