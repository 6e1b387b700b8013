"""Reads the JSON that users have exported from another service.

A file may hold one response, several responses one after another, an array, or JSON lines.
Exports contain secrets, so errors name places and never values.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from spillway.cli.frame.signals import interruptible
from spillway.cli.input.files import Utf8Reader, values
from spillway.client.errors import InvalidArgument

SUFFIXES = (".json", ".jsonl", ".ndjson")  # of the files that are read in a folder


@dataclass(frozen=True, slots=True, repr=False)
class Exported:
    """A JSON object of an export, with its place.

    The methods treat null as a missing field. They raise InvalidArgument for another type.
    """

    path: Path
    where: str  # such as "apps.json: line 7: data[2]"
    fields: dict[str, Any]  # a number may be a msgspec.Raw, which keeps its digits

    def text(self, key: str) -> str:
        """Returns a string, or "" if it is missing."""
        return self._typed(key, str, "", "a string")

    def required(self, key: str) -> str:
        """Returns a string that must not be missing or empty."""
        if not (found := self.text(key)):
            raise self.error(key, "missing; export the file again, with all fields")
        return found

    def flag(self, key: str, default: bool = False) -> bool:
        """Returns a boolean."""
        return self._typed(key, bool, default, "true or false")

    def texts(self, key: str) -> list[str]:
        """Returns an array of strings, which is empty if it is missing."""
        found: list[Any] = self._typed(key, list, [], "an array of strings")
        if not all(isinstance(item, str) for item in found):
            raise self.error(key, "expected an array of strings")
        return found

    def child(self, key: str) -> Exported:
        """Returns an object, which is empty if it is missing."""
        return Exported(self.path, f"{self.where}: {key}", self._typed(key, dict, {}, "an object"))

    def children(self, key: str) -> list[Exported]:
        """Returns an array of objects, such as the items of a page."""
        found: list[Any] = self._typed(key, list, [], "an array of objects")
        return list(_objects(self.path, f"{self.where}: {key}", found))

    def error(self, key: str, description: str) -> InvalidArgument:
        """Returns the error for a field, or for the whole object if `key` is ""."""
        return InvalidArgument(f"{self.where}: {key}" if key else self.where, description)

    def _typed[T](self, key: str, kind: type[T], default: T, wanted: str) -> T:
        if (found := self.fields.get(key)) is None:
            return default
        if not isinstance(found, kind):
            raise self.error(key, f"expected {wanted}")
        return found


def read_exports(paths: Sequence[Path]) -> Iterator[Exported]:
    """Yields the outermost objects of files and folders. Pages stay whole, because each service has
    its own form of them. Raises InvalidArgument."""
    for path in dict.fromkeys(file for given in paths for file in _files(given)):
        found = _values(path)
        for i, (line, value) in enumerate(found, 1):
            place = f": line {line}" if line else f": item {i}"
            yield from _objects(path, f"{path}{place if len(found) > 1 else ''}", value)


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
        with (
            interruptible(),
            nullcontext(sys.stdin.buffer) if str(path) == "-" else path.open("rb") as file,
        ):
            return [
                (line, value.parsed) for chunk in values(Utf8Reader(file)) for line, value in chunk
            ]
    except OSError as error:
        raise InvalidArgument(str(path), error.strerror or "it cannot be read") from None
    except InvalidArgument as error:
        raise InvalidArgument(
            f"{path}: {error.field}".removesuffix(": input"), error.description
        ) from None


def _objects(path: Path, where: str, value: Any) -> Iterator[Exported]:
    """Yields an object, or the objects of an array."""
    listed = isinstance(value, list)
    for i, item in enumerate(value if listed else [value]):
        place = f"{where}[{i}]" if listed else where
        if not isinstance(item, dict):
            raise InvalidArgument(place, "expected a JSON object, as the service's API returns it")
        yield Exported(path, place, item)
