"""Sends snapshots of Raft groups to replicas that are too far behind to catch up from the log.

An `Exporter` (see `snapshots`) turns a group's state into chunks. This module lets only a few
exporters run at a time, and limits their total rate. If a transfer breaks, it retains the exporter
for a while, so that the receiver can resume where it was. `installs` is the receiving side.

An open exporter keeps RocksDB from deleting old files. That is why only a few are retained, and
only briefly. A receiver that comes back later gets a new snapshot.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import NamedTuple

from spillway.cluster.errors import SnapshotInvalid
from spillway.cluster.snapshots import RESUME_SECONDS, Exporter, Position
from spillway.primitives.bounded_map import BoundedMap
from spillway.primitives.token_bucket import TokenBucket

SNAPSHOT_BYTES_PER_SECOND = 64 << 20  # leaves room for other traffic
RUNNING_MAX = 4  # more at a time would make each slower, and more log would have to be kept for it
RESUMABLE_MAX = 4  # exports whose transfer broke, and that may go on
KEEPALIVE_SECONDS = 1.0  # interval of empty chunks for a receiver that waits for its turn
# A receiver that takes no chunk for this long is gone, or its disk hangs.
RECEIVER_TIMEOUT_SECONDS = 15.0
BURST_SECONDS = 0.05  # unused time that may be made up for, because an event loop wakes late

Key = tuple[int, str]  # group, who receives it


class _Transfer:
    """Tracks one transfer, for as long as its connection lasts."""

    def __init__(self) -> None:
        self.exporter: Exporter | None = None


class _Resumable(NamedTuple):
    """Holds an exporter whose transfer broke."""

    exporter: Exporter
    timer: asyncio.TimerHandle  # ends it

    def close(self) -> None:
        self.timer.cancel()
        self.exporter.close()


class Exports:
    """Runs all exports of a node."""

    def __init__(self, begin: Callable[[int], Exporter], bytes_per_second: int) -> None:
        """`begin(group)` returns an Exporter of the group's present state."""
        self._begin = begin
        self._rate = TokenBucket(bytes_per_second, bytes_per_second * BURST_SECONDS, 0.0)
        self._slots = asyncio.Semaphore(RUNNING_MAX)
        self._running: dict[Key, _Transfer] = {}
        self._resumable: BoundedMap[Key, _Resumable] = BoundedMap(
            RESUMABLE_MAX, evicted=lambda _, resumable: resumable.close()
        )

    async def pace(self, size: int) -> None:
        """Waits until `size` bytes may be sent. All senders share the rate, and go on in the order
        in which they ask."""
        now = asyncio.get_running_loop().time()
        self._rate.charge(size, now)
        await asyncio.sleep(self._rate.wait(now))

    async def send(self, group: int, peer: str, position: Position | None) -> AsyncGenerator[bytes]:
        """Yields the chunks of a group's state for a peer. Resumes at `position` if that snapshot
        is still open, and begins a new one otherwise.

        While the call waits for its turn, it yields empty chunks to show the receiver that the
        sender is there. A later call for the same group and peer ends this one. Raises
        StorageFailed."""
        key, transfer = (group, peer), _Transfer()
        if key not in self._running:
            async with aclosing(self._wait_for_slot()) as waiting:
                async for _ in waiting:
                    yield b""
            if key in self._running:  # another transfer has begun meanwhile, whose slot is reused
                self._slots.release()

        # An earlier export has not noticed yet that its connection is gone.
        if (earlier := self._running.get(key)) is not None:
            transfer.exporter = earlier.exporter
        self._running[key] = transfer

        loop, timer = asyncio.get_running_loop(), None
        try:
            exporter = transfer.exporter = self._exporter(key, transfer.exporter, position)
            for chunk in exporter:
                await self.pace(len(chunk))
                if self._running.get(key) is not transfer:
                    return
                timer = loop.call_later(RECEIVER_TIMEOUT_SECONDS, self._end, key, transfer)
                yield chunk
                timer.cancel()
                if self._running.get(key) is not transfer:
                    return
        finally:
            if timer is not None:
                timer.cancel()
            self._end(key, transfer)

    def _end(self, key: Key, transfer: _Transfer) -> None:
        """Ends a transfer and frees its slot, unless a later transfer has taken that over."""
        if self._running.get(key) is transfer:
            del self._running[key]
            self._slots.release()
            if transfer.exporter is not None and not transfer.exporter.ended:
                self._keep_for_resuming(key, transfer.exporter)

    async def _wait_for_slot(self) -> AsyncGenerator[None]:
        """Waits for a place among the running exports, in the order of the calls. Yields from time
        to time until there is one."""
        acquiring = asyncio.ensure_future(self._slots.acquire())
        taken = False
        try:
            while not acquiring.done():
                await asyncio.wait((acquiring,), timeout=KEEPALIVE_SECONDS)
                if not acquiring.done():
                    yield
            taken = True
        finally:
            if not taken and not acquiring.cancel():
                self._slots.release()

    def _exporter(self, key: Key, exporter: Exporter | None, position: Position | None) -> Exporter:
        """Returns the exporter to go on with, or a new one."""
        if (resumable := self._resumable.pop(key, None)) is not None:
            exporter = resumable.exporter
            resumable.timer.cancel()
        if exporter is not None:
            if position is not None:
                try:
                    exporter.resume(position)
                    return exporter
                except SnapshotInvalid:
                    pass  # the receiver has a part of another snapshot
            exporter.close()
        group, _ = key
        return self._begin(group)

    def _keep_for_resuming(self, key: Key, exporter: Exporter) -> None:
        """Keeps an exporter for a while, because its receiver may come back."""
        self._resumable[key] = _Resumable(
            exporter, asyncio.get_running_loop().call_later(RESUME_SECONDS, self._drop, key)
        )

    def _drop(self, key: Key) -> None:
        self._resumable.pop(key).close()

    def close(self) -> None:
        """Closes the exporters that are kept."""
        for key in list(self._resumable):
            self._drop(key)

    def __repr__(self) -> str:
        return f"<exports: {len(self._running)} running, {len(self._resumable)} kept>"
