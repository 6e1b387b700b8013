"""Tests the regular work of a node."""

from __future__ import annotations

import asyncio
from pathlib import Path

from spillway.broker.core.policy import Policy
from spillway.broker.runtime.jobs import upkeep
from spillway.broker.runtime.jobs.upkeep import EXPIRES_PER_TICK_MAX

from tests.unit.broker.node_world import World

LEASES = 300


async def test_leases_that_expire_together_end_over_several_ticks(tmp_path: Path) -> None:
    """The many leases of a killed consumer do not end in one turn, for which all others would wait.
    The rest needs no further second."""
    world = World(tmp_path)
    world.know("d", policy=Policy(ordered=False))
    world.host.lead()
    await world.put("d", *[b"x"] * LEASES)
    assert len(await world.take(world.consumer(LEASES))) == LEASES
    world.now += 3_600_000
    ticks, steps = asyncio.create_task(world.node.upkeep.tick()), []
    try:
        async with asyncio.timeout(60):
            while sum(steps) < LEASES:
                await asyncio.sleep(0)
                world.host.turn()
                if step := world.totals("d").expired - sum(steps):
                    steps.append(step)
    finally:
        ticks.cancel()
        await world.node.links.close()
        world.store.close()
    assert max(steps) <= EXPIRES_PER_TICK_MAX < LEASES


async def test_write_buffers_are_flushed_only_once_the_traffic_has_ended(tmp_path, monkeypatch):
    monkeypatch.setattr(upkeep, "SYNC_SECONDS", 0)
    world = World(tmp_path)
    world.know("d")
    world.host.lead()
    flushes, passes = [], asyncio.Queue()
    world.host.store.rest = lambda: flushes.append(world.now)

    async def end_of_pass():
        passes.put_nowait(None)
        await passes.join()

    async def run_for(seconds, payload=b""):
        for _ in range(seconds):
            await passes.get()
            if payload:
                await world.put("d", payload)
            world.now += 1000
            passes.task_done()

    monkeypatch.setattr(world.node.upkeep, "_trim_memory", end_of_pass)
    running = asyncio.create_task(world.node.upkeep.run())
    try:
        async with asyncio.timeout(60):
            await run_for(7, b"small enough for a timed checkpoint")
            await run_for(20, bytes(upkeep.BUSY_BYTES // 3))
            assert not flushes
            await run_for(20)
            assert len(flushes) == 1
    finally:
        running.cancel()
        await world.node.links.close()
        world.store.close()
