"""Checks one file of each kind that docs/reference/cli.md says is read."""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from spillway.broker.config import load
from spillway.cli.input.records import Form, read
from spillway.client import InvalidArgument, Record
from spillway.client.files.policy_file import load_destinations
from spillway.client.net.security import Security
from spillway.client.programs.contexts import Contexts

from tests.golden import golden

SECTION = (
    (Path(__file__).resolve().parents[3] / "docs" / "reference/cli.md")
    .read_text()
    .partition("\n## Files\n")[2]
    .partition("\n## ")[0]
)
TABLES = [
    re.findall(r"^\| (.+?) \|", table, re.MULTILINE)[2:]
    for table in SECTION.split("\n\n")
    if table.startswith("|")
]
EVENTS = [{"user": {"id": 7, "name": "Zoë"}, "total": 12.5}, {"user": {"id": "b"}, "total": None}]
CELLS = ("Zoë, B; C|D", 'a "b"', "two\nlines")
TEXTS = ["Zoë", "  two words", "x=y"]


def lines(values: list[object]) -> str:
    """Writes JSON, one value per line."""
    return "\n".join(json.dumps(one, ensure_ascii=False) for one in values)


def row(text: str, delimiter: str) -> str:
    """Returns a row of two cells as a spreadsheet writes it."""
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerow([text, "1"])
    return out.getvalue()


RECORDS = [
    {"payload": "Zoë", "key": "k", "headers": {"a": "b"}, "ttl": "5m"},
    {"payload": {"a": [1, None]}, "tenant": "t", "dedup_id": "1"},
]
AS_RECORDS = [
    Record("d", "Zoë".encode(), "", "k", {"a": "b"}, ttl=300.0),
    Record("d", b'{"a":[1,null]}', "t", "", {}, dedup_id="1"),
]
AS_EVENTS = [
    Record("d", json.dumps(one, ensure_ascii=False).encode(), key=key)
    for one, key in zip(EVENTS, ("7", "b"), strict=True)
]
CONSUMED = {
    "destination": "other",
    "tenant": "t",
    "key": "k",
    "id": "i",
    "headers": {"a": "b"},
    "shard": 3,
    "sequence": 9,
    "attempt": 2,
    "enqueue_time": "2030-01-31T08:00:00+00:00",
    "payload_base64": "/w==",
    "gap": None,
}
AS_ROWS = [
    Record(
        "d",
        json.dumps({"text": text, "n": "1"}, ensure_ascii=False, separators=(",", ":")).encode(),
        id="1",
    )
    for text in CELLS
]
KEY = {"key": "user.id"}
FILES: dict[str, list[tuple[str, Form, dict[str, str], list[Record]]]] = {
    "lines of text": [
        ("\n".join(TEXTS), Form.LINES, {}, [Record("d", text.encode()) for text in TEXTS])
    ],
    "a JSON event on each line": [(lines([*EVENTS]), Form.EVENTS, KEY, AS_EVENTS)],
    "a JSON record on each line": [(lines([*RECORDS]), Form.RECORDS, {}, AS_RECORDS)],
    "lines of `consume -o jsonl`": [
        (lines([CONSUMED]), Form.RECORDS, {}, [Record("d", b"\xff", "t", "k", {"a": "b"}, "i")])
    ],
    "a JSON array, or objects over several lines": [
        (json.dumps(RECORDS), Form.RECORDS, {}, AS_RECORDS),
        (json.dumps(RECORDS, indent=1), Form.RECORDS, {}, AS_RECORDS),
        ("\n".join(json.dumps(one, indent=4) for one in RECORDS), Form.RECORDS, {}, AS_RECORDS),
        (json.dumps(EVENTS, ensure_ascii=False), Form.EVENTS, KEY, AS_EVENTS),
    ],
    "rows of a spreadsheet (CSV with a header)": [
        (
            f"text{mark}n\n" + "".join(row(text, mark) for text in CELLS),
            Form.TABLE,
            {"id": "n"},
            AS_ROWS,
        )
        for mark in ",;\t|"
    ],
    "anything else": [("a\n\nb\n", Form.WHOLE, {}, [Record("d", b"a\n\nb\n")])],
}
SAVED: dict[str, list[Callable[[str], bytes]]] = {
    "in UTF-8": [str.encode, lambda text: text.encode("utf-8-sig")],
    "in UTF-16": [
        lambda text: text.encode("utf-16"),
        lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    ],
    "with Windows line ends": [
        lambda text: text.replace("\r\n", "\n").replace("\n", "\r\n").encode()
    ],
    "with empty lines": [lambda text: f"\n\n{text}\n\n\n".encode()],
}


def test_all_are_here() -> None:
    """This file has an example for each row of the page's table."""
    assert [list(FILES)] == TABLES


def records(file: Path, form: Form, fields: dict[str, str]) -> Iterator[Record]:
    """Returns all records of a file."""
    for batch in read(file, form, Record("d", b""), fields):
        for one in batch:
            yield one.record._replace(headers=dict(one.record.headers or {}) or None)


@pytest.mark.parametrize("kind", FILES)
@pytest.mark.parametrize("saved", SAVED)
def test_files_of_messages(kind: str, saved: str, tmp_path: Path) -> None:
    """`produce` reads every kind of file, however it is saved."""
    file = tmp_path / "file"
    for text, form, fields, expected in FILES[kind]:
        for save in SAVED[saved] if form is not Form.WHOLE else [str.encode]:
            file.write_bytes(save(text))
            wanted = [one._replace(headers=dict(one.headers or {}) or None) for one in expected]
            assert list(records(file, form, fields)) == wanted


@pytest.mark.parametrize("saved", SAVED)
def test_files_of_operators(saved: str, tmp_path: Path) -> None:
    """Policies, settings, tokens and contexts may be saved in the same ways."""
    file = tmp_path / "file"
    for save in SAVED[saved]:
        file.write_bytes(save('[[destination]]\nname = "Zoë"\nttl = "5m"\n'))
        assert [(one.name, one.policy.ttl) for one in load_destinations(file).values()] == [
            ("Zoë", 300.0)
        ]
        file.write_bytes(save('shards = 5\nnode_id = "x"\n'))
        config = load(["--config", str(file)], {})
        assert (config.shards, config.node_id) == (5, "x")
        file.write_bytes(save("a-secret\n"))
        assert Security(token_file=str(file)).token() == "a-secret"
        file.write_bytes(
            save(
                '{"format": 1, "selected": "a",\n "previous": "", "contexts": {"a": {"address": '
                '["a:1"]}}}'
            )
        )
        assert Contexts(file).current() == {"address": ["a:1"]}


@pytest.mark.parametrize(
    ("content", "form", "says"),
    [
        ("a;b,c\n1;2,3", Form.TABLE, "line 1: .* --delimiter"),
        ("a,b\n1,2,3", Form.TABLE, "line 2: the row has 3 values"),
        ("a,b\n1", Form.TABLE, "line 2: the row has 1 values"),
        ("a,a\n1,2", Form.TABLE, "line 1: .* 'a' twice"),
        ("a,,b\n1,2,3", Form.TABLE, "line 1: column 2"),
        ('a,b\n1,"2\n3', Form.TABLE, "line 2: an opening quote"),
        ("a,b\r1,2", Form.TABLE, "line 1: .* CR line endings"),
        ("a\rb\r", Form.LINES, "line 1: .* CR line endings"),
        ("Report\na;b\n1;2", Form.TABLE, "line 2: .* only one name"),
        ("Orders, May 2030\n\na,b\n1,2", Form.TABLE, "line 1: .* title"),
        ("Our orders;2030\n;\na;b\n1;2", Form.TABLE, "line 1: .* title"),
        ("a,b,c\nx,y,2\nTotal,,2.50", Form.TABLE, "line 3: .* sum"),
        ("a;b\nx;4,00\nSumme;4,00", Form.TABLE, "line 3: .* sum"),
        ("a;b\nx;4\nGesamtergebnis;4", Form.TABLE, "line 3: .* sum"),
        ("a,b\nx,4\nTotal (1 record),4", Form.TABLE, "line 3: .* sum"),
        ('"a","b"\n"x","4"\n"Total","4"', Form.TABLE, "line 3: .* sum"),
        ("a,b,c\nx,1,5\ny,2,7\n,,12\n,,\n", Form.TABLE, "line 4: .* sum"),
        ("a;b\nx;1.000,5\ny;2\nz;0,25\nRazem;1.002,75", Form.TABLE, "line 5: .* sum"),
        ('a,b,c\n1,x,$900.00\n2,y,$300.50\nAll,,"$1,200.50"', Form.TABLE, "line 4: .* sum"),
        ("t,a,b\nUTC,degrees_north,m s-1\n2030-01-01,5.5,-2", Form.TABLE, "line 2: .* units"),
        ('"a","b"\n"no.","EUR"\n"1","2"', Form.TABLE, "line 2: .* units"),
        ("Orders,May\nid,price\n1,2", Form.TABLE, "line 2: .* second header"),
        ("Orders,,May\na,b,c\n1,2,3", Form.TABLE, "line 1: .* title"),
        ("id,weight,price\n,kg,$\nx,2,3", Form.TABLE, "line 2: .* units"),
        ("id,weight\n,kg\nx,\ny,2", Form.TABLE, "line 2: .* units"),
        ("id,weight\n-,kg\n7,\n8,2", Form.TABLE, "line 2: .* units"),
        ("id;count\n;[-]\nx;2", Form.TABLE, "line 2: .* units"),
        ("id,weight\n-,kg\n7,2.5", Form.TABLE, "line 2: .* units"),
        ('"a,""b"""\n"1,""2"""', Form.TABLE, "line 1: .* into one cell"),
        ("PK\x03\x04\x14\xff", Form.TABLE, "line 1: .* workbook"),
        ("a,b\n1,2\na,b\n3,4", Form.TABLE, "line 3: .* repeats the header"),
        ('{"id": "Zo\xeb"}', Form.EVENTS, "line 1: .* not UTF-8"),
        ('{"id": 1}\n{"i": 1}', Form.EVENTS, "line 2: .* no field 'id'"),
        ('{"id": {}}', Form.EVENTS, "line 1: .* not a string"),
    ],
)
def test_what_is_refused(content: str, form: Form, says: str, tmp_path: Path) -> None:
    """The error names the line and the cause."""
    file = tmp_path / "file"
    file.write_bytes(content.encode("cp1252"))
    with pytest.raises(InvalidArgument, match=says, check=golden):
        list(records(file, form, {"id": "id"} if form is Form.EVENTS else {}))


@pytest.mark.parametrize(
    ("content", "wanted"),
    [
        ('"a, b";c\n1,5;2', {"a, b": "1,5", "c": "2"}),
        ('a b,c\n"Total","2"\n\n', {"a b": "Total", "c": "2"}),
        ("sex,size\nm,l", {"sex": "m", "size": "l"}),
        ('"\t\n a",b\n1,2', {"a": "1", "b": "2"}),
        ('"a\nb";c\n1;2', {"a\nb": "1", "c": "2"}),
        ('id,unit\n"","kg"', {"id": "", "unit": "kg"}),
        ("a,b\n\nTotal,Paris", {"a": "Total", "b": "Paris"}),
        ('a\t"b;c"\n1\t2', {"a": "1", "b;c": "2"}),
        ("a's;'b'\n'1;2'", {"a's": "'1", "'b'": "2'"}),
        ('a;"b\nc"\n1;2', {"a": "1", "b\nc": "2"}),
        ("user id\nauth0|1", {"user id": "auth0|1"}),
        ('id\n"a;b"', {"id": "a;b"}),
        ('#TYPE Selected.System.IO.DirectoryInfo\n"Name"\n"a"', {"Name": "a"}),
    ],
)
def test_only_the_header_decides_the_delimiter(
    content: str, wanted: dict[str, str], tmp_path: Path
) -> None:
    """Neither quoted names nor the values have a say."""
    (file := tmp_path / "file").write_text(content)
    assert [json.loads(one.payload) for one in records(file, Form.TABLE, {})] == [wanted]


@pytest.mark.parametrize(
    "content",
    [
        "a,b x,1 y,2 z,3",
        "a,b w,1 x,1 y,1 z,3 zz,1",
        "id,b 1,1 2,1 3,1 4,3",
        'a,b x,1 y,2 "","3"',
        "a,b x,0 y,0 z,0 ,0",
        "a,b -,- 1,2",
        "sex,size m,l f,s",
        "a,b,c x,NA,NA y,1,2",
        "key,value colour,red size,3",
    ],
)
def test_data_that_resembles_units_or_a_total_is_read(content: str, tmp_path: Path) -> None:
    (file := tmp_path / "file").write_text(content.replace(" ", "\n"))
    assert [json.loads(one.payload) for one in records(file, Form.TABLE, {})] == list(
        csv.DictReader(content.split())
    )


def test_units_are_not_sent_before_the_next_row_shows_what_they_are(tmp_path: Path) -> None:
    """A last line without a line break arrives after the others, as a line from a pipe does."""
    (file := tmp_path / "file").write_text("id,weight\n-,kg\n7,2.5")
    with pytest.raises(InvalidArgument, match="units"):
        next(records(file, Form.TABLE, {}))


def test_rounded_ids_are_refused_before_they_make_rows_duplicates(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_text("id,size\n7,1E+16\n3.91E+16,1\n")
    with pytest.raises(InvalidArgument, match=r"line 3: .* rounded"):
        list(records(file, Form.TABLE, {"id": "id"}))


def test_toml_with_cr_line_endings_is_refused_for_them(tmp_path: Path) -> None:
    """The parser's own error would point at a line that looks right."""
    (file := tmp_path / "file").write_bytes(b'[[destination]]\rname = "a"\r')
    with pytest.raises(InvalidArgument, match="CR line endings"):
        load_destinations(file)


def test_what_spreadsheets_leave_behind(tmp_path: Path) -> None:
    """Emptied rows and columns are skipped, and Excel's line about the delimiter is understood."""
    file = tmp_path / "file"
    file.write_text("sep=;\na; b;;\n1; 2,5;;\n;;;\n\n3;;;\n")
    assert [json.loads(one.payload) for one in records(file, Form.TABLE, {})] == [
        {"a": "1", "b": "2,5"},
        {"a": "3", "b": ""},
    ]
