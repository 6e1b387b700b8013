"""Matches names with several patterns."""
from __future__ import annotations

from collections.abc import Callable, Sequence

from spillway.contract.patterns import fits


def matcher(patterns: Sequence[str]) -> Callable[[str], bool]:
    """Returns a function that tells whether a name fits one of the patterns, in which '*' stands for any characters. Without patterns, all
    names fit."""
    names = frozenset(pattern for pattern in patterns if "*" not in pattern)
    stars = [tuple(pattern.split("*")) for pattern in patterns if "*" in pattern]
    return lambda name: not patterns or name in names or any(fits(parts, name) for parts in stars)
