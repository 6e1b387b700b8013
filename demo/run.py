"""Runs the demo: produces events, kills a node and starts it again, waits until all is delivered, and verifies what arrived."""
from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import aiohttp
from spillway.client.client import Client
from spillway.client.model import Destination, HttpTarget, Record
from spillway.client.policy import DeliveryPolicy

from demo.children import Child, Children
from demo.cluster import Cluster, Node, spillway
from demo.display import Display, Verdict
from demo.events import SEED, TENANTS, Event, read, write
from demo.history import History
from demo.kinds import Kind, kinds
from demo.receivers import EVENT_HEADER, Mood
from demo.verify import Report, verify
from demo.watch import LOOK_SECONDS, Progress, Watch

BATCH_SECONDS = 0.1  # events of this much time are produced together
DOWN_SECONDS = 5.0  # between the kill and the restart of the node
TROUBLE_BEGINS = 0.15  # part of the time for producing that has passed when receivers get into trouble
TIMEOUT_SECONDS = 5.0  # of requests to receivers
SETTLED_LOOKS = 2  # looks in a row at which nothing may be left, before the demo counts as finished


@dataclass(frozen=True)
class Plan:
    """Says what to run."""

    events: int = 20_000
    tenants: int = TENANTS
    seed: int = SEED
    seconds_max: float = 120.0
    produce_seconds: float = 20.0
    trouble_seconds: float = 8.0
    kill: bool = True
    plain: bool = False
    keep: bool = False

    @classmethod
    def scaled(cls, events: int, **others: object) -> Plan:
        """Returns a plan for this many events. With fewer than usual, it takes less time."""
        part = min(1.0, events / cls.events)
        return cls(events=events, produce_seconds=max(3.0, cls.produce_seconds * part),
                   trouble_seconds=max(2.0, cls.trouble_seconds * part), **others)  # type: ignore[arg-type]


def poisoned(events: Sequence[Event]) -> int:
    """Returns the number of an event in the middle of the longest queue, so that others wait behind it."""
    queues = Counter((event.tenant, event.key) for event in events)
    longest = max(queues, key=queues.__getitem__, default=None)
    numbers = [event.number for event in events if (event.tenant, event.key) == longest]
    return numbers[len(numbers) // 2] if numbers else 0


class Demo:
    """Runs the demo once."""

    def __init__(self, plan: Plan, directory: Path, children: Children, display: Display) -> None:
        self.plan = plan
        self.directory = directory
        self.children = children
        self.display = display
        self.progress = Progress(plan.events)
        self.events: dict[str, list[Event]] = {}  # by destination; numbered in each
        self.kinds: dict[str, Kind] = {}  # the receivers, by destination
        self.urls: dict[str, str] = {}  # of the receivers, by destination, and of `control`
        self.restarted = not plan.kill  # whether all nodes are up, and none will be killed
        self.cluster: Cluster
        self.receivers: Child
        self.dispatcher: Child

    async def run(self) -> bool:
        """Runs the whole demo, and returns whether it passed."""
        events = await asyncio.to_thread(self.write_events)
        await self.start_receivers()
        self.cluster = Cluster(self.directory, self.children)  # after the receivers, so that it takes ports that they left
        try:
            for node in self.cluster.nodes:
                await self.cluster.start(node)
            await self.cluster.ready()
            self.progress.note(f"three nodes ready after {self.progress.seconds:.1f} s")

            async with Client(self.cluster.addresses) as client, aiohttp.ClientSession(self.urls["control"]) as control:
                await self.create(client)
                self.dispatcher = await self.children.start(
                    "dispatcher", *spillway("dispatch"), "--address", ",".join(self.cluster.addresses), needs_others=True)
                watch = Watch(client, control, self.cluster, [self.receivers, self.dispatcher], self.kinds, self.progress, self.display)
                finished = await self.deliver(client, control, watch, events)

                self.progress.phase = "verifying"
                await self.dispatcher.end()
                await watch.look_last()
                return await self.judge(client, control, finished)
        finally:
            await self.cluster.close()

    # Preparations

    def write_events(self) -> list[tuple[str, Event]]:
        """Makes the events, and gives those of each tenant to one destination. Returns them in order of time, with their
        destinations."""
        plan = self.plan
        path = self.directory / "events.jsonl"
        write(path, plan.events, plan.tenants, plan.seed)
        events = read(path)

        names = list(kinds(plan.trouble_seconds, poisoned=0))
        homes = {tenant: names[rank % len(names)] for rank, tenant in enumerate(sorted({event.tenant for event in events}))}
        self.events = {name: [] for name in names}
        ordered = []
        for event in events:
            own = self.events[homes[event.tenant]]
            own.append(event._replace(number=len(own)))
            ordered.append((homes[event.tenant], own[-1]))

        self.kinds = kinds(plan.trouble_seconds, poisoned(self.events["picky"]))
        self.progress.note(f"{len(events)} events of {len(homes)} tenants, in {len({(e.tenant, e.key) for e in events})} queues, for"
                           f" {len(names)} receivers; see {path}")
        return ordered

    async def start_receivers(self) -> None:
        """Starts the process that has all receivers."""
        moods = json.dumps({name: kind.mood._asdict() for name, kind in self.kinds.items()})
        self.receivers = await self.children.start("receivers", sys.executable, "-m", "demo.receivers", moods, pipe=True)
        assert self.receivers.process.stdout is not None
        self.urls = json.loads(await self.receivers.process.stdout.readline())

    async def create(self, client: Client) -> None:
        """Creates the destinations."""
        for name in self.kinds:
            await client.admin.create_destination(Destination(
                name, DeliveryPolicy(backoff_base=0.1, backoff_cap=2.0),
                HttpTarget(self.urls[name], TIMEOUT_SECONDS, "auto", allow_private_addresses=True)))

    # Course

    async def deliver(self, client: Client, control: aiohttp.ClientSession, watch: Watch, events: Sequence[tuple[str, Event]]) -> bool:
        """Produces and delivers all events while `watch` looks on. Returns whether that was finished in time."""
        finished = False
        async with asyncio.TaskGroup() as group:
            working = group.create_task(self.work(client, control, watch, events))
            looking = group.create_task(watch.look_on())
            try:
                async with asyncio.timeout(self.plan.seconds_max - self.progress.seconds):
                    await asyncio.shield(working)
                    finished = True
            except TimeoutError:
                self.progress.note(f"gave up after {self.plan.seconds_max:.0f} s")
                working.cancel()
            looking.cancel()
        return finished

    async def work(self, client: Client, control: aiohttp.ClientSession, watch: Watch, events: Sequence[tuple[str, Event]]) -> None:
        """Produces, while receivers fail and a node is killed, and waits until all is delivered."""
        self.progress.phase = "delivering"
        async with asyncio.TaskGroup() as group:
            group.create_task(self.produce(client, events))
            group.create_task(self.trouble(control))
            if self.plan.kill:
                group.create_task(self.kill())

        self.progress.phase = "delivering the rest"
        settled = 0
        while settled < SETTLED_LOOKS:
            await asyncio.sleep(LOOK_SECONDS)
            settled = settled + 1 if watch.all_delivered else 0

    async def produce(self, client: Client, events: Sequence[tuple[str, Event]]) -> None:
        """Sends all events in order, spread over `produce_seconds`."""
        plan, progress = self.plan, self.progress
        batch = max(1, int(len(events) * BATCH_SECONDS / plan.produce_seconds))
        begun = time.monotonic()
        async with client.producer() as producer:
            for start in range(0, len(events), batch):
                await asyncio.sleep(begun + start / len(events) * plan.produce_seconds - time.monotonic())
                some = events[start:start + batch]
                await producer.send_many([
                    Record(name, event.line, tenant=event.tenant, key=event.key, id=f"event-{event.number}",
                           headers={"Content-Type": "application/json", EVENT_HEADER: str(event.number)})
                    for name, event in some])
                progress.produced += len(some)
        progress.note(f"all events produced, and acknowledged by a majority of nodes, after {progress.seconds:.1f} s")

    async def trouble(self, control: aiohttp.ClientSession) -> None:
        """Makes some receivers fail for a while."""
        troubled = {name: kind.trouble for name, kind in self.kinds.items() if kind.trouble is not None}
        await asyncio.sleep(TROUBLE_BEGINS * self.plan.produce_seconds)
        for name, mood in troubled.items():
            await self.feel(control, name, mood)
        self.progress.note(f"{', '.join(troubled)}: in trouble from {self.progress.seconds:.1f} s on")

        await asyncio.sleep(self.plan.trouble_seconds)
        for name in troubled:
            await self.feel(control, name, self.kinds[name].mood)
        self.progress.note(f"{', '.join(troubled)}: well again at {self.progress.seconds:.1f} s")

    async def feel(self, control: aiohttp.ClientSession, name: str, mood: Mood) -> None:
        """Gives a receiver another mood."""
        async with control.post(f"/mood/{name}", json=mood._asdict()) as response:
            response.raise_for_status()

    async def kill(self) -> None:
        """Kills the node that leads most shards once a third is produced, and starts it again some seconds later."""
        while self.progress.produced < self.plan.events / 3:  # noqa: ASYNC110 - a look now and then is enough
            await asyncio.sleep(LOOK_SECONDS / 5)
        views = {view.name: view for view in await self.cluster.statuses()}
        node = max(self.cluster.nodes, key=lambda n: views[n.name].leads)
        await self.cluster.kill(node)
        self.progress.note(f"SIGKILL to {node.name}, leader of {views[node.name].leads} groups, at {self.progress.seconds:.1f} s")
        await asyncio.sleep(DOWN_SECONDS)
        await self.restart(node)

    async def restart(self, node: Node) -> None:
        """Starts the killed node again."""
        await self.cluster.start(node)
        self.restarted = True
        self.progress.note(f"{node.name} started again at {self.progress.seconds:.1f} s")

    # Verdict

    async def judge(self, client: Client, control: aiohttp.ClientSession, finished: bool) -> bool:
        """Verifies what arrived, shows the verdict, and returns whether all is well."""
        problems = [] if finished else ["not everything was delivered in time"]
        if self.dispatcher.process.returncode != 0:
            problems.append(f"the dispatcher ended with {self.dispatcher.process.returncode}:\n{self.dispatcher.tail()}")
        if not self.restarted:
            problems.append("the node was not killed and started again in time")

        verdicts = []
        for name, kind in self.kinds.items():
            async with control.get(f"/history/{name}") as response:
                history = History.load(await response.read())
            report = await asyncio.to_thread(verify, self.events[name], history)
            reasons = Counter([letter.reason async for letter in client.admin.list_dead_letters(name)])
            wrong = _wrong(report, kind, reasons)
            problems += [f"{name}: {one}" for one in wrong]
            verdicts.append(Verdict(name, kind.does, report, reasons.total(), not wrong))
        self.display.verdict(verdicts, problems)
        return not problems


def _wrong(report: Report, kind: Kind, reasons: Counter[str]) -> list[str]:
    """Returns what went wrong at one destination. `reasons` counts its dead letters by their reason."""
    wrong = [] if report.passed else [
        f"{report.lost} lost, {report.overtaken} out of order, {report.corrupt + report.misplaced} changed", *report.examples]
    if reasons.total() != report.rejected or report.rejected != (kind.mood.poisoned is not None):
        wrong.append(f"{reasons.total()} dead letters ({', '.join(f'{n} {reason}' for reason, n in reasons.items())}) for"
                     f" {report.rejected} events that the receiver rejects")
    return wrong


async def run(plan: Plan) -> bool:
    """Runs the demo in a directory of its own, and returns whether it passed."""
    with contextlib.ExitStack() as stack:
        if plan.keep:
            directory = Path(tempfile.mkdtemp(prefix="spillway-demo-"))
        else:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="spillway-demo-")))

        # The client library's log lines belong beside the processes' logs, and not into the table.
        logging.basicConfig(filename=directory / "demo.log", level="INFO", force=True,
                            format="%(asctime)s %(levelname)s %(name)s %(message)s")
        async with Children(directory) as children:
            with Display(plan.plain) as display:
                try:
                    return await Demo(plan, directory, children, display).run()
                finally:
                    if plan.keep:
                        display.say(f"data and logs are kept in {directory}")
