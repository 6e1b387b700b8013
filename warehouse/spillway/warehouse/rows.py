"""Makes the rows of archived events, and adds the tables and columns that they need. Pure.

No event can fail here, and no value is dropped. One that fits no column goes to `_unmapped`, and a
payload that is no Segment call goes to `_rejects`.
"""

from __future__ import annotations

import re
from base64 import b64encode
from collections import defaultdict
from collections.abc import Collection
from datetime import UTC, datetime
from decimal import Decimal, InvalidOperation
from typing import Any, NamedTuple

import msgspec
from spillway.archive import events
from spillway.archive.events import Event
from spillway.contract.hashing import digest_of, is_name
from spillway.warehouse.layout import (
    ACCEPTED_AT,
    BOOLEAN,
    COLUMNS_MAX,
    DEPTH_MAX,
    EVENT_COLUMNS,
    EVENT_TABLES_MAX,
    FINGERPRINT,
    IDENTIFIES,
    KEY_DIGEST,
    KEY_LENGTH_MAX,
    NUMBER,
    REJECTS,
    RETRIES,
    STANDARD_TABLES,
    TEXT,
    TIMESTAMP,
    TRACKS,
    UNMAPPED,
    USERS,
    Columns,
    Tables,
    column_name,
    snake_case,
    table_name,
)
from xxhash import xxh3_64_hexdigest

# A value is a str, a bool, a datetime in UTC, or an int or float that a double holds exactly.
Row = dict[str, Any]
Object = dict[str, Any]  # of JSON
# The values of IDENTITY_COLUMNS. They tell an event from its retries, and from others with its id.
Identity = tuple[str, str | None, datetime]
IDENTITY_COLUMNS = ("id", FINGERPRINT, ACCEPTED_AT)


class _Call(NamedTuple):
    """Says where the fields of one type of call go."""

    table: str
    fields: dict[str, str]  # field of the call -> column
    flattened: str = ""  # the field whose keys become columns


_COMMON_FIELDS = {
    "messageId": "id",
    "userId": "user_id",
    "anonymousId": "anonymous_id",
    "receivedAt": "received_at",
    "sentAt": "sent_at",
    "timestamp": "timestamp",
    "originalTimestamp": "original_timestamp",
}
_VIEW_FIELDS = _COMMON_FIELDS | {"name": "name", "category": "category"}
_CALLS = {
    "track": _Call(TRACKS, _COMMON_FIELDS | {"event": "event_text"}),
    "page": _Call("pages", _VIEW_FIELDS, "properties"),
    "screen": _Call("screens", _VIEW_FIELDS, "properties"),
    "identify": _Call(IDENTIFIES, _COMMON_FIELDS, "traits"),
    "group": _Call("groups", _COMMON_FIELDS | {"groupId": "group_id"}, "traits"),
    "alias": _Call("aliases", _COMMON_FIELDS | {"previousId": "previous_id"}),
}
CALL_TABLES = tuple(call.table for call in _CALLS.values())
_USER = _Call(USERS, {"receivedAt": "received_at"}, "traits")
_TIME = re.compile(
    r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d{1,6}(\d*))?(?:Z|[+-]\d\d:?\d\d)", re.ASCII
)
_EXACT_INTEGER_MAX = 1 << 53  # in a double


def _number(text: str) -> float | msgspec.Raw:
    """Keeps a number as its text if a double would round it."""
    value = float(text)
    try:
        is_exact = repr(value) == text or Decimal(repr(value)) == Decimal(text)
    except InvalidOperation:  # the exponent is huge
        is_exact = False
    return value if is_exact else msgspec.Raw(text)


_decode = msgspec.json.Decoder(float_hook=_number).decode
_encode = msgspec.json.Encoder().encode
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


class UserChange(NamedTuple):
    """Holds what some identify calls change in one row of `users`."""

    fills: Row  # only where the stored row has no value
    replaces: Row

    def applied_to(self, stored: Row) -> Row:
        """Returns the user's new row. `stored` is empty for a new user, and may have None."""
        kept = {name: value for name, value in stored.items() if value is not None}
        row = self.fills | kept | self.replaces
        # An erasure must remove the row if it covers any call that has left a trait in it.
        row[ACCEPTED_AT] = min(row[ACCEPTED_AT], self.fills[ACCEPTED_AT])
        return row


class Batch:
    """Collects what one commit writes."""

    def __init__(self, stored: Tables, now: datetime) -> None:
        self.tables = {name: dict(columns) for name, columns in stored.items()}
        """All tables and columns that must exist after the commit."""
        for name, columns in STANDARD_TABLES.items():
            self.tables[name] = columns | self.tables.get(name, {})
        self.rows: dict[str, list[Row]] = defaultdict(list)
        """New rows by table, the oldest first. Those of `users` are not among them."""
        self._user_rows: list[tuple[Row, bool]] = []  # each with whether it is an import
        # By the table of the call: its event, its row there, and its row in a second table.
        self._calls: dict[str, list[tuple[Event, Row, Row | None]]] = defaultdict(list)
        self._names: dict[str, tuple[str, str]] = {}  # an event's name -> snake case, and table
        own_tables = {name for name, columns in self.tables.items() if columns}
        self._event_tables = len(own_tables - {*STANDARD_TABLES, RETRIES})
        self._now = now

    def add(self, event: Event) -> None:
        """Takes the next event, in the order of the archive."""
        try:
            call, fields = _parse(event.content)
        except ValueError as error:
            self._reject(event, str(error))
            return
        own = self._own_columns(event, _as_id(fields.get("messageId")))
        own[FINGERPRINT] = _fingerprint(fields)
        if call.table == TRACKS and isinstance(name := fields.get("event"), str):
            if name not in self._names:
                self._names[name] = snake_case(name), self._table_for(name)
            own["event"], table = self._names[name]
            if table:
                self._add_track(event, table, fields, own)
                return
        row, user_row = self._row(call, fields, own), None
        if call.table == IDENTIFIES and (user := _as_id(fields.get("userId"))):
            about_user = {key: fields.get(key) for key in ("receivedAt", "context", "traits")}
            user_row = self._row(_USER, about_user, self._own_columns(event, user))
            self._user_rows.append((user_row, event.lane == "bulk"))
        self.rows[call.table].append(row)
        self._calls[call.table].append((event, row, user_row))

    @property
    def users(self) -> dict[str, UserChange]:
        """What the batch changes in `users`, by id. Read it after `drop_repeats`."""
        changes: dict[str, UserChange] = {}
        for whole_row, is_import in self._user_rows:
            row = dict(whole_row)
            first_call = {name: row.pop(name) for name in ("id", KEY_DIGEST, ACCEPTED_AT)}
            change = changes.setdefault(first_call["id"], UserChange(first_call, {}))
            if is_import:  # its traits are probably older than those of live calls
                change.fills.update(row | change.fills)
            else:
                change.replaces.update(row)
        return changes

    def places(self, table: str) -> set[str]:
        """Returns the ids that the calls of a table would have in `_rejects` or `_retries`."""
        return {_place_of(event) for event, _, _ in self._calls[table]}

    def drop_repeats(
        self, table: str, stored: set[Identity], dropped_before: Collection[str] = ()
    ) -> list[Row]:
        """Removes all rows of each call whose id another event has taken in one of CALL_TABLES.

        A different call moves to `_rejects`. For the retries, it returns rows of `_retries`.
        `dropped_before` has ids from those two tables. An event that is itself among `stored` keeps
        its rows, because its second table may lack one.
        """
        taken_ids = {identity[0] for identity in stored}
        known_calls = {identity[:2] for identity in stored}
        unseen, retries, dropped = set(stored), [], set[int]()
        for event, row, second_row in self._calls[table]:
            identity = identity_of(row)
            if not (dropped_before and _place_of(event) in dropped_before):
                if identity in unseen or row["id"] not in taken_ids:
                    unseen.discard(identity)
                    taken_ids.add(row["id"])
                    known_calls.add(identity[:2])
                    continue
                if identity[:2] in known_calls:
                    retries.append(self._own_columns(event))
                else:
                    self._reject(event, f"a different call in {table} has the same messageId")
            dropped.update((id(row), id(second_row)))
        if dropped:
            for rows in self.rows.values():
                rows[:] = [row for row in rows if id(row) not in dropped]
            self._user_rows = [one for one in self._user_rows if id(one[0]) not in dropped]
            self.rows.get(REJECTS, []).sort(key=lambda row: row[ACCEPTED_AT])
        return retries

    def _own_columns(self, event: Event, row_id: str = "") -> Row:
        return {
            "id": row_id or _place_of(event),
            "uuid_ts": self._now,
            KEY_DIGEST: digest_of(event.tenant.encode(), event.key.encode()).hex(),
            ACCEPTED_AT: datetime.fromisoformat(event.time),
        }

    def _reject(self, event: Event, reason: str) -> None:
        row = self._own_columns(event) | {"reason": reason} | _payload_columns(event.content)
        self.rows[REJECTS].append(row)

    def _add_track(self, event: Event, table: str, fields: Object, own: Row) -> None:
        """Adds a row to `tracks`, and one with the properties to the event's table."""
        properties = {"properties": fields.pop("properties", None)}
        common = self._row(_CALLS["track"], fields, own)
        self.rows[TRACKS].append(common)
        types, own_types = self.tables[TRACKS], self.tables[table]
        # Nearly always the two tables agree, which saves flattening the context again.
        if UNMAPPED not in common and [*map(types.get, common)] == [*map(own_types.get, common)]:
            row = self._row(_Call(table, {}, "properties"), properties, common)
        else:
            call = _Call(table, _CALLS["track"].fields, "properties")
            row = self._row(call, fields | properties, own)
        self.rows[table].append(row)
        self._calls[TRACKS].append((event, common, row))

    def _table_for(self, event: str) -> str:
        name = table_name(event)
        if name and name not in self.tables and self._event_tables < EVENT_TABLES_MAX:
            self.tables[name] = dict(EVENT_COLUMNS)
            self._event_tables += 1
        return name if self.tables.get(name) else ""

    def _row(self, call: _Call, fields: Object, own: Row) -> Row:
        columns, row, unmapped = self.tables[call.table], dict(own), dict(fields)
        for key, column in call.fields.items():
            value = unmapped.pop(key, None)
            if type(value) is dict or not (value is None or _put(row, columns, column, value)):
                unmapped[key] = value
        for key in ("context", call.flattened):
            if key and type(unmapped.get(key)) is dict:
                unmapped[key] = _flatten(row, columns, unmapped[key], key == "context")
        row.setdefault("received_at", row[ACCEPTED_AT])
        if unmapped := {key: value for key, value in unmapped.items() if value not in (None, {})}:
            row[UNMAPPED] = _encode(unmapped).decode()
        return row


def identity_of(row: Row) -> Identity:
    """Returns what a reload recognizes a row by."""
    return row["id"], row.get(FINGERPRINT), row[ACCEPTED_AT]


def _place_of(event: Event) -> str:
    return f"{event.unix_ms}-{event.shard}-{event.sequence}"


def _fingerprint(fields: Object) -> str:
    """Hashes a call without the times that change when it is sent again. The result is stored."""
    lasting = dict(fields)
    lasting.pop("sentAt", None)
    received_at = lasting.pop("receivedAt", None)
    # In any other case, the timestamp is the sender's own.
    if lasting.get("originalTimestamp") or lasting.get("timestamp") == received_at:
        lasting.pop("timestamp", None)
    return xxh3_64_hexdigest(_encode_sorted(lasting))


def _parse(content: bytes) -> tuple[_Call, Object]:
    """Raises ValueError with the reason for `_rejects`."""
    try:
        fields = _decode(content)
    except (ValueError, RecursionError):
        raise ValueError("the payload is not valid JSON") from None
    if not isinstance(fields, dict):
        raise ValueError("the payload is not a JSON object")
    if events.is_too_deep(content):
        raise ValueError(f"the payload is nested more than {events.DEPTH_MAX} levels deep")
    kind = fields.pop("type", None)
    if not isinstance(kind, str) or kind not in _CALLS:
        raise ValueError(f"the field type is not one of {', '.join(_CALLS)}")
    return _CALLS[kind], fields


def _payload_columns(content: bytes) -> Row:
    text = content.decode(errors="replace")
    if "\0" not in text and text.encode() == content:
        return {"payload": text}
    return {"payload_base64": b64encode(content).decode()}


def _as_id(value: Any) -> str:
    """Returns "" unless a value can be a primary key."""
    text = str(value) if type(value) in (str, int) else ""
    return text if is_name(text) else ""


def _flatten(
    row: Row, columns: Columns, values: Object, in_context: bool, parent: str = "", depth: int = 1
) -> Object:
    """Puts the values of an object into a row, and returns those that do not fit."""
    left: Object = {}
    for key, value in values.items():
        if value is None:
            continue
        column, below = (
            column_name(parent, key, in_context) if len(key) <= KEY_LENGTH_MAX else ("", "")
        )
        if not column or depth > DEPTH_MAX:
            left[key] = value
        elif type(value) is str and columns.get(column) == TEXT:  # most values; saves a call
            if "\0" in value or row.setdefault(column, value) != value:
                left[key] = value
        elif type(value) is dict:
            if inner := _flatten(row, columns, value, in_context, below, depth + 1):
                left[key] = inner
        elif not _put(row, columns, column, value):
            left[key] = value
    return left


def _put(row: Row, columns: Columns, column: str, value: Any) -> bool:
    """Returns whether the column now has the whole value."""
    if (kind := columns.get(column)) is None:
        if len(columns) >= COLUMNS_MAX:
            return False
        kind = columns[column] = _type_of(value)
    if kind == TEXT:
        if type(value) is not str:
            value = _encode(value).decode()
        elif "\0" in value:  # PostgreSQL refuses it
            return False
    elif kind == TIMESTAMP:
        moment, is_exact = _time_in(value)
        return moment is not None and row.setdefault(column, moment) == moment and is_exact
    elif kind != _type_of(value):
        return False
    is_stored: bool = row.setdefault(column, value) == value
    return is_stored


def _type_of(value: Any) -> str:
    if type(value) is bool:
        return BOOLEAN
    if type(value) is float or (type(value) is int and abs(value) <= _EXACT_INTEGER_MAX):
        return NUMBER
    return TIMESTAMP if _time_in(value)[0] else TEXT


def _time_in(value: Any) -> tuple[datetime | None, bool]:
    """Returns the time in a value, and whether microseconds are fine enough for it."""
    if type(value) is not str or not (found := _TIME.fullmatch(value)):
        return None, False
    try:
        return datetime.fromisoformat(value).astimezone(UTC), not (found[1] or "").strip("0")
    except (ValueError, OverflowError):
        return None, False
