"""Runs risky work in a child process, so that it cannot block a program's event loop.

There is one child, which starts on first use, ends when it has been idle for a while, and gets one
question at a time.
"""

from __future__ import annotations

import asyncio

from spillway.primitives.cancelling import shielded
from spillway.system.child import Child

# For a turn, and again for the answer, on a machine so busy that the child hardly runs.
WAIT_SECONDS = 30.0
IDLE_SECONDS = 300.0


class LineFull(Exception):
    """Too many questions wait, or this one has waited too long for its turn."""


class NoChild(Exception):
    """The process cannot be started. The argument says why."""


class ChildEnded(Exception):
    """The child has ended instead of responding. If it had `started`, the question may be why."""

    def __init__(self, code: int, started: bool) -> None:
        super().__init__(code, started)
        self.code = code
        self.started = started


class ChildLine:
    """Starts and stops the child process, and passes it one question at a time."""

    def __init__(self, module: str, line_max: int, niceness: int) -> None:
        """`line_max` questions may wait."""
        self._module = module
        self._line_max = line_max
        self._niceness = niceness
        self._child: Child | None = None
        self._turn = asyncio.Lock()
        self._waiting = 0
        self._asking: asyncio.Task[bytes] | None = None
        self._idling: asyncio.TimerHandle | None = None
        # False after a question has ended the child: such questions must not buy starts at the
        # usual priority.
        self._urgent = True

    async def ask(self, question: bytes) -> bytes:
        """Returns the child's response. Raises LineFull, NoChild, ChildEnded, TimeoutError."""
        if self._waiting >= self._line_max:
            raise LineFull
        self._waiting += 1
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await self._turn.acquire()
        except TimeoutError:
            raise LineFull from None
        finally:
            self._waiting -= 1
        if self._idling is not None:
            self._idling.cancel()
        # The turn lasts until the child is done, also if the caller leaves, as one who types on
        # does.
        self._asking = asyncio.create_task(self._ask(question))
        self._asking.add_done_callback(self._end_turn)
        return await shielded(self._asking)

    async def close(self) -> None:
        """Ends the child."""
        if self._asking is not None:
            self._asking.cancel()
            await asyncio.wait([self._asking])
        if self._idling is not None:
            self._idling.cancel()
        await self._end_child()

    def _end_turn(self, asking: asyncio.Task[bytes]) -> None:
        if not asking.cancelled():
            asking.exception()  # there may be no caller to see it
        self._idling = asyncio.get_running_loop().call_later(IDLE_SECONDS, self._end_child)
        self._turn.release()

    async def _ask(self, question: bytes) -> bytes:
        if self._child is not None and self._child.process.poll() is not None:
            await self._end_child()
        try:
            child = self._child = self._child or Child(self._module, self._niceness, self._urgent)
        except OSError as error:
            raise NoChild(error.strerror) from None
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                answer = await child.ask(question)
        except TimeoutError:
            self._urgent = True
            await self._end_child()
            raise
        except (OSError, EOFError):
            self._urgent = not child.started
            raise ChildEnded(await self._end_child(), child.started) from None
        self._urgent = True
        return answer

    def _end_child(self) -> asyncio.Future[int]:
        """Returns the exit code to come. A thread waits for it: with its priority, the child may
        take long even to end."""
        child, self._child = self._child, None
        if child is not None:
            child.kill()
        return asyncio.get_running_loop().run_in_executor(
            None, lambda: 0 if child is None else child.process.wait()
        )
