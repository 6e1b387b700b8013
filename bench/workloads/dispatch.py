"""Workload l: measures how fast one dispatcher delivers a backlog, by the number of destinations."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from bench.harness.children import Children, Worker, dispatcher, poll
from bench.harness.counters import DELIVERED, FINISH, READY_CONSUMER, SETTLED, STOP, Counters
from bench.harness.history import Delivery, judge
from bench.harness.nodes import Nodes
from bench.harness.usage import cpu_seconds, rss_bytes
from demo.ports import free_ports

QUEUES_MIN = 1_000
WINDOW = (0.1, 0.9)  # part of the messages that is measured; it leaves out the start and the last few queues
LOOK_SECONDS = 0.05
LIMIT_CPU_SECONDS = 0.5  # CPU time that the receiver uses while its limit is measured
LAST_SECONDS = 2.0  # after the last message, so that repeated deliveries can arrive, too


def measure(directory: Path, destinations: int, messages: int, seconds_max: float, idle: int = 0, processes: int = 1) -> dict[str, Any]:
    """Stores a backlog on one node, then starts a dispatcher that delivers it to a receiver which answers at once.

    Ends when all messages have arrived, or after `seconds_max`. `idle` more destinations have a URL and no messages.
    """
    counters = Counters()
    queues = max(QUEUES_MIN, destinations)
    with Children() as children:
        nodes = Nodes(directory, 1, children, processes=processes)
        port, = free_ports(1)
        receiver = Worker("quick_receiver", directory, counters, port=port)
        children.start(receiver)
        poll(lambda: counters[READY_CONSUMER], 60, "the receiver", children)
        limit = _receiver_limit(children, receiver, directory, counters, port)
        backlog = Worker("backlog", directory, counters, addresses=nodes.addresses, port=port, destinations=destinations,
                         queues=queues, messages=messages, idle=idle)
        children.start(backlog)
        made = backlog.result(300)
        samples, memory = deliver(directory, children, nodes, receiver, counters, messages, seconds_max)
        got = receiver.result(60)
    verdict = judge(((number, number % queues) for number in range(messages)), (Delivery(*one) for one in got["arrived"]))
    first, last = window(samples, messages)
    requests, elapsed = last[1] - first[1], last[0] - first[0]
    return {
        "destinations": destinations, "idle": idle, "messages": messages, "create_seconds": round(made["create_seconds"], 1),
        "first_after_seconds": first_after(samples),
        "requests_per_second": round(requests / elapsed) if elapsed else 0,
        "cpu_us_per_request": {name: round((last[2][name] - first[2][name]) / requests * 1e6) if requests else None for name in last[2]},
        "dispatcher_rss_bytes": memory, "doubled": verdict.redelivered + verdict.stored_twice, "reordered": verdict.reordered,
        "missing": verdict.lost, "receiver_requests_per_second_max": limit}


Sample = tuple[float, int, dict[str, float]]


def deliver(directory: Path, children: Children, nodes: Nodes, receiver: Worker, counters: Counters, messages: int,
            seconds_max: float) -> tuple[list[Sample], int]:
    """Runs a dispatcher until all messages have arrived, and then ends the receiver. Returns samples, and the dispatcher's memory."""
    program = dispatcher(directory, nodes.addresses)
    children.start(program)
    watched = {"dispatcher": [program.pid], "node": list(nodes.pids.values()), "receiver": [receiver.pid]}
    samples = [_sample(watched, counters)]
    while counters[DELIVERED] < messages and time.monotonic() < samples[0][0] + seconds_max:
        time.sleep(LOOK_SECONDS)
        if not program.running:
            raise RuntimeError(f"the dispatcher ended:\n{program.tail()}")
        samples.append(_sample(watched, counters))
    time.sleep(LAST_SECONDS)
    memory = rss_bytes(program.pid)
    counters[FINISH] = 1
    return samples, memory


def first_after(samples: list[Sample]) -> float | None:
    """Returns the seconds until the first message arrived."""
    return next((round(at - samples[0][0], 2) for at, count, _ in samples if count), None)


def _sample(processes: dict[str, list[int]], counters: Counters) -> Sample:
    """Returns the time, the requests so far, and the CPU time so far of each process."""
    return time.monotonic(), counters[DELIVERED], {name: sum(map(cpu_seconds, pids)) for name, pids in processes.items()}


def window(samples: list[Sample], messages: int) -> tuple[Sample, Sample]:
    """Returns the samples at the start and end of `WINDOW`. If too few messages came for that, returns the first with a request, and the
    last."""
    low, high = (part * messages for part in WINDOW)
    if samples[-1][1] < high:
        return next((one for one in samples if one[1]), samples[0]), samples[-1]
    return next(one for one in samples if one[1] >= low), next(one for one in samples if one[1] >= high)


def _receiver_limit(children: Children, receiver: Worker, directory: Path, counters: Counters, port: int) -> int:
    """Returns how many requests the receiver answers in a second of its CPU time, when they come as fast as it answers."""
    flood = Worker("flood", directory, counters, port=port)
    children.start(flood)
    poll(lambda: counters[SETTLED], 30, "the first requests", children)
    count, used = counters[SETTLED], cpu_seconds(receiver.pid)
    poll(lambda: cpu_seconds(receiver.pid) >= used + LIMIT_CPU_SECONDS, 60, "the receiver's limit", children)
    limit = (counters[SETTLED] - count) / (cpu_seconds(receiver.pid) - used)
    counters[STOP] = 1
    flood.result(30)
    return round(limit)
