"""Runs a plain handler in threads.

Python cannot kill a thread. A job that exceeds its time limit gets an exception, which takes effect
at the thread's next Python instruction. If the thread is stuck in a call, such as a read from a
socket, the job fails all the same, and a new thread takes its place. The old one meets the
exception when its call returns, so it does not go on beside the job's next attempt.
"""

from __future__ import annotations

import asyncio
import ctypes
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from spillway.client.consumer import consumer as aio
from spillway.client.errors import InvalidArgument, SpillwayError
from spillway.client.handlers import check_result
from spillway.client.outcomes import Release
from spillway.client.sync.consumer import Consumer
from spillway.client.sync.leases import LeasedMessage
from spillway.client.sync.loop_thread import RunningLoop
from spillway.client.worker.jobs import CURRENT, aborted, too_late

Handler = Callable[[LeasedMessage], object]

WATCH_SECONDS = 0.1  # between checks of the time limit
UNWIND_SECONDS = 1.0  # how long an interrupted job may take for its `finally` blocks
# Stuck threads keep their memory and connections. With this many, only a restart helps.
STUCK_MAX = 64


class _TimeIsUp(BaseException):
    """Interrupts a handler. It is no Exception, so that the handler does not swallow it."""


class _Thread(threading.Thread):
    """Handles one message after another."""

    def __init__(self, pool: Threads) -> None:
        # The process must be able to end while a thread is stuck.
        super().__init__(name="spillway handler", daemon=True)
        self._pool = pool
        self._job_lock = threading.Lock()  # guards the following
        self._message: LeasedMessage | None = None  # while the handler runs
        self._began = 0.0
        self._is_interrupted = False
        self._is_abandoned = False

    def run(self) -> None:
        failure: BaseException | None = None
        try:
            for message in self._pool.consumer:
                CURRENT.set(message)
                message.__enter__()
                error = self._handle(message)
                if self._is_abandoned:
                    return
                message.__exit__(None, error, None)
        except BaseException as error:
            failure = error
        self._pool.ended(self, failure)

    def _handle(self, message: LeasedMessage) -> BaseException | None:
        """Calls the handler, and returns what it has raised."""
        try:
            try:
                self._began, self._is_interrupted = time.monotonic(), False
                self._message = message
                result = self._pool.handler(message)
            finally:
                self._end_job()
        except _TimeIsUp as error:
            self._end_job()  # The exception may have come inside the first call.
            failure = too_late(self._pool.time_limit)
            return failure.with_traceback(error.__traceback__)
        except Exception as error:
            return error
        except BaseException as error:
            return aborted(error).with_traceback(error.__traceback__)
        try:
            if result is not None:
                check_result(result)
        except InvalidArgument as error:
            self._pool.fail(error)
            return Release()
        return None

    def _end_job(self) -> None:
        with self._job_lock:
            self._message = None
            if self._is_interrupted:
                self._raise_inside(None)  # It must not hit the next job.

    def _raise_inside(self, kind: type[BaseException] | None) -> None:
        exception = None if kind is None else ctypes.py_object(kind)
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.ident or 0), exception)

    def enforce(self, time_limit: float) -> LeasedMessage | None:
        """Interrupts a job that has exceeded its time limit. Returns its message if the thread has
        not reacted, and is given up."""
        with self._job_lock:
            if self._message is None or (late := time.monotonic() - self._began - time_limit) < 0:
                return None
            if not self._is_interrupted:
                self._is_interrupted = True
                self._raise_inside(_TimeIsUp)
            elif late > UNWIND_SECONDS:
                self._is_abandoned = True
                return self._message
        return None


class Threads:
    """Keeps `concurrency` threads at work on a consumer of the running event loop."""

    def __init__(
        self, consumer: aio.Consumer, handler: Handler, concurrency: int, time_limit: float
    ) -> None:
        self.consumer = Consumer(consumer, RunningLoop())
        self.handler = handler
        self.time_limit = time_limit
        self._loop = asyncio.get_running_loop()
        self._working = {_Thread(self) for _ in range(concurrency)}
        self._stuck: list[_Thread] = []
        self._all_ended = asyncio.Event()
        self._failure: BaseException | None = None

    async def run(self) -> None:
        """Returns when the consumer is drained and the jobs have ended. Raises the consumer's
        error, likewise after the jobs."""
        for thread in self._working:
            thread.start()
        while not self._all_ended.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(WATCH_SECONDS):
                    await self._all_ended.wait()
            for thread in list(self._working):
                if (message := thread.enforce(self.time_limit)) is not None:
                    self._replace(thread, message)
        if self._failure is not None:
            raise self._failure

    def _replace(self, thread: _Thread, message: LeasedMessage) -> None:
        message.fail_in_loop(too_late(self.time_limit))
        self._stuck = [thread, *filter(threading.Thread.is_alive, self._stuck)]
        if len(self._stuck) >= STUCK_MAX:
            self.fail(
                SpillwayError(
                    f"{STUCK_MAX} handlers are stuck in calls that outlast their time limit, so "
                    "the worker ends; give those calls a timeout"
                )
            )
        self._working.remove(thread)
        self._working.add(successor := _Thread(self))
        successor.start()

    def fail(self, error: BaseException) -> None:
        """Ends the worker with an error, once the running jobs have ended."""
        self._failure = self._failure or error
        self.consumer.drain()

    def ended(self, thread: _Thread, failure: BaseException | None) -> None:
        """Notes that a thread has ended. For threads."""

        def note() -> None:
            if failure is not None:
                self.fail(failure)
            self._working.discard(thread)
            if not self._working:
                self._all_ended.set()

        with suppress(RuntimeError):  # The worker has not waited for it, and its loop is closed.
            self._loop.call_soon_threadsafe(note)
