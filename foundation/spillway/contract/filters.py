"""Compiles and evaluates filters, which decide whether a route's target gets a message. Pure.

A filter is an expression in CEL, the Common Expression Language, over `headers`, `tenant`, `key`
and `id`. It runs on the broker's only thread, for every message of its route, and reads what
tenants wrote. So its cost is bounded when it is compiled.

There are two engines, because the newer one would change some results of older filters:

- The basic subset of CEL, which filters had up to 0.5, is checked by `filter_syntax`. It refuses an
  expression that nests too deep, iterates too often, or has a regular expression that is large or
  not a literal. Regular expressions take linear time, but are compiled for every message.
- Any other text is in the language of mappings, and `contract.mapping.inline` bounds it.

A filter gets only the headers that it names. One that reads all headers fails on a message with
very many.

A tenant's stored filter may begin with the names of the events that it takes
(`event_names.filter_of`). Those are not CEL: a name comes from the payload, which expressions do
not see. Names are looked up in a set, and patterns are tried one by one.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from spillway.contract.event_names import (
    WILDCARD,
    choice_in,
    is_chosen,
    name_in_headers,
    name_of,
    patterns_in,
)
from spillway.contract.filter_syntax import HEADERS_MAX, BasicChecker, Tokens
from spillway.contract.filter_syntax import FilterError as FilterError
from spillway.contract.mapping.basic_engine import compile_expression
from spillway.contract.mapping.errors import MappingError
from spillway.primitives.bounded_map import BoundedMap
from spillway.v1.counts_pb2 import (
    DROP_REASON_FILTER,
    DROP_REASON_NOT_CHOSEN,
    DROP_REASON_UNSPECIFIED,
    DropReason,
)

# Stands in place of a drop reason when a message is not dropped.
PASSES = DROP_REASON_UNSPECIFIED

# A feature level says what all programs of a cluster support. These are the levels of the basic
# subset of CEL, and of the whole language.
BASIC_LEVEL, WHOLE_LEVEL = 1, 6
# The most characters of headers that a filter may search with macros or regular expressions.
SCAN_BYTES_MAX = 16 << 10
TOKENS_MAX = 512  # of a filter beyond the subset, as each takes longer to compile
# The microseconds that a filter with only event names takes, nearly all to parse the message.
EVENTS_COST = 40
WILDCARDS_PER_MICROSECOND = 2  # the speed at which patterns of event names are matched
ERROR_CHARS_MAX = 300
# Limits the memory of the filters that stay compiled. A usual one takes 3 KB, and the largest 300
# KB.
COMPILED_BYTES_MAX = 128 << 20

_PARSER_ERROR = re.compile(r"ERROR: <input>:(\d+):(\d+): (.*)")
# All names have been checked before, so this error of the engine means wrong arguments.
_NO_OVERLOAD = re.compile(r"Undefined variable or function: '(\w+)'")
_NOT_FILTER_ERRORS = (KeyboardInterrupt, SystemExit, MemoryError)


class Filter:
    """A compiled filter.

    Attributes:
        cost: the most microseconds that one evaluation takes.
        size: about how many bytes of memory it takes.
        unpaid: about how many microseconds compiling took, until a caller charges them to somebody.

    The factors in the formulas for these three are fitted to measurements.
    """

    def __init__(self, text: str) -> None:
        """Checks and compiles an expression. Raises FilterError."""
        self.text = text
        # Why it fails on every message. Stored routes with such a filter stay valid.
        self.never = ""
        self.level = BASIC_LEVEL  # from which on all nodes can evaluate it
        events, expression = choice_in(text)
        self.events = frozenset(events)  # the names and patterns that it takes; empty: all
        self.patterns = tuple(patterns_in(text))  # those of them that are patterns
        self._only_events = bool(events) and not expression
        self.unpaid, self.size, self.cost = 0, 500, EVENTS_COST
        if not self._only_events:
            self._compile_expression(expression)
        if events:
            self.level = WHOLE_LEVEL
            self.unpaid += len(events) // 4
            self.size += 120 * (len(events) + len(self.patterns)) + 2 * len(text)
            self.cost += (
                sum(pattern.count(WILDCARD) + 1 for pattern in self.patterns)
                // WILDCARDS_PER_MICROSECOND
            )

    def _compile_expression(self, text: str) -> None:
        try:
            self._compile_basic(text)
        except FilterError as error:
            if (tokens := len(Tokens(text).tokens)) > TOKENS_MAX:
                raise FilterError(
                    f"{error}; a filter that goes beyond the basic syntax is limited to "
                    f"{TOKENS_MAX} tokens (names, values and operators)"
                ) from None
            self._compile_full(text, tokens)

    def _compile_full(self, text: str, tokens: int) -> None:
        # A node loads that engine only if it needs it.
        from spillway.contract.mapping.inline import MessageFilter

        try:
            program = MessageFilter(text, HEADERS_MAX, SCAN_BYTES_MAX)
        except MappingError as error:
            raise FilterError(str(error)) from None
        self._program, self.cost = program, program.cost
        self._header_names, self._scans = program.headers, True
        self.never, self.level = "", WHOLE_LEVEL
        self.unpaid, self.size = 1000 + 100 * tokens, 10_000 + 150 * len(text)

    def _compile_basic(self, text: str) -> None:
        checker = BasicChecker(text)
        self.never = checker.never
        self._header_names = checker.headers  # that it reads; None: all
        self._scans = checker.scans
        self.unpaid = 100 + 10 * len(checker.tokens)
        self.size = 500 + 70 * len(checker.tokens) + 3 * len(text)
        self.cost = checker.cost

        program = _compile(text)
        # An invalid regular expression would fail on every message, so each is tried now.
        for literal in checker.patterns:
            _run(_compile(f'"".matches({literal})'), {})

        self._program = program
        try:
            # The basic engine checks no types, so a trial run has to find those mistakes.
            result = _run(program, {"headers": {}, "tenant": "", "key": "", "id": ""})
        except FilterError as error:
            # Each variable has one type, so an argument that does not fit now never does.
            if found_call := _NO_OVERLOAD.match(str(error)):
                raise FilterError(f"{found_call[1]} does not accept these arguments") from None
            if isinstance(error.__cause__, TypeError):
                raise
            return  # it works for messages that have a header, or another value
        if result is not True and result is not False:
            raise FilterError(f"returns {_kind(result)}, not a bool")

    @property
    def header_names(self) -> Collection[str] | None:
        """The headers that its expression reads; None if it may read any."""
        return () if self._only_events else self._header_names

    def chooses(self, name: str) -> bool:
        """Returns whether the filter's choice of events takes this name. Its expression may still
        leave a message out."""
        return name in self.events or (
            is_chosen(name, self.events, self.patterns) if self.patterns else not self.events
        )

    def matches(
        self, headers: Mapping[str, str], tenant: str, key: str, id: str, event: str = ""
    ) -> bool:
        """Returns whether a message passes. Raises FilterError if the filter fails on it: a header
        is missing, a conversion fails, or there are more headers than it may look at. `event` is
        its name, which only a filter with `events` needs. A tenant's stored filter may have those,
        so its callers must pass the name, or chosen events would be dropped."""
        if self.events and (not (chosen := self.chooses(event)) or self._only_events):
            return chosen
        names = self._header_names
        if names is None:
            if len(headers) > HEADERS_MAX:
                raise FilterError(
                    f"the message has {len(headers)} headers; a filter that iterates over them "
                    f"supports {HEADERS_MAX}"
                )
            visible_headers = headers if type(headers) is dict else dict(headers)
        else:
            visible_headers = {name: headers[name] for name in names if name in headers}
        if (
            self._scans
            and sum(
                map(
                    len,
                    visible_headers.values()
                    if self.level == BASIC_LEVEL
                    else (*visible_headers, *visible_headers.values()),
                )
            )
            > SCAN_BYTES_MAX
        ):
            raise FilterError(
                f"the headers have more than {SCAN_BYTES_MAX} characters, which is the most that "
                "this filter can search"
            )
        result = _run(
            self._program, {"headers": visible_headers, "tenant": tenant, "key": key, "id": id}
        )
        if result is True or result is False:
            return result
        raise FilterError(f"returns {_kind(result)}, not a bool")

    def __repr__(self) -> str:
        return f"<Filter {self.text!r}>"


class FilterCache:
    """Keeps the filters that were used last, up to a total size."""

    def __init__(self, bytes_max: int) -> None:
        self._filters: BoundedMap[str, Filter] = BoundedMap(
            bytes_max, lambda _, compiled: compiled.size
        )

    def compile(self, text: str) -> Filter:
        """Returns a compiled filter. Raises FilterError saying what is wrong with it, and where."""
        found = self._filters.get(text)
        if found is not None:
            self._filters.move_to_end(text)
            return found
        found = self._filters[text] = Filter(text)
        return found


compile_filter = FilterCache(COMPILED_BYTES_MAX).compile


def level_of_filter(text: str) -> int:
    """Returns the feature level that a filter needs. An invalid one needs none, as it is never
    stored."""
    try:
        return compile_filter(text).level if text else BASIC_LEVEL
    except FilterError:
        return BASIC_LEVEL


def level_in_batch(field: str, text: str) -> int:
    """Returns the feature level that an expression needs which reads a receiver's response to a
    batch. `field` is "failed", which lists the refused items, or "failed_item", which reads one.
    The lowest level is for what has no loops and only basic functions."""
    try:
        if text and not Tokens(text).is_flat(
            ("body", "status") if field == "failed" else ("item",)
        ):
            return WHOLE_LEVEL
        _compile(text or "0")
    except FilterError:
        return WHOLE_LEVEL
    return BASIC_LEVEL


def check_in_batch(field: str, text: str) -> None:
    """Checks `failed` or `failed_item`, which a dispatcher evaluates over JSON of any size. Raises
    FilterError."""
    if level_in_batch(field, text) == WHOLE_LEVEL:
        from spillway.contract.mapping.inline import check_of_batch

        try:
            check_of_batch(field, text)
        except MappingError as error:
            raise FilterError(str(error)) from None


def _compile(text: str) -> Any:
    try:
        return compile_expression(text)
    except _NOT_FILTER_ERRORS:
        raise
    except BaseException as error:  # as a panic of the parser is no Exception
        message = str(error).removeprefix(f"Failed to parse expression '{text}': ")
        if found := _PARSER_ERROR.search(message):
            message = f"line {found[1]}, column {found[2]}: {found[3]}"
        raise FilterError(_short(message)) from None


def _run(program: Any, variables: dict[str, Any]) -> Any:
    try:
        return program.execute(variables)
    except _NOT_FILTER_ERRORS:
        raise
    except KeyError as error:
        raise FilterError(_short(f"there is no {error}")) from error
    except BaseException as error:  # as a panic of the evaluator is no Exception
        raise FilterError(_short(str(error) or type(error).__name__)) from error


def _short(message: str) -> str:
    return message if len(message) <= ERROR_CHARS_MAX else message[:ERROR_CHARS_MAX] + "…"


def _kind(result: object) -> str:
    """Returns what CEL calls a value."""
    names = {"str": "a string", "dict": "a map", "NoneType": "null", "float": "a double"}
    kind = type(result).__name__
    return names.get(kind, f"a value of type {kind}")


def refusal_of(
    texts: Iterable[str],
    headers: Mapping[str, str],
    tenant: str,
    key: str,
    id: str,
    payload: bytes = b"",
) -> DropReason.ValueType:
    """Returns PASSES if any of some filters takes a message, and otherwise the reason to drop it.
    An empty filter takes all messages. Raises FilterError if none takes it and one has failed."""
    reason, failure = DROP_REASON_NOT_CHOSEN, None
    for text in texts:
        if not text:
            return PASSES
        try:
            test = compile_filter(text)
            name = (name_in_headers(headers) or name_of(payload)) if test.events else ""
            if test.matches(headers, tenant, key, id, name):
                return PASSES
            if test.chooses(name):
                reason = DROP_REASON_FILTER
        except FilterError as error:
            failure = error
    if failure is not None:
        raise failure
    return reason


def passes(
    texts: Iterable[str],
    headers: Mapping[str, str],
    tenant: str,
    key: str,
    id: str,
    payload: bytes = b"",
) -> bool:
    """Returns whether one of some filters takes a message. A filter that fails takes nothing."""
    with suppress(FilterError):
        return refusal_of(texts, headers, tenant, key, id, payload) == PASSES
    return False
