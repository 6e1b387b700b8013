"""Simulates an object store that is slow, fails, and is away for a while."""

from __future__ import annotations

import asyncio
import builtins
import gzip
import json
import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from spillway.system.stores import Missing, Store, StoreError

if TYPE_CHECKING:
    from tests.simulation.cluster.world import World


class SimStore(Store):
    """A request takes effect at some time while it is under way, even if it fails or its sender is
    killed."""

    url = "sim://archive"

    def __init__(self, world: World) -> None:
        self.objects: dict[str, bytes] = {}
        # Shard and sequence of each event that was ever in an object.
        self.ever: set[tuple[int, int]] = set()
        self._world = world
        self._rnd = random.Random(f"store {world.seed}")
        self.failing = self._rnd.choice((0.0, 0.02, 0.1))  # share of the requests
        self._away_until = 0.0

    def events(self) -> builtins.list[dict[str, Any]]:
        """Returns the lines of all objects of events, as a warehouse would read them."""
        return [event for path, data in self.objects.items() for event in _events(path, data)]

    async def put(self, path: str, data: bytes) -> None:
        """See Store."""

        def put() -> None:
            self.objects[path] = data
            events = _events(path, data)
            self.ever.update((event["shard"], event["sequence"]) for event in events)
            self._world.trace("put", path, f"{len(events)}")

        await self._request(put)

    async def get(self, path: str, start: int = 0, end: int | None = None) -> bytes:
        """See Store."""
        if (data := await self._request(lambda: self.objects.get(path))) is None:
            raise Missing(f"{self.where(path)} does not exist")
        return data[start:end]

    async def list(self, folder: str) -> dict[str, int]:
        """See Store."""
        return await self._request(
            lambda: {
                path: len(data)
                for path, data in sorted(self.objects.items())
                if path.startswith(_prefix(folder))
            }
        )

    async def folders(self, folder: str) -> builtins.list[str]:
        """See Store."""
        below = [path.removeprefix(_prefix(folder)) for path in await self.list(folder)]
        return sorted({path.partition("/")[0] for path in below if "/" in path})

    async def delete(self, path: str) -> None:
        """See Store."""
        await self._request(lambda: self.objects.pop(path, None))

    async def _request[T](self, effect: Callable[[], T]) -> T:
        rnd, world = self._rnd, self._world
        seconds = rnd.uniform(0.002, 0.02) * (30 if not world.calm and rnd.random() < 0.1 else 1)
        if not world.calm and rnd.random() < self.failing / 10:
            self._away_until = world.loop.now + rnd.uniform(0.5, 3.0)
        fails = not world.calm and (
            world.loop.now < self._away_until or rnd.random() < self.failing
        )

        results: builtins.list[T] = []
        if not fails or rnd.random() < 0.3:
            world.later(seconds * rnd.random(), lambda: results.append(effect()))
        await asyncio.sleep(seconds)
        if fails:
            world.counts["fault: store"] += 1
            raise StoreError(f"{self.url} does not respond")
        return results[0]


def _prefix(folder: str) -> str:
    return folder and folder.removesuffix("/") + "/"


def _events(path: str, data: bytes) -> list[dict[str, Any]]:
    return (
        [json.loads(line) for line in gzip.decompress(data).splitlines()]
        if path.startswith("events/")
        else []
    )
