"""Keeps several worker processes running, and stops them together.

The processes are spawned and not forked, because gRPC does not survive a fork. Each writes its
state into shared memory, from which this process answers the health checks.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import signal
import sys
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from ctypes import Structure, c_bool, c_double, c_int
from multiprocessing.process import BaseProcess

from spillway.client.programs.running import stop_on_signals
from spillway.client.programs.servers import serve_probes
from spillway.primitives.backoff import Backoff

log = logging.getLogger("spillway.worker")

WATCH_SECONDS = 0.1
# A process that lived this long is started again at once, and others after a growing pause.
STEADY_SECONDS = 10.0
RESTART_SECONDS_MAX = 5.0
_SPAWN = multiprocessing.get_context("spawn")


class Report(Structure):
    """Is what a worker process tells its parent."""

    _fields_ = (
        ("alive_at", c_double),  # when its event loop last turned, by the monotonic clock; or 0
        ("is_ready", c_bool),
        ("refusal", c_int),  # an exit code, if a restart would not help
    )


class Supervisor:
    """Runs `work(report)` in each of several processes. It must be picklable, and return an exit
    code. A process whose event loop stands still for `hang_seconds` is killed."""

    def __init__(self, work: Callable[[Report], int], count: int, hang_seconds: float) -> None:
        self._work = work
        self._hang_seconds = hang_seconds
        self._reports: list[Report] = [_SPAWN.RawValue(Report) for _ in range(count)]
        self._stopping = asyncio.Event()
        self._exit_code = 0

    async def run(self, probe_listen: str) -> int:
        """Returns an exit code when all processes have ended, after a signal or a refusal."""
        async with AsyncExitStack() as stack:
            stop_on_signals(stack, self._stopping.set)
            await serve_probes(stack, "--probe-listen", probe_listen, self._unready)
            await asyncio.gather(*map(self._keep_running, self._reports))
        return self._exit_code

    def _unready(self) -> str:
        if self._stopping.is_set():
            return "it is stopping"
        return "" if any(one.is_ready for one in self._reports) else "no process reaches a node"

    async def _keep_running(self, report: Report) -> None:
        backoff = Backoff(WATCH_SECONDS, RESTART_SECONDS_MAX)
        while not self._stopping.is_set():
            began, report.alive_at = time.monotonic(), 0
            process = _SPAWN.Process(target=_main, args=(self._work, report))
            process.start()
            code = await self._watch(process, report)
            report.is_ready = False
            if report.refusal or self._stopping.is_set():
                # The signal may have come before the process could handle it.
                failure = int(code not in (0, -signal.SIGTERM, -signal.SIGINT))
                self._exit_code = self._exit_code or report.refusal or failure
                self._stopping.set()
                return
            how = f"signal {-code}" if code < 0 else f"exit code {code}"
            log.warning("worker process %d has ended with %s; starting another", process.pid, how)
            if time.monotonic() - began > STEADY_SECONDS:
                backoff.reset()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), backoff.next())

    async def _watch(self, process: BaseProcess, report: Report) -> int:
        """Returns a process's exit code when it has ended."""
        is_told = False
        while (code := process.exitcode) is None:
            if self._stopping.is_set() and not is_told:
                is_told = True
                process.terminate()
            if report.alive_at and time.monotonic() - report.alive_at > self._hang_seconds:
                log.error("worker process %d is blocked beyond its time limit", process.pid)
                process.kill()
            await asyncio.sleep(WATCH_SECONDS)
        return code


def _main(work: Callable[[Report], int], report: Report) -> None:
    sys.exit(work(report))


async def keep_reporting(
    report: Report, unready: Callable[[], str], stop: Callable[[], None]
) -> None:
    """Runs in a worker process. Calls `stop` if the parent has been killed."""
    parent = multiprocessing.parent_process()
    while True:
        report.alive_at, report.is_ready = time.monotonic(), not unready()
        if parent is not None and not parent.is_alive():
            stop()
        await asyncio.sleep(2 * WATCH_SECONDS)
