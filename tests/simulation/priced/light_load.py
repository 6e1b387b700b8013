"""Measures what senders and receivers wait for at light load, beside slow and failing receivers.

Four tools have a shared host, and the fifth a host for each tenant. Requests pass the dispatcher's
real `Sender` and its limits on connections. Only the sockets are replaced, by prices and delays.
"""

from __future__ import annotations

import asyncio
import random
from typing import Any, NamedTuple

from spillway.broker.core.admission.accounts import QUIET_SECONDS
from spillway.client import Destination, Endpoint, HttpTarget, Route, RouteTarget, Tenant
from spillway.dispatcher.http.result import Result
from spillway.dispatcher.http.sender import Sender
from spillway.dispatcher.http1.pool import Connections
from spillway.system.telemetry.busy import RecentLoad

from tests.simulation.priced.prices import HANDSHAKE, in_seconds
from tests.simulation.priced.programs import QUIET, Dispatching, event
from tests.simulation.priced.world import PricedWorld

SOURCE = "slow-events"
# How long each tool takes to respond.
TOOLS = {
    "quick": (0.02, 0.06),
    "usual": (0.1, 0.3),
    "slowest": (0.5, 2.0),
    "slow": (0.2, 1.0),
    "own": (0.02, 2.0),
}
TENANTS, FAILING_EVERY = 120, 15
EVENTS_PER_SECOND = 40
LEAD_IN_SECONDS, COUNTED_SECONDS = 6.0, 4.0


class Waits(NamedTuple):
    """Holds milliseconds from the start of a send."""

    confirmed_p50: float
    arrived_p50: float
    arrived_p99: float


class _Host(Sender):
    def __init__(self, program: _Dispatching, target: Any) -> None:
        super().__init__(target, program.connections, "simulation")
        self._program, self._seconds = program, TOOLS[target.destination]

    async def _post_once(self, method: str, endpoint: Any, payload: bytes, *_: Any) -> Result:
        program, idle = self._program, self.idle_pool.idle.setdefault(endpoint.origin, {})
        loop = program.world.loop
        if idle:
            idle.popitem()
        else:
            loop.charge("handshake")
        loop.charge("request")
        sender, due, _ = payload[:64].decode().split(" ")
        if sender == QUIET:
            program.waits.append((float(due), loop.time() - float(due)))
        await asyncio.sleep(program.rnd.uniform(*self._seconds))
        loop.charge("response")
        idle[object()] = None
        return Result(200 if sender == QUIET else 502)


class _Dispatching(Dispatching):
    async def run(self) -> None:
        self.connections = Connections(
            self.requests_max, None, self.world.loop.time, load=RecentLoad().part
        )
        await super().run()

    def of(self, target: Any) -> Any:
        return _Host(self, target) if target.destination in TOOLS else self


class _World(PricedWorld):
    def _plan(self) -> None:
        super()._plan()
        self.consumers[0] = self.dispatcher = _Dispatching(self)


def measure(nodes: int, seed: int = 1) -> Waits:
    """Sends single events at random moments. Each is of a new user, so none waits for its order."""

    async def set_up() -> None:
        admin = world.client.admin
        for name in TOOLS:
            own = name == "own"
            url = "" if own else f"https://{name}.example/"
            http = HttpTarget(url, 10.0, "auto" if own else 1024, url_per_tenant=own)
            await admin.create_destination(Destination(name, http=http))
        await admin.update_tenants(
            "own", [Tenant(f"t{n}", Endpoint(f"https://t{n}.example/")) for n in range(TENANTS)]
        )
        await admin.create_route(Route(SOURCE, tuple(map(RouteTarget, TOOLS))))
        await asyncio.sleep(2 * QUIET_SECONDS)

    async def send(tenant: int, due: float) -> None:
        payload = event(QUIET if tenant % FAILING_EVERY else "failing", due)
        await world.web.post(world.request(f"t{tenant}", [payload], SOURCE))
        if tenant % FAILING_EVERY:
            confirmed.append((due, world.loop.now - due))

    async def script() -> Waits:
        await set_up()
        loop, rnd = world.loop, random.Random(f"light {seed}")
        loop.begin(in_seconds() | {"handshake": HANDSHAKE * 1e-6}, 2)
        since = loop.now + LEAD_IN_SECONDS
        while loop.now < since + COUNTED_SECONDS:
            await asyncio.sleep(rnd.expovariate(EVENTS_PER_SECOND))
            world.operator.start(send(rnd.randrange(TENANTS), loop.now))
        await asyncio.sleep(2)
        arrived = world.dispatcher.waits
        assert len(arrived) == len(confirmed) * len(TOOLS), "some copies have not arrived"
        return Waits(
            _ms(confirmed, since, 0.5), _ms(arrived, since, 0.5), _ms(arrived, since, 0.99)
        )

    confirmed: list[tuple[float, float]] = []
    world = _World(seed, nodes)
    return world.play(script())


def _ms(waits: list[tuple[float, float]], since: float, share: float) -> float:
    counted = sorted(seconds for due, seconds in waits if due >= since)
    return round(1000 * counted[int(share * len(counted))], 1)
