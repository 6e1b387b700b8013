"""Prints CSV that is safe to open in a spreadsheet."""

from __future__ import annotations

import csv
import io
import unicodedata
from collections.abc import Iterable, Sequence

from spillway.cli.output.printing import emit

# A spreadsheet runs a cell that begins with one of these as a formula, even if it is quoted. Names
# that begin with an apostrophe get another, so that no two names become the same.
_ESCAPED = ("=", "+", "-", "@", "'")


def print_csv(head: Sequence[str], rows: Iterable[Sequence[str | int]]) -> None:
    """Prints a header and rows in UTF-8. Put users' text into the first column: only there do its
    quotes hold in a spreadsheet that splits at semicolons."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_NONNUMERIC, lineterminator="\n")
    writer.writerow(head)
    writer.writerows([_inert(cell) for cell in row] for row in rows)
    emit(text.getvalue().encode())


def _inert(cell: str | int) -> str | int:
    # Some spreadsheets also accept leading spaces, and the full-width forms of the signs.
    if isinstance(cell, str) and unicodedata.normalize("NFKC", cell).lstrip().startswith(_ESCAPED):
        return f"'{cell}"
    return cell
