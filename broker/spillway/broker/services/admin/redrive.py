"""Puts dead letters back into their queues: at a rate, within the storage quotas, and in the order
of each queue.

`dead_letters` makes one `Redrive` at each leader, and feeds it the rows. Two things can delay a
dead letter. Its queue may be leased: then it is set aside and tried again. Or its tenant may have
no room in its storage quota: then the redrive waits for deliveries, and in the end skips that
tenant.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import NamedTuple

from spillway.broker.core.admission import prices
from spillway.broker.core.queue_names import (
    DestinationName,
    QueueName,
    Subject,
    tenant_of,
    tenant_subject_of,
)
from spillway.broker.core.rows import DeadRow
from spillway.broker.errors import TooMuch
from spillway.broker.runtime.cpu.admission import IMPORTS
from spillway.broker.runtime.cpu.slices import OneSlice
from spillway.broker.runtime.limits.storage_quotas import StorageQuotas
from spillway.broker.runtime.process.context import Context
from spillway.broker.runtime.replica.leader import Leader
from spillway.primitives.token_bucket import TokenBucket

# A slice has the dead letters that the rate allows in this time, up to SLICE_MAX. It is also the
# wait between two attempts.
SLICE_SECONDS = 0.1
SLICE_MAX = 1024
# When more dead letters than this wait for leases to end, no more are read. That bounds the memory.
BLOCKED_MAX = 10_000
# A tenant is skipped when nothing has fitted for this long. It is the default timeout of a
# delivery, so a working receiver would have made room.
ROOM_SECONDS = 10.0


class _Letter(NamedTuple):
    """A dead letter without its body. `key` is that of its row."""

    key: bytes
    queue: QueueName
    size: int


class Redrive:
    """Runs one redrive on the shards that this node leads. Its methods yield how many dead letters
    are back so far."""

    def __init__(
        self,
        context: Context,
        storage_quotas: StorageQuotas,
        destination: DestinationName,
        rate: float,
        over_http: bool,
    ) -> None:
        """`over_http` says that dispatchers deliver the destination. Their mappings must know which
        messages are out of order."""
        self._context = context
        self._storage_quotas = storage_quotas
        self._destination = destination
        self._marked = over_http
        self._slice_size = max(1, min(SLICE_MAX, int(rate * SLICE_SECONDS)))
        self._time = asyncio.get_running_loop().time
        self._pace = TokenBucket(rate, rate * SLICE_SECONDS, self._time())
        # The bucket starts empty, so that the redrive does not begin with a burst above its rate.
        self._pace.tokens = 0.0
        self._redriven = 0
        # The dead letters that wait for a lease to end. Once one of a queue waits, the later ones
        # join it, or they would overtake it.
        self._blocked: dict[tuple[Leader, QueueName], list[_Letter]] = {}
        # The number of dead letters in `_blocked`.
        self._blocked_count = 0
        # The tenants that are skipped from now on, each with the storage quota's refusal.
        self._skipped_tenants: dict[Subject, str] = {}
        # Since when no dead letter has fitted. All tenants share it, so many full ones in a row
        # cost only one wait. It is None until one is refused, and again once one is stored.
        self._full_since: float | None = None

    async def add(self, leader: Leader, page: list[tuple[bytes, DeadRow]]) -> AsyncIterator[int]:
        """Puts back the next dead letters of a shard. Some may wait for `finish`."""
        async for redriven in self._put(
            leader, [_Letter(key, row.queue, len(row.body)) for key, row in page]
        ):
            yield redriven
        async for redriven in self._retry(BLOCKED_MAX):
            yield redriven

    async def finish(self) -> AsyncIterator[int]:
        """Puts back those that wait. Raises TooMuch if a tenant was skipped."""
        async for redriven in self._retry(0):
            yield redriven
        if self._skipped_tenants:
            raise TooMuch(
                f"the redrive is incomplete: {next(iter(self._skipped_tenants.values()))}. The "
                "remaining messages are still dead letters; repeat the redrive when the backlog "
                "is smaller, or raise retention.bytes_max"
            )

    async def _retry(self, waiting_max: int) -> AsyncIterator[int]:
        """Tries the blocked dead letters again, until at most `waiting_max` are left."""
        while self._blocked_count > waiting_max:
            await asyncio.sleep(SLICE_SECONDS)
            for leader, name in list(self._blocked):
                letters = self._blocked.pop((leader, name))
                self._blocked_count -= len(letters)
                before = self._redriven
                async for redriven in self._put(leader, letters):
                    if redriven > before:
                        yield redriven
            yield self._redriven

    async def _put(self, leader: Leader, letters: list[_Letter]) -> AsyncIterator[int]:
        """Stores dead letters slice by slice, unless their queue is blocked or their tenant is
        skipped."""
        position = 0
        while position < len(letters):
            policy = self._context.policy(self._destination)
            fitting: list[_Letter] = []
            while position < len(letters) and len(fitting) < self._slice_size:
                letter = letters[position]
                if (subject := tenant_subject_of(letter.queue)) in self._skipped_tenants:
                    pass
                elif (leader, letter.queue) in self._blocked:
                    self._block(leader, letter)
                elif (
                    # If the dead letter fits, this also charges it to the storage quotas, so that
                    # the next ones find less room.
                    refusal := self._storage_quotas.refusal_of_replay(
                        policy, self._destination, subject, letter.size, redriven=True
                    )
                ) is None:
                    fitting.append(letter)
                else:
                    # There is no room. Store what fits so far, or else wait. The position stays, so
                    # this dead letter is tried again.
                    if not fitting:
                        await self._wait_for_room(subject, refusal)
                    break
                position += 1
            if fitting:
                await self._store(leader, fitting)
            yield self._redriven

    async def _wait_for_room(self, subject: Subject, refusal: str) -> None:
        """Waits a moment, or gives the tenant up if ROOM_SECONDS have passed."""
        if self._full_since is None:
            self._full_since = self._time()
        if self._time() - self._full_since >= ROOM_SECONDS:
            self._skipped_tenants[subject] = refusal
        else:
            await asyncio.sleep(SLICE_SECONDS)

    async def _store(self, leader: Leader, letters: list[_Letter]) -> None:
        """Proposes one slice, and then waits as long as the rate demands."""
        self._full_since = None
        self._pace.charge(len(letters), self._time())
        # Only putting them back is charged here. Their leases are charged later, like those of any
        # backlog.
        price = prices.of_leases(len(letters), sum(letter.size for letter in letters))
        # The tenant's account for imports pays, so that its live work does not wait behind this.
        async with OneSlice(self._context.admission, tenant_of(letters[0].queue) + IMPORTS, price):
            pass  # A redrive only waits for its turn. It leaves the window to producers.
        results = [
            leader.maintenance.redrive(letter.key, letter.size, self._marked) for letter in letters
        ]
        # `redrive` only queues the work. Without this, the redrive would wait until something else
        # makes the shard propose an entry.
        self._context.wake(leader.number)
        for letter, done in zip(letters, await asyncio.gather(*results), strict=True):
            if done:
                self._redriven += 1
            elif leader.state.dead_letter(letter.key) is not None:
                # The row is still there, so its queue was leased. A row that is gone needs nothing
                # more.
                self._block(leader, letter)
        await asyncio.sleep(self._pace.wait(self._time()))

    def _block(self, leader: Leader, letter: _Letter) -> None:
        self._blocked.setdefault((leader, letter.queue), []).append(letter)
        self._blocked_count += 1
