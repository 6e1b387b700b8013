"""Shares one child process for risky work among all the callers in a program, so that the work
cannot block the event loop.

The child (see `child`) starts on first use, is replaced if it dies, and ends when it has been idle
for a while. It gets one job at a time. Other callers wait for their turn, up to a bounded number
and time.
"""

from __future__ import annotations

import asyncio

from spillway.primitives.cancelling import shielded
from spillway.system.child import Child

# How long a job waits for its turn, and again for the response. It is long because the child hardly
# runs on a busy machine.
WAIT_SECONDS = 30.0
IDLE_SECONDS = 300.0


class ChildBusy(Exception):
    """Too many jobs wait, or this one has waited too long for its turn."""


class NoChild(Exception):
    """The process cannot be started. The argument says why."""


class ChildEnded(Exception):
    """The child has ended instead of responding. If it had `started`, the job may be why."""

    def __init__(self, code: int, started: bool) -> None:
        super().__init__(code, started)
        self.code = code
        self.started = started


class SharedChild:
    """Starts and stops the child process, and passes it one job at a time."""

    def __init__(self, module: str, waiting_max: int, niceness: int) -> None:
        """The child runs `module`. Up to `waiting_max` jobs may wait for it."""
        self._module = module
        self._waiting_max = waiting_max
        self._niceness = niceness
        self._child: Child | None = None
        self._lock = asyncio.Lock()
        self._waiting = 0
        self._running: asyncio.Task[bytes] | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        # Whether the next child starts at the normal priority. It is False after a job has killed
        # the child, or a series of such jobs would use CPU time at that priority.
        self._urgent = True

    async def ask(self, job: bytes) -> bytes:
        """Returns the child's response. Raises ChildBusy, NoChild, ChildEnded, TimeoutError."""
        if self._waiting >= self._waiting_max:
            raise ChildBusy
        self._waiting += 1
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await self._lock.acquire()
        except TimeoutError:
            raise ChildBusy from None
        finally:
            self._waiting -= 1
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        # The lock is held until the child is done, even if the caller is cancelled. Otherwise the
        # next caller would read the response to this job.
        self._running = asyncio.create_task(self._ask(job))
        self._running.add_done_callback(self._job_ended)
        return await shielded(self._running)

    async def close(self) -> None:
        """Ends the child."""
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        await self._end_child()

    def _job_ended(self, running: asyncio.Task[bytes]) -> None:
        if not running.cancelled():
            running.exception()  # there may be no caller to see it
        self._idle_timer = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._end_child)
        self._lock.release()

    async def _ask(self, job: bytes) -> bytes:
        if self._child is not None and self._child.process.poll() is not None:
            await self._end_child()
        try:
            child = self._child = self._child or Child(self._module, self._niceness, self._urgent)
        except OSError as error:
            raise NoChild(error.strerror) from None
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                response = await child.ask(job)
        except TimeoutError:
            self._urgent = True
            await self._end_child()
            raise
        except OSError, EOFError:
            self._urgent = not child.started
            raise ChildEnded(await self._end_child(), child.started) from None
        self._urgent = True
        return response

    def _end_child(self) -> asyncio.Future[int]:
        """Kills the child, and returns a future of its exit code. A thread waits for that, because
        a child with a low priority may take long even to end."""
        child, self._child = self._child, None
        if child is not None:
            child.kill()
        return asyncio.get_running_loop().run_in_executor(
            None, lambda: 0 if child is None else child.process.wait()
        )
