"""Measures one run of a large cluster. tests/README.md explains the figures."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable
from dataclasses import asdict
from itertools import chain
from statistics import fmean
from typing import Any

from bench.roles.real_tools import AMPLITUDE, TOOLS, WEBHOOK
from tests.simulation.priced.measuring import GRACE_SECONDS
from tests.simulation.priced.prices import in_production, in_seconds
from tests.simulation.priced.programs import QUIET
from tests.simulation.priced.rule import Felt, felt
from tests.simulation.scale.production import ProductionWorld
from tests.simulation.scale.senders import Senders
from tests.simulation.scale.setting import Setting
from tests.simulation.scale.traffic import Traffic
from tests.simulation.scale.world import FLOOD, ScaleWorld

# The counts that the real job also prints, and the work whose price is charged once for each.
COUNTED_WORK = {"entries": "propose", "syncs": "sync", "handshakes": "handshake"}


def measure(setting: Setting) -> dict[str, Any]:
    """Runs a cluster, and returns its figures."""
    world = (ProductionWorld if setting.job == "production" else ScaleWorld)(setting.completed())
    traffic = Traffic(world.zones)
    with traffic.counting():
        return world.play(_script(world, traffic))


async def _script(world: ScaleWorld, traffic: Traffic) -> dict[str, Any]:
    def totals() -> list[Counter[str]]:
        ran = {name: thread.ran for name, thread in loop.threads.items()}
        by_receivers = world.received, world.copies, world.requests
        by_links = traffic.frames, traffic.ports, traffic.zone_bytes
        rows = {name: process.store.rows_written for name, process in world.nodes.items()}
        counts = senders.confirmed, *by_receivers, *by_links, rows, ran, loop.charged
        return [Counter(one) for one in counts]

    def arrivals_at(destinations: Iterable[str], copies_per_event: int) -> Felt:
        timed = world.timed_events(setting.request_events) * copies_per_event
        return felt(due, timed, chain(*(world.waits[name] for name in destinations)), loop.now)

    loop, setting, senders = world.loop, world.setting, Senders(world)
    is_production = setting.job == "production"
    fitted = in_production() if is_production else in_seconds()
    prices = {work: seconds / setting.speed for work, seconds in fitted.items()}
    loop.begin(prices, setting.cores or len(loop.threads))
    world.sicken()
    senders.start()
    await asyncio.sleep(setting.lead_in)

    since, before = loop.now, totals()
    world.accepted_copies.clear()
    world.accepted_requests.clear()
    await asyncio.sleep(setting.seconds)
    confirmed, received, copies_to, requests_to, frames, ports, zone_bytes, rows, ran, charged = (
        new - old for old, new in zip(before, totals(), strict=True)
    )
    accepted_batch = world.accepted_copies[AMPLITUDE.name] / max(
        1, world.accepted_requests[AMPLITUDE.name]
    )
    due = [at for at in senders.due if at >= since]

    # The load goes on, so that the last counted events meet the same cluster as the first ones.
    # An event may also wait for a request before it, as tenants' own URLs begin with few slots.
    slowest_receiver = max(tool.slowest for tool in TOOLS) if is_production else 0.0
    deadline = loop.now + GRACE_SECONDS + setting.batch_wait + slowest_receiver
    while (arrivals := arrivals_at(list(world.waits), setting.uses)).kept < 1 and (
        loop.now < deadline
    ):
        await asyncio.sleep(0.05)

    # Like the benchmarks, this counts only the copies that receivers accept.
    copies = max(1, received[QUIET] + received[FLOOD])
    programs = {"nodes": world.nodes.values(), "dispatchers": world.dispatchers, "webs": world.webs}
    figures = {
        "setting": asdict(setting),
        "arrivals": _latency(arrivals),
        "responses": _latency(felt(due, 1, senders.responses, loop.now)),
        "confirmed_per_second": {
            kind: round(confirmed[kind] / setting.seconds) for kind in world.tenants
        },
        "copies_per_second": {
            kind: round(received[kind] / setting.seconds) for kind in world.tenants
        },
        "copies_per_request": round(copies_to.total() / max(1, requests_to.total()), 1),
        "us_per_copy": round(1e6 * ran.total() / copies),
        **{
            kind: _cost([ran[one.process.name] for one in some], copies, setting.seconds)
            for kind, some in programs.items()
        },
        "us_per_copy_by_work": {
            work: round(1e6 * seconds / copies) for work, seconds in charged.most_common()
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
    if is_production:
        counts = {name: charged[work] / prices[work] for name, work in COUNTED_WORK.items()} | {
            "rows": rows.total(),
            "raft_frames": frames["Raft"],
            "client_grpc_messages": ports["client"],
            "peer_grpc_messages": ports["peer"],
        }
        figures |= {
            "arrivals_at_webhook": _latency(arrivals_at([WEBHOOK.name], 1)),
            "events_per_amplitude_request": round(
                copies_to[AMPLITUDE.name] / max(1, requests_to[AMPLITUDE.name]), 1
            ),
            "events_per_accepted_amplitude_request": round(accepted_batch, 1),
            "per_copy": {name: round(count / copies, 3) for name, count in counts.items()},
        }
    return figures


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
