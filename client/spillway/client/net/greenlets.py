"""Makes the client work in a process where gevent has replaced threads by greenlets.

Two threads must stay threads of the operating system. gRPC's poller waits in C, so as a greenlet it
would stop all others for ever. The blocking client's event loop would be the running loop of every
greenlet in its thread, and Django then refuses queries. Callers, in turn, must wait in a way that
lets other greenlets run.

gevent is never imported here: a process that it has patched has imported it already.
"""

from __future__ import annotations

import atexit
import concurrent.futures
import gc
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from spillway.client.errors import SpillwayError

_LIBRARY = "grpc._cython.cygrpc"
_POLLER = "_poll_wrapper"  # the method that the thread of grpc.aio runs


def is_patched() -> bool:
    """Returns whether gevent has replaced this process's threads."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def refuse_eventlet() -> None:
    """Raises SpillwayError if eventlet has replaced this process's threads. Its locks, such as
    those of `logging`, hang when a real thread uses them too."""
    patcher = sys.modules.get("eventlet.patcher")
    if patcher is not None and patcher.is_monkey_patched("thread"):
        raise SpillwayError(
            "the client does not work under eventlet, whose locks cannot be shared with threads. "
            "Use gevent, threads or processes, or POST to /v1/send of the HTTP API"
        )


def prepare() -> None:
    """Makes grpc.aio start its poller as a real thread. Call it before a channel is opened. Raises
    SpillwayError under eventlet."""
    refuse_eventlet()
    if is_patched() and (names := vars(sys.modules[_LIBRARY])).get("threading") is threading:
        names["threading"] = _ThreadingOfGrpc()
        atexit.register(_keep_grpc_objects)


def _keep_grpc_objects() -> None:
    """Keeps gRPC's calls and channels from being freed while the interpreter ends. They take one of
    gevent's locks then, which no longer works, and each would print an error."""
    import ctypes

    for one in gc.get_objects():
        if type(one).__name__ in ("_AioCall", "AioChannel"):
            ctypes.pythonapi.Py_IncRef(ctypes.py_object(one))


class _ThreadingOfGrpc:
    """Replaces `threading` inside gRPC. Its other threads stay greenlets, as the application's own
    gRPC libraries expect."""

    def __getattr__(self, name: str) -> Any:
        return getattr(threading, name)

    @staticmethod
    def Thread(*args: Any, **options: Any) -> Any:
        """See `threading.Thread`."""
        if getattr(options.get("target"), "__name__", "") == _POLLER:
            return RealThread(options["target"])
        return threading.Thread(*args, **options)


class RealThread:
    """Is a daemon thread of the operating system, in a patched process."""

    def __init__(self, target: Callable[[], object]) -> None:
        self._target = target
        self._running = real_lock()  # held until the thread ends
        self._is_alive = False

    def start(self) -> None:
        """Starts the thread."""
        self._running.acquire()
        self._is_alive = True
        _original("start_new_thread")(self._run, ())

    def _run(self) -> None:
        try:
            self._target()
        finally:
            # gevent gives each thread that waits a hub, whose file descriptors outlast the thread.
            if (hub := sys.modules["gevent._hub_local"].get_hub_if_exists()) is not None:
                hub.destroy(destroy_loop=True)
            self._is_alive = False
            self._running.release()

    def is_alive(self) -> bool:
        """Returns whether the thread is running."""
        return self._is_alive

    def join(self, timeout: float | None = None) -> None:
        """Waits for the thread's end. No greenlet of the caller's thread runs meanwhile."""
        if self._running.acquire(timeout=-1 if timeout is None else timeout):
            self._running.release()


def real_lock() -> Any:
    """Returns a lock that blocks a whole thread, in a patched process."""
    return _original("allocate_lock")()


def _original(name: str) -> Any:
    return sys.modules["gevent.monkey"].get_original("_thread", name)


class Relay[T]:
    """Passes a result from a real thread to the greenlets of the thread that has made the relay.

    Only that thread touches `future`. If another one did, the waiting greenlet might miss its
    wake-up, or fail with LoopExit because gevent knows of nothing that could wake it.
    """

    def __init__(self) -> None:
        gevent = sys.modules["gevent"]
        self.future: concurrent.futures.Future[T] = concurrent.futures.Future()
        self._watcher = gevent.get_hub().loop.async_()
        # The future's callbacks may wait, which gevent does not allow in a watcher's callback.
        self._watcher.start(gevent.spawn, self._deliver)
        self._source: Any = None

    def finish(self, source: Any) -> None:
        """Gives `future` the outcome of a finished task. Call it once, from any thread."""
        self._source = source
        self._watcher.send()

    def _deliver(self) -> None:
        self._watcher.close()
        with suppress(concurrent.futures.InvalidStateError):  # The caller has cancelled it.
            if self._source.cancelled():
                self.future.cancel()
            elif (error := self._source.exception()) is not None:
                self.future.set_exception(error)
            else:
                self.future.set_result(self._source.result())
        if self.future.cancelled():  # `concurrent.futures.wait` learns of it only in this way.
            self.future.set_running_or_notify_cancel()
