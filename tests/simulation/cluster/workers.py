"""Runs workers with the Python client's loops, among jobs that crash them.

Only those jobs may become dead letters, and no other may lose an attempt, however many were
prefetched or running beside them. The jobs of a key begin in order.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from spillway.broker.core.features import LEVEL_MAX
from spillway.client import DeliveryPolicy, Destination, LeasedMessage, NackPolicy, Record

from tests.simulation.cluster.applications import _Application
from tests.simulation.cluster.loop import Process
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import FORM_SECONDS, Options, World

SECONDS_MAX = 600.0  # for all jobs; each crash takes a lease's time
POISON = "poison"


def has_workers(seed: int) -> bool:
    """Returns whether a seed runs this world."""
    return seed >= 100_000_000 and seed % 30 == 24


@dataclass(frozen=True)
class Work:
    """Describes the cluster, its workers and their jobs."""

    nodes: int = 1
    processes: int = 1  # of each node
    workers: int = 1
    handlers: int = 1  # of each worker
    credit: int | None = None
    jobs: int = 40
    keys: int = 40
    job_seconds: tuple[float, ...] = (0.0,)  # each job takes one of these
    poisons: int = 0
    attempts_max: int = 2
    node_kills: int = 0

    @classmethod
    def draw(cls, rnd: random.Random) -> Work:
        """Draws the work of a seed."""
        return cls(
            nodes=rnd.choice((1, 1, 3)),
            processes=rnd.choice((1, 1, 2)),
            workers=rnd.choice((1, 2, 3)),
            handlers=rnd.choice((1, 4, 16)),
            credit=rnd.choice((None, None, 4, 256)),
            jobs=rnd.choice((20, 60)),
            keys=rnd.choice((1, 5, 60)),
            job_seconds=rnd.choice(((0.0,), (0.005,), (0.05,), (0.0, 0.0, 0.01, 0.4))),
            poisons=rnd.choice((1, 1, 3)),
            attempts_max=rnd.choice((1, 2, 4)),
            node_kills=rnd.choice((0, 0, 1)),
        )


class Worker(_Application):
    """Is started again whenever it has crashed or drained, as under Kubernetes."""

    world: WorkersWorld

    async def run(self) -> None:
        """Runs the documented loop in several tasks."""
        work = self.world.work
        while True:
            async with (
                self.client() as client,
                client.consumer("a", credit_messages=work.credit) as self.consumer,
            ):
                await asyncio.gather(*(self._loop() for _ in range(work.handlers)))

    async def _loop(self) -> None:
        async for message in self.consumer:
            self.world.begin(self, message)
            async with message:
                if seconds := float(message.payload):
                    await asyncio.sleep(seconds)
                if message.id.startswith(POISON):
                    await self._crash()
                self.world.finished[message.id] += 1

    async def _crash(self) -> None:
        world, process = self.world, self.process
        world.counts["workers crashed"] += 1
        self.process = Process(process.name, self.MAY_RAISE)
        world.later(self.rnd.uniform(0.1, 1.5), lambda: self.start(self.run()))
        world.loop.kill(process)
        world.rpc.died(process)
        await asyncio.Event().wait()


class WorkersWorld(World):
    """Has the destination "a", whose leases last a second. Tests replace `play`."""

    def __init__(
        self, seed: int, work: Work | None = None, show: Callable[[str], None] | None = None
    ) -> None:
        self.work = work = work or Work.draw(random.Random(f"workers {seed}"))
        options = Options(
            nodes=work.nodes,
            replicas=work.nodes,
            shards=2 * work.nodes * work.processes,
            producers=0,
            consumers=0,
            processes=work.processes,
            audit_every=256,
        )
        super().__init__(seed, options, show)
        self.calm = True
        self.consumers = [Worker(self, f"w{number}") for number in range(work.workers)]
        self.began: dict[str, list[float]] = {}  # by the job's id
        self.finished: Counter[str] = Counter()
        self._before: dict[str, str] = {}  # the last healthy job of its key before each job

    def _run(self) -> None:
        for node in self.nodes.values():
            node.start()
        self._run_until(
            FORM_SECONDS, lambda: all(node.level == LEVEL_MAX for node in self.nodes.values())
        )
        for name in self.names if self.work.processes > 1 else ():
            self.later(0, partial(self.nodes[name].regroup, self.work.processes))
        self._run_until(5.0)
        self.leaver.start(self._serve())
        if not self._run_until(SECONDS_MAX, lambda: self.counts["runs with workers"] > 0):
            raise Violation("progress", f"only {len(self.finished)} jobs are done of {self.work}")

    async def _serve(self) -> None:
        policy = DeliveryPolicy(
            lease_seconds=1.0,
            nack_policy=NackPolicy.BLOCK_UNTIL,
            attempts_max=self.work.attempts_max,
        )
        async with self.leaver.client() as self.client, self.client.producer() as self.producer:
            await self.client.admin.update_destination(
                Destination("a", policy), create=True, timeout=FORM_SECONDS
            )
            await self.until(
                lambda: all(one.started and one.node.meta.get("a") for one in self.nodes.values())
            )
            await self.play()
            self.counts["runs with workers"] += 1
            await asyncio.sleep(SECONDS_MAX)

    async def play(self) -> None:
        """Sends the jobs, starts the workers, and checks the dead letters."""
        work = self.work
        poisons = await self.send_backlog()
        self.start_workers()
        for _ in range(work.node_kills):
            self.later(self.rnd.uniform(0, 6), partial(self._restart, self.rnd.choice(self.names)))
        await self.until(self._empty)
        dead = {one.id async for one in self.client.admin.list_dead_letters("a", timeout=60)}
        if dead != poisons or len(self.finished) != work.jobs - len(poisons):
            raise Violation("dead letters", f"{sorted(dead)} instead of {sorted(poisons)}: {work}")

    async def send_backlog(self) -> set[str]:
        """Sends the jobs of the tenant "noisy". Returns the ids of those that crash a worker."""
        work, rnd = self.work, self.rnd
        poisons, records, last = rnd.sample(range(work.jobs), work.poisons), [], {}
        for number in range(work.jobs):
            name, key = (
                f"{POISON if number in poisons else 'job'} {number}",
                str(number % work.keys),
            )
            records.append(Record("a", b"%f" % rnd.choice(work.job_seconds), "noisy", key, id=name))
            if key in last:
                self._before[name] = last[key]
            if number not in poisons:
                last[key] = name
        await self.producer.send_many(records)
        return {records[number].id for number in poisons}

    def start_workers(self, *numbers: int) -> None:
        """Starts some workers, or all."""
        for number in numbers or range(self.work.workers):
            worker = self.consumers[number]
            self.later(0, lambda worker=worker: worker.start(worker.run()))

    def _restart(self, name: str) -> None:
        self.nodes[name].stop()
        self.later(self.rnd.choice((0.3, 3.0)), self.nodes[name].recover)

    def begin(self, worker: Worker, message: LeasedMessage) -> None:
        """Checks a job that a worker begins."""
        self.trace("began", worker.process.name, message.id)
        self.began.setdefault(message.id, []).append(self.loop.now)
        if message.attempt > 1 and not message.id.startswith(POISON):
            self.failed(Violation("attempts", f"{message.label} is not to blame: {self.work}"))
        if (before := self._before.get(message.id)) and before not in self.finished:
            self.failed(Violation("I2", f"{message.id} begins before {before}: {self.work}"))

    async def until(self, done: Callable[[], object]) -> None:
        """Waits for a state."""
        while not done():
            await asyncio.sleep(0.02)
