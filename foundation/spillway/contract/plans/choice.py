"""Chooses the rule of a tracking plan that applies to an event. Pure.

A rule is a schema with the actions for its violations. A Segment call, such as a track or a page
call, is matched by its type first. So a screen call with a field `event` is no track call, and a
track call named "page" is no page call. Subscriptions and logs name events differently; see
`event_names`.
"""

from __future__ import annotations

from typing import Any, Final

from spillway.contract.event_names import NAME_FIELDS, shown_name
from spillway.contract.plans.heading import heading_of
from spillway.contract.plans.plan import OTHER_CALL_TYPES, TRACK, Plan, Rule

_NAME_FIELDS: Final = list(NAME_FIELDS)  # compiled code would rebuild a tuple for each loop
# A rule's number is its index in `RuleBook.rules`. The first two are for what has no schema: an
# event whose name the plan does not list, and a type of call that it does not list.
_UNPLANNED: Final = 0
_UNLISTED_CALL: Final = 1


class RuleBook:
    """Has the rules of one plan, and finds the number of the one for an event."""

    def __init__(self, plan: Plan) -> None:
        listed = [entry.rule for entry in plan.listed()]
        # A plan without schemas gives the rule for a type of call that is not listed.
        unlisted_call = Plan(plan.on_violation, common=plan.common).rule_for(TRACK)
        self.rules: list[Rule] = [plan.rule_for(""), unlisted_call, *listed]

        self._by_type: dict[str, int] = {}
        self._by_name: dict[str, int] = {}
        number = _UNLISTED_CALL
        for key in plan.events:
            number += 1
            (self._by_type if key in OTHER_CALL_TYPES else self._by_name)[key] = number
        self._calls: dict[tuple[str, str, int | None], int] = {}
        for call in plan.calls:
            number += 1
            self._calls[call.type, call.name, call.version] = number

    def choose_for_payload(self, payload: bytes, header_name: str) -> tuple[str, int]:
        """Does what `choose` does, without parsing all of the payload."""
        return self.choose(heading_of(payload, with_details=bool(self._calls)), header_name)

    def choose(self, event: dict[str, Any], header_name: str) -> tuple[str, int]:
        """Returns the name under which an event's violations are reported, and the number of its
        rule. `header_name` is the name from the message's headers, which outranks the event's
        own."""
        kind, name = kind_and_name(event, header_name)
        if kind != TRACK:
            number = self._rule_in_calls(event, kind, _page_name(event)) if self._calls else None
            return kind, self._by_type.get(kind, _UNLISTED_CALL) if number is None else number

        shown = name if name in self._by_name else shown_name(name)
        number = self._rule_in_calls(event, kind, name, shown) if self._calls else None
        if number is None:
            number = self._by_name.get(shown)
        if number is not None:
            return shown, number
        if event.get("type") == TRACK:
            # Without a name, it violates Segment's specification instead.
            is_nameless = name == TRACK and event.get("event") != TRACK
            return shown, _UNLISTED_CALL if is_nameless else _UNPLANNED
        # This is no Segment call, so no type can contradict a name such as "page".
        return shown, self._by_type.get(shown, _UNPLANNED)

    def _rule_in_calls(
        self, event: dict[str, Any], kind: str, name: str, shown: str = ""
    ) -> int | None:
        """Returns the number of the rule in the plan's `calls` that fits an event, or None. It
        tries the exact name, and then `shown`: the shortened name of a track call, or "" for all
        calls of another type. A rule for the event's version wins over one without a version."""
        version = _version_of(event)
        for key in (name, shown):
            number = self._calls.get((kind, key, version))
            if number is None:
                number = self._calls.get((kind, key, None))
            if number is not None:
                return number
        return None


def kind_and_name(event: dict[str, Any], header_name: str) -> tuple[str, str]:
    """Returns an event's type of call and its name. Calls other than track calls have their type as
    their name. An event that is no Segment call counts as a track call."""
    kind = event.get("type")
    if isinstance(kind, str) and kind in OTHER_CALL_TYPES and header_name in ("", kind):
        return kind, kind
    if header_name:
        return TRACK, header_name
    for field in _NAME_FIELDS:
        name = event.get(field)
        if isinstance(name, str) and name:
            return TRACK, name
    return TRACK, ""


def _page_name(call: dict[str, Any]) -> str:
    """Returns the name of a page or a screen. RudderStack's mobile libraries put it only into the
    properties, or into the field "event"."""
    for name in (call.get("name"), _inside(call.get("properties"), "name"), call.get("event")):
        if isinstance(name, str) and name:
            return name
    return ""


def _version_of(call: dict[str, Any]) -> int | None:
    """Returns the version of its schema that a call asks for. As in Segment, anything but an
    integer counts as no version."""
    version = _inside(_inside(call.get("context"), "protocols"), "event_version")
    return version if type(version) is int else None


def _inside(value: Any, key: str) -> Any:
    return value.get(key) if isinstance(value, dict) else None
