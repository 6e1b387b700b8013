"""Tests that lists of ids are read as people save them, and refused where they could mean two
things."""

from __future__ import annotations

import gzip

import pytest
from spillway.cli.input.id_lists import read_ids
from spillway.client import InvalidArgument


@pytest.fixture
def read(tmp_path):
    def made(content, column=None):
        (path := tmp_path / "ids").write_bytes(content)
        return read_ids(str(path), column)

    return made


@pytest.mark.parametrize(
    "content",
    [
        b"ada\nbob",
        b"\xef\xbb\xbfada\r\nbob\r\n",
        b"ada\rbob\r",
        b"ada\r\nbob\r\n\x1a",
        b"\n ada \n\n\tbob\t\n\n",
        b'"ada"\n"bob"\n',
        b"ada,,\nbob;\n,,\n",
        b"ada\n\xef\xbb\xbfbob\n",
        "ada\r\nbob".encode("utf-16"),
        b'[\n "ada",\n "bob"\n]\n',
    ],
)
def test_the_usual_forms_give_the_same_ids(read, content):
    assert read(content) == ["ada", "bob"]


def test_ids_stay_as_they_are_written(read):
    assert read('auth0|1\n--yes\n007\n#1\n24"\n" a,""b"" "\nå b\n{1-2}\n'.encode()) == [
        "auth0|1",
        "--yes",
        "007",
        "#1",
        '24"',
        ' a,"b" ',
        "å b",
        "{1-2}",
    ]
    assert read(b'[12345678901234567890, 1.50, "a\\r"]') == ["12345678901234567890", "1.50", "a\r"]


@pytest.mark.parametrize("column", [None, "id"])
@pytest.mark.parametrize("content", [b"", b"\xef\xbb\xbf", b"\r\n \n", b"\xff\xfe"])
def test_an_empty_list_has_nobody(read, content, column):
    assert read(content, column) == []


def test_a_column_is_chosen_by_its_name(read):
    assert read(b'\xef\xbb\xbfname;id\r\n"Lovelace; Ada";ada\r\nNobody;\r\nBob;bob\r\n', "id") == [
        "ada",
        "bob",
    ]
    with pytest.raises(InvalidArgument, match="no column 'ID'; its columns are 'id'"):
        read(b"id\nada\n", "ID")


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"ada\n7,bob\n", "line 2.*--column"),
        (b"ada\t7\n", "--column"),
        (b'"ada\n', "expected one id"),
        (b"\xe5\n", "not UTF-8"),
        ("ada".encode("utf-16-le"), "UTF-16 without a byte-order mark"),
        (b"a\x1bda", "control character"),
        ("\u200bada".encode(), "control character"),
        (b"3.91E+16\n", "rounded"),
        (b'="39089837499752854"\n', "formula"),
        (b'#TYPE System.Management.Automation.PSCustomObject\n"id"\n"ada"\n', "--column"),
        (b"ada;bob\n", "--column"),
        ("\r\nid \r\n-- \r\nada\r\n".encode("utf-16"), "line 3.*printed table"),
        (b"+-----+\n| id  |\n+-----+\n| ada |\n", "printed table"),
        (b"ada\x1a\nbob", "control character"),
        (b'{"id": "ada"}\n', "array of ids"),
        (b'["ada", null]', "array of ids"),
        (b'["ada", "b', "array of ids"),
        (gzip.compress(b"ada\nbob\n", mtime=0), "unpack it"),
    ],
)
def test_what_is_unclear_is_refused(read, content, why):
    with pytest.raises(InvalidArgument, match=why):
        read(content)
