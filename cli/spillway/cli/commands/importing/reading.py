"""Reads the files that an import is given: the exports, and the CSV file of `--tenants`.

An export may hold one response, several responses one after another, an array, or JSON lines.
Exports contain secrets, so errors name places and never values.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from spillway.cli.input.csv_rows import rows
from spillway.cli.input.files import Utf8Reader, values
from spillway.cli.input.opening import opened
from spillway.client.errors import InvalidArgument
from spillway.importers.exports import Exported, objects_in
from spillway.importers.segment_tenants import TenantFile

SUFFIXES = (".json", ".jsonl", ".ndjson")  # of the files that are read in a folder
_COLUMNS = ("source", "tenant")


def read_exports(paths: Sequence[Path]) -> Iterator[Exported]:
    """Yields the outermost objects of files and folders. Pages stay whole, because each service has
    its own form of them. Raises InvalidArgument."""
    for path in dict.fromkeys(file for given in paths for file in _files(given)):
        found = _values(path)
        for i, (line, value) in enumerate(found, 1):
            place = f": line {line}" if line else f": item {i}"
            yield from objects_in(path, f"{path}{place if len(found) > 1 else ''}", value)


def _files(path: Path) -> list[Path]:
    """Returns a file, or the JSON files anywhere below a folder, in the order of their names."""
    if str(path) == "-" or not path.is_dir():
        return [path]
    found = sorted(
        file
        for file in path.rglob("*")
        # A compressed file is refused when it is read. Skipping it would lose part of the export.
        if file.name.lower().removesuffix(".gz").endswith(SUFFIXES)
        # macOS leaves a binary file "._NAME" beside each file of an archive.
        and not any(part.startswith(".") for part in file.relative_to(path).parts)
        and not file.is_dir()
    )
    if not found:
        raise InvalidArgument(str(path), f"the folder has no file named *{', *'.join(SUFFIXES)}")
    return found


def _values(path: Path) -> list[tuple[int, Any]]:
    """Returns the JSON values of a file with their lines, which are 0 if they are unknown."""
    try:
        with opened(path) as file:
            return [
                (line, value.parsed) for chunk in values(Utf8Reader(file)) for line, value in chunk
            ]
    except OSError as error:
        raise InvalidArgument(str(path), error.strerror or "it cannot be read") from None
    except InvalidArgument as error:
        raise InvalidArgument(
            f"{path}: {error.field}".removesuffix(": input"), error.description
        ) from None


def read_tenant_file(path: Path) -> TenantFile:
    """Reads which tenant each of Segment's sources becomes. Raises InvalidArgument."""
    return TenantFile(path, list(_rows(path)))


def _rows(path: Path) -> Iterator[tuple[int, str, str]]:
    try:
        # This is never standard input, which the export may have used up already.
        with path.open("rb") as file:
            found = [row for chunk in rows(Utf8Reader(file)) for row in chunk]
    except OSError as error:
        raise InvalidArgument(str(path), error.strerror or "it cannot be read") from None
    except InvalidArgument as error:
        raise InvalidArgument(f"{path}: {error.field}", error.description) from None
    for line, row in found:
        cells = {column.lower(): cell.strip() for column, cell in row.parsed.items()}
        if not cells.keys() >= set(_COLUMNS):
            raise InvalidArgument(str(path), f"must begin with the header {','.join(_COLUMNS)}")
        yield line, cells["source"], cells["tenant"]
