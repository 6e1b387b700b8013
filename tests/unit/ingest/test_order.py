"""Runs real intakes and forwarders against a model of a partition and a cluster, under seeded
faults. Processes crash between any two records, go on after they have lost their partition or
lease, and get unclear or incomplete responses."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from types import SimpleNamespace
from typing import Any

import pytest
from spillway.client.errors import (
    InvalidArgument,
    OutcomeUnknown,
    OverBudget,
    PartialFailure,
    SpillwayError,
    Unavailable,
)
from spillway.client.model import Record, TenantStats, TopTenants
from spillway.ingest import intake
from spillway.ingest.forwarder import Forwarder
from spillway.ingest.intake import Intake
from spillway.ingest.records import Rules, source_of
from spillway.ingest.sender import Sender

from tests.unit.ingest.kafka_record import kafka_record

RULES = Rules("target", "overflow", [source_of("header:tenant")], [source_of("key")])
RECORDS, TENANTS = 150, "abc"
Queue = tuple[str, str]


class Run:
    """Is a lease of the overflow's model. One that was taken away settles nothing, and its holder
    does not notice."""

    ended, lease_seconds = False, 30.0

    def __init__(self, world: World, queue: Queue) -> None:
        self.world, self.queue = world, queue
        self.tenant, self.key = queue
        self.messages = world.waiting[queue][: world.chance.randint(1, 5)]
        world.leases[queue] = self

    def __len__(self) -> int:
        return len(self.messages)

    def seconds_left(self) -> float:
        """Is sometimes too little, so that the forwarder gives the run up."""
        return 0.0 if self.world.happens(0.05) else self.lease_seconds

    def extend(self, seconds: float) -> SimpleNamespace:
        """Succeeds at once, so that a lease can still be taken away before its records are sent."""
        return SimpleNamespace(run=self, done=True)

    def release(self) -> None:
        """See LeasedRun."""

    def ack(self, upto: Record) -> None:
        """See LeasedRun."""
        if self.world.leases[self.queue] is self:
            del self.world.waiting[self.queue][: self.messages.index(upto) + 1]

    def reject(self, reason: str) -> None:
        """See LeasedRun."""
        if self.world.leases[self.queue] is self:
            self.world.dead.append(self.world.waiting[self.queue].pop(0).payload)

    def throttled(self, reason: str) -> None:
        """See LeasedRun."""


class World:
    """Models Kafka and the cluster."""

    def __init__(self, seed: int) -> None:
        self.chance = chance = random.Random(seed)
        self.log = [
            kafka_record(
                b"%d%s" % (n, b"!" * (chance.random() < 0.03)),
                b"k%d" % chance.randrange(2),
                [("tenant", chance.choice(TENANTS).encode())] if chance.random() < 0.97 else [],
                offset=n,
            )
            for n in range(RECORDS)
        ]
        self.committed = self.generation = 0
        self.known: set[tuple[str, ...]] = set()  # dedup ids
        self.stored: dict[Queue, list[bytes]] = defaultdict(list)
        self.waiting: dict[Queue, list[Record]] = defaultdict(list)
        self.leases: dict[Queue, Run] = {}
        self.dead: list[bytes] = []
        self.full: set[str] = set()
        self.idle: list[Intake] = []  # of processes that live, and have no partition
        self.now = 0.0
        self.faulty = True

    def happens(self, probability: float) -> bool:
        """Decides on a fault."""
        return self.faulty and self.chance.random() < probability

    async def pause(self, seconds: float = 0.0) -> None:
        """Lets others run, sometimes for long."""
        for _ in range(60 if self.happens(0.02) else 1):
            await asyncio.sleep(0)

    async def send_many(self, records: list[Record]) -> None:
        """See Producer."""
        errors: dict[int, SpillwayError] = {}
        held: dict[Queue, SpillwayError] = {}
        for i, record in enumerate(records):
            await self.pause()
            queue = record.tenant, record.key
            error = held.get(queue) or (
                OutcomeUnknown("lost") if self.happens(0.02) else self._store(record)
            )
            if error is None and self.happens(0.02):
                error = OutcomeUnknown("stored")
            if error is not None:
                errors[i] = error
                if not isinstance(error, InvalidArgument):
                    held[queue] = error
        if errors:
            raise PartialFailure([None] * len(records), errors)

    def _store(self, record: Record) -> SpillwayError | None:
        name = record.destination, record.tenant, record.key, record.dedup_id
        if name in self.known:
            return None
        if record.destination == "overflow":
            self.waiting[record.tenant, record.key].append(record)
        elif record.payload.endswith(b"!"):
            return InvalidArgument("records[0].message", "too large")
        elif record.tenant in self.full:
            return OverBudget("full")
        else:
            self.stored[record.tenant, record.key].append(record.payload)
        self.known.add(name)
        return None

    async def backlog(self) -> TopTenants:
        """Lists the tenants of the overflow."""
        if self.happens(0.1):
            raise Unavailable("no response")
        if self.happens(0.1):
            return TopTenants((), (1,))
        counts = Counter(tenant for (tenant, _), records in self.waiting.items() for _ in records)
        await self.pause()
        return TopTenants(
            tuple(TenantStats(*one, 0) for one in counts.items())[: intake.TENANTS_LISTED], ()
        )

    async def read(self) -> None:
        """Takes the partition over, and reads it until another does."""
        taking = (
            self.idle.pop()
            if self.idle
            else Intake(RULES, Sender(self, self.pause), self.backlog, lambda: self.now, self.pause)
        )
        self.generation = generation = self.generation + 1
        taking.reassigned()
        while self.generation == generation:
            batch = self.log[self.committed :][: self.chance.randint(1, 8)]
            await taking.store(batch)
            await self.pause()
            if self.generation == generation:
                self.committed += len(batch)
        self.idle.append(taking)

    async def forward(self) -> None:
        """Forwards. It also takes leases that another still works on."""
        # No record here is large.
        forwarder = Forwarder(RULES, Sender(self, self.pause), None)  # type: ignore[arg-type]
        while True:
            runs: Any = [
                Run(self, queue)
                for queue, records in self.waiting.items()
                if records and self.chance.random() < 0.3
            ]
            await forwarder.forward(runs)
            for _ in range(self.chance.randrange(1, 30)):
                await self.pause()

    async def run(self) -> None:
        """Runs until all records have their place."""
        readers = [asyncio.create_task(self.read())]
        forwarders = [asyncio.create_task(self.forward()) for _ in range(2)]
        for step in range(100_000):
            if self.committed == RECORDS and not any(self.waiting.values()):
                break
            self.now += 0.1
            self.faulty = step < 2000
            if self.happens(0.05) or not self.faulty:
                self.full = {tenant for tenant in TENANTS if self.happens(0.3)}
            if self.happens(0.02):
                if self.happens(0.3):
                    readers[-1].cancel()
                readers.append(asyncio.create_task(self.read()))
            if self.happens(0.01):
                forwarders[-2].cancel()
                forwarders.append(asyncio.create_task(self.forward()))
            await asyncio.sleep(0)
        for task in readers + forwarders:
            task.cancel()
        assert [
            one
            for one in await asyncio.gather(*readers, *forwarders, return_exceptions=True)
            if isinstance(one, Exception)
        ] == []

    def correct(self) -> bool:
        """Returns whether each good record is stored once and in order, and each bad one is a dead
        letter."""
        due: dict[Queue, list[bytes]] = defaultdict(list)
        bad = []
        for record in self.log:
            if record.headers() and not record.value().endswith(b"!"):
                due[record.headers()[0][1].decode(), record.key().decode()].append(record.value())
            else:
                bad.append(record.value())
        return self.stored == due and sorted(self.dead) == sorted(bad)


async def correct(seed: int) -> bool:
    """Runs one seed."""
    world = World(seed)
    await world.run()
    return world.correct()


@pytest.mark.parametrize(("listed", "diverted_max"), [(1000, 1000), (2, 1)])
async def test_each_record_is_stored_once_and_in_order(
    monkeypatch: pytest.MonkeyPatch, listed: int, diverted_max: int
) -> None:
    """That also holds if more tenants are diverted than can be listed or remembered."""
    monkeypatch.setattr(intake, "TENANTS_LISTED", listed)
    monkeypatch.setattr(intake, "DIVERTED_MAX", diverted_max)
    assert [seed for seed in range(25) if not await correct(seed)] == []


@pytest.mark.parametrize("rule", ["reassigned", "_divert"])
async def test_the_model_notices_a_broken_rule(monkeypatch: pytest.MonkeyPatch, rule: str) -> None:
    """Records overtake if a process does not look at the overflow after a rebalance, or does not
    divert a tenant that was refused."""
    monkeypatch.setattr(Intake, rule, lambda *_: None)
    for seed in range(100):
        if not await correct(seed):
            return
    pytest.fail("no seed notices")


@pytest.mark.parametrize(
    ("seconds", "others", "diverted"), [(2.0, 1, {"burst"}), (0.5, 1, set()), (2.0, 0, set())]
)
async def test_a_burst_that_holds_others_up_steps_aside(seconds, others, diverted):
    class Slow(World):
        async def send_many(self, records):
            self.now += seconds
            await super().send_many(records)

    world, tenants = Slow(0), [b"burst"] * intake.BURST_RECORDS + [b"quiet"] * others
    world.faulty = False
    taking = Intake(RULES, Sender(world), world.backlog, lambda: world.now)
    for first in (0, len(tenants)):
        await taking.store(
            [
                kafka_record(b"x", b"k", [("tenant", one)], offset=first + n)
                for n, one in enumerate(tenants)
            ]
        )
    assert {tenant for tenant, _ in world.waiting} == diverted
