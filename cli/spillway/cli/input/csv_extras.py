"""Refuses the rows that people add to a table, and that are not data: units and totals.

Such a row cannot be told from data for certain, so it is never skipped. To have it read, the user
quotes all its cells. Those quotes do not count if the header has them too, because many programs
quote every cell.
"""

from __future__ import annotations

import math
import re

from spillway.client.errors import InvalidArgument

_TOTAL = re.compile(
    r"(Totals?|TOTAL|Grand [Tt]otal|Subtotal|Sum|Summe|Gesamt(ergebnis|summe)?|Ergebnis|Totaal"
    r"|Eindtotaal|Totale( complessivo)?|Total (général|general|Geral))( \(\d[^)]*\))?:?"
)
_UNIT = re.compile(r"[(\[]?([-%$€£¥]|USD|EUR|GBP|[kcm]?[gml]|m?s|min|h|[kKMG]B|kWh)[)\]]?")
_DECORATION = re.compile(r"[\s'$€£¥%]|[.,](?=\d{3}\b)")  # including thousands separators
_ROUNDING = 1e-3  # A spreadsheet adds exact values, but saves them as they are shown.


class ExtraRows:
    """Sees the rows of one table in their order. Its methods raise InvalidArgument."""

    def __init__(self, header_line: str, width: int) -> None:
        self._heeds_quotes = not _is_quoted(header_line, width)
        self._rows = 0
        self._first: tuple[int, list[str]] | None = None  # until the second row has come
        # For each column that has only numbers: their sum, and how many are not zero.
        self._sums = dict.fromkeys(range(width), (0.0, 0))
        self._total_line = 0  # of the latest row, if that is a total unless another row follows

    @property
    def is_latest_in_doubt(self) -> bool:
        """Whether the latest row must not be used until another row, or the end, has passed."""
        return bool(self._total_line or (self._first and _has_only_known_units(self._first[1])))

    def check(self, number: int, cells: list[str], line: str) -> None:
        """Takes the next row that is not empty."""
        self._rows += 1
        if self._first is not None:
            if _are_units(self._first[1], cells):
                raise _refusal(self._first[0], "units or a second header")
            self._first = None
        is_data = self._heeds_quotes and _is_quoted(line, len(cells))
        self._total_line = number if self._add(cells) and not is_data else 0
        if is_data:
            return
        label, *others = filter(None, cells)
        if _TOTAL.fullmatch(label.strip()) and not _has_letters(others):
            raise _refusal(number, "the sum of the others")
        if self._rows == 1:
            if "" in cells and _has_only_known_units(cells):  # a column of ids has no unit
                raise _refusal(number, "units or a second header")
            self._first = number, cells

    def end(self) -> None:
        """Is called after the last row."""
        if self._total_line:
            raise _refusal(self._total_line, "the sum of the others")

    def _add(self, cells: list[str]) -> bool:
        """Adds a row to the sums. Returns whether the row has nothing but the sums of the rows
        above it, and perhaps a label."""
        matches = terms_max = 0
        for column, (total, terms) in list(self._sums.items()):
            if (value := _number(cells[column])) is not None:
                if math.isclose(value, total, rel_tol=_ROUNDING):
                    matches, terms_max = matches + 1, max(terms_max, terms)
                self._sums[column] = total + value, terms + bool(value)
            elif cells[column]:
                del self._sums[column]
        # Data such as "a,1", "b,2" and "c,3" is common. So a row without an empty cell counts as
        # a total only if it is the sum of three or more numbers.
        if terms_max < (2 if "" in cells else 3):
            return False
        filled = list(filter(None, cells))
        return len(filled) - matches <= (_number(filled[0]) is None)


def _are_units(first: list[str], second: list[str]) -> bool:
    """Returns whether the first row has words only, and they stand above numbers."""
    if any(cell[:1].isdigit() or _number(cell) is not None for cell in first):
        return False
    words = {
        upper for upper, lower in zip(first, second, strict=True) if _number(lower) is not None
    } - {"", "-"}
    if _has_only_known_units(first):
        return bool(words) or not _has_letters(second)
    return len(words) > 1  # One word may as well stand for missing values, as "NA" does.


def _has_only_known_units(cells: list[str]) -> bool:
    units = set(cells) - {"", "-"}
    return bool(units) and all(map(_UNIT.fullmatch, units))


def _has_letters(cells: list[str]) -> bool:
    return any(map(str.isalpha, "".join(cells)))


def _number(cell: str) -> float | None:
    try:
        value = float(cell if cell.isdecimal() else _DECORATION.sub("", cell).replace(",", "."))
    except ValueError:
        return None
    return value if math.isfinite(value) else None


def _is_quoted(line: str, width: int) -> bool:
    return line.count('"') >= 2 * width


def _refusal(number: int, kind: str) -> InvalidArgument:
    return InvalidArgument(
        f"line {number}",
        f"the row looks like {kind}; remove it. If it is data, put all its values in double "
        "quotes, but not the header's names",
    )
