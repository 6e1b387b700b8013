"""Tests the regular work of a node."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest
from spillway.broker.core.policy import Policy
from spillway.broker.runtime.jobs import upkeep
from spillway.broker.runtime.jobs.upkeep import EXPIRES_PER_TICK_MAX

from tests.unit.broker.node_world import World
from tests.unit.broker.virtual_time import STEP_MS, VirtualTime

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


@pytest.fixture
async def ticking(tmp_path, monkeypatch):
    """Provides a node whose ticks run on virtual time, the time, and the list of its ticks."""
    world, time, ticks = World(tmp_path), VirtualTime(monkeypatch), []
    time.world = world
    world.know("d")
    world.host.lead()
    monkeypatch.setattr(world.node.on_demand, "tick", ticks.append)
    running = asyncio.create_task(world.node.upkeep.tick())
    yield world, time, ticks
    running.cancel()
    await world.node.links.close()
    world.store.close()


@pytest.mark.parametrize("idle", [False, True])
@pytest.mark.interpreted
async def test_a_timer_is_punctual_and_causes_no_ticks_before_it_is_due(ticking, idle):
    """The timer is set during a sleep that would have lasted longer."""
    world, time, ticks = ticking
    world.host.idle = idle
    await time.run(0.21)
    for wait_ms in (20, 730):
        due_ms = world.now + wait_ms
        world.node.timers.add(due_ms, 1, b"d\0t\0k")
        ticks.clear()
        await time.run(2, lambda: not world.node.timers)
        assert due_ms <= world.now <= due_ms + STEP_MS
        assert len(ticks) <= 2 + wait_ms / 1000 / upkeep.TICK_SECONDS_MAX


@pytest.mark.interpreted
async def test_ticks_go_on_when_the_clock_is_set_back_during_a_sleep(ticking):
    world, time, _ = ticking
    await time.run(0.21)
    world.now -= 300_000
    world.node.timers.add(world.now + 20, 1, b"d\0t\0k")
    await time.run(2 * upkeep.TICK_SECONDS_MAX)
    assert not world.node.timers


@pytest.mark.interpreted
async def test_a_tick_asks_for_a_turn_when_the_scheduler_is_due(ticking, monkeypatch):
    """Only that turn grants the lease that waits for the next token of a rate limit."""
    world, time, _ = ticking
    await time.run(0.21)
    due_ms, turns = world.now + 30, []
    monkeypatch.setattr(world.node.shards, "_wake", lambda _: turns.append(world.now))
    world.node.upkeep._scheduler = SimpleNamespace(next_wake_ms=lambda: due_ms, groups={})
    await time.run(1, lambda: turns)
    assert due_ms <= turns[0] <= due_ms + STEP_MS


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
