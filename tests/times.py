"""Records how long each test file takes, so that work on the speed of the tests rests on figures.

`--times=FILE` writes a table with a row for each test file, the slowest first. It prints the
top rows, and the sum for each stage. A test's seconds last from its set-up to its teardown. Tests
run side by side, so they add up to more than the run took. The CPU seconds are those of pytest's
process and of the children that it has waited for. That leaves out what `forked.py` and
`warm_commands.py` of `integration` start, and most of a browser.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.stages import marks_of, stage_of

FILES_SHOWN = 10


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--times", type=Path, metavar="FILE", help="write each test file's time here")


def pytest_configure(config: pytest.Config) -> None:
    if path := config.getoption("times"):
        config.pluginmanager.register(Times(path))


@dataclass
class Spent:
    tests: int = 0
    seconds: float = 0.0
    cpu_seconds: float = 0.0


def _cpu_seconds() -> float:
    return sum(os.times()[:4])


class Times:
    """Measures in the processes that run tests, and adds up in the one that reports."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files: defaultdict[str, Spent] = defaultdict(Spent)
        self._stage_seconds: defaultdict[str, float] = defaultdict(float)
        self._counted = 0.0

    def pytest_collection_finish(self) -> None:
        self._counted = _cpu_seconds()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, Any, Any]:
        report = yield
        before, self._counted = self._counted, _cpu_seconds()
        # xdist sends these attributes along with the report.
        report.cpu_seconds = self._counted - before
        report.stage = stage_of(item.nodeid, marks_of(item))
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        spent = self._files[report.nodeid.partition("::")[0]]
        spent.tests += report.when == "setup"
        spent.seconds += report.duration
        if hasattr(report, "stage"):  # the report of a crashed process lacks both attributes
            spent.cpu_seconds += report.cpu_seconds
            self._stage_seconds[report.stage] += report.duration

    def pytest_terminal_summary(self, terminalreporter: Any, config: pytest.Config) -> None:
        if hasattr(config, "workerinput") or not self._files:
            return
        rows = ["seconds\tCPU\ttests\tfile"] + [
            f"{spent.seconds:.1f}\t{spent.cpu_seconds:.1f}\t{spent.tests}\t{name}"
            for name, spent in sorted(self._files.items(), key=lambda one: -one[1].seconds)
        ]
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.write_text("\n".join(rows) + "\n")

        terminalreporter.section(f"slowest files; {self._path} has all")
        for row in rows[: 1 + FILES_SHOWN]:
            terminalreporter.line(row)
        for stage, seconds in self._stage_seconds.items():
            terminalreporter.line(f"The tests of the stage {stage} add up to {seconds:.0f} s.")
