"""Simulates Kafka: a topic that is written to, and one consumer group. `Member` stands in for
ingest's `Reader`, and keeps its rules."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, NamedTuple

from spillway.ingest.kafka import Batch

from tests.simulation.cluster.clients import Client
from tests.simulation.cluster.erasures import User
from tests.simulation.cluster.loop import PROCESS
from tests.unit.ingest.kafka_record import kafka_record

if TYPE_CHECKING:
    from tests.simulation.archive.world import ArchiveWorld

USERS = [(f"t{tenant}", f"k{key}") for tenant in range(4) for key in range(3)]
PARTITIONS = 2
SESSION_SECONDS = 1.5  # after which a member that is dead or frozen loses its partitions
AFTER_FAULTS = 12  # records, so that some follow the last erasure


class Written(NamedTuple):
    """Describes a record. Its payload is unique."""

    user: User
    partition: int
    offset: int


class Kafka(Client):
    """Writes records, each user's to one partition. It also is the group's coordinator."""

    world: ArchiveWorld

    def __init__(self, world: ArchiveWorld) -> None:
        super().__init__(world, "kafka")
        self.written: dict[bytes, Written] = {}  # by payload
        self.read_at: dict[bytes, float] = {}  # when a record was first handed out
        self.partitions: list[list[Any]] = [[] for _ in range(PARTITIONS)]
        self.committed = [0] * PARTITIONS
        self.owners: dict[int, Member] = {}
        self.members: list[Member] = []  # also those that have lost their session
        self.left = AFTER_FAULTS
        self.queues = [("", *user) for user in USERS]  # this and `pending` as a Source has them
        self.pending = ()

    @property
    def done(self) -> bool:
        """Returns whether everything is written and committed."""
        return not self.left and self.committed == [len(records) for records in self.partitions]

    async def run(self) -> None:
        """Writes in bursts, half of them of one tenant."""
        rnd, world = self.rnd, self.world
        while not world.calm:
            tenant = rnd.choice(USERS)[0]
            users = rnd.choice((USERS, [user for user in USERS if user[0] == tenant]))
            for _ in range(rnd.choice((1, 2, 5, 12))):
                self._write(rnd.choice(users))
            await asyncio.sleep(rnd.expovariate(2.0))
        while not world.eraser.finished:
            await asyncio.sleep(0.2)
        while self.left:
            self._write(rnd.choice(USERS))
            self.left -= 1

    def _write(self, user: User) -> None:
        partition = USERS.index(user) % PARTITIONS
        records = self.partitions[partition]
        payload = self.world.payload(len(self.written), "." * self.rnd.choice((0, 100)))
        self.written[payload] = Written(user, partition, len(records))
        records.append(
            kafka_record(
                payload,
                user[1].encode(),
                [("tenant", user[0].encode())],
                topic=f"events-{partition}",
                offset=len(records),
            )
        )
        self.world.counts["records written"] += 1

    def may_come(self, payload: bytes) -> bool:
        """Returns whether a record may still come from Kafka: it is not committed, or in the batch
        of a process that lost its partition."""
        _, partition, offset = self.written[payload]
        return offset >= self.committed[partition] or any(
            one.process.alive and payload in one.batch for one in self.members
        )

    def share_of(self, member: Member) -> list[int]:
        """Returns the partitions that a member should have."""
        now = self.world.loop.now
        group = [
            one
            for one in self.members
            if one.seen + SESSION_SECONDS > now
            or (one.process.alive and one.process.paused_until <= now)
        ]
        for partition, owner in list(self.owners.items()):
            if owner not in group:
                del self.owners[partition]
                self.world.counts["partitions lost"] += 1
        return [
            partition for partition in range(PARTITIONS) if group[partition % len(group)] is member
        ]


class Member:
    """See `Reader`. A batch is handed out only after all before it is committed."""

    def __init__(self, kafka: Kafka, *_: object, **__: object) -> None:
        process = PROCESS.get()
        assert process is not None
        self.process = process
        self.seen = kafka.world.loop.now
        self.batch: set[bytes] = set()  # payloads that are being stored
        self._kafka = kafka
        self._ends: dict[int, int] = {}  # of the last batch
        kafka.members.append(self)

    @property
    def assigned(self) -> list[int]:
        """See Reader."""
        return sorted(partition for partition, owner in self._kafka.owners.items() if owner is self)

    def read(self) -> Batch:
        """See Reader."""
        kafka = self._kafka
        self.seen = kafka.world.loop.now
        self._commit()
        share = kafka.share_of(self)
        kafka.owners = {
            partition: owner
            for partition, owner in kafka.owners.items()
            if owner is not self or partition in share
        }
        taken = [partition for partition in share if partition not in kafka.owners]
        kafka.owners |= dict.fromkeys(taken, self)

        records = []
        for partition in self.assigned:
            some = kafka.partitions[partition][kafka.committed[partition] :][
                : kafka.rnd.choice((3, 40))
            ]
            self._ends[partition] = kafka.committed[partition] + len(some)
            records += some
        self.batch = {record.value() for record in records}
        for record in records:
            kafka.world.counts["records read again"] += record.value() in kafka.read_at
            kafka.read_at.setdefault(record.value(), self.seen)
        return Batch(records, bool(taken), [])

    def stored(self) -> None:
        """See Reader."""
        self.batch = set()

    def close(self) -> bool:
        """See Reader."""
        kafka = self._kafka
        self._commit()
        kafka.members.remove(self)
        kafka.owners = {
            partition: owner for partition, owner in kafka.owners.items() if owner is not self
        }
        return True

    def _commit(self) -> None:
        for partition in () if self.batch else self.assigned:
            self._kafka.committed[partition] = self._ends.get(
                partition, self._kafka.committed[partition]
            )
        self._ends = {}
