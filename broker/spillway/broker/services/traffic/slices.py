"""Takes in an elastic request of a Produce stream, slice by slice. A stream has one order, so its other tenants wait with it."""
from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from spillway.broker.core.admission.lines import Waiter
from spillway.broker.runtime.base.admission import Admission
from spillway.broker.runtime.base.calls import Call
from spillway.broker.services.traffic.pricing import Part, slice_end
from spillway.broker.services.traffic.sorting import Request
from spillway.contract.item_errors import moved


async def take_in_slices(request: Request, whole: Call, elastic: list[Part], prices: list[float], admission: Admission,
                         take: Callable[[Request], Awaitable[Call]]) -> Call:
    """Returns `whole` when the last slice has entered. It gets the outcomes of all slices."""
    heaviest, costs = max(elastic, key=lambda part: part.price), [0.0] * len(prices)
    for part in elastic:
        for i in part.positions:
            costs[i] = prices[i]

    def stored(call: Call, start: int, waiter: Waiter, _: object) -> None:
        admission.leave(waiter)
        whole.results[start:start + len(call.results)] = call.results
        whole.errors += [(start + i, code, moved(field, "records", start + i), why) for i, code, field, why in call.errors]
        whole.duplicates += [start + i for i in call.duplicates]
        whole.repeated |= call.repeated
        whole.release()

    start = 0
    try:
        while start < len(costs):
            # Only a producer's numbers keep a later slice from overtaking a refused record.
            end = slice_end(costs, start, admission.slice) if request.producer else len(costs)
            waiter = await admission.enter(heaviest.account, sum(costs[start:end]), sum(costs[start:]), heaviest.weight, start > 0)
            if request.producer:
                end = min(end, slice_end(costs, start, admission.slice))
                admission.shrink(waiter, sum(costs[start:end]))
            size = request.size * (end - start) // len(costs)
            some = Request(request.records[start:end], request.views[start:end], request.producer, size, request.grants)
            some.origins = request.origins
            call = await take(some)
            whole.waiting += 1
            call.done.add_done_callback(partial(stored, call, start, waiter))
            start = end
    finally:
        whole.release()
    return whole
