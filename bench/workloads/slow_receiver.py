"""Workload k: measures how much one tenant's burst for a slow receiver slows down the other tenants of that destination."""
from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.harness.children import Children, Worker, dispatcher, poll
from bench.harness.counters import DELIVERED, FINISH, GO, READY_BURST, READY_CONSUMER, READY_PRODUCER, SETTLED, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.stats import summary
from demo.ports import free_ports

RECEIVER_SECONDS = 0.3
TENANTS, PER_SECOND = 20, 0.5  # quiet tenants, and the messages that each sends
BURST_MESSAGES, BURST_KEYS = 20_000, 1_000
PAYLOAD_BYTES = 1024
SETTLE_SECONDS = 3.0
LAST_SECONDS = 30.0  # longest wait for the quiet tenants' last events
BARS_MS = {"p50_ms": 60, "p99_ms": 400}


def measure(directory: Path, seconds: float) -> dict[str, Any]:
    """Measures the quiet tenants for `seconds`, and for twice as long from the burst on, with one node, one dispatcher and one receiver."""
    counters = Counters()
    with Children() as children:
        nodes = Nodes(directory, 1, children)
        port, = free_ports(1)
        receiver = Worker("slow_receiver", directory, counters, port=port, seconds=RECEIVER_SECONDS)
        destination = Worker("destination", directory, counters, addresses=nodes.addresses, port=port)
        burst = Worker("burst", directory, counters, addresses=nodes.addresses, messages=BURST_MESSAGES, keys=BURST_KEYS,
                       payload_bytes=PAYLOAD_BYTES)
        quiet = Worker("quiet", directory, counters, addresses=nodes.addresses, tenants=TENANTS, per_second=PER_SECOND,
                       payload_bytes=PAYLOAD_BYTES)

        children.start(receiver)
        children.start(destination)
        destination.result(60)
        children.start(burst)
        poll(lambda: counters[READY_CONSUMER] and counters[READY_BURST], 60, "receiver and burst", children)

        program = dispatcher(directory, nodes.addresses)
        children.start(program)
        children.start(quiet)
        poll(lambda: counters[READY_PRODUCER], 60, "the quiet tenants", children)
        time.sleep(SETTLE_SECONDS)

        begin = time.monotonic()
        time.sleep(seconds)
        counters[GO] = 1
        dump = burst.result(60)
        handled, start = counters[DELIVERED], time.monotonic()
        time.sleep(2 * seconds)
        capacity = (counters[DELIVERED] - handled) / (time.monotonic() - start)

        counters[STOP] = 1
        sent = quiet.result(60)
        with suppress(TimeoutError):  # those that are still missing are counted
            poll(lambda: counters[SETTLED] >= sent["sent"], LAST_SECONDS, "the quiet tenants' last events", children)
        if not program.running:
            raise RuntimeError(f"the dispatcher ended:\n{program.tail()}")
        counters[FINISH] = 1
        got = receiver.result(60)

    return {"receiver_ms": RECEIVER_SECONDS * 1e3,
            "before": summary([wait for at, wait in got["arrived"] if begin <= at < dump["start"]]),
            "after": summary([wait for at, wait in got["arrived"] if at >= dump["start"]]),
            "missing": sent["sent"] - len(got["arrived"]), "last_seconds": LAST_SECONDS,
            "burst_stored_seconds": round(dump["end"] - dump["start"], 2),
            "burst_per_second": round(capacity, 1), "burst_backlog_at_end": BURST_MESSAGES - got["burst_arrived"], "bars_ms": BARS_MS}
