"""Checks `shielded`, which exists because `asyncio.shield` differs between versions of Python."""

import asyncio

import pytest
from spillway.primitives.cancelling import shielded


async def test_a_failure_reaches_the_caller_that_stays_and_is_not_logged(caplog):
    shared = asyncio.get_running_loop().create_future()
    leaving, staying = shielded(shared), shielded(shared)
    leaving.cancel()
    await asyncio.sleep(0)
    shared.set_exception(KeyError())
    with pytest.raises(KeyError):
        await staying
    assert not caplog.records


async def test_a_result_and_a_cancellation_are_passed_on():
    futures = [asyncio.get_running_loop().create_future() for _ in range(2)]
    succeeding, cancelled = map(shielded, futures)
    futures[0].set_result(7)
    futures[1].cancel()
    assert await succeeding == await shielded(futures[0]) == 7
    assert cancelled.cancelled()
