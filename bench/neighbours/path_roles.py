"""Runs the loads of the workload path on one cluster. Those that leave a backlog come last."""
from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from spillway.client import Client

from bench.harness.counters import Counters
from bench.harness.stats import summary
from bench.neighbours.calls import Calls
from bench.neighbours.roles import FORGOTTEN_SECONDS, LEAD_IN_SECONDS, SET_UP_SECONDS_MAX, measure
from bench.neighbours.scene import Scene
from bench.neighbours.troubles import Flood
from bench.roles.plain_job import SENDERS, TOOLS, USERS, Job, Shape

OUTAGE_EVENTS_PER_SECOND = 2_500  # of `seconds`
SAVED_SECONDS = 6.0  # until nodes have written all that they hold
CALLS_PER_SECOND = 2_000


async def along_the_path(counters: Counters, addresses: list[str], web_port: int, port: int, pids: dict[str, list[int]], folder: str,
                         seconds: float, loads: list[str]) -> dict[str, Any]:
    """Returns the figures of each load by its name."""
    async with Client(addresses) as client, asyncio.TaskGroup() as tasks:
        scene = Scene(client, tasks, web_port, port, pids)
        async with asyncio.timeout(SET_UP_SECONDS_MAX):
            await scene.open()
        customers = dict(scene.ledger.customers)
        job = Job(Shape(), scene.ledger, scene.tools, scene.company, tasks, {str(pid): pid for some in pids.values() for pid in some})
        scene.ledger.customers.update(customers)  # its hot tenant has taken the place of a quiet one
        runs = {"light": lambda: _singles(scene, 40, seconds), "busy": lambda: _singles(scene, 200, seconds),
                "full": lambda: _full(scene, job, seconds), "outage": lambda: _outage(scene, job, Path(folder), seconds),
                "calls": lambda: _calls(scene, web_port, seconds),
                "burst": lambda: _flood(scene, 0, seconds), "importer": lambda: _flood(scene, 40, seconds)}
        found = {name: await runs[name]() for name in loads}
        return found | job.account() | ({"lost": 0} if "importer" in loads else {})  # its last quiet events are cut off


async def _singles(scene: Scene, rate: float, seconds: float) -> dict[str, Any]:
    found = await measure(scene, {}, rate, seconds, finish=True)
    since, until = found["since"], found["until"]
    return {"arrived": found["quiet"], "confirmed": summary([end - due for due, end in scene.confirmed if since <= due < until]),
            "per_second": sum(since <= end < until for _, end in scene.confirmed) / (until - since), "cores": found["cores"]}


async def _calls(scene: Scene, port: int, seconds: float) -> dict[str, Any]:
    calls = Calls(scene)
    await calls.connect(port)
    cpu, since = scene.cpu_seconds(), time.monotonic() + LEAD_IN_SECONDS
    await calls.run(CALLS_PER_SECOND, LEAD_IN_SECONDS + seconds)
    taken = [end - due for due, end in calls.confirmed if since <= end < since + seconds]
    return {"per_second": len(taken) / seconds, "confirmed": summary(taken),
            "cores": {name: (used - cpu[name]) / (LEAD_IN_SECONDS + seconds) for name, used in scene.cpu_seconds().items()}}


async def _full(scene: Scene, job: Job, seconds: float) -> dict[str, Any]:
    used = await job.run(job.flat_out(job.neighbours), LEAD_IN_SECONDS, seconds)
    return {"per_second": used["neighbours"] / used["seconds"],
            **{f"{name}_us": 1e6 * sum(used[name if name == "load" else str(pid)] for pid in some) / used["neighbours"]
               for name, some in scene.pids.items()}}


async def _flood(scene: Scene, rate: float, seconds: float) -> dict[str, Any]:
    await asyncio.sleep(0 if rate else FORGOTTEN_SECONDS - LEAD_IN_SECONDS)
    found = await measure(scene, {"flood": Flood(scene)}, rate, seconds)
    return {**found["done"]["flood"], "quiet": found["quiet"], "cores": found["cores"]}


async def _outage(scene: Scene, job: Job, folder: Path, seconds: float) -> dict[str, Any]:
    batch = Shape().batch
    requests = round(OUTAGE_EVENTS_PER_SECOND * seconds / batch / SENDERS)

    async def send(first: int) -> None:
        for customer, _ in random.choices(job.neighbours[first::SENDERS], k=requests):
            await scene.company.send(customer, random.choices(range(USERS), k=batch))

    scene.tools.down.update(customer.number for customer, _ in job.neighbours)
    cpu, size = scene.cpu_seconds()["nodes"], _bytes_in(folder)
    await asyncio.gather(*map(send, range(SENDERS)))
    await asyncio.sleep(SAVED_SECONDS)
    size, copies = _bytes_in(folder) - size, SENDERS * requests * batch * TOOLS
    scene.tools.down.clear()
    for tool in scene.tools.all:
        await scene.client.admin.retry_stuck_queues(tool.name)  # saves the wait for the next probe
    began = time.monotonic()
    while scene.ledger.outstanding and time.monotonic() < began + SET_UP_SECONDS_MAX:
        await asyncio.sleep(0.05)
    return {"nodes_us": 1e6 * (scene.cpu_seconds()["nodes"] - cpu) / copies, "bytes": size / copies,
            "per_second": copies / (time.monotonic() - began)}


def _bytes_in(folder: Path) -> int:
    total = 0
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError):
            total += file.stat().st_size
    return total
