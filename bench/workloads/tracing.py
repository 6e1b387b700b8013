"""Workload tracing: measures how much throughput metrics and traces cost a node."""
from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from urllib.request import urlopen

from bench.harness.children import Children, Worker, poll
from bench.harness.counters import FINISH, GO, READY_CONSUMER, READY_PRODUCER, SETTLED, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.usage import meter
from bench.workloads.throughput import CREDIT, DRAIN_SECONDS, OUTSTANDING, PAYLOAD_BYTES
from demo.ports import free_ports

QUEUES = 1_000
RAMP_SECONDS = 1.0  # at the start of each slice, which does not count
WARM_SECONDS = 3.0  # work of each node before the first round
READY_SECONDS = 60.0
SAMPLED_EVERY = 100
BARS = {"sampled": 3.0}  # percent of throughput that a variant may cost


class Variant(NamedTuple):
    """Says how one node and its producer are set up."""

    flags: tuple[str, ...] = ()  # COLLECTOR and METRICS are replaced by addresses
    sampled_every: int = SAMPLED_EVERY


COLLECTOR, METRICS = "COLLECTOR", "METRICS"
_SCRAPED = ("--metrics-listen", METRICS)  # once a second, fifteen times as often as usual
VARIANTS = {
    "bare": Variant(),  # its producer marks a hundredth of the messages as sampled, too, but the node makes no spans
    "off": Variant(_SCRAPED),
    "unsampled": Variant((*_SCRAPED, "--otlp-endpoint", COLLECTOR), 0),
    "sampled": Variant((*_SCRAPED, "--otlp-endpoint", COLLECTOR)),
}
PARTNERS = {"off": "bare", "unsampled": "off", "sampled": "off"}  # compared with these, so that the cost of metrics is separate


class _Side:
    """Runs one node with its load, which works only during a slice."""

    def __init__(self, directory: Path, name: str, variant: Variant, collector: str, children: Children) -> None:
        self.name = name
        metrics = f"127.0.0.1:{free_ports(1)[0]}"
        flags = [{COLLECTOR: collector, METRICS: metrics}.get(flag, flag) for flag in variant.flags]
        self.scraped = f"http://{metrics}/metrics" if METRICS in variant.flags else ""
        self.counters = Counters()
        self.nodes = Nodes(directory / name, 1, children, flags)
        self.consumer = Worker("consume", directory / name, self.counters, addresses=self.nodes.addresses, credit=CREDIT)
        self.producer = Worker("produce", directory / name, self.counters, addresses=self.nodes.addresses, queues=QUEUES,
                               payload_bytes=PAYLOAD_BYTES, outstanding=OUTSTANDING, traced=True, sampled_every=variant.sampled_every)
        children.start(self.consumer)
        children.start(self.producer)
        poll(lambda: self.counters[READY_CONSUMER] and self.counters[READY_PRODUCER], READY_SECONDS, f"the load of {name}", children)

    def slice(self, seconds: float) -> tuple[float, float]:
        """Works for `seconds`. Returns the messages acknowledged per second, and the node's CPU time for each in microseconds."""
        self.counters[GO] = 1
        time.sleep(RAMP_SECONDS)
        start, read = time.monotonic(), meter(self.nodes.pids, lambda: self.counters[SETTLED])
        while (left := start + seconds - time.monotonic()) > 0:
            time.sleep(min(left, 1.0))
            if self.scraped:
                with urlopen(self.scraped, timeout=10) as answer:
                    answer.read()
        used = read()
        self.counters[GO] = 0
        quiet = -1
        while quiet != self.counters[SETTLED]:  # messages still on their way must not load the next node's slice
            quiet = self.counters[SETTLED]
            time.sleep(0.1)
        return used.rate, used.us("n1")


def measure(directory: Path, rounds: int, seconds: float) -> dict[str, Any]:
    """Lets each variant work once in each round, one after the other. Each round starts with another one."""
    with Children() as children:
        directory.mkdir(parents=True, exist_ok=True)
        counters = Counters()
        [port] = free_ports(1)
        collector = Worker("collector", directory, counters, port=port)
        children.start(collector)
        poll(lambda: counters[READY_CONSUMER], READY_SECONDS, "the collector", children)

        sides = [_Side(directory, name, variant, f"http://127.0.0.1:{port}", children) for name, variant in VARIANTS.items()]
        for side in sides:
            side.slice(WARM_SECONDS)

        per_second: dict[str, list[float]] = {side.name: [] for side in sides}
        cpu_us: dict[str, list[float]] = {side.name: [] for side in sides}
        for turn in range(rounds):
            first = turn % len(sides)
            for side in (*sides[first:], *sides[:first]):
                rate, cost = side.slice(seconds)
                per_second[side.name].append(rate)
                cpu_us[side.name].append(cost)
                children.check()

        for side in sides:
            side.counters[STOP] = 1
            side.producer.result(DRAIN_SECONDS)
            side.counters[FINISH] = 1
            side.consumer.result(DRAIN_SECONDS)
        counters[FINISH] = 1
        took = collector.result(DRAIN_SECONDS)

    return {"rounds": rounds, "seconds": seconds, "sampled_every": SAMPLED_EVERY, "collector": took,
            "variants": variants(per_second, cpu_us)}


def variants(per_second: dict[str, list[float]], cpu_us: dict[str, list[float]]) -> list[dict[str, Any]]:
    """Returns the medians of each variant, and what it costs beside its partner."""
    return [{"variant": name, "messages_per_second": median(per_second[name]), "node_us": median(cpu_us[name]), "beside": partner,
             "cost_percent": partner and compared(per_second[name], per_second[partner]), "bar_percent": BARS.get(name),
             "cpu_percent": partner and compared(cpu_us[partner], cpu_us[name])["median"], "samples": [per_second[name], cpu_us[name]]}
            for name, partner in (dict.fromkeys(VARIANTS) | PARTNERS).items()]


def compared(less: Sequence[float], more: Sequence[float]) -> dict[str, float]:
    """Returns by how many percent the values of `less` are below those of `more`, pair by pair: the median and the quartiles."""
    costs = sorted((1 - a / b) * 100 for a, b in zip(less, more, strict=True))
    quarter = len(costs) // 4
    return {"median": round(median(costs), 2), "low": round(costs[quarter], 2), "high": round(costs[-1 - quarter], 2)}
