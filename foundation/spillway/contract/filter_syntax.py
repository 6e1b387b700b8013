"""Checks the text of a filter before it is compiled, and estimates what it costs to evaluate. Pure.

A filter is a CEL expression that runs on the broker's only thread, and cannot be interrupted. Basic
filters use only a small subset of CEL, whose cost follows from their tokens. That is much faster
than checking types and walking a syntax tree, so they may be longer than other filters.

- `Tokens` splits the text, and refuses one that is too long or nests too deep.
- `BasicChecker` also allows only known variables and functions, bounds the loops (CEL's macros) and
  the regular expressions, and finds out which headers the filter reads. It must go on accepting
  what it accepts, at no higher cost: such filters are stored, and other bounds would refuse them.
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
REGEX_SIZE_MAX = 1000  # for all regular expressions of a filter; see _regex_size
VARIABLES = ("headers", "tenant", "key", "id")
MACROS = frozenset(("all", "exists", "exists_one", "existsOne"))
_TIME_GETTER = re.compile(
    r"get(?:FullYear|Month|Date|DayOf(?:Month|Week|Year)|Hours|Minutes|Seconds|Milliseconds)"
)
_METHODS = frozenset(("size", "contains", "startsWith", "endsWith", "matches"))
_SEARCHING = frozenset(("contains", "startsWith", "endsWith", "in"))
_FUNCTIONS = frozenset(
    ("has", "size", "int", "uint", "double", "string", "bytes", "timestamp", "duration")
)
# The functions that neither loop nor return more than their arguments hold.
_FLAT = _METHODS | _FUNCTIONS | {"in", "type", "dyn"}
_KEYWORDS = ("true", "false", "null", "in")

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
            token.text in _FLAT or _TIME_GETTER.fullmatch(token.text)
            if self._called(i)
            else self._text(i - 1) == "." or token.text in (*variables, *_KEYWORDS)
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
    """Checks that an expression is in the basic subset. Raises FilterError.

    Attributes:
        headers: the names of the headers that it reads, or None if it may read any.
        scans: whether it searches their values with macros or regular expressions.
        patterns: its regular expressions.
        cost: the microseconds that count against the limits for filters. They cover one evaluation
            with short headers.
        per_byte: the most microseconds that each byte of a message's headers adds to that.
        never: why it fails on every message, or "".

    The factors in the costs are fitted to measurements on a processor of 2023.
    """

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.never = ""
        self.patterns: list[str] = []
        self.headers: set[str] | None = set()
        self._loops = self._steps = self._passes = 0
        # The last macro: its variable, the index of its closing bracket, and its iterations.
        self._variable, self._loop_end, self._iterations = "", -1, 1
        additions = sum(token.text == "+" for token in self.tokens)
        self._cost = 40 + 0.6 * len(self.tokens) + 25 * additions
        for i, token in enumerate(self.tokens):
            if token.text == "?" and self._text(i - 1) in (".", "[", "{", ","):
                self._fail(token, "optional values are not basic")
            if token.kind == "name":
                self._check_name(i)
                self._passes += self._iterations if i < self._loop_end else 1

        regex_size = sum(map(_regex_size, self.patterns))
        if regex_size > REGEX_SIZE_MAX or self._loops > MACROS_MAX or self._steps > STEPS_MAX:
            raise FilterError("its loops or regular expressions are too large")
        self.scans = bool(self._loops or self.patterns)
        self.cost = round(self._cost + 4 * regex_size)
        # Each name may stand for a pass over the headers, which each addition may make longer. A
        # regular expression may have to try all its parts at each byte.
        self.per_byte = (0.002 * self._passes + 0.02 * regex_size) * (1 + additions)

    def _check_name(self, i: int) -> None:
        token = self.tokens[i]
        name, is_member = token.text, self._text(i - 1) == "."
        if is_member and not self._ends_value(i - 2):
            self._fail(token, "unexpected '.'")
        if self._text(i + 1) == "{":
            self._fail(token, "message literals are not supported")

        if name == "in" or not self._called(i):
            is_local = name == self._variable and i < self._loop_end
            if not (is_member or is_local or name in (*VARIABLES, *_KEYWORDS)):
                self._fail(token, f"there is no variable {name}")
            if name == "headers" and not is_member:
                self._note_headers(i)
        elif is_member and name in MACROS:
            self._note_loop(i)
        elif is_member and name == "matches":
            self._note_pattern(i)
        elif is_member and _TIME_GETTER.fullmatch(name):
            if self._text(i + 2) != ")":
                self.never = f"{name} takes no time zone: times are in UTC, durations have none"
        elif name not in (_METHODS if is_member else _FUNCTIONS):
            self._fail(token, f"{name} is not a basic function")

    def _ends_value(self, i: int) -> bool:
        if self._is(i, "operator"):
            return self._text(i) in (")", "]", "}")
        return self._text(i) not in ("", "in")

    def _note_loop(self, i: int) -> None:
        """Checks a macro. It must iterate over `headers` or a list literal, and cannot be nested in
        another, so that the number of its iterations is known."""
        start = self.partner[i - 2] if self._text(i - 2) == "]" else i - 2
        over_headers = self._text(start) == "headers" and self._text(start - 1) != "."
        over_list = self._text(start) == "[" and not self._ends_value(start - 1)
        if not (over_headers or over_list) or start < self._loop_end:
            self._fail(self.tokens[i], "this loop is nested, or not over headers or a list literal")
        self._variable, self._loop_end = self._text(i + 2), self.partner[i + 1]
        if self._variable in (*VARIABLES, *_KEYWORDS) or self._text(i + 3) != ",":
            self._fail(self.tokens[i], "a loop takes a new variable and a condition on it")

        commas = sum(token.text == "," for token in self.tokens[start:i])
        self._iterations = HEADERS_MAX if over_headers else 1 + commas
        body = self.tokens[i + 1 : self._loop_end]
        searches = sum(token.text in _SEARCHING for token in body)
        self._loops += 1
        self._steps += self._iterations * len(body)
        self._cost += self._iterations * (0.1 * len(body) + 6 * searches) + 1200 * over_headers

    def _note_pattern(self, i: int) -> None:
        """Notes the regular expression of a call of matches. It must be one string, so that its
        cost is known."""
        literal = _LITERAL.fullmatch(self._text(i + 2))
        if not literal or self.partner[i + 1] != i + 3 or i < self._loop_end:
            self._fail(self.tokens[i], "matches takes one string literal, outside of loops")
        pattern = literal["body"]
        if literal["prefix"].lower() != "r":
            if re.search(r"""\\[^\\'"]""", pattern.replace("\\\\", "")):
                self._fail(self.tokens[i], "a regular expression with escapes is written as r'…'")
            pattern = re.sub(r"(?s)\\(.)", r"\1", pattern)
        self.patterns.append(pattern)

    def _note_headers(self, i: int) -> None:
        if (name := self._header(i)) is None:
            self.headers = None
        elif self.headers is not None:
            self.headers.add(name)
        if self._text(i + 1) not in (".", "[") and self._text(i - 1) != "in":
            self._cost += 200  # for a use of all headers as one value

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


# Matches one element of a regular expression: an escape, a set, a count, flags, the opening of a
# group, or a character.
_ATOM = re.compile(
    r"""(?sx) \\[pPxuUb]\{\w*\} | \\[pP]?. | \[\^?\]?(?:\[:\^?[a-z]+:\]|\\.|[^\]\\])*\]?
      | \{\ *[0-9]{1,9}\ *(?:,\ *[0-9]{0,9}\ *)?\} | \(\?(?:[a-zA-Z-]*[:)]|P?<[\w.]*>) | ."""
)


def _regex_size(pattern: str) -> int:
    """Returns about how large a regular expression becomes when it is compiled. Characters count 1,
    sets 10, classes up to 300, and repetitions as often as they repeat."""
    sizes = [0]  # of the whole, and of the groups that are open
    last = 0  # the size of the last atom, which a repetition repeats
    for atom in _ATOM.findall(pattern):
        if atom == r"\Q":  # It changes the meaning of the atoms that follow.
            return REGEX_SIZE_MAX + 1
        if atom[0] == "{" and atom != "{":
            times = max(1, *map(int, re.findall("[0-9]+", atom)))
            sizes[-1] += last * (times - 1)
            last *= times
        elif atom in "*+?":
            sizes[-1] += 1
        elif atom[0] == "(":
            sizes += [] if atom[-1] == ")" else [1]
        else:
            last = sizes.pop() if atom == ")" and len(sizes) > 1 else _atom_size(atom)
            sizes[-1] += last
    ignores_case = re.search(r"\(\?[a-z-]*i", pattern)
    return sum(sizes) * (2 if ignores_case else 1)


def _atom_size(atom: str) -> int:
    if atom[0] == "[":
        return 10 + sum(map(_atom_size, _ATOM.findall(atom[1:-1].lstrip("^]").replace("[", "a"))))
    if re.match(r"\\[wWpP]", atom):
        return 300
    return 50 if re.match(r"\\[dDsSbB]", atom) else 10 if atom == "." else len(atom)
