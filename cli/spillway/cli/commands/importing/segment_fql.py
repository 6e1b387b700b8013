"""Translates conditions in Segment's filter language, FQL, into filters in CEL. It does no I/O.

A filter reads a message's headers, but not its payload. So only conditions on `type` and `event`
can be translated. Anything that is in doubt is refused, because a wrong translation would let
events through that Segment has kept back.
"""

from __future__ import annotations

import json
import re
from collections import deque
from itertools import islice

ALWAYS = "true"
# Longer conditions give filters that nodes refuse. This also bounds the parser's recursion.
TOKENS_MAX = 400
_TOKEN = re.compile(r"""("(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)*'|!=|[\w.-]+|\S)""", re.DOTALL)
_HEADERS = ("type", "event")
_JOINERS = {"and": " && ", "AND": " && ", "or": " || ", "OR": " || "}


class Untranslatable(ValueError):
    """A filter cannot say what the condition says."""


def filter_of(condition: str) -> str:
    """Returns an expression that can stand beside `!`, `&&` and `||`. Raises Untranslatable."""
    tokens = deque(found[0] for found in islice(_TOKEN.finditer(condition), TOKENS_MAX + 1))
    if len(tokens) > TOKENS_MAX:
        raise Untranslatable
    expression = _series(tokens)
    if tokens:
        raise Untranslatable
    return expression


def _series(tokens: deque[str]) -> str:
    """Reads terms that are joined by one operator. FQL's manual gives `and` no precedence over
    `or`, so a mix of them without brackets is left unread, and thereby refused."""
    terms = [_term(tokens)]
    joiner = tokens[0] if tokens else ""
    while joiner in _JOINERS and _skip_if_next(tokens, joiner):
        terms.append(_term(tokens))
    return f"({_JOINERS[joiner].join(terms)})" if len(terms) > 1 else terms[0]


def _term(tokens: deque[str]) -> str:
    word = _next(tokens)
    if word in ("all", "true"):
        return ALWAYS
    if word == "!" and tokens and tokens[0] not in _HEADERS:
        return f"(!{_term(tokens)})"
    if word == "(":
        inner = _series(tokens)
        _expect(tokens, ")")
        return inner
    if word in ("contains", "match"):
        _expect(tokens, "(")
        header = _header(_next(tokens))
        _expect(tokens, ",")
        text = _string(_next(tokens))
        _expect(tokens, ")")
        test = f".contains({_quoted(text)})" if word == "contains" else _glob_test(text)
        return _guarded_test(header, test)
    return _comparison(_header(word), tokens)


def _comparison(header: str, tokens: deque[str]) -> str:
    operator = _next(tokens)
    if operator == "in":
        _expect(tokens, "[")
        texts = [_string(_next(tokens))]
        while _skip_if_next(tokens, ","):
            texts.append(_string(_next(tokens)))
        _expect(tokens, "]")
        return _guarded_test(header, f" in [{', '.join(map(_quoted, texts))}]")
    if operator not in ("=", "!="):
        raise Untranslatable
    if _skip_if_next(tokens, "null"):
        is_equal = f'(!("{header}" in headers))'
    else:
        is_equal = _guarded_test(header, f" == {_quoted(_string(_next(tokens)))}")
    return is_equal if operator == "=" else f"(!{is_equal})"


def _guarded_test(header: str, test: str) -> str:
    """Returns a test of a header that is false if the header is missing, as in FQL. In CEL alone,
    that would be an error."""
    return f'("{header}" in headers && headers["{header}"]{test})'


def _glob_test(pattern: str) -> str:
    """Translates a pattern that has `*` at most at its two ends."""
    middle = pattern.strip("*")
    if re.search(r"[*?\[\\]", middle):
        raise Untranslatable
    by_stars = {(True, True): "contains", (True, False): "endsWith", (False, True): "startsWith"}
    method = by_stars.get((pattern.startswith("*"), pattern.endswith("*")))
    return f".{method}({_quoted(middle)})" if method else f" == {_quoted(middle)}"


def _header(word: str) -> str:
    if word not in _HEADERS:
        raise Untranslatable
    return word


def _string(word: str) -> str:
    """Returns the text of a quoted token. Refuses an empty string, because an event with an empty
    name may have no header."""
    if len(word) < 3 or word[0] not in "\"'":
        raise Untranslatable
    escaped = re.compile(r"\\(.)", re.DOTALL)
    if not set(escaped.findall(word)) <= set("\"'\\") or not word.isprintable():
        raise Untranslatable
    return escaped.sub(r"\1", word[1:-1])


def _quoted(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def _next(tokens: deque[str]) -> str:
    if not tokens:
        raise Untranslatable
    return tokens.popleft()


def _skip_if_next(tokens: deque[str], word: str) -> bool:
    return bool(tokens) and tokens[0] == word and bool(tokens.popleft())


def _expect(tokens: deque[str], word: str) -> None:
    if not _skip_if_next(tokens, word):
        raise Untranslatable
