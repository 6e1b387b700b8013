"""Measures real archivers and replays, with a directory as the store."""
from __future__ import annotations

import asyncio
import json
import os
import signal
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

from spillway.client import Client, DeliveryPolicy, Destination, DestinationStats, Limit, Route, RouteTarget

from bench.archive.load import ARCHIVE, SOURCE, TOOL, events, fill
from bench.harness.checkout import TODAY
from bench.harness.children import Child, Children, Worker, poll
from bench.harness.counters import READY_PRODUCER, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.stats import ratio, summary
from bench.harness.usage import exact_cpu_seconds, peak_rss_bytes

LIVE_PER_SECOND = 1_000
WAIT_SECONDS = 120.0
TURNS = 3
LEASES = 65_000  # nearly all of an archiver's credit


class Backlog(NamedTuple):
    """Describes what waits for an archiver."""

    name: str
    nodes: int
    events: int
    size: int
    tenants: int
    keys: int  # of each tenant


BACKLOGS = (Backlog("1,000 tenants", 1, 120_000, 1024, 1_000, 1_000), Backlog("the same on three nodes", 3, 40_000, 1024, 1_000, 1_000),
            Backlog("one key", 1, 70_000, 1024, 1, 1), Backlog("events of 1 MB", 1, 250, 1_000_000, 1, 1_000))


def measure(directory: Path, quick: bool) -> dict[str, Any]:
    """Runs workload archive."""
    backlogs = [one._replace(events=one.events // 5) if quick else one for one in BACKLOGS]
    return {"backlogs": [asyncio.run(drain(directory / f"archive-{i}", one)) for i, one in enumerate(backlogs)],
            **asyncio.run(neighbours(directory / "archive-live", 2.0 if quick else 5.0))}


class Setup:
    """Holds a cluster with a route to a tool and to the archive, and starts programs for it."""

    def __init__(self, directory: Path, nodes: Nodes, children: Children, client: Client) -> None:
        self.directory, self.nodes, self.children, self.client = directory, nodes, children, client
        self.store = directory / "store"

    def start(self, *arguments: str, environment: tuple[str, ...] = ()) -> Child:
        """Starts a command of `spillway`. `environment` has arguments of env(1)."""
        child = Child(arguments[0], ["/usr/bin/env", *environment, TODAY.spillway, *arguments, "--address", ",".join(self.nodes.addresses)],
                      self.directory)
        child.log.unlink(missing_ok=True)
        self.children.start(child)
        return child

    async def archiver(self, every: str, store: str = "", environment: tuple[str, ...] = ()) -> Child:
        """Starts an archiver. It gets its first message after it has loaded its modules, when this returns."""
        await self.client.admin.pause(ARCHIVE)
        child = self.start("archive", ARCHIVE, store or str(self.store), "--every", every, environment=environment)
        await asyncio.to_thread(poll, lambda: "archives" in child.tail() or not child.running, WAIT_SECONDS, "the archiver")
        if not child.running:
            raise RuntimeError(f"the archiver ended:\n{child.tail()}")
        await self.client.admin.resume(ARCHIVE)
        return child

    async def until(self, holds: Callable[[DestinationStats], bool]) -> None:
        """Waits for a state of the archive's destination. Raises TimeoutError."""
        deadline = time.monotonic() + WAIT_SECONDS
        while not holds(stats := await self.client.admin.destination_stats(ARCHIVE)):
            if time.monotonic() > deadline:
                raise TimeoutError(f"still {stats} after {WAIT_SECONDS} s")
            await asyncio.sleep(0.25)

    def objects(self) -> dict[Path, int]:
        """Returns the number of events in each object, which its name has."""
        return {path: int(path.name.split("-")[2]) for path in self.store.glob("events/*/*/*")}


@asynccontextmanager
async def set_up(directory: Path, count: int) -> AsyncIterator[Setup]:
    """Starts a cluster of `count` nodes."""
    with Children() as children:
        nodes = Nodes(directory, count, children)
        async with Client(nodes.addresses) as client:
            await client.admin.create_destination(Destination(ARCHIVE, DeliveryPolicy(ordered=False)))
            await client.admin.create_destination(Destination(TOOL))
            await client.admin.create_route(Route(SOURCE, (RouteTarget(TOOL), RouteTarget(ARCHIVE))))
            yield Setup(directory, nodes, children, client)


async def drain(directory: Path, backlog: Backlog) -> dict[str, Any]:
    """Archives a backlog. With many tenants, it then counts what the replay of one reads."""
    async with set_up(directory, backlog.nodes) as setup:
        payloads = events(min(5_003, (8 << 20) // backlog.size), backlog.size)
        await fill(setup.client, payloads, backlog.events, backlog.tenants, backlog.keys)
        archiver = await setup.archiver("15s")  # with less, its leases would be so short that each needed an extension
        pids = [archiver.pid, *setup.nodes.pids.values()]
        before = [exact_cpu_seconds(pid) for pid in pids]
        async with asyncio.timeout(WAIT_SECONDS):  # not by `until`: the node would search for the oldest message again and again
            while (await setup.client.admin.explain(ARCHIVE)).messages:
                await asyncio.sleep(0.25)
        used = [exact_cpu_seconds(pid) - was for pid, was in zip(pids, before, strict=True)]
        objects = setup.objects()
        size = sum(path.stat().st_size for path in objects)
        found = {"name": backlog.name, "events": backlog.events, "per_cpu_second": round(backlog.events / used[0]),
                 "nodes_cpu_us": round(sum(used[1:]) / backlog.events * 1e6),
                 "peak_rss_bytes": peak_rss_bytes(archiver.pid), "objects": len(objects), "bytes_each": round(size / backlog.events),
                 "missing": backlog.events - sum(objects.values()), "tenant_read_percent": None}
        if backlog.tenants > 1:
            replay = setup.start("replay", TOOL, "t500", "--from", str(setup.store), "--yes", "-o", "json")
            if await asyncio.to_thread(replay.wait, WAIT_SECONDS):
                raise RuntimeError(f"the replay failed:\n{replay.tail()}")
            printed = replay.log.read_text()  # may begin with progress
            result, _ = json.JSONDecoder().raw_decode(printed, printed.index("{"))
            found["tenant_read_percent"] = round(100 * result["bytes_read"] / size, 2)
        return found


async def neighbours(directory: Path, seconds: float) -> dict[str, Any]:
    """Measures the live events of one node: alone, and beside each thing that archivers and replays do."""
    spans: dict[str, list[tuple[float, float]]] = {}
    counters = Counters()

    @contextmanager
    def phase(name: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        spans.setdefault(name, []).append((began, time.monotonic()))

    async def alone() -> None:
        await asyncio.sleep(0.5)
        with phase("alone"):
            await asyncio.sleep(seconds / 2)

    async with set_up(directory, 1) as setup:
        live = Worker("live_events", directory, counters, addresses=setup.nodes.addresses, per_second=LIVE_PER_SECOND)
        payloads = events(5_003, 1024)
        setup.children.start(live)
        archiver = await setup.archiver("2s")
        poll(lambda: counters[READY_PRODUCER], 60, "live events", setup.children)
        await asyncio.sleep(1)
        with phase("an archiver keeps up"):
            await asyncio.sleep(seconds)
        await asyncio.to_thread(archiver.end)
        await alone()

        await fill(setup.client, payloads, 60_000, 1_000, 1_000)
        with hanging_store() as environment:
            archiver = await setup.archiver("1s", "s3://bucket", environment)
            await setup.until(lambda stats: stats.leased >= LEASES)
            hanging = peak_rss_bytes(archiver.pid)
            archiver.kill()
        await setup.until(lambda stats: stats.leased < LEASES * 0.98)
        with phase("a killed archiver's leases expire"):
            await setup.until(lambda stats: not stats.leased)

        before = setup.objects()
        limited = DeliveryPolicy(ordered=False, limit=Limit(messages_per_second=2 * LIVE_PER_SECOND, burst=LIVE_PER_SECOND // 10))
        await setup.client.admin.update_destination(Destination(ARCHIVE, limited))
        archiver = await setup.archiver("10s")
        with phase("an archiver catches up, at twice the live rate"):
            await asyncio.sleep(1.5 * seconds)
        await setup.client.admin.update_destination(Destination(ARCHIVE, DeliveryPolicy(ordered=False)))
        before |= setup.objects()
        with phase("it catches up without a limit"):
            await asyncio.sleep(seconds)
            await asyncio.to_thread(poll, lambda: sum(setup.objects().values()) > 30_000, WAIT_SECONDS, "objects", step=0.1)
        counts = [count for path, count in setup.objects().items() if path not in before]
        await asyncio.to_thread(archiver.end)  # after a kill, its leases would expire during the next phases
        await setup.client.admin.pause(ARCHIVE)
        await setup.until(lambda stats: not stats.leased)
        await asyncio.sleep(1)
        await alone()

        replay = setup.start("replay", TOOL, "--from", str(setup.store), "--yes", "--no-wait")
        await asyncio.to_thread(poll, lambda: any(setup.store.glob("replays/*")), WAIT_SECONDS, "the replay")
        stored, ran = (await setup.client.admin.destination_stats(TOOL)).enqueued_total, 0.0
        began = time.monotonic()
        for _ in range(TURNS):  # the host's speed changes within seconds
            with phase("a replay of all tenants"):
                await asyncio.sleep(seconds / 2)
            ran += seconds / 2
            os.kill(replay.pid, signal.SIGSTOP)
            await alone()
            os.kill(replay.pid, signal.SIGCONT)
        stored += round(LIVE_PER_SECOND * (time.monotonic() - began))
        replayed = ((await setup.client.admin.destination_stats(TOOL)).enqueued_total - stored) / ran
        if not replay.running:
            raise RuntimeError(f"the replay ended too soon:\n{replay.tail()}")
        replay.kill()
        counters[STOP] = 1
        arrivals = live.result(60)["arrivals"]

    phases = {name: {"per_second": round(sum(since <= came < until for _, came in arrivals for since, until in some)
                                         / (length := sum(until - since for since, until in some))), "seconds": round(length, 1),
                     **summary([came - due for due, came in arrivals for since, until in some if since <= due < until])}
              for name, some in spans.items()}
    for one in phases.values():
        one |= {f"{name}_ratio": ratio(one[name], phases["alone"][name]) for name in ("per_second", "p99_ms")}
    return {"phases": phases, "hanging_peak_rss_bytes": hanging, "object_events_after_kill": sum(counts) // len(counts),
            "replayed_per_second": round(replayed)}


@contextmanager
def hanging_store() -> Iterator[tuple[str, ...]]:
    """Runs an S3 that has the archive's label, and responds to nothing else. Yields the arguments of env(1) that lead there."""
    over, label = threading.Event(), json.dumps({"format": 1, "destination": ARCHIVE}).encode()

    class Handler(BaseHTTPRequestHandler):
        def respond(self) -> None:
            if not self.path.endswith("/archive.json"):
                over.wait()
                return
            self.send_response(200)
            for name, value in (("Content-Length", str(len(label))), ("ETag", '"1"'), ("Last-Modified", self.date_time_string())):
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(label)

        do_GET = do_PUT = do_POST = respond

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield (*(f"--unset={name}" for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")),
                   f"AWS_ENDPOINT_URL=http://127.0.0.1:{server.server_port}", "AWS_ACCESS_KEY_ID=bench", "AWS_SECRET_ACCESS_KEY=bench",
                   "AWS_REGION=us-east-1", "AWS_EC2_METADATA_DISABLED=true")
        finally:
            over.set()
            server.shutdown()
