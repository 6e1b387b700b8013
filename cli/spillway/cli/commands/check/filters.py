"""Finds the filters whose result may have changed with the upgrade from version 0.8.0.

Up to that version, basic filters ran on another CEL engine. The table below has the differences
that a comparison of the two engines found. Only the text of a filter is read, so this also works
before the nodes are upgraded. Nodes do not record when a filter was stored, so newer ones are
listed, too.
"""

from __future__ import annotations

import re
from functools import lru_cache

from spillway.contract.filter_syntax import BasicChecker, FilterError, Tokens

# Each pattern is searched in a filter's tokens, which are joined by spaces. Strings are left empty.
_IN_CODE = {
    # What is also indexed is no string.
    r"(?<!headers \. )\bsize \((?! headers \)|( [\w .]+) \).*\1 \[)": (
        "size counts characters, not bytes"
    ),
    r"\btimestamp \(": (
        "a timestamp is converted to UTC, and needs a T between its date and its time"
    ),
    r"\bduration \(": (
        "a duration cannot contain spaces or exponents, string() writes it in seconds, and "
        "getMilliseconds leaves out its whole seconds"
    ),
    r"\bstring \(": "string(2.0) is '2.0', string(true) works, and invalid UTF-8 fails",
    r"\b(?:u?int|double) \(": "conversions accept more, such as spaces around a number",
    r"^(?=.* [-+*/] ).*(?:\bdouble \(|\.\d|\b\d+[eE])": (
        "arithmetic can mix integers and floating-point numbers"
    ),
    r"(?:^|[^\w)\]}' ] )- (?![\d.]|u?int |double |size )": "a minus sign does not negate a bool",
    r"\+ (?:\( )*(?:body|item|\{|headers(?! [.\[]))": "a map cannot be added to a list",
    r"headers (?:\. \w+|\[ '' \]) [<>]|[<>]=? headers (?:\[|\. (?!size \())": (
        "a NUL in a header sorts after other characters"
    ),
    r"\b(?:all|exists) \( .*(?:headers [.\[]|[-*/%])": (
        "exists and all ignore an error, such as a missing header, if another element decides"
    ),
}
_IN_PATTERNS = {
    r"\\[wdsbWDSB]": r"in regular expressions, \w, \d, \s and \b know only ASCII",
    r"\\[pP](?!\{[A-Z][a-z]?\}|[A-Z])|\\[<>uU]|\\b\{|\[[^\]]*(?:\[(?!:)|&&|--|~~)"
    r"|(?:[*+?]|[\d,]\})(?:[*+{]|\?\?)|\{[\d,]* |\(\?P?<\w*\.": (
        r"regular expressions have RE2's syntax, without \u, \<, \>, \b{…}, long names in \p{…}, "
        "operations on sets, and repeated repetitions"
    ),
}
_NUL = re.compile(r"\0|\\(?:000|[xX]00|u0000|U0{8}|x\{0+\})")


@lru_cache(1024)  # Many tenants have the same filter.
def differences(place: str, text: str, variables: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Returns a sentence for each way in which an expression's result may have changed. `place`
    says where it is set. `variables` are those of an expression that reads a batch's response."""
    try:
        source = Tokens(text) if variables else BasicChecker(text)
    except FilterError:  # It is empty, or it always ran on the present engine.
        return ()
    if variables and not source.is_flat(variables):
        return ()
    words = [token.text for token in source.tokens]
    code = " ".join(re.sub(r"(?s)['\"].*", "''", word) for word in words)
    patterns = [words[at + 2] for at, word in enumerate(words[:-2]) if word == "matches"]
    found = [what for sign, what in _IN_CODE.items() if re.search(sign, code)]
    found += [
        what
        for sign, what in _IN_PATTERNS.items()
        if any(re.search(sign, pattern) for pattern in patterns)
    ]
    keys = [
        word.strip("'\"")
        for before, word, after in zip(words, words[1:], words[2:], strict=False)
        if before in ("{", ",") and after == ":"
    ]
    if len(set(keys)) < len(keys):
        found.append("a map fails if it has a key twice")
    if _NUL.search(text):
        found.append("a NUL in a string literal does not match one in a message")
    return tuple(
        f"{place} may give another result than in version 0.8.0, because {what}" for what in found
    )
