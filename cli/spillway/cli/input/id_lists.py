"""Reads lists of users' ids as people save them: one on each line, a column of a spreadsheet, or a
JSON array.

An id that is read wrongly erases nobody, or somebody else. So whatever could mean two things is
refused.
"""

from __future__ import annotations

import csv
import io
import json
import re
from pathlib import Path

from spillway.cli.input import csv_rows
from spillway.cli.input.files import Utf8Reader
from spillway.cli.input.opening import opened
from spillway.client.errors import InvalidArgument

# Unquoted, these may separate columns. A bar does not, because ids such as "auth0|123" contain it.
_OTHER_DELIMITER = re.compile(r"[;\t]")
_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u200b]")
# PowerShell and the shells of databases draw this below the heading of a table.
_RULE = re.compile(r"[+|]?-[-+| ]*")
_JSON = re.compile(r'\s*(?:\[|\{\s*")')


def read_ids(path: str, column: str | None) -> list[str]:
    """Returns the ids in a file; - is standard input. With `column`, it is CSV with a header.
    Raises InvalidArgument."""
    try:
        with opened(Path(path)) as source:
            ids = (
                _listed(Utf8Reader(source))
                if column is None
                else _in_column(Utf8Reader(source), column)
            )
    except OSError as error:
        raise InvalidArgument("--file", f"cannot read {path!r}: {error.strerror}") from None
    except InvalidArgument as error:
        raise InvalidArgument("--file", f"{path}: {error.field}: {error.description}") from None
    return [identifier for identifier in ids if identifier]


def _in_column(text: Utf8Reader, column: str) -> list[str]:
    ids = []
    for number, row in (numbered for chunk in csv_rows.rows(text) for numbered in chunk):
        if column not in row.parsed:
            raise InvalidArgument(
                "--column",
                f"the header has no column {column!r}; its columns are "
                f"{', '.join(map(repr, row.parsed))}",
            )
        ids.append(_checked(number, row.parsed[column].strip()))
    return ids


def _listed(text: Utf8Reader) -> list[str]:
    whole = text.whole("split it into several files").decode()
    if _JSON.match(whole):
        return _in_json(whole)
    # Files that were joined have a byte-order mark where each of them begins.
    lines = (line.removeprefix("\ufeff") for line in io.StringIO(whole, newline=None))
    return [_in_line(number, line) for number, line in enumerate(lines, 1)]


def _in_json(text: str) -> list[str]:
    try:
        # An id that is written as a number keeps its exact digits.
        ids = json.loads(text, parse_int=str, parse_float=str)
    except ValueError, RecursionError:
        ids = None
    if not isinstance(ids, list) or not all(isinstance(identifier, str) for identifier in ids):
        raise InvalidArgument(
            "line 1",
            "the input looks like JSON, but is not an array of ids; if an id really begins like "
            "this, put it in double quotes",
        )
    return ids


def _in_line(number: int, line: str) -> str:
    cell = line.strip().rstrip(",; \t")  # spreadsheets save emptied columns
    if _RULE.fullmatch(cell):
        raise InvalidArgument(
            f"line {number}",
            "this is the rule of a printed table, whose heading would be taken for an id; save "
            "only the ids, as `Select-Object -ExpandProperty` does in PowerShell",
        )
    is_quoted = cell.startswith('"')
    try:
        cells = next(csv.reader([cell], strict=True)) or [""]
    except csv.Error:
        cells = []
    is_csv = csv_rows.TYPE_LINE.fullmatch(line) or (not is_quoted and _OTHER_DELIMITER.search(cell))
    if len(cells) != 1 or is_csv:
        raise InvalidArgument(
            f"line {number}",
            "expected one id on the line; for CSV with a header, select the id column with "
            "--column. Put an id that contains a comma or a semicolon in double quotes",
        )
    return _checked(number, cells[0] if is_quoted else cells[0].strip())


def _checked(number: int, text: str) -> str:
    if found := _CONTROL.search(text):
        raise InvalidArgument(
            f"line {number}",
            f"the id contains the control character {found[0]!r}: save the file as UTF-8, or give "
            "that id with --key",
        )
    csv_rows.refuse_spoiled_id(f"line {number}", text)
    return text
