"""Validates events against one rule of a tracking plan, with a JSON Schema validator. Pure.

A `Rule` has the schema for the events of one name, and the actions for violations. `Checker.check`
returns an event's violations and the action that follows. An event or a field is unplanned if the
plan does not list it. If the action is `omit` and there are unplanned fields, `check` also returns
the payload without them.

The validator cannot be interrupted. So `schema_cost` first estimates the work in steps, each of
which is one check of one value. An event that may take too many is reported as too expensive.

A violation names a field, the keyword that it breaks (`Violation.rule`) and perhaps types. It never
quotes a value.
"""

from __future__ import annotations

import re
import sys
from bisect import bisect
from codecs import BOM_UTF8
from contextlib import suppress
from functools import reduce
from operator import getitem
from typing import Any, Final

import msgspec
from spillway.contract import exact_json
from spillway.contract.field_paths import path_text
from spillway.contract.field_rules import FieldRules
from spillway.contract.json_depth import check_depth
from spillway.contract.odd_json import without_half_pairs
from spillway.contract.plans.formats import FORMATS
from spillway.contract.plans.json_types import either, type_of
from spillway.contract.plans.outline import OutlinedSchema, SchemaParts
from spillway.contract.plans.plan import ACTIONS, ALLOW, DEAD_LETTER, OMIT, UNLISTED, Rule
from spillway.contract.plans.results import Checked, Violation
from spillway.contract.plans.schema_cost import (
    PATTERN_BYTES_MAX,
    PATTERN_CACHE_BYTES,
    Cost,
    cost_of,
)
from spillway.contract.plans.segment import CALL_FIELDS, faults_of
from spillway.contract.plans.unplanned import Location, Outline, unplanned_in
from spillway.contract.text import cut, printable

# The values of `Violation.rule` that are not keywords of JSON Schema.
NOT_JSON: Final = "not_json"
UNPLANNED_EVENT: Final = "unplanned_event"
UNPLANNED_FIELD: Final = "unplanned_field"
TOO_EXPENSIVE: Final = "too_expensive"

# The CPU time that a child process gets to compile a schema. `Cost.size` does not bound it, because
# the validator also checks a schema against its metaschema. That takes two seconds for 3,000 long
# numbers.
COMPILING_SECONDS_MAX: Final = 10.0
VIOLATIONS_MAX: Final = 20  # that are listed for one event
FIELD_BYTES_MAX: Final = 200
# Each of these keeps an event within seconds: one for validating it, one for listing its errors.
VALIDATING_STEPS_MAX: Final = 5_000_000
LISTING_STEPS_MAX: Final = 300_000
# `concealed` runs on an event loop, so its work is bounded. This is enough to compare each of 20
# violations with 200 paths of five keys.
_CONCEALING_STEPS_MAX: Final = 20_000
# The validator compares integers beyond 64 bits slowly, and each with all others in `uniqueItems`.
_LONG_INTEGER: Final = re.compile(rb"[:,\[]\s*-?\d{19}")
_COMPARISON_STEPS: Final = 8
_UNEVALUATED: Final = "unevaluatedProperties"

# The location and the broken keyword, and then the expected and the actual type or two empty texts.
_Error = tuple[Location, str, str, str]


VALID: Final = Checked()


def _finite(text: str) -> float:
    """Parses a float, and clamps it to the finite range. Python reads 1e999 as infinity, which the
    validator would not accept as a number."""
    return max(-sys.float_info.max, min(float(text), sys.float_info.max))


_decode_strictly: Final = msgspec.json.Decoder(float_hook=_finite).decode


def _decode(payload: bytes) -> Any:
    """Returns an event with plain numbers. It accepts what `exact_json.decode` accepts."""
    check_depth(payload)
    try:
        return _decode_strictly(payload)
    except ValueError:  # msgspec refuses a lone UTF-16 surrogate, such as half an emoji
        return _decode_strictly(without_half_pairs(payload))


def unchecked(rule: Rule, why: str) -> Checked:
    """Returns the result for an event that cannot be checked. Its unplanned fields are not known,
    so it must not go out as if they had been omitted."""
    omits = rule.on_violation == OMIT and rule.schema not in ("", UNLISTED)
    action = DEAD_LETTER if omits else rule.on_violation
    return Checked([Violation("", why)], _stricter(action, rule.on_unplanned))


def concealed(name: str, checked: Checked, rules: FieldRules | None) -> tuple[str, Checked]:
    """Returns an event's name and its result, without naming anything that the destination's rules
    for dropping and hashing fields would hide."""
    if rules is None:
        return name, checked
    if rules.hides_name:
        name = ""
    shown: list[Violation] = []
    steps = 0
    for violation in checked.violations:
        steps += rules.path_keys
        if steps > _CONCEALING_STEPS_MAX:  # its field may be hidden, so it must not be named
            violation = Violation("", violation.rule)
        elif (hiding_path := rules.hides(violation.field)) and hiding_path != violation.field:
            # The types are those of another field than the one that is now named.
            violation = Violation(hiding_path, violation.rule)
        if not _is_listed(violation, shown):
            shown.append(violation)
    return name, Checked(shown, checked.action, checked.payload)


class Checker:
    """Applies one rule. It compiles the schema when that is first needed."""

    def __init__(self, rule: Rule) -> None:
        """Raises ValueError for a schema that is too large or has a forbidden reference. Other
        faults of a schema show only when it is compiled."""
        self._rule = rule
        schema, self._schema_cost = self._schema() if rule.schema else (None, Cost())
        self.cost = self._schema_cost  # of validating, plus the search for unplanned fields
        # An outline is the tree of the fields that the schema lists. Identify calls have their own,
        # because their traits may be in either of two places.
        self._outline: Outline | None = None
        self._identify_outline: Outline | None = None
        # UNLISTED stands in for the schema of an event to which only the plan's common schema
        # applies. Nothing is omitted from such an event.
        if rule.schema not in ("", UNLISTED) and rule.on_violation == OMIT:
            outlined = OutlinedSchema(schema)
            self._outline = outlined.outline
            self._identify_outline = outlined.identify_outline
            self.cost = self.cost.plus(outlined.cost)
        # Only the errors of that keyword need `SchemaParts`; see `_convert_errors`. The schemas are
        # JSON text here, and a false match is harmless.
        needs_parts = _UNEVALUATED in rule.schema or _UNEVALUATED in rule.common
        self._parts = SchemaParts(schema) if needs_parts else None
        self._validator: Any = None

    def is_within(self, payload: bytes, steps: int) -> bool:
        """Returns whether checking a payload takes at most so many steps."""
        return _is_within(self.cost, payload, steps)

    def bytes_within(self, steps: int, bytes_max: int) -> int:
        """Returns the payload size, at most `bytes_max`, up to which no check takes more than
        `steps`. Returns -1 if the size alone cannot guarantee that."""
        cost = self.cost
        if cost.comparisons:
            return -1
        # This is a binary search over the sizes. A JSON value takes at least two bytes with its
        # comma, so a payload has at most `size // 2` values.
        return bisect(range(bytes_max + 1), steps, key=lambda size: cost.steps(size, size // 2)) - 1

    def accepts(self, event: dict[str, Any], payload: bytes) -> bool:
        """Is the fast path for valid events: it returns True only if `check` would find nothing.

        `event` is what `exact_json.decode` makes of the payload. This does not limit its own work,
        so the caller must have checked the cost, with `is_within` or `bytes_within`.
        """
        if self._rule.on_unplanned != ALLOW or faults_of(event):
            return False
        if not self._rule.schema:
            return True
        try:
            if self._outline is not None and self._unplanned_in(event):
                return False
        except ValueError:  # a pattern does not compile, which is left to `check`
            return False
        try:
            return self.compile().is_valid(event) is True
        except ValueError:
            pass  # probably it has met a number that was kept as text, such as the price 9.90
        try:
            return self.compile().is_valid(_decode(payload)) is True
        except ValueError:
            return False

    def check(self, payload: bytes) -> Checked:
        """Parses a payload, and returns its violations and the action that follows. Raises
        ValueError if the schema does not compile."""
        rule = self._rule
        try:
            event = _decode(payload.removeprefix(BOM_UTF8))
        except ValueError, RecursionError:
            return unchecked(rule, NOT_JSON)
        errors = self._errors(event, payload) if rule.schema else []
        if errors is None:
            return unchecked(rule, TOO_EXPENSIVE)
        return self._result(errors, faults_of(event) if type(event) is dict else [], payload)

    def check_parsed(self, event: dict[str, Any], payload: bytes) -> Checked:
        """Returns what `check` does. It is quicker for an event that `accepts` has refused, because
        it usually lists the errors without parsing and validating the payload again."""
        # `exact_json` keeps a number such as 9.90 as text. That can look like a wrong type to
        # `faults_of`, or make the validator raise. `check` then starts over with plain numbers.
        if not self._rule.schema or faults_of(event):
            return self.check(payload)
        try:
            errors = self._listed_errors(event, payload)
        except ValueError:
            errors = None
        return self.check(payload) if errors is None else self._result(errors, [], payload)

    def _result(self, errors: list[_Error], faults: list[Violation], payload: bytes) -> Checked:
        rule = self._rule
        if not errors and not faults and rule.on_unplanned == ALLOW:
            return VALID

        found = list(faults)
        if rule.on_unplanned != ALLOW:
            found.append(Violation("", UNPLANNED_EVENT))
        for location, keyword, expected_type, actual_type in errors:
            if len(found) >= VIOLATIONS_MAX:
                break
            violation = Violation(_field_at(location), keyword, expected_type, actual_type)
            if not _is_listed(violation, found):
                found.append(violation)

        action = rule.on_violation if errors or faults else rule.on_unplanned
        shortened = None
        if action == OMIT:
            unplanned = [
                location for location, keyword, _, _ in errors if keyword == UNPLANNED_FIELD
            ]
            shortened = _payload_without(unplanned, payload) if unplanned else None
        return Checked(found, _stricter(action, rule.on_unplanned), shortened)

    def compile(self) -> Any:
        """Returns the validator. Raises ValueError."""
        if self._validator is None:
            import jsonschema_rs  # It takes 20 MB, which programs without plans are spared.

            try:
                self._validator = jsonschema_rs.validator_for(
                    self._schema()[0],
                    offline=True,  # otherwise a reference could read a URL or a file
                    validate_formats=True,
                    formats=FORMATS,
                    pattern_options=jsonschema_rs.RegexOptions(
                        PATTERN_BYTES_MAX, PATTERN_CACHE_BYTES
                    ),
                )
            except jsonschema_rs.ValidationError as error:
                raise ValueError(invalid_schema_text(error)) from None
            except jsonschema_rs.ReferencingError:
                raise ValueError("has an unknown $schema or $ref; use draft 7 or 2020-12") from None
        return self._validator

    def _schema(self) -> tuple[Any, Cost]:
        schema = self._rule.decoded()
        return schema, cost_of(schema)

    def _errors(self, event: Any, payload: bytes) -> list[_Error] | None:
        """Returns an event's errors, or None if that may take too long."""
        validator = self.compile()
        if not self.is_within(payload, VALIDATING_STEPS_MAX):
            return None
        try:
            if validator.is_valid(event):
                return self._unlisted_fields(event)
            return self._listed_errors(event, payload)
        except ValueError:  # the event is nested too deeply, or an outline's pattern is invalid
            return None

    def _listed_errors(self, event: Any, payload: bytes) -> list[_Error] | None:
        """Returns all errors of an invalid event, or None if listing them may take too long."""
        if not _is_within(self._schema_cost, payload, LISTING_STEPS_MAX):
            return None
        errors = _convert_errors(list(self.compile().iter_errors(event)), self._parts)
        unlisted = self._unlisted_fields(event)
        return None if unlisted is None else errors + unlisted

    def _unlisted_fields(self, event: Any) -> list[_Error] | None:
        """Returns an error for each field that `omit` removes because the schema does not list it,
        even if the schema allows it. Returns None if there are too many."""
        locations = self._unplanned_in(event)
        if len(locations) > LISTING_STEPS_MAX:
            return None
        return [(location, UNPLANNED_FIELD, "", "") for location in locations]

    def _unplanned_in(self, event: Any) -> list[Location]:
        is_identify = type(event) is dict and event.get("type") == "identify"
        outline = self._identify_outline if is_identify else self._outline
        return [] if outline is None else unplanned_in(event, outline)


def invalid_schema_text(error: Any) -> str:
    """Returns the message for an error that the validator has found in a schema."""
    place = _field_at(error.instance_path) or "its top"
    message = cut(printable(error.message), FIELD_BYTES_MAX)
    return f"is not a valid JSON Schema at {place}: {message}"


def _is_within(cost: Cost, payload: bytes, steps: int) -> bool:
    size = len(payload)
    if cost.comparisons and (long_integers := len(_LONG_INTEGER.findall(payload))):
        steps -= _COMPARISON_STEPS * cost.comparisons * long_integers**2
    # The first bound assumes a value in every two bytes, which usually saves counting the values.
    return (
        cost.steps(size, size // 2) <= steps
        or cost.steps(size, exact_json.values_max(payload)) <= steps
    )


def _stricter(action: str, on_unplanned: str) -> str:
    """Returns the stricter of two actions. ACTIONS is ordered from the mildest to the strictest."""
    return action if on_unplanned == ALLOW else max(action, on_unplanned, key=ACTIONS.index)


def _is_listed(violation: Violation, listed: list[Violation]) -> bool:
    """Returns whether a list already has a violation of the same field and keyword. It ignores
    types, so that an event counts once even if an array has items of several wrong types."""
    field, rule = violation.field, violation.rule
    return any(item.field == field and item.rule == rule for item in listed)


def _convert_errors(errors: list[Any], parts: SchemaParts | None) -> list[_Error]:
    """Converts the validator's errors to ours.

    If a value violates one part of a schema, JSON Schema counts all fields of that part as
    unevaluated. They are still planned, so one wrong field must not cost an event the others.
    """
    if parts is None:
        return [item for error in errors for item in _convert_error(error, parts)]

    errors_within: dict[tuple[str | int, ...], int] = {}
    for error in errors:
        path = error.instance_path
        for length in range(len(path) + 1):
            above = tuple(path[:length])
            errors_within[above] = errors_within.get(above, 0) + 1
    found: list[_Error] = []
    for error in errors:
        path = error.instance_path
        if error.kind.name == _UNEVALUATED and errors_within[tuple(path)] > 1:
            keys = parts.unlisted(error.schema_path[:-1], error.kind.unexpected)
            found += [([*path, key], UNPLANNED_FIELD, "", "") for key in keys]
        else:
            found += _convert_error(error, parts)
    # All errors can be filtered out above: two subschemas that forbid unevaluated fields may each
    # refuse a field that only an alternative of `anyOf` or `oneOf` lists. The event is still
    # invalid, so the errors are then reported unfiltered.
    return found or _convert_errors(errors, None)


def _convert_error(error: Any, parts: SchemaParts | None) -> list[_Error]:
    kind, location = error.kind, error.instance_path
    keyword: str = kind.name
    if keyword in ("additionalProperties", _UNEVALUATED):
        return [([*location, key], UNPLANNED_FIELD, "", "") for key in kind.unexpected]
    if keyword in ("anyOf", "oneOf"):
        choices = kind.context
        expected = [_expected_types(errors, location) for errors in choices]
        # If only one choice has the value's type, its errors say more.
        if expected.count("") == 1:
            return _convert_errors(choices[expected.index("")], parts)
        if expected and all(expected):
            return [(location, keyword, either(*expected), type_of(error.instance))]
    if keyword == "type":
        return [(location, keyword, either(*kind.types), type_of(error.instance))]
    if keyword == "required":
        return [([*location, kind.property], keyword, "", "")]
    if keyword == "falseSchema":
        is_field = bool(location) and isinstance(location[-1], str)
        return [(location, UNPLANNED_FIELD if is_field else "not", "", "")]
    return [(location, keyword, "", "")]


def _expected_types(errors: list[Any], location: Location) -> str:
    """Returns the types that an alternative of `anyOf` or `oneOf` wants, given its errors. Returns
    "" if the value has one of those types."""
    for error in errors:
        if error.kind.name == "type" and error.instance_path == location:
            return either(*error.kind.types)
    return ""


def _field_at(location: Location) -> str:
    keys = [key[:FIELD_BYTES_MAX] for key in location if isinstance(key, str)]
    path = path_text(keys)
    if len(path) <= FIELD_BYTES_MAX and path.isascii() and path.isprintable():
        return path
    return cut(printable(path), FIELD_BYTES_MAX)


def _payload_without(locations: list[Location], payload: bytes) -> bytes:
    event = exact_json.decode(payload)
    for location in locations:
        if len(location) == 1 and location[0] in CALL_FIELDS:
            continue  # without it, a call could not be recognized or deduplicated
        with suppress(KeyError):  # it was inside a field that is omitted, too
            # This walks down to the field's parent, and deletes the field there.
            del reduce(getitem, location[:-1], event)[location[-1]]
    return exact_json.encode(event)
