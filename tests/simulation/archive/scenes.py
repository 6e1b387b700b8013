"""Scripts of records, erasures and faults, each of which makes a rule of ingest, the archiver,
replays or scrubs matter."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from spillway.client import Record
from spillway.system.stores import StoreError
from spillway.v1 import admin_service_pb2 as admin

from tests.simulation.archive.erasures import PipelineEraser
from tests.simulation.archive.programs import (
    ARCHIVED,
    LIVE,
    OVERFLOW,
    REPLAYS,
    Asked,
    Program,
    Replaying,
    wall,
)
from tests.simulation.archive.store import SimStore
from tests.simulation.archive.world import ArchiveWorld, Copy
from tests.simulation.cluster.erasures import User
from tests.simulation.cluster.world import Options
from tests.simulation.stage import SCRIPT_SECONDS, Stage

LONE = Options(nodes=1, seconds=0.0, producers=0, consumers=0, audit_every=1024)
ANN, BOB = ("t0", "k0"), ("t0", "k1")
BUDGET_BYTES = 3000  # room for the six records of most scripts
LATE_SECONDS = 13.0  # longer than any lease


class ArchiveStage(Stage, ArchiveWorld):
    """Kafka has only the script's records until that ends. The early replay takes all events, when
    the script says so or has ended."""

    def _plan(self) -> None:
        super()._plan()
        live, _, replayed, _ = self.destinations
        live.policy.tenant_retention.bytes_max = BUDGET_BYTES
        replayed.ClearField("policy")
        self.store, self.eraser = _Store(self), _Eraser(self, "erasures")
        for observer in self.observers.values():
            observer.eraser = self.eraser
        self.replay = Replaying(self, REPLAYS[0], lambda: self.replay.asked is not None)
        self.consumers[self.consumers.index(self.replays[0])] = self.replays[0] = self.replay
        # By destination: what happens once, before the next batch is sent.
        self.before_batch: dict[str, Callable[[], object]] = {}
        # Or when the next message is committed.
        self.after_copy: dict[str, Callable[[], object]] = {}

    async def _play(self) -> None:
        await super()._play()
        self.begin_replay()

    def sending(self, records: list[Record]) -> None:
        """See ArchiveWorld."""
        if records and (action := self.before_batch.pop(records[0].destination, None)):
            action()

    def stored(self, destination: str, copy: Copy) -> None:
        """See ArchiveWorld."""
        super().stored(destination, copy)
        if action := self.after_copy.pop(destination, None):
            action()

    async def ingest(self, *users: User) -> None:
        """Writes three records for each user at once, and waits until their offsets are
        committed."""
        for user in users:
            for _ in range(3):
                self.kafka._write(user)
        await self.until(
            lambda: self.kafka.committed == [len(records) for records in self.kafka.partitions]
        )

    async def archive(self, *users: User) -> None:
        """Also waits until all is archived and delivered."""
        await self.ingest(*users)
        await self.until(self._empty)

    async def erase(self, user: User) -> None:
        """Erases a user, and waits until that is clearly over."""
        assert await self.eraser._erase(*user, suppress=False)
        await asyncio.sleep(0.5)

    def begin_replay(self) -> None:
        """Asks for all events until now."""
        self.replay.asked = self.replay.asked or Asked(
            None, None, 0, int(wall(self) * 1000), self.loop.now
        )


class _Store(SimStore):
    """Refuses as many objects of events as `refusals` says."""

    refusals = 0

    async def put(self, path: str, data: bytes) -> None:
        """See Store."""
        if self.refusals and path.startswith("events/"):
            self.refusals -= 1
            raise StoreError(f"{self.url} does not respond")
        await super().put(path, data)


class _Eraser(PipelineEraser):
    """Erases only for the script."""

    async def _loop(self) -> None:
        await self.world.until(lambda: self.world.played)


def _kill(*programs: Program) -> Callable[[], object]:
    return lambda: [program.kill() for program in programs]


async def _plain(stage: ArchiveStage) -> None:
    """Each batch has several events of a user."""
    await stage.archive(ANN, BOB)


async def _ingest_dies(stage: ArchiveStage) -> None:
    """Ingest is killed when a batch is stored, and its offsets are not committed."""
    stage.after_copy[LIVE] = _kill(*stage.ingests)
    await stage.archive(ANN)


async def _replay_dies(stage: ArchiveStage) -> None:
    """A replay is killed when a batch is stored, and not in its bookmark."""
    await stage.archive(ANN)
    stage.after_copy[REPLAYS[0]] = _kill(stage.replay)


async def _failed_write(stage: ArchiveStage) -> None:
    """The store refuses the first object."""
    stage.store.refusals = 1
    await stage.archive(ANN)


async def _overflow(stage: ArchiveStage) -> None:
    """A target is paused until its budget is full, and records wait in the overflow."""
    await stage.operator._act("pause", LIVE)
    while len(stage.copies[OVERFLOW]) < 3:
        await stage.ingest(ANN)


async def _erased_in_the_overflow(stage: ArchiveStage) -> None:
    """Records of the overflow are leased and refused. Then their user is erased, and the target has
    room again."""
    await _overflow(stage)
    await stage.until(
        lambda: any(
            lease.queue.startswith(OVERFLOW.encode())
            for observer in stage.observers.values()
            for lease in observer.naive.leases.values()
        )
    )
    await stage.erase(ANN)
    await stage.operator._act("resume", LIVE)
    await asyncio.sleep(LATE_SECONDS)


async def _erased_in_the_archive(stage: ArchiveStage) -> None:
    """One of a tenant's two users is erased, after their events are archived and before they are
    replayed."""
    await stage.archive(ANN, BOB)
    await stage.erase(ANN)


async def _overtaken_batch(stage: ArchiveStage) -> None:
    """A replay stands still with a batch in its hands, from before an erasure of that user until
    after it."""
    await stage.archive(ANN)
    stage.before_batch[REPLAYS[0]] = lambda: stage.loop.pause(stage.replay.process, SCRIPT_SECONDS)
    stage.begin_replay()
    await stage.until(lambda: not stage.before_batch)
    await stage.erase(ANN)
    stage.loop.resume(stage.replay.process)


async def _redriven_head(stage: ArchiveStage) -> None:
    """The archive's destination is ordered and paused. Dead letters are redriven after the end of
    the replay's span, and so stand with a later time before events of that span."""
    call = stage.operator._call

    async def apply(**policy: object) -> None:
        destination = {"name": ARCHIVED, "policy": {"ordering": admin.ORDERING_ORDERED, **policy}}
        assert await call(
            "UpdateDestination", admin.UpdateDestinationRequest(destination=destination)
        )

    await apply(ttl={"seconds": 3})
    assert await call("PauseDelivery", admin.PauseDeliveryRequest(destination=ARCHIVED))
    await stage.archive(ANN)  # they expire
    await apply()
    since_ms = int(wall(stage) * 1000)
    await stage.ingest(ANN)
    await asyncio.sleep(1.0)
    asked = Asked(None, None, since_ms, int(wall(stage) * 1000), stage.loop.now)
    await asyncio.sleep(1.0)
    assert await call(
        "RedriveDeadLetters",
        admin.RedriveDeadLettersRequest(destination=ARCHIVED),
    )
    for replay in stage.replays:  # the checkers do not know the new times of redriven events
        replay.asked = asked
    await asyncio.sleep(5.0)
    await stage.operator._act("resume", ARCHIVED)


SCENES = {
    "redriven head": _redriven_head,
    "plain": _plain,
    "ingest dies": _ingest_dies,
    "replay dies": _replay_dies,
    "failed write": _failed_write,
    "overflow": _overflow,
    "erased in the overflow": _erased_in_the_overflow,
    "erased in the archive": _erased_in_the_archive,
    "overtaken batch": _overtaken_batch,
}


def play(name: str, seed: int = 0) -> None:
    """Runs a scene. Raises what `World.run` raises."""
    ArchiveStage(seed, LONE, SCENES[name]).run()
