"""Tests the pages that a loader keeps on disk."""

import tempfile

from spillway.warehouse.page_file import PageFile


def test_a_reused_place_shows_nothing_of_its_earlier_page():
    pages = PageFile(2)
    for number in range(9, 0, -1):
        pages.keep(number, bytes([number]) * number)
        assert pages.read(9, 7, 100) == b"\x09\x09"
    assert [pages.read(number, 0, 100) for number in (1, 2)] == [b"\x01", None]
    pages.clear()
    assert pages.read(9, 0, 1) is None


def test_without_a_disk_nothing_is_kept(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    pages = PageFile(2)
    pages.keep("a", b"text")
    assert pages.read("a", 0, 4) is None
