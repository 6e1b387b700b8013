"""Prepares the process in which `Worker.run` owns the event loop and the signals."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import cache
from typing import Any


class DaemonThreads(ThreadPoolExecutor):
    """Runs each call of `asyncio.to_thread` in a thread that ends with the process.

    asyncio's own pool would keep a stopped worker alive, so that a job which it has given back
    would go on beside its next attempt. That pool is also smaller than many workers' concurrency.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()

        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        threading.Thread(target=run, name="spillway call", daemon=True).start()
        return future


@cache
def restore_signals_in_children() -> None:
    """Lets SIGTERM end a process that a handler forks. With the worker's handlers, it would ignore
    the signal, and pass it on to the worker."""

    def restore() -> None:
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    os.register_at_fork(after_in_child=restore)
