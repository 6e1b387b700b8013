"""`make rename` sets the owner's names everywhere."""
from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.doc_page import checkout


def git(root: Path, *words: str) -> str:
    return subprocess.run(["git", *words], cwd=root, capture_output=True, text=True).stdout


def rename(root: Path, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, root / "scripts/release/names.py", *words], capture_output=True, text=True)


def names(root: Path, *words: str) -> dict[str, str]:
    done = rename(root, *words)
    assert not done.returncode, done.stderr
    return dict(line.split("=") for line in done.stdout.splitlines() if not line.startswith("version="))


@pytest.fixture(scope="module")
def copy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    checkout(root := tmp_path_factory.mktemp("copy"))
    git(root, "init", "-q")
    git(root, "add", "--intent-to-add", ".")
    return root


def test_no_earlier_name_is_left(copy: Path) -> None:
    """That holds for a second change, too, though the names then begin alike. Released parts of the changelog stay."""
    changelog, first = (copy / "CHANGELOG.md").read_text(), names(copy)
    second = names(copy, "https://git.test/Big-Co/hub.git")
    assert second == {"repository": "https://git.test/Big-Co/hub", "image": "ghcr.io/big-co/hub", "go_module": "git.test/Big-Co/hub/go",
                      "provider": "registry.terraform.io/big-co/spillway", "provider_module": "git.test/Big-Co/hub/terraform"}
    third = names(copy, "https://code.test/a/b", "--image", "images.test:5000/c/d", "--go-module", "go.test/e",
                  "--provider", "tf.test/f/spillway")
    assert [*third.values()][:4] == ["https://code.test/a/b", "images.test:5000/c/d", "go.test/e", "tf.test/f/spillway"]

    earlier = [f"-e{name}" for name in (*first.values(), *second.values()) if "/" in name]
    assert git(copy, "grep", "-F", *earlier, "--", ":!CHANGELOG.md", ":!tests/tidy/test_rename.py") == ""
    assert "git+https://code.test/a/b" in (copy / "README.md").read_text()
    assert '`"images.test:5000/c/d"`' in (copy / "helm/spillway/README.md").read_text()
    assert (copy / "CHANGELOG.md").read_text() == changelog


@pytest.mark.parametrize(("words", "field"), [
    ("acme/spillway", "repository"), ("--image images.test/c/d", "repository"), ("https://code.test/x/y --image i.test/c/d:1", "image"),
    ("https://code.test/x/y --go-module queue", "go-module"), ("https://code.test/x/y --provider tf.test/f/queue", "provider")])
def test_a_wrong_name_changes_nothing(copy: Path, words: str, field: str) -> None:
    before, done = names(copy), rename(copy, *words.split())
    assert done.returncode == 2 and f"error: {field} is" in done.stderr and names(copy) == before
