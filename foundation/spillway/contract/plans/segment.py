"""Says which calls Segment's specification does not accept. Pure."""

from __future__ import annotations

from typing import Any, Final

CALL_TYPES: Final = ("track", "identify", "page", "screen", "group", "alias")
# The fields that say which call this is, and whose.
CALL_FIELDS: Final = (
    "type",
    "event",
    "messageId",
    "userId",
    "anonymousId",
    "groupId",
    "previousId",
)
_REQUIRED: Final = {"track": ("event",), "group": ("groupId",), "alias": ("previousId", "userId")}
_OBJECTS: Final = ("properties", "traits", "context")


def faults_of(call: dict[str, Any]) -> list[tuple[str, str]]:
    """Returns the field and the broken rule of each fault; none if this is no Segment call."""
    kind = call.get("type")
    if kind not in CALL_TYPES:
        return []

    faults = []
    required: tuple[str, ...] = _REQUIRED.get(kind, ())
    if kind != "alias" and not call.get("anonymousId"):
        required += ("userId",)
    for field in required:
        value = call.get(field)
        if value is None or value == "":
            faults.append((field, "required"))
        # Segment's libraries also send ids as numbers.
        elif type(value) is not str and (field == "event" or type(value) not in (int, float)):
            faults.append((field, "type"))
    for field in _OBJECTS:
        value = call.get(field)
        # PHP writes an empty object as [].
        if value is not None and type(value) is not dict and value != []:
            faults.append((field, "type"))
    return faults
