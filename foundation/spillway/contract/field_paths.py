"""Reads and writes the paths that name fields of an event, such as `context.traits.email`. Pure.

`*` stands for any one key or item. A path also passes through arrays without it. A
backslash takes the special meaning from the next character. Paths are stored in settings.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

PATHS_MAX: Final = 100  # in one list
PATH_LENGTH_MAX: Final = 255

Path = tuple[str | None, ...]  # None stands for any key

_SPECIAL: Final = re.compile(r"[\\.*\[\],]")
_KEY: Final = re.compile(r"\*|(?:[^\\.*\[\],]|\\.)+")
_PATH: Final = re.compile(rf"(?:{_KEY.pattern})(?:\.(?:{_KEY.pattern}))*")


def parse_path(text: str) -> Path:
    """Raises ValueError. It refuses the notations of other tools, which would hide nothing here."""
    if len(text) > PATH_LENGTH_MAX or not text.isprintable():
        raise ValueError(f"a path must have at most {PATH_LENGTH_MAX} printable characters")
    if not _PATH.fullmatch(text) or text != text.strip() or text.startswith(("$.", "/")):
        raise ValueError(
            f"{text!r} is not a path; write keys with dots between them, as in traits.email or "
            "properties.products.sku, and put a backslash before . * [ ] , in a key"
        )
    return tuple(None if key == "*" else re.sub(r"\\(.)", r"\1", key) for key in _KEY.findall(text))


def split_paths(text: str) -> tuple[str, ...]:
    """Returns the paths in a text that has commas or line breaks between them."""
    items = (item.strip() for item in re.findall(r"(?:\\.|[^,\n])+", text))
    return tuple(filter(None, items))


def stands_for_items(key: str | None) -> bool:
    """Returns whether a part of a path can mean the items of an array. An index means all of them,
    since their order may change."""
    return key is None or key.isdecimal()


def path_text(keys: Iterable[str]) -> str:
    """Returns the path of the field that these keys lead to."""
    return ".".join([_SPECIAL.sub(_escaped, key) for key in keys])


def _escaped(special: re.Match[str]) -> str:
    return "\\" + special[0]


def covers(path: Path, field: str) -> bool:
    """Returns whether a path may name a field that `path_text` has written, or one above it."""
    keys = _KEY.findall(field)
    reached = {0}  # how many keys the path may have passed
    for wanted in path:
        text = None if wanted is None else path_text([wanted])
        passed = {at + 1 for at in reached if at < len(keys) and text in (None, keys[at])}
        # A star may also stand for the items of an array, which `field` does not show.
        reached = passed | (reached - {0}) if stands_for_items(wanted) else passed
        if not reached:
            return False
    return True
