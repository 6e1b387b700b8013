"""Respells a basic expression so that the CEL engine can parse it. Pure.

The limits of `filter_syntax` allow an expression to nest deeper than the engine's parser does, as a
chain of fifty conditions would. Such expressions are stored, and must compile. So about half of a
deep expression gets a name, as in `cel.bind(name, HALF, REST)`, and both halves are treated in the
same way. The depth then grows only with the logarithm of the size. The engine evaluates a named
part only where it is used, so results, errors and costs stay the same.

The parser also refuses three spellings that stored expressions may have: `existsOne`, `[,]`, and a
raw string with a backslash before a quote.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import count

from spillway.contract.filter_syntax import MACROS, Tokens

# The engine parses 32 levels. This leaves room for the names, and for the templates of `rewrites`.
HEIGHT_MAX = 12

_BINDING = {
    "||": 1,
    "&&": 2,
    **dict.fromkeys(("==", "!=", "<", "<=", ">", ">=", "in"), 3),
    **dict.fromkeys("+-", 4),
    **dict.fromkeys("*/%", 5),
}
_RAW = re.compile(r"""(?s)(?P<bytes>[bB]?)[rR](?P<quote>"{3}|'{3}|"|')(?P<body>.*)(?P=quote)""")


def respelled(tokens: Tokens) -> str:
    """Returns an expression with the same meaning. One that needs no change is returned as it is,
    so that errors name the right place. So is one that is not valid."""
    parser = _Parser(tokens)
    try:
        root = parser.whole()
    except SyntaxError, RecursionError:
        return tokens.text
    if root.height <= HEIGHT_MAX and not parser.changed:
        return tokens.text
    names = (name for number in count() if (name := f"_{number}") not in tokens.text)
    return _shallow(root, names)


class _Term:
    """A part of an expression: its own tokens, and the terms between them."""

    def __init__(self, *parts: str | _Term, is_loop: bool = False) -> None:
        self.parts = parts
        self.is_loop = is_loop  # Its terms may use its variable, so they cannot be moved out of it.
        self.terms = [part for part in parts if isinstance(part, _Term)]
        self.size: int = 1 + sum(term.size for term in self.terms)
        self.height: int = 1 + max((term.height for term in self.terms), default=0)
        if "||" in parts[1:2] or "&&" in parts[1:2]:  # The engine makes a balanced tree of these.
            self.height += len(self.terms).bit_length() - 1


def _shallow(root: _Term, names: Iterator[str]) -> str:
    """Returns the text of a term, in which the parts that make it too deep have names."""
    above, half = [], root
    while root.height > HEIGHT_MAX and half.terms and not half.is_loop:
        largest = max(half.terms, key=lambda term: term.size)
        if 2 * largest.size <= root.size:
            break
        above.append(half)
        half = largest
    text = " ".join(part if isinstance(part, str) else _shallow(part, names) for part in half.parts)
    if not above:
        return text
    name = next(names)
    rest = _Term(name)
    for term in reversed(above):
        rest, half = _Term(*(rest if part is half else part for part in term.parts)), term
    return f"cel.bind({name}, {text}, {_shallow(rest, names)})"


class _Parser:
    """Finds the terms of an expression by CEL's grammar. Its methods raise SyntaxError."""

    def __init__(self, tokens: Tokens) -> None:
        self._rest = ["", *(token.text for token in reversed(tokens.tokens))]
        self.changed = False  # whether any token was respelled

    def whole(self) -> _Term:
        root = self._expression()
        if self._rest[-1]:
            raise SyntaxError
        return root

    def _take(self, expected: str = "") -> str:
        if not self._rest[-1] or expected not in ("", self._rest[-1]):
            raise SyntaxError
        return self._rest.pop()

    def _expression(self) -> _Term:
        condition = self._operation(1)
        if self._rest[-1] != "?":
            return condition
        return _Term(
            condition, self._take(), self._operation(1), self._take(":"), self._expression()
        )

    def _operation(self, binding_min: int) -> _Term:
        """Parses operands that are joined by operators which bind at least this tightly."""
        term = self._operand()
        while (binding := _BINDING.get(operator := self._rest[-1], 0)) >= binding_min:
            parts: list[str | _Term] = [term, self._take(), self._operation(binding + 1)]
            while operator in ("||", "&&") and self._rest[-1] == operator:
                parts += self._take(), self._operation(binding + 1)
            term = _Term(*parts)
        return term

    def _operand(self) -> _Term:
        signs = []
        while self._rest[-1] in ("!", "-"):
            signs.append(self._take())
        term = self._primary()
        while self._rest[-1] in (".", "["):
            term = _Term(term, *self._bracket()) if self._rest[-1] == "[" else self._member(term)
        if not signs:
            return term
        return _Term(*signs, term) if term.terms else _Term(*signs, *term.parts)

    def _primary(self) -> _Term:
        if self._rest[-1] in ("(", "[", "{"):
            return _Term(*self._bracket())
        first = self._take()
        if (raw := _RAW.fullmatch(first)) and re.search(r"\\['\"\r]", first):
            body = re.sub(r"[\\'\r\n]", lambda found: f"\\x{ord(found[0]):02x}", raw["body"])
            first, self.changed = f"{raw['bytes']}'{body}'", True
        if self._rest[-1] != "(":
            return _Term(first)
        parts = self._bracket()
        if first == "has" and isinstance(field := parts[1], _Term):
            parts[1:2] = field.parts  # It must be written out here, so it cannot get a name.
        return _Term(first, *parts)

    def _member(self, operand: _Term) -> _Term:
        dot, name = self._take(), self._take()
        if self._rest[-1] != "(":
            return _Term(operand, dot, name)
        if name == "existsOne":
            name, self.changed = "exists_one", True
        return _Term(operand, dot, name, *self._bracket(), is_loop=name in MACROS)

    def _bracket(self) -> list[str | _Term]:
        """Parses a pair of brackets, with the elements, entries or arguments between them."""
        parts: list[str | _Term] = [self._take()]
        if self._rest[-2:] in (["]", ","], ["}", ","]):
            self._take()
            self.changed = True
        while self._rest[-1] not in (")", "]", "}"):
            parts.append(self._take() if self._rest[-1] in (",", ":") else self._expression())
        return [*parts, self._take()]
