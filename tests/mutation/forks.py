"""Runs pytest in forked children, in which modules may differ from the files of the checkout."""

from __future__ import annotations

import gc
import importlib.machinery
import io
import os
import pickle
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout, suppress
from types import CodeType
from typing import Any, NoReturn

import pytest

from tests.checkout import ROOT

_TIMERS = {signal.ITIMER_PROF: signal.SIGPROF, signal.ITIMER_REAL: signal.SIGALRM}
_pipe_to_parent = -1


class HarnessError(Exception):
    """The run itself is broken, so it says nothing about the mutant."""


class TimedOut:
    """The last report of a child that has exceeded the limits of `limit_time`."""


class Crashed:
    """The last report of a child that another signal has ended."""


def in_child(work: Callable[..., object], *arguments: Any) -> Iterator[Any]:
    """Calls `work` in a forked child, and yields what that passes to `report`."""
    global _pipe_to_parent
    reading, writing = os.pipe()
    sys.stdout.flush()
    if (child := os.fork()) == 0:
        _pipe_to_parent = writing
        os.setpgid(0, 0)
        try:
            work(*arguments)
        except BaseException:
            report(HarnessError(traceback.format_exc()))
        leave()
    os.close(writing)
    try:
        with os.fdopen(reading, "rb") as pipe:
            while pipe.peek(1):
                if isinstance(reported := pickle.load(pipe), HarnessError):
                    raise reported
                yield reported
        status = os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
    finally:
        # The group includes any worker processes that an interrupted test has left behind.
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        os.waitpid(child, 0)
    if status.si_code != os.CLD_EXITED:
        yield TimedOut() if status.si_status in _TIMERS.values() else Crashed()
    elif status.si_status:
        raise HarnessError(f"a child has exited with status {status.si_status}")


def report(value: object) -> None:
    with os.fdopen(_pipe_to_parent, "wb", closefd=False) as pipe:
        pickle.dump(value, pipe)


def leave() -> NoReturn:
    """Ends a child without the cleanup that belongs to its parent."""
    os._exit(0)


def limit_time(cpu_seconds: float, wall_seconds: float) -> None:
    """Lets the kernel end this process after either time, even in a loop that never yields."""
    for (timer, number), seconds in zip(_TIMERS.items(), (cpu_seconds, wall_seconds), strict=True):
        signal.signal(number, signal.SIG_DFL)
        signal.setitimer(timer, seconds)


def replace_at_import(codes: Mapping[str, CodeType]) -> None:
    """Makes later imports of the given paths execute other code. Nothing is written to disk."""
    loader = importlib.machinery.SourceFileLoader
    get_code = loader.get_code
    by_file = {str(ROOT / path): code for path, code in codes.items()}
    loader.get_code = lambda self, name: by_file.get(self.path) or get_code(self, name)


class Tests:
    """A pytest session that imports each file of tests only when it is needed."""

    def __init__(self, files: Sequence[str], work: Callable[[Tests], None]) -> None:
        self._files, self._work = files, work
        self._collected: dict[str, dict[str, pytest.Item]] = {}
        self.on_failure: Callable[[], None] = lambda: None

    @classmethod
    def start(cls, files: Sequence[str], work: Callable[[Tests], None]) -> None:
        """Starts pytest, and calls `work` in place of its loop. Returns only if pytest cannot
        start, as when a `conftest.py` cannot be imported."""
        options = ["-p", "no:cacheprovider", "--timeout=0", "--tb=line"]
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
            pytest.main([*options, f"--basetemp={tempfile.gettempdir()}/tests"], [cls(files, work)])

    def of_file(self, file: str) -> dict[str, pytest.Item]:
        """Returns the tests of a file by their ids, or none if it cannot be imported."""
        if file not in self._collected:
            items = self._session.genitems(self._modules[file])
            self._collected[file] = {item.nodeid: item for item in items}
        return self._collected[file]

    def prepare_to_fork(self) -> None:
        """Does once what every child would otherwise repeat."""
        for file in self._files:
            if not self.of_file(file):
                raise HarnessError(f"pytest cannot collect {file}")
        from hypothesis import given, strategies

        # On its first use, Hypothesis reads the constants of all imported modules.
        given(strategies.integers())(lambda _: None)()
        gc.freeze()

    def run(self, item: pytest.Item) -> None:
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self, session: pytest.Session) -> bool:
        from hypothesis import Phase, settings  # pytest must be the first to import its plugins

        self._session = session
        modules = session.perform_collect([str(ROOT / f) for f in self._files], genitems=False)
        self._modules = {module.nodeid: module for module in modules}
        # One failing example is enough, so it is not shrunk.
        phases = (Phase.explicit, Phase.generate)
        settings.register_profile("mutation", settings.default, max_examples=100, phases=phases)
        settings.load_profile("mutation")
        return True

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self) -> NoReturn:
        try:
            self._work(self)
        except BaseException:
            report(HarnessError(traceback.format_exc()))
        leave()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo and not call.excinfo.errisinstance(pytest.skip.Exception):
            self.on_failure()
