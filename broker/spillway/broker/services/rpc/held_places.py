"""Finds the places in a list of the queues that have only held messages."""
from __future__ import annotations

from collections.abc import AsyncIterator

from spillway.broker.runtime.base.spare_time import SCAN_PAGE
from spillway.broker.runtime.replica.held_queues import held_for, next_held
from spillway.broker.runtime.replica.shard import ShardRuntime
from spillway.broker.services.rpc.shard_leaders import ShardLeaders
from spillway.broker.services.rpc.subjects import parts_of
from spillway.broker.services.rpc.visible_tenants import Seen
from spillway.contract.hashing import PART
from spillway.v1.admin_service_pb2 import ListQueuesRequest

AFTER_PARTS = bytes([PART[0] + 1])  # appended to a queue's name, this sorts after all its parts and before the next queue

Place = tuple[int, bytes]  # when the first message came, or 0 in a list by name; the queue's name


class HeldPlaces:
    """Searches one shard for the queues that belong on one page of a list."""

    def __init__(self, shards: ShardLeaders, runtime: ShardRuntime, request: ListQueuesRequest, after: Place, size: int) -> None:
        self._shards, self._runtime, self._request, self._after, self._size = shards, runtime, request, after, size
        self._by_age = request.longest_waiting_first
        self._found: list[Place] = []

    async def among(self, others: list[Place], seen: Seen) -> list[Place]:
        """Returns the first places of these queues and of `others` together."""
        self._found = others
        async for subject in self._tenants():
            if not self._by_age and not self._has_room((0, subject)):
                break
            if seen.has(subject):
                await self._add(subject)
        return self._found

    def _has_room(self, place: Place) -> bool:
        return len(self._found) < self._size or place < self._found[-1]

    async def _tenants(self) -> AsyncIterator[bytes]:
        """Yields subjects in order."""
        destination = self._request.destination.encode()
        if self._request.HasField("tenant"):
            yield destination + b"\0" + self._request.tenant.encode()
            return
        named = self._after[1].split(b"\0")  # from a page token, which may name anything
        after = b"\0".join(named[:2]) if not self._by_age and len(named) > 1 and named[0] == destination else b""
        if after:
            yield after
        while True:
            async with self._shards.page():
                page, after = self._runtime.state.tenants_after(destination, after, SCAN_PAGE)
            for subject in sorted(subject for _, _, subject in page):
                yield subject
            if not after:
                return

    async def _add(self, subject: bytes) -> None:
        runtime, start = self._runtime, b"" if self._by_age else self._after[1] + AFTER_PARTS
        while self._by_age or self._has_room((0, start)):
            async with self._shards.page():
                page = next_held(runtime, subject, start, SCAN_PAGE) if runtime.leading else []
                names = {name for name, holding in page if self._has_room((runtime.state.head_ms(holding) if self._by_age else 0, name))}
                places = [place for name in names if (place := self._place(name)) is not None and place > self._after]
                self._found = merged(self._found, places, self._size)
            if not page:
                return
            start = page[-1][0] + AFTER_PARTS

    def _place(self, name: bytes) -> Place | None:
        if parts_of(self._runtime, name, 1) or not (held := held_for(self._runtime, name)).messages:
            return None
        return held.since_ms if self._by_age else 0, name


def merged(earlier: list[Place], later: list[Place], size: int) -> list[Place]:
    """Returns the first `size` places of two lists, with each queue once."""
    return sorted({place[1]: place for place in earlier + later}.values())[:size]
