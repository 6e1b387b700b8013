"""Adds up what the processes of a node measure about destinations, so that a large cluster has
these series only once for each node.

A plain sum of counters would fall whenever a process restarts or misses a scrape, and Prometheus
would read that as a burst. So the node's first process adds up by how much each counter has grown
since it last heard of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from operator import add, sub
from typing import Any

import msgspec
from spillway.broker.telemetry import registry
from spillway.peer.v1.process_service_pb2 import MeasureResponse
from spillway.system.telemetry.metrics import GAUGE, HISTOGRAM, Family, Histogram, Metric, Value

TOGETHER_SECONDS = 60.0  # processes that start within this time of each other have started together
# Adding up one process with 256 destinations takes about this long. A pause of the same length
# after each lets messages through.
PAUSE_SECONDS = 0.02
# How gauges are combined where a sum says nothing. Alerts and dashboards do the same over nodes.
_COMBINED: dict[Metric, Callable[[Any, Any], Any]] = {
    registry.FAIRNESS: min,
    **dict.fromkeys(
        (
            registry.OLDEST,
            registry.PARKED,
            registry.PARKED_TENANTS,
            registry.CONSUMERS,
            registry.LAST_FAILURE,
            registry.FOLDED,
        ),
        max,
    ),
}

_Numbers = dict[tuple[str, ...], list[Any]]  # by labels: one value, or a histogram's sum and slots


def measured(families: Iterable[Family], started: float) -> MeasureResponse:
    """Returns the part of one process, which has counted since the monotonic time `started`."""
    part = MeasureResponse(started=started)
    for family in families:
        numbers = {
            labels: [value.total, *value.slots] if isinstance(value, Histogram) else [value]
            for labels, value in family.samples
        }
        part.samples[family.metric.name] = msgspec.msgpack.encode(numbers)
    return part


class NodeSums:
    """Keeps the totals of a node. Only one call of `add_up` may run at a time."""

    def __init__(self, since: float) -> None:
        """What processes counted before the monotonic time `since` has been exported already, and
        is left out."""
        self._since = since
        # The last part of each process. It stays encoded, which takes a fraction of the memory.
        self._last: dict[str, MeasureResponse] = {}
        self._totals: dict[Metric, _Numbers] = {}
        # The destinations with series of their own. Processes may have chosen different ones, so
        # the limit is applied again here.
        self._named: set[str] = set()

    async def add_up(
        self, parts: dict[str, MeasureResponse], exists: Callable[[str], bool]
    ) -> list[Family]:
        """Returns the node's metrics, given the parts of the processes that have responded.
        `exists` says whether a name is that of a destination or a route's source."""
        self._make_room(exists)
        sums = {
            metric: {} if metric.kind == GAUGE else self._totals.setdefault(metric, {})
            for metric in registry.OF_DESTINATIONS
        }
        for process, part in parts.items():
            last = self._last.get(process)
            # A process that is new or has restarted counts from zero. But one that has run since
            # long before these sums began has been exported already, so only its further growth
            # counts.
            if last is None or last.started != part.started:
                last = part if part.started < self._since - TOGETHER_SECONDS else MeasureResponse()
            for metric, totals in sums.items():
                before = {} if metric.kind == GAUGE else _decoded(last, metric)
                self._add(metric, totals, _decoded(part, metric), before, exists)
            self._last[process] = part
            # It yields only between two processes' parts, so that a cancelled scrape counts nothing
            # twice.
            await asyncio.sleep(PAUSE_SECONDS)
        return [
            Family(
                metric,
                [(labels, _value(metric, numbers)) for labels, numbers in sums[metric].items()],
            )
            for metric in sums
        ]

    def _add(
        self,
        metric: Metric,
        totals: _Numbers,
        now: _Numbers,
        before: _Numbers,
        exists: Callable[[str], bool],
    ) -> None:
        combine = _COMBINED.get(metric, add)
        for labels, numbers in now.items():
            old = before.get(labels)
            if old is not None:
                grown = list(map(sub, numbers, old, strict=False))
                # If a counter has fallen, the destination was deleted, and counts anew.
                if min(grown) >= 0:
                    numbers = grown
            # The first label is the destination. Beyond the limit on series, it becomes `other`.
            if labels and metric is not registry.TENANT_BACKLOG and labels[0] not in self._named:
                if len(self._named) < registry.DESTINATIONS_MAX and exists(labels[0]):
                    self._named.add(labels[0])
                else:
                    labels = (registry.OTHER, *labels[1:])
            total = totals.get(labels)
            totals[labels] = (
                numbers if total is None else list(map(combine, total, numbers, strict=False))
            )

    def _make_room(self, exists: Callable[[str], bool]) -> None:
        """Forgets deleted destinations once all names are taken."""
        if len(self._named) >= registry.DESTINATIONS_MAX and (
            deleted := {name for name in self._named if not exists(name)}
        ):
            self._named -= deleted
            for metric, totals in self._totals.items():
                self._totals[metric] = {
                    labels: numbers
                    for labels, numbers in totals.items()
                    if labels[0] not in deleted
                }


def _decoded(part: MeasureResponse, metric: Metric) -> _Numbers:
    encoded = part.samples.get(metric.name)
    return msgspec.msgpack.decode(encoded, type=_Numbers) if encoded else {}


def _value(metric: Metric, numbers: list[Any]) -> Value:
    if metric.kind != HISTOGRAM:
        value: float = numbers[0]
        return value
    histogram = Histogram()
    histogram.total, histogram.slots = numbers[0], numbers[1:]
    return histogram
