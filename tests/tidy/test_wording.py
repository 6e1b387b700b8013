"""The product's sentences stand in the golden file, and that file is exact."""

from __future__ import annotations

import ast
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import golden
from tests.checkout import ROOT, SOURCES

SENTENCE = 6  # words; fewer are key words
# A sentence is the product's if so many of its words follow each other in a text of the source,
# too.
QUOTATION = 4
# Its sentences may come from released programs, which no change rewords.
RELEASED = ROOT / "tests" / "upgrade"


def texts(node: ast.AST) -> Iterator[tuple[int, str]]:
    """Yields (line, text) for the strings below a node, except docstrings."""
    if isinstance(node, ast.JoinedStr):
        yield (
            node.lineno,
            "{}".join(part.value for part in node.values if isinstance(part, ast.Constant)),
        )
    elif isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            yield from texts(child)


def words(text: str) -> list[str]:
    return re.findall(r"(?<!\S)([A-Za-z][a-z]*)[.,:;?]?(?!\S)", text)


def phrases(text: str) -> set[tuple[str, ...]]:
    said = words(text)
    return {tuple(said[i : i + QUOTATION]) for i in range(len(said) - QUOTATION + 1)}


def quotations(code: str, product: set[tuple[str, ...]]) -> list[int]:
    """Returns the lines at which an `assert`, a `match=` or a table of parameters has a sentence of
    the product. Test data that happens to look like one is marked `# not prose`."""
    lines, compared = code.split("\n"), []
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Assert):
            compared.append(node.test)
        elif (isinstance(node, ast.keyword) and node.arg == "match") or (
            isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "parametrize"
        ):
            compared.append(node)
    return sorted(
        line
        for node in compared
        for line, text in texts(node)
        if len(words(text)) >= SENTENCE
        and phrases(text) & product
        and "# not prose" not in lines[line - 1]
    )


def test_no_test_quotes_a_sentence() -> None:
    """Assertions have causes, fields and key words, so that a better wording needs no test to be
    edited. See tests/golden.py."""
    product = {
        phrase
        for root in SOURCES
        for path in (ROOT / root).rglob("*.py")
        if "_pb2" not in path.name
        for _, text in texts(ast.parse(path.read_text()))
        for phrase in phrases(text)
    }
    quoting = (
        'assert "this node does not lead the meta group" in said\nraises(match=f"{a} is not '
        'empty, and a backup never overwrites")'
    )
    assert quotations(
        f"{quoting}\nassert 'does not lead' in said == 'six cats sleep on warm roofs'", product
    ) == [1, 2]
    assert [
        f"{path.relative_to(ROOT)}:{line}"
        for path in sorted((ROOT / "tests").rglob("test_*.py"))
        if RELEASED not in path.parents
        for line in quotations(path.read_text(), product)
    ] == []


def test_every_entry_has_its_file_of_tests() -> None:
    """Entries go with their file; any run with --rewrite-golden drops them. Those of a file that
    exists are checked as it is collected."""
    assert golden.stored() and not [*filter(golden.is_orphan, golden.stored())]


@pytest.mark.long
def test_the_golden_file_is_exact(tmp_path: Path) -> None:
    """A missing, different, surplus or stale entry fails, and one flag mends each, also with
    several processes."""
    (tmp_path / "tests").mkdir()
    for name in ("golden.py", "checkout.py"):
        shutil.copy(ROOT / "tests" / name, tmp_path / "tests")
    (tmp_path / "pyproject.toml").write_text("tool.hatch.build.dev-mode-dirs = []")
    file = tmp_path / "tests" / "golden.txt"
    file.write_text(
        "test_a.py::test_it[different]\n  > other\ntest_a.py::test_it[same]\n  > same\n  |\n"
        "test_a.py::test_quiet\n  > x\ntest_b.py::test_gone\n  > x\ntest_gone.py::test_it\n  > x\n"
    )
    (tmp_path / "test_b.py").touch()
    (tmp_path / "test_a.py").write_text(
        "import pytest\nfrom tests.golden import golden\ndef test_quiet(): pass\n"
        "@pytest.mark.parametrize('text', ['same', 'different', 'missing'])\n"
        "def test_it(text): golden(text + '\\n')"
    )

    def failed(*flags: str) -> list[str]:
        done = subprocess.run(
            [
                sys.executable,
                "-m",
                "pytest",
                "--disable-plugin-autoload",
                "-p",
                "tests.golden",
                *flags,
            ],
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
        found = re.findall(r"^(?:FAILED|ERROR) (\S+)", done.stdout, re.MULTILINE)
        assert bool(found) == bool(done.returncode), done
        return sorted(found)

    assert failed("--continue-on-collection-errors") == [
        "test_a.py::test_it[different]",
        "test_a.py::test_it[missing]",
        "test_a.py::test_quiet",
        "test_b.py",
    ]
    assert failed("--rewrite-golden", "-p", "xdist.plugin", "-n", "2") == []
    assert file.read_text() == "".join(
        f"test_a.py::test_it[{text}]\n  > {text}\n  |\n"
        for text in ("different", "missing", "same")
    )
