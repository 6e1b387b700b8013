"""Reads users' input files as UTF-8 lines or as JSON values, while they arrive.

`values` parses the text as one JSON value on each line, as an array, or as indented objects. Errors
name the line.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
from spillway.client.errors import InvalidArgument
from spillway.contract import exact_json
from spillway.contract.files.text import CR_LINE_ENDINGS, NotText, texts_of
from spillway.contract.odd_json import without_half_pairs

if TYPE_CHECKING:
    from spillway.cli.input.resume import Source

# Limits what must be held in memory as a whole: a line, or a file that is not read line by line.
DOCUMENT_BYTES_MAX = 256 << 20
CHUNK_BYTES = 1 << 18
_split_values = msgspec.json.Decoder(msgspec.Raw).decode_lines  # any white space may separate them
_split_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_POSITION = re.compile(r" \(byte (\d+)\)$")  # in the errors of msgspec

Lines = list[tuple[int, bytes]]  # with their numbers


class Utf8Reader:
    """Reads the text of a source as UTF-8 without a byte-order mark. Returns what has arrived,
    without waiting for more. All methods raise InvalidArgument."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.taken = 0  # bytes read from the source

    def pieces(self) -> Iterator[bytes]:
        """Yields the text in pieces that may end anywhere in a line."""
        try:
            yield from map(str.encode, texts_of(iter(self._read, b"")))
        except NotText as error:
            raise InvalidArgument(f"line {error.line}", error.reason) from None

    def whole(self, remedy: str) -> bytes:
        """Returns all the text. `remedy` says what to do about a file that is too large."""
        return _joined(self.pieces(), remedy)

    def lines(self) -> Iterator[Lines]:
        """Yields lines with their numbers, as many at a time as have arrived."""
        begun = bytearray()
        number = 1
        for piece in self.pieces():
            more, *others = piece.split(b"\n")
            begun += more
            if len(begun) > DOCUMENT_BYTES_MAX:
                raise InvalidArgument(
                    f"line {number}",
                    f"the line has more than {DOCUMENT_BYTES_MAX >> 20} MiB; write one item per "
                    "line",
                )
            if others:
                ended = [bytes(begun), *others[:-1]]
                begun = bytearray(others[-1])
                yield [(place, _trimmed(line)) for place, line in enumerate(ended, number)]
                number += len(ended)
        last = _trimmed(bytes(begun))
        begun.clear()
        if number == 1 and b"\r" in last:
            raise InvalidArgument("line 1", CR_LINE_ENDINGS)
        if last:
            yield [(number, last)]

    def _read(self) -> bytes:
        chunk = self._source.read(CHUNK_BYTES) or b""
        self.taken += len(chunk)
        return chunk


def _trimmed(line: bytes) -> bytes:
    # Files that were joined have a byte-order mark where each of them begins.
    return line.removeprefix(BOM_UTF8).rstrip(b"\r")


def _joined(pieces: Iterable[bytes], remedy: str) -> bytes:
    text = bytearray()
    for piece in pieces:
        text += piece
        if len(text) > DOCUMENT_BYTES_MAX:
            raise InvalidArgument(
                "input", f"the file has more than {DOCUMENT_BYTES_MAX >> 20} MiB; {remedy}"
            )
    return bytes(text)


class Value(NamedTuple):
    """A JSON value."""

    parsed: Any  # a number that a float would change is a msgspec.Raw
    raw: bytes  # as it was written


def values(text: Utf8Reader) -> Iterator[list[tuple[int, Value]]]:
    """Yields JSON values with their line numbers, as they arrive.

    Usually each line is one value. If the first line is an array, or not one value by itself, the
    whole input is read as one document, and its values have line number 0. Raises InvalidArgument,
    which names the bad line.
    """
    lines = text.lines()
    first = 0  # number of the first line that is not empty
    for chunk in lines:
        found = []
        for number, line in chunk:
            if not (written := line.strip()):
                continue
            first = first or number
            try:
                if number != first or not written.startswith(b"["):
                    found.append((number, Value(exact_json.decode(line), line)))
                    continue
            except (ValueError, RecursionError) as error:
                if number != first or not written.startswith(b"{"):
                    raise _not_json(number, line, error) from None
            yield _document(chunk[0][0], chain([chunk], lines))
            return
        if found:
            yield found


def _document(first: int, chunks: Iterable[Lines]) -> list[tuple[int, Value]]:
    """Reads the input from line `first` on as one document: an array, or values that go over
    several lines."""
    text = _joined(
        (part for chunk in chunks for _, line in chunk for part in (line, b"\n")),
        "write one complete JSON object per line",
    )
    try:
        try:
            items = _items(text)
        except ValueError:  # msgspec refuses half an emoji, which real events have
            items = _items(text := without_half_pairs(text))
    except (ValueError, RecursionError) as error:
        raise _not_json(first, text, error) from None

    found = []
    for place, raw in enumerate(map(bytes, items), 1):
        try:
            found.append((0, Value(exact_json.decode(raw), raw)))
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(f"item {place}", f"it cannot be read ({error})") from None
    return found


def _items(text: bytes) -> list[msgspec.Raw]:
    """Returns the values of a document, with the items of an array in its place."""
    return [
        item
        for value in _split_values(text)
        for item in (_split_array(value) if memoryview(value)[0] == ord("[") else [value])
    ]


def _not_json(first: int, text: bytes, error: Exception) -> InvalidArgument:
    """Returns the error for a text that begins on line `first`."""
    reason = str(error).removeprefix("JSON is malformed: ")
    if (position := _POSITION.search(reason)) is None:
        last = first + text.rstrip().count(b"\n")
        return InvalidArgument(f"line {last}", f"it is not JSON ({reason})")
    before = text[: int(position[1])]
    line = first + before.count(b"\n")
    column = len(before.rpartition(b"\n")[2].decode(errors="ignore")) + 1
    return InvalidArgument(
        f"line {line}", f"it is not JSON ({reason[: position.start()]} at column {column})"
    )
