"""Finds destinations that hold more than the disk has left for all the others.

A destination may hold as much as is free (times `destination_disk_percent`). So one that nobody empties takes half of a disk at most, two
take a third each, and something is always left for the others. A budget of its own (retention.bytes_max) counts instead.
"""
from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from heapq import nlargest

from spillway.broker.core.queue import Counters
from spillway.broker.core.redaction import named, only_for
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.replica.shards import Shards

log = logging.getLogger(__name__)

TOLD_PART = 16  # processes report only large sizes to each other; the rest adds up to at most 1/16 of the room
TOLD_MAX = 256  # destinations in one such report


class DiskShare:
    """Looks at all replicas of a node, as they share its disk."""

    def __init__(self, context: Context, shards: Shards, processes: int = 1) -> None:
        self._parts = TOLD_PART * processes if processes > 1 else 1
        self._context = context
        self._shards = shards
        self._room = 0
        self._copies_room = 1 << 62
        self.sizes: dict[bytes, int] = {}  # bytes of the messages of each destination that holds too much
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
        self._copies_room = max(0, free - config.disk_free_bytes_min) * percent // (200 + percent)
        found: dict[bytes, int] = {}
        if config.destination_disk_percent and total - free > self._copies_room:  # otherwise no destination can hold that much
            states = [runtime.state for runtime in list(self._shards.values())]
            for state in states:  # a destination over the limit exceeds an equal part of it in at least one shard
                found.update(dict.fromkeys(_larger(state.counters.values(), room // len(states) // self._parts), 0))
                if len(state.counters) > TOLD_MAX:
                    await asyncio.sleep(0)
            for name in found:
                found[name] = sum(state.counters[name].size for state in states if name in state.counters)

        if (largest := {name: found[name] for name in nlargest(TOLD_MAX, found, key=found.__getitem__)}) != self.largest:
            self.largest = largest
            self.on_change()
        for name, size in self.elsewhere.items():
            found[name] = found.get(name, 0) + size
        found = {name: size for name, size in found.items() if size > room and not self._context.policy(name).retention.bytes_max}
        for name in found.keys() - self.sizes.keys():
            log.warning("destination=%s refuses new messages for now: %s", name.decode(), _words(found[name], room))
        for name in self.sizes.keys() - found.keys():
            log.info("destination=%s accepts messages again", name.decode())
        self.changes += found.keys() != self.sizes.keys()
        self.sizes, self._room = found, room

    def takes_copy(self, destination: bytes, size: int) -> bool:
        """Returns whether a destination would hold at most half of what it may with `size` bytes more."""
        counters = (runtime.state.counters.get(destination) for runtime in self._shards.values())
        return sum(one.size for one in counters if one is not None) + self.elsewhere.get(destination, 0) + size <= self._copies_room

    def refusal(self, destination: bytes) -> str | None:
        """Returns why a destination takes no more, in words; None if it does."""
        size = self.sizes.get(destination)
        if size is None:
            return None
        name = destination.decode()
        return named(name, f"destination {name!r}", "a destination") + only_for(
            name, f" {_words(size, self._room)}; deliver or purge some, or give it a budget of its own (retention.bytes_max)",
            " has used up its share of the disk")


def _larger(counters: Iterable[Counters], size: int) -> list[bytes]:
    return [one.name for one in counters if one.size > size]


def _words(size: int, room: int) -> str:
    return f"holds {size >> 20} MiB, and the disk has {room >> 20} MiB left for it (destination_disk_percent)"
