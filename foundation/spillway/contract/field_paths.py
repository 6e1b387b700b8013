"""Reads and writes the paths that name fields of an event, such as `context.traits.email`. Pure.

`*` stands for any one key or item. A path also passes through arrays without it. A
backslash takes the special meaning from the next character. Paths are stored in settings.
"""

from __future__ import annotations

import re
from typing import Final

PATHS_MAX: Final = 100  # in one list
PATH_LENGTH_MAX: Final = 255

Path = tuple[str | None, ...]  # None stands for any key

_SPECIAL: Final = re.compile(r"[\\.*\[\],]")
_KEY: Final = re.compile(r"\*|(?:[^\\.*\[\],]|\\.)+")
_ESCAPE: Final = re.compile(r"\\(.)")
_WRITTEN_KEY: Final = re.compile(r"\.((?:[^\\.]|\\.)*)")  # an event's key may be empty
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
    return tuple(None if key == "*" else _unescaped(key) for key in _KEY.findall(text))


def _unescaped(key: str) -> str:
    return "".join(_ESCAPE.split(key))


def split_paths(text: str) -> tuple[str, ...]:
    """Returns the paths in a text that has commas or line breaks between them."""
    items = (item.strip() for item in re.findall(r"(?:\\.|[^,\n])+", text))
    return tuple(filter(None, items))


def stands_for_items(key: str | None) -> bool:
    """Returns whether a part of a path can mean the items of an array. An index means all of them,
    since their order may change."""
    return key is None or key.isdecimal()


def path_text(keys: list[str]) -> str:
    """Returns the path of the field that these keys lead to."""
    return ".".join([key if key.isidentifier() else _SPECIAL.sub(_escaped, key) for key in keys])


def _escaped(special: re.Match[str]) -> str:
    return "\\" + special[0]


class FieldMatcher:
    """Compares paths with a field that `path_text` has written, in one step for each of their keys.

    Sets of positions in the field are bit masks, where bit 0 stands for its first key.
    """

    def __init__(self, field: str) -> None:
        if "\\" in field:
            keys = [_unescaped(key) for key in _WRITTEN_KEY.findall("." + field)]
        else:
            keys = field.split(".") if field else []
        self._all_positions = (1 << len(keys)) - 1
        self._positions: dict[str, int] = {}
        for position, key in enumerate(keys):
            self._positions[key] = self._positions.get(key, 0) | 1 << position

    def is_covered_by(self, path: Path) -> bool:
        """Returns whether a path may name the field, or one above it."""
        reached = 1  # the positions at which the path's next key may stand
        for key in path:
            fitting = self._all_positions if key is None else self._positions.get(key, 0)
            passed = (reached & fitting) << 1
            # After the first key, a star may also stand for the items of an array, which the field
            # does not show.
            reached = passed | reached if reached > 1 and stands_for_items(key) else passed
            if not reached:
                return False
        return True
