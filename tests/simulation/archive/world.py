"""Runs the real ingest, archiver, replays and scrubs against a simulated cluster, Kafka and object
store, while users are erased.

Kafka -> ingest -> the route `track` -> `live`, whose small budget sends tenants through the
overflow
                                     -> `archive` -> archivers -> the store -> replays -> `replay-early`, `replay-late`
"""  # noqa: E501

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from dataclasses import replace
from typing import NamedTuple

from spillway.broker.core.entry import Entry
from spillway.broker.core.features import LEVEL_MAX
from spillway.broker.core.queue_names import OUTBOX
from spillway.client import Record
from spillway.v1 import admin_service_pb2 as admin
from spillway.v1.message_pb2 import Message

from tests.properties.naive_shard import Outcome
from tests.simulation.archive import checkers, programs
from tests.simulation.archive.erasures import PipelineEraser
from tests.simulation.archive.kafka import Kafka
from tests.simulation.archive.programs import (
    ARCHIVED,
    LIVE,
    OVERFLOW,
    REPLAYS,
    SOURCE,
    Archiving,
    Ingesting,
    Replaying,
    Scrubbing,
)
from tests.simulation.archive.store import SimStore
from tests.simulation.cluster.clients import Consumer, Operator
from tests.simulation.cluster.erasures import User, _user
from tests.simulation.cluster.loop import PROCESS
from tests.simulation.cluster.observer import Observer
from tests.simulation.cluster.violation import Violation
from tests.simulation.cluster.world import REST_SECONDS, World, _ms

FIRST, EVERY = 1025, 30  # none of these seeds has dispatchers or notices


def has_archive(seed: int) -> bool:
    """Returns whether a seed runs this world."""
    return seed >= FIRST and (seed - FIRST) % EVERY == 0


class Copy(NamedTuple):
    """Describes a message that a shard has stored."""

    user: User
    payload: bytes
    shard: int
    sequence: int
    unix_ms: int  # by the shard's clock
    at: float  # when it was committed, by the loop's


class ArchiveWorld(World):
    """Has the cluster and the faults of the seed's World."""

    archived_destinations = (ARCHIVED,)

    MEDDLES = False
    eraser: PipelineEraser

    def _plan(self) -> None:
        rnd = self.rnd
        self.options = replace(
            self.options,
            changes=0.0,
            applications=False,
            simple=False,
            subscriptions=False,
            tenants=False,
            searches=False,
            operator=True,
            erasures=True,
            success=1.0,
        )
        super()._plan()
        self.began = self.loop.now
        self.rested = False
        # By destination, in the order of the logs.
        self.copies: defaultdict[str, list[Copy]] = defaultdict(list)
        self.store, self.kafka = SimStore(self), Kafka(self)
        self.operator, self.eraser = _Operator(self, "operator"), PipelineEraser(self, "erasures")
        self.observers = {number: _Observer(number, self) for number in self.observers}

        backoff = admin.Backoff(base=_ms(50), cap=_ms(800))
        self.destinations = [
            admin.Destination(
                name=LIVE, policy={"tenant_retention": {"bytes_max": rnd.choice((1000, 3000))}}
            ),
            admin.Destination(
                name=ARCHIVED, policy={"ordering": admin.ORDERING_UNORDERED, "backoff": backoff}
            ),
            admin.Destination(
                name=REPLAYS[0], policy=rnd.choice(({}, {"tenant_retention": {"bytes_max": 1000}}))
            ),
            admin.Destination(name=REPLAYS[1]),
        ]
        self.overflow = admin.Destination(
            name=OVERFLOW,
            policy={"lease_duration": _ms(rnd.choice((2000, 4000))), "backoff": backoff},
        )
        self.routes = [
            admin.Route(source=SOURCE, targets=[{"destination": LIVE}, {"destination": ARCHIVED}])
        ]

        early = rnd.uniform(0.3, 0.6) * self.options.seconds
        self.replays = [
            Replaying(self, REPLAYS[0], lambda: self.loop.now > self.began + early),
            Replaying(self, REPLAYS[1], lambda: self.rested),
        ]
        self.scrubs = Scrubbing(self, "scrub")
        self.producers = [self.kafka]  # type: ignore[list-item]
        self.ingests = [Ingesting(self, f"ingest{i}") for i in range(rnd.choice((1, 2)))]
        archivers = [Archiving(self, f"archiver{i}") for i in range(rnd.choice((1, 1, 2)))]
        self.consumers = [
            *self.ingests,
            *archivers,
            *self.replays,
            self.scrubs,
            Consumer(self, "c0", [LIVE], True),
            Consumer(self, "c1", list(REPLAYS), True),
        ]

    def payload(self, number: int, padding: str) -> bytes:
        """Returns the payload of one of Kafka's records."""
        return f'{{"record":{number},"pad":"{padding}"}}'.encode()

    def stored(self, destination: str, copy: Copy) -> None:
        """Notes a message that a shard has stored."""
        self.copies[destination].append(copy)
        self.trace("stored", destination, f"{copy.user} {copy.payload[:16]!r}")
        self.counts["records in the overflow"] += destination == OVERFLOW

    def sending(self, records: list[Record]) -> None:
        """Now and then strikes just when a program passes on what the cluster has stored before:
        that is too brief to leave to chance."""
        rnd, process = self.rnd, PROCESS.get()
        program = next(one for one in (*self.ingests, *self.replays) if one.process is process)
        waited = {copy.payload for copy in self.copies[OVERFLOW]}
        users = [
            (one.tenant, one.key)
            for one in records
            if one.destination == REPLAYS[0] or one.payload in waited
        ]
        if (
            users
            and not self.calm
            and rnd.random() < 0.2
            and self.eraser.aim(rnd.choice(users), records[0].destination)
        ):
            program.slow_down()
        if program is self.replays[0] and rnd.random() < 0.1:
            self.later(rnd.uniform(0, 0.5), program.kill)

    def run(self) -> Counter[str]:
        """See World."""
        with programs.underneath(self):
            return super().run()

    def _at_rest(self) -> bool:
        return super()._at_rest() and self.replays[0].finished

    def _restless(self) -> str:
        return (
            f"{super()._restless()}, replays {[(one.asked, one.finished) for one in self.replays]}"
        )

    def _heal(self) -> None:
        """Then runs the late replay, and the last scrub."""
        super()._heal()
        self.rested = True
        if not self._run_until(REST_SECONDS, lambda: self.scrubs.finished and self._same()):
            raise Violation(
                "progress",
                f"the last replay and scrub take over {REST_SECONDS:.0f} s: {self._restless()}",
            )

    def received(self) -> set[tuple[int, int]]:
        """Adds the events that the store has had. Ingest itself consumes the overflow, and
        `checkers.ingested` follows those records."""
        overflowed = {(copy.shard, copy.sequence) for copy in self.copies[OVERFLOW]}
        return super().received() | set(self.store.ever) | overflowed

    def _orders(self) -> None:
        """Checks the programs' promises instead."""
        checkers.ingested(self)
        checkers.archived(self)
        checkers.scrubbed(self)
        for replay in self.replays:
            checkers.replayed(self, replay)
        self.counts["runs with an archive"] += 1


class _Observer(Observer):
    """Also tells the world what is stored, and checks that the store has what an archiver
    acknowledges."""

    def __init__(self, shard: int, world: ArchiveWorld) -> None:
        super().__init__(shard)
        self.eraser = world.eraser
        self._world = world

    def _enqueued(self, index: int, entry: Entry, out: Outcome) -> None:
        super()._enqueued(index, entry, out)
        for name, message in out.stored:
            if name != OUTBOX:
                self._world.stored(
                    name.partition(b"\0")[0].decode(),
                    Copy(
                        _user(name, message.body),
                        Message.FromString(message.body).payload,
                        self.shard,
                        message.sequence,
                        self.naive.now,
                        self._world.loop.now,
                    ),
                )

    def _observe(self, index: int, entry: Entry) -> None:
        before = len(self.acked_by)
        super()._observe(index, entry)
        for sequence in list(self.acked_by)[before:]:
            if (
                self.bodies[sequence][0].startswith(f"{ARCHIVED}\0".encode())
                and (self.shard, sequence) not in self._world.store.ever
            ):
                raise Violation(
                    "acknowledged",
                    f"message {sequence} of shard {self.shard} is acknowledged, and not in the "
                    "archive",
                )


class _Operator(Operator):
    """Pauses destinations now and then, so that budgets fill and the archive falls behind."""

    ACTIONS = ("pause", "resume", "resume", "unpark")
    world: ArchiveWorld

    async def create(
        self, destinations: list[admin.Destination], routes: list[admin.Route]
    ) -> None:
        """See Operator. The overflow has short leases, as erasures wait for them."""
        world = self.world
        await super().create([*destinations, world.overflow], routes)
        while any(node.level < LEVEL_MAX for node in world.nodes.values()):
            await asyncio.sleep(0.1)
        world.began = world.loop.now
