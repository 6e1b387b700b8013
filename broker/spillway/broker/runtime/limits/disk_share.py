"""Finds destinations that store more than the disk has left for all the others.

A destination may store as much as is free (times `destination_disk_percent`). So one that nobody
empties takes half of a disk at most, two take a third each, and something is always left for the
others. A storage quota of its own (retention.bytes_max) counts instead, until the disk is nearly
full. Of a destination that stores too much, `storage_quotas` refuses only the tenants that fill it.

Destinations that fill one after another would each halve what is free, and soon reach
`disk_free_bytes_min`, where everybody is refused. So once they have crowded the disk, each gets
only a small part of the rest, and all that it stores counts in full.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from heapq import nlargest

from spillway.broker.core.queue_names import (
    INTERNAL_DESTINATION,
    DestinationName,
    Subject,
    destination_of,
    is_holding,
    is_tenant,
)
from spillway.broker.core.redaction import named, only_for
from spillway.broker.core.shard import Shard
from spillway.broker.core.shard.accounts import ROWS_BYTES
from spillway.broker.runtime.limits.reserve import Reserve
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.shards import Shards

log = logging.getLogger(__name__)

# Processes report only large sizes to each other; the rest adds up to at most 1/16 of the room.
UNREPORTED_PART = 16
# The bytes of dedup ids and retained messages are divided by this. Healthy tenants have them, and
# they expire, so they may take 4/5 of a disk.
EXPIRING_PART = 4
# A backlog that retention.bytes_max limits is divided by this. It still counts a little, because
# storage quotas may add up to more than the disk.
PART_WITH_QUOTA = 16
# A disk is crowded when large destinations store this many times as much as is free. That is above
# PART_WITH_QUOTA, so that a single destination gets all of its share first.
CROWDED_TIMES = 32
# On a crowded disk, each destination's share is divided by this.
CROWDED_PART = 16
# So few dead letters are not what fills a disk, so they are not evicted for it.
DEAD_ROOM_MIN = 16 << 20
# A process reports at most this many destinations to the others of its node.
REPORTED_MAX = 256


class DiskShare:
    """Knows which destinations exceed their share of this node's disk. Followers count, too, as
    they use the same disk."""

    def __init__(self, context: Context, shards: Shards, processes: int = 1) -> None:
        # A destination is examined from 1/`_parts` of the room on, because the node's other
        # processes may store more of it.
        self._parts = UNREPORTED_PART * processes if processes > 1 else 1
        self._context = context
        self._shards = shards
        self.processes = processes
        self._crowded = False
        # How many bytes one destination may store.
        self.room = 0
        self._dead_room = 1 << 62  # how much of it its dead letters may take, if they are evicted
        self.spare_of_replica = 1 << 50  # free bytes, divided by the node's replicas
        # Up to how many bytes replays and redrives may fill a destination.
        self.replay_room = 1 << 62
        # The bytes of each destination that exceeds its share, and the reserve for its small
        # tenants.
        self.sizes: dict[DestinationName, int] = {}
        self.reserves: dict[DestinationName, Reserve] = {}
        # Counts the changes of that set of destinations, so that cached rules for records are
        # dropped.
        self.changes = 0

        self.largest: dict[DestinationName, int] = {}
        """Bytes of the largest destinations in this process."""
        self.elsewhere: dict[DestinationName, int] = {}
        """Their bytes in the node's other processes, which `membership.siblings` sets."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `largest` has changed."""

    async def refresh(self, total: int, free: int) -> None:
        """Recomputes the share and who exceeds it, for a disk of `total` bytes of which `free` are
        left."""
        config = self._context.config
        spare = max(0, free - config.disk_free_bytes_min)
        # `replica.labelling` limits the delivery logs by this. They count in no storage quota, and
        # would otherwise not shrink as the disk fills.
        self.spare_of_replica = spare // max(1, len(self._shards) * self.processes)
        room = spare * config.destination_disk_percent // 100
        # The room shrinks as replayed messages come. With this part of what is free, they end at
        # half of what a destination may store.
        percent = config.destination_disk_percent or 100
        # `storage_quotas` stops replays and redrives there if the destination has no storage quota
        # of its own.
        self.replay_room = spare * percent // (200 + percent)
        sizes: dict[DestinationName, int] = {}
        # While the whole disk has less in use than that, no destination can exceed a limit, and the
        # search is skipped.
        if config.destination_disk_percent and total - free > self.replay_room:
            states = [replica.state for replica in list(self._shards.values())]
            parts = len(states) * self._parts * (CROWDED_PART if self._crowded else 1)
            # A destination over the limit exceeds an equal part of it in at least one shard.
            for state in states:
                sizes.update(dict.fromkeys(self._destinations_above(state, room // parts), 0))
                if len(state.counters) > REPORTED_MAX:
                    await asyncio.sleep(0)
            for name in sizes:
                sizes[name] = self._discounted_here(name)

        largest = {
            name: sizes[name] for name in nlargest(REPORTED_MAX, sizes, key=sizes.__getitem__)
        }
        if largest != self.largest:
            # `membership.siblings` sends these to the node's other processes, as their `elsewhere`.
            # Otherwise each would let a destination fill a whole share of the same disk.
            self.largest = largest
            self.on_change()
        for name, size in self.elsewhere.items():
            sizes[name] = sizes.get(name, 0) + size
        stored = {name: self._stored(name) for name in sizes}
        self._crowded = sum(stored.values()) > CROWDED_TIMES * max(room, spare)
        if self._crowded:
            sizes, room = stored, room // CROWDED_PART
        sizes = {name: size for name, size in sizes.items() if size > room}
        for name in sizes.keys() - self.sizes.keys():
            log.warning(
                "destination=%s refuses new messages from its largest tenants: %s",
                _name_for_log(name),
                _describe_excess(sizes[name], room),
            )
        for name in self.sizes.keys() - sizes.keys():
            log.info("destination=%s accepts messages again", _name_for_log(name))
        # `services.traffic.rules` caches which destinations need no checks until this number
        # changes. Records would otherwise go on bypassing `storage_quotas`, and fill the disk.
        self.changes += sizes.keys() != self.sizes.keys()
        # `storage_quotas` checks only the destinations in `sizes`, and would raise KeyError for one
        # without a reserve. It sizes the reserve by `room`.
        self.reserves = {name: self.reserves.get(name) or Reserve() for name in sizes}
        self.sizes = sizes
        self.room = room
        # On a full disk, all senders are refused, so an eviction would save no event.
        is_shared = config.destination_disk_percent and spare
        self._dead_room = max(room // 2, DEAD_ROOM_MIN) if is_shared else 1 << 62

    def dead_letters(self, destination: DestinationName) -> tuple[int, int]:
        """Returns the bytes of a destination's dead letters in this process, and how many of them
        leave half of its share to new messages."""
        stored = sum(
            [replica.state.accounts.of(destination).dead for replica in self._shards.values()]
        )
        part = 1 if self._crowded else self._backlog_part(destination)
        return stored, self._dead_room * part // self.processes

    def counted_bytes(self, subject: Subject) -> int:
        """Returns the bytes of a destination that count against `room`; of a tenant, those in this
        process."""
        return (
            self._stored(subject)
            if self._crowded
            else self._discounted_here(subject) + self._bytes_elsewhere(subject)
        )

    def _bytes_elsewhere(self, subject: Subject) -> int:
        """Returns 0 for a tenant, because other processes report only whole destinations."""
        return self.elsewhere.get(DestinationName(subject), 0)

    def _stored(self, subject: Subject) -> int:
        """Counts everything in full. The part of other processes is an estimate."""
        here = sum([_bytes_in(replica.state, subject) for replica in self._shards.values()])
        return here + self._bytes_elsewhere(subject) * self._backlog_part(subject)

    def _discounted_here(self, subject: Subject) -> int:
        """Returns a subject's bytes in this process, with the discounts for storage quotas and for
        data that expires."""
        part = self._backlog_part(subject)
        return sum(
            [
                _bytes_in(replica.state, subject, part, EXPIRING_PART)
                for replica in self._shards.values()
            ]
        )

    def _backlog_part(self, subject: Subject) -> int:
        return (
            PART_WITH_QUOTA
            if self._context.policy(destination_of(subject)).retention.bytes_max
            else 1
        )

    def _destinations_above(self, state: Shard, size: int) -> list[DestinationName]:
        """Returns the destinations that store more than `size` bytes in one replica."""
        # The size is the sum of three parts: the backlog, the account and the retained messages. So
        # one of them must exceed a third, which is much quicker to check for very many
        # destinations.
        third = size // 3
        names = [
            counters.name
            for counters in state.counters.values()
            if counters.size + counters.messages * ROWS_BYTES > third
        ]
        names += [
            name
            for name, account in state.accounts.totals.items()
            if account.keys + account.dead + account.ids > third
        ]
        names += [
            name for name in state.retained.destinations() if state.retained.size(name) > third
        ]
        # Holding queues are left out, because their messages already count at the targets.
        return [name for name in names if _bytes_in(state, name) > size and not is_holding(name)]

    def backlog(self, subject: Subject, redriven: bool) -> int:
        """Returns about how many bytes of bodies a destination or a tenant has waiting on this
        node."""
        sizes = [replica.state.stored_bytes(subject) for replica in self._shards.values()]
        here = sum([bodies for bodies, _, _ in sizes])
        # Processes report no tenants to each other, so the others are assumed to have as much.
        if is_tenant(subject):
            return here * self.processes
        # The sizes from other processes include dead letters, which must not prevent a redrive. So
        # for a redrive, each other process counts with at most this one's backlog.
        elsewhere = self._bytes_elsewhere(subject)
        return here + (min(elsewhere, here * (self.processes - 1)) if redriven else elsewhere)

    def refusal(self, destination: DestinationName) -> str | None:
        """Returns why a destination takes no more, in words; None if it does."""
        size = self.sizes.get(destination)
        if size is None:
            return None
        if destination == INTERNAL_DESTINATION:
            return (
                "the dedup ids of routes have used up their share of the disk "
                "(destination_disk_percent); shorten dedup_window"
            )
        name = destination.decode()
        if self._crowded or self._context.policy(destination).retention.bytes_max:
            return named(name, f"destination {name!r}", "a destination") + (
                " has nearly filled the disk (destination_disk_percent); deliver or purge some "
                "messages or dead letters, or add space"
            )
        return named(name, f"destination {name!r}", "a destination") + only_for(
            name,
            f" {_describe_excess(size, self.room)}; deliver or purge some messages or dead "
            "letters, shorten dedup_window or keep_delivered, or give it its own storage quota "
            "(retention.bytes_max)",
            " has used up its share of the disk",
        )


def _bytes_in(state: Shard, subject: Subject, backlog_part: int = 1, expiring_part: int = 1) -> int:
    """Returns a subject's bytes in one replica, with each kind divided by its part."""
    expiring = state.accounts.of(subject).ids + state.retained.size(subject)
    return expiring // expiring_part + sum(state.stored_bytes(subject)) // backlog_part


def _name_for_log(destination: DestinationName) -> str:
    return "(routes)" if destination == INTERNAL_DESTINATION else destination.decode()


def _describe_excess(size: int, room: int) -> str:
    return (
        f"holds {size >> 20} MiB, and the disk has {room >> 20} MiB left for it "
        "(destination_disk_percent)"
    )
