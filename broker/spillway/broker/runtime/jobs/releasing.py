"""Turns held messages into copies: as elastic work of their tenant, and only as fast as its quickest target takes them.

So the copies of a burst are mostly delivered before a checkpoint would write them. While no target takes any, a chore goes on slowly,
because times to live, filters and lists of queues see only copies.
"""
from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from spillway.broker.core.admission import prices
from spillway.broker.core.gates import FOR_EVER
from spillway.broker.core.outbox import parts_of_target
from spillway.broker.core.scheduler import Scheduler
from spillway.broker.core.scheduler.names import NameQueue
from spillway.broker.errors import Unavailable
from spillway.broker.runtime.base.admission import HELD, IMPORTS
from spillway.broker.runtime.base.context import Context
from spillway.broker.runtime.replica.holding import Release
from spillway.broker.runtime.replica.shards import Shards
from spillway.contract.cancelling import cancel_all
from spillway.contract.hashing import BULK

BACKLOG = 1024  # queues that are enough for a destination to lease from; its tenants share them
READY_MIN, READY_MAX = 4, 256  # of one tenant
SLICE_MAX = 0.04  # small, so that a saturated process rather stores a burst than delivers it
SLICE_MIN, TURNS_MAX = 0.008, 0.4  # the slices of many lines are smaller, so that each has its turn soon
LINE_SECONDS = 1e-4  # between looks, for each line
LOOK_SECONDS_MIN, LOOK_SECONDS_MAX = 0.01, 1.0


class _Line:
    """The holding queues of one source, tenant and lane."""

    def __init__(self, tenant: bytes, bulk: bool) -> None:
        self.tenant, self.bulk = tenant, bulk
        self.names: dict[int, NameQueue] = {}  # by shard; the first one is next
        self.targets: set[str] = set()  # as far as they were seen
        self.price = 0.0  # of a queue in the last slice


class Releasing:
    """Works for all shards that a process leads. Implements calls.Releases."""

    def __init__(self, context: Context, shards: Shards, scheduler: Scheduler) -> None:
        self._context = context
        self._shards = shards
        self._scheduler = scheduler
        self._lines: dict[tuple[bytes, bool], _Line] = {}
        self._tasks: dict[_Line, asyncio.Task[None]] = {}
        self._chore_at = 0.0

    def add(self, shard: int, name: bytes) -> None:
        """See calls.Releases."""
        names = self._line(name).names
        if shard not in names:
            names[shard] = NameQueue()
        names[shard].append(name)

    def expect(self, name: bytes, targets: Iterable[str]) -> None:
        """See calls.Releases."""
        self._line(name).targets.update(targets)

    def remove_shard(self, shard: int) -> None:
        """See calls.Releases."""
        for line in self._lines.values():
            line.names.pop(shard, None)

    async def stop(self) -> None:
        """Ends all work."""
        await cancel_all(list(self._tasks.values()))

    def _line(self, name: bytes) -> _Line:
        key = name[:name.rfind(b"\0")], name.endswith(BULK)
        line = self._lines.get(key)
        if line is None:
            line = self._lines[key] = _Line(name.split(b"\0")[1], key[1])
            self._tasks[line] = task = asyncio.get_running_loop().create_task(self._run(key, line))
            task.add_done_callback(self._context.task_done)
        return line

    async def _run(self, key: tuple[bytes, bool], line: _Line) -> None:
        now, admission = self._context.clock.monotonic, self._context.admission
        wanted_at = now()
        while line.names:
            if not line.targets or not self._has_enough(line.tenant, line.bulk, line.targets, 0):
                await self._release(line, _share(len(self._lines)))
                wanted_at = now()
            elif now() > max(self._chore_at, wanted_at + LOOK_SECONDS_MAX):
                self._chore_at = now() + LOOK_SECONDS_MAX
                copies = await self._release(line, READY_MAX)
                self._chore_at = now() + admission.rest_after(prices.ENTRY + copies * prices.MESSAGE)
            else:
                await asyncio.sleep(min(LOOK_SECONDS_MAX, max(LOOK_SECONDS_MIN, len(self._lines) * LINE_SECONDS, (now() - wanted_at) / 4)))
        del self._lines[key], self._tasks[line]

    def is_behind(self, tenant: bytes, bulk: bool, targets: Iterable[str]) -> bool:
        """See calls.Releases."""
        return self._has_enough(tenant, bulk, targets, BACKLOG)

    def _has_enough(self, name: bytes, bulk: bool, targets: Iterable[str], backlog: int) -> bool:
        """Counts only queues that may be leased, so keys that are stuck hold up no others."""
        for target in targets:
            before, between, _ = parts_of_target(target)
            destination = self._scheduler.destinations.get(before[:-1])
            if destination is None or destination.ready < backlog or (tenant := destination.tenants.get(name + between[:-1])) is None:
                return False
            if tenant.ready.in_lane(bulk) < (_share(len(destination.tenants)) if destination.ready >= READY_MAX else READY_MAX):
                return False
            if tenant.waits_until not in (0, FOR_EVER) and tenant.waits_until > self._context.now_ms():  # its batch is not full
                return False
        return True

    async def _release(self, line: _Line, looks: int) -> int:
        """Releases one slice from at most `looks` queues. Returns the number of copies."""
        admission = self._context.admission
        looks = min(looks, sum(map(len, line.names.values())))
        likely = looks * 2 * (line.price or prices.of_leases(len(line.targets) + 1, 0))  # twice, so that the runs of a key grow
        most = min(SLICE_MAX, admission.slice, likely, max(SLICE_MIN, TURNS_MAX / len(self._lines)))
        waiter = await admission.enter(line.tenant + (IMPORTS if line.bulk else b"") + HELD, most, likely)
        most, price, copies, applied = min(waiter.price, admission.slice), 0.0, 0, []
        for number in list(line.names):
            holding, names, release = self._shards[number].holding, line.names.pop(number), Release()
            while names and looks and release.has_room(most - price):
                holding.choose(release, names.popleft(), most - price)
                looks -= 1
            if names:
                line.names[number] = names
            if release.queues:
                applied.append(holding.propose(release))
                line.price = release.price / len(release.queues)
                line.targets |= release.targets
                price, copies = price + release.price, copies + release.copies
            if price >= most or not looks:
                break
        admission.reprice(waiter, price)
        admission.funds.balance += price / 2
        for done in applied or [asyncio.ensure_future(asyncio.sleep(0))]:
            with suppress(Unavailable):  # the next leader goes on
                await done
        admission.leave(waiter, single=price > 2 * SLICE_MAX)
        return copies


def _share(among: int) -> int:
    return max(READY_MIN, min(READY_MAX, BACKLOG // among))
