"""Builds a priced cluster of any size: nodes of several processes, dispatchers and web servers,
each process with a core of its own."""

from __future__ import annotations

import asyncio
import random
import re
from collections import Counter, defaultdict
from collections.abc import Callable
from itertools import accumulate, cycle
from typing import Any

from spillway.broker.core.features import LEVEL_MAX
from spillway.client import Batch, Destination, HttpTarget, Route, RouteTarget, Subscription, Tenant
from spillway.cluster.placement import place
from spillway.contract.processes import address_of, node_of, process_id
from spillway.dispatcher.http.result import Failure, Result
from spillway.v1.simple_service_pb2 import SendRequest
from spillway.web.nodes import Node

from tests.simulation.cluster.rpc import Channel
from tests.simulation.priced.charges import PricedNode
from tests.simulation.priced.loop import Thread
from tests.simulation.priced.programs import (
    HANGS,
    QUIET,
    RECEIVER_SECONDS,
    RECEIVER_TIMEOUT_SECONDS,
    Dispatching,
    Web,
)
from tests.simulation.priced.world import SOURCE, PricedWorld
from tests.simulation.scale.setting import Setting

SAME_ZONE_SECONDS, OTHER_ZONE_SECONDS = 0.0001, 0.0005  # one way
SLOW_DISK_SECONDS, SLOW_LINK_SECONDS, SLOW_CPU_TIMES = 0.1, 0.05, 4.0
FURTHER_EVENT_PART = 0.4  # of the price of a request, for each event in a batch after the first
FLOOD, FAILING = "flood", "failing"  # with QUIET, the kinds of tenants
UNTIMED = "untimed"  # in place of QUIET, marks an event that waits for an earlier one of its user
MARK = re.compile(rb'"(\w+) ([0-9.]+) ')


def event(kind: str, due: float) -> bytes:
    """Returns a JSON payload of 1 KiB that tells its receiver what kind of tenant has sent it, and
    when."""
    return f'"{kind} {due} '.encode().ljust(1023, b"x") + b'"'


def zipf_weights(count: int, skew: float) -> list[float]:
    """Returns cumulative weights for `random.choices`."""
    return list(accumulate(rank**-skew for rank in range(1, count + 1)))


class ZonedNode(PricedNode):
    """A process whose zone is named after its node, and whose disk can turn slow."""

    sync_seconds = 0.0  # beyond those of a healthy disk

    @property
    def zone(self) -> str:
        """See SimNode."""
        return self.node_id

    def _io_seconds(self) -> float:
        return super()._io_seconds() + self.sync_seconds

    def _turn(self, begin: Callable[[float], int], now: float) -> int:
        booked = self._booked_bundles()
        size = super()._turn(begin, now)
        # Entries pay for the picks that became leases. A bundle that waits has cost one more.
        self.world.loop.charge("pick", max(0, self._booked_bundles() - booked))
        if size:
            self.world.loop.ahead += self.sync_seconds  # the worst case: the event loop waits, too
        return size

    def _booked_bundles(self) -> int:
        return sum(map(len, self.node.on_demand.pickups._booked.values()))


class ZonedWeb(Web):
    """A web server that reaches every node process."""

    def __init__(self, world: ScaleWorld, name: str) -> None:
        super().__init__(world, name)
        self._nodes = {
            process: Node(address, Channel(world.rpc, self.process, address))
            for process, address in world.addresses.items()
        }


class ZonedDispatcher(Dispatching):
    """A dispatcher whose receivers also take batches, and tell the world what has arrived."""

    world: ScaleWorld

    async def post(self, payload: bytes, headers: Any, line: Any = None) -> Result:
        """See Sender."""
        world, events = self.world, MARK.findall(payload)
        self.charge_request(payload, len(events))
        world.note_arrival(headers["Spillway-Destination"], events)

        status = world.statuses.get(headers["Spillway-Tenant"], 200)
        await asyncio.sleep(
            RECEIVER_TIMEOUT_SECONDS if status == HANGS else self.rnd.uniform(*RECEIVER_SECONDS)
        )
        world.loop.charge("response")
        return Result(0, failure=Failure.TIMEOUT) if status == HANGS else Result(status)

    def charge_request(self, payload: bytes, events: int) -> None:
        """Charges for sending a request. `events` is the number of events in its payload."""
        self.world.loop.charge("request", 1 + FURTHER_EVENT_PART * (events - 1))
        self.world.loop.charge("kib", len(payload) / 1024)


class ScaleWorld(PricedWorld):
    """See the module."""

    NODE, DISPATCHER = ZonedNode, ZonedDispatcher

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.tenants = {
            kind: [f"{kind}{number}" for number in range(count)]
            for kind, count in (
                (QUIET, setting.tenants),
                (FLOOD, setting.floods),
                (FAILING, setting.failing),
            )
        }
        self.statuses = dict(zip(self.tenants[FAILING], cycle((HANGS, 429, 502, 400))))
        # Copies by the kind of their tenant. Then copies and requests, by their destination.
        self.received: Counter[str] = Counter()
        self.copies: Counter[str] = Counter()
        self.requests: Counter[str] = Counter()
        # The same two, without the tenants whose receivers fail.
        self.accepted_copies: Counter[str] = Counter()
        self.accepted_requests: Counter[str] = Counter()
        # For each destination, when each timed copy was due, and how much later it arrived.
        self.waits: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
        self._per_node = setting.processes // setting.nodes
        self._slow_link = ""  # the node that has one
        super().__init__(setting.seed, setting.nodes, setting.shards)

    def all_tenants(self) -> list[str]:
        """Returns the tenants of all kinds."""
        return [name for tenants in self.tenants.values() for name in tenants]

    def events_of(self, kind: str, tenant: str, count: int, due: float) -> SendRequest:
        """Returns a request of a tenant."""
        return self.request(tenant, [event(kind, due)] * count)

    def timed_events(self, count: int) -> int:
        """Returns how many events of a quiet tenant's request enter `waits`."""
        return count

    def note_arrival(self, destination: str, marks: list[tuple[bytes, bytes]]) -> None:
        """Notes a request that has reached its receiver, by the `MARK`s of its events."""
        kind, now = marks[0][0].decode(), self.loop.time()
        self.received[QUIET if kind == UNTIMED else kind] += len(marks)
        self.copies[destination] += len(marks)
        self.requests[destination] += 1
        if kind != FAILING:
            self.accepted_copies[destination] += len(marks)
            self.accepted_requests[destination] += 1
        self.waits[destination] += [
            (float(due), now - float(due)) for mark, due in marks if mark.decode() == QUIET
        ]

    def _plan(self) -> None:
        super()._plan()
        setting = self.setting
        self.placement = place(
            self.names, setting.shards, self.options.replicas, processes=self._per_node
        )
        self.addresses = {
            process_id(node, number): address_of(f"{node}:1", number)
            for node in self.names
            for number in range(self._per_node)
        }
        # A node starts with one process, and finds its others here when it regroups.
        self.retired.update(
            {
                process: ZonedNode(self, process)
                for process in self.addresses
                if process not in self.nodes
            }
        )

        self.producers = self.webs = [
            ZonedWeb(self, f"web{number}") for number in range(setting.webs)
        ]
        self.consumers = self.dispatchers = [
            self.DISPATCHER(self, f"dispatcher{number}") for number in range(setting.dispatchers)
        ]
        self.zones = {process: node_of(process) for process in self.addresses}
        for programs in (self.webs, self.dispatchers):
            for program, zone in zip(programs, cycle(self.names)):
                program.zone = self.zones[program.process.name] = zone

        self.loop.threads = {name: Thread() for name in self.zones}
        self.network.delay = self._one_way
        self.rpc.delay = lambda sender, receiver: self._one_way(sender, receiver) + self.loop.ahead

    def _one_way(self, sender: str, receiver: str) -> float:
        if self._slow_link and (node_of(sender) == self._slow_link) != (
            node_of(receiver) == self._slow_link
        ):
            return SLOW_LINK_SECONDS
        return (
            SAME_ZONE_SECONDS
            if self.zones.get(sender) == self.zones.get(receiver)
            else OTHER_ZONE_SECONDS
        )

    def sicken(self) -> None:
        """Slows down what the setting names, at the last node or dispatcher."""
        illness, processes = self.setting.sick, self.nodes[self.names[-1]].family
        if illness == "link":
            self._slow_link = self.names[-1]
        elif illness == "disk":
            for one in processes:
                one.sync_seconds = SLOW_DISK_SECONDS
        elif illness:
            for one in processes if illness == "cpu" else self.dispatchers[-1:]:
                self.loop.threads[one.process.name].slowness = SLOW_CPU_TIMES

    async def _set_up(self) -> None:
        self.client = await self.operator.client().__aenter__()
        await self.client.wait_ready(60)
        await self._wait_for(lambda: all(node.level == LEVEL_MAX for node in self.nodes.values()))
        for name in self.names:
            self.later(0, lambda name=name: self.nodes[name].regroup(self._per_node))
        await self._wait_for(
            lambda: sum(node.started for node in self.nodes.values()) == self.setting.processes
        )
        await self._wait_for(self._is_balanced)

        await self._create_route()
        for dispatcher in self.dispatchers:
            dispatcher.start(dispatcher.run())
            await asyncio.sleep(1 / len(self.dispatchers))  # real ones do not start in step, either
        await asyncio.sleep(1)

    async def _wait_for(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await asyncio.sleep(0.2)

    def _is_balanced(self) -> bool:
        assignments = self.nodes["n1"].node.balance._placement.assignments()
        return all(
            self.replica(nodes[0], shard).node.shards.leading(shard)
            for shard, nodes in assignments.items()
        )

    async def _create_route(self) -> None:
        setting, admin = self.setting, self.client.admin
        names = [f"tool{number}" for number in range(setting.destinations)]
        batch = (
            Batch(1000, bytes_max=2 << 20, wait=setting.batch_wait) if setting.batch_wait else None
        )
        for name in names:
            http = HttpTarget(
                f"https://{name}.example/",
                RECEIVER_TIMEOUT_SECONDS,
                setting.concurrency or "auto",
                batch=batch,
            )
            await admin.create_destination(Destination(name, http=http))

        subscribed = setting.uses < setting.destinations
        await admin.create_route(
            Route(SOURCE, tuple(RouteTarget(name, by_subscription=subscribed) for name in names))
        )
        if subscribed:
            rnd = random.Random(f"subscriptions {self.seed}")
            await admin.update_tenants(
                SOURCE,
                [
                    Tenant(
                        name, subscriptions=dict.fromkeys(self._choose(names, rnd), Subscription())
                    )
                    for name in self.all_tenants()
                ],
            )

    def _choose(self, names: list[str], rnd: random.Random) -> list[str]:
        """Draws a tenant's destinations, without replacement: each runs a race at the speed of its
        weight."""
        times = {
            name: rnd.expovariate(rank**-self.setting.skew) for rank, name in enumerate(names, 1)
        }
        return sorted(names, key=times.__getitem__)[: self.setting.uses]
