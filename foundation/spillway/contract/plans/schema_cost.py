"""Bounds the time and memory that a JSON Schema can take, without evaluating it. Pure.

The validator cannot be interrupted, and a few references can make a short schema enormous. So this
module counts a schema with its references expanded, and refuses those that it cannot follow. While
counting, it also rewrites the schema in place for the validator; see `cost_of`.

A *step* is one check of one value. It takes about 6 µs if it fails, and far less otherwise.
"""

from __future__ import annotations

import re
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from spillway.contract.plans.patterns import TOKEN, has_lookaround, is_word_list, split_lookaheads

# A unit of size takes about 3 µs to compile, and 600 bytes afterwards.
SIZE_MAX: Final = 25_000
DEPTH_MAX: Final = 32
PATTERN_LENGTH_MAX: Final = 20_000  # enough for a thousand permitted values
PATTERN_BYTES_MAX: Final = 512 << 10  # when compiled
PATTERN_CACHE_BYTES: Final = 64 << 10
_PATTERN_STATES_MAX: Final = 10_000  # about as many fit in those bytes
_PATTERN_SIZE: Final = 100  # of even a short pattern, because its cache may fill
_WORD_LIST_SIZE: Final = 20  # of one that only lists words, and so needs no such cache

# Keywords whose value is a schema or a list of schemas, and those with an object of schemas.
_SINGLE: Final = ("allOf", "anyOf", "oneOf", "not", "if", "then", "else", "prefixItems")
_BY_NAME: Final = ("patternProperties", "dependentSchemas", "dependencies")
# These apply to each item or field of a value.
_UNEVALUATED: Final = ("unevaluatedItems", "unevaluatedProperties")
_REPEATED: Final = (
    *("items", "additionalItems", "contains", "propertyNames"),
    *("additionalProperties", "patternProperties", *_UNEVALUATED),
)
_FLAGS: Final = re.compile(r"\(\?(?!m:)[a-z-]", re.IGNORECASE)
# The last draft in which `items` may be a list.
_DRAFT_2019: Final = "https://json-schema.org/draft/2019-09/schema"


class Cost(NamedTuple):
    """Says how much work a schema can be."""

    size: int = 0  # a measure of the time to compile it, and of its memory
    once: int = 0  # steps for an event
    widest: int = 0  # the most of those steps that concern one value
    repeated: int = 0  # further steps that may be taken for each value in an event
    states: int = 0  # of all patterns; each may be visited for each byte of a text
    comparisons: int = 0  # of one value with numbers of the schema, or with all its neighbours

    def steps(self, payload_bytes: int, values: int) -> int:
        """Returns the most steps for an event. An error copies its value, so bytes count, too."""
        each_kilobyte = self.once + self.repeated + self.states
        return self.once + self.repeated * values + each_kilobyte * payload_bytes // 1000

    def plus(self, other: Cost) -> Cost:
        """Returns the cost of doing both."""
        return _sum(self, other)


def cost_of(schema: Any) -> Cost:
    """Returns the cost of a schema. Raises ValueError if it is too large, or has a reference or a
    pattern that is not allowed.

    It changes the schema into the one that the validator must get. That has no ids, which could
    lead references elsewhere than those that were counted. It also rewrites what generators emit
    and the validator would refuse: empty lists of required fields, lookaheads, references by id,
    and tuples of an older draft.
    """
    counter = _Counter(schema)
    cost = counter.count(schema, depth=1)
    if counter.has_references_by_id:
        # The validator also resolves the references of unused definitions.
        counter.size = 0
        for definition in list(schema["$defs"].values()):
            counter.count(definition, depth=1)
    if counter.tuple_keywords == {"items"}:
        schema.setdefault("$schema", _DRAFT_2019)
    return cost


def cost_of_search(branches: int, patterns: list[str]) -> Cost:
    """Returns the cost of `unplanned_in`. It visits a value once, and once more for each branch of
    the outline, and may try each of the patterns on a key.

    It has no size: an outline is small beside its schema, and the action of a plan must not decide
    whether the plan is within the limits.
    """
    states = sum(_cost_of_pattern(pattern).states for pattern in patterns)
    return Cost(repeated=1 + branches + len(patterns), states=states)


def target_of(reference: Any, root: Any) -> Any:
    """Returns the part of a schema that a `$ref` names. Raises ValueError."""
    if not isinstance(reference, str) or reference.partition("/")[0] != "#":
        raise ValueError(
            'can only refer to its own parts, as in "$ref": "#/$defs/product"; copy the other '
            "schema into $defs"
        )
    found = root
    for part in unquote(reference).split("/")[1:]:
        key = part.replace("~1", "/").replace("~0", "~")
        try:
            found = found[int(key) if isinstance(found, list) else key]
        except LookupError, TypeError, ValueError:
            raise ValueError(f"$ref {reference[:100]!r} leads nowhere; define it") from None
        if isinstance(found, dict):
            _tidy(found)
    return found


def _tidy(schema: dict[str, Any]) -> None:
    for name in ("$id", "id"):
        if isinstance(schema.get(name), str):
            del schema[name]
    if schema.get("required") == []:
        del schema["required"]


def _ids_of_definitions(root: Any) -> set[str]:
    """Returns the definitions whose name is also their `$id`, as in a module of TypeBox."""
    definitions = root.get("$defs") if isinstance(root, dict) else None
    if not isinstance(definitions, dict):
        return set()
    return {
        name
        for name, schema in definitions.items()
        # A name like a pointer would be rewritten again on each visit, to lead elsewhere.
        if isinstance(schema, dict) and schema.get("$id") == name and "#" not in name
    }


def _plain(steps: int) -> Cost:
    """Returns the cost of some steps that are taken once, all on the same value."""
    return Cost(size=steps, once=steps, widest=steps)


def _sum(*parts: Cost) -> Cost:
    return Cost(*map(sum, zip(*parts, strict=True)))


class _Counter:
    """Walks through a schema, follows its references, rewrites it, and adds up its cost."""

    def __init__(self, root: Any) -> None:
        self._root = root
        self.size = 0  # so far, which lets counting stop early
        self._ids = _ids_of_definitions(root)
        self.has_references_by_id = False
        self.tuple_keywords: set[str] = set()

    def count(self, schema: Any, depth: int) -> Cost:
        size_before = self.size
        if depth > DEPTH_MAX:
            raise ValueError(
                f"refers to itself, or is nested more than {DEPTH_MAX} levels deep; write out the "
                "levels that events have, and put {} where any value is allowed"
            )
        if isinstance(schema, list):
            parts = [self.count(item, depth + 1) for item in schema]
        elif isinstance(schema, dict):
            self._rewrite(schema)
            parts = [self._keyword(name, value, depth + 1) for name, value in list(schema.items())]
            # To learn what is unevaluated, the validator goes through the other keywords again.
            if any(name in schema for name in _UNEVALUATED):
                parts *= 3
        else:
            self.size += 1
            return _plain(1)
        total = _sum(_plain(1), *parts)
        self.size = size_before + total.size
        if self.size > SIZE_MAX:
            raise ValueError(
                f"is too large: with each $ref expanded, it has more than {SIZE_MAX:,} checks, "
                f"where a pattern counts as {_WORD_LIST_SIZE} or more; simplify it"
            )
        return total

    def _rewrite(self, schema: dict[str, Any]) -> None:
        _tidy(schema)
        self.tuple_keywords.update(
            name for name in ("items", "prefixItems") if isinstance(schema.get(name), list)
        )
        if isinstance(reference := schema.get("$ref"), str) and reference in self._ids:
            schema["$ref"] = f"#/$defs/{reference}"
            self.has_references_by_id = True

        pattern, others = schema.get("pattern"), schema.get("allOf", [])
        if isinstance(pattern, str) and len(pattern) <= PATTERN_LENGTH_MAX:
            rest, lookaheads = split_lookaheads(pattern)
            if lookaheads and isinstance(others, list):
                schema.update(pattern=rest, allOf=[*others, *lookaheads])

    def _keyword(self, name: str, value: Any, depth: int) -> Cost:
        """Returns the cost of one keyword with its value. A long value counts as several steps."""
        if name in ("$ref", "$dynamicRef", "$recursiveRef"):
            return self.count(target_of(value if name == "$ref" else None, self._root), depth)
        if name == "pattern" and isinstance(value, str):
            return _cost_of_pattern(value)
        if name in ("required", "dependentRequired"):
            text = repr(value)
            names = text.count(",") + 1
            return _plain(names + len(text) // 100)
        if name in ("enum", "const"):
            members = value if isinstance(value, list) else [value]
            others = [item for item in members if not isinstance(item, str | bool | None)]
            numbers = repr(others).count(",") + bool(others)
            return _plain(len(repr(value)) // 200 + numbers // 4)._replace(comparisons=numbers)
        if name in ("uniqueItems", "multipleOf"):
            return Cost(size=1, repeated=1, comparisons=1)

        if name == "properties" and isinstance(value, dict):
            parts = [self.count(item, depth) for item in value.values()]
            return _sum(*parts)._replace(widest=max((item.widest for item in parts), default=0))
        if name in _BY_NAME and isinstance(value, dict):
            patterns = [{"pattern": key} for key in value] if name == "patternProperties" else []
            cost = self.count([*value.values(), *patterns], depth - 1)
        elif name in _SINGLE or name in _REPEATED:
            cost = self.count(value, depth)
        else:
            return Cost()
        if name == "not":  # its error has a copy of the schema
            return _sum(cost, _plain(len(repr(value)) // 20))
        if name in _REPEATED:
            return cost._replace(once=0, widest=0, repeated=cost.widest + cost.repeated)
        return cost


def _cost_of_pattern(pattern: str) -> Cost:
    """Estimates the states of a pattern's automaton: one for each token, multiplied by counted
    repetitions. Raises ValueError for a pattern that is not allowed."""
    if len(pattern) > PATTERN_LENGTH_MAX:
        raise ValueError(f"has a pattern of more than {PATTERN_LENGTH_MAX} characters; shorten it")
    if has_lookaround(pattern):
        raise ValueError(
            f"has a lookaround in the pattern {pattern[:100]!r}; only lookaheads right after the "
            'first ^ are supported, so remove it, or use "format" instead of the pattern'
        )
    unicode_classes = pattern.lower().count("\\p")
    # Compiling one wide class without regard to case takes 20 ms.
    if _FLAGS.search(pattern) and ("[" in pattern or unicode_classes):
        raise ValueError("has a pattern with both flags and classes; write [a-zA-Z] without (?i)")

    # For each open group, the states of its parts so far.
    groups: list[list[int]] = [[1]]
    for token in TOKEN.finditer(pattern):
        if token[1]:  # the highest count of a repetition, such as the 5 of {2,5}
            groups[-1][-1] *= max(1, int(token[1]))
        elif token[0] == "(":
            groups.append([1])
        elif token[0] == ")" and len(groups) > 1:
            inner = sum(groups.pop())
            groups[-1].append(inner)
        elif token[0] not in "*+?":
            groups[-1].append(1)
    states = min(_PATTERN_STATES_MAX, sum(map(sum, groups)))
    # A class such as \p{L} has about a thousand states, but only one of them is active.
    stored = min(_PATTERN_STATES_MAX, states * (1000 if unicode_classes else 4))
    least = _WORD_LIST_SIZE if is_word_list(pattern) else _PATTERN_SIZE
    return Cost(size=least + stored // 10, states=states)
