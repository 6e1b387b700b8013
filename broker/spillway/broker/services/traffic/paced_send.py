"""Takes a Send call through admission. Its prompt records are stored at once, and those of each elastic tenant slice by slice."""
from __future__ import annotations

import asyncio
from collections import Counter

from spillway.broker.core.access import Grants
from spillway.broker.core.admission import prices
from spillway.broker.runtime.base.admission import Admission
from spillway.broker.services.traffic.pricing import Part, slice_end
from spillway.broker.services.traffic.send import Outcome, Sending, Sent
from spillway.v1.message_pb2 import ERROR_CODE_RESOURCE_EXHAUSTED, ItemError

# Both lie below the timeouts of Segment's libraries and of webhook senders. A call that began later would mostly be stored in part.
BEGIN_SECONDS, END_SECONDS = 6.0, 9.0
ACCOUNT_BYTES_MAX, BYTES_MAX = 32 << 20, 128 << 20  # of the calls that wait
SMALL_BYTES = 16 << 10  # an account may have this much waiting when all is taken
TOO_FAST = "the tenant sends faster than its share of this node allows; this record was not stored, so retry"


class PacedSending:
    """Works for all Send calls of a process."""

    def __init__(self, sending: Sending, admission: Admission) -> None:
        self._sending = sending
        self._admission = admission
        self._waiting: Counter[bytes] = Counter()  # bytes, by account
        self._waiting_bytes = 0

    async def send(self, sent: Sent, grants: Grants | None, elastic: list[Part], costs: list[float]) -> tuple[bytes, list[ItemError]]:
        """Is like `Sending.send`. `costs` has the price of each record."""
        if not elastic:
            return await self._sending.send(sent, grants)
        outcome, waits = self._sending.outcome_of(sent), {i for part in elastic for i in part.positions}
        work = [] if sent.prompt_only else [self._in_turn(sent, grants, part, costs, outcome, sent.size // len(elastic))
                                            for part in elastic]
        if prompt := [i for i in range(len(costs)) if i not in waits]:
            work.insert(0, self._sending.store(sent, prompt, grants, outcome))
        await asyncio.gather(*work)
        return self._sending.response(outcome)

    async def _in_turn(self, sent: Sent, grants: Grants | None, part: Part, costs: list[float], outcome: Outcome, size: int) -> None:
        own = self._waiting[part.account] + size
        if own > ACCOUNT_BYTES_MAX or (own > SMALL_BYTES and self._waiting_bytes + size > BYTES_MAX):
            self._refuse(part.positions, outcome)
            return
        self._waiting[part.account] = own
        self._waiting_bytes += size
        try:
            await self._in_slices(sent, grants, part, costs, outcome)
        finally:
            self._waiting_bytes -= size
            if left := self._waiting.pop(part.account, 0) - size:
                self._waiting[part.account] = left

    async def _in_slices(self, sent: Sent, grants: Grants | None, part: Part, costs: list[float], outcome: Outcome) -> None:
        admission, came = self._admission, asyncio.get_running_loop().time()
        positions = sorted(part.positions, key=lambda i: (outcome.shards[i], i))  # so that a slice needs few entries
        own, start, repeated = [costs[i] for i in positions], 0, 1
        while start < len(positions):
            end = slice_end(own, start, admission.slice * repeated)
            try:
                async with asyncio.timeout_at(came + (END_SECONDS if start else BEGIN_SECONDS)):
                    entered = await admission.enter(part.account, sum(own[start:end]), sum(own[start:]), part.weight, start > 0)
            except TimeoutError:
                break

            end = min(end, slice_end(own, start, admission.slice * repeated))
            admission.shrink(entered, sum(own[start:end]))
            some, unused = positions[start:end], 0.0
            try:
                await self._sending.store(sent, some, grants, outcome)
                # Duplicates make no copies. So the retry of a call that was stored in part gets further.
                unused = sum([max(0.0, costs[i] - 2 * prices.MESSAGE) for i in some if i in outcome.duplicates])
            finally:
                admission.leave(entered, unused, single=len(some) == 1)
            start, repeated = end, 2 if outcome.duplicates.issuperset(some) else 1
            if asyncio.get_running_loop().time() > came + END_SECONDS:
                break
        if start < len(positions):
            self._refuse(positions[start:], outcome)

    def _refuse(self, positions: list[int], outcome: Outcome) -> None:
        self._admission.refused += 1
        outcome.errors += [ItemError(index=i, code=ERROR_CODE_RESOURCE_EXHAUSTED, field=f"records[{i}]", description=TOO_FAST)
                           for i in positions]
