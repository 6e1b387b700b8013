"""Tests which syncs may run together, in simulated time."""

import asyncio
from contextlib import suppress

import pytest
from spillway.warehouse.turns import OVERRUN_SECONDS, WAIT_SECONDS_MAX, NoTurn, Turns
from spillway.warehouse.worker import JOB_SECONDS_MAX
from spillway.warehouse.writers.interface import CONNECT_SECONDS, WarehouseError

from tests.simulation.cluster.loop import SimLoop


async def sync(turns, tenant, server, seconds, fails=False):
    """Returns how long it waited for its worker, or None if it did not finish."""
    now = asyncio.get_running_loop().time
    began = now()
    with suppress(NoTurn, WarehouseError):
        async with turns.take(tenant) as turn, turn.worker(server):
            await asyncio.sleep(seconds)
            if fails:
                raise WarehouseError
            turn.finished = True
        return round(now() - began - seconds)
    return None


def waits(turns, *syncs):
    async def run():
        return await asyncio.gather(*(sync(turns, *one) for one in syncs))

    with asyncio.Runner(loop_factory=SimLoop) as runner:
        return runner.run(run())


@pytest.mark.parametrize(
    ("first", "second", "wait"),
    [("slow", "hangs", None), ("slow", "quick", 0), ("quick", "quick", None)],
)
def test_only_slow_tenants_and_second_syncs_wait(first, second, wait):
    turns = Turns(2)
    turns.slow.update({"slow": False, "hangs": True})
    assert waits(turns, (first, "a", 20), (second, "b", 1)) == [0, wait]
    assert first not in turns.slow


def test_a_dead_server_of_many_tenants_delays_others_only_briefly():
    dead = [(f"t{number}", "dead", CONNECT_SECONDS + 1, True) for number in range(200)]
    assert waits(Turns(8), *dead, ("quiet", "healthy", 1))[-1] == CONNECT_SECONDS + 1


def test_tenants_that_hang_leave_room_for_a_backfill():
    turns, hanging = Turns(8), [(number, number, CONNECT_SECONDS + 1, True) for number in range(8)]
    waits(turns, *hanging)
    turns.slow["backfill"] = False
    assert waits(turns, *hanging, ("backfill", "healthy", 1))[-1] == 0


def test_syncs_that_begin_to_hang_together_give_up_half_of_the_workers():
    hanging = [(f"t{number}", number, JOB_SECONDS_MAX) for number in range(8)]
    *others, quiet = waits(Turns(8), *hanging, ("quiet", "healthy", 1))
    assert others.count(None) == 4
    assert quiet == OVERRUN_SECONDS + WAIT_SECONDS_MAX
