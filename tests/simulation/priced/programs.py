"""Runs `spillway web`, the dispatcher and the archiver as simulated processes. Prices stand for
their HTTP and their files."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sized
from typing import TYPE_CHECKING, Any

from spillway.archive.archiver import Archiver
from spillway.contract.hashing import shards_of
from spillway.dispatcher.broker import ClientBroker
from spillway.dispatcher.dispatcher import Dispatcher, Outside
from spillway.dispatcher.http.result import Failure, Result
from spillway.dispatcher.http1.timeouts import LAG_GAIN, STALL_SECONDS, TICK_SECONDS
from spillway.dispatcher.ports import Clocks
from spillway.system.telemetry.busy import RecentLoad
from spillway.v1.simple_service_pb2 import SendRequest
from spillway.web.api.coalescing import RequestCoalescer
from spillway.web.api.intake_shifts import next_shift
from spillway.web.errors import of_item
from spillway.web.guards.parse_time import ParseTime
from spillway.web.nodes import CALL_SECONDS, Node

from tests.simulation.cluster.applications import _Application

if TYPE_CHECKING:
    from tests.simulation.priced.world import PricedWorld

RECEIVER_SECONDS = 0.025, 0.075
RECEIVER_TIMEOUT_SECONDS = 3.0
HANGS = 0  # in place of a status
QUIET = "quiet"


def event(sender: str, note: object = 0, size: int = 1024) -> bytes:
    """Returns a payload. The note of a quiet customer's event is when it was due."""
    return f"{sender} {note} ".encode().ljust(size, b"x")


class Program(_Application):
    """A process whose clock is right."""

    MAY_RAISE = None
    zone = ""
    world: PricedWorld

    def __init__(self, world: PricedWorld, name: str) -> None:
        super().__init__(world, name)
        self.skew_seconds = 0.0


class Web(Program):
    """Takes requests. It is also the `Nodes` and the `Leaders` of its `RequestCoalescer`."""

    def __init__(self, world: PricedWorld, name: str = "web") -> None:
        super().__init__(world, name)
        self._nodes = {
            name: Node(channel.address, channel) for name, channel in self.channels.items()
        }
        self.node = self._nodes["n1"]
        self._parse_time = ParseTime()
        self._recent_load: RecentLoad | None = None
        self._joining = RequestCoalescer(self, self, load=self._load)

    def _load(self) -> float:
        # It is made in this process, whose time it measures.
        self._recent_load = self._recent_load or RecentLoad()
        return self._recent_load.part()

    async def post(self, request: SendRequest) -> None:
        """Makes a request, from another process. Raises Refusal."""
        await self.world.loop.spawn(self.process, self._handle(request))

    async def _handle(self, request: SendRequest) -> None:
        charge = self.world.loop.charge
        charge("post")
        charge("kib", request.ByteSize() / 1024)
        await self._parse_time.turn(request.ByteSize())
        charge("parse", len(request.records))
        result = await self._joining.send(request, self.world.token_for(request))
        if result.errors:
            raise of_item(result.errors[0])

    async def call(
        self,
        method: str,
        request: bytes,
        token: str,
        seconds: float = CALL_SECONDS,
        at: Node | None = None,
    ) -> bytes:
        """See Nodes."""
        # The nodes run without authentication, so tokens only keep calls apart.
        return await (at or self.node).call(method, request, "", seconds)

    def node_for(self, queues: Iterable[bytes], token: str) -> Node | None:
        """See Leaders."""
        return self._nodes.get(self._leaders_of(queues).most_common(1)[0][0])

    async def node_on_shift(self, queues: list[bytes], token: str) -> Node | None:
        """See Leaders."""
        nodes, most_led = list(self._nodes.values()), max(self._leaders_of(queues).values())
        shift = next_shift(len(queues), most_led, len(nodes), self.world.wall())
        if shift is None:
            return None
        await asyncio.sleep(shift.wait_seconds)
        return nodes[shift.position]

    def _leaders_of(self, queues: Iterable[bytes]) -> Counter[str]:
        shards = shards_of(list(queues), self.world.options.shards)
        return Counter(map(self.world.nodes["n1"].node.leaders.of, shards))

    def succeeded(self, token: str) -> None:
        """See Leaders."""


class Dispatching(Program):
    """Runs the dispatcher. It is also its `Network`, with the senders and the receivers behind
    them."""

    requests_max = 1 << 16

    def __init__(self, world: PricedWorld, name: str = "dispatcher") -> None:
        super().__init__(world, name)
        self.lag = 0.0
        self.statuses: dict[str, int] = {}  # by sender; others get 200
        self.requests: Counter[str] = Counter()  # by sender
        # When each quiet copy was due, and how much later it arrived.
        self.waits: list[tuple[float, float]] = []

    async def run(self) -> None:
        """Delivers for ever."""
        loop = self.world.loop
        self.task(self._measure_lag())
        clocks = Clocks(loop.time, self.world.wall, lambda: loop.threads[self.process.name].ran)
        async with self.client() as client:
            await Dispatcher(
                ClientBroker(client, self.process.name, self.zone), outside=Outside(self, clocks)
            ).run()

    async def _measure_lag(self) -> None:
        while True:
            due = self.world.loop.time() + TICK_SECONDS
            await asyncio.sleep(TICK_SECONDS)
            self.lag += LAG_GAIN * (min(self.world.loop.time() - due, STALL_SECONDS) - self.lag)

    def senders(self) -> Dispatching:
        """See Network."""
        return self

    def of(self, target: Any) -> Dispatching:
        """See Senders."""
        return self

    def close(self) -> None:
        """See Network."""

    async def post(self, payload: bytes, headers: Any, line: Any = None) -> Result:
        """See Sender."""
        loop = self.world.loop
        loop.charge("request")
        loop.charge("kib", len(payload) / 1024)
        sender, note, _ = payload[:64].decode().split(" ")
        self.requests[sender] += 1
        if sender == QUIET:
            self.waits.append((float(note), loop.time() - float(note)))

        status = self.statuses.get(sender, 200)
        await asyncio.sleep(
            RECEIVER_TIMEOUT_SECONDS if status == HANGS else self.rnd.uniform(*RECEIVER_SECONDS)
        )
        loop.charge("response")
        return Result(0, failure=Failure.TIMEOUT) if status == HANGS else Result(status)


class Archiving(Program):
    """Runs an archiver. It is also its `Archive`."""

    written = 0  # events
    store = None  # only scrubs use it, and none runs without a copy of the erasures

    async def archive(self, destination: str) -> None:
        """Archives for ever."""
        async with self.client() as client:
            archiver = Archiver(client, destination, self, every=1.0, name="archiver")
            archiver._copy_erasures = asyncio.Event().wait  # there is no store to copy them to
            # It waits while it ends, which `dispose` allows only a task.
            await self.task(archiver.run())

    async def claim(self, destination: str) -> None:
        """See Archive."""

    async def write(self, lines: Sized) -> None:
        """See Archive. It works in steps, as only then can it lose its core."""
        for left in range(len(lines), 0, -100):
            self.world.loop.charge("archive", min(left, 100))
            await asyncio.sleep(0)
        self.written += len(lines)
