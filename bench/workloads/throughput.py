"""Workload throughput: measures how many messages per second go from a producer to a confirmed acknowledgement."""
from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from bench.harness.checkout import TODAY, Checkout
from bench.harness.children import Children, Worker, poll
from bench.harness.counters import FINISH, READY_CONSUMER, REFUSED, SETTLED, STOP, Counters
from bench.harness.nodes import Nodes
from bench.harness.usage import machine_seconds, meter, tree_cpu_seconds

PAYLOAD_BYTES = 1024
OUTSTANDING = 8192
CREDIT = 8192
RAMP_SECONDS = 3.0
DRAIN_SECONDS = 60.0


def measure(directory: Path, node_count: int, queues: int, seconds: float, processes: int = 1, flags: Sequence[str] = (),
            checkout: Checkout = TODAY, ramp: float = RAMP_SECONDS, worker: Callable[..., Worker] = Worker) -> dict[str, Any]:
    """Starts a new cluster, one producer and one consumer, and counts confirmed acknowledgements for `seconds`."""
    with Children() as children:
        nodes = Nodes(directory, node_count, children, flags, processes, checkout=checkout)
        if queues == 1:
            nodes.run_messages_max("d0", 1024)  # a queue has one lease at a time, so longer runs mean fewer waits
        found = count(directory, nodes.addresses, nodes.pids, queues, seconds, ramp, checkout, worker)
    return {"nodes": node_count, "queues": queues, **found}


def count(directory: Path, addresses: list[str], servers: Mapping[str, int], queues: int, seconds: float, ramp: float,
          checkout: Checkout = TODAY, worker: Callable[..., Worker] = Worker) -> dict[str, Any]:
    """Does that with servers that run. Their CPU time includes that of their descendants."""
    counters = Counters()
    with Children() as children:
        consumer = children.start(worker("consume", directory, counters, checkout, addresses=addresses, credit=CREDIT))
        poll(lambda: counters[READY_CONSUMER], 60, "the consumer", children)
        producer = children.start(worker("produce", directory, counters, checkout, addresses=addresses, queues=queues,
                                         payload_bytes=PAYLOAD_BYTES, outstanding=OUTSTANDING))
        poll(lambda: counters[SETTLED] >= OUTSTANDING, 60, "the first messages", children)
        time.sleep(ramp)

        pids, machine = {**servers, "producer": producer.pid, "consumer": consumer.pid}, machine_seconds()
        read = meter(pids, lambda: counters[SETTLED], lambda pid: tree_cpu_seconds([pid]))
        time.sleep(seconds)
        children.check()
        used, whole = read(), {name: value - machine[name] for name, value in machine_seconds().items()}

        counters[STOP] = 1
        sent = producer.result(DRAIN_SECONDS)
        poll(lambda: counters[SETTLED] >= sent["produced"], DRAIN_SECONDS, "every message acknowledged", children)
        counters[FINISH] = 1
        settled = consumer.result(DRAIN_SECONDS)["settled"]

    cpu = {"servers": sum(used.cpu[name] for name in servers), "clients": used.cpu["producer"] + used.cpu["consumer"],
           "others": max(whole["busy"] - sum(used.cpu.values()), 0.0) + whole["stolen"]}
    return {"messages_per_second": used.rate, "brokers_cpu_us_per_message": used.us(*servers),
            "cpu_us_per_message": {"busiest": max(map(used.us, servers)), "producer": used.us("producer"), "consumer": used.us("consumer")},
            "cores": {name: round(value / used.seconds, 2) for name, value in cpu.items()},
            "missing": sent["produced"] - settled, "failed": sent["failed"], "refused_settlements": counters[REFUSED]}
