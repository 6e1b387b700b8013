"""Defines the blocking `Client` and `Producer`, for programs without asyncio.

Each wraps its asyncio counterpart, which runs in a background thread. Most methods are generated,
in `client_methods`. This module has the parts that differ: starting the thread, handling forks,
and `with` blocks.
"""

from __future__ import annotations

import asyncio
import atexit
import logging
from collections.abc import Mapping, Sequence
from multiprocessing import parent_process
from multiprocessing.util import Finalize
from types import TracebackType
from typing import Any

from spillway.client import forks
from spillway.client.errors import Closed
from spillway.client.producer import producer as aio_producer
from spillway.client.sync.client_methods import ClientMethods, ProducerMethods
from spillway.client.sync.consumer import Consumer
from spillway.client.sync.loop_thread import LoopThread

log = logging.getLogger("spillway.client")

# How long a program that ends without closing its clients waits for what it has sent and settled.
EXIT_SECONDS = 5.0


class Client(ClientMethods):
    """Connects to a cluster. Use it as `with`, or call `open`. The options are those of
    `spillway.client.Client`."""

    def __enter__(self) -> Client:
        return self.open()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def open(self) -> Client:
        """Connects. For programs that cannot use a `with` block, such as web servers. The client is
        closed when the process ends."""
        forks.prepare()
        loop = LoopThread()
        try:
            loop.run(self._client.__aenter__())
        except BaseException:
            loop.stop()
            raise
        self._loop = loop
        atexit.register(self._program_ends)
        if parent_process() is not None:  # children of multiprocessing end without atexit
            Finalize(None, self._program_ends, exitpriority=10)
        return self

    def close(self) -> None:
        """See `spillway.client.Client.close`."""
        if self._loop is not None:
            atexit.unregister(self._program_ends)
            loop, self._loop = self._loop, None
            try:
                loop.end(self._client.close())
            finally:
                loop.stop()

    def _program_ends(self) -> None:
        if self._loop is not None and self._loop.thread.is_alive():  # not in a forked child
            try:
                self._loop.run(asyncio.wait_for(self._client.close(), EXIT_SECONDS))
            except TimeoutError:
                log.warning(
                    "%r was not closed, and the program is exiting with unacknowledged records",
                    self._client,
                )

    def producer(self, **options: Any) -> Producer:
        """Makes a producer; the options are those of `spillway.client.Client.producer`."""
        return Producer(self, options)

    def make_producer(self, **options: Any) -> aio_producer.Producer:
        """Makes the asyncio producer that does the work of a `Producer`."""
        return self._client.producer(**options)

    def consumer(self, destinations: str | Sequence[str], **options: Any) -> Consumer:
        """Makes a consumer; the options are those of `spillway.client.Client.consumer`. `on_stale`
        is called in the background thread."""
        loop = self.running()
        return Consumer(loop.call(self._client.consumer, destinations, **options), loop)

    def running(self) -> LoopThread:
        """Returns the thread that runs the client. Opens the client again in a forked process, with
        connections of its own. Raises Closed."""
        if self._loop is not None and self._loop.elsewhere:
            with forks.lock():
                if self._loop.elsewhere:
                    self._client = self._make()
                    self.open()
        if self._loop is None:
            raise Closed("the client is not open: use `with Client(...)`, or `open()`")
        return self._loop


class Producer(ProducerMethods):
    """See `spillway.client.Producer`. A forked process gets a new one, because its client is a new
    one, too."""

    def __init__(self, client: Client, options: Mapping[str, Any]) -> None:
        self._client = client
        self._options = options
        self._loop, self._producer = self._made()

    def _made(self) -> tuple[LoopThread, aio_producer.Producer]:
        loop = self._client.running()
        return loop, loop.call(self._client.make_producer, **self._options)

    def _here(self) -> tuple[LoopThread, aio_producer.Producer]:
        if self._loop.elsewhere:
            with forks.lock():
                if self._loop.elsewhere:
                    self._loop, self._producer = self._made()
        return self._loop, self._producer

    def __enter__(self) -> Producer:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()
