"""Works around three pitfalls of cancelling asyncio tasks.

gRPC can swallow a task's cancellation, so `cancel_all` repeats it until the tasks have ended. gRPC
also blurs whether a task or only its call was cancelled, which `raise_own_cancellation` settles.
`shielded` is `asyncio.shield` without its spurious error log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Any

CANCEL_AGAIN_SECONDS = 0.5  # how long a cancelled task may tidy up undisturbed


async def cancel_all(tasks: Iterable[asyncio.Task[Any]]) -> None:
    """Cancels tasks until they have ended. Once is not enough: gRPC may turn a cancellation into an
    error of the call under way, and a loop that retries such errors would go on for ever."""
    left = list(tasks)
    ended = asyncio.gather(*left, return_exceptions=True)
    while not ended.done():
        for task in left:
            task.cancel()
        await asyncio.wait((ended,), timeout=CANCEL_AGAIN_SECONDS)


def raise_own_cancellation() -> None:
    """Raises CancelledError if the current task was cancelled.

    The outcome of a gRPC call does not show that. It also raises CancelledError if only the call
    was cancelled, for example because its channel was closed. And a task that is cancelled just as
    its call ends gets the call's result instead.
    """
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError


def shielded[T](inner: asyncio.Future[T]) -> asyncio.Future[T]:
    """Returns a future with the outcome of `inner`, whose cancellation does not reach `inner`.

    From Python 3.14 on, `asyncio.shield` logs an error with a traceback if `inner` fails after a
    caller has left, even if somebody else handles that failure.
    """
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if outer.done():
            return
        if inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(pass_on)
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer
