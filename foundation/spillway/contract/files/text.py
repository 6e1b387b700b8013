"""Decodes and parses the text, TOML and JSON files that people write, with helpful errors.

Text is UTF-8 or UTF-16, as editors and shells save them. The parsers wrap those of the standard
library, and refuse input that would take very much memory or time.
"""

from __future__ import annotations

import json
import re
import tomllib
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any

import webencodings
from spillway.contract.json_depth import check_depth

CR_LINE_ENDINGS = "the file has CR line endings; save it with LF or CRLF line endings"
_END_OF_FILE = "\x1a"
# Web pages and word processors put these in place of plain spaces and quotes.
_LOOKALIKES = {
    "\u00a0": "a no-break space",
    "\u201c": "a typographic quote",
    "\u201d": "a typographic quote",
    "\u2018": "a typographic quote",
    "\u2019": "a typographic quote",
}


class NotText(ValueError):
    """A file is not text in an encoding that can be read."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(f"line {line}: {reason}")
        self.line = line
        self.reason = reason


def text_of(content: bytes) -> str:
    """Decodes a whole file, as `texts_of` does."""
    return "".join(texts_of([content]))


def texts_of(chunks: Iterable[bytes]) -> Iterator[str]:
    """Decodes a file by its byte-order mark, while it arrives. Without a mark it must be UTF-8,
    because anything else would be a guess. Raises NotText."""
    line, held = 1, ""
    try:
        texts, encoding = webencodings.iter_decode(chunks, webencodings.UTF8, errors="strict")
        for text in texts:
            # UTF-32, and UTF-16 without a mark, can decode without an error, but to other text.
            if (place := text.find("\0")) >= 0:
                raise NotText(
                    line + text.count("\n", 0, place),
                    "it has a NUL character, as in UTF-32, UTF-16 without a byte-order mark, or "
                    "binary data; save the file as UTF-8 text",
                )

            # The bytes of CRLF in UTF-8 decode to this code point, which Unicode has not assigned.
            if encoding.name == "utf-16le" and (place := text.find("\u0a0d")) >= 0:
                raise NotText(
                    line + text.count("\n", 0, place),
                    "the file begins as UTF-16, but text in another encoding was appended; write "
                    "all of it again as UTF-8",
                )
            # Windows' `copy` ends a file with Ctrl-Z, so that is text only if something follows it.
            text, held = held + text, _END_OF_FILE if text.endswith(_END_OF_FILE) else ""
            if text := text.removesuffix(held):
                yield text
            line += text.count("\n")
    except UnicodeDecodeError as error:
        if line == 1 and error.object.startswith(b"PK\3\4"):
            raise NotText(
                1, "it is a workbook or a ZIP archive; save the sheet as CSV, or unpack the archive"
            ) from None
        raise NotText(
            line + error.object[: error.start].decode(error.encoding).count("\n"),
            f"it is not {error.encoding.upper()} text; save the file as UTF-8, or unpack it if it "
            "is compressed",
        ) from None


KEY_PARTS_MAX = 32  # in a dotted key, because the parser's memory grows with their square
DIGITS_MAX = 40  # in a number; enough for 128 bits
_TOKEN = re.compile(
    r"""
    (?P<comment>\#[^\n]*) | (?P<space>[ \t]+) | (?P<dot>\.)
  | (?P<part>\"{3}[\s\S]*?\"{3} | '{3}[\s\S]*?'{3} | "(?:\\.|[^"\\\n])*" | '[^'\n]*' | [A-Za-z0-9_+-]+)
  | (?P<other>[\s\S])
""",  # noqa: E501
    re.VERBOSE,
)
_DIGITS = re.compile(rf"[0-9][0-9_]{{{DIGITS_MAX},}}")


def parse_toml(text: str) -> dict[str, Any]:
    """Parses TOML. Raises ValueError, which also names characters on the line that only look right,
    such as typographic quotes."""
    _check_keys(text)
    try:
        found = tomllib.loads(text)
    except RecursionError:
        raise ValueError(
            "the TOML cannot be read: arrays or tables are nested too deeply"
        ) from None
    except tomllib.TOMLDecodeError as error:
        if "\r" in text and "\n" not in text:
            raise ValueError(CR_LINE_ENDINGS) from None
        line = re.search(r"at line (\d+)", str(error))
        lookalike = (
            next((c for c in text.splitlines()[int(line[1]) - 1] if c in _LOOKALIKES), "")
            if line is not None
            else ""
        )
        raise ValueError(
            f"it is not TOML: {error}"
            + (f"; the line has {_LOOKALIKES[lookalike]}" if lookalike else "")
        ) from None
    except ValueError as error:
        # Python's own text tells people to raise a limit in Python.
        if long := _DIGITS.search(text):
            raise ValueError(
                f"line {_line(text, long)}: a number has {len(long.group())} digits; the limit is "
                f"{DIGITS_MAX}"
            ) from None
        raise error
    _check_numbers(found)
    return found


def without_repeats(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Makes an object of JSON. Raises ValueError for a repeated key, as TOML does, because its
    second value would silently replace the first."""
    found = dict(pairs)
    if len(found) < len(pairs):
        [(key, _)] = Counter(key for key, _ in pairs).most_common(1)
        raise ValueError(f"the key {key[:100]!r} appears twice in one object; remove one")
    return found


def parse_json(text: str, **options: Any) -> Any:
    """Parses JSON. The `options` are those of json.loads. Raises ValueError."""
    options.setdefault("object_pairs_hook", without_repeats)
    try:
        check_depth(text.encode(errors="replace"))
        return json.loads(text, parse_int=_integer, **options)
    except RecursionError:
        raise ValueError("arrays or objects are nested too deep") from None
    except json.JSONDecodeError as error:
        if lookalike := _LOOKALIKES.get(text[error.pos : error.pos + 1]):
            raise ValueError(f"line {error.lineno} has {lookalike}; type a plain one") from None
        raise


def _integer(digits: str) -> int:
    if len(digits) > DIGITS_MAX:
        raise ValueError(f"a number has {len(digits)} digits; the limit is {DIGITS_MAX}")
    return int(digits)


def _check_keys(text: str) -> None:
    """Raises ValueError for dotted keys with so many parts that the parser would need far more
    memory than the text has."""
    parts = 0
    for token in _TOKEN.finditer(text):
        if token.lastgroup == "part":
            parts += 1
            if parts > KEY_PARTS_MAX:
                raise ValueError(
                    f"line {_line(text, token)}: a key has more than {KEY_PARTS_MAX} parts"
                )
        elif token.lastgroup not in ("dot", "space"):
            parts = 0


def _check_numbers(value: Any, name: str = "") -> None:
    """Raises ValueError for numbers that are too large to be printed. Hexadecimal ones get past
    `_DIGITS`."""
    if isinstance(value, int) and value.bit_length() > DIGITS_MAX * 4:
        raise ValueError(f"{name}: the number is too large")
    if not isinstance(value, dict | list):
        return
    for key, item in value.items() if isinstance(value, dict) else enumerate(value):
        _check_numbers(item, f"{name}.{key}" if name else str(key))


def _line(text: str, token: re.Match[str]) -> int:
    return text.count("\n", 0, token.start()) + 1
