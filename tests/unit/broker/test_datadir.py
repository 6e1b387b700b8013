"""Tests that a node uses only its own data directory, and says what to do if it refuses one."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from spillway.broker.config import NodeConfig
from spillway.broker.core.features import LEVEL_MAX, LEVEL_MIN
from spillway.broker.datadir import FILE, claim, raise_format
from spillway.broker.errors import DataDirError

from tests.golden import golden


def config(path: Path, **fields: Any) -> NodeConfig:
    """Returns settings with a data directory."""
    return NodeConfig(data_dir=str(path), **fields)


def refused(node: NodeConfig) -> str:
    """Returns the text of the refusal."""
    with pytest.raises(DataDirError) as caught:
        claim(node)
    return str(caught.value)


def test_a_new_directory_is_made_with_its_parents_and_claimed_again(tmp_path: Path) -> None:
    """A directory that does not exist is created with its parents. The same node can use it again
    at every later start."""
    path = tmp_path / "a" / "b"
    assert claim(config(path)) == path
    written = (path / FILE).read_bytes()
    (path / "log").mkdir()
    assert claim(config(path)) == path
    assert (path / FILE).read_bytes() == written
    assert json.loads(written)["format"] == LEVEL_MIN


def test_an_empty_directory_is_claimed(tmp_path: Path) -> None:
    """An empty directory is accepted, for example a volume that somebody has mounted."""
    assert claim(config(tmp_path)) == tmp_path
    assert [p.name for p in tmp_path.iterdir()] == [FILE]


def test_a_first_start_that_was_cut_short_is_repeated(tmp_path: Path) -> None:
    """A crash at the first start can leave a half-written file. The next start continues."""
    (tmp_path / FILE).with_suffix(".tmp").write_text('{"format"')
    claim(config(tmp_path))
    assert [p.name for p in tmp_path.iterdir()] == [FILE]


def test_somebody_elses_files_are_left_alone(tmp_path: Path) -> None:
    """A directory with files of something else is refused, and left as it is."""
    (tmp_path / "thesis.txt").write_text("x")
    assert "is not empty" in golden(refused(config(tmp_path)))
    assert [p.name for p in tmp_path.iterdir()] == ["thesis.txt"]


@pytest.mark.parametrize(
    ("other", "says"),
    [
        ({"node_id": "n9"}, "node_id 'n1', not 'n9'"),
        ({"cluster": "c9"}, "cluster 'spillway', not 'c9'"),
        ({"shards": 9}, "shards 16, not 9"),
        ({"replicas": 5}, "replicas 3, not 5"),
    ],
)
def test_what_is_fixed_for_ever_cannot_be_changed(
    other: dict[str, Any], says: str, tmp_path: Path
) -> None:
    """Each of the four settings that can never change is compared with the directory. The error
    names both values and the remedy, and nothing is written."""
    claim(config(tmp_path))
    before = (tmp_path / FILE).read_bytes()
    assert says in golden(refused(config(tmp_path, **other)))
    assert (tmp_path / FILE).read_bytes() == before


def test_a_newer_format_is_not_guessed_at(tmp_path: Path) -> None:
    """A directory of a later version is refused before anything in it is read."""
    (tmp_path / FILE).write_text(json.dumps({"format": LEVEL_MAX + 1}))
    golden(refused(config(tmp_path)), f"has format {LEVEL_MAX + 1},.*Spillway", hide=r"\d+")


def test_the_format_is_the_feature_level(tmp_path: Path) -> None:
    """The directory's format is the cluster's feature level, so versions that do not know the level
    refuse the directory at once. The format never goes down."""
    claim(config(tmp_path))
    before = json.loads((tmp_path / FILE).read_text())
    raise_format(tmp_path, 9)
    raise_format(tmp_path, 8)
    assert json.loads((tmp_path / FILE).read_text()) == {**before, "format": 9}
    assert claim(config(tmp_path)) == tmp_path
    assert "feature level 9" in golden(refused(config(tmp_path, feature_level_max=8)))


@pytest.mark.parametrize(
    "content", [b"", b"{", b"[]", b"{}", b'{"format": "1"}', b'{"format": null}', b"\xff\xfe"]
)
def test_a_damaged_claim_is_not_overwritten(content: bytes, tmp_path: Path) -> None:
    """A damaged file in place of the claim is refused with the remedy, and kept, so that somebody
    can look at it."""
    (tmp_path / FILE).write_bytes(content)
    assert f"{tmp_path / FILE} is damaged" in golden(refused(config(tmp_path)))
    assert (tmp_path / FILE).read_bytes() == content


@pytest.mark.parametrize("below", ["", "/data"])
def test_a_path_that_is_no_directory_is_refused(below: str, tmp_path: Path) -> None:
    """If the path cannot be a directory, the operator gets the message of the operating system, and
    no traceback."""
    file = tmp_path / "file"
    file.write_text("x")
    said = refused(config(Path(f"{file}{below}")))
    assert said.startswith(f"data_dir {file}{below} cannot be used: ")
