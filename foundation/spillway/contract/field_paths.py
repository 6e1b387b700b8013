"""Parses and writes the paths that name fields of an event, such as `context.traits.email`. Field
rules use them to say which fields to drop or hash. Pure.

`*` stands for any one key or item. A path also passes through arrays without it. A
backslash takes the special meaning from the next character. Paths are stored in settings.

People also write several paths where one belongs, as in `traits.email;traits.phone`. Such a rule
hides each of them, and the field that it would name as one path.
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
# Characters that separate the items of a list, and are rare in keys. The last four are the
# full-width forms that Chinese and Japanese keyboards write.
_LIST_ITEM: Final = re.compile(r"(?:\\.|[^;,|\t\n\r\v\f\x85\u2028\u2029\uff1b\uff0c\uff5c\u3001])+")
# These are common in keys, too, so what follows them decides whether they separate two paths.
_GAP_OR_ESCAPE: Final = re.compile(r"\\.|([\s&+/:]+(?:(?:and|or)\s+)?)")
# In a Segment call, only these fields have others below them.
_SEGMENT_OBJECTS: Final = frozenset(("traits", "properties", "context", "integrations"))
# Unlike `type` or `name`, these fields are hardly ever the last word of a key.
_SEGMENT_IDS: Final = frozenset(("userId", "anonymousId", "groupId", "previousId", "messageId"))
_QUOTED: Final = re.compile(r"""["'`\u2018\u201c](.+)["'`\u2019\u201d]""")


def paths_of_rule(text: str) -> dict[str, Path]:
    """Returns the paths that one entry of a list of rules hides, by their texts. Raises ValueError.

    An entry that is a valid path never raises, and is always among the results. Earlier releases
    stored such entries, and hid that path.
    """
    parts = parts_of(text) if len(text) <= PATH_LENGTH_MAX else []
    if parts and parts != [text.strip()] and not is_path(text):
        return {part: parse_path(part) for part in parts}
    paths = {text: parse_path(text)}
    paths.update({part: parse_path(part) for part in parts if is_path(part)})
    return paths


def parts_of(text: str) -> list[str]:
    """Returns the paths that the writer of a rule has probably meant, which may be malformed."""
    parts = [
        _unquoted(word.strip())
        for item in _LIST_ITEM.findall(text)
        for word in _split_at_gaps(item.strip())
    ]
    return [part for part in parts if part]


def _unquoted(text: str) -> str:
    match = _QUOTED.fullmatch(text)
    return text if match is None else match[1]


def _split_at_gaps(item: str) -> list[str]:
    """Splits `traits.email traits.phone`, but not `traits.first name`."""
    gaps = [match.span() for match in _GAP_OR_ESCAPE.finditer(item) if match[1]]
    parts: list[str] = []
    start = 0
    for at, gap in enumerate(gaps):
        word_end = gaps[at + 1][0] if at + 1 < len(gaps) else len(item)
        before, word = item[start : gap[0]], item[gap[1] : word_end]
        if _begins_a_path(_unquoted(_ESCAPE.sub("_", word)), _unquoted(_ESCAPE.sub("_", before))):
            parts.append(before)
            start = gap[1]
    return [*parts, item[start:]]


def _begins_a_path(word: str, before: str) -> bool:
    """Returns whether a word is more likely to begin a path than to continue the one before it."""
    if not before or before.endswith("."):
        return False
    if word in _SEGMENT_IDS or before in _SEGMENT_IDS:
        return True
    if "." not in word.strip("."):
        return False
    first_key = word.partition(".")[0]
    if first_key == "*" or first_key in _SEGMENT_OBJECTS:
        return True
    # In `properties.Billing Address.city`, the second half cannot be a field of a Segment call.
    return "." in before and before.partition(".")[0] not in _SEGMENT_OBJECTS


def is_path(text: str) -> bool:
    """Returns whether `parse_path` accepts a text."""
    try:
        parse_path(text)
    except ValueError:
        return False
    return True


def parse_path(text: str) -> Path:
    """Returns the keys of a path. Raises ValueError, also for the notations of other tools, such as
    JSONPath, which would hide nothing here."""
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


def keys_of(field: str) -> list[str]:
    """The inverse of `path_text`."""
    if "\\" in field:
        return [_unescaped(key) for key in _WRITTEN_KEY.findall("." + field)]
    return field.split(".") if field else []


def _escaped(special: re.Match[str]) -> str:
    return "\\" + special[0]


class FieldMatcher:
    """Tells whether paths cover one field, which is given as `path_text` writes it.

    A star can skip an array, so a path's next key may fit at several positions of the field. Such a
    set of positions is a bit mask, where bit 0 stands for the field's first key.
    """

    def __init__(self, field: str) -> None:
        keys = keys_of(field)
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
