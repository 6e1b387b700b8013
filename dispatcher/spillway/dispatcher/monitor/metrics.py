"""Defines every metric of a dispatcher, and collects them.

Couriers count in plain integers, which become samples only when somebody asks. `Totals` bounds how many destinations have series of their
own; the others count as `other`.
"""
from __future__ import annotations

from typing import Protocol

from spillway.dispatcher.engine.counts import NAMES, Total, Totals, values
from spillway.dispatcher.engine.courier import Courier, Gate
from spillway.system.telemetry import process
from spillway.system.telemetry.metrics import MILLISECOND_POWERS, Family, Metric, Sample, Value

HTTP = Metric("spillway_dispatcher_http_seconds", "histogram", "s", "HTTP latency, until the response ends or the request fails.",
              ("destination",), MILLISECOND_POWERS, 1000)
OUTCOMES = Metric("spillway_dispatcher_outcomes_total", "counter", "{message}",
                  "Messages delivered, skipped, retried, throttled, down or rejected; leases released (on shutdown) or lost.",
                  ("destination", "outcome"))
IN_FLIGHT = Metric("spillway_dispatcher_in_flight", "gauge", "{request}", "Requests in flight.", ("destination",))
CONCURRENCY = Metric("spillway_dispatcher_concurrency_max", "gauge", "{request}", "Limit on requests in flight.", ("destination",))
CIRCUIT = Metric("spillway_dispatcher_circuit_open", "gauge", "1", "1 while the receiver is unreachable.", ("destination",))
FAILURES = Metric("spillway_dispatcher_failures_in_a_row", "gauge", "{request}", "Failed requests since the last success.",
                  ("destination",))
DESTINATIONS = Metric("spillway_dispatcher_destinations", "gauge", "{destination}", "Destinations served.")
NOT_DELIVERED = Metric("spillway_dispatcher_destinations_unusable", "gauge", "{destination}",
                       "Destinations with an unusable URL or secret.")
REACHABLE = Metric("spillway_dispatcher_broker_reachable", "gauge", "1", "1 while a node that grants leases is reachable.")
ALL = [HTTP, OUTCOMES, IN_FLIGHT, CONCURRENCY, CIRCUIT, FAILURES, DESTINATIONS, NOT_DELIVERED, REACHABLE, *process.ALL]


class Measured(Protocol):
    """What metrics are collected from: `Destinations`."""

    @property
    def totals(self) -> Totals:
        """What ended couriers did."""

    @property
    def unusable(self) -> int:
        """How many destinations have a target that cannot be used."""

    def couriers(self) -> list[tuple[str, Courier]]:
        """Returns the couriers with their destinations' names."""


class _Level:
    """Sums up what the couriers of a label are doing now."""

    def __init__(self) -> None:
        self.in_flight = 0
        self.concurrency_max = 0
        self.parked = 0  # 1 if the gate of any of them is not open
        self.failures_in_a_row = 0  # the most of all of them

    def add(self, courier: Courier) -> None:
        """Adds a courier."""
        self.in_flight += courier.in_flight
        self.concurrency_max += courier.slots
        self.parked = max(self.parked, int(courier.gate is not Gate.OPEN))
        self.failures_in_a_row = max(self.failures_in_a_row, courier.failures_in_a_row)


async def collect(destinations: Measured, reachable: bool) -> list[Family]:
    """Returns all metrics as they are now. `reachable` tells whether a node of the broker can be reached."""
    samples: dict[Metric, list[Sample]] = {metric: [] for metric in ALL}

    def add(metric: Metric, value: Value, *labels: str) -> None:
        samples[metric].append((labels, value))

    couriers = [(destinations.totals.label(name), courier) for name, courier in destinations.couriers()]
    totals = destinations.totals.copy()
    levels: dict[str, _Level] = {}
    for label, courier in couriers:
        totals.setdefault(label, Total()).add(courier.counts, courier.latency)
        levels.setdefault(label, _Level()).add(courier)

    for label, total in totals.items():
        for outcome, count in zip(NAMES, values(total.counts), strict=True):
            add(OUTCOMES, count, label, outcome)
        add(HTTP, total.latency, label)
    for label, level in levels.items():
        add(IN_FLIGHT, level.in_flight, label)
        add(CONCURRENCY, level.concurrency_max, label)
        add(CIRCUIT, level.parked, label)
        add(FAILURES, level.failures_in_a_row, label)

    add(DESTINATIONS, len(couriers))
    add(NOT_DELIVERED, destinations.unusable)
    add(REACHABLE, int(reachable))
    for metric, figure in process.values().items():
        add(metric, figure)
    return [Family(metric, found) for metric, found in samples.items()]
