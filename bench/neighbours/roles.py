"""Runs the load of one cluster, and measures it."""
from __future__ import annotations

import asyncio
import sys
import time
from pathlib import Path
from typing import Any

from spillway.client import Client

from bench.harness.children import Child
from bench.harness.counters import Counters
from bench.harness.stats import summary
from bench.harness.usage import machine_seconds
from bench.neighbours.rule import felt
from bench.neighbours.scene import Scene
from bench.neighbours.troubles import ARCHIVE, TROUBLES, Flood, Trouble
from bench.roles.plain_job import AFTER_SECONDS, NEIGHBOURS_SHARE, TOOLS, Job, Shape

LEAD_IN_SECONDS = 1.5
GRACE_SECONDS = 2.0  # after the counted time, under the same load, for the copies that were due in it
FORGOTTEN_SECONDS = 4.5  # until nodes no longer expect the other customers back
SET_UP_SECONDS_MAX = 180.0
LIGHT_RATE = 40.0  # of the quiet customers, in events a second
BACKLOG_PER_SECOND = 4_000  # of counted time, on one node; half of it on several


async def beside_troubles(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, list[int]], folder: str,
                          names: list[str], seconds: float) -> dict[str, Any]:
    """Runs the quiet customers beside some troublemakers, or none."""
    async with Client(addresses) as client, asyncio.TaskGroup() as tasks:
        scene = Scene(client, tasks, web_port, port, pids)
        scene.backlog = round(BACKLOG_PER_SECOND * seconds / min(2, len(addresses)) / (4 if len(names) > 1 else 1))
        scene.archiver = Child("archiver", [str(Path(sys.executable).with_name("spillway")), "archive", ARCHIVE, f"{folder}/archive",
                                            "--every", "1s", "--address", ",".join(addresses)], Path(folder))
        troubles = {name: TROUBLES[name](scene) for name in names}
        async with asyncio.timeout(SET_UP_SECONDS_MAX):
            await scene.open()
            await asyncio.gather(*(one.prepare() for one in troubles.values()))
        return await measure(scene, troubles, LIGHT_RATE, seconds)


async def at_each_load(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, list[int]], seconds: float,
                       full_speed: float) -> dict[str, Any]:
    """Runs the light load, the plain job at full speed and at a quarter of `full_speed` (0: of its own), and one flood alone."""
    async with Client(addresses) as client, asyncio.TaskGroup() as tasks:
        scene = Scene(client, tasks, web_port, port, pids)
        async with asyncio.timeout(SET_UP_SECONDS_MAX):
            await scene.open()
        idle = await measure(scene, {}, 0.0, 1.0)
        light = await measure(scene, {}, LIGHT_RATE, seconds, finish=True)

        named = {f"{name} {pid}": pid for name, some in pids.items() for pid in some}
        job = Job(Shape(), scene.ledger, scene.tools, scene.company, tasks, named)
        used = await job.run(job.flat_out(job.neighbours), LEAD_IN_SECONDS, seconds)
        full = used["neighbours"] / used["seconds"]
        await job.run([job.paced(job.neighbours, NEIGHBOURS_SHARE * (full_speed or full))], LEAD_IN_SECONDS, seconds, AFTER_SECONDS)
        quarter, account = summary(job.waits()), job.account()
        await asyncio.sleep(FORGOTTEN_SECONDS)
        importer = await _import(Flood(scene), round(full * seconds * 1.5 / TOOLS))
        again = await job.run(job.flat_out(job.neighbours), LEAD_IN_SECONDS, seconds)  # the host's speed drifts meanwhile

    return {"full_speed": full, "importer": importer, "around_importer": (full + again["neighbours"] / again["seconds"]) / 2,
            "light": light["quiet"], "quarter": quarter, **account,
            "cpu_us": {"idle_per_second": {name: 1e6 * idle["cores"][name] for name in pids},
                       "light_per_copy": {name: 1e6 * light["cores"][name] / (LIGHT_RATE * TOOLS) for name in pids},
                       "full_per_copy": {name: 1e6 * sum(used[f"{name} {pid}"] for pid in some) / used["neighbours"]
                                         for name, some in pids.items()}}}


async def _import(flood: Flood, events: int) -> float:
    """Returns the copies a second from the first request to the last copy. Nodes store a burst before they deliver it."""
    began, flood.events_max = time.monotonic(), events
    flood.begin()
    async with asyncio.timeout(SET_UP_SECONDS_MAX):
        while flood.accepted < events or await flood.done() < flood.accepted * TOOLS:
            await asyncio.sleep(0.02)
    return await flood.done() / (time.monotonic() - began)


async def measure(scene: Scene, troubles: dict[str, Trouble], rate: float, seconds: float, finish: bool = False) -> dict[str, Any]:
    """With `finish`, no quiet event is cut off at the end, so that the ledger stays true for later loads."""
    for one in sorted(troubles.values(), key=lambda one: -one.head_start):
        one.begin()
        await asyncio.sleep(one.head_start)
    quiet = asyncio.create_task(scene.quiet(rate)) if rate else None
    await asyncio.sleep(LEAD_IN_SECONDS if troubles else AFTER_SECONDS)

    before = {name: (await one.done(), one.accepted) for name, one in troubles.items()}
    since, cpu, busy = time.monotonic(), scene.cpu_seconds(), machine_seconds()["busy"]
    scene.counting.set()
    await asyncio.sleep(seconds)
    until = time.monotonic()
    seconds = until - since
    cores = {name: (used - cpu[name]) / seconds for name, used in scene.cpu_seconds().items()}
    cores["others"] = max(0.0, (machine_seconds()["busy"] - busy) / seconds - sum(cores.values()))

    async def progress(name: str, one: Trouble) -> tuple[str, dict[str, Any]]:
        return name, {"unit": one.unit, "accepted_per_second": (one.accepted - before[name][1]) / seconds,
                      "per_second": (await one.done() - before[name][0]) / seconds}

    def quiet_figures() -> dict[str, Any]:
        return felt([due for due in scene.due if since <= due < until], TOOLS, scene.tools.waits, until + GRACE_SECONDS)

    done = dict(await asyncio.gather(*(progress(name, one) for name, one in troubles.items())))
    while quiet_figures()["kept"] < 1 and time.monotonic() < until + GRACE_SECONDS:
        await asyncio.sleep(0.05)
    found = {"quiet": quiet_figures(), "done": done, "cores": cores, "calls": {**scene.calls, "longest_seconds": scene.longest_call()},
             "since": since, "until": until}
    if quiet is not None:
        quiet.cancel()
    async with asyncio.timeout(SET_UP_SECONDS_MAX):
        await asyncio.sleep(0)  # the last event enters the ledger
        while finish and scene.ledger.outstanding:
            await asyncio.sleep(0.02)
    await scene.stop()
    return found
