"""Runs an event loop in a background thread, so that the blocking client can use the asyncio
client.

Its methods hand a coroutine to that loop, and wait for the result in the caller's thread. A forked
process does not have the thread, so calls there raise an error instead of hanging.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import Any

from spillway.client import forks
from spillway.client.errors import Closed


class LoopThread:
    """Runs an event loop in a daemon thread."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self._main, name="spillway client", daemon=True)
        self.thread.start()
        self._process = os.getpid()

    @property
    def elsewhere(self) -> bool:
        """Whether it runs in the process that this one was forked from."""
        return self._process != os.getpid()

    def _main(self) -> None:
        # When the loop stops, the runner cancels its remaining tasks and closes it.
        with asyncio.Runner(loop_factory=lambda: self.loop):
            asyncio.set_event_loop(self.loop)
            self.loop.run_forever()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine in the loop and waits for it. KeyboardInterrupt cancels it."""
        future = self.submit(coroutine)
        try:
            return future.result()
        except BaseException:
            future.cancel()
            raise

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Starts a coroutine in the loop. Raises Closed once the loop has ended, and Forked if it
        runs in the parent process."""
        if not self.thread.is_alive():
            coroutine.close()
            raise forks.foreign() if self.elsewhere else Closed("the client is closed")
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def end(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Works as `run`, for coroutines that close something. Does nothing in a forked process,
        which has nothing to close."""
        if self.elsewhere:
            coroutine.close()
        else:
            self.run(coroutine)

    def call[T](self, function: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Calls a function in the loop and waits for it."""

        async def called() -> T:
            return function(*args, **kwargs)

        return self.run(called())

    def settle(
        self, wait: bool, function: Callable[..., Awaitable[None]], *args: Any, **named: Any
    ) -> None:
        """Calls a function in the loop that reports the outcome of leased messages. With `wait`,
        also waits until that is committed."""

        async def settled() -> None:
            settlement = function(*args, **named)
            if wait:
                await settlement

        self.run(settled())

    def collect[T](self, items: AsyncIterator[T]) -> list[T]:
        """Runs an asynchronous generator in the loop, and returns all that it yields."""

        async def collected() -> list[T]:
            return [one async for one in items]

        return self.run(collected())

    def iterate[T](self, items: AsyncIterator[T]) -> Iterator[T]:
        """Yields what an asynchronous generator yields in the loop, which must never be None.
        Closes it when the caller stops."""
        # After a KeyboardInterrupt, the generator may still be running. Closing it then would raise
        # a RuntimeError that hides the interrupt, so `close` waits for this lock.
        running = asyncio.Lock()

        async def advance() -> T | None:
            async with running:
                return await anext(items, None)

        async def close() -> None:
            async with running:
                await items.aclose()  # type: ignore[attr-defined]

        try:
            while (item := self.run(advance())) is not None:
                yield item
        finally:
            self.run(close())

    def stop(self) -> None:
        """Ends the thread."""
        if not self.elsewhere:
            self.loop.call_soon_threadsafe(self.loop.stop)
            self.thread.join()


class RunningLoop(LoopThread):
    """Lets other threads use the event loop that is running in this one."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self.thread = threading.current_thread()
        self._process = os.getpid()
