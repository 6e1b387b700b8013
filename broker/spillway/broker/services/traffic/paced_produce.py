"""Takes a Produce request with best-effort records through admission, slice by slice.

Stored at once, a large request would delay quiet tenants. A stream has one order, so the request is
cut in that order, and its high-priority records wait with the others.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

from spillway.broker.runtime.cpu.admission import Admission
from spillway.broker.runtime.cpu.slices import Slices, Work
from spillway.broker.runtime.requests.calls import Call
from spillway.broker.services.traffic.by_shard import Request
from spillway.broker.services.traffic.pricing import Part
from spillway.contract.item_errors import TRANSIENT_CODES, behind, moved
from spillway.peer.v1.queue_view_pb2 import ProduceRecordView
from spillway.v1.queue_service_pb2 import LANE_BULK

# Identifies the queue of a record whose names are not checked yet: destination, tenant, ordering
# key, and whether it is in the bulk lane.
RecordQueue = tuple[str, str, str, bool]


async def take_in_slices(
    request: Request,
    whole: Call,
    best_effort: list[Part],
    prices: list[float],
    admission: Admission,
    take: Callable[[Request], Awaitable[Call]],
) -> Call:
    """Passes each slice to `take` as a request of its own, and collects the results in `whole`.

    Returns `whole` when the last slice has entered. It is done when all slices are stored.
    """
    # All slices wait under the account with the most work. High-priority records are paid for
    # already.
    heaviest = max(best_effort, key=lambda part: part.price)
    costs = [0.0] * len(prices)
    for part in best_effort:
        for i in part.positions:
            costs[i] = prices[i]

    def on_slice_done(call: Call, positions: list[int], _: object) -> None:
        """Copies a slice's results to `whole`. `positions` has its records' indexes in the
        request."""
        for i, result in zip(positions, call.results, strict=True):
            whole.results[i] = result
        for i, code, field, why in call.errors:
            whole.fail(positions[i], code, field and moved(field, "records", positions[i]), why)
            if code in TRANSIENT_CODES and not request.producer:
                blocked.setdefault(queue_of(request.views[positions[i]]), (code, behind(why)))
        # `streams` builds the response from `whole` alone.
        whole.duplicates += [positions[i] for i in call.duplicates]
        # If a slice was sent to a second leader, `streams` must not claim that its refused records
        # were not stored; see `in_doubt_if_repeated`.
        whole.repeated |= call.repeated
        whole.part_done()

    def refuse_if_blocked(i: int) -> bool:
        if (refusal := blocked.get(queue_of(request.views[i]))) is not None:
            code, description = refusal
            whole.fail(i, code, "", description)
        return refusal is not None

    # The queues in which a record got a temporary refusal. The client will send that again, so
    # later records must not overtake it, and get this error code and text.
    blocked: dict[RecordQueue, tuple[int, str]] = {}
    try:
        with Slices(admission, Work(heaviest.account, costs, heaviest.weight)) as slices:
            async for entered in slices:
                positions = [
                    i
                    for i in range(entered.start, entered.end)
                    if not (blocked and refuse_if_blocked(i))
                ]
                entered.indivisible = len(positions) == 1
                sliced = Request(
                    [request.records[i] for i in positions],
                    [request.views[i] for i in positions],
                    request.producer,
                    request.size * len(positions) // len(costs),
                    request.permissions,
                )
                # Without this, the slice would reach the shard under the bare producer id. Its
                # records could be refused, or dropped as repetitions of another client's with the
                # same id.
                sliced.origins = request.origins
                call = await take(sliced)
                # `streams` responds once this count is 0, which must not be before the slice is
                # stored.
                whole.waiting += 1
                entered.leave_when(call.done)
                call.done.add_done_callback(partial(on_slice_done, call, positions))
                # With a producer id, the shard refuses whatever follows a refused record. Without
                # one, only `blocked` keeps the order, so this slice's results must be known first.
                if not request.producer and entered.end < len(costs):
                    await asyncio.wait([call.done])
    finally:
        # `whole.waiting` starts at 1, so that the call cannot end between two slices. This takes
        # that 1 away.
        whole.part_done()
    return whole


def queue_of(record: ProduceRecordView) -> RecordQueue:
    """Returns the queue that a record names."""
    return record.destination, record.tenant, record.key, record.lane == LANE_BULK
