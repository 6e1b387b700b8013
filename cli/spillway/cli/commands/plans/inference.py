"""Infers a tracking plan, with a JSON schema for each event name, from sample events.

The library genson builds the schemas, but they fit their sample too closely. So here no field is
required, one that was always null may be anything, and an integer may be any number.

genson remembers each key that it sees, and keys may be data, such as ids. So it is shown only the
fields for which the plan has room. That bounds memory, and the schemas allow all other fields. Room
only shrinks, so a field is described either by all its values or not at all.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from typing import Any

import msgspec
from genson import SchemaBuilder
from spillway.contract import exact_json
from spillway.contract.event_names import shown_name
from spillway.contract.plans.checker import VALIDATING_STEPS_MAX
from spillway.contract.plans.choice import kind_and_name
from spillway.contract.plans.plan import (
    ALLOW,
    EVENTS_MAX,
    OTHER_CALL_TYPES,
    PLAN_BYTES_MAX,
    REPORT,
    TRACK,
)
from spillway.contract.plans.review import SCHEMA_BYTES_MAX
from spillway.contract.plans.schema_cost import cost_of
from spillway.contract.plans.segment import CALL_TYPES, faults_of

DEPTH_MAX = 8
KEYS_MAX = 300  # of one object, so that one whose keys are ids leaves room for its neighbours
FIELD_BYTES = 90  # the most that a field takes in a schema, beside its key and inner fields
# The other fields of a Segment call come from its library, and change with that.
PLANNED_PARTS = ("properties", "traits")

# The described fields, each with those inside it. None is the key of an array's items.
Fields = dict[str | None, "Fields"]


class _Shape:
    """Collects what is known of the events of one name."""

    def __init__(self, is_call: bool) -> None:
        self.is_call = is_call  # whether they are Segment calls, such as track or identify
        self.builder = SchemaBuilder(schema_uri=None)
        self.fields: Fields = {}
        self.room_bytes = SCHEMA_BYTES_MAX - FIELD_BYTES
        self.payload_bytes_max = self.values_max = 0


class Inference:
    """Takes events, and then returns their plan."""

    def __init__(self) -> None:
        self.events = 0
        self.invalid = 0
        """How many are not JSON or break Segment's specification, and so pass no plan."""
        self.is_partial = False
        """Whether some names or fields are not described."""
        # The key is the event's name, and whether it is a track call with the name of a call type,
        # such as "identify". The plan lists those under "calls", as they are ambiguous in "events".
        self._shapes: dict[tuple[str, bool], _Shape] = {}
        self._room_bytes = PLAN_BYTES_MAX - FIELD_BYTES
        self._has_unplanned = False

    def add(self, header_name: str, payload: bytes) -> None:
        """Widens the plan so that an event passes."""
        self.events += 1
        try:
            event = msgspec.json.decode(payload.removeprefix(BOM_UTF8))
        except ValueError, RecursionError:
            self.invalid += 1
            return
        is_object = isinstance(event, dict)
        self.invalid += is_object and bool(faults_of(event))
        name = shown_name(kind_and_name(event, header_name)[1]) if is_object else header_name

        key = name, is_object and event.get("type") == TRACK and name in OTHER_CALL_TYPES
        if key not in self._shapes:
            if not name or len(self._shapes) == EVENTS_MAX or _size(name) > self._room_bytes:
                self._has_unplanned = True
                self.is_partial |= bool(name)
                return
            self._room_bytes -= _size(name)
            self._shapes[key] = _Shape(is_call=is_object and event.get("type") in CALL_TYPES)
        shape = self._shapes[key]
        shape.payload_bytes_max = max(shape.payload_bytes_max, len(payload))
        shape.values_max = max(shape.values_max, exact_json.values_max(payload))
        if shape.is_call and is_object:
            event = {part: event[part] for part in PLANNED_PARTS if part in event}
        shape.builder.add_object(self._described(event, shape, shape.fields, 0))

    def plan(self) -> dict[str, Any]:
        """Returns the plan, which only reports violations."""
        events, calls = {}, []
        for (name, is_named_like_a_type), shape in sorted(self._shapes.items()):
            exact = shape.builder.to_schema()
            schema = _loosened(exact, with_items=True)
            steps = cost_of(schema).steps(shape.payload_bytes_max, shape.values_max)
            # The largest of these events would be too expensive to check.
            if steps > VALIDATING_STEPS_MAX:
                schema = _loosened(exact, with_items=False)
                self.is_partial = True
            if is_named_like_a_type:
                calls.append({"type": TRACK, "name": name, "schema": schema})
            else:
                events[name] = schema
        return {
            "on_violation": REPORT,
            "unplanned_events": ALLOW if self._has_unplanned else REPORT,
            "events": events,
            **({"calls": calls} if calls else {}),
        }

    def _described(self, value: Any, shape: _Shape, fields: Fields, depth: int) -> Any:
        """Returns a value without the fields for which there is no room."""
        if isinstance(value, dict):
            return {
                key: self._described(inner, shape, fields[key], depth + 1)
                for key, inner in value.items()
                if self._admit(key, shape, fields, depth)
            }
        if isinstance(value, list):
            items = value if value and self._admit(None, shape, fields, depth) else []
            return [self._described(item, shape, fields[None], depth + 1) for item in items]
        return value

    def _admit(self, key: str | None, shape: _Shape, fields: Fields, depth: int) -> bool:
        """Returns whether a field is described. Adds it if there is room."""
        if key in fields:
            return True
        size = _size(key)
        if (
            depth == DEPTH_MAX
            or len(fields) == KEYS_MAX
            or size > min(shape.room_bytes, self._room_bytes)
        ):
            self.is_partial = True
            return False
        shape.room_bytes -= size
        self._room_bytes -= size
        fields[key] = {}
        return True


def _size(key: str | None) -> int:
    return FIELD_BYTES + len(msgspec.json.encode(key))


def _loosened(schema: dict[str, Any], with_items: bool) -> dict[str, Any]:
    """Returns one of genson's schemas, loosened as the module's docstring says. Also merges the
    branches of `anyOf`, under which a violation would not name its field."""
    types: set[str] = set()
    inner: dict[str, Any] = {}
    for branch in schema.get("anyOf", [schema]):
        types.update([branch["type"]] if isinstance(branch["type"], str) else branch["type"])
        if fields := branch.get("properties"):
            inner["properties"] = {
                key: _loosened(fields[key], with_items) for key in sorted(fields)
            }
        if with_items and "items" in branch:
            inner["items"] = _loosened(branch["items"], with_items)
    names = sorted({"number" if name == "integer" else name for name in types})
    if names == ["null"]:
        return {}
    return {"type": names if len(names) > 1 else names[0], **inner}
