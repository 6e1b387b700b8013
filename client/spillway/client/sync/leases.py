"""Defines the blocking `LeasedRun` and `LeasedMessage`, which wrap those of the asyncio client.

Most methods are generated, in `lease_methods`. This module adds `with` blocks, and the pickling
that copies messages to other processes.

With `wait`, a settling method returns once the settlement is committed, and raises StaleLease if
the lease was lost. Otherwise it returns at once.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any

from spillway.client import leases as aio_leases
from spillway.client.outcomes import is_shutdown
from spillway.client.sync.lease_methods import LeasedMessageMethods, LeasedRunMethods
from spillway.client.sync.loop_thread import LoopThread


class LeasedRun(LeasedRunMethods):
    """See `spillway.client.LeasedRun`. Settling waits for the commit, unless `wait=False`."""

    def __repr__(self) -> str:
        return repr(self._leased)

    def __reduce__(self) -> tuple[Any, ...]:
        return _run_elsewhere, (self._leased,)

    @property
    def messages(self) -> list[LeasedMessage]:
        """The messages, oldest first."""
        return [LeasedMessage(message, self._loop) for message in self._leased.messages]

    def ack(
        self, upto: int | LeasedMessage | None = None, *, status: int = 0, wait: bool = True
    ) -> None:
        """Marks messages as done: all, or those up to and including `upto` (a message, or its
        sequence)."""
        self._loop.settle(
            wait,
            self._leased.ack,
            upto.sequence if isinstance(upto, LeasedMessage) else upto,
            status=status,
        )

    def skip(
        self, upto: int | LeasedMessage | None = None, *, reason: str = "", wait: bool = True
    ) -> None:
        """Drops messages that you have filtered out: all, or those up to and including `upto`. They
        are done as with `ack`, but statistics count them as discarded instead of delivered."""
        self._loop.settle(
            wait,
            self._leased.skip,
            upto.sequence if isinstance(upto, LeasedMessage) else upto,
            reason=reason,
        )


class LeasedMessage(LeasedMessageMethods):
    """See `spillway.client.LeasedMessage`. Use it as `with message:`, which does not wait for the
    commit of its settlement. The settling methods do, unless `wait=False`."""

    def __repr__(self) -> str:
        return repr(self._leased)

    def __reduce__(self) -> tuple[Any, ...]:
        return _message_elsewhere, (self._leased,)

    def __enter__(self) -> LeasedMessage:
        self._leased.begin()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> bool:
        try:
            return self._loop.call(self._leased.settle_by, error, is_shutdown(error))
        finally:
            self._leased.end_block(error)

    def fail_in_loop(self, error: Exception) -> None:
        """Ends its `with` block from the event loop, because its thread is stuck. For workers."""
        self._leased.settle_by(error)
        self._leased.end_block(error)


class _NoLoop(LoopThread):
    """Stands in for the event loop of runs and messages that were copied into another process. They
    cannot be settled, and raise the error that says so without a loop."""

    def __init__(self) -> None:
        """Starts no thread."""

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> Any:
        """Runs a coroutine until it raises its error."""
        try:
            coroutine.send(None)
        finally:
            coroutine.close()

    def call[T](self, function: Callable[..., T], *args: Any) -> T:
        """Calls a function."""
        return function(*args)


def _run_elsewhere(run: aio_leases.LeasedRun) -> LeasedRun:
    return LeasedRun(run, _NoLoop())


def _message_elsewhere(message: aio_leases.LeasedMessage) -> LeasedMessage:
    return LeasedMessage(message, _NoLoop())
