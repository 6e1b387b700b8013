"""Defines `Worker`, which runs a handler for each message until it is told to stop."""

from __future__ import annotations

import asyncio
import logging
import math
import signal
import socket
import threading
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from typing import Any

from spillway.client.client import Client
from spillway.client.consumer.consumer import LEASE_TOTAL_SECONDS, Consumer
from spillway.client.errors import InvalidArgument, SpillwayError, check_seconds, texts, wrong_type
from spillway.client.handlers import is_async
from spillway.client.net import greenlets
from spillway.client.programs.servers import serve_probes
from spillway.client.sync.shared_loop import SharedLoop
from spillway.client.worker.set_up import DaemonThreads, restore_signals_in_children
from spillway.client.worker.tasks import run_in_tasks
from spillway.client.worker.threads import UNWIND_SECONDS, Threads
from spillway.system.grpc_wakeups import drain_grpc_wakeups
from spillway.system.loops import event_loop

log = logging.getLogger("spillway.worker")

CONCURRENCY = 16
CONCURRENCY_MAX = 16_384
# A lease outlasts the time limit by this much, so that the job's failure can still be reported.
LEASE_MARGIN_SECONDS = 5 * UNWIND_SECONDS


class Worker:
    """Calls a handler for each message of some destinations, and settles the message as its `with`
    block would: returning acknowledges it, and an exception counts a failed attempt.

    A plain `handler` runs in threads, and gets the messages of `spillway.client.sync`. An `async`
    one runs in tasks. `concurrency` is how many jobs run at once; those of one ordering key run one
    after another. A job that takes longer than `time_limit` seconds is interrupted, and fails.

    `client` is a `Client` that is not open yet, by default `Client()`. `probe_listen` is a
    `host:port` at which to serve the health checks /livez and /readyz. `drain_timeout` limits the
    wait for running jobs after `drain`. They are then given back without losing an attempt. The
    other options are those of `Client.consumer`. Raises InvalidArgument.
    """

    def __init__(
        self,
        destinations: str | Sequence[str],
        handler: Callable[[Any], object],
        *,
        concurrency: int = CONCURRENCY,
        time_limit: float = LEASE_TOTAL_SECONDS,
        drain_timeout: float | None = None,
        client: Client | None = None,
        probe_listen: str = "",
        name: str = "",
        credit_messages: int | None = None,
        lease_seconds: float | None = None,
    ) -> None:
        self._is_async = is_async(handler)
        _check(concurrency, time_limit, drain_timeout, client)
        self._destinations = texts("destinations", destinations)
        self._handler: Any = handler
        self._concurrency = concurrency
        self._time_limit = time_limit
        self._drain_timeout = drain_timeout
        self._client = Client() if client is None else client
        self._probe_listen = probe_listen
        self._name = name or socket.gethostname()
        self._credit_messages = credit_messages
        self._lease_seconds = lease_seconds
        self._consumer: Consumer | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._drain_limit: asyncio.Timeout | None = None
        self._is_draining = False
        self._was_interrupted = False

    def __repr__(self) -> str:
        return f"<Worker of {', '.join(self._destinations)}: {self.unready() or 'ready'}>"

    def run(self, *beside: Coroutine[Any, Any, object]) -> None:
        """Works until SIGTERM, Ctrl-C or `drain`, and returns when the running jobs have ended. A
        second Ctrl-C does not wait for them. The coroutines `beside` run in the worker's event loop
        until then. Raises the same errors as `serve`."""
        with asyncio.Runner(loop_factory=event_loop if self._is_async else SharedLoop) as runner:
            loop = runner.get_loop()
            drain_grpc_wakeups(loop)
            loop.set_default_executor(DaemonThreads())
            if threading.current_thread() is threading.main_thread():
                restore_signals_in_children()
                loop.add_signal_handler(signal.SIGTERM, self.drain)
                loop.add_signal_handler(signal.SIGINT, self._interrupt)
            tasks = [loop.create_task(one) for one in beside]
            runner.run(self.serve())
            del tasks  # The runner cancels them.

    async def serve(self) -> None:
        """Works as `run` in the running event loop, and leaves signals to the caller. It outlasts
        outages of the cluster. Raises InvalidArgument or PermissionDenied if the options or the
        token are refused, and SpillwayError if jobs had to be given back after `drain_timeout`."""
        if greenlets.is_patched():
            raise SpillwayError(
                "a worker cannot run in a process that gevent has patched; for many jobs at "
                "once, raise its concurrency, or use an async handler"
            )
        # By default, `dictConfig` and so Django switch off every logger that exists, and failures
        # would go unnoticed.
        log.disabled = logging.getLogger("spillway.client").disabled = False
        async with AsyncExitStack() as stack:
            await serve_probes(stack, "probe_listen", self._probe_listen, self.unready)
            client = await stack.enter_async_context(self._client)
            consumer = await stack.enter_async_context(
                client.consumer(
                    self._destinations,
                    name=self._name,
                    credit_messages=self._credit_messages,
                    lease_seconds=self._lease_seconds,
                    lease_total_max=self._time_limit + LEASE_MARGIN_SECONDS,
                )
            )
            consumer.handout.prefetch.batches = False
            log.info(
                "working on %s with a concurrency of %d",
                ", ".join(self._destinations),
                self._concurrency,
            )
            try:
                async with asyncio.timeout(None) as self._drain_limit:
                    self._consumer, self._loop = consumer, asyncio.get_running_loop()
                    if self._is_draining:
                        consumer.drain()
                    await self._work(consumer)
            except TimeoutError:
                raise SpillwayError("the worker has given back jobs that were running") from None
            finally:
                self._loop = self._drain_limit = None
                consumer.abandon()

    async def _work(self, consumer: Consumer) -> None:
        handler = self._handler
        if self._is_async:
            await run_in_tasks(consumer, handler, self._concurrency, self._time_limit)
        else:
            await Threads(consumer, handler, self._concurrency, self._time_limit).run()

    def drain(self) -> None:
        """Begins a graceful stop: running jobs finish, and all others go back. It returns at once,
        and may be called from any thread."""
        was_draining, self._is_draining = self._is_draining, True
        loop, consumer = self._loop, self._consumer
        if was_draining or loop is None or consumer is None:
            return
        log.info("stopping, once the running jobs have ended")
        consumer.drain()
        if self._drain_timeout is not None:
            loop.call_soon_threadsafe(self._give_up_after, self._drain_timeout)

    def _interrupt(self) -> None:
        self.drain()
        if self._was_interrupted:
            self._give_up_after(0)
        self._was_interrupted = True

    def _give_up_after(self, seconds: float) -> None:
        if self._drain_limit is not None and not self._drain_limit.expired():
            self._drain_limit.reschedule(asyncio.get_running_loop().time() + seconds)

    def unready(self) -> str:
        """Returns why the worker takes no jobs, or "" if it does."""
        if self._is_draining:
            return "it is stopping"
        if self._consumer is None or not self._consumer.reachable:
            return "it reaches no node"
        return ""


def _check(
    concurrency: int, time_limit: float, drain_timeout: float | None, client: object
) -> None:
    if client is not None and not isinstance(client, Client):
        raise wrong_type("client", client, "the asyncio Client, also for a plain handler")
    if not isinstance(concurrency, int) or isinstance(concurrency, bool):
        raise wrong_type("concurrency", concurrency, "int")
    if not 1 <= concurrency <= CONCURRENCY_MAX:
        raise InvalidArgument("concurrency", f"must be 1 to {CONCURRENCY_MAX}, not {concurrency}")
    check_seconds("time_limit", time_limit)
    if not 0 < time_limit < math.inf:
        raise InvalidArgument("time_limit", f"must be a positive number, not {time_limit}")
    if drain_timeout is not None:
        check_seconds("drain_timeout", drain_timeout)
        if not 0 <= drain_timeout < math.inf:
            raise InvalidArgument("drain_timeout", f"must be 0 or more, not {drain_timeout}")
