"""Fixtures of tests in several folders, and profiles of the random tests: the default is
deterministic and quick, `long` searches anew.

HYPOTHESIS_PROFILE=long pytest tests/properties tests/unit/broker/core
"""

from __future__ import annotations

import gc
import importlib
import io
import os
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from spillway.cli import main
from spillway.client.programs.connecting import OPTIONS, Option

from tests.lanes import NICENESS, PROCESSES, Lane, Lanes, lane_of_process
from tests.stages import COMPUTING, only_compute

# These checks stand outside the files of tests that import them.
pytest.register_assert_rewrite("tests.promises.promises", "tests.web.segment_outage")

# Tests stop servers under open channels, and gRPC's threads remark on that, also between tests,
# where nothing captures it. So they get the level that the command line sets for itself. It must
# stay set: gRPC does not keep what it has read.
os.environ.setdefault("GRPC_VERBOSITY", "ERROR")

# Tests run the interpreted modules, and so do the nodes that they start, unless their stage asks
# for the compiled ones with "1"; see `stages.py`.
if os.environ.setdefault("SPILLWAY_NATIVE", "0") == "1" and (
    why := importlib.import_module("spillway.broker").WHY_INTERPRETED
):
    raise pytest.UsageError(f"the compiled modules cannot be tested: {why}")
# The dispatcher's library has classes of the client, which users get interpreted. So only a run of
# its own, with the value "dispatcher", loads it into this process.
if os.environ["SPILLWAY_NATIVE"] == "dispatcher" and (
    why := importlib.import_module("spillway.dispatcher.native").LIBRARY.load()
):
    raise pytest.UsageError(f"the compiled dispatcher cannot be tested: {why}")

# A shell starts what runs in its background with SIGINT ignored, and programs that tests start
# would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile(
    "default",
    max_examples=40,
    derandomize=True,
    deadline=None,
    database=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)
settings.register_profile(
    "long", parent=settings.get_profile("default"), derandomize=False, max_examples=5_000
)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "default"))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Each process imports all tests, so more processes than cores pay only if tests wait."""
    cores = len(os.sched_getaffinity(0))
    if only_compute(config):
        return cores + 1
    stages = set(config.getoption("stage"))
    needs_computing_lane = not stages or stages & COMPUTING
    return cores * (len(PROCESSES) if needs_computing_lane else len(PROCESSES) - 1) // 2


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> Lanes | None:
    """Chooses who runs which test under `make test`."""
    return Lanes(config, log) if config.getvalue("dist") == "loadgroup" else None


def pytest_sessionstart() -> None:
    """Collects garbage less often: simulations make millions of objects, and hardly any cycles."""
    gc.set_threshold(20_000, 10, 10)


def pytest_collection_finish() -> None:
    """Keeps the garbage collector from walking over thousands of tests and their modules again and
    again."""
    gc.collect()
    gc.freeze()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--no-skips", action="store_true", help="fail if a test is skipped")


def _skips(config: pytest.Config) -> Counter[str]:
    """Counts the skipped tests by their reason, which says how to get what they need."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    return (
        Counter(
            report.longrepr[2].removeprefix("Skipped: ")
            for report in reporter.stats.get("skipped", ())
        )
        if reporter
        else Counter()
    )


def pytest_sessionfinish(session: pytest.Session) -> None:
    if (
        session.config.getoption("no_skips")
        and _skips(session.config)
        and session.exitstatus == pytest.ExitCode.OK
    ):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if skips := _skips(config):
        terminalreporter.section(
            "skipped, which --no-skips forbids"
            if config.getoption("no_skips")
            else "skipped, and how to get it"
        )
        for why, count in skips.most_common():
            terminalreporter.line(f"{count:4} {'test' if count == 1 else 'tests'}: {why}")


@pytest.fixture(scope="session", autouse=True)
def priority(worker_id: str) -> None:
    """Lets tests of real nodes have the processor first; see `lanes.py`."""
    if worker_id != "master" and lane_of_process(worker_id) is Lane.COMPUTING:
        os.nice(NICENESS)


@pytest.fixture
def command_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> Callable[..., tuple[int, str, str]]:
    """(exit code, stdout, stderr) of one command, in this process; `stdin` is what it reads.
    Nothing of how this machine's user reaches clusters counts."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    for name in ("SPILLWAY_CONTEXT", *map(Option.variable, OPTIONS)):
        monkeypatch.delenv(name, raising=False)

    def run(*arguments: str, stdin: str = "") -> tuple[int, str, str]:
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(stdin.encode())))
        capsys.readouterr()
        code = main.main(list(arguments))
        out = capsys.readouterr()
        return code, out.out, out.err

    return run
