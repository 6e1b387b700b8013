"""Tests when the compiled modules are used."""
from __future__ import annotations

import sys
from pathlib import Path

import pytest
import spillway
from spillway.broker import WHY_INTERPRETED, native


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Returns the one file of a tree that has just been compiled."""
    file = tmp_path / "contract" / "limits.py"
    file.parent.mkdir()
    file.write_text("LIMIT = 1\n")
    monkeypatch.setattr(spillway, "__path__", [str(tmp_path)])
    monkeypatch.setattr(native, "FOLDER", tmp_path)
    monkeypatch.setattr(native, "MODULES", ("spillway.nowhere",))
    monkeypatch.setattr(sys, "meta_path", list(sys.meta_path))
    monkeypatch.setattr(native, "LIBRARY", "sys")  # one that always loads
    (file.parent / ".#limits.py").symlink_to("an editor's lock")
    monkeypatch.delenv(native.VARIABLE)
    (tmp_path / native.STAMP).write_text(native.stamp())
    return file


def test_an_edited_source_wins_over_its_library(source: Path) -> None:
    """Libraries are not used once any source has changed, and again when it is as it was."""
    finders = len(sys.meta_path)
    source.write_text("LIMIT = 2\n")
    assert "other sources" in native.load() and len(sys.meta_path) == finders
    source.write_text("LIMIT = 1\n")
    assert native.load() == "" and len(sys.meta_path) == finders + 1


def test_a_library_that_does_not_load_is_left_out(source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A library for another system does not keep a node from starting."""
    finders = len(sys.meta_path)
    monkeypatch.setattr(native, "LIBRARY", "foreign")
    (native.FOLDER / native.file_of("foreign")).write_text("no code")
    assert "does not load" in native.load() and len(sys.meta_path) == finders


def test_a_variable_switches_the_libraries_off(source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An operator can run the interpreted code without another image."""
    monkeypatch.setenv("SPILLWAY_NATIVE", "0")
    assert native.load() == "SPILLWAY_NATIVE is 0"


def test_compiled_and_interpreted_modules_are_never_mixed(source: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If one module is interpreted already, all are."""
    monkeypatch.setitem(sys.modules, "spillway.nowhere", spillway)
    assert native.load() == "spillway.nowhere was imported before spillway.broker"


def test_all_modules_are_what_the_node_says() -> None:
    """Every module of the list exists, and comes from a library exactly if the node says that it is compiled."""
    from_sources = {__import__(name, fromlist=["*"]).__file__.endswith(".py") for name in native.MODULES}
    assert from_sources == {bool(WHY_INTERPRETED)}
