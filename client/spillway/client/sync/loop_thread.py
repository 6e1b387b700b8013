"""Runs an event loop in a background thread, so that the blocking client can use the asyncio
client.

Its methods hand a coroutine to that loop, and wait for the result in the caller's thread. A forked
process does not have the thread, so calls there raise an error instead of hanging.
`spillway.client.net.greenlets` explains what differs under gevent.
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
from spillway.client.net import greenlets


class LoopThread:
    """Runs an event loop in a daemon thread."""

    loop: asyncio.AbstractEventLoop
    thread: threading.Thread | greenlets.RealThread

    def __init__(self) -> None:
        self._process = os.getpid()
        if greenlets.is_patched():
            self._start_beside_greenlets()
            return
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self._main, name="spillway client", daemon=True)
        self.thread.start()

    def _start_beside_greenlets(self) -> None:
        """Lets the new thread make the loop, because gevent ties sockets to the thread that has
        made them."""
        making = greenlets.real_lock()
        failures: list[OSError] = []

        def main() -> None:
            try:
                self.loop = asyncio.new_event_loop()
            except OSError as error:
                failures.append(error)
                return
            finally:
                making.release()
            self._main()

        making.acquire()
        self.thread = greenlets.RealThread(main)
        self.thread.start()
        making.acquire()
        if failures:
            raise failures[0]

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
        if self.elsewhere or not self.thread.is_alive():
            coroutine.close()
            raise forks.foreign() if self.elsewhere else Closed("the client is closed")
        if greenlets.is_patched():
            return self._submit_from_greenlet(coroutine)
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def _submit_from_greenlet[T](
        self, coroutine: Coroutine[Any, Any, T]
    ) -> concurrent.futures.Future[T]:
        relay = greenlets.Relay[T]()
        tasks: list[asyncio.Task[T]] = []

        def begin() -> None:
            tasks.append(self.loop.create_task(coroutine))
            tasks[0].add_done_callback(relay.finish)

        def pass_cancellation_on(future: concurrent.futures.Future[T]) -> None:
            if future.cancelled() and not self.loop.is_closed():
                self.loop.call_soon_threadsafe(lambda: tasks[0].cancel())

        self.loop.call_soon_threadsafe(begin)
        relay.future.add_done_callback(pass_cancellation_on)
        return relay.future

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
