"""Makes gRPC servers that accept many waiting calls at once, so that a quiet tenant's call does not
queue behind a flood.

gRPC has an accept queue for each registered method, and one for all others. grpc.aio takes one call
at a time from them, and needs about five passes of the event loop for it. A busy process would thus
accept two calls in a turn, long before admission can tell whose they are.

gRPC's core allows any number of pending accepts, but grpc.aio has no option for that. So this
module overrides the private method by which it asks for the next call. With a version of grpcio
that lacks the method, servers still work, and accept one call at a time.

After every call, grpc.aio begins to wait for all accept queues anew, at a few microseconds each. So
a service with many methods should register only some of them; see `FewQueues`.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf.descriptor import ServiceDescriptor
from grpc._cython import cygrpc  # type: ignore[attr-defined]

log = logging.getLogger(__name__)

# So many calls of one method are accepted ahead. The next turn waits while they are parsed, so a
# flood must not get all of its calls in at once.
AT_ONCE = 32
_ORIGINAL_SERVER: Any = cygrpc.AioServer


def server(options: Sequence[tuple[str, Any]], interceptors: Sequence[Any]) -> grpc.aio.Server:
    """Returns a server, as `grpc.aio.server` does."""
    # grpc.aio looks up this class when it makes a server, so it is replaced for just that moment.
    if hasattr(_ORIGINAL_SERVER, "_make_request_call_future"):
        cygrpc.AioServer = _Server
    else:
        log.warning(
            "grpcio %s accepts one call at a time, so a flood of calls can delay other tenants; "
            "install grpcio 1.86",
            grpc.__version__,
        )
    try:
        return grpc.aio.server(options=options, interceptors=interceptors)
    finally:
        cygrpc.AioServer = _ORIGINAL_SERVER


def add_service(server: grpc.aio.Server, service: ServiceDescriptor, handler: Any) -> None:
    """Adds a generic handler, and gives each method an accept queue of its own, as generated code
    does."""
    server.add_generic_rpc_handlers((handler,))
    methods = {
        name: handler.service(SimpleNamespace(method=f"/{service.full_name}/{name}"))
        for name in service.methods_by_name
    }
    # Calls work without this, but share one accept queue. A flood of Send calls would then delay
    # Receive and Settle.
    server.add_registered_method_handlers(service.full_name, methods)


class FewQueues:
    """Stands in for a server while generated code adds a service. Only the given methods get an
    accept queue of their own, and the others share one."""

    def __init__(self, server: grpc.aio.Server, methods: Collection[str]) -> None:
        self.add_generic_rpc_handlers = server.add_generic_rpc_handlers
        self._server = server
        self._methods = methods

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        """Registers the chosen methods."""
        chosen = {name: handlers[name] for name in self._methods}
        self._server.add_registered_method_handlers(service, chosen)


class _Server(_ORIGINAL_SERVER):  # type: ignore[misc]
    """The inner server of grpc.aio, changed to take its calls from an `_Acceptor`."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # By registered method; None stands for all others.
        self._acceptors: dict[bytes | None, _Acceptor] = {}

    def _make_request_call_future(self, method_bytes: bytes | None = None) -> asyncio.Future[Any]:
        if (acceptor := self._acceptors.get(method_bytes)) is not None:
            return acceptor.next_call()
        # Most methods are never called, so they get further accepts only after their first call.
        accept: Callable[[], asyncio.Future[Any]] = partial(
            super()._make_request_call_future, method_bytes
        )
        self._acceptors[method_bytes] = _Acceptor(accept)
        return accept()

    async def shutdown(self, grace: float | None) -> None:
        for acceptor in self._acceptors.values():
            acceptor.close()
        await super().shutdown(grace)


class _Acceptor:
    """Accepts the calls of one queue before grpc.aio asks for them."""

    def __init__(self, accept: Callable[[], asyncio.Future[Any]]) -> None:
        self._accept = accept
        self._pending: set[asyncio.Future[Any]] = set()
        # Accepts whose result grpc.aio has not got yet.
        self._ended: deque[asyncio.Future[Any]] = deque()
        # The future on which grpc.aio waits for its next call, if it waits.
        self._asked: _NextCall | None = None
        self._closed = False

    def next_call(self) -> asyncio.Future[Any]:
        """Returns the future of the next call. It is done already if a call waits."""
        if self._closed:
            return self._accept()
        while len(self._pending) + len(self._ended) < AT_ONCE:
            self._pending.add(accepting := self._accept())
            accepting.add_done_callback(self._accepted)
        asked = self._asked = _NextCall()
        if self._ended:
            asked.calls_back_at_once = True
            self._hand_over(self._ended.popleft())
        return asked

    def close(self) -> None:
        """Drops the calls that nobody will serve, which cancels them. A server does not stop while
        any call is referred to."""
        self._closed = True
        self._ended.clear()

    def _accepted(self, accepting: asyncio.Future[Any]) -> None:
        self._pending.remove(accepting)
        if not accepting.cancelled():
            self._hand_over(accepting)

    def _hand_over(self, accepting: asyncio.Future[Any]) -> None:
        """Gives a finished accept to grpc.aio if that waits for one, and otherwise keeps it for
        later."""
        error = accepting.exception()  # all pending accepts fail when the server stops
        asked, self._asked = self._asked, None
        if asked is None or asked.cancelled():
            if not self._closed:
                self._ended.append(accepting)
        elif error is None:
            asked.set_result(accepting.result())
        else:
            asked.set_exception(error)


class _NextCall(asyncio.Future[Any]):
    """Lets the `asyncio.wait` of grpc.aio return at once for a call that waits. It would take two
    passes for each one.

    Only the first callback is called at once. A server that stops adds another with
    `asyncio.gather`, which would miss it and hang."""

    calls_back_at_once = False

    def add_done_callback(
        self, callback: Callable[[Any], object], /, *, context: Any = None
    ) -> None:
        if self.calls_back_at_once:
            self.calls_back_at_once = False
            callback(self)
        else:
            super().add_done_callback(callback, context=context)
