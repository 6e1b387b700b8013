"""Matches names with patterns: text with stars that stand for any characters.

Patterns come from clients, so they are not made into regular expressions: one with many stars could
backtrack for ever.
"""

from __future__ import annotations

from typing import AnyStr


def fits[AnyStr: (bytes, str)](parts: tuple[AnyStr, ...], name: AnyStr) -> bool:
    """Returns whether a name consists of these parts, in order, with anything between them. `parts`
    are what the stars of a pattern separate, so there are at least two. Taking each part where it
    first occurs leaves the most to those behind it, so one pass decides."""
    first, last = parts[0], parts[-1]
    end = len(name) - len(last)
    at = len(first)
    if end < at or not name.startswith(first) or not name.endswith(last):
        return False
    for part in parts[1:-1]:
        at = name.find(part, at, end)
        if at < 0:
            return False
        at += len(part)
    return True


def matches(pattern: str, name: str) -> bool:
    """Returns whether a name matches a pattern, which may have no star."""
    return fits(tuple(pattern.split("*")), name) if "*" in pattern else pattern == name
