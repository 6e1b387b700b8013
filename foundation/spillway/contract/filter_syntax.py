"""Checks the text of a filter before it is compiled, and estimates what it costs to evaluate. Pure.

A filter is a CEL expression that runs on the broker's only thread, and cannot be interrupted. Basic
filters use only the small subset of CEL that `BasicChecker` allows. Their engine offers no syntax
tree, so the checks here work on tokens:

- `Tokens` splits the text, and refuses one that is too long or nests too deep.
- `BasicChecker` also allows only known variables and functions, bounds the loops (CEL's macros) and
  the regular expressions, and finds out which headers the filter reads.
"""

from __future__ import annotations

import re
from typing import NamedTuple, NoReturn

FILTER_BYTES_MAX = 4096
DEPTH_MAX = 32  # brackets within brackets, as the evaluator recurses
CHAIN_MAX = 32  # operators in a row, which nest in the same way
CONCATENATIONS_MAX = 16  # each one copies the text to its left
MACROS_MAX = 4  # all, exists, exists_one; none within another
# Elements that macros work through, times the tokens that are evaluated for each.
STEPS_MAX = 20_000
HEADERS_MAX = 256  # of a message, for filters that look at all headers
REGEX_COST_MAX = 1000  # for all regular expressions of a filter; see _regex_cost
VARIABLES = ("headers", "tenant", "key", "id")
MACROS = frozenset(("all", "exists", "exists_one", "existsOne"))
METHODS = MACROS | frozenset(
    (
        "size",
        "contains",
        "startsWith",
        "endsWith",
        "matches",
        "getFullYear",
        "getMonth",
        "getDate",
        "getDayOfMonth",
        "getDayOfWeek",
        "getDayOfYear",
        "getHours",
        "getMinutes",
        "getSeconds",
        "getMilliseconds",
    )
)
_SEARCHING = frozenset(("contains", "startsWith", "endsWith", "in"))
FUNCTIONS = frozenset(
    ("has", "size", "int", "uint", "double", "string", "bytes", "timestamp", "duration")
)
# The functions that neither loop nor return more than their arguments hold.
_FLAT = (METHODS - MACROS) | FUNCTIONS | {"in", "type", "dyn"}

_TOKEN = re.compile(
    r"""
    (?P<space>[\ \t\r\n\f]+|//[^\n]*)
  | (?P<string>[bB]?(?:
      [rR](?:\"{3}[\s\S]*?\"{3}|'{3}[\s\S]*?'{3}|"[^"\r\n]*"|'[^'\r\n]*')
    | \"{3}(?:\\[\s\S]|[^\\])*?\"{3}|'{3}(?:\\[\s\S]|[^\\])*?'{3}|"(?:\\.|[^"\\\r\n])*"|'(?:\\.|[^'\\\r\n])*'))
  | (?P<number>0[xX][0-9a-fA-F]+[uU]?|[0-9]*\.[0-9]+(?:[eE][+-]?[0-9]+)?|[0-9]+(?:[eE][+-]?[0-9]+)?[uU]?)
  | (?P<name>[A-Za-z_][A-Za-z0-9_]*)
  | (?P<operator>&&|\|\||[=!<>]=|[<>+\-*/%!?:.,()\[\]{}])
""",  # noqa: E501
    re.VERBOSE,
)
_LITERAL = re.compile(
    r"""(?P<prefix>[bBrR]*)(?P<quote>\"{3}|'{3}|"|')(?P<body>[\s\S]*)(?P=quote)"""
)
_CLOSING = {"(": ")", "[": "]", "{": "}"}
_CHAINING = frozenset(
    ("+", "-", "*", "/", "%", "==", "!=", "<", "<=", ">", ">=", "in", ".", "[", "(")
)
_CHAIN_ENDING = frozenset((",", "&&", "||", "?", ":"))


class FilterError(Exception):
    """A filter that does not compile, or that fails on a message."""


class _Token(NamedTuple):
    """A lexical token of a filter, with its position in the expression."""

    kind: str  # the name of the group of _TOKEN that has matched
    text: str
    at: int


class _Macro(NamedTuple):
    """Locates a call of a CEL macro among the tokens of a filter."""

    start: int  # index of the first token of what it iterates over
    open: int  # index of its opening bracket
    end: int  # index of the bracket that closes it
    variable: str


class Tokens:
    """Splits an expression into tokens. Raises FilterError if it is too long, or nests too deep."""

    def __init__(self, text: str) -> None:
        size = len(text.encode("utf-8", "surrogatepass"))
        if size > FILTER_BYTES_MAX:
            raise FilterError(f"has {size} bytes; the limit is {FILTER_BYTES_MAX}")
        self.text = text
        self.tokens = self._lex()
        self.partner = self._brackets()

    def is_flat(self, variables: tuple[str, ...]) -> bool:
        """Returns whether the expression has only these variables, no loops, and only functions
        whose result is no larger than their arguments."""
        return all(
            token.text in _FLAT
            if self._called(i)
            else self._text(i - 1) == "."
            or token.text in (*variables, "true", "false", "null", "in")
            for i, token in enumerate(self.tokens)
            if token.kind == "name"
        )

    def _fail(self, token: _Token, what: str) -> NoReturn:
        before = self.text[: token.at]
        raise FilterError(
            f"line {before.count(chr(10)) + 1}, column {token.at - before.rfind(chr(10))}: {what}"
        )

    def _text(self, i: int) -> str:
        """Returns the text of a token; "" before the first and after the last."""
        return self.tokens[i].text if 0 <= i < len(self.tokens) else ""

    def _is(self, i: int, kind: str) -> bool:
        return 0 <= i < len(self.tokens) and self.tokens[i].kind == kind

    def _lex(self) -> list[_Token]:
        tokens = []
        at = 0
        while at < len(self.text):
            match = _TOKEN.match(self.text, at)
            if match is None:
                self._fail(_Token("", "", at), f"unexpected {self.text[at]!r}")
            kind = match.lastgroup or ""
            if kind != "space":
                tokens.append(_Token(kind, match.group(), at))
            at = match.end()
        if not tokens:
            raise FilterError("is empty")
        return tokens

    def _brackets(self) -> dict[int, int]:
        """Returns which bracket belongs to which, in both directions. Refuses expressions that nest
        too deep."""
        partner: dict[int, int] = {}
        stack: list[int] = []
        chains = [0]  # the operators in a row, outside brackets and in each open one
        concatenations = 0
        for i, token in enumerate(self.tokens):
            text = token.text if token.kind in ("operator", "name") else ""
            if text in _CHAINING:
                chains[-1] += 1
                if chains[-1] > CHAIN_MAX:
                    self._fail(
                        token,
                        f"more than {CHAIN_MAX} operators in a row; use a list and `in`, or "
                        "brackets and &&",
                    )
            elif text in _CHAIN_ENDING:
                chains[-1] = 0

            if text == "+":
                concatenations += 1
                if concatenations > CONCATENATIONS_MAX:
                    self._fail(token, f"more than {CONCATENATIONS_MAX} additions")

            if text in _CLOSING:
                stack.append(i)
                chains.append(0)
                if len(stack) > DEPTH_MAX:
                    self._fail(token, f"more than {DEPTH_MAX} nested brackets")
            elif text in (")", "]", "}"):
                if not stack or _CLOSING[self.tokens[stack[-1]].text] != text:
                    self._fail(token, f"{text!r} has no matching opening bracket")
                partner[i] = stack.pop()
                partner[partner[i]] = i
                chains.pop()
        if stack:
            self._fail(self.tokens[stack[-1]], f"{self.tokens[stack[-1]].text!r} is not closed")
        return partner

    def _called(self, i: int) -> bool:
        """Returns whether a token is the name of a function or method that is called."""
        return self._is(i, "name") and self._text(i + 1) == "(" and self._is(i + 1, "operator")


class BasicChecker(Tokens):
    """Checks an expression in the basic subset before it is compiled. Raises FilterError.

    Attributes:
        headers: the names of the headers that it reads, or None if it may read any.
        scans: whether it searches their values with macros or regular expressions.
        patterns: its regular expressions, as they are written.
        cost: the most microseconds that one evaluation takes.
        never: why it fails on every message, or "".
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.never = ""
        self.patterns: list[str] = []
        self.macros = [m for i in range(len(self.tokens)) if (m := self._macro(i)) is not None]
        self._check_macros()

        names: set[str] = set()
        self.headers: set[str] | None = names
        for i, token in enumerate(self.tokens):
            if token.kind != "name":
                continue
            self._check_name(i)
            if token.text == "headers" and self._text(i - 1) != "." and self.headers is not None:
                name = self._header(i)
                if name is None:
                    self.headers = None
                else:
                    names.add(name)

        regex_cost = sum(_regex_cost(p) for p in self.patterns)
        self.cost = self._cost(regex_cost)
        if regex_cost > REGEX_COST_MAX:
            raise FilterError(
                f"its regular expressions are too costly ({regex_cost}; at most {REGEX_COST_MAX}): "
                "they are compiled for every message; use fewer classes like \\w and smaller "
                "repetitions"
            )
        self.scans = bool(self.macros or self.patterns)

    def _cost(self, patterns: int) -> int:
        """Returns about how many microseconds the filter takes for the worst message, on a
        processor of 2023. `patterns` is the cost of its regular expressions.

        The factors are measured. For example, searching 16 KiB of text takes 6, and copying all
        headers takes 200, which happens wherever the expression uses them as a whole.
        """
        uses_of_all_headers = sum(
            token.text == "headers"
            and self._text(i - 1) != "."
            and self._text(i + 1) not in (".", "[")
            and self._text(i - 1) != "in"
            for i, token in enumerate(self.tokens)
        )
        cost = (
            40
            + 0.6 * len(self.tokens)
            + 200 * uses_of_all_headers
            + 25 * sum(token.text == "+" for token in self.tokens)
            + 4 * patterns
        )
        for macro in self.macros:
            searches = sum(self._text(i) in _SEARCHING for i in range(macro.open, macro.end))
            cost += self._elements(macro) * (0.1 * (macro.end - macro.open) + 6 * searches)
            cost += 1200 * (self._text(macro.start) == "headers")
        return round(cost)

    def _elements(self, macro: _Macro) -> int:
        """Returns how many elements a macro works through at most."""
        if self._text(macro.start) != "[":
            return HEADERS_MAX
        return 1 + sum(self._text(i) == "," for i in range(macro.start, macro.open))

    def _macro(self, i: int) -> _Macro | None:
        """Returns the macro that a token names, or None."""
        token = self.tokens[i]
        if not (self._called(i) and token.text in MACROS and self._text(i - 1) == "."):
            return None
        if not (self._is(i + 2, "name") and self._text(i + 3) == ","):
            self._fail(token, f"{token.text} takes a variable and a condition on it")
        variable = self._text(i + 2)
        if variable in VARIABLES or variable in ("true", "false", "null", "in"):
            self._fail(self.tokens[i + 2], f"{variable!r} is already defined")

        # What the macro iterates over ends just before the dot. It must be a list literal, whose
        # bracket does not index some other value, or `headers`. Otherwise `start` becomes -1.
        start = i - 2
        if self._text(start) == "]" and self._is(start, "operator"):
            start = self.partner[start]
            before = self.tokens[start - 1] if start else None
            if (
                before is not None
                and (before.kind != "operator" or before.text in (")", "]", "}", "."))
                and before.text != "in"
            ):
                start = -1
        elif self._text(start) != "headers" or self._text(start - 1) == ".":
            start = -1
        if start < 0:
            self._fail(token, f"{token.text} can only iterate over headers or a list literal")
        return _Macro(start, i + 1, self.partner[i + 1], variable)

    def _check_macros(self) -> None:
        if len(self.macros) > MACROS_MAX:
            raise FilterError(
                f"uses {', '.join(sorted(MACROS))} {len(self.macros)} times in total; the limit "
                f"is {MACROS_MAX}"
            )

        steps = 0
        for macro in self.macros:
            if any(other.start < macro.start and macro.end <= other.end for other in self.macros):
                self._fail(
                    self.tokens[macro.open - 1], "all, exists and exists_one cannot be nested"
                )
            steps += self._elements(macro) * (macro.end - macro.open)
        if steps > STEPS_MAX:
            raise FilterError(
                f"its macros may take {steps} steps, but the limit is {STEPS_MAX}; use shorter "
                "lists and conditions"
            )

    def _check_name(self, i: int) -> None:
        token = self.tokens[i]
        name = token.text
        member = self._text(i - 1) == "." and self._is(i - 1, "operator")
        if member and not (
            self._is(i - 2, "name")
            or self._is(i - 2, "string")
            or self._is(i - 2, "number")
            or self._text(i - 2) in (")", "]", "}")
        ):
            self._fail(token, "unexpected '.'")
        if self._text(i + 1) == "{" and self._is(i + 1, "operator"):
            self._fail(token, "message literals are not supported")

        if self._called(i):
            if name == "in":
                return
            known = METHODS if member else FUNCTIONS
            if name not in known:
                self._fail(
                    token,
                    f"there is no {'method' if member else 'function'} {name}; use one of "
                    f"{', '.join(sorted(known))}",
                )
            if name == "matches":
                self._pattern(i)
            elif name.startswith("get") and self.partner[i + 1] != i + 2:
                self.never = f"{name} takes no time zone: times are in UTC, durations have none"
        elif (
            not member
            and name not in VARIABLES
            and name not in ("true", "false", "null", "in")
            and not any(m.variable == name and m.open < i < m.end for m in self.macros)
        ):
            self._fail(
                token, f"there is no variable {name}; the variables are {', '.join(VARIABLES)}"
            )

    def _pattern(self, i: int) -> None:
        """Notes the regular expression of a call of matches. It must be one string, so that its
        cost is known."""
        if self.partner[i + 1] != i + 3 or not self._is(i + 2, "string"):
            self._fail(self.tokens[i], "matches takes one string literal")
        if any(m.open < i < m.end for m in self.macros):
            self._fail(self.tokens[i], "matches cannot be used inside all, exists or exists_one")
        self.patterns.append(self._text(i + 2))

    def _header(self, i: int) -> str | None:
        """Returns the name of the one header that the token `headers` at index `i` reads, by a dot,
        an index or `in`. Returns None if it may read any."""
        after = self._text(i + 1)
        if after == "." and self._is(i + 2, "name") and not self._called(i + 2):
            return self._text(i + 2)
        if after == "[" and self._is(i + 2, "string") and self.partner[i + 1] == i + 3:
            return _literal_text(self._text(i + 2))
        if (
            self._text(i - 1) == "in"
            and self._is(i - 2, "string")
            and self._text(i - 3) in ("", "(", "&&", "||", "?", ":")
            and after != "["
        ):
            return _literal_text(self._text(i - 2))
        return None


def _literal_text(literal: str) -> str | None:
    """Returns what a string literal stands for, None if it has escapes."""
    match = _LITERAL.fullmatch(literal)
    if (
        match is None
        or match["prefix"].lower() not in ("", "r")
        or ("\\" in match["body"] and not match["prefix"])
    ):
        return None
    return match["body"]


# Matches one element of a regular expression. "wide" and "narrow" are classes with very many and
# with fewer Unicode characters.
_ATOM = re.compile(
    r"""
    (?P<wide>\\(?:[wW]|[pP](?:\{[^}]*\}|[A-Za-z])))
  | (?P<narrow>\\(?:[dDsSB]|b(?:\{[a-z-]+\})?))
  | \\(?:[xuU](?:\{[0-9A-Fa-f]*\}|[0-9A-Fa-f]{2,8})|[\s\S])
  | (?P<group>\((?:\?(?:P?<[A-Za-z_][A-Za-z0-9_.]*>|(?P<flags>[a-zA-Z-]*)(?P<end>[:)])))?)
  | (?P<set>\[\^?\]?)
  | (?P<close>[)\]])
  | \{\ *(?P<least>[0-9]{0,9})\ *(?P<range>,\ *(?P<most>[0-9]{0,9})\ *)?\}
  | (?P<repeat>[*+?])
  | (?P<brace>[{}])
  | (?P<dot>\.)
  | [\s\S]
""",
    re.VERBOSE,
)


def _regex_cost(literal: str) -> int:
    """Returns about how large a regular expression becomes when it is compiled. Characters count 1,
    sets 10, classes up to 300, as Unicode has many characters in them, and repetitions as often as
    they repeat. Raises FilterError for what it does not understand."""
    match = _LITERAL.fullmatch(literal)
    if match is None or match["prefix"].lower() not in ("", "r"):
        raise FilterError(f"{literal[:64]} is not a regular expression")
    pattern = match["body"]
    if not match["prefix"]:
        if re.search(r"""\\[^\\'"]""", pattern.replace("\\\\", "")):
            raise FilterError(
                f"a regular expression with escapes is written as r'…': {literal[:64]}"
            )
        pattern = re.sub(r"\\([\s\S])", r"\1", pattern)

    costs = [0]  # of the whole, and of the groups and sets that are open
    sets = 0  # how many of those are sets
    last = 0  # cost of the last atom, which a repetition repeats
    factor = 1  # ignoring case doubles the size
    for atom in _ATOM.finditer(pattern):
        # For a group or a counted repetition, the last group that matched may be one of its parts.
        kind = (
            atom.lastgroup
            if atom.lastgroup not in ("flags", "end", "range", "most")
            else ("group" if atom["group"] else "least")
        )
        if kind == "set" or (kind == "group" and not sets and atom["end"] != ")"):
            costs.append(10 if kind == "set" else 1)
            sets += kind == "set"
            last = 1
        elif kind == "close" and len(costs) > 1 and (atom.group() == "]") == bool(sets):
            last = costs.pop()
            costs[-1] += last
            sets -= sets > 0
        elif kind == "least" and not sets:
            times = max(int(atom["least"] or 0), int(atom["most"] or 0)) + (
                1 if atom["range"] and not atom["most"] else 0
            )
            costs[-1] += last * max(0, times - 1)
            last *= max(1, times)
        elif kind == "repeat" and not sets:
            costs[-1] += 1
        elif kind == "brace" and not sets:
            raise FilterError(
                f"a literal brace in a regular expression must be written as [{atom['brace']}]"
            )
        else:
            last = {"wide": 300, "narrow": 50, "dot": 10}.get(kind or "", len(atom.group()))
            costs[-1] += last

        if kind == "group" and not sets and atom["flags"]:
            if not re.fullmatch(r"[ism]*(-[ism]*)?", atom["flags"]):
                raise FilterError(
                    f"the flags {atom['flags']!r} are not supported in regular expressions; use "
                    "i, s or m"
                )
            if "i" in atom["flags"]:
                factor = 2
    return sum(costs) * factor
