"""Reads a tracking plan, and finds the rule for an event's name. Pure.

Nodes store a plan as the JSON that docs/deliver/plans.md describes, so that is a stored format.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec
from spillway.contract.event_names import EVENT_NAME_BYTES_MAX, shown_name
from spillway.contract.plans.segment import CALL_TYPES

ALLOW: Final = "allow"
REPORT: Final = "report"
OMIT: Final = "omit"
HOLD: Final = "hold"
DEAD_LETTER: Final = "dead_letter"
ACTIONS: Final = (REPORT, OMIT, HOLD, DEAD_LETTER)  # the strictest is last
UNPLANNED_ACTIONS: Final = (ALLOW, REPORT, HOLD, DEAD_LETTER)

PLAN_BYTES_MAX: Final = 2 << 20
EVENTS_MAX: Final = 2000


class Rule(NamedTuple):
    """Says how the events of one name are checked."""

    schema: str  # JSON; empty if the plan has none for them
    on_violation: str
    on_unplanned: str = ALLOW  # any other action makes the name itself a violation


class Plan(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Has a JSON Schema for each event name, and says what follows from a violation."""

    on_violation: str = REPORT
    unplanned_events: str = REPORT
    actions: dict[str, str] = {}  # by event name, in place of `on_violation`
    events: dict[str, msgspec.Raw] = {}

    def rule_for(self, name: str) -> Rule:
        """Returns the rule for a name as `event_names.name_of_message` gives it."""
        if (schema := self.events.get(name)) is not None:
            text = msgspec.json.format(schema, indent=-1).decode()
            return Rule(text, self.actions.get(name, self.on_violation))
        # Most plans list only track calls, and must not stop the other types by that.
        if name in CALL_TYPES or not self.events:
            return Rule("", self.on_violation)
        return Rule("", self.on_violation, self.unplanned_events)


def parse_plan(document: bytes) -> Plan:
    """Raises ValueError. `checker.check_schemas` looks at the schemas themselves."""
    if len(document) > PLAN_BYTES_MAX:
        raise ValueError(f"the plan has more than {PLAN_BYTES_MAX >> 20} MiB; shorten it")
    try:
        plan = msgspec.json.decode(document.decode("utf-8-sig"), type=Plan)
    except msgspec.ValidationError as error:
        if _has_rules(document):
            raise ValueError(
                "this looks like an export from Segment; put the schema of each rule into "
                "events, under the name of its event"
            ) from None
        fields = ", ".join(Plan.__struct_fields__)
        raise ValueError(f"{shown_name(str(error))}; a plan has the fields {fields}") from None
    except (ValueError, RecursionError) as error:
        raise ValueError(f"the plan is not JSON in UTF-8: {error}") from None

    _check_action("on_violation", plan.on_violation, ACTIONS)
    _check_action("unplanned_events", plan.unplanned_events, UNPLANNED_ACTIONS)
    if len(plan.events) > EVENTS_MAX:
        raise ValueError(f"events: has more than {EVENTS_MAX} names; remove some")
    for name in plan.events:
        if not name or name != shown_name(name):
            raise ValueError(
                f"events: {shown_name(name)!r} must have 1 to {EVENT_NAME_BYTES_MAX} bytes of "
                "printable text"
            )
    for name, action in plan.actions.items():
        if name not in plan.events:
            raise ValueError(f"actions: {shown_name(name)!r} has no schema; add it to events")
        _check_action(f"actions.{name}", action, ACTIONS)
    return plan


def _has_rules(document: bytes) -> bool:
    try:
        return "rules" in msgspec.json.decode(document, type=dict[str, msgspec.Raw])
    except (ValueError, RecursionError):
        return False


def _check_action(field: str, action: str, allowed: tuple[str, ...]) -> None:
    if action not in allowed:
        raise ValueError(
            f"{field}: must be one of {', '.join(allowed)}, not {shown_name(action)!r}"
        )
