"""Validates the CEL expressions that always run directly on an event loop: the filters of routes
and subscriptions, and the expressions that read the response to a batch. Pure.

No child process can take them over, so a node accepts only those whose cost is bounded for the
largest input.
"""

from __future__ import annotations

import math
from typing import Final

from spillway.contract.limits import FAILED_ITEMS_MAX, NAME_BYTES_MAX, RESPONSE_VALUES_MAX
from spillway.contract.mapping.amounts import Cost
from spillway.contract.mapping.checks import fault_in
from spillway.contract.mapping.cost import UNIT_BYTES, time_of
from spillway.contract.mapping.errors import MappingError
from spillway.contract.mapping.expression import WRONG_TYPES, Expression
from spillway.contract.mapping.fields import OF_BATCH, OF_MESSAGE
from spillway.contract.mapping.json_values import JSON, PATIENCE
from spillway.contract.mapping.syntax import place, walk

COMPUTED_KEYS_MAX: Final = 2  # fewer than in a mapping, which is checked in a thread
# The limit in microseconds for a response a hundred times the usual size. The time is charged to
# the receiver that sent it.
RESPONSE_TIME_MAX: Final = 2_000_000.0
_UNBOUNDED: Final = (
    "may take too long; avoid sorting, distinct, ranges, time zones, loops within loops, and "
    "regular expressions that are computed or repeat a group a number of times"
)


def checked_filter(text: str) -> Expression:
    """Checks and compiles the filter of a route or subscription. Raises MappingError."""
    return _checked("filter", text, OF_MESSAGE, ("bool",))


def bound_of_filter(
    expression: Expression, headers_max: int, bytes_max: int
) -> tuple[set[str] | None, int]:
    """Returns the names of the headers that a filter reads, or None for all, and its microseconds
    for the worst message. `headers_max` and `bytes_max` limit the headers that it will get. Raises
    MappingError if there is no bound."""
    read = expression.reads.get("headers", {})
    count = headers_max if read is None else len(read)
    name_size = 1 + NAME_BYTES_MAX / UNIT_BYTES
    bound = time_of(expression.tree().expr, known={"key": name_size, "id": name_size})
    time = Cost(bound).time({"headers": count + bytes_max / UNIT_BYTES})
    if not math.isfinite(time):
        raise MappingError(_UNBOUNDED)
    return None if read is None else set(read), round(40 + count + time)


def try_filter(expression: Expression) -> None:
    """Checks the patterns and types of a filter that was compiled without that. Raises
    MappingError. The type checker is stricter than the engine, so it is asked only if a trial with
    an empty message shows a wrong type."""
    _check_patterns(expression)
    JSON.begin(PATIENCE)
    try:
        if type(expression.evaluate({"headers": {}, "tenant": "", "key": "", "id": ""})) is bool:
            return
    except MappingError as error:
        if not str(error).startswith(WRONG_TYPES):
            return
    if fault := fault_in(expression.text, OF_MESSAGE, ("bool",), COMPUTED_KEYS_MAX):
        raise MappingError(fault)


def check_of_batch(field: str, text: str) -> None:
    """Checks the expression in a batch's `failed`, which lists the refused items of a response, or
    in `failed_item`, which reads one of them. Raises MappingError."""
    result_types = ("list",) if field == "failed" else ()
    root = _checked(field, text, OF_BATCH[field], result_types).tree().expr
    # Both of these are upper bounds, so the lower one counts. The first knows that fields share
    # their map's size, and the second that loops end after ITERATIONS_MAX. The key () of an amount
    # is its constant.
    sizes = dict.fromkeys(("body", "item"), RESPONSE_VALUES_MAX)
    time = min(Cost(time_of(root)).time(sizes), time_of(root, sizes)[()])
    if field == "failed_item":
        time += FAILED_ITEMS_MAX * time_of(root, {"item": 1})[()]
    if not time <= RESPONSE_TIME_MAX:  # this form also refuses NaN
        raise MappingError(_UNBOUNDED)


def _checked(
    field: str, text: str, variables: tuple[str, ...], result_types: tuple[str, ...]
) -> Expression:
    if fault := fault_in(text, variables, result_types, COMPUTED_KEYS_MAX):
        raise MappingError(fault)
    expression = Expression(field, text)
    # This comes first, because trying a large regular expression takes long.
    if not math.isfinite(time_of(expression.tree().expr).get((), 0.0)):
        raise MappingError(_UNBOUNDED)
    _check_patterns(expression)
    return expression


def _check_patterns(expression: Expression) -> None:
    text, tree = expression.text, expression.tree()
    for node in walk(tree.expr):
        if node.call.function == "matches":  # an invalid one would fail every time
            try:
                _MATCHES.evaluate({"text": node.call.args[-1].constant.text})
            except MappingError:
                raise MappingError(
                    f"{place(text, tree, node)}: this is not a valid regular expression"
                ) from None


_MATCHES: Final = Expression("matches", '"".matches(text)')
