"""Runs the load of the workload backlog: twenty customers flood five tools that are down."""
from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from spillway.client import Client

from bench.harness.counters import Counters
from bench.neighbours.roles import FORGOTTEN_SECONDS, LIGHT_RATE, measure
from bench.neighbours.rule import judged
from bench.neighbours.scene import Scene
from bench.neighbours.troubles import Flood
from bench.roles.plain_job import TOOLS


async def at_each_depth(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, list[int]], depths: list[int],
                        seconds: float) -> dict[str, Any]:
    """At each depth, stores as many more copies as the first depth has, and delivers as many. At the last, quiet customers then send for
    `seconds`, while the flood goes on and its backlog is delivered."""
    async def cost(count: Callable[[], int], until: int) -> float:
        cpu, before = scene.cpu_seconds()["nodes"], count()
        while count() < until:
            await asyncio.sleep(0.02)
        return 1e6 * (scene.cpu_seconds()["nodes"] - cpu) / max(1, count() - before)

    def stored() -> int:
        return flood.accepted * TOOLS

    def delivered() -> int:
        return scene.tools.requests[flood.customer.number]

    async with Client(addresses) as client, asyncio.TaskGroup() as tasks:
        scene, found = Scene(client, tasks, web_port, port, pids), []
        await scene.open()
        alone = await measure(scene, {}, LIGHT_RATE, seconds / 5, finish=True)
        await asyncio.sleep(FORGOTTEN_SECONDS)
        flood = Flood(scene, tenants=20, connections=1)
        for depth in depths:
            scene.tools.down.add(flood.customer.number)
            flood.begin()
            await cost(stored, delivered() + depth)
            stored_us = await cost(stored, stored() + depths[0])
            await scene.stop()

            scene.tools.down.clear()
            for tool in scene.tools.all:
                await client.admin.retry_stuck_queues(tool.name)
            await cost(delivered, delivered() + depths[0] // 5)
            found.append({"copies": depth, "stored_us": stored_us, "drained_us": await cost(delivered, delivered() + depths[0])})
        quiet = judged([alone], [await measure(scene, {"flood": flood}, LIGHT_RATE, seconds)])
    return {"depths": found, "quiet": quiet, "errors": quiet["missed"]}
