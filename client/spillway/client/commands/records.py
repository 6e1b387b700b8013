"""Turns the input of `produce` into records: lines, JSON, or rows of a spreadsheet."""
from __future__ import annotations

import base64
import enum
import json
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import typer
from spillway.client.commands.options import moment, seconds
from spillway.client.commands.printing import remark
from spillway.client.commands.reading import Text, Value, values
from spillway.client.commands.sending import Numbered, Source, batches
from spillway.client.commands.spreadsheet import rows
from spillway.client.errors import InvalidArgument
from spillway.client.model import Record, record_type

KNOWN = {"payload", "payload_base64", "tenant", "key", "id", "headers", "delay", "deliver_at", "ttl", "dedup_id", "lane"}
OF_CONSUME = {"destination", "shard", "sequence", "attempt", "enqueue_time", "gap"}  # printed by `consume -o jsonl`; ignored here


class Form(enum.Enum):
    """How to read the input."""

    LINES = enum.auto()  # each line is a payload
    WHOLE = enum.auto()  # the whole input is one payload
    EVENTS = enum.auto()  # each JSON value is a payload
    RECORDS = enum.auto()  # each JSON object has a payload, and may have a tenant, a key and so on
    TABLE = enum.auto()  # each row of a spreadsheet is a payload


def read(file: Path | None, form: Form, template: Record, fields: Mapping[str, str], delimiter: str = "") -> Iterator[list[Numbered]]:
    """Yields records in batches, as they arrive. Reads standard input if `file` is None. Fields that the input lacks come from
    `template`."""
    with _opened(file) as source:
        if form is Form.WHOLE:
            yield [Numbered(0, template._replace(payload=b"".join(iter(lambda: source.read(1 << 20) or b"", b""))))]
            return
        text = Text(source)
        if form is Form.LINES:
            yield from batches(text.lines(), lambda _, line: template._replace(payload=line) if line else None, lambda: text.taken)
        elif form is Form.RECORDS:
            yield from batches(values(text), partial(record, template), lambda: text.taken)
        else:
            found = rows(text, delimiter) if form is Form.TABLE else values(text)
            yield from batches(found, partial(event, template, fields), lambda: text.taken)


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


def record(template: Record, number: int, value: Value) -> Record:
    """Makes a record of a JSON object with a payload, a tenant, a key and so on. Fields that it lacks come from `template`."""
    found = value.parsed
    where = f"line {number}" if number else "an item"
    if not isinstance(found, dict):
        raise InvalidArgument(where, "it is not a JSON object")
    if unknown := set(found) - KNOWN - OF_CONSUME:
        raise InvalidArgument(where, f"unknown fields {sorted(unknown)}; known are {sorted(KNOWN)}")
    changes: dict[str, Any] = {}
    try:
        if found.keys() & {"delay", "deliver_at"}:  # either one replaces both of the template
            changes["delay"] = changes["deliver_at"] = None
        found = {name: value for name, value in found.items() if value is not None}
        changes |= {name: _text(found[name]) for name in ("tenant", "key", "id", "dedup_id") if name in found}
        changes["payload"] = (base64.b64decode(found["payload_base64"], validate=True) if "payload_base64" in found
                              else _text(found.get("payload", "")).encode())
        changes["headers"] = {**(template.headers or {}), **{
            name: _text(value) for name, value in dict(found.get("headers", {})).items() if value is not None}}
        for name, parse in (("delay", seconds), ("ttl", seconds), ("deliver_at", moment)):
            if name in found:
                changes[name] = parse(found[name])
        if "lane" in found:
            template = record_type(found["lane"])(*template)
    except typer.BadParameter as error:
        raise InvalidArgument(f"{where}: {name}", error.message) from None
    except (ValueError, TypeError, InvalidArgument) as error:
        raise InvalidArgument(where, str(error)) from None
    return template._replace(**changes)


def _text(value: Any) -> str:
    """Returns text unchanged, and anything else as JSON. Raises ValueError for numbers that JSON lacks, such as NaN."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def event(template: Record, fields: Mapping[str, str], number: int, value: Value) -> Record:
    """Makes a record whose payload is a JSON value. `fields` names the fields of the value that are its tenant, key, id and so on."""
    where = f"line {number}" if number else "an item"
    found: dict[str, Any] = {name: _field(where, value.parsed, path) for name, path in fields.items()}
    return template._replace(payload=value.raw, **found)


def _field(where: str, found: Any, path: str) -> str:
    """Returns the text of a field. `path` is its name, or the names that lead to it, with dots between them."""
    for name in [path] if isinstance(found, dict) and path in found else path.split("."):
        found = found.get(name) if isinstance(found, dict) else None
    if found is None or isinstance(found, dict | list):
        raise InvalidArgument(where, f"it has no field {path!r}" if found is None else f"its field {path!r} is not a text or number")
    return _text(found)
