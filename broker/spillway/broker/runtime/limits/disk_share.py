"""Finds destinations that hold more than the disk has left for all the others.

A destination may hold as much as is free (times `destination_disk_percent`). So one that nobody empties takes half of a disk at most, two
take a third each, and something is always left for the others. A budget of its own (retention.bytes_max) counts instead,
until the disk is nearly full. Of a destination that holds too much, `budgets` refuses only the tenants that fill it.
"""
from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from heapq import nlargest

from spillway.broker.core.outbox import DESTINATION
from spillway.broker.core.redaction import named, only_for
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.accounts import ROWS_BYTES
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.limits.reserve import Reserve
from spillway.broker.runtime.replica.shards import Shards

log = logging.getLogger(__name__)

TOLD_PART = 16  # processes report only large sizes to each other; the rest adds up to at most 1/16 of the room
# Dedup ids and kept messages count with this part. Healthy tenants have them, and they expire, so they may take 4/5 of a disk.
EXPIRING_PART = 4
BUDGETED_PART = 16  # the same for what retention.bytes_max limits, as budgets may add up to more than the disk
TOLD_MAX = 256  # destinations in one such report


class DiskShare:
    """Looks at all replicas of a node, as they share its disk."""

    def __init__(self, context: Context, shards: Shards, processes: int = 1) -> None:
        self._parts = TOLD_PART * processes if processes > 1 else 1
        self._context = context
        self._shards = shards
        self.processes = processes
        self.room = 0  # that a destination may hold
        self.copies_room = 1 << 62  # up to which replays and redrives may fill a destination
        self.sizes: dict[bytes, int] = {}  # bytes of each destination that holds too much
        self.reserves: dict[bytes, Reserve] = {}  # of the same
        self.changes = 0  # how often the set of these destinations has changed

        self.largest: dict[bytes, int] = {}
        """Bytes of the largest destinations in this process."""
        self.elsewhere: dict[bytes, int] = {}
        """The same in the node's other processes."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `largest` has changed."""

    async def look(self, total: int, free: int) -> None:
        """Finds these destinations anew, for a disk of `total` bytes of which `free` are left."""
        config = self._context.config
        room = max(0, free - config.disk_free_bytes_min) * config.destination_disk_percent // 100
        # The room shrinks as copies come. With this part of what is free, they end at half of what a destination may hold.
        percent = config.destination_disk_percent or 100
        self.copies_room = max(0, free - config.disk_free_bytes_min) * percent // (200 + percent)
        found: dict[bytes, int] = {}
        if config.destination_disk_percent and total - free > self.copies_room:  # otherwise no destination can hold that much
            states = [runtime.state for runtime in list(self._shards.values())]
            for state in states:  # a destination over the limit exceeds an equal part of it in at least one shard
                found.update(dict.fromkeys(self._larger(state, room // len(states) // self._parts), 0))
                if len(state.counters) > TOLD_MAX:
                    await asyncio.sleep(0)
            for name in found:
                found[name] = self.held(name)

        if (largest := {name: found[name] for name in nlargest(TOLD_MAX, found, key=found.__getitem__)}) != self.largest:
            self.largest = largest
            self.on_change()
        for name, size in self.elsewhere.items():
            found[name] = found.get(name, 0) + size
        found = {name: size for name, size in found.items() if size > room}
        for name in found.keys() - self.sizes.keys():
            log.warning("destination=%s refuses new messages of its largest tenants: %s", _logged(name), _words(found[name], room))
        for name in self.sizes.keys() - found.keys():
            log.info("destination=%s accepts messages again", _logged(name))
        self.changes += found.keys() != self.sizes.keys()
        self.reserves = {name: self.reserves.get(name) or Reserve() for name in found}
        self.sizes, self.room = found, room

    def held(self, subject: bytes) -> int:
        """Returns the bytes of a destination, or of a tenant of it, that count in this process."""
        return sum([self._held(runtime.state, subject) for runtime in self._shards.values()])

    def _held(self, state: Shard, subject: bytes) -> int:
        size = (state.accounts.of(subject).ids + state.kept.size(subject)) // EXPIRING_PART
        budgeted = self._context.policy(subject.partition(b"\0")[0]).retention.bytes_max
        return size + sum(state.held(subject)) // (BUDGETED_PART if budgeted else 1)

    def _larger(self, state: Shard, size: int) -> list[bytes]:
        # Three parts add up, so one has over a third. That is much quicker to see for each of very many destinations.
        third = size // 3
        names = [one.name for one in state.counters.values() if one.size + one.messages * ROWS_BYTES > third]
        names += [name for name, one in state.accounts.totals.items() if one.keys + one.dead + one.ids > third]
        names += [name for name in state.kept.destinations() if state.kept.size(name) > third]
        return [name for name in names if self._held(state, name) > size]

    def backlog(self, subject: bytes, redriven: bool) -> int:
        """Returns about how many bytes of bodies a destination or a tenant has waiting on this node."""
        here = sum([runtime.state.held(subject)[0] for runtime in self._shards.values()])
        if b"\0" in subject:
            return here * self.processes
        # The other processes report their dead letters, too, which must not keep each other from being redriven.
        elsewhere = self.elsewhere.get(subject, 0)
        return here + (min(elsewhere, here * (self.processes - 1)) if redriven else elsewhere)

    def refusal(self, destination: bytes) -> str | None:
        """Returns why a destination takes no more, in words; None if it does."""
        size = self.sizes.get(destination)
        if size is None:
            return None
        if destination == DESTINATION:
            return "the dedup ids of routes have used up their share of the disk (destination_disk_percent); shorten dedup_window"
        name = destination.decode()
        if self._context.policy(destination).retention.bytes_max:
            return named(name, f"destination {name!r}", "a destination") + (
                " has nearly filled the disk (destination_disk_percent); deliver or purge some messages or dead letters, or add space")
        return named(name, f"destination {name!r}", "a destination") + only_for(
            name, f" {_words(size, self.room)}; deliver or purge some messages or dead letters, shorten dedup_window or keep_delivered, "
            "or give it a budget of its own (retention.bytes_max)",
            " has used up its share of the disk")


def _logged(destination: bytes) -> str:
    return "(routes)" if destination == DESTINATION else destination.decode()


def _words(size: int, room: int) -> str:
    return f"holds {size >> 20} MiB, and the disk has {room >> 20} MiB left for it (destination_disk_percent)"
