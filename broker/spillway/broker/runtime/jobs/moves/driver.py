"""Decides which destinations are colocated with which route, and drives their moves.

A shard makes the copies for a colocated destination itself, without the outbox. The meta group's
leader moves a route's new targets by itself, as long as they have never had a message. Others move
only when an operator asks, because a move closes a destination to new messages while it lasts. The
package's docstring lists the steps, and `steps` carries them out.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import islice

from spillway.broker.core.directory import ColocationItem, Directory
from spillway.broker.core.directory.items import encode_item
from spillway.broker.core.queue_names import DestinationName, encode_destination
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.jobs.moves.steps import MoveSteps
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.process.meta_group import MetaRuntime
from spillway.peer.v1 import move_service_pb2 as pb

log = logging.getLogger(__name__)

POLL_SECONDS, AGAIN_SECONDS = 0.2, 5.0
# A move is given up after this long. Forwarded records wait longer, so their producers get no
# error.
CLOSED_SECONDS_MAX = 3.0
# Consumers get this long to empty the queues, because a tenant with messages cannot move.
DRAIN_SECONDS, DRAIN_POLL_SECONDS = 1.0, 0.05
# A call that changes a route waits this long for its new targets to move, before messages come.
NEW_SECONDS = 1.5
# These bound one move, whose result must fit into one entry of the meta group.
DESTINATIONS_MAX, ITEMS_BYTES_MAX = 1024, 768 << 10
# A destination's item has the times of only this many moves, so that it does not grow for ever.
MOVES_MAX = 16

# For each destination, the source of the route with which it should be colocated. An empty source
# means none: its queues lie in the shards where its own records enter.
Wishes = dict[str, str]


class Mover:
    """Makes the cluster's moves, one at a time, while this process leads the meta group."""

    def __init__(self, context: Context, meta: MetaRuntime, steps: MoveSteps) -> None:
        self._context = context
        self._colocation = context.colocation
        self._meta = meta
        self._steps = steps
        self._moving = asyncio.Lock()
        # The routes' revision and the number of destinations when nothing was left to move.
        self._checked_version: tuple[int, int] | None = None
        # The destinations that could not be moved as new ones, and are left to an operator. Each
        # comes with whether it exists, so that it is tried again after its creation or deletion.
        self._used: set[tuple[str, bool]] = set()
        self._again_at = 0.0
        self._placing: asyncio.Task[None] | None = None

    async def run(self) -> None:
        """Opens what an earlier leader has closed, and places new targets."""
        try:
            while True:
                await self._context.idle_timer.pause(POLL_SECONDS)
                # Destinations are closed although no move runs. They would refuse messages for
                # ever.
                if self._meta.leading and self._colocation.closed and not self._moving.locked():
                    async with self._moving:
                        await self._open()
                await self.place_new()
        finally:
            if self._placing is not None:
                self._placing.cancel()

    async def place_new(self) -> None:
        """Moves the destinations that have never had a message to their route. Waits for that, but
        only a moment."""
        if (self._placing is None or self._placing.done()) and self._has_news():
            self._placing = self._context.start(self._place_new())
        if self._placing is not None and not self._placing.done():
            await asyncio.wait([self._placing], timeout=NEW_SECONDS)

    def _has_news(self) -> bool:
        """Returns whether the directory may have new targets, and this process may move them
        now."""
        directory = self._meta.directory
        return (
            self._meta.leading
            and self._checked_version != (directory.routes_revision, len(directory.destinations))
            and self._context.clock.monotonic() >= self._again_at
        )

    async def _place_new(self) -> None:
        directory = self._meta.directory
        while self._has_news():
            version = directory.routes_revision, len(directory.destinations)
            wishes = {
                (name, name in directory.destinations): source
                for name, source in _misplaced(directory).items()
            }
            self._used &= wishes.keys()
            new = dict(
                islice(
                    (
                        (name, source)
                        for (name, exists), source in wishes.items()
                        if (name, exists) not in self._used
                    ),
                    DESTINATIONS_MAX,
                )
            )
            if not new:
                self._checked_version = version
                continue
            try:
                # Shards return a count only for destinations that have ever had a message.
                used = {
                    tally.destination
                    for tally in (await self._step(pb.MOVE_STEP_COUNT, new)).counts
                }
                await self.move({name: source for name, source in new.items() if name not in used})
                still_misplaced = _misplaced(directory)
                self._used |= {
                    (name, exists)
                    for name, exists in wishes
                    if name in new and still_misplaced.get(name) == new[name]
                }
            except Unavailable as error:
                log.info("colocation: retrying for new targets: %s", error)
                self._again_at = self._context.clock.monotonic() + AGAIN_SECONDS

    async def move(self, wishes: Wishes) -> None:
        """Moves destinations, without the tenants that have to stay. A destination with too many
        such tenants does not move. Raises Unavailable."""
        async with self._moving:
            wishes = {
                name: source
                for name, source in wishes.items()
                if not self._is_in_place(encode_destination(name), encode_destination(source))
            }
            if not wishes:
                return
            # Without a sequence or a time, this step increases neither. It only proves that all
            # shards can commit, before anything is closed.
            await self._step(pb.MOVE_STEP_RAISE, {})
            # The first change of the directory closes the destinations, and the second opens them
            # in their new place.
            revision = await self._meta.move(
                self._colocation.revision, [encode_destination(name) for name in wishes]
            )
            try:
                async with asyncio.timeout(CLOSED_SECONDS_MAX):
                    moved = await self._prepare(wishes, revision)
            except (Unavailable, TimeoutError) as error:
                await self._open()
                raise Unavailable(
                    f"nothing was moved: {str(error) or 'the shards are too slow'}"
                ) from None
            await self._meta.move(revision, [], moved)

    def _is_in_place(self, name: DestinationName, source: DestinationName) -> bool:
        """Returns whether a destination already lies where it should, with all its tenants."""
        item = self._colocation.by_destination.get(name)
        if item is None:
            return not source
        return (
            item.source == source and not item.stayed and self._meta.get(name.decode()) is not None
        )

    async def _open(self) -> None:
        """Opens all closed destinations, without moving any."""
        with suppress(Unavailable):  # `run` tries again, here or on the next leader
            await self._meta.move(self._colocation.revision, [])

    async def _prepare(self, wishes: Wishes, revision: int) -> list[ColocationItem]:
        """Takes the shards through steps 1 to 3. Returns the new items of the destinations that can
        move."""
        # After this step, no leader stores new messages for the destinations, and the outboxes have
        # drained (`steps`). A later message could be stranded in its tenant's former shard.
        await self._step(pb.MOVE_STEP_CLOSE, {}, revision=revision)
        until = self._context.clock.monotonic() + DRAIN_SECONDS
        while self._context.clock.monotonic() < until:
            if not any(
                tally.messages for tally in (await self._step(pb.MOVE_STEP_COUNT, wishes)).counts
            ):
                break
            await asyncio.sleep(DRAIN_POLL_SECONDS)
        # The step after the listing raises every shard to the highest sequence and time of any.
        # Otherwise a queue's sequences and fencing tokens could go back in its new shard.
        remaining = await self._step(pb.MOVE_STEP_LIST, wishes)
        await self._step(
            pb.MOVE_STEP_RAISE,
            {},
            sequence=remaining.sequence,
            unix_ms=remaining.unix_ms + 1 if remaining.counts else 0,
        )

        counts = {tally.destination: tally for tally in remaining.counts}
        moved = []
        room = ITEMS_BYTES_MAX
        for name, source in wishes.items():
            count = counts.get(name)
            if count is not None and count.crowded:
                # Too many tenants would have to stay for an item to list them.
                continue
            item = self._item(
                encode_destination(name), encode_destination(source), count, remaining.unix_ms + 1
            )
            size = len(encode_item(item))
            if size <= room:
                moved.append(item)
                room -= size
        return moved

    def _item(
        self,
        name: DestinationName,
        source: DestinationName,
        count: pb.MoveCount | None,
        now_ms: int,
    ) -> ColocationItem:
        """Returns a destination's item after its move. `count` is None if it has never had a
        message. The tenants in `count` keep their present place."""
        if count is None:
            # If an operator moves a route's target back, its item gets the time of that move. That
            # keeps the item in the directory, so the target is not taken for a new one and
            # colocated again.
            return ColocationItem(
                name,
                0,
                source,
                {},
                () if source or self._meta.directory.route_to(name.decode()) is None else (now_ms,),
            )
        # `Colocation` goes on placing these tenants where their messages are. The time of the move
        # is for replays, searches and `erasure.finder`, which would otherwise miss what has
        # remained in the former shards.
        stayed = {
            tenant: present_source
            for tenant in count.tenants
            if (present_source := self._colocation.source_of(name, tenant)) != source
        }
        return ColocationItem(
            name, 0, source, stayed, (*self._colocation.moves_of(name), now_ms)[-MOVES_MAX:]
        )

    async def _step(
        self,
        step: pb.MoveStep.ValueType,
        wishes: Wishes,
        revision: int = 0,
        sequence: int = 0,
        unix_ms: int = 0,
    ) -> pb.TakeMoveStepResponse:
        return await self._steps.everywhere(
            pb.TakeMoveStepRequest(
                step=step,
                destinations=wishes,
                revision=revision,
                sequence=sequence,
                unix_ms=unix_ms,
            )
        )


def _misplaced(directory: Directory) -> Wishes:
    """Returns the destinations that should move, and where to.

    A destination belongs with a route that leads to it and is not itself a target. Among several,
    it stays with its present one, or goes to the one that was changed first. If no route leads to
    it any more, it moves back. One that an operator has moved back is not colocated again.
    """
    targets = {
        target.destination for route in directory.routes.values() for target in route.targets
    }
    present_sources = {
        name.decode(): item.source.decode()
        for name, item in directory.colocation.by_destination.items()
    }
    wishes: Wishes = {}
    for route in sorted(directory.routes.values(), key=lambda route: route.revision):
        for name in directory.ends_of(route.source) if route.source not in targets else ():
            if name not in wishes or present_sources.get(name) == route.source:
                wishes[name] = route.source
    return {
        name: source
        for name, source in (dict.fromkeys(present_sources, "") | wishes).items()
        if not source or present_sources.get(name) not in (source, "")
    }
