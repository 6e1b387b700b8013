"""Turns the input of `spillway produce` into records, which are the messages to be sent.

`Form` lists the ways to read the input, such as one payload on each line. A JSON record may be
written in the command's own form, in protobuf's JSON, or as `consume` has printed it. Fields that
the input lacks come from a template record, which the command's options have filled.
"""

from __future__ import annotations

import base64
import enum
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import msgspec
import typer
from spillway.cli.input.csv_rows import refuse_spoiled_id, rows
from spillway.cli.input.files import Utf8Reader, Value, values
from spillway.cli.input.resume import NumberedRecord, Source, batches
from spillway.cli.options.shared import moment, seconds
from spillway.cli.output.printing import remark
from spillway.client.errors import InvalidArgument
from spillway.client.lanes import record_type
from spillway.client.model import BulkRecord, EventRecord, Record
from spillway.contract import exact_json

RECORD_FIELDS = {
    "payload",
    "payload_base64",
    "tenant",
    "key",
    "id",
    "headers",
    "delay",
    "deliver_at",
    "ttl",
    "dedup_id",
    "lane",
    "is_event",
}
# Printed by `consume`; ignored.
FIELDS_OF_CONSUME = {
    "destination",
    "shard",
    "sequence",
    "attempt",
    "enqueue_time",
    "gap",
    "producer_sequence",
}
_READ_BYTES = 1 << 20
_PROTOBUF_NAMES = {
    "dedupId": "dedup_id",
    "deliverAt": "deliver_at",
    "isEvent": "is_event",
    "producerSequence": "producer_sequence",
    "enqueueTime": "enqueue_time",
    "payloadBase64": "payload_base64",
}
_PROTOBUF_LANES: dict[Any, str | None] = {
    0: None,
    "LANE_UNSPECIFIED": None,
    1: "live",
    "LANE_LIVE": "live",
    2: "bulk",
    "LANE_BULK": "bulk",
}
_REQUEST_FIELDS = {"records", "producer_id", "producerId"}
# Maps the fields of a record's nested "message" to those of the command's own form.
_MESSAGE_FIELDS = {
    "id": "id",
    "headers": "headers",
    "payload": "payload_base64",
    "text": "payload",
    "json": "payload",
}
_NO_PAYLOAD_WARNING = (
    "spillway: warning: records without a payload become empty messages; to send each line as it "
    "is, leave out --json"
)


class Form(enum.Enum):
    """How to read the input."""

    LINES = enum.auto()  # each line is a payload
    WHOLE = enum.auto()  # the whole input is one payload
    EVENTS = enum.auto()  # each JSON value is a payload
    RECORDS = enum.auto()  # each JSON object has a payload, and may have a tenant, a key and so on
    TABLE = enum.auto()  # each row of a spreadsheet is a payload


def read(
    file: Path | None,
    form: Form,
    template: Record,
    fields: Mapping[str, str],
    delimiter: str = "",
    *,
    nameless: bool = False,
) -> Iterator[list[NumberedRecord]]:
    """Yields records in batches, as they arrive. Reads standard input if `file` is None. Fields
    that the input lacks come from `template`. With `nameless`, an event whose tenant is empty
    belongs to the tenant without a name."""
    with _opened(file) as source:
        if form is Form.WHOLE:
            payload = b"".join(iter(lambda: source.read(_READ_BYTES) or b"", b""))
            yield [NumberedRecord(line=0, record=template._replace(payload=payload))]
            return
        text = Utf8Reader(source)
        if form is Form.LINES:
            yield from batches(
                text.lines(),
                lambda _, line: template._replace(payload=line) if line else None,
                lambda: text.taken,
            )
        elif form is Form.RECORDS:
            warn_once = cache(partial(remark, _NO_PAYLOAD_WARNING))
            yield from batches(
                map(_unwrapped, values(text)),
                partial(record, template, warn_once),
                lambda: text.taken,
            )
        else:
            found = rows(text, delimiter) if form is Form.TABLE else values(text)
            yield from batches(
                found, partial(event, template, fields, nameless), lambda: text.taken
            )


@contextmanager
def _opened(path: Path | None) -> Iterator[Source]:
    """Opens a file, or standard input, without a buffer."""
    if path is None:
        if sys.stdin.isatty():
            remark("type one message per line; Ctrl-D ends the input")
        yield getattr(sys.stdin.buffer, "raw", sys.stdin.buffer)
        return
    try:
        source = path.open("rb", buffering=0)
    except OSError as error:
        raise InvalidArgument(str(path), error.strerror or "it cannot be read") from None
    with source:
        yield source


def _unwrapped(chunk: list[tuple[int, Value]]) -> list[tuple[int, Value]]:
    """Replaces each request, {"records": [...]}, by its records. These have no line of their
    own."""
    found = []
    for number, value in chunk:
        request = value.parsed
        if (
            isinstance(request, dict)
            and isinstance(request.get("records"), list)
            and request.keys() <= _REQUEST_FIELDS
        ):
            found += [(0, Value(record, b"")) for record in request["records"]]
        else:
            found.append((number, value))
    return found


def record(template: Record, warn: Callable[[], None], number: int, value: Value) -> Record:
    """Makes a record of a JSON object with a payload, a tenant, a key and so on. Fields that it
    lacks come from `template`."""
    where = f"line {number}" if number else "an item"
    if not isinstance(value.parsed, dict):
        raise InvalidArgument(where, "it is not a JSON object")
    changes: dict[str, Any] = {}
    try:
        found = _in_own_form(value.parsed, template.destination)
        if unknown := set(found) - RECORD_FIELDS - FIELDS_OF_CONSUME:
            raise ValueError(
                f"unknown fields {sorted(unknown)}; valid names: {sorted(RECORD_FIELDS)}"
            )
        if found.keys() & {"delay", "deliver_at"}:  # either one replaces both of the template
            changes["delay"] = changes["deliver_at"] = None
        found = {name: value for name, value in found.items() if value is not None}
        changes |= {
            name: _text(found[name])
            for name in ("tenant", "key", "id", "dedup_id")
            if name in found
        }
        changes["headers"] = {
            **(template.headers or {}),
            **{
                name: _text(value)
                for name, value in dict(found.get("headers", {})).items()
                if value is not None
            },
        }
        for name, parse in (("delay", seconds), ("ttl", seconds), ("deliver_at", moment)):
            if name in found:
                given: Any = (
                    float(found[name]) if isinstance(found[name], msgspec.Raw) else found[name]
                )
                changes[name] = parse(given)
        if "lane" in found:
            # Each lane has its own subclass of Record.
            template = record_type(found["lane"])(*template)
        template = _as_event(template) if _switch("is_event", found) else template
        changes["payload"] = _payload(found)
        if not found.keys() & {"payload", "payload_base64", "headers"}:
            warn()
    except typer.BadParameter as error:
        raise InvalidArgument(f"{where}: {name}", error.message) from None
    except (ValueError, TypeError, RecursionError, InvalidArgument) as error:
        raise InvalidArgument(where, str(error)) from None
    return template._replace(**changes)


def _switch(name: str, found: Mapping[str, Any]) -> bool:
    """Returns a field that is false by default. Raises ValueError."""
    if not isinstance(value := found.get(name, False), bool):
        raise ValueError(f"{name} must be true or false")
    return value


def _as_event(template: Record) -> Record:
    """Raises ValueError for a record in the bulk lane, as the client has no type for both."""
    if isinstance(template, BulkRecord):
        raise ValueError(
            "is_event cannot be combined with the bulk lane; leave it out, and produce to a route "
            "or give the destination a dedup_window"
        )
    return EventRecord(*template)


def _in_own_form(given: dict[str, Any], destination: str) -> dict[str, Any]:
    """Translates a record from protobuf's JSON, or from the HTTP API, into the command's own form.
    Raises ValueError."""
    found = {_PROTOBUF_NAMES.get(name, name): value for name, value in given.items()}
    if len(found) < len(given):
        raise ValueError("the record has a field twice, in camelCase and with underscores")
    if type(lane := found.get("lane")) in (str, int):
        found["lane"] = _PROTOBUF_LANES.get(lane, lane)
    if not isinstance(message := found.get("message"), dict):
        return found

    del found["message"]
    named = found.get("destination") or destination
    # A record with a sequence was received, and may be sent on to another destination.
    if named != destination and "sequence" not in found:
        raise ValueError(
            f"the record is for {named!r}, not for {destination!r}; remove its destination field, "
            "or produce to that destination"
        )
    # Nodes set the route, so only a message that was received has one.
    message = {name: value for name, value in message.items() if name != "route"}
    if unknown := set(message) - set(_MESSAGE_FIELDS):
        raise ValueError(
            f"its message has unknown fields {sorted(unknown)}; "
            f"valid names: {sorted(_MESSAGE_FIELDS)}"
        )
    parts = {
        _MESSAGE_FIELDS[name]: exact_json.encode(value).decode() if name == "json" else value
        for name, value in message.items()
        if value is not None
    }
    twice = parts.keys() & found.keys()
    has_text_and_json = message.get("text") is not None and message.get("json") is not None
    if twice or has_text_and_json:
        raise ValueError(f"the record has {min(twice, default='payload')} twice")
    if not {"payload", "payload_base64"} & (parts.keys() | found.keys()):
        parts["payload"] = ""  # protobuf leaves out what is empty
    return found | parts


def _payload(found: Mapping[str, Any]) -> bytes:
    """Returns the payload of a record. Raises ValueError."""
    if "payload_base64" not in found:
        return _text(found.get("payload", "")).encode()
    if found.get("payload", "") != "":
        raise ValueError("the record has both payload and payload_base64; give only one of them")
    # Protobuf allows both alphabets, with or without padding.
    text = _text(found["payload_base64"]).rstrip("=")
    try:
        return base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raise ValueError(
            "the payload is not base64, which payload_base64 and message.payload require"
        ) from None


def _text(value: Any) -> str:
    """Returns text unchanged, and anything else as JSON."""
    return value if isinstance(value, str) else exact_json.encode(value).decode()


def event(
    template: Record, fields: Mapping[str, str], nameless: bool, number: int, value: Value
) -> Record:
    """Makes a record whose payload is a JSON value. `fields` names the fields of the value that are
    its tenant, key, id and so on."""
    where = f"line {number}" if number else "an item"
    found: dict[str, Any] = {
        name: _field(where, value.parsed, path) for name, path in fields.items()
    }
    if "tenant" in found and not found["tenant"].strip():
        if not template.tenant and not nameless:
            raise InvalidArgument(
                where,
                f"the field {fields['tenant']!r} is empty; fill it in, or give a default with "
                "--tenant",
            )
        del found["tenant"]
    return template._replace(payload=value.raw, **found)


def _field(where: str, found: Any, path: str) -> str:
    """Returns the text of a field. `path` is its name, or the names that lead to it, with dots
    between them."""
    is_plain_name = isinstance(found, dict) and path in found  # a name may itself contain dots
    for name in [path] if is_plain_name else path.split("."):
        found = found.get(name) if isinstance(found, dict) else None
    if found is None or isinstance(found, dict | list):
        raise InvalidArgument(
            where,
            f"the event has no field {path!r}"
            if found is None
            else f"the field {path!r} is not a string or a number",
        )
    if isinstance(found, str):
        refuse_spoiled_id(where, found)
    return _text(found)
