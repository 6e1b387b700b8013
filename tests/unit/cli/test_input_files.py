"""Checks that `produce` reads files as people save them."""

from __future__ import annotations

import gzip
import io
import json
from collections.abc import Callable

import pytest
from spillway.cli.input import files
from spillway.cli.input.csv_rows import rows
from spillway.cli.input.files import Utf8Reader, values
from spillway.client import InvalidArgument

from tests.golden import golden

EVENTS = [{"payload": {"name": "Zoë", "total": n}, "key": f"k{n}"} for n in range(5)]
LINES = "\n".join(json.dumps(one, ensure_ascii=False) for one in EVENTS)
FORMS: dict[str, bytes] = {
    "one a line": LINES.encode(),
    "an empty last line": (LINES + "\n\n").encode(),
    "lines of Windows": LINES.replace("\n", "\r\n").encode(),
    "a byte-order mark": LINES.encode("utf-8-sig"),
    "UTF-16": LINES.encode("utf-16"),
    "UTF-16, big end first": b"\xfe\xff" + LINES.encode("utf-16-be"),
    "joined files": b"".join(f"{line}\n".encode("utf-8-sig") for line in LINES.split("\n")),
    "objects on one line": LINES.replace("\n", "").encode(),
    "arrays on one line": (json.dumps(EVENTS[:2]) + json.dumps(EVENTS[2:])).encode(),
    "an array": json.dumps(EVENTS).encode(),
    "an array over lines": json.dumps(EVENTS, indent=2).encode(),
    "objects over lines": "\n".join(json.dumps(one, indent=2) for one in EVENTS).encode(),
}


class Slow(io.BytesIO):
    """Returns a few bytes at a time."""

    def read(self, size: int | None = -1, /) -> bytes:
        return super().read(3)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("source", [io.BytesIO, Slow])
def test_forms_of_json(form: str, source: Callable[[bytes], io.BytesIO]) -> None:
    """All forms of a file give the same values."""
    assert [
        value.parsed for some in values(Utf8Reader(source(FORMS[form]))) for _, value in some
    ] == EVENTS


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b'{"a": 1}\n{"a": 2\n', "line 2: it is not JSON"),
        (b'{"a": 1}\nnull,\n', "line 2: it is not JSON"),
        (b'{\n  "a": 1,\n  "b": x\n}', "line 3: it is not JSON"),
        (b'[{"a": 1}', "line 1: it is not JSON"),
        pytest.param(gzip.compress(LINES.encode()), "line 1: .* unpack it", id="gzip"),
        pytest.param("1\n2".encode("utf-16")[:-1], "line 2: it is not UTF-16", id="cut UTF-16"),
        pytest.param("1\n2".encode("utf-16-le"), "line 1: .* byte-order mark", id="no mark"),
        pytest.param("1\r\n".encode("utf-16") + b"22\r\n", "line 2: .* appended", id="mixed"),
        pytest.param("1\n2".encode("utf-32"), "line 1: .* UTF-32", id="UTF-32"),
        pytest.param('1\n2\n"ë"'.encode("cp1252"), "line 3: it is not UTF-8", id="Windows-1252"),
    ],
)
def test_what_is_wrong_is_named(data: bytes, says: str) -> None:
    """The error names the line, or says what is wrong with the file."""
    with pytest.raises(InvalidArgument, match=says, check=golden):
        list(values(Utf8Reader(Slow(data))))


def test_half_an_emoji_does_not_spoil_a_file() -> None:
    """Libraries send such text when they have cut it short."""
    for data in (rb'"a\ud83d"', rb'["a\ud83d"]'):
        (((_, value),),) = values(Utf8Reader(io.BytesIO(data)))
        assert value.parsed == "a\ufffd"


def test_lines_of_text() -> None:
    """Lines keep their text, without what belongs to the file."""
    for data in ("a\n\në\rb \n".encode(), "a\r\n\r\në\rb ".encode("utf-16")):
        assert [one for some in Utf8Reader(Slow(data)).lines() for one in some] == [
            (1, b"a"),
            (2, b""),
            (3, "ë\rb ".encode()),
        ]


@pytest.mark.parametrize(
    ("item", "says"), [(b"1,", "line 1: the line has more"), (b"1,\n", "the file has more")]
)
def test_reading_stops_at_the_limit(
    item: bytes, says: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit also applies to a first line that never ends."""
    monkeypatch.setattr(files, "DOCUMENT_BYTES_MAX", 100)
    text = Utf8Reader(Slow(b"[" + item * 1000))
    with pytest.raises(InvalidArgument, match=says):
        list(values(text))
    assert text.taken < 110


def test_rows_do_not_wait_for_later_input() -> None:
    """A row from a pipe is passed on before anything more is read."""
    text = Utf8Reader(Slow(b'ab;cd\n1;"\n"\n3;444\n'))
    assert [(some[0][0], text.taken) for some in rows(text)] == [(2, 12), (4, 18)]
