"""Bounds the time that an expression can take for any input of a given size. Pure.

An evaluation cannot be interrupted, so only one that is certain to be short may run on the event loop. The bound may be far too high:
that only sends an evaluation to a worker. Sizes are in units of one JSON value or UNIT_BYTES of text. Times are in about microseconds.
"""
from __future__ import annotations

import math
from typing import Final

from spillway.contract.limits import NAME_BYTES_MAX
from spillway.contract.mapping.language import FUNCTIONS
from spillway.contract.mapping.syntax import Node, children

UNIT_BYTES: Final = 32
NODE_TIME: Final = 0.3
COPY_TIME: Final = 1.0  # of a unit, into the engine or out of it
SCAN_TIME: Final = 0.2  # of a unit that is compared, searched or converted
LOOPS_MAX: Final = 2  # within each other

# Functions by how their result and time depend on their arguments. All others have no bound.
_CHOOSING = frozenset(("_?._", "_[_]", "_[?_]", "or", "orValue", "value", "of", "ofNonZeroValue", "none", "dyn", "first", "last"))
_TESTING = frozenset(("_&&_", "_||_", "!_", "@not_strictly_false", "-_", "_-_", "_*_", "_/_", "_%_", "type", "hasValue"))
_SCANNING = frozenset(("_==_", "_!=_", "_<_", "_<=_", "_>_", "_>=_", "@in", "size", "int", "uint", "double", "bool", "timestamp",
                       "duration", "startsWith", "endsWith", "math.@max", "math.@min", "round", "floor", "ceil", "abs", "trunc"))
_SEARCHING = frozenset(("contains", "indexOf", "lastIndexOf"))
_GROWTH = {"_+_": 1, "string": 1, "bytes": 1, "lowerAscii": 1, "upperAscii": 1, "trim": 1, "substring": 1, "charAt": 1, "slice": 1,
           "split": UNIT_BYTES, "format": 200}  # the most that the result can be, in times the arguments
_NAMES = dict.fromkeys(("tenant", "destination"), 1 + NAME_BYTES_MAX / UNIT_BYTES)
_OURS_GROWTH = {"json.encode": 6, "json.decode": UNIT_BYTES, "escape": 3, "base64.encode": 2, "base64.decode": 1}

Sizes = dict[str, float]


def time_of(root: Node, variables: tuple[str, ...], size: float) -> float:
    """Returns the most time that an expression takes, with writing its result, if no variable is larger than `size`."""
    result, time = _bound(root, dict.fromkeys(variables, size) | _NAMES, 0)
    total = time + COPY_TIME * result
    return math.inf if math.isnan(total) else total


def _bound(node: Node, sizes: Sizes, loops: int) -> tuple[float, float]:
    """Returns the most that a node's value can be, and its time."""
    kind = node.WhichOneof("kind")
    if kind == "constant":
        return 1 + node.constant.ByteSize() / UNIT_BYTES, NODE_TIME
    if kind == "ident":
        return sizes.get(node.ident.name, 1.0), NODE_TIME
    if kind == "loop":
        return _loop(node.loop, sizes, loops)
    if node.map.message:
        return math.inf, math.inf
    below = [_bound(child, sizes, loops) for child in children(node)]
    parts, time = [one[0] for one in below], NODE_TIME + sum(one[1] for one in below)
    if kind != "call":
        return sum(parts) + (kind != "select"), time
    size, own = _call(node.call, parts)
    return size, time + own


def _call(call: Node, parts: list[float]) -> tuple[float, float]:
    name, whole = call.function.removeprefix("optional."), sum(parts)
    if (qualified := f"{call.target.ident.name}.{name}") in _OURS_GROWTH:
        name = qualified
    if name == "_?_:_":
        return max(parts[1:]), 0.0
    if name in _CHOOSING:
        return max(parts, default=1.0), 4 * NODE_TIME
    if name in _TESTING:
        return 1.0, 4 * NODE_TIME
    if name in _SCANNING:
        return 1.0, SCAN_TIME * whole
    if name in _SEARCHING:
        return 1.0, SCAN_TIME * math.prod(parts)
    if name in _GROWTH:
        return _GROWTH[name] * whole, SCAN_TIME * _GROWTH[name] * whole
    if name in FUNCTIONS or name in _OURS_GROWTH:
        size = 3.0 if name in ("sha256", "md5", "millis") else _OURS_GROWTH.get(name, 1) * whole
        return size, 10 + 2 * COPY_TIME * (size if name == "json.decode" else whole)

    written = call.args[-1].constant if call.args else None
    if name in ("replace", "join") and (written is None or written.HasField("text")):
        size = whole * (1 + (0 if written is None else len(written.text.encode())))
        return size, SCAN_TIME * size * parts[min(1, len(parts) - 1)]
    # Counted repetitions and classes of Unicode make short patterns large.
    if name == "matches" and written is not None and written.text and not any(one in written.text for one in ("{", "\\p", "\\P")):
        return 1.0, 50 + SCAN_TIME * parts[0] * len(written.text)
    return math.inf, math.inf


def _loop(loop: Node, sizes: Sizes, loops: int) -> tuple[float, float]:
    items, range_time = _bound(loop.range, sizes, loops)
    size, time = _bound(loop.initial, sizes, loops)
    if not loop.range.HasField("list") or loop.range.list.elements:  # otherwise it is `cel.bind`
        if loops == LOOPS_MAX:
            return math.inf, math.inf
        # The items are together no larger than their list. So no shape takes more than very many small ones and one large one do.
        for times, each in ((items, 1.0), (1.0, items)):
            step, step_time = _bound(loop.step, sizes | {loop.variable: each, loop.accumulator: 0.0}, loops + 1)
            size, time = size + times * step, time + times * (step_time + NODE_TIME)
    result, result_time = _bound(loop.result, sizes | {loop.accumulator: size}, loops)
    return result, range_time + time + result_time
