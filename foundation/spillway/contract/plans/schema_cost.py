"""Bounds the time and memory that a JSON Schema can take, without evaluating it. Pure.

The validator cannot be interrupted, and a few references can make a short schema enormous. So this
module counts a schema with its references expanded, and refuses those that it cannot follow.

A *step* is one check of one value. It takes about 6 µs if it fails, and far less otherwise.
"""

from __future__ import annotations

import math
import re
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

# A unit of size takes about 3 µs to compile, and 600 bytes afterwards.
SIZE_MAX: Final = 10_000
DEPTH_MAX: Final = 32
PATTERN_LENGTH_MAX: Final = 1000
PATTERN_BYTES_MAX: Final = 512 << 10  # when compiled
_PATTERN_STATES_MAX: Final = 10_000  # about as many fit in those bytes
_PATTERN_SIZE: Final = 100  # of even the simplest pattern

# Keywords whose value is a schema or a list of schemas, and those with an object of schemas.
_SINGLE: Final = ("allOf", "anyOf", "oneOf", "not", "if", "then", "else", "prefixItems")
_BY_NAME: Final = ("properties", "patternProperties", "dependentSchemas", "dependencies")
# These apply to each item or field of a value.
_UNEVALUATED: Final = ("unevaluatedItems", "unevaluatedProperties")
_REPEATED: Final = (
    *("items", "additionalItems", "contains", "propertyNames"),
    *("additionalProperties", "patternProperties", *_UNEVALUATED),
)
_REPETITION: Final = re.compile(r"\{\s*(?:\d*\s*,\s*)?(\d+)\s*,?\s*\}")
_FLAGS: Final = re.compile(r"\(\?[a-z-]", re.IGNORECASE)


class Cost(NamedTuple):
    """Says how much work a schema can be."""

    once: int = 0  # steps for an event
    repeated: int = 0  # steps that may be taken for each value in an event
    patterns: int = 0
    states: int = 0  # of all patterns; each may be visited for each byte of a text

    @property
    def size(self) -> int:
        """A measure of the time to compile it, and of its memory."""
        return self.once + self.repeated + self.patterns * _PATTERN_SIZE + self.states // 10

    def steps(self, payload_bytes: int, values: int) -> int:
        """Returns the most steps for an event. An error copies its value, so bytes count, too."""
        each_kilobyte = self.once + self.repeated + self.states
        return self.once + self.repeated * values + each_kilobyte * payload_bytes // 1000


def cost_of(schema: Any) -> Cost:
    """Raises ValueError if a schema is too large, or has a reference that is not allowed."""
    return _Counter(schema).count(schema, 1)


class _Counter:
    def __init__(self, root: Any) -> None:
        self._root = root
        self._visits = 0

    def count(self, schema: Any, depth: int) -> Cost:
        self._visits += 1
        if depth > DEPTH_MAX:
            raise ValueError(
                f"refers to itself, or is nested more than {DEPTH_MAX} levels deep; write out the "
                "levels that events have"
            )
        if isinstance(schema, list):
            parts = [self.count(one, depth + 1) for one in schema]
        elif isinstance(schema, dict):
            self._check_base(schema)
            parts = [self._keyword(name, value, depth + 1) for name, value in schema.items()]
            # To learn what is unevaluated, the validator goes through the other keywords again.
            if any(name in schema for name in _UNEVALUATED):
                parts *= 3
        else:
            return Cost(1)
        total = Cost(*map(sum, zip(Cost(1), *parts, strict=True)))
        if max(total.size, self._visits) > SIZE_MAX:
            raise ValueError(
                f"is too large: with each $ref expanded, it has more than {SIZE_MAX:,} checks, "
                f"where a pattern counts as {_PATTERN_SIZE} or more; simplify it"
            )
        return total

    def _keyword(self, name: str, value: Any, depth: int) -> Cost:
        if name in ("$ref", "$dynamicRef", "$recursiveRef"):
            return self.count(self._target(value if name == "$ref" else None), depth)
        if name == "pattern" and isinstance(value, str):
            return Cost(patterns=1, states=_states_of(value))
        if name == "required" and isinstance(value, list):
            return Cost(len(value))
        if name in ("enum", "const"):
            return Cost(len(repr(value)) // 200)
        if name == "dependentRequired":
            return Cost(repr(value).count(",") + 1)
        if name in ("uniqueItems", "multipleOf"):  # may compare many values, or long numbers
            return Cost(repeated=1)

        if name in _BY_NAME and isinstance(value, dict):
            patterns = [{"pattern": key} for key in value] if name == "patternProperties" else []
            cost = self.count([*value.values(), *patterns], depth - 1)
        elif name in _SINGLE or name in _REPEATED:
            cost = self.count(value, depth)
        else:
            return Cost()
        return (
            cost._replace(once=0, repeated=cost.once + cost.repeated) if name in _REPEATED else cost
        )

    def _target(self, reference: Any) -> Any:
        if not isinstance(reference, str) or reference.partition("/")[0] != "#":
            raise ValueError(
                'can only refer to its own parts, as in "$ref": "#/$defs/product"; copy the other '
                "schema into $defs"
            )
        found = self._root
        for part in unquote(reference).split("/")[1:]:
            key = part.replace("~1", "/").replace("~0", "~")
            try:
                found = found[int(key) if isinstance(found, list) else key]
            except (LookupError, TypeError, ValueError):
                raise ValueError(f"$ref {reference[:100]!r} leads nowhere; define it") from None
            if isinstance(found, dict):
                self._check_base(found)
        return found

    def _check_base(self, schema: dict[str, Any]) -> None:
        """An inner id would change what the references below it mean. Exports from Segment have
        many such ids, but no references."""
        has_id = isinstance(schema.get("$id"), str) or isinstance(schema.get("id"), str)
        if has_id and schema is not self._root and "'$ref'" in repr(schema):
            raise ValueError("has a $ref below an inner $id; remove that id")


def _states_of(pattern: str) -> int:
    """Estimates the size of a pattern's automaton."""
    if len(pattern) > PATTERN_LENGTH_MAX:
        raise ValueError(f"has a pattern of more than {PATTERN_LENGTH_MAX} characters; shorten it")
    unicode_classes = pattern.lower().count("\\p")
    # Compiling one wide class without regard to case takes 20 ms.
    if _FLAGS.search(pattern) and ("[" in pattern or unicode_classes):
        raise ValueError("has a pattern with both flags and classes; write [a-zA-Z] without (?i)")
    counts = [int(count) + 1 for count in _REPETITION.findall(pattern)]
    plain = len(pattern) + 1000 * unicode_classes
    may_nest = unicode_classes or re.search(r"[)}*+?]\s*\{", pattern)
    return min(
        _PATTERN_STATES_MAX, plain * math.prod(counts) if may_nest else plain + 4 * sum(counts)
    )
