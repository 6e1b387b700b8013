"""Reads CSV as spreadsheets save it, and yields each row as a JSON object whose keys are the
header's.

`csv` finds the delimiter and splits the rows. It accepts almost anything, so this module refuses
what could be meant in another way.
"""

from __future__ import annotations

import csv
import re
from collections import deque
from collections.abc import Iterator
from itertools import chain

from spillway.cli.input.csv_extras import ExtraRows
from spillway.cli.input.files import Utf8Reader, Value
from spillway.client.errors import InvalidArgument
from spillway.contract import exact_json
from spillway.contract.files.text import CR_LINE_ENDINGS

DELIMITERS = {",": "comma", ";": "semicolon", "\t": "tab", "|": "bar"}
CELL_CHARACTERS_MAX = 16 << 20
_SNIFFED_CHARACTERS_MAX = 256  # the sniffer's time grows much faster than its input
_ANY_DELIMITER = "".join(DELIMITERS)
_DECLARED = re.compile(r"sep=(.)\n")  # the first line in which Excel is told the delimiter
TYPE_LINE = re.compile(r"#TYPE \S+\n")  # Windows PowerShell writes this above the header
_ROUNDED_OR_FORMULA = re.compile(r'\d(?:[.,]\d+)?E\+\d\d|=".*"')
# Maps words in the errors of `csv` to their causes.
_CAUSES = {
    "end of data": "an opening quote is never closed",
    "field limit": f"a value is longer than {CELL_CHARACTERS_MAX >> 20} MiB, or an opening quote "
    "is never closed",
    "new-line": CR_LINE_ENDINGS,
}


class _Lines:
    """Hands lines to `csv` one by one, and tells when more input had to be read or will have to."""

    def __init__(self, text: Utf8Reader) -> None:
        self._chunks = text.lines()
        self._waiting: deque[tuple[int, bytes]] = deque()
        self.number = 0  # of the latest line
        self.latest = ""
        self.has_run_out = False  # set at the last line that has arrived; the caller clears it

    def __iter__(self) -> _Lines:
        return self

    def __next__(self) -> str:
        if not self._waiting:
            self._waiting.extend(next(self._chunks))
        self.number, line = self._waiting.popleft()
        self.latest = line.decode() + "\n"
        self.has_run_out |= not self._waiting
        return self.latest


def rows(text: Utf8Reader, delimiter: str = "") -> Iterator[list[tuple[int, Value]]]:
    """Yields the rows as JSON objects of text, with the numbers of their first lines, as they
    arrive. Raises InvalidArgument, which names the bad line."""
    if len(delimiter) > 1 or delimiter in ('"', "\r", "\n"):
        raise InvalidArgument(
            "--delimiter",
            f"{delimiter!r} is not a valid delimiter; give one character, such as $'\\t' for a tab",
        )
    lines = _Lines(text)
    blank = f'{_ANY_DELIMITER}{delimiter}" \n'
    # A line with an odd number of quotes begins a name that goes on in the next line.
    filled = (line for line in lines if line.strip(blank) or line.count('"') % 2)
    first = next(filled, "")
    if TYPE_LINE.fullmatch(first):
        first = next(filled, "")
    if declared := _DECLARED.fullmatch(first):
        delimiter, first = delimiter or declared[1], next(filled, "")
    if not first:
        return
    number = lines.number
    # If the first name has a line break, the delimiter is in a later line.
    while first[0] == '"' and first.count('"') % 2 and len(first) < _SNIFFED_CHARACTERS_MAX:
        if not (line := next(lines, "")):
            break
        first += line
    is_guessed = not delimiter
    delimiter = delimiter or _sniffed(first)

    records = _records(number, first, lines, delimiter)
    number, cells = next(records)
    if is_guessed and (other := _unquoted(_ANY_DELIMITER, cells, first)):
        raise InvalidArgument(
            f"line {number}",
            f"the delimiter is ambiguous, because the header has {DELIMITERS[delimiter]}s and "
            f"{DELIMITERS[other]}s: choose one with --delimiter",
        )
    # A header with one name shows no delimiter, and may be a title above the real header. A bar
    # raises no doubt, because ids such as "auth0|123" contain it.
    doubtful = ";\t" if is_guessed and len(cells) == 1 else ""
    if doubtful and re.search("[,;\t]", cells[0]):
        raise InvalidArgument(
            f"line {number}",
            "the whole header is in quotes, as when a spreadsheet has put each row into one cell; "
            "split the rows into columns, or give --delimiter if this is really one name",
        )
    header = _header(number, cells)
    # A title may have as many cells as the table. Then only its words and the gap below it tell.
    title_end = lines.number if " " in first.strip() else None

    found = []
    extras = ExtraRows(first, len(header))
    for number, cells in records:
        if doubtful and (other := _unquoted(doubtful, cells, lines.latest)):
            raise InvalidArgument(
                f"line {number}",
                f"the row has a {DELIMITERS[other]}, but the header has only one name; values "
                "that contain one need quotes, and the header must be the first line",
            )
        if any(cells) and lines.latest.strip():  # spreadsheets save emptied rows
            if title_end is not None and number > title_end + 1:
                raise InvalidArgument(
                    f"line {title_end}",
                    "this may be a title, because an empty row follows it; remove the title, or "
                    "the empty row if this is the header",
                )
            values = _row(number, header, cells, delimiter)
            extras.check(number, cells[: len(header)], lines.latest)
            title_end = None
            found.append((number, values))
        if lines.has_run_out:  # so that rows from a pipe do not wait for later ones
            certain = len(found) - extras.is_latest_in_doubt
            if certain:
                yield found[:certain]
            del found[:certain]
        lines.has_run_out = False
    extras.end()
    if found:
        yield found


def refuse_spoiled_id(where: str, text: str) -> None:
    """Raises InvalidArgument for an id that a spreadsheet has changed. Rounding makes different
    ids equal."""
    if _ROUNDED_OR_FORMULA.fullmatch(text):
        raise InvalidArgument(
            where,
            f"a spreadsheet has saved an id as a rounded number or a formula, {text}; export the "
            "ids again as plain text",
        )


def _sniffed(header: str) -> str:
    try:
        return csv.Sniffer().sniff(header[:_SNIFFED_CHARACTERS_MAX], _ANY_DELIMITER).delimiter
    except csv.Error:  # a single name needs no delimiter
        return ","


def _records(
    number: int, first: str, lines: _Lines, delimiter: str
) -> Iterator[tuple[int, list[str]]]:
    """Yields the cells of each row and the number of its first line. `first` is read already, and
    begins in the line `number`."""
    csv.field_size_limit(CELL_CHARACTERS_MAX)
    try:
        for cells in csv.reader(
            chain([first], lines), delimiter=delimiter, strict=True, skipinitialspace=True
        ):
            yield number, cells
            number = lines.number + 1
    except csv.Error as error:
        cause = next(
            (cause for words, cause in _CAUSES.items() if words in str(error)),
            f'invalid CSV ({error}); inside a quoted value, write a quote as "", or give the '
            "right --delimiter",
        )
        raise InvalidArgument(f"line {number}", cause) from None


def _unquoted(characters: str, cells: list[str], line: str) -> str:
    """Returns one of the characters that a cell of the line has outside quotes, or ""."""
    for cell in cells:
        for character in characters:
            if character in cell and cell in line and f'"{cell}"' not in line:
                return character
    return ""


def _header(number: int, cells: list[str]) -> list[str]:
    names = [cell.strip() for cell in cells]
    while names and not names[-1]:  # spreadsheets save emptied columns
        names.pop()
    seen = set()
    for place, name in enumerate(names, 1):
        if not name:
            raise InvalidArgument(
                f"line {number}",
                f"column {place} of the header has no name; give it one, or remove this line if it "
                "is a title",
            )
        if name in seen:
            raise InvalidArgument(f"line {number}", f"the header has {name!r} twice")
        seen.add(name)
    return names


def _row(number: int, header: list[str], cells: list[str], delimiter: str) -> Value:
    if any(cells[len(header) :]) or len(cells) < len(header):
        raise InvalidArgument(
            f"line {number}",
            f"the row has {len(cells)} values, but the header has {len(header)} names; values "
            f"that contain a {DELIMITERS.get(delimiter, repr(delimiter))} need quotes, and "
            "the header must be the first line",
        )
    if len(header) > 1 and cells[: len(header)] == header:
        raise InvalidArgument(f"line {number}", "the row repeats the header; remove it")
    row = dict(zip(header, cells, strict=False))
    return Value(row, exact_json.encode(row))
