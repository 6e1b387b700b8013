"""Compiles and evaluates filters, which decide whether a route's target gets a message. Pure.

A filter is an expression in CEL, the Common Expression Language, over `headers`, `tenant`, `key`
and `id`. It runs on the broker's only thread, for every message of its route, and reads what
tenants wrote. So its cost is bounded when it is compiled.

Filters are in the language of mappings, and run on its engine. Their cost is bounded in two ways:

- Most filters are basic: they use only the subset of CEL that `filter_syntax` knows. It bounds them
  from their tokens and from the size of each message's headers.
- Any other filter is type-checked, and `contract.mapping.inline` bounds it from its syntax tree.

A node loads the engine only when it meets the first expression.

A filter gets only the headers that it names. One that reads all headers fails on a message with
very many.

A tenant's stored filter may begin with the names of the events that it takes
(`event_names.filter_of`). Those are not CEL: a name comes from the payload, which expressions do
not see. Names are looked up in a set, and patterns are tried one by one.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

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
from spillway.contract.mapping.errors import MappingError
from spillway.contract.mapping.json_values import JSON, PATIENCE
from spillway.contract.respelling import respelled
from spillway.primitives.bounded_map import BoundedMap
from spillway.v1.counts_pb2 import (
    DROP_REASON_FILTER,
    DROP_REASON_NOT_CHOSEN,
    DROP_REASON_UNSPECIFIED,
    DropReason,
)

# Stands in place of a drop reason when a message is not dropped.
PASSES = DROP_REASON_UNSPECIFIED

# The most characters of headers that a filter may search with macros or regular expressions.
SCAN_BYTES_MAX = 16 << 10
HEADER_BYTES = 128  # Handling one more header takes as long as searching this many bytes.
TOKENS_MAX = 512  # of a filter beyond the subset, as each takes longer to compile
# The microseconds that a filter with only event names takes, nearly all to parse the message.
EVENTS_COST = 40
WILDCARDS_PER_MICROSECOND = 2  # the speed at which patterns of event names are matched
# Limits the memory of the filters that stay compiled. A usual one takes 5 KB, and the largest 600
# KB.
COMPILED_BYTES_MAX = 256 << 20


class Filter:
    """A compiled filter.

    Attributes:
        cost: the microseconds that count against the limits for filters. A basic filter takes
            longer if the headers that it reads are long.
        last_cost: the most microseconds that the last evaluation has taken, even if it failed.
        size: about how many bytes of memory it takes.
        unpaid: about how many microseconds compiling took, until a caller charges them to somebody.

    The factors in the formulas for these are fitted to measurements.
    """

    def __init__(self, text: str) -> None:
        """Checks and compiles an expression. Raises FilterError."""
        self.text = text
        self.is_basic = True
        self._per_byte, self._own_bytes = 0.0, 0
        self._unchecked = ""  # a basic expression that has not passed `check` yet
        events, expression = choice_in(text)
        self.events = frozenset(events)  # the names and patterns that it takes; empty: all
        self.patterns = tuple(patterns_in(text))  # those of them that are patterns
        self._only_events = bool(events) and not expression
        self.unpaid, self.size, self.cost = 0, 500, EVENTS_COST
        if not self._only_events:
            self._compile_expression(expression)
        if events:
            self.unpaid += len(events) // 4
            self.size += 120 * (len(events) + len(self.patterns)) + 2 * len(text)
            self.cost += (
                sum(pattern.count(WILDCARD) + 1 for pattern in self.patterns)
                // WILDCARDS_PER_MICROSECOND
            )
        self.last_cost = self.cost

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
        from spillway.contract.mapping.inline import bound_of_filter, checked_filter

        try:
            self._expression = checked_filter(text)
            self._header_names, self.cost = bound_of_filter(
                self._expression, HEADERS_MAX, SCAN_BYTES_MAX
            )
        except MappingError as error:
            raise FilterError(str(error)) from None
        self._scans, self.is_basic = True, False
        self.unpaid, self.size = 1000 + 100 * tokens, 10_000 + 150 * len(text)

    def _compile_basic(self, text: str) -> None:
        from spillway.contract.mapping.expression import Expression

        checker = BasicChecker(text)
        try:
            self._expression = Expression("filter", respelled(checker), basic=True)
        except MappingError as error:
            raise FilterError(str(error)) from None
        self._header_names = checker.headers  # that it reads; None: all
        self._scans, self.cost = checker.scans, checker.cost
        # It may also search its own literals.
        self._own_bytes = max(len(token.text.encode()) for token in checker.tokens)
        self._per_byte, self._unchecked = checker.per_byte, text
        self.unpaid = 600 + 20 * len(checker.tokens)
        self.size = 1500 + 150 * len(checker.tokens) + 3 * len(text)

    def check(self) -> None:
        """Raises FilterError for a mistake that makes the filter fail, such as a wrong type. A new
        filter must pass this. A stored one need not, so that its route stays valid."""
        from spillway.contract.mapping.inline import try_filter

        if not self._unchecked:
            return
        if never := BasicChecker(self._unchecked).never:
            raise FilterError(never)
        try:
            try_filter(self._expression)
        except MappingError as error:
            raise FilterError(str(error)) from None
        self._unchecked = ""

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
        self.last_cost = self.cost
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
            other_bytes = len("".join(headers).encode("utf-8", "replace"))
            other_bytes += HEADER_BYTES * len(headers)
        else:
            visible_headers = {name: headers[name] for name in names if name in headers}
            other_bytes = 0
        values = "".join(visible_headers.values())
        name_characters = 0 if self.is_basic else sum(map(len, visible_headers))
        if self._scans and len(values) + name_characters > SCAN_BYTES_MAX:
            raise FilterError(
                f"the headers have more than {SCAN_BYTES_MAX} characters, which is the most that "
                "this filter can search"
            )
        read_bytes = len(f"{values}{tenant}{key}{id}".encode("utf-8", "replace")) + other_bytes
        self.last_cost += int(self._per_byte * (read_bytes + self._own_bytes))
        JSON.begin(PATIENCE)
        try:
            result = self._expression.evaluate(
                {"headers": visible_headers, "tenant": tenant, "key": key, "id": id}
            )
        except MappingError as error:
            raise FilterError(str(error)) from None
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


def _is_basic_in_batch(field: str, text: str) -> bool:
    """Returns whether an expression that reads a receiver's response to a batch has no loops and
    only basic functions. `field` is "failed", which lists the refused items, or "failed_item",
    which reads one."""
    variables = ("body", "status") if field == "failed" else ("item",)
    try:
        return not text or Tokens(text).is_flat(variables)
    except FilterError:
        return False


def check_in_batch(field: str, text: str) -> None:
    """Checks `failed` or `failed_item`, which a dispatcher evaluates over JSON of any size. Raises
    FilterError."""
    from spillway.contract.mapping.expression import Expression
    from spillway.contract.mapping.inline import check_of_batch

    try:
        if _is_basic_in_batch(field, text):
            # It has no loops, so it only needs to compile.
            with suppress(MappingError):  # The full check says what is wrong, and where.
                Expression(field, spelling_in_batch(field, text), engine_only=True)
                return
        check_of_batch(field, text)
    except MappingError as error:
        raise FilterError(str(error)) from None


def spelling_in_batch(field: str, text: str) -> str:
    """Returns the text of `failed` or `failed_item` as the engine is to get it."""
    return respelled(Tokens(text)) if _is_basic_in_batch(field, text) else text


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
