"""Provides an event loop without a real clock. Time jumps to the next thing that is due, so asyncio
code depends only on its inputs.

Code of several processes shares the loop, and a context variable says whose code runs. When a
process is killed, nothing of it runs any more: neither its callbacks nor its `finally` blocks, as
after kill -9.
"""

from __future__ import annotations

import asyncio
import asyncio.events
import heapq
import inspect
from collections.abc import Callable
from contextvars import Context, ContextVar, copy_context
from typing import Any

STEP_SECONDS = 1e-5  # time that one round of the loop takes
RESOLUTION_SECONDS = 1e-12
TASKS_KEPT = 4096  # the list of tasks is cleared of finished ones only above this length


class Process:
    """A simulated process, which can be killed."""

    def __init__(self, name: str, may_raise: tuple[type[BaseException], ...] | None = None) -> None:
        self.name = name
        self.alive = True
        self.context = copy_context()
        self.context.run(PROCESS.set, self)
        self.may_raise = may_raise
        """Errors with which its tasks may end. None allows all, for somebody else to check."""
        self.paused_until = 0.0
        """When the last callback runs that a pause has held back. Whatever comes until then waits
        behind it."""
        self.paused_end = 0.0
        """When the pause ends."""
        self.io_seconds: Callable[[], float] = lambda: 0.0
        """Returns how long work in a thread, for the disk, takes."""

    def __repr__(self) -> str:
        return f"<process {self.name}{'' if self.alive else ', dead'}>"


PROCESS: ContextVar[Process | None] = ContextVar("PROCESS", default=None)


class _Task(asyncio.Task[Any]):
    """A task that knows its process."""

    process: Process | None


class _Soon(asyncio.Handle):
    """See asyncio.Handle. Created faster, as a simulation makes millions."""

    __slots__ = ()

    def __init__(self, callback: Any, args: Any, loop: SimLoop, context: Context) -> None:
        self._callback, self._args, self._loop, self._context = callback, args, loop, context
        self._cancelled, self._repr, self._source_traceback = False, None, None


class _Timer(asyncio.TimerHandle):
    """See asyncio.TimerHandle. Created faster, too."""

    __slots__ = ()

    def __init__(
        self, when: float, callback: Any, args: Any, loop: SimLoop, context: Context
    ) -> None:
        self._when, self._callback, self._args, self._loop, self._context = (
            when,
            callback,
            args,
            loop,
            context,
        )
        self._cancelled, self._repr, self._source_traceback, self._scheduled = (
            False,
            None,
            None,
            False,
        )


class Stuck(Exception):
    """Raised when nothing is due, but something is still waited for."""


class SimLoop(asyncio.BaseEventLoop):
    """See the module. `now` is in seconds."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 1000.0
        self._timers: list[tuple[float, int, _Timer]] = []
        """A heap. Timers of the same moment fire in the order in which they were set, which asyncio
        does not promise."""
        # Keeps tasks of dead processes from garbage collection.
        self.tasks: list[asyncio.Task[Any]] = []
        self._tasks_max = TASKS_KEPT
        self.set_task_factory(self._make_task)
        self.failures: list[str] = []
        self._order = 0
        self.set_exception_handler(self._failed)

    def time(self) -> float:
        """Returns the simulated time in seconds."""
        return self.now

    def _run_once(self) -> None:
        """Runs one round. Time moves to the next timer or, because work takes time, too, by a small
        step. Then everything that is due runs."""
        timers, ready = self._timers, self._ready  # type: ignore[attr-defined]
        while timers and timers[0][2]._cancelled:  # type: ignore[attr-defined]
            heapq.heappop(timers)[2]._scheduled = False  # type: ignore[attr-defined]
        if not ready and not self._stopping:  # type: ignore[attr-defined]
            if not timers:
                raise Stuck
            if timers[0][0] > self.now:
                self.now = timers[0][0]
            else:
                self.now += STEP_SECONDS
        else:
            self.now += STEP_SECONDS
        due = self.now + RESOLUTION_SECONDS
        while timers and timers[0][0] < due:
            timer = heapq.heappop(timers)[2]
            timer._scheduled = False  # type: ignore[attr-defined]
            ready.append(timer)
        for _ in range(len(ready)):
            handle = ready.popleft()
            if not handle._cancelled:
                try:
                    handle._context.run(handle._callback, *handle._args)
                except SystemExit, KeyboardInterrupt:
                    raise
                except BaseException as error:
                    self.call_exception_handler(
                        {
                            "message": f"Exception in callback {handle!r}",
                            "exception": error,
                            "handle": handle,
                        }
                    )

    def _write_to_self(self) -> None:
        """Nothing has to wake a loop that never sleeps."""

    def _timer_handle_cancelled(self, handle: Any) -> None:
        """Does nothing: the timer is dropped when its time comes."""

    def _asyncgen_finalizer_hook(self, agen: Any) -> None:
        """Does nothing, so that no garbage collection runs code."""

    def _make_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any
    ) -> asyncio.Task[Any]:
        task = _Task(coroutine, loop=loop, **options)
        task.process = options.get("context", copy_context()).get(PROCESS)
        self.tasks.append(task)
        if task.process is not None and task.process.may_raise is not None:
            task.add_done_callback(self._look)
        if len(self.tasks) > self._tasks_max:
            self.tasks = [t for t in self.tasks if not t.done()]
            self._tasks_max = max(TASKS_KEPT, 2 * len(self.tasks))
        return task

    def _look(self, task: asyncio.Task[Any]) -> None:
        process = task.process  # type: ignore[attr-defined]
        if (
            not task.cancelled()
            and (error := task.exception()) is not None
            and not isinstance(error, process.may_raise)
        ):
            self.failures.append(
                f"a task of {process.name} ended with {error!r}: {task.get_coro()!r}"
            )

    def _failed(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if isinstance(context.get("exception"), asyncio.CancelledError):
            return  # from a process that was killed while it was cancelling something
        process = getattr(context.get("future"), "process", None)
        if process is not None and not process.alive:
            return  # it was killed before whoever waits for the task could look
        self.failures.append(f"{context.get('message')}: {context.get('exception')!r}")

    # Processes

    def call_soon(
        self, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.Handle:
        """See BaseEventLoop. Runs nothing of a dead process."""
        if context is None:
            context = copy_context()
        handle = _Soon(callback, args, self, context)
        self._ready.append(handle)  # type: ignore[attr-defined]
        process = context.get(PROCESS)
        if process is not None:
            if not process.alive:
                handle.cancel()
            elif process.paused_until > self.now:
                handle.cancel()
                return self.call_at(self._after_pause(process), callback, *args, context=context)
        return handle

    def call_at(
        self, when: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See BaseEventLoop. Runs nothing of a dead process."""
        if context is None:
            context = copy_context()
        process = context.get(PROCESS)
        if process is not None and process.paused_until > when:
            when = self._after_pause(process)
        handle = _Timer(when, callback, args, self, context)
        if process is not None and not process.alive:
            return _cancelled(handle)
        self._order += 1
        heapq.heappush(self._timers, (when, self._order, handle))
        handle._scheduled = True  # type: ignore[attr-defined]
        return handle

    def call_later(
        self, delay: float, callback: Any, *args: Any, context: Context | None = None
    ) -> asyncio.TimerHandle:
        """See BaseEventLoop."""
        return self.call_at(self.now + delay, callback, *args, context=context)

    @staticmethod
    def _after_pause(process: Process) -> float:
        """Returns when the next callback of a paused process runs, so that all run in the order in
        which they came."""
        process.paused_until += 1e-9
        return process.paused_until

    def pause(self, process: Process, seconds: float) -> None:
        """Stops a process for a while, as SIGSTOP does. Then everything that was due runs, in
        order."""
        if process.paused_until >= self.now + seconds:
            return
        end = process.paused_end = process.paused_until = self.now + seconds
        self._put_off(process, lambda when: when < end)

    def resume(self, process: Process) -> None:
        """Ends a pause now. Everything that it held back runs, in order."""
        end = process.paused_end
        process.paused_end = process.paused_until = self.now
        self._put_off(process, lambda when: when >= end)

    def _put_off(self, process: Process, those: Callable[[float], bool]) -> None:
        """Moves some timers of a process, chosen by when they were due, to the end of its pause, in
        order."""
        own = sorted(timer for timer in self._timers if those(timer[0]) and _of(timer[2], process))
        if own:
            late = {timer[1] for timer in own}
            self._timers = [timer for timer in self._timers if timer[1] not in late]
            self._timers += [(self._after_pause(process), order, timer) for _, order, timer in own]
            heapq.heapify(self._timers)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> Any:
        """Runs work as in a thread. It takes as long as the process's disk says, and is done at the
        end of that time, or never."""
        future = self.create_future()
        process = PROCESS.get()

        def work() -> None:
            if future.done():
                return
            try:
                result = func(*args)
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(result)

        self.call_later(process.io_seconds() if process is not None else 0.0, work)
        return future

    def _handles(self) -> list[asyncio.Handle]:
        return [*self._ready, *(timer[2] for timer in self._timers)]  # type: ignore[attr-defined]

    def kill(self, process: Process) -> None:
        """Kills a process: nothing of it runs any more."""
        process.alive = False
        for handle in self._handles():
            if _of(handle, process):
                handle.cancel()

    def spawn(self, process: Process, coroutine: Any) -> asyncio.Task[Any]:
        """Starts a task in a process."""
        task: asyncio.Task[Any] = self.create_task(coroutine, context=process.context.copy())
        return task

    def run_until(self, when: float, done: Callable[[], bool] = lambda: False) -> bool:
        """Runs everything until a time. Asks `done` ten times a second, and stops early if it says
        so. Returns its last answer."""

        async def watch() -> bool:
            while self.now < when:
                await asyncio.sleep(min(0.1, when - self.now))
                if done():
                    return True
            return done()

        return self.run_until_complete(self.create_task(watch()))

    def dispose(self) -> None:
        """Ends everything that is left, and logs nothing."""
        for handle in self._handles():
            handle.cancel()
        self.call_soon = self._nothing  # type: ignore[method-assign, assignment]
        self.call_at = self._nothing  # type: ignore[method-assign, assignment]
        asyncio.events._set_running_loop(self)
        try:
            while self.tasks:
                tasks, self.tasks = self.tasks, []  # a task that ends may start others
                for task in tasks:
                    if not task.done():
                        task._log_destroy_pending = False  # type: ignore[attr-defined]
                        _end(task.get_coro())
        finally:
            asyncio.events._set_running_loop(None)
        self._ready.clear()  # type: ignore[attr-defined]
        self._timers.clear()
        self.close()

    def _nothing(self, *args: Any, **options: Any) -> Any:
        return _cancelled(_Soon(print, (), self, copy_context()))


def _end(coroutine: Any) -> None:
    """Closes a coroutine, even if it waits again while it ends."""
    while True:
        if inspect.iscoroutine(inner := getattr(coroutine, "cr_await", None)):
            # `close` would try that only once, and leave the rest to the garbage collector.
            _end(inner)
        try:
            coroutine.close()
            return
        except Exception, BaseExceptionGroup:
            # It waits again, its `finally` fails, or a TaskGroup wraps the GeneratorExit.
            pass


def _of(handle: Any, process: Process) -> bool:
    return handle._context.get(PROCESS) is process


def _cancelled(handle: Any) -> Any:
    handle.cancel()
    return handle
