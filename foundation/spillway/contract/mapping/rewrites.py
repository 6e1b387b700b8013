"""Rewrites the syntax tree of a CEL expression, so that it suits JSON and cannot crash the engine.
Pure.

Certain calls are replaced by templates, which are themselves written in CEL.

JSON has one kind of number, and null often stands for a missing field. Without this, an expression
would work for most events and fail for a few: `price * quantity` when only the price has a
fraction, or `event.?context.?ip` when the context is null, or `[]` as PHP writes an empty object.
The engine's own operators cannot be replaced, so their calls are.

The engine crashes when it hands Python a list or map with something that Python has no type for: an
optional value, or a string that is not UTF-8. So these become errors before they get into one.
"""

from __future__ import annotations

from functools import cache
from typing import Final

from spillway.contract.mapping.json_values import MASK
from spillway.contract.mapping.language import ROUNDING, environment
from spillway.contract.mapping.syntax import Node, children, members, tree_of, walk

# CEL cannot raise an error directly. So where an optional value must not stand, a template looks up
# this key in an empty map, and `Expression` recognizes the resulting error.
NOT_PLAIN: Final = "@optional"

# Parts of the templates: whether X and Y are a double and an integer, and the optional field B of
# X.
_MIXED = (
    "type(X) == double && type(Y) in [int, uint] || type(Y) == double && type(X) in [int, uint]"
)
_FIELD = (
    "type(X) == type({}) ? cel.bind(Y, X[?B], Y == optional.of(null) ? optional.none() : Y) : "
    "optional.none()"
)
_OF_OPTIONAL, _OF_EITHER = "@of_optional", "@of_either"  # stand for `.?`, by what it is applied to
_ENDS_EARLY = "@ends_early"  # stands for the loop of `exists` or `all`
_PLAIN = "cel.bind(Z, A, type(Z) == type(optional.none()) ? Z.orValue(null) : Z)"
# Function -> what stands for a call of it. A, B, C are the receiver and the arguments; X, Y, Z are
# the template's own.
_TEMPLATES = {
    "_?._": f"cel.bind(X, A, {_FIELD})",
    _OF_OPTIONAL: f"cel.bind(X, A.orValue(null), {_FIELD})",
    _OF_EITHER: (
        "cel.bind(Z, A, cel.bind(X, type(Z) == type(optional.none()) ? Z.orValue(null) : Z, "
        f"{_FIELD}))"
    ),
    **{
        f"_{sign}_": (
            f"cel.bind(X, A, cel.bind(Y, B, type(X) != type(Y) && ({_MIXED}) ? double(X) {sign} "
            f"double(Y) : X {sign} Y))"
        )
        for sign in "+-*/"
    },
    **{name: f"math.{name}(double(B))" for name in ROUNDING},
    # A double is written with its digits, and not as 1.234567e+06.
    "string": "cel.bind(X, A, type(X) == double ? json.encode(X) : string(X))",
    "bytes": (
        f"cel.bind(X, A, type(X) == string && X.contains('{MASK}') && _masked() ? "
        f"bytes(X.replace('{MASK}', '\\000')) : bytes(X))"
    ),
    # The engine refuses the end of the string as the second argument.
    "substring": (
        "cel.bind(X, A, cel.bind(Y, B, cel.bind(Z, C, Z == size(X) ? X.substring(Y) : "
        "X.substring(Y, Z))))"
    ),
    "textOf": (
        f"cel.bind(X, {_PLAIN}, type(X) == string ? optional.ofNonZeroValue(X) : type(X) in [int, "
        "uint, double] ? optional.of(json.encode(X)) : optional.none())"
    ),
    "mapOf": f"cel.bind(X, {_PLAIN}, type(X) == type({{}}) ? X : {{}})",
    "format": "string(bytes(A.format(B)))",  # it copies bytes unchecked
    # After such a loop, the engine leaves an item in the slot of the loop's variable, and the next
    # `cel.bind` there would take it for its own value. This one uses no value, and clears the slot.
    _ENDS_EARLY: "A == cel.bind(X, true, true)",
    NOT_PLAIN: f"cel.bind(X, A, type(X) == type(optional.none()) ? {{}}['{NOT_PLAIN}'] : X)",
}
_ARGUMENTS = {"A": 0, "B": 1, "C": 2}
_OWN = {"X": "@x", "Y": "@y", "Z": "@z"}  # no expression can have these names
# The functions that return an optional value.
_OPTIONAL = frozenset(
    ("_?._", "_[?_]", "of", "ofNonZeroValue", "none", "or", "first", "last", "textOf")
)


def rewrite(root: Node, *, clear_after_loops: bool) -> None:
    """Applies the templates to a tree, in place. Its ids then no longer map to positions in the
    text. `clear_after_loops` applies the workaround _ENDS_EARLY, which makes the tree deeper at
    each `exists` and `all`."""
    nodes = list(walk(root))
    bound_names = {
        node.loop.accumulator
        for node in nodes
        if node.loop.range.HasField("list") and not node.loop.range.list.elements
    }
    maybe_optional = {
        member.id
        for node in nodes
        for member in _plain_parts(node)
        if _may_be_optional(member, bound_names)
    }
    chained = {
        node.id: _OF_OPTIONAL if node.call.args[0].call.function == "_?._" else _OF_EITHER
        for node in nodes
        if node.call.function == "_?._" and _may_be_optional(node.call.args[0], bound_names)
    }
    for node in reversed(nodes):  # each after those below it
        needs_guard = node.id in maybe_optional
        function = chained.get(node.id, node.call.function)
        if function in _TEMPLATES and not (function == "_+_" and _is_string_or_list(node)):
            _replace(node, function, children(node))
        if clear_after_loops and node.loop.condition.call.function == "@not_strictly_false":
            _replace(node, _ENDS_EARLY, [node])
        if needs_guard:
            _replace(node, NOT_PLAIN, [node])
    # Ids must be unique again, because the engine finds functions such as `json.encode` by them.
    for number, node in enumerate(walk(root), 1):
        node.id = number


def rewrite_basic(root: Node) -> None:
    """Replaces, in place, the calls of a basic filter whose time its cost does not cover."""
    for call in reversed([node.call for node in walk(root)]):  # each after those below it
        if call.function == "contains":  # The engine's own takes the product of both lengths.
            call.function = "_contains"
            call.args.insert(0, call.target)
            call.ClearField("target")
        elif call.function.startswith("get") and call.args:  # It would read a time zone's file.
            call.function += "InZone"  # There is no such function, so the call fails.


def _plain_parts(node: Node) -> list[Node]:
    """Returns the parts of a node that must not be optional."""
    return list(node.call.args) if _name(node) in ("of", "ofNonZeroValue") else members(node)


def _may_be_optional(node: Node, bound_names: set[str]) -> bool:
    """Returns whether a node may give an optional value. `bound_names` are the variables of
    `cel.bind`. No other variable can be optional, nor anything inside a list, a map or an
    optional."""
    function = _name(node)
    if node.HasField("loop"):
        return _may_be_optional(node.loop.result, bound_names)
    if node.HasField("select") or function in ("_[_]", "dyn"):
        return _may_be_optional(children(node)[0], bound_names)
    if function in ("_?_:_", "orValue"):
        return any(_may_be_optional(child, bound_names) for child in children(node)[1:])
    return function in _OPTIONAL or node.ident.name in bound_names


def _name(node: Node) -> str:
    """Returns the name of the function that a node calls. Only macros put `optional` into the name,
    instead of before it."""
    return str(node.call.function).removeprefix("optional.")


def _is_string_or_list(node: Node) -> bool:
    """Returns whether a term is known to be a string or a list. That includes the step of `map` and
    `filter`, which must stay as it is."""
    return bool(
        node.HasField("list")
        or node.constant.HasField("text")
        or (node.call.function == "_+_" and any(map(_is_string_or_list, node.call.args)))
    )


def _replace(node: Node, function: str, arguments: list[Node]) -> None:
    """Overwrites a node with the template for a function, filled in with the arguments."""
    template, places = _template(function)
    if len(arguments) != 1 + max(argument for _, argument in places):
        return  # another function of that name
    rewritten = type(node)()
    rewritten.CopyFrom(template)
    for path, argument in places:
        place = rewritten
        for step in path:
            place = children(place)[step]
        place.CopyFrom(arguments[argument])
    node.CopyFrom(rewritten)


@cache
def _template(function: str) -> tuple[Node, list[tuple[tuple[int, ...], int]]]:
    """Returns a template's tree, and for each of its arguments the way to it and its number."""
    root = tree_of(
        environment(()).compile(_TEMPLATES[function], disable_check=True).serialize()
    ).expr
    places = []
    waiting: list[tuple[Node, tuple[int, ...]]] = [(root, ())]
    while waiting:
        node, path = waiting.pop()
        if node.ident.name in _ARGUMENTS:
            places.append((path, _ARGUMENTS[node.ident.name]))
        elif node.ident.name in _OWN:
            node.ident.name = _OWN[node.ident.name]
        elif node.loop.accumulator in _OWN:
            node.loop.accumulator = _OWN[node.loop.accumulator]
        waiting += [(child, (*path, step)) for step, child in enumerate(children(node))]
    return root, places
