"""Compiles one CEL expression of a mapping, evaluates it, and words its errors so that they quote
no data of the event. Pure.

The CEL engine defines all results and errors. Most expressions are also compiled to a Python
function, which gives the same results for usual values, such as plain JSON, in a fraction of the
time. If that function raises anything, the engine evaluates the expression again.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import cache
from typing import Any, Final

from cel_expr_python import cel
from google.protobuf.message import DecodeError
from spillway.contract.mapping.errors import MappingError, MissingVariable
from spillway.contract.mapping.fields import OF_BATCH, OF_EVENT, OF_MESSAGE, OF_RESPONSE
from spillway.contract.mapping.functions import BODIES
from spillway.contract.mapping.json_values import JSON
from spillway.contract.mapping.language import ITERATIONS_MAX, environment
from spillway.contract.mapping.operations import is_usual
from spillway.contract.mapping.python_function import Function, function_of
from spillway.contract.mapping.reads import only, reads_of, selection, selects
from spillway.contract.mapping.rewrites import NOT_PLAIN, rewrite, rewrite_basic
from spillway.contract.mapping.syntax import place, serialized, tree_of, walk

VARIABLES: Final[tuple[str, ...]] = tuple(
    dict.fromkeys((*OF_EVENT, *OF_RESPONSE, *OF_MESSAGE, *OF_BATCH["failed_item"]))
)
_AS_GIVEN: Final = ("event", "body", "payload", "now", "item")  # ready for the engine
# These variables need no `is_usual` check: they are times, or `json_values` has decoded them. The
# exception is JSON with a NUL, for which `evaluate` tests `JSON.masked`.
_USUAL: Final = ("event", "body", "payload", "now")
_MISSING = re.compile(r'(?s)Key not found in map : "(.*)"')
# This error names only a function and types, and no data, so it may be shown.
_NO_OVERLOAD = re.compile(r"No matching overloads found : ([\w.,()\[\]<>=!&|?*/%+@: -]{1,120})\Z")
_NO_VARIABLE = re.compile(r'(?:[A-Z_]+: )?No value with name "(\w+)"')
# Matches the harmless beginning of any other error. Data follows a colon or a quote.
_WORDS = re.compile(
    r"(?:[A-Z_]+: )?(?:<string>\.\w+\([<>\w, ]*\): )?((?:(?:lists|math)\.\w+: "
    r")?(?:UTF-8|[A-Za-z<>().,;_ -])*)"
)
WRONG_TYPES: Final = "these types are incompatible"
_INVALID: Final = "is not valid, or nests too deep"
_PLACES_MAX: Final = 256  # fields whose places are remembered


@cache
def _engine() -> cel.Env:
    return environment(VARIABLES, BODIES)


class Expression:
    """The expression in one field of a mapping, ready to be evaluated."""

    def __init__(
        self, field: str, text: str, *, engine_only: bool = False, basic: bool = False
    ) -> None:
        """Compiles the text. Raises MappingError. It checks no types, which a node did when it
        stored the mapping.

        Pass `engine_only` unless `cost` bounds each evaluation: the Python function also computes
        the values of `cel.bind` that are not used.

        `basic` is for a filter that `filter_syntax` has bounded, and that cannot nest too deep. The
        engine's program is then made only when the Python function first gives up, which saves most
        of the time and memory.
        """
        self.field = field
        self.text = text
        self._basic = basic
        self._places: dict[str, str] | None = None
        try:
            self._parsed = _engine().compile(text, disable_check=True).serialize()
            tree = self.tree()
            self.reads = reads_of(tree.expr, VARIABLES)
            # An expression that passes on the whole `message` does not get its field "replay"
            # unless it names that field, since receivers may refuse a field that they do not know.
            self._hides_replay = self.reads.get("message", {}) is None and not selects(
                tree.expr, "message", "replay"
            )
        except RuntimeError, DecodeError, RecursionError, TypeError:  # the last: not Unicode
            raise MappingError(_INVALID) from None
        self._program: Any = None if basic else self._new_program()
        self._to_convert = [name for name in self.reads if name not in _AS_GIVEN]
        self._to_check = [name for name in self.reads if name not in _USUAL]
        self._function: Function | None = (
            None if engine_only else function_of(self.tree().expr, VARIABLES)
        )

    def _new_program(self) -> Any:
        # A valid expression may have no room for the nesting that the first form adds.
        for clear_after_loops in (True, False):
            with suppress(RuntimeError, DecodeError, RecursionError):
                tree = self.tree()
                if self._basic:
                    rewrite_basic(tree.expr)
                rewrite(tree.expr, clear_after_loops=clear_after_loops)
                return _engine().deserialize(serialized(tree))
        raise MappingError(_INVALID)

    def tree(self) -> Any:
        """Returns its syntax tree, as it was written."""
        return tree_of(self._parsed)

    def evaluate(self, variables: dict[str, Any]) -> Any:
        """Returns the result, which `JSON` can encode. Raises MappingError. The result may share
        lists and maps with the variables, so it must not be changed."""
        if self._hides_replay and "message" in variables:
            message = variables["message"].copy()
            message.pop("replay", None)
            variables = {**variables, "message": message}
        function = self._function
        if function is not None and not JSON.masked:
            try:
                if self._are_usual(variables):
                    return function(variables)
            except Exception:  # noqa: S110  # the engine finds the result, or names the error
                pass
        return self._evaluate_by_engine(variables)

    def _are_usual(self, variables: dict[str, Any]) -> bool:
        return all(is_usual(variables.get(name), self.reads[name]) for name in self._to_check)

    def _evaluate_by_engine(self, variables: dict[str, Any]) -> Any:
        if self._program is None:
            self._program = self._new_program()
        inputs = only(variables, self.reads)
        for name in self._to_convert:
            if name in inputs:
                inputs[name] = JSON.taken(inputs[name])
        try:
            value = self._program.eval(data=inputs)
            plain = value.plain_value()
        except (RuntimeError, SystemError, ValueError, OverflowError) as error:
            raise MappingError(self._explain(f"{error.__cause__ or error}")) from None
        # The engine returns its errors, as text.
        if isinstance(plain, str) and value.type() == cel.Type.ERROR:
            if (variable := _NO_VARIABLE.match(plain)) and variable[1] in VARIABLES:
                raise MissingVariable(variable[1])
            raise MappingError(self._explain(plain))
        return plain

    def _explain(self, error: str) -> str:
        """Returns an error of the engine without the data that it may quote."""
        missing = _MISSING.search(error)
        if "Unimplemented type" in error or (missing and missing[1] == NOT_PLAIN):
            return "returns an optional value; end it with .orValue(...), or put ? before its key"
        if missing:
            if (where := self._place_of(missing[1])) is None:
                return "a map lacks the key that was looked up; use [?KEY] if it may be missing"
            return (
                f"{where}: there is no field {missing[1]}; use .?{missing[1]} if it may be missing"
            )
        if call := _NO_OVERLOAD.search(error):
            types = call[1].replace("_[?_]", "[?] on neither a map nor a list").replace("_", " ")
            return f"{WRONG_TYPES}: {types.strip()}"
        if "Iteration budget" in error:
            return f"its loops have more than {ITERATIONS_MAX:,} iterations"
        if "Applying SELECT" in error:
            return (
                "a field was selected from null or another value without fields; use .? if the "
                "value may be null"
            )
        words = _WORDS.match(error)
        return (words[1].strip() if words else "") or "the expression failed"

    def _place_of(self, field: str) -> str | None:
        """Returns the line and column where the expression first selects a field without "?", or
        None if it never does."""
        if self._places is None:
            tree, self._places = self.tree(), {}
            for node in walk(tree.expr):
                if (
                    (selected := selection(node))
                    and "?" not in node.call.function
                    and len(self._places) < _PLACES_MAX
                ):
                    self._places.setdefault(selected[1], place(self.text, tree, node))
        return self._places.get(field)
