"""Keeps the product's sentences out of assertions. A test asserts a cause, a field or a few key
words, and hands the sentence to `golden`:

    assert found.fate == pb.MESSAGE_FATE_GONE and "was delivered" in golden(found.sentence)
    with pytest.raises(Refused, match="UNAVAILABLE", check=golden):

When its own assertions have passed, the test must have handed over exactly what `golden.txt` has
for it, in that order. After a change of wording, run the tests with `--rewrite-golden`, and read
the diff.
"""

from __future__ import annotations

import fcntl
import functools
import re
import zlib
from collections.abc import Generator

import pytest

from tests.checkout import ROOT

FILE = ROOT / "tests" / "golden.txt"
NAME_MAX = 160  # the names of some tests contain their whole input
_said: list[str] = []  # by the test that runs


def golden(said: object, part: str = "", hide: str = "") -> str:
    """Notes a text or an error for the comparison with the golden file, and returns its whole text.

    With the pattern `part`, which must be found, only its first match is noted. What the pattern
    `hide` matches is left out, as it differs from run to run. So are `tmp_path` and ports of
    loopback.
    """
    text = noted = str(said)
    if part:
        found = re.search(part, text)
        assert found, f"{part!r} is not in {text!r}"
        noted = found[0]
    _said.append(re.sub(hide, "<varies>", noted) if hide else noted)
    return text


def _parse(text: str) -> dict[str, str]:
    return dict(re.findall(r"^(\S.*)\n((?: .*\n)*)", text, re.MULTILINE))


@functools.cache
def stored() -> dict[str, str]:
    """Returns test -> its lines in the golden file, as they were when this process first looked."""
    with FILE.open(encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        return _parse(file.read())


def _rewrite(changes: dict[str, str]) -> None:
    """Replaces entries, and drops those that are empty or whose file of tests has gone."""
    with FILE.open("r+", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # the processes of pytest-xdist share the file
        entries = _parse(file.read()) | changes
        file.seek(0)
        file.write(
            "".join(
                f"{test}\n{lines}"
                for test, lines in sorted(entries.items())
                if lines and not is_orphan(test)
            )
        )
        file.truncate()


def is_orphan(test: str) -> bool:
    """Returns whether the file of a test has gone."""
    return not (ROOT / test.partition("::")[0]).exists()


def _key(item: pytest.Item | pytest.Collector) -> str:
    """Returns the id of a test, without the group that pytest-xdist appends to it."""
    name = (
        item.name
        if len(item.name) <= NAME_MAX
        else f"{item.name[:NAME_MAX]}…{zlib.crc32(item.name.encode()):08x}"
    )
    return f"{item.nodeid.partition('::')[0]}::{name}"


def _lines(item: pytest.Function) -> str:
    """Returns what a test has noted. `>` begins a text, and `|` each further line of it."""
    lines = "".join("  > " + text.replace("\n", "\n  | ") + "\n" for text in _said)
    if "tmp_path" in item.funcargs:
        lines = lines.replace(str(item.funcargs["tmp_path"]), "<tmp>")
    lines = re.sub(r"(127\.0\.0\.1|localhost):\d{5}", r"\1:<port>", lines).replace(
        "\n  | \n", "\n  |\n"
    )
    return "".join(one if one.isprintable() or one == "\n" else ascii(one)[1:-1] for one in lines)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite-golden",
        action="store_true",
        help="write what the tests get into golden.txt and the scenarios",
    )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Function) -> Generator[None]:
    try:
        yield
        said, wanted = _lines(item), stored().get(_key(item), "")
    finally:
        _said.clear()
    if item.config.getoption("rewrite_golden"):
        if said or wanted:
            _rewrite({_key(item): said})
    elif said != wanted:
        pytest.fail(
            f"{FILE.name} has\n{wanted}but the test got\n{said}If that is right, run it with "
            "--rewrite-golden.",
            pytrace=False,
        )


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    """Finds the entries of tests that a file no longer has. Here its tests are all known, whichever
    of them are selected."""
    report = yield
    if isinstance(collector, pytest.Module) and report.passed:
        prefix = f"{collector.nodeid}::"
        stale = {test for test in stored() if test.startswith(prefix)}
        stale -= set(map(_key, report.result))
        if collector.config.getoption("rewrite_golden"):
            _rewrite(dict.fromkeys(stale, ""))
        elif stale:
            report.outcome = "failed"
            report.longrepr = (
                f"{FILE.name} has tests that have gone; run this file with --rewrite-golden: "
                f"{sorted(stale)}"
            )
    return report
