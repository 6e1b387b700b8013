"""While a node's commits are slow and it has live work, imports and probes wait."""
from __future__ import annotations

from collections import Counter

import pytest
from spillway.broker.core.gates import HALF_OPEN
from spillway.broker.core.scheduler import Consumer, Scheduler
from spillway.contract.hashing import BULK

TURN_MS = 50


class Node:
    """Grants all that the scheduler allows in each turn. Every queue is ready again in the next one."""

    def __init__(self, *queues):
        self.scheduler, self.consumer, self.now = Scheduler(), Consumer("c"), 0
        self.scheduler.subscribe(self.consumer, ["*"])
        self.scheduler.credit(self.consumer, 1 << 20, 1 << 40)
        for queue in queues:
            self.scheduler.add(queue)
        self.run(1, commit_ms=5)

    def run(self, seconds, commit_ms):
        """Returns the leases of each tenant in the last second."""
        scheduler, got, end = self.scheduler, Counter(), self.now + 1000 * seconds
        while self.now < end:
            scheduler.wake_due(self.now)
            out = []
            while (pick := scheduler.pick(self.consumer.subscription, self.now)) is not None:
                scheduler.charge(pick, 1, 0, self.now)
                out.append(pick)
            scheduler.background.committed(commit_ms)
            self.now += TURN_MS
            for pick in out:
                got[pick.tenant.name[:4].decode()] += self.now > end - 1000
                scheduler.settled(pick, self.now, None)
                scheduler.add(pick.queue)
        return got


LIVE = [b"d\0live\0%d" % key for key in range(5)]
IMPORT = [b"d\0bulk\0%d" % key + BULK for key in range(50)]


def test_an_import_yields_while_commits_are_slow_and_comes_back_afterwards():
    node = Node(*LIVE, *IMPORT)
    assert node.run(2, commit_ms=5) == {"live": 100, "bulk": 1000}
    assert node.run(5, commit_ms=200) == {"live": 100, "bulk": pytest.approx(20, abs=2)}
    assert node.run(12, commit_ms=5) == {"live": 100, "bulk": 1000}


def test_without_live_work_an_import_has_the_node_to_itself():
    assert Node(*IMPORT).run(5, commit_ms=200) == {"bulk": 1000}


def test_probes_yield_too():
    node = Node(*LIVE, *(b"d\0dead%d\0k" % tenant for tenant in range(50)))
    for tenant in range(50):
        node.scheduler.set_gate(b"d\0dead%d" % tenant, HALF_OPEN)
    assert node.run(5, commit_ms=200) == {"live": 100, "dead": pytest.approx(20, abs=2)}


def test_a_live_event_does_not_wait_with_the_import_of_its_tenant():
    node = Node(*LIVE, *IMPORT)
    node.run(5, commit_ms=200)
    node.scheduler.add(b"d\0bulk\0new")
    picks = iter(lambda: node.scheduler.pick(node.consumer.subscription, node.now), None)
    assert b"d\0bulk\0new" in [pick.queue for pick in picks]
