"""Turns held messages into copies: as elastic work of their tenant, and only as fast as its quickest target takes them.

So the copies of a burst are mostly delivered before a checkpoint would write them. While no target takes any, a chore goes on slowly,
because times to live, filters and lists of queues see only copies.
"""
from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from spillway.broker.core.admission import prices
from spillway.broker.core.admission.controller import SLICE_ALONE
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

READY_ALL, READY_MIN = 256, 32  # queues that are enough for a target to lease from: of all lines together, and of each
LOOK_SECONDS_MIN, LOOK_SECONDS_MAX = 0.01, 1.0
NAMES_MAX = 1024  # that one slice looks at; those of a flush lead nowhere


class _Line:
    """The holding queues of one source, tenant and lane."""

    def __init__(self, tenant: bytes, bulk: bool) -> None:
        self.tenant, self.bulk = tenant, bulk
        self.names: dict[int, NameQueue] = {}  # by shard; the first one is next
        self.targets: set[str] = set()  # as far as they were seen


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
            if self._is_wanted(line):
                await self._release(line)
                wanted_at = now()
            elif now() > max(self._chore_at, wanted_at + LOOK_SECONDS_MAX):
                self._chore_at = now() + LOOK_SECONDS_MAX
                copies = await self._release(line)
                self._chore_at = now() + admission.rest_after(prices.ENTRY + copies * prices.RECORD)
            else:
                await asyncio.sleep(min(LOOK_SECONDS_MAX, max(LOOK_SECONDS_MIN, (now() - wanted_at) / 4)))
        del self._lines[key], self._tasks[line]

    def _is_wanted(self, line: _Line) -> bool:
        """Counts only queues that may be leased, so keys that are stuck hold up no others."""
        enough = max(READY_MIN, READY_ALL // len(self._lines))
        for before, between, _ in map(parts_of_target, line.targets):
            destination = self._scheduler.destinations.get(before[:-1])
            tenant = None if destination is None else destination.tenants.get(line.tenant + between[:-1])
            if tenant is None or tenant.ready.in_lane(line.bulk) < enough:
                return True
            if tenant.waits_until != FOR_EVER and tenant.waits_until > self._context.now_ms():  # its batch is not full
                return True
        return not line.targets

    async def _release(self, line: _Line) -> int:
        """Releases one slice, and returns how many copies that made."""
        admission = self._context.admission
        waiter = await admission.enter(line.tenant + (IMPORTS if line.bulk else b"") + HELD, min(SLICE_ALONE, admission.slice))
        most, price, copies, looks, applied = min(waiter.price, admission.slice), 0.0, 0, NAMES_MAX, []
        for number in list(line.names):
            holding, names, release = self._shards[number].holding, line.names.pop(number), Release()
            while names and looks and release.has_room(most - price):
                holding.choose(release, names.popleft(), most - price)
                looks -= 1
            if names:
                line.names[number] = names
            if release.queues:
                applied.append(holding.propose(release))
                line.targets |= release.targets
                price, copies = price + release.price, copies + release.copies
            if price >= most or not looks:
                break
        admission.reprice(waiter, price)
        admission.funds.balance += price / 2
        for done in applied or [asyncio.ensure_future(asyncio.sleep(0))]:
            with suppress(Unavailable):  # the next leader goes on
                await done
        admission.leave(waiter, single=price > 2 * most)
        return copies
