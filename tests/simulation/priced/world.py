"""Runs the main job without faults: nodes with their real constants, `spillway web`, a dispatcher,
and a route to five tools."""

from __future__ import annotations

import asyncio
import gc
import itertools
from collections.abc import Coroutine, Iterable
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from spillway.archive import archiver
from spillway.broker.core.features import LEVEL_MAX
from spillway.client import Client, DeliveryPolicy, Destination, HttpTarget, Route, RouteTarget
from spillway.dispatcher.engine import turns
from spillway.system.telemetry import busy as busy_time
from spillway.v1.simple_service_pb2 import SendRequest

from tests.simulation.cluster import applications
from tests.simulation.cluster.node import START_MS, system
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import Options, World
from tests.simulation.priced.charges import Frames, PricedNode, charging
from tests.simulation.priced.loop import PricedLoop, Thread
from tests.simulation.priced.programs import (
    RECEIVER_TIMEOUT_SECONDS,
    Archiving,
    Dispatching,
    Program,
    Web,
    event,
)

SOURCE = "events"
TOOLS = tuple(f"tool{n}" for n in range(5))
SHARDS, CONCURRENCY = 16, 256
NETWORK_SECONDS = 0.0001
RUN_SECONDS_MAX = 600.0


def tool(
    name: str, keep_seconds: float | None = None, concurrency: int = CONCURRENCY
) -> Destination:
    """Returns a destination with a receiver."""
    http = HttpTarget(f"https://{name}.example/", RECEIVER_TIMEOUT_SECONDS, concurrency)
    return Destination(name, DeliveryPolicy(keep_delivered=keep_seconds), http)


class PricedWorld(World):
    """See the module. Customers run in the operator's process, whose work is free."""

    LOOP, NODE = PricedLoop, PricedNode
    loop: PricedLoop
    client: Client

    def __init__(self, seed: int, nodes: int, shards: int = SHARDS) -> None:
        super().__init__(seed, Options(nodes=nodes, shards=shards))

    def _plan(self) -> None:
        self.operator = self.drainer = self.leaver = Program(self, "customers")
        self.web, self.dispatcher, self.archiver = (
            Web(self),
            Dispatching(self),
            Archiving(self, "archiver"),
        )
        self.producers, self.consumers = [self.web], [self.dispatcher, self.archiver]
        self.loop.threads = {
            name: Thread() for name in (*self.names, "web", "dispatcher", "archiver")
        }
        self.unsynced = self.stale = Frames(self.loop)
        self.network.delay = lambda sender, receiver: NETWORK_SECONDS
        # Links count from `now`.
        self.rpc.delay = lambda sender, receiver: NETWORK_SECONDS + self.loop.ahead
        self._serials = itertools.count()

    def wall(self) -> float:
        """Returns the seconds since 1970."""
        return START_MS / 1000 + self.loop.time()

    def token_for(self, request: SendRequest) -> str:
        """Returns the token of a request. Only requests with the same one can share a call."""
        return ""

    def request(
        self,
        tenant: str,
        payloads: Iterable[bytes],
        source: str = SOURCE,
        lane: int = 0,
        key: str = "",
    ) -> SendRequest:
        """Returns a request. Without a key, each event is of a new user."""
        request = SendRequest()
        for payload, serial in zip(payloads, self._serials, strict=False):
            record = request.records.add(
                destination=source,
                tenant=tenant,
                key=key or f"u{serial}",
                dedup_id=f"m{serial}",
                lane=lane,
            )
            record.message.payload = payload
        return request

    def play[T](self, script: Coroutine[Any, Any, T]) -> T:
        """Sets up the job, and returns what the customers' script then returns."""

        async def main() -> T:
            await self._set_up()
            return await script

        loop, collects = self.loop, gc.isenabled()
        time = SimpleNamespace(
            time=self.wall,
            monotonic=loop.time,
            perf_counter=loop.time,
            sleep=loop.sleep,
            thread_time=lambda: loop.own_thread().ran,
        )
        busy = SimpleNamespace(seconds=lambda: loop.own_thread().ran + loop.own_thread().waited)
        gc.collect()  # the world before this one
        gc.disable()
        with (
            applications.logged(self),
            system(self),
            applications.underneath(self),
            charging(loop),
            patch.object(turns, "time", time),
            patch.multiple(busy_time, time=time, BusyTime=lambda: busy),
            patch.object(archiver, "time", time),
        ):
            try:
                for node in self.nodes.values():
                    node.start()
                task = loop.spawn(self.operator.process, main())
                if not self._run_until(RUN_SECONDS_MAX, task.done):
                    raise Violation(
                        "progress", f"the run has not ended after {RUN_SECONDS_MAX:.0f} s"
                    )
                return task.result()
            finally:
                loop.dispose()
                if collects:
                    gc.enable()

    async def _set_up(self) -> None:
        self.client = await self.operator.client().__aenter__()
        await self.client.wait_ready(20)
        while any(node.level < LEVEL_MAX for node in self.nodes.values()):
            await asyncio.sleep(0.1)
        for name in TOOLS:
            await self.client.admin.create_destination(tool(name))
        await self.client.admin.create_route(Route(SOURCE, tuple(map(RouteTarget, TOOLS))))
        self.dispatcher.start(self.dispatcher.run())
        await asyncio.sleep(1)

        await self.web.post(self.request("warm", [event("warm")] * 32))
        while self.dispatcher.requests["warm"] < 32 * len(TOOLS):
            await asyncio.sleep(0.1)
