"""A dispatcher makes no more requests at a time than its container has memory for, and no fewer
because of its own delays."""

from __future__ import annotations

import random
import subprocess
import sys
from types import SimpleNamespace

import pytest
from spillway.dispatcher.http import network
from spillway.dispatcher.http.network import HttpNetwork, connections_in_memory
from spillway.dispatcher.http1.pool import Connections
from spillway.dispatcher.http1.resolver import Resolver
from spillway.primitives.concurrency import Concurrency


@pytest.mark.parametrize(("limit", "connections"), [(f"{512 << 20}\n", 4096), ("max\n", 16_384)])
def test_connections_follow_the_memory_limit(tmp_path, limit, connections):
    (tmp_path / "memory.max").write_text(limit)
    assert connections_in_memory([tmp_path / "missing", tmp_path / "memory.max"]) == connections


@pytest.mark.parametrize(("loads", "shrinks"), [((1.0, 1.0, 0.7), False), ((0.7,), True)])
def test_uneven_responses_lower_the_concurrency_unless_the_dispatcher_is_saturated(
    monkeypatch, loads, shrinks
):
    monkeypatch.setattr(network, "time", SimpleNamespace(monotonic=lambda: step / 10))
    reaching = HttpNetwork(Connections(100, Resolver(None)), load=lambda: loads[step % len(loads)])
    concurrency, dice = Concurrency(16, 256), random.Random(1)
    for step in range(200):
        seconds = 0.04 if step < 50 else dice.choice((0.04, 0.3))
        concurrency.lag = reaching.lag
        requests = concurrency.limit
        for judged in [concurrency.began(requests, step / 10) for _ in range(requests)]:
            concurrency.ended(judged, seconds, None, step / 10)
    assert (concurrency.limit < 256) == shrinks


def test_a_look_up_that_hangs_does_not_keep_the_process_from_ending():
    program = """
import threading
from spillway.dispatcher.http.network import open_network
network = open_network(None, None)
network._threads.submit(threading.Event().wait)
assert network._threads.submit(int, "7").result() == 7
network.close()"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
