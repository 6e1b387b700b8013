"""Measures one run of a large cluster. tests/README.md explains the figures."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import asdict
from statistics import fmean
from typing import Any

from tests.simulation.priced.measuring import GRACE_SECONDS
from tests.simulation.priced.prices import in_production, in_seconds
from tests.simulation.priced.programs import QUIET
from tests.simulation.priced.rule import Felt, felt
from tests.simulation.scale.production import ProductionWorld
from tests.simulation.scale.senders import Senders
from tests.simulation.scale.setting import Setting
from tests.simulation.scale.traffic import Traffic
from tests.simulation.scale.world import FAILING, FLOOD, ScaleWorld


def measure(setting: Setting) -> dict[str, Any]:
    """Runs a cluster, and returns its figures."""
    world = (ProductionWorld if setting.job == "production" else ScaleWorld)(setting.completed())
    traffic = Traffic(world.zones)
    with traffic.counting():
        return world.play(_script(world, traffic))


async def _script(world: ScaleWorld, traffic: Traffic) -> dict[str, Any]:
    def totals() -> list[Counter[str]]:
        ran = {name: thread.ran for name, thread in loop.threads.items()}
        return [Counter(one) for one in (world.received, ran, traffic.frames, traffic.zone_bytes)]

    loop, setting, senders = world.loop, world.setting, Senders(world)
    prices = in_production() if setting.job == "production" else in_seconds()
    loop.begin(prices, len(loop.threads))
    world.sicken()
    senders.start()
    await asyncio.sleep(setting.lead_in)

    since, before = loop.now, totals()
    await asyncio.sleep(setting.seconds)
    received, ran, frames, zone_bytes = (
        new - old for old, new in zip(before, totals(), strict=True)
    )
    due = [at for at in senders.due if at >= since]

    # The load goes on, so that the last counted events meet the same cluster as the first ones.
    deadline = loop.now + GRACE_SECONDS + setting.batch_wait
    while (
        arrivals := felt(due, setting.request_events * setting.uses, world.waits, loop.now)
    ).kept < 1 and loop.now < deadline:
        await asyncio.sleep(0.05)

    copies = max(1, received[QUIET] + received[FLOOD] + received[FAILING])
    programs = {"nodes": world.nodes.values(), "dispatchers": world.dispatchers, "webs": world.webs}
    return {
        "setting": asdict(setting),
        "arrivals": _latency(arrivals),
        "responses": _latency(felt(due, 1, senders.responses, loop.now)),
        "copies_per_second": {
            kind: round(received[kind] / setting.seconds) for kind in world.tenants
        },
        "copies_per_request": round(copies / max(1, received["requests"]), 1),
        **{
            kind: _cost([ran[one.process.name] for one in some], copies, setting.seconds)
            for kind, some in programs.items()
        },
        "frames_per_copy": {kind: round(count / copies, 3) for kind, count in frames.most_common()},
        "zone_bytes_per_event": {
            kind: round(size * setting.uses / copies) for kind, size in zone_bytes.most_common()
        },
        "shards_led": {
            name: sum(1 for one in world.nodes[name].family for _ in one.node.shards.led())
            for name in world.names
        },
    }


def _latency(found: Felt) -> dict[str, float]:
    return {"part": found.kept, "p50_ms": round(found.p50_ms), "p99_ms": round(found.p99_ms)}


def _cost(ran: list[float], copies: int, seconds: float) -> dict[str, float]:
    """Sums up the CPU time of the processes of one kind."""
    mean = fmean(ran)
    return {
        "us_per_copy": round(1e6 * sum(ran) / copies),
        "busy": round(mean / seconds, 2),
        "busiest_over_mean": round(max(ran) / mean, 2) if mean else 1.0,
    }
