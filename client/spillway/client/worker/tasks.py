"""Runs an `async` handler in tasks. A job that exceeds its time limit is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from spillway.client.consumer.consumer import Consumer
from spillway.client.leases import LeasedMessage
from spillway.client.outcomes import is_shutdown
from spillway.client.worker.jobs import CURRENT, aborted, too_late

Handler = Callable[[LeasedMessage], Awaitable[object]]


async def run_in_tasks(
    consumer: Consumer, handler: Handler, concurrency: int, time_limit: float
) -> None:
    """Returns when the consumer is drained and the jobs have ended. Raises the consumer's error,
    likewise after the jobs."""
    loops = [_loop(consumer, handler, time_limit) for _ in range(concurrency)]
    for result in await asyncio.gather(*loops, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


async def _loop(consumer: Consumer, handler: Handler, time_limit: float) -> None:
    async for message in consumer:
        CURRENT.set(message)
        async with message:
            limit = asyncio.timeout(time_limit)
            try:
                async with limit:
                    await handler(message)
            except Exception as error:
                if limit.expired() and isinstance(error, TimeoutError):
                    raise too_late(time_limit) from error
                raise
            except BaseException as error:
                if isinstance(error, asyncio.CancelledError) and is_shutdown(error):
                    raise
                raise aborted(error) from error
